//! Supervises a run from the start of its first process to the exit of its last.

mod final_checkpoint;
mod monitor;
mod rollback;
mod shutdown;
mod target;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{KEEP_ALL, Membership, Plan};
use windlass_common::records::{Evaluation, Metrics};
use windlass_common::wire::{Phase, Status, StopReason, WorkerState};
use windlass_process::{Failure, Outcome};
use windlass_runs::MetricsWriter;
use windlass_runs::evaluation::evaluator::{EvalBackend, EvalEvent};
use windlass_runs::run_dir::{PLAN_FILE, read_plan};
use windlass_transport::{Identity, Role};
use windlass_worker::client::ClientError;
use windlass_worker::observer::StatusEvent;

use super::children::Exited;
use super::exit_policy::{ExitAction, ExitContext, on_exit};
use super::json_lines;
use super::model_history::ModelWriter;
use super::options::LaunchOptions;
use super::processes::{COORDINATOR, Processes};
use super::script::Script;
use super::signals::Interrupts;
use crate::ui::format::pluralize;
use crate::ui::progress::ProgressReporter;
use final_checkpoint::FinalCheckpoint;
use monitor::{MonitorEvent, RunMonitor};
pub(crate) use monitor::{or_never, until};
pub(crate) use rollback::can_roll_back;
pub(super) use shutdown::RunOutcome;
use target::Target;

/// How long the coordinator gets to explain why another process exited.
const EXPLANATION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long server 0 may take to exit after it has announced that the run is complete.
const COORDINATOR_EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The most workers that start at the same time. Each needs about 20 ms of CPU time to join. If hundreds compete
/// for the cores, all of them are slow and their connection attempts time out.
const STARTING_MAX: usize = 64;

/// The error of a compared run that could not store its metrics.
#[derive(Debug, thiserror::Error)]
#[error("the record of the run is incomplete: {0}")]
pub(crate) struct IncompleteRecord(String);

/// A run in progress, as seen by the launcher that hosts server 0.
pub(super) struct Supervisor {
    plan: Plan,
    options: LaunchOptions,
    processes: Processes,
    observer: Identity,
    monitor: RunMonitor,
    metrics: MetricsWriter,
    progress: ProgressReporter,
    target: Target,
    final_checkpoint: FinalCheckpoint,
    /// The workers that have not been started yet.
    waiting_workers: VecDeque<Role>,
    /// After a rollback that restarts all workers, those that are started again if they turn out to have exited.
    needed_again: BTreeSet<Role>,
    /// Whether training has started, in this launch or an earlier one.
    has_trained: bool,
    /// Whether all processes have joined in this launch.
    all_joined: bool,
    is_over: bool,
    /// Exits whose cause is not known yet, with the time at which to decide about them.
    unexplained: Vec<(Instant, Exited)>,
    /// When server 0 must have exited.
    exit_deadline: Option<Instant>,
    /// The first script that failed after it had finished training.
    failed_script: Option<Exited>,
    /// The first site that failed while its federation continued.
    failed_site: Option<Exited>,
}

/// Something that the supervisor reacts to.
enum SupervisorEvent {
    Interrupted,
    Exited(Exited),
    Observed(MonitorEvent),
    /// The script has printed a line, which may be the result of an evaluation.
    Printed,
    ExplanationTimeout,
    RestartDue,
    FinalCheckpointTimeout,
    CoordinatorExitTimeout,
}

/// Whether the run is complete.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    Continue,
    Complete,
}

