//! Observes a run: its status and the scores of its snapshots, also across rollbacks.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use windlass_common::ids::WorkerId;
use windlass_common::plan::{Every, Plan};
use windlass_common::wire::{Phase, Status, WorkerState};
use windlass_transport::{Identity, Role};
use windlass_worker::client::ClientError;
use windlass_worker::observer::{self, Observer, SnapshotReader, StatusStream};

use super::rollback;
use crate::error::Outcome;
use crate::evaluation::evaluator::{EvalBackend, Evaluation, Evaluator, Last, Scored};

/// Time between two attempts to connect to a run that is being rolled back.
const PAUSE: Duration = Duration::from_millis(200);
/// When no more values can be fetched, the coordinator says why within this time. After that, the run is
/// connected to again.
const BLIND: Duration = Duration::from_secs(1);
/// How long an attempt to connect may take. Servers that have ended in the meantime may hold one up; the next
/// attempt finds their successors.
const ATTEMPT: Duration = Duration::from_secs(5);

type Connected = Result<(StatusStream, SnapshotReader), ClientError>;

/// Something that was observed.
pub(super) enum RunEvent {
    Connected(Box<Connected>),
    Status(Result<observer::Seen, ClientError>),
    Scored(Option<Scored>),
    /// No values could be fetched for a while, and the coordinator has not said why.
    Blind,
}

/// What has been observed of a run, and the connections for it.
pub(super) struct RunMonitor {
    plan: Plan,
    pub(super) judge: Option<EvalBackend>,
    connecting: Option<JoinHandle<Connected>>,
    statuses: Option<StatusStream>,
    /// The reader of snapshots, until the evaluator takes it. The first status tells the point at which
    /// evaluation begins.
    reader: Option<SnapshotReader>,
    evaluator: Option<Evaluator>,
    /// When to connect again, unless the coordinator says something before.
    blind: Option<Instant>,
    pub(super) status: Option<Status>,
    pub(super) evaluations: Vec<Evaluation>,
    pub(super) last: Option<Last>,
    /// The values with the best evaluation, if that was made since the run was last begun or resumed.
    pub(super) best: Option<Arc<Vec<f32>>>,
}

impl RunMonitor {
    /// Nothing is observed yet.
    pub(super) fn new(plan: Plan, judge: Option<EvalBackend>, evaluations: Vec<Evaluation>) -> Self {
        Self {
            plan,
            judge,
            connecting: None,
            statuses: None,
            reader: None,
            evaluator: None,
            blind: None,
            status: None,
            evaluations,
            last: None,
            best: None,
        }
    }

    /// Takes in an evaluation of these values.
    pub(super) fn evaluated(&mut self, evaluation: Evaluation, values: Arc<Vec<f32>>) {
        // The values that a run begins with are known without it.
        if evaluation.examples > 0
            && self.evaluations.iter().all(|earlier| evaluation.is_better_than(earlier))
        {
            self.best = Some(values);
        }
        self.evaluations.push(evaluation);
    }

    /// Whether the run can go on when a server is lost: from a standby or from a checkpoint.
    pub(super) fn survives_servers(&self) -> bool {
        let newest = self.status.as_ref().and_then(|status| status.checkpoints.newest);
        self.plan.cluster.replicas > 0 || self.plan.checkpoints.every != Every::Never || newest.is_some()
    }

    /// Connects to the run, also again. The last status stays known.
    pub(super) fn connect(&mut self, coordinator: &str, identity: &Identity) {
        (self.statuses, self.reader, self.evaluator, self.blind) = (None, None, None, None);
        let (coordinator, identity) = (coordinator.to_owned(), identity.clone());
        let within = Duration::from_secs(self.plan.cluster.join_deadline_s);
        let connecting = match self.survives_servers() {
            true => tokio::spawn(connect_again(coordinator, identity, within)),
            false => tokio::spawn(async move { Observer::connect(&coordinator, &identity, within).await }),
        };
        if let Some(before) = self.connecting.replace(connecting) {
            before.abort();
        }
    }

    /// Takes over the new connections.
    pub(super) fn connected(&mut self, (statuses, reader): (StatusStream, SnapshotReader)) {
        (self.statuses, self.reader) = (Some(statuses), Some(reader));
    }

