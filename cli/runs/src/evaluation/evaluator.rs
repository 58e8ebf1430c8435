//! Evaluates the snapshots of a run in the background, as they become available.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::{self, JoinHandle};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use windlass_common::embedding::Lookup;
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Metrics};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_ps::evaluates_rows_on_demand;
use windlass_worker::client::ClientError;
use windlass_worker::observer::{SnapshotReader, SnapshotResult};

use super::scorer::Scorer;

/// The memory for snapshots that wait for their evaluation, and a limit on their number.
const BACKLOG_BYTES: u64 = 512 << 20;
const BACKLOG_MAX: u64 = 4096;

/// When snapshots are evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvalTiming {
    /// During training. Points are skipped if evaluation is slower than training.
    Live,
    /// During training, with a backlog so that no point is skipped.
    Complete,
    /// After training, or when the backlog is full, so that evaluation takes no CPU time from training.
    Deferred,
}

/// Returns a snapshot's rows for each list of ids, or `None` if the snapshot is lost, which ends the evaluation.
pub type RowLookup<'a> = dyn FnMut(&[(TableId, &[u64])]) -> Option<Vec<Vec<f32>>> + 'a;

/// Computes the metrics of a model.
pub trait EvalBackend: Send + Sync {
    /// Evaluates these parameters. This blocks, so it must not be called on the runtime.
    ///
    /// # Errors
    /// Says why there are no metrics.
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String>;

    /// Like [`evaluate`](Self::evaluate), in a run whose evaluations look up rows as they need them.
    ///
    /// # Errors
    /// Says why there are no metrics.
    fn evaluate_with_lookup(
        &self,
        parameters: &Arc<Vec<f32>>,
        _lookup: &mut RowLookup<'_>,
    ) -> Result<Metrics, String> {
        self.evaluate(parameters)
    }

    /// The rows of embedding tables that an evaluation needs. They follow the dense parameters, in this order.
    fn rows(&self) -> Vec<(TableId, &[u64])> {
        Vec::new()
    }

    /// How many snapshots to fetch ahead of the one that is being evaluated.
    fn prefetch(&self, _model_bytes: u64) -> usize {
        0
    }
}

impl EvalBackend for Scorer {
    /// Uses one thread, and leaves the other cores to training.
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        self.metrics(parameters, 1).map_err(|error| error.to_string())
    }
}

/// A result of the evaluator.
#[derive(Debug)]
pub enum EvalEvent {
    /// An evaluation, with the parameters that it is of.
    Evaluated(Evaluation, Arc<Vec<f32>>),
    /// The snapshot at this many examples was replaced before it could be fetched.
    Skipped { examples: u64 },
    /// The connection to the servers is lost.
    Lost(String),
    /// There will be no more evaluations, even on a new connection.
    Failed(String),
}

/// The parameters that were evaluated last. If they are the final model, it need not be evaluated again.
#[derive(Debug)]
pub struct LastEvaluation {
    pub parameters: Arc<Vec<f32>>,
    pub metrics: Metrics,
}

/// A running evaluator. Its threads exit soon after this value is dropped.
pub struct Evaluator {
    events: mpsc::UnboundedReceiver<EvalEvent>,
    thread: JoinHandle<Option<LastEvaluation>>,
    /// Dropping this stops the fetching.
    cancel: Option<oneshot::Sender<()>>,
}

