//! Implements `windlass site`.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::problem::Problem;
use windlass_process::{Failure, Outcome, print};
use windlass_study::{Invitation, Kind, Member, Stage, check_route};

use crate::args::SiteFlags;
use crate::config::requires_script;
use crate::launcher::signals::Interrupts;
use crate::launcher::study::{failure, load_invitation, site};

/// Runs `windlass site`.
pub(super) async fn run(flags: SiteFlags) -> Outcome<()> {
    if flags.processes.nproc_per_worker.is_some() && flags.command.is_empty() {
        return Err(requires_script("nproc-per-worker"));
    }
    let invitation = match flags.check {
        true => Invitation::load(&flags.invitation).map_err(failure)?,
        false => load_invitation(&flags.invitation, Kind::Site)?,
    };
    let directory =
        flags.run_dir.clone().unwrap_or_else(|| flags.invitation.with_file_name(&invitation.name));
    if flags.check {
        return check(&invitation, &directory, &flags).await;
    }
    match &flags.data {
        None if flags.command.is_empty() => Err(Failure::usage("a site needs a script or data")
            .with_hint("add `-- python train.py`, or `--data` for a built-in model")),
        Some(data) if !data.exists() => {
            Err(Failure::new(Exit::Input, format!("{} does not exist", data.display())))
        }
        _ => site::run(invitation, &directory, &flags, &mut Interrupts::listen()?).await,
    }
}

/// Prints the result of each stage of connecting.
async fn check(invitation: &Invitation, directory: &Path, flags: &SiteFlags) -> Outcome<()> {
    let stages = match Member::identity_in(invitation, directory) {
        Ok(identity) => check_route(&invitation.address, &identity, flags.via).await,
        Err(error) => vec![Stage { name: "identity", result: Err(error.to_string()) }],
    };
    for Stage { name, result } in &stages {
        let outcome = match result {
            Ok(found) if found.is_empty() => "ok".to_owned(),
            Ok(found) => format!("ok ({found})"),
            Err(reason) => format!("failed: {}", Problem::new(reason).message),
        };
        print(&format!("{name:<16} {outcome}\n"))?;
    }
    let (address, works) =
        (&invitation.address, |name| stages.iter().any(|s| s.name == name && s.result.is_ok()));
    if works("identity") {
        let how = if works("UDP") { "over UDP" } else { "through a TCP tunnel" };
        return print(&format!("{} can reach {address} {how}\n", invitation.name));
    }
    let failed = stages.last().map_or("", |stage| stage.name);
    let own_hint = stages.last().and_then(|stage| Problem::new(stage.result.as_ref().err()?).hints.pop());
    let hint = match failed {
        _ if let Some(hint) = &own_hint => hint,
        "name resolution" => {
            "check the host name with the organizer, or set HTTPS_PROXY if a proxy resolves names"
        }
        "proxy" => "check the proxy's host and port, and that it allows connections to the server",
        "WebSocket" => "check that the server is running, and that any proxy on the way allows WebSockets",
        "TLS" => {
            "if a proxy inspects TLS, this machine must trust its certificate, and the server needs `--web-cert`"
        }
        "identity" => "ask the organizer for a new invitation",
        _ => "check that the server is running and that firewalls allow its port, or set HTTPS_PROXY",
    };
    Err(Failure::new(Exit::Network, format!("cannot connect to {address}: the {failed} stage failed"))
        .with_hint(hint))
}