impl Supervisor {
    /// `resumed` holds the earlier evaluations of a run that resumes.
    pub(super) fn new(
        plan: Plan,
        processes: Processes,
        observer: Identity,
        backend: Option<Arc<dyn EvalBackend>>,
        options: &LaunchOptions,
        resumed: Option<Vec<Evaluation>>,
    ) -> Self {
        let mut progress = ProgressReporter::new(options.quiet);
        progress.set_plan(&plan);
        if processes.script.is_some() {
            progress.show_notices_only();
        }
        Self {
            options: options.clone(),
            metrics: MetricsWriter::new(processes.directory(), &plan),
            waiting_workers: processes.workers().collect(),
            needed_again: BTreeSet::new(),
            has_trained: resumed.is_some(),
            monitor: RunMonitor::new(plan.clone(), backend, options.evaluation, resumed.unwrap_or_default()),
            plan,
            processes,
            observer,
            progress,
            target: options.target.map_or(Target::None, Target::Pending),
            final_checkpoint: FinalCheckpoint::NotRequested,
            all_joined: false,
            is_over: false,
            unexplained: Vec::new(),
            exit_deadline: None,
            failed_script: None,
            failed_site: None,
        }
    }

    /// Starts all processes, and returns when the run is complete or has reached its target.
    ///
    /// # Errors
    /// If the run fails or is interrupted. In every case, `shut_down` must follow.
    pub(super) async fn run(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        interrupts.race(self.processes.start_coordinator(&self.observer)).await??;
        let _history = (self.plan.checkpoints.keep == KEEP_ALL).then(|| {
            ModelWriter::start(self.processes.directory(), self.processes.coordinator(), &self.observer)
        });
        let cluster = self.plan.cluster;
        let (servers, workers) = (pluralize(cluster.servers, "server"), pluralize(cluster.workers, "worker"));
        self.progress.set_activity(&format!("starting {servers} and {workers}"));
        for role in self.processes.roles().into_iter().filter(|role| !is_worker(role)) {
            self.processes.start(role)?;
        }
        self.start_workers(STARTING_MAX)?;
        self.reconnect();
        loop {
            let event = self.next_event(interrupts).await;
            match self.handle(event).await {
                Ok(Flow::Continue) if self.stops_at_checkpoint() => return Ok(()),
                Ok(Flow::Continue) => {}
                Ok(Flow::Complete) => return self.finish(interrupts).await,
                Err(failure) => return Err(unless_interrupted(failure, interrupts).await),
            }
        }
    }

    /// Whether the run stops early, with its latest checkpoint as the final model.
    pub(super) fn stops_at_checkpoint(&self) -> bool {
        self.target == Target::Saved
    }

    async fn next_event(&mut self, interrupts: &mut Interrupts) -> SupervisorEvent {
        let explanation_due = self.unexplained.iter().map(|(due, _)| *due).min();
        let transcript = self.processes.script.as_ref().and_then(|script| script.transcript.as_ref());
        let printed =
            transcript.filter(|_| self.monitor.statuses().is_some()).map(|it| it.printed.notified());
        tokio::select! {
            () = interrupts.next() => SupervisorEvent::Interrupted,
            exited = self.processes.children.next_exit() => SupervisorEvent::Exited(exited),
            event = self.monitor.next() => SupervisorEvent::Observed(event),
            () = or_never(printed) => SupervisorEvent::Printed,
            () = until(explanation_due) => SupervisorEvent::ExplanationTimeout,
            () = until(self.processes.restarts.next_due()) => SupervisorEvent::RestartDue,
            () = until(self.final_checkpoint.deadline()) => SupervisorEvent::FinalCheckpointTimeout,
            () = until(self.exit_deadline) => SupervisorEvent::CoordinatorExitTimeout,
        }
    }

