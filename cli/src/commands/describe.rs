//! Implements `windlass describe`.

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, print, shell};
use windlass_runs::ModeName;
use windlass_runs::run_dir::script_result::STATE_DICT_FILE;

use crate::args::{DescribeFlags, FlagSet, Given};
use crate::config::{RunConfig, Workload, placeholders};
use crate::launcher::script::{self, ScriptOptions};
use crate::launcher::signals::Interrupts;
use crate::launcher::study::description;
use crate::ui::format::pluralize;

/// Runs a script until it joins, and saves its model.
pub(super) async fn run(mut flags: DescribeFlags) -> Outcome<()> {
    // The script takes no step, so any learning rate will do.
    placeholders::fill(&mut flags.command, placeholders::LR, placeholders::SCRIPT_LR);
    let out = shell::path(&flags.out);
    if flags.out.exists() && !matches!(description::Description::load(&flags.out), Ok(Some(_))) {
        return Err(
            Failure::usage(format!("{out} already exists")).with_hint("remove it, or choose another `--out`")
        );
    }
    let mut settings = FlagSet::default().values;
    (settings.mode.name, settings.optimization.seed) = (ModeName::Fedavg, flags.seed);
    let workload = Workload::Script { command: flags.command.clone() };
    let draft = RunConfig::without_checkpoints(workload, settings, Given::default()).draft("study")?;
    let directory =
        tempfile::tempdir().or_fail(Exit::System, "could not create a directory for the script's files")?;
    let options = ScriptOptions::for_site(0, flags.processes.nproc_per_worker).starting(None);
    let declared =
        script::inspect(&flags.command, &draft, directory.path(), options, &mut Interrupts::listen()?)
            .await?;
    description::write(&flags.out, &declared, &directory.path().join(STATE_DICT_FILE))?;
    let parameters = pluralize(declared.spec.parameter_count().unwrap_or_default(), "parameter");
    print(&format!("wrote a model of {parameters} to {out}\n"))
}
