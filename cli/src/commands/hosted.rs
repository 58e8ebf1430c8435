//! Decides where `train` and `compare` run: on this machine, or on the first host of `--hosts`.

use std::ffi::OsString;
use std::sync::Arc;

use windlass_common::exit::Exit;
use windlass_common::problem::Problem;
use windlass_hosts::controller::{self, Job};
use windlass_hosts::{Cluster, HostFlags};
use windlass_process::{Failure, Outcome, shell};

use crate::args::{FlagSet, Given, VERSION};

/// Runs `command` in this process, unless that has to have the first host run it. `overrides` are the values of
/// `--vary` and `--set`.
pub(super) async fn run(
    flags: &HostFlags,
    given: &Given,
    (overrides, script): (&[&FlagSet], &[OsString]),
    command: impl AsyncFnOnce(Option<Arc<Cluster>>) -> Outcome<()>,
) -> Outcome<()> {
    if !flags.are_given() {
        return command(None).await;
    }
    if given.has("simulate") {
        return Err(Failure::usage("`--simulate` cannot be used with `--hosts`")
            .with_hint("a simulated cluster runs on this machine, so remove one of the flags"));
    }
    if Cluster::is_leader() {
        let cluster = Cluster::connect(arguments(given)).await?;
        return command(Some(Arc::clone(&cluster))).await.map_err(|failure| match failure.exit {
            // These are about the files and the system of this host.
            Exit::Input | Exit::System => {
                Failure { problem: Problem::new(format!("{}: {failure}", cluster.own_name())), ..failure }
            }
            _ => failure,
        });
    }
    if given.has("dashboard") {
        return Err(Failure::usage("`--dashboard` cannot be used with `--hosts`")
            .with_hint("run `windlass dashboard` on the first host, and forward its port with `ssh -L`"));
    }
    let values = |flag: &str| {
        let sets = overrides.iter().map(|set| set.given().values(flag).to_vec());
        [given.values(flag).to_vec()].into_iter().chain(sets).flatten().collect()
    };
    match controller::run(&Job::new(flags, VERSION, values, script)?).await? {
        0 => Ok(()),
        // The leader has printed its error.
        code => std::process::exit(code.into()),
    }
}

/// The flags that name the hosts, each with a leading space.
fn arguments(given: &Given) -> String {
    let words = HostFlags::NAMES.into_iter().filter(|flag| given.has(flag)).flat_map(|flag| {
        let with_value = |value: &String| format!(" --{flag} {}", shell::word(value));
        match flag {
            "detach" => vec![format!(" --{flag}")],
            "hosts" => vec![with_value(&given.values(flag).join(","))],
            _ => given.values(flag).iter().map(with_value).collect(),
        }
    });
    words.collect()
}
