//! Prepares the plan and the initial model of a study's run.

use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_ps::aggregator::{AggregatorThread, rule};
use windlass_runs::run_dir::{self, INITIAL_FILE, MODEL_FILE, PLAN_FILE, model_file};
use windlass_study::Kind;

use super::description::Description;
use super::run_flags::RunFlags;
use crate::args::ServeFlags;
use crate::config::{privacy, study};
use crate::launcher::check_target_range;
use crate::launcher::initial_state::{self, InitialState};
use crate::launcher::signals::Interrupts;

/// The plan of a new run, or that of an existing one with the settings that have changed. This writes nothing.
pub(crate) fn plan(name: &str, run: &RunFlags) -> Outcome<Plan> {
    let plan = match run.is_resumed {
        true => {
            let before = run_dir::read_plan(&run.directory.join(PLAN_FILE))?;
            let plan = study::with_settings(before.clone(), &run.flags, &run.given)?;
            privacy::check_extension(&before, &plan)?;
            plan
        }
        false => new_plan(name, run)?,
    };
    check_target_range(run.flags.target, &plan.ranking_metric())?;
    let combiner =
        run.roster.invitees().iter().find(|member| member.kind == Kind::Combiner && !member.is_revoked);
    if let Some((combiner, setting)) = combiner.zip(plan.combiner_obstacle()) {
        return Err(Failure::usage(format!(
            "`{setting}` cannot be used with the combiner {}",
            combiner.name
        ))
        .with_hint("only a mean that is weighted by examples can be computed in two tiers"));
    }
    Ok(plan)
}

/// Starts the run's custom aggregation rule, unless there is none or only the result remains to be delivered.
pub(crate) async fn start_rule(
    run: &RunFlags,
    plan: &mut Plan,
    interrupts: &mut Interrupts,
) -> Outcome<Option<AggregatorThread>> {
    let (source, directory, mut updated) = (run.rule.clone(), run.directory.clone(), plan.clone());
    if run.is_resumed
        && directory.join(MODEL_FILE).exists()
        && plan.study_rounds() <= run_dir::read_plan(&directory.join(PLAN_FILE))?.study_rounds()
    {
        return Ok(None);
    }
    let start = move || Ok((rule::start(source.as_ref(), &mut updated, &directory)?, updated));
    let (thread, updated) = interrupts.run_blocking(start).await?;
    *plan = updated;
    Ok(thread)
}

/// Saves the plan and the initial model of a new run.
pub(crate) fn create(run: &RunFlags, plan: &Plan) -> Outcome<()> {
    run_dir::create(&run.directory)?;
    if let Some(file) = initial_file(&run.flags)? {
        let copy = run.directory.join(INITIAL_FILE);
        description(run)?
            .map_or_else(|| std::fs::read(&file), |description| Ok(description.into_bytes()))
            .and_then(|bytes| windlass_checkpoint::write_file(&copy, &[&bytes]))
            .or_fail(Exit::System, format!("could not copy {} to {}", file.display(), copy.display()))?;
    }
    run_dir::write_whole(&run.directory, PLAN_FILE, &plan.to_text())
}

/// Writes the checkpoint that the first round starts from.
pub(super) fn start_from(
    file: &Path,
    description: Option<&Description>,
    directory: &Path,
    plan: &Plan,
) -> Outcome<()> {
    let initial = match description {
        Some(description) => InitialState::Described(description.initial()),
        None => initial_state::load(file, plan, plan)?,
    };
    initial_state::start_with(&initial, directory, None, plan)
}

fn new_plan(name: &str, run: &RunFlags) -> Outcome<Plan> {
    let description = description(run)?;
    let spec = description.as_ref().map(Description::spec);
    let plan = study::new_plan(name, &run.flags, &run.given, spec.as_ref())?;
    if let (Some(file), None) = (initial_file(&run.flags)?, &description) {
        let hint = "for a script, pass the file that `windlass describe` writes";
        model_file::load(&file, &plan).map_err(|failure| failure.with_hint(hint))?;
    }
    Ok(plan)
}

/// The script's model that a new run starts from. A trained model has no description, so it takes that of the run
/// in its directory, or else that of the study's first run.
fn description(run: &RunFlags) -> Outcome<Option<Description>> {
    let Some(file) = initial_file(&run.flags)? else { return Ok(None) };
    let own = Description::load(&file)?;
    if own.is_some() || run.given.has("model") {
        return Ok(own);
    }
    let mut sources =
        file.parent().into_iter().chain(run.first_run.as_deref()).map(|run| run.join(INITIAL_FILE));
    let Some(source) = sources.find(|source| source.exists()) else { return Ok(None) };
    Description::load(&source)?.map(|description| description.with_parameters_of(&file)).transpose()
}

fn initial_file(flags: &ServeFlags) -> Outcome<Option<PathBuf>> {
    let file =
        flags.init_from.as_ref().map(|path| if path.is_dir() { path.join(MODEL_FILE) } else { path.clone() });
    match file {
        Some(file) if !file.is_file() => {
            Err(Failure::new(Exit::Input, format!("{} does not exist", file.display())))
        }
        file => Ok(file),
    }
}
