//! Observes a run's status and evaluates its snapshots, also across rollbacks.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use windlass_common::plan::Plan;
use windlass_common::records::Evaluation;
use windlass_common::wire::{Phase, Status, WorkerState};
use windlass_process::Outcome;
use windlass_runs::evaluation::evaluator::{EvalBackend, EvalEvent, EvalTiming, Evaluator, LastEvaluation};
use windlass_transport::{Identity, Role};
use windlass_worker::client::ClientError;
use windlass_worker::observer::{Observer, SnapshotReader, StatusEvent, StatusStream};

use super::rollback;
use crate::launcher::checkpoint_request::CheckpointRequest;

/// The pause between attempts to connect to a run that is rolling back.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the coordinator gets to explain why snapshots are unavailable, before the monitor reconnects.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one attempt to connect may take. It can hang on a server that has exited, and the next attempt finds
/// the replacement.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

type Connection = Result<(StatusStream, SnapshotReader), ClientError>;

/// Something that the monitor has observed.
pub(super) enum MonitorEvent {
    Connected(Box<Connection>),
    Status(Result<StatusEvent, ClientError>),
    /// `None` means that there will be no more evaluations.
    Evaluator(Option<EvalEvent>),
    /// The servers have stopped serving snapshots, and the coordinator has not said why.
    SnapshotsUnavailable,
}

/// The connections to a run, and what they have shown so far.
pub(super) struct RunMonitor {
    plan: Plan,
    pub(super) backend: Option<Arc<dyn EvalBackend>>,
    timing: EvalTiming,
    connecting: Option<JoinHandle<Connection>>,
    statuses: Option<StatusStream>,
    /// Held until the first status tells the evaluator where to start.
    reader: Option<SnapshotReader>,
    evaluator: Option<Evaluator>,
    snapshot_deadline: Option<Instant>,
    pub(super) status: Option<Status>,
    pub(super) evaluations: Vec<Evaluation>,
    pub(super) last: Option<LastEvaluation>,
    /// The parameters with the best evaluation, if that was made in this launch.
    pub(super) best: Option<Arc<Vec<f32>>>,
}

impl RunMonitor {
    pub(super) fn new(
        plan: Plan,
        backend: Option<Arc<dyn EvalBackend>>,
        timing: EvalTiming,
        evaluations: Vec<Evaluation>,
    ) -> Self {
        Self {
            plan,
            backend,
            timing,
            connecting: None,
            statuses: None,
            reader: None,
            evaluator: None,
            snapshot_deadline: None,
            status: None,
            evaluations,
            last: None,
            best: None,
        }
    }

    pub(super) fn add_evaluation(&mut self, evaluation: Evaluation, parameters: Arc<Vec<f32>>) {
        let metric = self.plan.ranking_metric();
        // The initial parameters are not worth saving, and neither is a model without its embedding tables.
        if evaluation.examples > 0
            && !self.plan.has_tables()
            && self.evaluations.iter().all(|earlier| metric.prefers(&evaluation.metrics, &earlier.metrics))
        {
            self.best = Some(parameters);
        }
        self.evaluations.push(evaluation);
    }

    /// Whether the run can recover a lost server from a standby or a checkpoint.
    pub(super) fn can_recover(&self) -> bool {
        self.plan.cluster.replicas > 0 || rollback::can_roll_back(&self.plan, self.status.as_ref())
    }

    /// Drops any connections and starts to connect again. The last status is retained.
    pub(super) fn connect(&mut self, coordinator: &str, identity: &Identity) {
        (self.statuses, self.reader, self.evaluator, self.snapshot_deadline) = (None, None, None, None);
        let (coordinator, identity) = (coordinator.to_owned(), identity.clone());
        // Servers may take until the stall timeout to read a checkpoint.
        let cluster = self.plan.cluster;
        let within = Duration::from_secs(cluster.join_deadline_s + cluster.stall_deadline_s);
        let connecting = match self.can_recover() {
            true => tokio::spawn(connect_with_retries(coordinator, identity, within)),
            false => tokio::spawn(async move { Observer::connect(&coordinator, &identity, within).await }),
        };
        if let Some(previous) = self.connecting.replace(connecting) {
            previous.abort();
        }
    }

    /// Starts to use new connections.
    pub(super) fn attach(&mut self, (statuses, reader): (StatusStream, SnapshotReader)) {
        (self.statuses, self.reader) = (Some(statuses), Some(reader));
    }

