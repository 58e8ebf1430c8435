//! Runs a user's script in each worker, and learns from it what is trained.
//!
//! The script is started first, since it alone knows its model. When it joins, the first worker says what it
//! trains and with which values it begins. Then there can be a plan, and servers.

mod evaluator;
mod gpus;
mod socket;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitStatus;
use std::thread::available_parallelism;

use tempfile::TempDir;
use tokio::net::UnixListener;
use windlass_common::codec::Codec;
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::layout::{Initial, Layout, Variable};
use windlass_common::optimizer::Optimizer;
use windlass_common::placement::Placement;
use windlass_common::plan::{Every, KEEP_ALL, Plan};
use windlass_common::schedule::Shape;
use windlass_transport::Role;

use crate::args::{ModeName, OwnVariable, RateFlag, RecipeFlags, SourceFlags, TrainFlags};
use crate::config;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::launcher::children::{Children, Program};
use crate::launcher::signals::Interrupts;
use crate::run_dir::{self, PLAN_FILE};
pub(crate) use evaluator::ScriptEvaluator;
pub(crate) use socket::Place;
use socket::{Hello, Joined, Joining, Sockets};

/// The environment variable by which a script finds its launcher: the path of a socket.
const VARIABLE: &str = "WINDLASS";
/// How many threads the libraries of a script compute with.
const THREADS_VARIABLE: &str = "OMP_NUM_THREADS";

/// A script that each worker runs.
#[derive(Debug)]
pub(crate) struct Script {
    command: Vec<OsString>,
    sockets: Sockets,
    /// Workers on this machine, which share its cores.
    workers: usize,
    // Dropped last: the sockets are in it.
    folder: TempDir,
}

/// A script that runs in every worker, all of which wait for the servers.
pub(crate) struct Started {
    // Dropped before their sockets, so that they do not complain of those.
    pub(crate) children: Children,
    pub(crate) script: Script,
    /// The values that the first worker begins with.
    pub(crate) values: Vec<f32>,
    /// The process in which the script evaluates, if it does.
    pub(crate) evaluator: Option<ScriptEvaluator>,
}

impl Started {
    /// Starts the script in every worker, and waits until the first says what it trains. That is in the flags
    /// afterwards, and so is the directory of the run.
    ///
    /// # Errors
    /// If a flag is wrong, or the script ends before that.
    pub(crate) async fn begin(flags: &mut TrainFlags, interrupts: &mut Interrupts) -> Outcome<Self> {
        let source = &mut flags.source;
        let begun =
            flags.resume.as_ref().map(|run| crate::run_dir::read_plan(&run.join(PLAN_FILE))).transpose()?;
        let directory = match (&flags.resume, &begun) {
            (Some(directory), Some(plan)) => {
                source.recipe.workers = flags.changes.workers.unwrap_or(plan.cluster.workers);
                go_on_as(&mut source.recipe, plan);
                directory.clone()
            }
            _ => {
                if source.recipe.push_codec == Codec::Factors {
                    crate::ui::remark("note: a script's gradients have no factors, and are pushed as bf16");
                    source.recipe.push_codec = Codec::Bf16;
                }
                // Wrong flags are refused before anything is started.
                let plan = check(source)?;
                let base = format!("{}-{}", name_of(&source.command), source.recipe.mode.name());
                let (name, directory) =
                    run_dir::Place::of(source.name.as_deref(), flags.run_dir.as_deref(), &base)?.claim()?;
                (source.name, flags.run_dir) = (Some(name), Some(directory.clone()));
                source.recipe.workers = plan.cluster.workers;
                directory
            }
        };
        let workers = match flags.rank {
            Some(rank) => vec![WorkerId(rank)],
            None => (0..source.recipe.workers).map(WorkerId).collect(),
        };
        let mut children = Children::new(&directory)?;
        let mut script = Script::new(&source.command, (&source.recipe, &directory), &workers)?;
        for &worker in &workers {
            children.start(Role::Worker(worker), &script.program(worker))?;
        }
        let Joined { joining, values } = script.joined(&mut children, interrupts).await?;
        if begun.is_none() {
            take_over(&mut flags.source, &joining)?;
            let recipe = &mut flags.source.recipe;
            if flags.changes.servers.is_none()
                && recipe.replicas == 0
                && !fills(&recipe.variables, recipe.servers)
            {
                recipe.servers = 1;
            }
        }
        let evaluator = match joining.evaluates {
            true => Some(script.start_evaluator(&mut children, (&flags.source.recipe, &directory))?),
            false => None,
        };
        Ok(Self { script, children, values, evaluator })
    }
}

