//! Gives the servers the parameters that a run starts from, in the form of a checkpoint.

use std::path::{Path, PathBuf};

use windlass_checkpoint::{ByteSource, TablePart, TablesReader, tables_path};
use windlass_common::embedding::Factors;
use windlass_common::exit::Exit;
use windlass_common::ids::{Examples, Step};
use windlass_common::plan::{Plan, Schema};
use windlass_common::records::Summary;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_ps::{InitialProgress, write_initial_checkpoint};
use windlass_runs::run_dir::{CHECKPOINTS_DIRECTORY, MODEL_FILE, model_file};

use super::script::Spool;
use crate::ui::format::with_commas;

/// The earlier result of a finished run that has been extended.
pub(super) const PREVIOUS_MODEL_FILE: &str = "model-before.safetensors";

/// What the first checkpoint of a launch holds.
#[derive(Debug)]
pub(super) enum InitialState {
    /// The parameters from a model file, the file with its embedding tables, and the factors that it has in place of offsets.
    Saved(Vec<f32>, Option<PathBuf>, Option<Factors>),
    /// The parameters and the opaque state that a script has sent, and the file with its embedding tables.
    Declared(Spool, Option<PathBuf>),
    /// The parameters and the opaque state from the file of `windlass describe`.
    Described([Vec<u8>; 2]),
}

impl InitialState {
    /// Converts a saved model's parameters to those that the run trains. `origin` is the plan that has saved them.
    fn of_saved(mut parameters: Vec<f32>, file: &Path, plan: &Plan, origin: &Plan) -> Self {
        let hashed = origin.hashed().cloned();
        let factors = hashed.as_ref().and_then(|hashed| hashed.factors);
        Schema { hashed, ..plan.result_schema() }.begin(&plan.model.variables, &mut parameters);
        Self::Saved(parameters, plan.has_tables().then(|| tables_path(file)), factors)
    }

    /// The parameters and the state.
    fn contents(&self) -> std::io::Result<[ByteSource<'_>; 2]> {
        match self {
            Self::Saved(parameters, ..) => Ok([ByteSource::from_floats(parameters), ByteSource::Memory(&[])]),
            Self::Declared(spool, _) => spool.contents(),
            Self::Described([parameters, state]) => {
                Ok([ByteSource::Memory(parameters), ByteSource::Memory(state)])
            }
        }
    }
}

/// Loads a saved model. `origin` is the plan of its run.
pub(super) fn load(file: &Path, plan: &Plan, origin: &Plan) -> Outcome<InitialState> {
    Ok(InitialState::of_saved(model_file::load(file, plan)?, file, plan, origin))
}

/// Makes a new run start from this state.
pub(super) fn start_with(
    initial: &InitialState,
    directory: &Path,
    checkpoints: Option<&str>,
    plan: &Plan,
) -> Outcome<()> {
    write(initial, directory, checkpoints, plan, InitialProgress::default())
}

/// Makes a finished run continue from its result, which is preserved under another name. `loaded` is that
/// result, if a script has loaded it itself.
///
/// # Errors
/// If `plan` asks for no more training than the run has done, or its privacy budget allows none.
pub(super) fn extend_finished_run(
    directory: &Path,
    checkpoints: Option<&str>,
    plan: &Plan,
    summary: &Summary,
    loaded: Option<InitialState>,
) -> Outcome<()> {
    let &Summary { examples, steps, steps_abandoned: abandoned, rounds, .. } = summary;
    if plan.goal().position(Step(rounds), Examples(examples)) >= plan.goal().total() {
        let (done, unit) =
            if rounds > 0 { (rounds as f64, "rounds") } else { (plan.training.passes, "epochs") };
        let (run, examples) = (directory.display(), with_commas(examples));
        let hint = match plan.clients.shared_state {
            true => format!("to train longer, start a new run with `--init-from {run}/{MODEL_FILE}`"),
            false => format!("to train longer, pass a larger total, such as `--{unit} {}`", 2.0 * done),
        };
        return Err(Failure::usage(format!(
            "the run in {run} has already finished {done} {unit} ({examples} examples)"
        ))
        .with_hint(hint));
    }
    if let Some((privacy, spent)) = plan.aggregator.privacy.zip(summary.privacy)
        && !privacy.allows(spent.releases + 1)
    {
        let problem = format!("the run in {} has finished and spent its privacy budget", directory.display());
        return Err(Failure::usage(problem)
            .with_hint("another round would exceed `--dp-epsilon`, which cannot change"));
    }
    let (result, previous) = (directory.join(MODEL_FILE), directory.join(PREVIOUS_MODEL_FILE));
    let initial = match loaded {
        Some(loaded) => loaded,
        None => InitialState::of_saved(model_file::load_trained(&result, plan)?, &result, plan, plan),
    };
    write(&initial, directory, checkpoints, plan, InitialProgress { examples, steps, abandoned, rounds })?;
    std::fs::rename(&result, &previous)
        .and_then(|()| match plan.has_tables() {
            true => std::fs::rename(tables_path(&result), tables_path(&previous)),
            false => Ok(()),
        })
        .and_then(|()| windlass_checkpoint::sync_parent(&previous))
        .or_fail(Exit::System, format!("could not write {}", previous.display()))
}

fn write(
    initial: &InitialState,
    directory: &Path,
    checkpoints: Option<&str>,
    plan: &Plan,
    progress: InitialProgress,
) -> Outcome<()> {
    let default = directory.join(CHECKPOINTS_DIRECTORY).display().to_string();
    let location = checkpoints.unwrap_or(&default);
    let problem = "could not write the initial parameters for the servers";
    let [parameters, state] = initial.contents().or_fail(Exit::System, problem)?;
    let (tables_file, factors) = match initial {
        InitialState::Saved(_, file, factors) => (file, *factors),
        InitialState::Declared(_, file) => (file, None),
        InitialState::Described(_) => (&None, None),
    };
    let reader;
    let tables = match tables_file {
        Some(file) => {
            let unreadable = || format!("could not load the embedding tables from {}", file.display());
            reader = TablesReader::open(file).or_fail(Exit::Input, unreadable())?;
            let converted = |part| factors.into_iter().fold(part, TablePart::with_offsets_of);
            let parts: Result<_, _> =
                plan.model.tables.iter().map(|spec| reader.part(spec).map(converted)).collect();
            parts.or_fail(Exit::Input, unreadable())?
        }
        None => Vec::new(),
    };
    write_initial_checkpoint(directory, location, plan, parameters, state, tables, progress)
        .or_fail(Exit::System, problem)
}