    async fn handle(&mut self, event: SupervisorEvent) -> Outcome<Flow> {
        match event {
            SupervisorEvent::Interrupted => {
                let children = &self.processes.children;
                if !self.final_checkpoint.on_interrupt(&self.plan, &mut self.monitor, children).await {
                    return Err(Failure::interrupted());
                }
                self.progress.notice("saving a final checkpoint; interrupt again to stop immediately");
            }
            SupervisorEvent::Exited(exited) => {
                self.processes.restarts.has_lost_process |= exited.was_killed();
                // The coordinator would otherwise wait for the worker's lease to expire. If it cannot be told, it
                // is gone, and its own exit follows.
                if let (Role::Worker(worker), Some(statuses)) = (exited.role, self.monitor.statuses()) {
                    let reason = match self.processes.wants_restart(exited.role) {
                        true => "its script asked to be restarted".to_owned(),
                        false => format!("its process {}", exited.how()),
                    };
                    let _ = statuses.exited(worker, exited.pid, reason).await;
                }
                return self.on_exit(exited, false);
            }
            SupervisorEvent::Observed(event) => self.on_observed(event).await?,
            SupervisorEvent::Printed => {
                // If the connection is lost, the next status shows that.
                if let Some(statuses) = self.monitor.statuses() {
                    let _ = statuses.read_traffic().await;
                }
            }
            SupervisorEvent::ExplanationTimeout => {
                let now = Instant::now();
                let due: Vec<_> = self.unexplained.extract_if(.., |(due, _)| *due <= now).collect();
                for (_, exited) in due {
                    // If a server has died in the meantime, the process has already been restarted.
                    if !self.processes.children.has(exited.role)
                        && self.on_exit(exited, true)? == Flow::Complete
                    {
                        return Ok(Flow::Complete);
                    }
                }
            }
            SupervisorEvent::RestartDue => {
                if self.processes.start_due()?.contains(&COORDINATOR) {
                    self.reconnect();
                }
            }
            SupervisorEvent::FinalCheckpointTimeout => {
                let seconds = self.plan.final_checkpoint_timeout_s();
                let message = format!("no final checkpoint was saved within {seconds} s");
                return Err(Failure::interrupted().with_details(vec![message]));
            }
            SupervisorEvent::CoordinatorExitTimeout => {
                let seconds = COORDINATOR_EXIT_TIMEOUT.as_secs();
                return Err(Failure::new(
                    Exit::Run,
                    format!("server 0 did not exit within {seconds} s of the end of the run"),
                ));
            }
        }
        Ok(Flow::Continue)
    }

    async fn on_observed(&mut self, event: MonitorEvent) -> Outcome<()> {
        match event {
            MonitorEvent::Connected(connection) => match *connection {
                Ok(connection) => self.monitor.attach(connection),
                Err(error) => {
                    self.progress.notice(&format!("cannot show the progress: {error}"));
                    self.start_workers(usize::MAX)?;
                }
            },
            MonitorEvent::Status(Ok(StatusEvent::Status(status))) => {
                let means = self.metrics.follow();
                self.check_record(&status.unwritten)?;
                self.on_status(*status)?;
                for mean in if self.monitor.backend.is_none() { means } else { Vec::new() } {
                    self.check_target(&mean.to_metrics()).await;
                }
            }
            MonitorEvent::Status(Ok(StatusEvent::Stopped(StopReason::Completed))) => {
                self.is_over = true;
                self.monitor.detach();
                self.start_exit_timeout();
            }
            MonitorEvent::Status(Ok(StatusEvent::Stopped(StopReason::Failed { reason, kind }))) => {
                if self.final_checkpoint.is_pending() {
                    return Err(Failure::interrupted().with_details(vec![reason]));
                }
                let log = self.unexplained.first().map(|(_, exited)| exited.last_lines.clone());
                let failure = Failure::new(Exit::Run, reason);
                return Err(failure.with_kind(kind).with_details(log.unwrap_or_default()));
            }
            MonitorEvent::Status(Err(error)) => self.on_disconnect(&error),
            MonitorEvent::Evaluator(event) => {
                if let Some(EvalEvent::Evaluated(evaluation, _)) = &event {
                    self.check_target(&evaluation.metrics).await;
                }
                self.on_evaluator(event)?;
                self.start_exit_timeout();
            }
            MonitorEvent::SnapshotsUnavailable if self.is_over => {}
            MonitorEvent::SnapshotsUnavailable => self.reconnect(),
        }
        Ok(())
    }