    /// The servers give no more values. The run may have ended or been rolled back, and the coordinator says
    /// which.
    pub(super) fn lose_values(&mut self) {
        (self.evaluator, self.blind) = (None, Some(Instant::now() + BLIND));
    }

    /// No more statuses will come.
    pub(super) fn lose_statuses(&mut self) {
        // Nothing is evaluated without a status, and servers wait for an observer that fetches values.
        (self.statuses, self.reader) = (None, None);
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> RunEvent {
        tokio::select! {
            connected = joined(&mut self.connecting) => {
                self.connecting = None;
                RunEvent::Connected(Box::new(connected))
            }
            seen = async {
                match &mut self.statuses {
                    Some(statuses) => statuses.next().await,
                    None => pending().await,
                }
            } => RunEvent::Status(seen),
            scored = async {
                match &mut self.evaluator {
                    Some(evaluator) => evaluator.next().await,
                    None => pending().await,
                }
            } => RunEvent::Scored(scored),
            () = super::run::until(self.blind) => {
                self.blind = None;
                RunEvent::Blind
            }
        }
    }

    /// Takes in a status. After a rollback, returns the sentence about where the run goes on.
    ///
    /// # Errors
    /// If the evaluator cannot be started.
    pub(super) fn status(&mut self, status: Status) -> Outcome<Option<String>> {
        let is_back = rollback::was_taken_back(self.status.as_ref(), &status);
        // A run may begin from a checkpoint, which has the values that it was given.
        let begins = self.status.is_none() && status.steps == 0 && status.checkpoints.newest.is_some();
        let sentence = (is_back && !begins).then(|| rollback::sentence(self.status.as_ref(), &status));
        if is_back {
            rollback::forget(&mut self.evaluations, &status);
        }
        if let (Some(reader), Some(judge)) = (self.reader.take(), &self.judge) {
            let first = rollback::next_point(&self.plan, &self.evaluations, &status, is_back);
            self.evaluator = Some(Evaluator::start(judge.clone(), self.plan.clone(), reader, first)?);
        }
        self.status = Some(status);
        Ok(sentence)
    }

    /// There will be no more evaluations. Keeps the values that were scored last.
    pub(super) fn scored_all(&mut self) {
        self.last = self.evaluator.take().and_then(Evaluator::into_last);
    }

    /// The evaluator, while it is at work.
    pub(super) fn evaluator(&mut self) -> Option<&mut Evaluator> {
        self.evaluator.as_mut()
    }

    /// The connection to the coordinator, if there is one.
    pub(super) fn statuses(&mut self) -> Option<&mut StatusStream> {
        self.statuses.as_mut()
    }

    /// Whether the run was training at the last status.
    pub(super) fn is_training(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase == Phase::Training)
    }

    /// Whether the coordinator had ended the run at the last status.
    pub(super) fn has_failed(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase == Phase::Failed)
    }

    /// Whether the worker in this role has left in good order.
    pub(super) fn has_left(&self, role: Role) -> bool {
        let (Role::Worker(id), Some(status)) = (role, &self.status) else { return false };
        let is_it = |worker: WorkerId, state| worker == id && state == WorkerState::Left;
        status.workers.iter().any(|w| is_it(w.worker, w.state))
    }
}

/// Connects to the run. Tries until the deadline, since the run may be rolled back again in the meantime.
async fn connect_again(coordinator: String, identity: Identity, within: Duration) -> Connected {
    let deadline = Instant::now() + within;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let attempt = timeout(ATTEMPT.min(left), Observer::connect(&coordinator, &identity, left)).await;
        match attempt {
            Ok(Err(error @ ClientError::Ended(_))) => return Err(error),
            Ok(Err(error)) if left <= PAUSE => return Err(error),
            Err(_) if left <= ATTEMPT => {
                return Err(ClientError::Gone(format!("it did not answer within {} s", within.as_secs())));
            }
            Ok(Ok(connected)) => return Ok(connected),
            Ok(Err(_)) => sleep(PAUSE).await,
            Err(_) => {}
        }
    }
}

/// Waits for the result of the task, for ever if there is none.
async fn joined(task: &mut Option<JoinHandle<Connected>>) -> Connected {
    let Some(task) = task else { return pending().await };
    match task.await {
        Ok(connected) => connected,
        // The task is not aborted while it is waited for, so the error is a panic.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