impl Script {
    /// The script as the worker of one more machine runs it. The run is in this directory, if machines share one.
    ///
    /// # Errors
    /// If the plan of the run cannot be read, or there can be no socket.
    pub(crate) fn join(source: &SourceFlags, run: &Path, worker: WorkerId) -> Outcome<Self> {
        let (mut recipe, file) = (source.recipe.clone(), run.join(PLAN_FILE));
        if file.exists() {
            go_on_as(&mut recipe, &crate::run_dir::read_plan(&file)?);
        }
        Self::new(&source.command, (&recipe, run), &[worker])
    }

    fn new(
        command: &[OsString],
        (recipe, run): (&RecipeFlags, &Path),
        workers: &[WorkerId],
    ) -> Outcome<Self> {
        let folder = tempfile::Builder::new()
            .prefix("windlass-")
            .tempdir()
            .or_fail(Exit::System, "could not make a folder for the sockets of the script")?;
        let sockets =
            Sockets::listen(folder.path(), workers.iter().map(|&worker| hello(worker, recipe, run)))?;
        Ok(Self { command: command.to_vec(), sockets, workers: workers.len(), folder })
    }

    /// Waits until the first worker has said what it trains.
    async fn joined(&mut self, children: &mut Children, interrupts: &mut Interrupts) -> Outcome<Joined> {
        tokio::select! {
            joined = self.sockets.joined() => Ok(joined),
            exited = children.next_exit() => {
                let sentence = match exited.status.success() {
                    true => "the script ended without joining; it joins by windlass.torch.join, windlass.keras.Share, \
                             windlass.jax.join, windlass.join or windlass.train_clients"
                        .to_owned(),
                    false => format!("{} before the script had joined", exited.message()),
                };
                Err(Failure::new(Exit::Run, sentence).with_details(exited.last_lines))
            }
            () = interrupts.next() => Err(interrupted()),
        }
    }

    /// Starts the script once more, to evaluate the model.
    fn start_evaluator(
        &self,
        children: &mut Children,
        (recipe, run): (&RecipeFlags, &Path),
    ) -> Outcome<ScriptEvaluator> {
        let path = self.folder.path().join("evaluator");
        let listener = UnixListener::bind(&path)
            .or_fail(Exit::System, format!("could not make the socket {}", path.display()))?;
        children.start(Role::Observer, &self.run(path.into(), false))?;
        Ok(ScriptEvaluator::listen(listener, Hello { evaluates: true, ..hello(WorkerId(0), recipe, run) }))
    }

    /// The script as this worker runs it.
    pub(crate) fn program(&self, worker: WorkerId) -> Program {
        let mut program = self.run(self.sockets.path(worker).into(), worker.0 == 0);
        let gpus = gpus::of_worker(worker.index(), self.workers);
        program.environment.extend(gpus.map(|gpus| (gpus::VARIABLE.into(), gpus.into())));
        program
    }

    /// The script as the end of a command that can be copied.
    pub(crate) fn as_arguments(&self) -> String {
        self.command
            .iter()
            .fold(" --".into(), |line, word| format!("{line} {}", crate::ui::shell::path(Path::new(word))))
    }

    /// The script with this socket to its launcher.
    fn run(&self, socket: OsString, is_shown: bool) -> Program {
        let set = |name: &str| std::env::var_os(name).is_some();
        let cores = available_parallelism().map_or(1, usize::from);
        let threads = (cores / self.workers.max(1)).max(1).to_string();
        let mut environment = vec![(VARIABLE.into(), socket)];
        // What Python prints into a pipe would otherwise come late.
        for (name, value) in [(THREADS_VARIABLE, threads.as_str()), ("PYTHONUNBUFFERED", "1")] {
            if !set(name) {
                environment.push((name.into(), value.into()));
            }
        }
        let (file, arguments) = self.command.split_first().expect("a command has a program");
        Program { file: file.into(), arguments: arguments.to_vec(), environment, is_shown }
    }

    /// Tells a worker that it may join the run, and as whom.
    pub(crate) fn admit(&self, worker: WorkerId, place: Place) {
        self.sockets.admit(worker, place);
    }
}

/// What a worker is told when it connects.
fn hello(worker: WorkerId, recipe: &RecipeFlags, run: &Path) -> Hello {
    Hello {
        rank: worker.0,
        size: recipe.workers,
        seed: recipe.seed,
        mode: recipe.mode.name(),
        every_steps: if let Some(Every::Steps(steps)) = recipe.every { Some(steps) } else { None },
        every_seconds: if let Some(Every::Seconds(seconds)) = recipe.every { Some(seconds) } else { None },
        in_flight: recipe.in_flight.unwrap_or(1),
        directory: std::path::absolute(run).unwrap_or_else(|_| run.to_owned()),
        evaluates: false,
    }
}