    /// Starts to wait for server 0 to exit, once the run is complete and no evaluation needs its embedding rows.
    fn start_exit_timeout(&mut self) {
        let needs_rows =
            windlass_ps::evaluates_rows_on_demand(&self.plan) && self.monitor.evaluator().is_some();
        if self.is_over && !needs_rows {
            self.exit_deadline.get_or_insert_with(|| Instant::now() + COORDINATOR_EXIT_TIMEOUT);
        }
    }

    /// Starts up to `count` of the workers that have not been started yet.
    fn start_workers(&mut self, count: usize) -> Outcome<()> {
        let count = self.waiting_workers.len().min(count);
        self.waiting_workers.drain(..count).try_for_each(|worker| self.processes.start(worker))
    }

    async fn check_target(&mut self, metrics: &Metrics) {
        if !self.is_over {
            let has_other_launchers = self.processes.is_multi_node();
            let message =
                self.target.on_evaluation(metrics, &self.plan, &mut self.monitor, has_other_launchers).await;
            message.iter().for_each(|message| self.progress.notice(message));
        }
    }

    /// Stops a run of a comparison whose event log has had this error, or whose transcript lacks a line. The report would
    /// otherwise take an earlier result for the last one.
    pub(super) fn check_record(&self, log_error: &str) -> Outcome<()> {
        let transcript = self.processes.script.as_ref().and_then(|script| script.transcript.as_ref());
        let error = transcript.and_then(|it| it.failure.get()).map_or(log_error, String::as_str);
        if self.options.is_compared && !error.is_empty() {
            return Err(Failure::of(Exit::System, IncompleteRecord(error.to_owned()))
                .with_hint("free some disk space"));
        }
        Ok(())
    }

    fn on_status(&mut self, status: Status) -> Outcome<()> {
        if !self.waiting_workers.is_empty() {
            let started = self.processes.workers().count() - self.waiting_workers.len();
            let joined = status.workers.iter().filter(|worker| worker.state != WorkerState::Expected).count();
            self.start_workers((joined + STARTING_MAX).saturating_sub(started))?;
        }
        let is_training = status.phase == Phase::Training;
        self.is_over |= status.phase == Phase::Done;
        self.has_trained |= is_training;
        if let Some(message) = self.monitor.on_status(status.clone())? {
            if !status.checkpoints.is_kept {
                self.check_rollback("a server was lost")?;
            }
            self.progress.reset_throughput();
            if !self.has_new_model() {
                self.progress.notice(&message);
            }
            if self.plan.restarts_together() {
                self.needed_again = self.processes.workers().collect();
            }
        }
        if status.phase == Phase::Gathering && !self.final_checkpoint.is_pending() {
            self.start_needed_workers()?;
        }
        // A rollback first shows as a failure. If the run really cannot continue, that is reported when it stops.
        if status.phase != Phase::Failed || !self.monitor.can_recover() {
            self.progress.show_status(&status);
        }
        if is_training && !self.all_joined {
            self.all_joined = true;
            // A restarted process may not have read its identity file yet.
            if self.processes.restarts.is_empty() {
                self.processes.remove_identity_files();
            }
            self.explain_how_to_add_workers()?;
        }
        if !self.is_over {
            self.target.on_status(&status).iter().for_each(|problem| self.progress.notice(problem));
        }
        match self.final_checkpoint.result(&status.checkpoints) {
            Some(message) => Err(Failure::interrupted().with_details(vec![message])),
            None => Ok(()),
        }
    }

    /// Whether a new lineage has begun because the script of a process group has defined its model.
    fn has_new_model(&mut self) -> bool {
        let Some(known) = &mut self.plan.training.process_group else { return false };
        let stored = read_plan(&self.processes.directory().join(PLAN_FILE)).ok();
        let current = stored.and_then(|plan| plan.training.process_group).unwrap_or(*known);
        std::mem::replace(known, current) != current
    }

