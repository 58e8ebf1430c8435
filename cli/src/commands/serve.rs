//! Implements `windlass serve`, which starts or resumes one run of a study.

use std::path::Path;

use windlass_process::{Failure, Outcome, remark};
use windlass_runs::run_dir::{self, PLAN_FILE};
use windlass_study::{Kind, StudyDirectory};

use crate::args::{Given, ServeFlags};
use crate::config::study::check_flags;
use crate::dashboard;
use crate::launcher::signals::Interrupts;
use crate::launcher::study::run_flags::RunFlags;
use crate::launcher::study::{combiner, failure, load_invitation, preparation, server};

/// Runs `windlass serve`.
pub(super) async fn run(typed: ServeFlags, given: Given) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let run = RunFlags::resolve(typed, given)?;
    let (flags, directory) = (&run.flags, &run.flags.study);
    check_flags(flags, &run.given)?;
    for directory in [directory, &run.directory] {
        if run_dir::read_plan(&directory.join(PLAN_FILE)).is_ok_and(|plan| plan.study.is_none()) {
            return Err(Failure::usage(format!("{} holds a run that is not a study", directory.display())));
        }
    }
    // Mistakes are reported before anything is written, so that the corrected command can use the same directory.
    let mut plan = match &flags.upstream {
        Some(invitation) => load_invitation(invitation, Kind::Combiner).map(|_| None)?,
        None => Some(preparation::plan(&name_of(&run.directory), &run)?),
    };
    let rule = match &mut plan {
        Some(plan) => preparation::start_rule(&run, plan, &mut interrupts).await?,
        None => None,
    };
    let _lock = StudyDirectory::lock(directory).map_err(failure)?;
    let address = flags.address.as_deref().unwrap_or_default();
    if StudyDirectory::open(directory).is_ok_and(|earlier| earlier.address() != address) {
        remark(
            "warning: earlier invitations have the old address [outdated-invitations]\n\
             hint: each member must edit `address` in its invitation, and restart",
        );
    }
    let study = StudyDirectory::create(directory, &name_of(directory), address).map_err(failure)?;
    plan.iter().filter(|_| !run.is_resumed).try_for_each(|plan| preparation::create(&run, plan))?;
    run.save()?;
    if flags.dashboard {
        dashboard::begin_locally(directory).await?;
    }
    match plan {
        Some(plan) => server::serve(study, &run, plan, rule, &mut interrupts).await,
        None => {
            let invitation = flags.upstream.as_deref().unwrap_or(directory);
            combiner::serve(study, (flags, &run.given), invitation, &mut interrupts).await
        }
    }
}

/// A name for the plan, from that of the directory.
fn name_of(directory: &Path) -> String {
    let absolute = std::path::absolute(directory).unwrap_or_default();
    let name = absolute.file_name().unwrap_or("study".as_ref()).to_string_lossy();
    name.chars().take(100).map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect()
}
