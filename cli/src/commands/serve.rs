//! Implements `windlass serve`, which creates a study or resumes it with the flags that it had.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_study::{Kind, StudyDirectory};

use crate::args::{self, Command, Given, SERVE_FIXED, ServeFlags, is_listed};
use crate::config::study::check_flags;
use crate::dashboard;
use crate::error::{Failure, OrExit, Outcome};
use crate::launcher::signals::Interrupts;
use crate::launcher::study::{combiner, failure, load_invitation, server};
use crate::run_dir::{self, PLAN_FILE};
use crate::ui::remark;

/// The flags of a study. It is written last when the study is created.
const FLAGS_FILE: &str = "serve.json";
/// The flags whose files are read at every start, possibly from another working directory.
const PATH_FLAGS: [&str; 2] = ["upstream", "web-cert"];

/// Runs `windlass serve`.
pub(super) async fn run(typed: ServeFlags, given: Given) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let (directory, with_dashboard) = (typed.study.clone(), typed.dashboard);
    let is_resumed = directory.join(FLAGS_FILE).exists();
    let (flags, mut given) = if is_resumed { resumed_flags(&typed, &given)? } else { (typed, given) };
    check_flags(&flags, &given)?;
    if run_dir::read_plan(&directory.join(PLAN_FILE)).is_ok_and(|plan| plan.study.is_none()) {
        return Err(Failure::usage(format!("{} holds a run that is not a study", directory.display())));
    }
    // Mistakes are reported before anything is written, so that the corrected command can use the same directory.
    let name = name_of(&directory);
    let plan = match &flags.upstream {
        Some(invitation) => load_invitation(invitation, Kind::Combiner).map(|_| None)?,
        None if is_resumed => Some(server::resumed_plan(&flags, &given)?),
        None => Some(server::plan(&name, &flags, &given)?),
    };
    let _lock = StudyDirectory::lock(&directory).map_err(failure)?;
    let address = flags.address.as_deref().unwrap_or_default();
    if StudyDirectory::open(&directory).is_ok_and(|earlier| earlier.address() != address) {
        remark(
            "warning: earlier invitations have the old address\nhint: each member must edit `address` in its invitation, and restart",
        );
    }
    let study = StudyDirectory::create(&directory, &name, address).map_err(failure)?;
    plan.iter().filter(|_| !is_resumed).try_for_each(|plan| server::create(&flags, plan))?;
    save_flags(&directory, &mut given)?;
    if with_dashboard {
        remark(&format!(
            "dashboard: {}",
            dashboard::begin(&directory, (Ipv4Addr::LOCALHOST, 0).into(), None).await?
        ));
    }
    match (plan, &flags.upstream) {
        (Some(plan), _) => server::serve(study, &flags, plan, &mut interrupts).await,
        (None, upstream) => {
            combiner::serve(
                study,
                (&flags, &given),
                upstream.as_deref().unwrap_or(&directory),
                &mut interrupts,
            )
            .await
        }
    }
}

/// A name for the plan, from that of the directory.
fn name_of(directory: &Path) -> String {
    let absolute = std::path::absolute(directory).unwrap_or_default();
    let name = absolute.file_name().unwrap_or("study".as_ref()).to_string_lossy();
    name.chars().take(100).map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect()
}

fn save_flags(directory: &Path, given: &mut Given) -> Outcome<()> {
    given.remove("dashboard");
    for flag in PATH_FLAGS {
        if let Some(path) = given.value(flag).and_then(|path| std::path::absolute(path).ok()) {
            given.set(flag, path.display());
        }
    }
    run_dir::write_whole(
        directory,
        FLAGS_FILE,
        &serde_json::to_string_pretty(given).expect("flags are strings"),
    )
}

/// The flags that the study had, with those that have been typed now in their place.
fn resumed_flags(typed: &ServeFlags, given: &Given) -> Outcome<(ServeFlags, Given)> {
    let file = typed.study.join(FLAGS_FILE);
    let unreadable = || format!("could not read {}", file.display());
    let text = std::fs::read_to_string(&file).or_fail(Exit::Input, unreadable())?;
    let earlier: Given = serde_json::from_str(&text).or_fail(Exit::Input, unreadable())?;
    let is_changed = |flag: &&str| match *flag {
        "upstream" => !earlier.has(flag),
        _ => is_listed(flag, SERVE_FIXED) && given.values(flag) != earlier.values(flag),
    };
    if let Some(flag) = given.flags().find(is_changed) {
        return Err(Failure::usage(format!(
            "cannot resume the study: `--{flag}` differs from what it started with"
        ))
        .with_hint("omit the flag, or start a new study in another directory"));
    }
    let (kept, changed) = (earlier.filter(|flag| !given.has(flag)), given.filter(|flag| flag != "dashboard"));
    let flags = kept.arguments().chain(changed.arguments()).map(OsString::from);
    let script = typed.source.training.command.iter().cloned();
    let words = ["windlass".into(), "serve".into(), typed.study.clone().into()].into_iter().chain(flags);
    match args::parse(words.chain(["--".into()]).chain(script)) {
        Ok((Command::Serve(flags), given)) => Ok((*flags, given)),
        _ => Err(Failure::new(Exit::Input, format!("{} has invalid flags", file.display()))),
    }
}
