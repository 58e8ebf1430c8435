//! Runs a user's script in each worker, and learns from it what the run trains.
//!
//! Only the script knows its model, so it starts before there is a plan or a server. Each worker exchanges
//! lines of JSON with the launcher, over the Unix socket that the variable `WINDLASS` names. The other end is
//! `python/windlass/_runtime/_launcher.py`.
//!
//! 1. The launcher sends `Hello`, with the worker's rank and the settings that determine its strategy.
//! 2. When the script calls `join`, it replies with a `ModelSpec`. The first worker adds its initial
//!    parameters and its state.
//! 3. The launcher builds the plan from that reply, saves the parameters and the state as a checkpoint, and
//!    starts the servers from it.
//! 4. The launcher sends an `Admission`, with the coordinator's address and an identity. From then on, the
//!    script talks to the servers directly.
//!
//! The socket stays open for `requests`, such as warnings and restarts, and a watchdog terminates the script
//! if it closes. If the script has an evaluation function, one more copy of it runs as the `evaluator`.

mod evaluator;
mod hello;
mod journal;
mod options;
mod requests;
mod resources;
mod setup;
mod socket;
mod spool;
pub(crate) mod worker_processes;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{Plan, final_checkpoint_timeout_s};
use windlass_common::wire::Validation;
use windlass_hosts::{Hardware, RemoteHost, ScratchDirectory, SignalScope};
use windlass_process::{Failure, OrExit, Outcome, remark_once};
use windlass_runs::run_dir::script_files::OUTPUT;
use windlass_runs::run_dir::transcript::Transcript;
use windlass_runs::run_dir::{self, MODEL_FILE};
use windlass_transport::Role;
use windlass_worker::client::JoinOptions;
use windlass_worker::loading::report_loading;

use super::children::{Children, Exited, Program, name_of};
use super::programs::find_installed;
use super::rendezvous::Node;
use super::signals::Interrupts;
use crate::config::{ModelSpec, ScriptHints, placeholders};
use evaluator::ScriptEvaluator;
use hello::Hello;
use journal::Journal;
pub(crate) use options::ScriptOptions;
use requests::Requests;
pub(super) use setup::ScriptSetup;
pub(super) use socket::Admission;
pub(crate) use socket::Declared;
use socket::Sockets;
pub(super) use spool::Spool;

/// The environment variable through which a script finds the launcher. It holds the path of a socket.
const SOCKET_VARIABLE: &str = "WINDLASS";
/// The environment variable that names the file in which scripts list the modules that they import.
pub(super) const MODULES_VARIABLE: &str = "WINDLASS_MODULES_FILE";
/// The environment variable that names the transcript, to which rank 0 appends its lines with their steps.
const PRINTED_VARIABLE: &str = "WINDLASS_PRINTED_FILE";
/// The environment variable that holds the run's seed.
const SEED_VARIABLE: &str = "WINDLASS_SEED";
/// The environment variable that holds a part of the worker's [`Hello`].
const WORKER_VARIABLE: &str = "WINDLASS_WORKER";
/// The program that runs the processes of a worker with `--nproc-per-worker`.
const OWN_PROGRAM: &str = "windlass";
/// Workers that run into the same error exit within this time of each other.
const SAME_ERROR_WITHIN: Duration = Duration::from_secs(3);

/// The failure of a script that could not join because of a flag, and so may work with other flags.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RejectedFlag(String);

/// Whether a message names a flag of Windlass, which always has backticks.
pub(crate) fn names_flag(message: &str) -> bool {
    message.contains("`--")
}

/// A script, and the sockets through which its processes reach the launcher.
#[derive(Debug)]
pub(super) struct Script {
    command: Vec<OsString>,
    /// The greeting of worker 0.
    hello: Hello,
    /// The workers that this launcher starts.
    workers: Vec<WorkerId>,
    options: ScriptOptions,
    hardware: Hardware,
    sockets: Sockets,
    requests: Arc<Requests>,
    evaluator: Option<ScriptEvaluator>,
    /// What worker 0 prints, in a comparison.
    pub(super) transcript: Option<Transcript>,
    /// A process that has not joined after this long is reported as loading, well before any timeout.
    report_after: Duration,
    _journal: Option<Journal>,
    // Dropped last, because it contains the sockets.
    directory: ScratchDirectory,
}