    /// Stops listening to the coordinator. An unused reader goes too, because the servers would wait for it.
    pub(super) fn detach(&mut self) {
        (self.statuses, self.reader) = (None, None);
    }

    /// The run may have ended or rolled back, and the coordinator is about to say which.
    pub(super) fn on_snapshots_lost(&mut self) {
        (self.evaluator, self.snapshot_deadline) = (None, Some(Instant::now() + SNAPSHOT_TIMEOUT));
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> MonitorEvent {
        tokio::select! {
            connection = or_never(self.connecting.as_mut()) => {
                self.connecting = None;
                // The task is not aborted while it is awaited, so an error is a panic.
                MonitorEvent::Connected(Box::new(connection.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))))
            }
            seen = or_never(self.statuses.as_mut().map(StatusStream::next)) => MonitorEvent::Status(seen),
            event = or_never(self.evaluator.as_mut().map(Evaluator::next)) => MonitorEvent::Evaluator(event),
            () = until(self.snapshot_deadline) => {
                self.snapshot_deadline = None;
                MonitorEvent::SnapshotsUnavailable
            }
        }
    }

    /// Records a status. After a rollback, returns a message about where the run resumes.
    pub(super) fn on_status(&mut self, status: Status) -> Outcome<Option<String>> {
        let has_rolled_back = rollback::has_happened(self.status.as_ref(), &status);
        // A new run also loads a checkpoint if it was given initial parameters.
        let is_new_run = self.status.is_none() && status.steps == 0 && status.checkpoints.newest.is_some();
        let message = (has_rolled_back && !is_new_run).then(|| match self.plan.is_process_group() {
            true => rollback::PROCESS_GROUP_MESSAGE.to_owned(),
            false => rollback::message(self.status.as_ref(), &status),
        });
        if has_rolled_back {
            rollback::discard_evaluations(&mut self.evaluations, &status);
        }
        if let (Some(reader), Some(backend)) = (self.reader.take(), &self.backend) {
            let first =
                rollback::next_evaluation_point(&self.plan, &self.evaluations, &status, has_rolled_back);
            self.evaluator =
                Some(Evaluator::start(Arc::clone(backend), self.plan.clone(), reader, first, self.timing)?);
        }
        self.status = Some(status);
        Ok(message)
    }

    pub(super) fn on_evaluator_done(&mut self) {
        self.last = self.evaluator.take().and_then(Evaluator::into_last);
    }

    /// The evaluator, while it is running.
    pub(super) fn evaluator(&mut self) -> Option<&mut Evaluator> {
        self.evaluator.as_mut()
    }

    /// The connection to the coordinator, if there is one.
    pub(super) fn statuses(&mut self) -> Option<&mut StatusStream> {
        self.statuses.as_mut()
    }

    /// Asks the coordinator for a checkpoint; `None` without a connection.
    pub(super) async fn request_checkpoint(&mut self) -> Option<Result<CheckpointRequest, ClientError>> {
        let request = CheckpointRequest::now(&self.status.as_ref()?.checkpoints);
        Some(self.statuses.as_mut()?.checkpoint().await.map(|()| request))
    }

    pub(super) fn is_training(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase == Phase::Training)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase == Phase::Failed)
    }

    /// Whether the worker in this role has left the run cleanly.
    pub(super) fn has_left(&self, role: Role) -> bool {
        let mut workers = self.status.iter().flat_map(|status| &status.workers);
        workers.any(|worker| role == Role::Worker(worker.worker) && worker.state == WorkerState::Left)
    }
}

/// Waits until the deadline, or forever if there is none.
pub(crate) async fn until(deadline: Option<Instant>) {
    or_never(deadline.map(sleep_until)).await;
}

/// Waits for the future, or forever if there is none.
pub(crate) async fn or_never<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

/// Retries until the timeout, because the run may roll back again in the meantime.
async fn connect_with_retries(coordinator: String, identity: Identity, within: Duration) -> Connection {
    let deadline = Instant::now() + within;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match timeout(ATTEMPT_TIMEOUT.min(left), Observer::connect(&coordinator, &identity, left)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error @ ClientError::Ended(_))) => return Err(error),
            Ok(Err(error)) if left <= RETRY_DELAY => return Err(error),
            Ok(Err(_)) => sleep(RETRY_DELAY).await,
            Err(_) if left <= ATTEMPT_TIMEOUT => {
                return Err(ClientError::Gone(format!("it did not answer within {} s", within.as_secs())));
            }
            Err(_) => {}
        }
    }
}