/// Starts a script, puts what it trains into the flags, and ends it.
///
/// # Errors
/// If a flag is wrong, or the script ends before it has joined.
pub(crate) async fn ask(source: &mut SourceFlags, interrupts: &mut Interrupts) -> Outcome<()> {
    source.recipe.workers = check(source)?.cluster.workers;
    let logs = tempfile::tempdir().or_fail(Exit::System, "could not make a folder for the script's logs")?;
    let (mut children, first) = (Children::new(logs.path())?, WorkerId(0));
    let mut script = Script::new(&source.command, (&source.recipe, logs.path()), &[first])?;
    children.start(Role::Worker(first), &script.program(first))?;
    let joined = script.joined(&mut children, interrupts).await?;
    children.kill().await;
    take_over(source, &joined.joining)
}

/// Whether a script has ended by its own fault, and would again. Shells tell signals by codes from 128 on.
pub(crate) fn has_raised(status: ExitStatus) -> bool {
    matches!(status.code(), Some(1..128))
}

/// Checks the flags of a script's run, as far as they can be before the script has said what it trains.
///
/// # Errors
/// Says which flag is wrong.
pub(crate) fn check(source: &SourceFlags) -> Outcome<Plan> {
    let mut any = source.clone();
    take_over(&mut any, &Joining::any())?;
    config::prepare(&any, "any").map(|(plan, _)| plan)
}

/// What the script is told of a run that is gone on with is as it was.
fn go_on_as(recipe: &mut RecipeFlags, plan: &Plan) {
    (recipe.mode, recipe.seed) = (ModeName::of(&plan.mode), plan.seed);
    let interval = plan.training.interval;
    (recipe.every, recipe.in_flight) = (interval.map(|i| i.every), interval.map(|i| i.in_flight));
}

/// Whether these variables give each server something to hold.
fn fills(variables: &[OwnVariable], servers: u32) -> bool {
    let layout = Layout::new(variables.iter().map(|variable| variable.0.clone()).collect());
    layout.is_ok_and(|layout| Placement::new(&layout, servers).is_ok())
}

/// What to call the runs of a command: the name of the first file or folder among its arguments, or else of its
/// program.
pub(crate) fn name_of(command: &[OsString]) -> String {
    let word = command.iter().skip(1).find(|word| Path::new(word).exists()).or(command.first());
    let stem = word.and_then(|word| Path::new(word).file_stem()).and_then(OsStr::to_str).unwrap_or("script");
    stem.chars().take(100).map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect()
}

/// Puts what the script trains into the flags, in place of those that it decides.
///
/// # Errors
/// If the servers have no such optimizer.
fn take_over(source: &mut SourceFlags, joining: &Joining) -> Outcome<()> {
    let recipe = &mut source.recipe;
    let variable =
        |(name, shape): &(String, Vec<u64>)| OwnVariable(Variable::new(name.as_str(), shape, Initial::Zeros));
    recipe.variables = joining.variables.iter().map(variable).collect();
    recipe.examples = Some(joining.examples.max(1));
    match &joining.optimizer {
        Some(optimizer) => {
            recipe.optimizer = optimizer.parse().or_fail(Exit::Input, "the script's optimizer")?;
        }
        // Each push is what a local one has changed.
        None if recipe.every.is_none() => (recipe.optimizer, recipe.rate) = (Optimizer::default(), None),
        None => {}
    }
    recipe.updates.clone_from(&joining.updates);
    recipe.untrained.clone_from(&joining.untrained);
    recipe.rate.get_or_insert(RateFlag::Value(1.0));
    recipe.schedule.get_or_insert(Shape::Constant);
    recipe.warm_up.get_or_insert(0.0);
    recipe.clients.clients = joining.clients;
    let wants_points = joining.evaluates || source.checkpoints.keep == KEEP_ALL;
    if !wants_points || joining.examples == 0 && recipe.mode != ModeName::Fedavg {
        // Only the result is evaluated, and servers keep no snapshots.
        recipe.evaluate_every.get_or_insert(i64::MAX as u64);
    }
    if recipe.mode == ModeName::Fedavg {
        // A round is a pass over the clients, unless the flags ask fewer of them.
        recipe.federated.rounds = joining.rounds;
        if recipe.federated.cohort.is_none() {
            recipe.federated.fraction.get_or_insert(joining.fraction.unwrap_or(1.0));
        }
    } else {
        recipe.passes = Some(f64::INFINITY);
    }
    Ok(())
}