/// A script together with its running processes.
pub(super) struct ScriptWorkers {
    // Dropped before the sockets, so that the processes do not report losing them.
    pub(super) children: Children,
    pub(super) script: Script,
}

impl ScriptWorkers {
    /// Opens the sockets for this node's workers, without starting them. `plan` may be a draft.
    pub(super) fn new(
        command: &[OsString],
        plan: &Plan,
        run: &Path,
        mut options: ScriptOptions,
    ) -> Outcome<Self> {
        let node = options.node.as_ref();
        let workers = match node {
            Some(node) => Vec::from_iter(node.worker()),
            None if options.is_site || options.is_inspected => vec![WorkerId(0)],
            None => plan.cluster.worker_ids().collect(),
        };
        let directory = ScratchDirectory::create()?;
        if let (Some(result), true) = (&mut options.init_from, options.extends) {
            *result = preserve(result, directory.path())?;
        }
        let hello = Hello::new(plan, run, &options);
        let journal = hello.journal_directory.as_ref().zip(workers.first());
        let journal = journal.map(|(directory, &worker)| Journal::claim(directory, worker));
        let setup =
            plan.study.map_or_else(|| ScriptSetup::among(workers.len() as u32), |_| ScriptSetup::default());
        let requests = Arc::new(Requests::new(run, &plan.cluster, options.restarts, setup));
        let greetings = workers.iter().map(|&worker| hello.for_worker(worker, &options)).collect();
        let sockets = Sockets::listen(directory.path(), run, greetings, &requests)?;
        let script = Script {
            command: command.to_vec(),
            transcript: options.is_compared.then(|| Transcript::new(run)),
            hello,
            workers,
            options,
            hardware: Hardware::here(),
            sockets,
            requests,
            evaluator: None,
            report_after: Duration::from_secs(
                plan.cluster.join_deadline_s.min(plan.cluster.rejoin_deadline_s),
            ) / 4,
            _journal: journal,
            directory,
        };
        Ok(Self { children: Children::new(run)?, script })
    }

    /// Starts this node's workers and waits for their model. If the script has an evaluation function, this also
    /// starts one more process of it, to evaluate.
    pub(super) async fn start(
        command: &[OsString],
        plan: &Plan,
        run: &Path,
        options: ScriptOptions,
        interrupts: &mut Interrupts,
    ) -> Outcome<(Self, Declared)> {
        let mut workers = Self::new(command, plan, run, options)?;
        let declared = workers.declare(interrupts).await?;
        if declared.spec.evaluates {
            let Self { children, script } = &mut workers;
            let socket = script.directory.path().join("evaluator");
            script.evaluator =
                Some(ScriptEvaluator::listen(&socket, &script.hello, Arc::clone(&script.requests))?);
            children.start(Role::Observer, &script.process(&socket, Role::Observer)?)?;
        }
        Ok((workers, declared))
    }

    /// Starts this node's workers, and waits until the first one has declared its model.
    pub(super) async fn declare(&mut self, interrupts: &mut Interrupts) -> Outcome<Declared> {
        for &worker in &self.script.workers {
            self.children.start(Role::Worker(worker), &self.script.program(worker)?)?;
        }
        let exited = loop {
            let exited = tokio::select! {
                declared = self.script.sockets.declared() => return Ok(declared),
                exited = self.children.next_exit() => exited,
                () = interrupts.next() => return Err(Failure::interrupted()),
            };
            match exited.role {
                role @ Role::Worker(worker) if self.script.wants_restart(role) => {
                    self.script.count_restart(role)?;
                    self.children.start(role, &self.script.program(worker)?)?;
                }
                _ => break exited,
            }
        };
        let exited = self.prefer_echoed(exited).await;
        // Dropping the other workers would leave the processes that they have started, as with `mp.spawn`.
        self.children.kill().await;
        let failure = match exited.status.success() {
            true => self.script.never_joined(),
            false => {
                let message = format!("{} before the script joined the run", exited.message());
                let failure = match self.script.has_rejected_flag(exited.role) {
                    true => Failure::of(Exit::Run, RejectedFlag(message)),
                    false => Failure::new(Exit::Run, message),
                };
                self.script.with_crash_hint(failure, exited.role)
            }
        };
        Err(failure.with_details(exited.last_lines))
    }