    /// Starts the scripts that had run to their end before a rollback. A script that has failed may be about to end
    /// the run, so it is left to [`Self::on_exit`].
    fn start_needed_workers(&mut self) -> Outcome<()> {
        let has_failed = |role: Role| self.unexplained.iter().any(|(_, exited)| exited.role == role);
        let has_ended = |role: &Role| !self.processes.children.has(*role) && !has_failed(*role);
        let ended: Vec<Role> = self.needed_again.extract_if(.., has_ended).collect();
        ended.into_iter().try_for_each(|role| self.processes.start(role))
    }

    fn on_disconnect(&mut self, error: &ClientError) {
        if !self.is_over && self.monitor.can_recover() {
            // The run may have rolled back.
            return self.reconnect();
        }
        self.monitor.detach();
        // If the coordinator has exited, its exit explains more than this error.
        if !self.is_over && self.unexplained.is_empty() {
            self.progress.notice(&format!("can no longer show the progress: {error}"));
        }
    }

    fn reconnect(&mut self) {
        self.monitor.connect(self.processes.coordinator(), &self.observer);
    }

    fn explain_how_to_add_workers(&mut self) -> Outcome<()> {
        let cluster = self.plan.cluster;
        let spare: Vec<WorkerId> = cluster.possible_workers().skip(cluster.workers as usize).collect();
        // Under `windlass join`, the same command adds a rank.
        if spare.is_empty() || self.processes.is_multi_node() {
            return Ok(());
        }
        if self.processes.script.is_some() {
            self.progress.notice(&format!(
                "note: `windlass train` cannot add a script's workers during training. To use up to {}, resume with a \
                 larger `--workers`, or launch the run with `windlass join`.",
                cluster.workers_max()
            ));
            return Ok(());
        }
        let commands =
            spare.iter().map(|&worker| self.processes.command_to_add(worker)).collect::<Outcome<Vec<_>>>()?;
        let others = spare[1..].last().map(|last| format!(" (and so on, up to worker-{}.pem)", last.0));
        self.progress.notice(&format!("to add a worker: {}{}", commands[0], others.unwrap_or_default()));
        Ok(())
    }

    fn on_evaluator(&mut self, event: Option<EvalEvent>) -> Outcome<()> {
        match event {
            None => self.monitor.on_evaluator_done(),
            // The evaluator loses the servers when they exit with the run.
            Some(EvalEvent::Lost(_) | EvalEvent::Failed(_)) if self.is_over => {}
            Some(EvalEvent::Lost(_)) if self.monitor.can_recover() => self.monitor.on_snapshots_lost(),
            Some(EvalEvent::Lost(_) | EvalEvent::Failed(_)) if !self.unexplained.is_empty() => {}
            Some(event) => {
                self.progress.show_evaluation(&event);
                if let EvalEvent::Evaluated(evaluation, parameters) = event {
                    json_lines::print_evaluation(&evaluation, &self.options)?;
                    self.metrics.add_evaluation(&evaluation);
                    self.monitor.add_evaluation(evaluation, parameters);
                }
            }
        }
        Ok(())
    }