impl Evaluator {
    /// Starts to evaluate from the point `first`, where 0 is the initial model. The evaluator has its own connection
    /// and threads, so training never waits for it. Must be called on the runtime.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(
        backend: Arc<dyn EvalBackend>,
        plan: Plan,
        reader: SnapshotReader,
        first: u64,
        timing: EvalTiming,
    ) -> Outcome<Self> {
        let (tables, rows) = (&plan.model.tables, backend.rows());
        let lookup = Lookup::new(tables, plan.cluster.shards(), &rows).map_err(Failure::usage)?;
        let row_elements: u64 =
            rows.iter().map(|(table, ids)| ids.len() as u64 * u64::from(tables[table.index()].dim)).sum();
        let model_bytes = 4 * (plan.layout().or_exit(Exit::Usage)?.total() + row_elements);
        let backlog = (BACKLOG_BYTES / model_bytes.max(1)).min(BACKLOG_MAX) as usize;
        let (ahead, deferred) = match timing {
            EvalTiming::Live => (backend.prefetch(model_bytes), 0),
            EvalTiming::Complete => (backlog, 0),
            EvalTiming::Deferred => (backlog, backlog),
        };
        // Each evaluation takes a while to reach and to compute, so this channel needs no bound.
        let (sender, events) = mpsc::unbounded_channel();
        let ((cancel, canceled), runtime) = (oneshot::channel(), Handle::current());
        let failed = "could not start the evaluator's threads";
        let mut source = Snapshots { runtime, plan, reader, lookup, first, next: Some(first), canceled };
        let builder = thread::Builder::new().name("evaluator".into());
        let thread = if evaluates_rows_on_demand(&source.plan) {
            builder.spawn(move || {
                evaluate_on_demand(&*backend, source, &sender);
                // The final model may have the last snapshot's dense parameters, but other rows.
                None
            })
        } else {
            let (fetched, snapshots) = sync_channel(ahead);
            let fetching = move || source.all(|event| fetched.send(event).is_ok());
            thread::Builder::new().name("snapshots".into()).spawn(fetching).or_fail(Exit::System, failed)?;
            builder.spawn(move || {
                let held: Vec<EvalEvent> = snapshots.iter().take(deferred).collect();
                evaluate(&*backend, held.into_iter().chain(snapshots), &sender)
            })
        };
        let thread = thread.or_fail(Exit::System, failed)?;
        Ok(Self { events, thread, cancel: Some(cancel) })
    }

    /// The next result; `None` when there will be no more. Cancel safe.
    pub async fn next(&mut self) -> Option<EvalEvent> {
        self.events.recv().await
    }

    /// Fetches no further snapshots. Those that have been fetched are still evaluated.
    pub fn stop_fetching(&mut self) {
        self.cancel = None;
    }

    /// Call this after the last result.
    pub fn into_last(self) -> Option<LastEvaluation> {
        self.thread.join().ok().flatten()
    }
}

/// Fetches one snapshot after another, and yields each as an evaluation without metrics.
struct Snapshots {
    runtime: Handle,
    plan: Plan,
    reader: SnapshotReader,
    /// The rows that are fetched with every snapshot.
    lookup: Lookup,
    first: u64,
    /// The point to fetch next, if there may be one.
    next: Option<u64>,
    canceled: oneshot::Receiver<()>,
}

impl Iterator for Snapshots {
    type Item = EvalEvent;

    fn next(&mut self) -> Option<EvalEvent> {
        let (plan, point, mut parameters) = (&self.plan, self.next.take()?, Vec::new());
        let pulling = pull_with_rows(&mut self.reader, &self.lookup, point, &mut parameters);
        match self.runtime.block_on(unless_canceled(&mut self.canceled, pulling))? {
            Ok(SnapshotResult::Values { step, examples_min, pushes_min, at_us, .. }) => {
                self.next = Some(point + 1);
                // Converted like the final model, so that equal parameters get equal metrics.
                plan.result_schema().finish(&plan.model.variables, &mut parameters);
                let evaluation = Evaluation::new(plan, examples_min.0, step.0, Metrics::default());
                let evaluation = Evaluation { pushes: pushes_min, at_us, point: Some(point), ..evaluation };
                Some(EvalEvent::Evaluated(evaluation, Arc::new(parameters)))
            }
            Ok(SnapshotResult::Skipped { next }) => {
                self.next = Some(next?.max(point + 1));
                // A resumed run may not have the first point, which is not worth reporting.
                if point == self.first && point > 0 {
                    return self.next();
                }
                Some(EvalEvent::Skipped { examples: plan.training.evaluation_position(point) })
            }
            Err(error) => Some(event_of(&error)),
        }
    }
}