    /// Returns the failure of worker 0 instead if that follows. Its error is in the terminal, and need not be repeated.
    async fn prefer_echoed(&mut self, exited: Exited) -> Exited {
        let first = Role::Worker(WorkerId(0));
        if exited.role == first || exited.status.success() || !self.script.workers.contains(&WorkerId(0)) {
            return exited;
        }
        let exit_of_first = async {
            loop {
                let next = self.children.next_exit().await;
                if next.role == first {
                    break next;
                }
            }
        };
        let echoed = tokio::time::timeout(SAME_ERROR_WITHIN, exit_of_first).await;
        echoed.ok().filter(|echoed| !echoed.status.success()).unwrap_or(exited)
    }

    /// The process that evaluates the model, if the script has an evaluation function.
    pub(super) fn evaluator(&self) -> Option<ScriptEvaluator> {
        self.script.evaluator.clone()
    }
}

impl Script {
    /// The failure of a script that has exited normally without joining.
    pub(super) fn never_joined(&self) -> Failure {
        Failure::new(Exit::Run, "the script exited without joining the run")
            .with_hint(ScriptHints::new(&self.command).never_joined())
    }

    /// Whether the log of a failed process ends with Windlass's advice to change a flag.
    fn has_rejected_flag(&self, role: Role) -> bool {
        let log = fs::read(self.requests.log_of(role)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let last_error = log.rsplit("Traceback (most recent call last)").next().unwrap_or_default();
        last_error.contains("\nhint: ") && names_flag(last_error)
    }

    /// Sets the hint of a failed process, if its log shows why the script has not joined.
    pub(super) fn with_crash_hint(&self, failure: Failure, role: Role) -> Failure {
        if self.has_declared_model() {
            return failure;
        }
        let log = fs::read(self.requests.log_of(role)).unwrap_or_default();
        let hint = ScriptHints::new(&self.command).crashed(&String::from_utf8_lossy(&log));
        hint.into_iter().fold(failure, Failure::with_hint)
    }

    /// The script's calls before training, if its run pools them.
    pub(super) fn setup(&self) -> Option<ScriptSetup> {
        self.hello.pools_setup.then(|| self.requests.setup.clone())
    }

    /// Tells the script of a site where its server is.
    pub(super) fn admit_site(&self, worker: WorkerId, admission: Admission) {
        self.sockets.admit(worker, admission);
    }

    /// Whether the run must stop rather than recover with another result.
    pub(super) fn recovers_exactly(&self) -> bool {
        self.hello.recovers_exactly
    }

    /// Whether a process has reported that it cannot continue exactly from a checkpoint.
    pub(super) fn has_obstacle(&self) -> bool {
        self.requests.has_obstacle()
    }

    /// The next process of one worker. The output of worker 0 is shown in the terminal.
    ///
    /// # Errors
    /// If an earlier process has reported that a restart would change the result.
    pub(super) fn program(&self, worker: WorkerId) -> Outcome<Program> {
        if let Some(obstacle) =
            self.requests.obstacle(Role::Worker(worker)).filter(|_| self.recovers_exactly())
        {
            let name = name_of(Role::Worker(worker));
            return Err(Failure::new(
                Exit::Run,
                format!("restarting {name} would change the result, because {obstacle}"),
            ));
        }
        self.requests.on_start(Role::Worker(worker));
        self.process(&self.sockets.path(worker), Role::Worker(worker))
    }

    /// Tells a worker where the servers are. Until its process declares its model or `exited` resolves, the
    /// coordinator is told through `options` that it is loading.
    pub(super) fn admit(
        &self,
        worker: WorkerId,
        admission: Admission,
        options: Option<JoinOptions>,
        exited: impl Future<Output = ()> + Send + 'static,
    ) {
        self.sockets.admit(worker, admission);
        let (Some(options), delay) = (options, self.report_after) else { return };
        let declared = self.requests.declaration_of(Role::Worker(worker));
        let reporting = async move {
            tokio::time::sleep(delay).await;
            let Err(error) = report_loading(&options).await;
            tracing::warn!(%worker, %error, "cannot report that a worker is loading");
        };
        tokio::spawn(async move {
            tokio::select! {
                () = reporting => {}
                () = declared => {}
                () = exited => {}
            }
        });
    }

    /// The results of a script that was started to validate model files, once it has reported them.
    pub(super) fn take_validations(&self) -> Option<Vec<Validation>> {
        self.requests.validations.lock().take()
    }

    /// The highest learning rate that the run's factor has resulted in.
    pub(super) fn scaled_lr(&self) -> tokio::sync::watch::Receiver<Option<f64>> {
        self.requests.scaled_lr.subscribe()
    }

    pub(super) fn has_declared_model(&self) -> bool {
        self.requests.model().borrow().is_some()
    }

    /// The seconds for the final checkpoint of the script's model, or 0 until it has declared one.
    pub(super) fn final_checkpoint_timeout_s(&self) -> u64 {
        let timeout = |model: &ModelSpec| {
            final_checkpoint_timeout_s(model.parameter_count().unwrap_or(0), !model.tables.is_empty())
        };
        self.requests.model().borrow().as_ref().map_or(0, timeout)
    }

    /// Resolves when a process on this node has declared its model.
    pub(super) fn declared_model(&self) -> impl Future<Output = Option<ModelSpec>> + use<> {
        let mut model = self.requests.model();
        async move { model.wait_for(Option::is_some).await.ok()?.clone() }
    }

    /// Whether the process in this role has asked to be restarted once it has exited.
    pub(super) fn wants_restart(&self, role: Role) -> bool {
        self.requests.wants_restart(role)
    }

    /// Counts a restart that a process has asked for.
    ///
    /// # Errors
    /// If its worker asks again and again.
    pub(super) fn count_restart(&self, role: Role) -> Outcome<()> {
        self.requests.count_restart(role).map_err(|count| {
            let message = format!("{} has asked to be restarted {count} times in a row", name_of(role));
            Failure::new(Exit::Run, message)
                .with_hint("its log and that of server 0 show why it cannot continue")
        })
    }

    /// Fails pending and future evaluations, after the evaluating process has exited.
    pub(super) fn close_evaluator(&self) {
        self.evaluator.iter().for_each(ScriptEvaluator::close);
    }

    fn process(&self, socket: &Path, role: Role) -> Outcome<Program> {
        // The evaluator runs alongside worker 0.
        let worker = if let Role::Worker(worker) = role { worker } else { WorkerId(0) };
        let (options, host) = (&self.options, self.options.remote(worker));
        let hardware = host.as_ref().map_or(&self.hardware, RemoteHost::hardware);
        let (local, processes) =
            (options.local_rank(worker, self.hello.size), options.nproc_per_worker.unwrap_or(1));
        if let Some(warning) = resources::gpu_shortage(processes, hardware) {
            remark_once(&warning);
        }
        let mut environment = resources::environment(role, local, processes, hardware);
        let its_socket = host.as_ref().map_or(socket.to_owned(), |host| host.socket(Role::Worker(worker)));
        environment.push((SOCKET_VARIABLE.into(), its_socket.into()));
        environment.extend(options.node.iter().flat_map(Node::environment));
        let modules = options.modules_file.iter().filter(|_| host.is_none());
        environment.extend(modules.map(|file| (MODULES_VARIABLE.into(), file.into())));
        if self.hello.seeds_generators {
            environment.push((SEED_VARIABLE.into(), self.hello.seed.to_string().into()));
        }
        environment.push((WORKER_VARIABLE.into(), self.hello.excerpt_for(worker).into()));
        // Otherwise Python buffers what it prints to a pipe, and each worker iterates over a set in another order.
        let defaults = [("PYTHONUNBUFFERED", 1), ("PYTHONHASHSEED", self.hello.seed % (1 << 32))];
        let unset = defaults.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
        environment.extend(unset.map(|(name, value)| (name.into(), value.to_string().into())));
        let command = self.command_on(host.as_ref())?;
        let is_first = role == Role::Worker(WorkerId(0));
        let transcript = self.transcript.clone().filter(|_| is_first);
        let printed = transcript.iter().filter(|_| host.is_none());
        environment.extend(printed.map(|it| (PRINTED_VARIABLE.into(), it.path.clone().into())));
        let (file, arguments) = command.split_first().expect("a command is not empty");
        let program = Program {
            niceness: 0,
            file: file.into(),
            arguments: arguments.to_vec(),
            environment,
            echoes_output: is_first,
            transcript,
            host,
            own_host: options.cluster.as_ref().map(|cluster| cluster.own_name().to_owned()),
            socket: Some(socket.to_owned()),
            signal_scope: SignalScope::Process,
            is_restart: self.requests.restarts_so_far(role) > 0,
        };
        match options.nproc_per_worker {
            Some(count) => self.replicate(program, role, count),
            None => Ok(program),
        }
    }

    /// The command for this host or another, with the placeholders of a comparison replaced.
    fn command_on(&self, host: Option<&RemoteHost>) -> Outcome<Vec<OsString>> {
        let mut command = self.command.clone();
        if !self.options.is_compared {
            return Ok(command);
        }
        placeholders::fill(&mut command, placeholders::SEED, self.hello.seed);
        placeholders::fill(&mut command, placeholders::WORKERS, self.hello.size);
        if placeholders::has(&command, placeholders::RUN) {
            let output = self.hello.directory.join(OUTPUT);
            run_dir::create(&output)?;
            let output = host.map(|host| host.create_directory(&output)).unwrap_or(output);
            placeholders::fill(&mut command, placeholders::RUN, output.display());
        }
        Ok(command)
    }

    /// Has [`worker_processes`] run this many processes of the script.
    fn replicate(&self, mut program: Program, role: Role, count: u32) -> Outcome<Program> {
        let file = match &program.host {
            Some(host) => host.installed(OWN_PROGRAM),
            None => find_installed(OWN_PROGRAM)?,
        };
        let mut arguments = vec!["worker-processes".into(), count.to_string().into(), "--".into()];
        arguments.push(program.file.into());
        arguments.extend(program.arguments);
        let variables = [
            ("TORCHELASTIC_RUN_ID", self.hello.name.clone()),
            ("TORCHELASTIC_RESTART_COUNT", self.requests.restarts_so_far(role).to_string()),
            ("TORCHELASTIC_MAX_RESTARTS", self.options.restarts.to_string()),
        ];
        program.environment.extend(variables.map(|(name, value)| (name.into(), value.into())));
        Ok(Program { file, arguments, signal_scope: SignalScope::Children, ..program })
    }
}

/// Gives a finished run's result a path that stays valid when the file is renamed, which may happen while a worker is
/// still starting.
fn preserve(result: &Path, directory: &Path) -> Outcome<PathBuf> {
    let preserved = directory.join(MODEL_FILE);
    fs::canonicalize(result)
        .and_then(|result| {
            fs::hard_link(&result, &preserved).or_else(|_| fs::copy(&result, &preserved).map(drop))
        })
        .or_fail(Exit::System, format!("could not copy {} to {}", result.display(), preserved.display()))?;
    Ok(preserved)
}

/// Runs one worker of a script just long enough to learn its model. Its logs go to `directory`, where a site also
/// leaves the tensors that are not variables.
///
/// # Errors
/// If the script exits before it joins, or on an interruption.
pub(crate) async fn inspect(
    command: &[OsString],
    draft: &Plan,
    directory: &Path,
    options: ScriptOptions,
    interrupts: &mut Interrupts,
) -> Outcome<Declared> {
    let mut workers =
        ScriptWorkers::new(command, draft, directory, ScriptOptions { is_inspected: true, ..options })?;
    let declared = workers.declare(interrupts).await?;
    workers.children.kill().await;
    Ok(declared)
}