    fn on_exit(&mut self, exited: Exited, has_waited: bool) -> Outcome<Flow> {
        if exited.role == Role::Observer {
            self.on_possible_evaluator_exit(&exited);
            return Ok(Flow::Continue);
        }
        if self.final_checkpoint.is_pending() && !exited.status.success() {
            // A scheduler signals every process. The coordinator reports what it has saved before it exits.
            return match exited.role {
                COORDINATOR => Err(Failure::interrupted().with_details(vec![exited.message()])),
                _ => Ok(Flow::Continue),
            };
        }
        let context = ExitContext {
            is_script: self.processes.script.is_some(),
            is_follower: false,
            is_over: self.is_over,
            is_interrupted: self.final_checkpoint.is_pending(),
            wants_restart: self.processes.wants_restart(exited.role),
            has_left: self.monitor.has_left(exited.role),
            has_waited,
            can_recover: self.monitor.can_recover(),
        };
        match on_exit(exited.role, exited.status, context) {
            ExitAction::Ignore => {}
            ExitAction::Report if context.is_script && is_worker(&exited.role) => {
                self.on_late_failure(exited)
            }
            ExitAction::Report => {
                self.progress.notice(&format!("{}, but the run no longer needed it", exited.message()))
            }
            ExitAction::Complete => return Ok(Flow::Complete),
            ExitAction::Wait => self.unexplained.push((Instant::now() + EXPLANATION_TIMEOUT, exited)),
            ExitAction::Restart => self.restart(exited)?,
            ExitAction::RestartOnRequest => self.processes.restart_on_request(exited.role)?,
            ExitAction::Fail(_) if self.continues_without(exited.role) => {
                exited.last_lines.iter().for_each(|line| self.progress.notice(&format!("    {line}")));
                self.progress.notice(&format!("{}; the other sites continue without it", exited.message()));
                self.failed_site.get_or_insert(exited);
            }
            ExitAction::Fail(exit) => {
                let message = format!("{}; the run cannot continue without it", exited.message());
                return Err(Failure::new(exit, message).with_details(exited.last_lines));
            }
        }
        Ok(Flow::Continue)
    }

    /// Whether this is a site of a federation that may have other sites left. The coordinator decides whether they
    /// are enough for a quorum.
    fn continues_without(&self, role: Role) -> bool {
        let processes = &self.processes;
        let has_others = processes.is_multi_node()
            || processes.restarts.next_due().is_some()
            || processes.workers().any(|worker| processes.children.has(worker));
        is_worker(&role) && self.plan.is_federation() && has_others
    }

    /// Training continues without the script's evaluator. Other exits are ignored.
    fn on_possible_evaluator_exit(&mut self, exited: &Exited) {
        let (Role::Observer, Some(script)) = (exited.role, &self.processes.script) else { return };
        script.close_evaluator();
        if !exited.status.success() {
            exited.last_lines.iter().for_each(|line| self.progress.notice(&format!("    {line}")));
            self.progress.notice(&exited.message());
        }
    }

    /// Fails if the run must not return to its checkpoint, which it would do for this cause.
    fn check_rollback(&mut self, cause: &str) -> Outcome<()> {
        let is_exact = self.processes.script.as_ref().is_some_and(Script::recovers_exactly);
        if is_exact && self.all_joined && !rollback::scripts_repeat_lost_steps(&self.plan) {
            self.processes.restarts.has_lost_process = true;
            let message =
                format!("{cause}, and the scripts would not repeat their steps since the last checkpoint");
            return Err(Failure::new(Exit::Run, message));
        }
        Ok(())
    }

    fn restart(&mut self, exited: Exited) -> Outcome<()> {
        if !is_worker(&exited.role) && self.plan.cluster.replicas == 0 {
            self.check_rollback(&exited.message())?;
        }
        let is_elastic = matches!(self.plan.cluster.membership, Membership::Elastic { .. });
        let is_optional = is_worker(&exited.role) && (is_elastic || self.plan.tolerates_lost_workers());
        let notice = match self.processes.restart(&exited)? {
            Some(notice) => notice,
            None if is_optional => {
                format!("{} and has no restarts left; training continues without it", exited.message())
            }
            None => return Err(self.processes.out_of_restarts(exited)),
        };
        self.progress.notice(&notice);
        Ok(())
    }
}

fn is_worker(role: &Role) -> bool {
    matches!(role, Role::Worker(_))
}

/// Reports a failure as an interruption if a signal follows it closely. Schedulers signal all processes, and others
/// may react first.
async fn unless_interrupted(failure: Failure, interrupts: &mut Interrupts) -> Failure {
    if failure.exit == Exit::Interrupted || timeout(EXPLANATION_TIMEOUT, interrupts.next()).await.is_err() {
        return failure;
    }
    Failure::interrupted().with_details(vec![failure.message()])
}