impl Snapshots {
    /// Looks up rows at the point that was fetched last. Nothing can be fetched after an error.
    fn rows(&mut self, point: u64, wanted: &[(TableId, &[u64])]) -> Result<Vec<Vec<f32>>, Box<EvalEvent>> {
        let lookup = Lookup::new(&self.plan.model.tables, self.plan.cluster.shards(), wanted);
        let lookup = lookup.map_err(EvalEvent::Failed)?;
        match self.runtime.block_on(unless_canceled(&mut self.canceled, self.reader.lookup(point, &lookup))) {
            Some(Ok(Some(rows))) => Ok(rows),
            Some(Err(error)) => Err(event_of(&error).into()),
            None | Some(Ok(None)) => {
                Err(EvalEvent::Lost("the snapshot's rows are no longer available".into()).into())
            }
        }
    }
}

async fn unless_canceled<T>(
    canceled: &mut oneshot::Receiver<()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = canceled => None,
        result = work => Some(result),
    }
}

fn event_of(error: &ClientError) -> EvalEvent {
    match error {
        ClientError::Protocol { .. } => EvalEvent::Failed(error.to_string()),
        _ => EvalEvent::Lost(error.to_string()),
    }
}

/// Fetches the dense parameters of a point, followed by its rows.
async fn pull_with_rows(
    reader: &mut SnapshotReader,
    lookup: &Lookup,
    point: u64,
    parameters: &mut Vec<f32>,
) -> Result<SnapshotResult, ClientError> {
    let seen = reader.pull(point, parameters).await?;
    if let SnapshotResult::Values { .. } = seen {
        let Some(rows) = reader.lookup(point, lookup).await? else {
            return Ok(SnapshotResult::Skipped { next: Some(point + 1) });
        };
        parameters.extend(rows.into_iter().flatten());
    }
    Ok(seen)
}

/// Fills in the metrics of each snapshot.
fn evaluate(
    backend: &dyn EvalBackend,
    snapshots: impl Iterator<Item = EvalEvent>,
    events: &mpsc::UnboundedSender<EvalEvent>,
) -> Option<LastEvaluation> {
    let mut last = None;
    for mut event in snapshots {
        if let EvalEvent::Evaluated(evaluation, parameters) = &mut event {
            match backend.evaluate(parameters) {
                Ok(metrics) => {
                    evaluation.metrics = metrics.clone();
                    last = Some(LastEvaluation { parameters: Arc::clone(parameters), metrics });
                }
                Err(reason) => event = EvalEvent::Failed(reason),
            }
        }
        let has_failed = matches!(event, EvalEvent::Failed(_));
        if events.send(event).is_err() || has_failed {
            break;
        }
    }
    last
}

/// Evaluates each snapshot before it fetches the next, because the shards are sure to have its rows only until then.
fn evaluate_on_demand(
    backend: &dyn EvalBackend,
    mut snapshots: Snapshots,
    events: &mpsc::UnboundedSender<EvalEvent>,
) {
    while let Some(mut event) = snapshots.next() {
        if let EvalEvent::Evaluated(Evaluation { point: Some(point), metrics, .. }, parameters) = &mut event {
            let mut failure = None;
            let result = backend.evaluate_with_lookup(parameters, &mut |wanted| {
                snapshots.rows(*point, wanted).map_err(|event| failure = Some(*event)).ok()
            });
            match result {
                Ok(found) => *metrics = found,
                Err(reason) => event = failure.unwrap_or(EvalEvent::Failed(reason)),
            }
        }
        let is_last = matches!(event, EvalEvent::Failed(_) | EvalEvent::Lost(_));
        if events.send(event).is_err() || is_last {
            break;
        }
    }
}
