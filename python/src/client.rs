//! Holds a worker's connection to its run, from joining to leaving.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use pyo3::prelude::*;
use windlass_common::exit::FailureKind;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{Model, Plan};
use windlass_common::problem::Problem;
use windlass_common::wire::WorkerReport;
use windlass_worker::client::{BlockingClient, ClientError, Departure, JoinOptions, RunWatch, Timeline};

use crate::errors::{Refused, exception, to_python};
use crate::statistics::{Joined, Pace};

/// How often a blocked call checks for pending Python signals.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

const UNFINISHED_REDUCE: &str = "a backward pass that sends its gradients has not returned\nhint: to catch exceptions \
                                 from backward(), or to call Windlass from its hooks, pass `--no-overlap`";

/// A worker's connection to a run.
#[pyclass(frozen)]
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) inner: Mutex<Option<Joined>>,
    pub(crate) local_steps: Arc<AtomicU64>,
    pub(crate) local_examples: Arc<AtomicU64>,
    pub(crate) timeline: Arc<Timeline>,
    pub(crate) pace: Mutex<Pace>,
    pub(crate) watch: Arc<RunWatch>,
    pub(crate) plan: Plan,
    pub(crate) worker: WorkerId,
    /// The launcher deletes the identity file once all workers have joined.
    options: JoinOptions,
}

/// Resolves when a signal handler has raised an exception, and leaves that exception pending.
async fn signal_raised() {
    loop {
        tokio::time::sleep(SIGNAL_CHECK_INTERVAL).await;
        let is_raised = Python::attach(|py| py.check_signals().map_err(|error| error.restore(py)).is_err());
        if is_raised {
            return;
        }
    }
}

/// Describes the first difference between a worker's model and the run's, and how to fix it.
fn model_mismatch(model: &Model, variables: &[(String, Vec<u64>)], untrained: &str) -> Option<String> {
    let tensors = variables.iter().map(|(name, shape)| (name.as_str(), shape.as_slice()));
    if let Some((in_run, in_worker)) = model.first_difference(tensors) {
        return Some(format!(
            "the model differs between workers: the run has {in_run}, but this worker has {in_worker}; hint: build \
             the same model on every worker, and when resuming"
        ));
    }
    let message = "this worker's frozen parameters differ from the run's; hint: load the same weights, or set the \
                   same seed, on every worker";
    (model.untrained != untrained).then(|| message.to_owned())
}

impl Client {
    fn of(client: BlockingClient, options: JoinOptions) -> Self {
        Self {
            local_steps: client.local_steps().unwrap_or_default(),
            local_examples: client.local_examples().unwrap_or_default(),
            timeline: Arc::clone(client.timeline()),
            pace: Mutex::new(Pace::new(&client)),
            watch: Arc::clone(client.watch()),
            plan: client.plan().clone(),
            worker: client.worker(),
            options,
            inner: Mutex::new(Some(Joined::new(client))),
        }
    }

    /// Calls the client with the GIL released.
    pub(crate) fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Joined) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        // Any other request would wait for the reduce, which waits for the caller.
        self.call_in_reduce(py, |joined| joined.reduce.is_none().then(|| call(joined)).transpose())?
            .ok_or_else(|| Refused::new_err(UNFINISHED_REDUCE))
    }

    /// As [`call`](Self::call), for a request whose time counts as waiting.
    pub(crate) fn wait<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut BlockingClient) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        self.call(py, |joined| joined.wait(&self.pace, None, call))
    }

    /// As [`call`](Self::call), but also while an in-place reduce is in progress.
    pub(crate) fn call_in_reduce<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Joined) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        let result = py.detach(|| match &mut *self.inner.lock() {
            Some(joined) => call(joined),
            None => Err(ClientError::Ended("this worker has already left the run".into())),
        });
        to_python(py, result.map_err(|error| self.watch.explain(error)))
    }
}

#[pymethods]
impl Client {
    /// Joins the coordinator's run with the identity in the given file. The run's model must match `variables` and
    /// `untrained`, which is a hash of the frozen parameters, unless the script has opened a process group.
    #[new]
    #[pyo3(signature = (coordinator, identity, connect_deadline, variables, untrained, is_rank=false))]
    fn new(
        py: Python<'_>,
        coordinator: String,
        identity: &str,
        connect_deadline: u64,
        variables: Vec<(String, Vec<u64>)>,
        untrained: &str,
        is_rank: bool,
    ) -> PyResult<Self> {
        let mut options = JoinOptions::new(coordinator, Path::new(identity))
            .map_err(|error| Refused::new_err(error.to_string()))?;
        options.connect_deadline = Duration::from_secs(connect_deadline);
        let client = to_python(py, py.detach(|| BlockingClient::join(options.clone(), signal_raised())))?;
        let mismatch = match (client.plan().is_process_group(), is_rank) {
            (false, false) => model_mismatch(&client.plan().model, &variables, untrained),
            (true, true) => None,
            _ => {
                Some("only some workers have opened a process group; hint: run the same script on all".into())
            }
        };
        if let Some(message) = mismatch {
            // Abort the run, because the other workers would wait for this one.
            py.detach(|| client.abort(message.clone())).map_err(|error| exception(&error))?;
            return Err(Refused::new_err(Problem::new(message).lines()));
        }
        Ok(Self::of(client, options))
    }

    /// Closes this client, and joins the run again with a new one.
    fn rejoin(&self, py: Python<'_>) -> PyResult<Self> {
        let joined = py.detach(|| {
            self.inner.lock().take().into_iter().for_each(|joined| joined.client.close());
            BlockingClient::join(self.options.clone(), signal_raised())
        });
        Ok(Self::of(to_python(py, joined)?, self.options.clone()))
    }

    /// Blocks until this worker's part in the run is over. Returns whether its process has to restart.
    fn watch(&self, py: Python<'_>) -> PyResult<bool> {
        // Only the main thread handles signals. Others stay detached, also while the interpreter shuts down.
        let threading = py.import("threading")?;
        let is_main = threading.call_method0("main_thread")?.is(threading.call_method0("current_thread")?);
        let within = if is_main { SIGNAL_CHECK_INTERVAL } else { Duration::MAX };
        loop {
            if let Some(departure) = py.detach(|| self.watch.wait(within)) {
                return Ok(departure == Departure::RolledBack);
            }
            py.check_signals()?;
        }
    }

    /// Whether a connection has broken. The next request rejoins.
    fn is_disconnected(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| Ok(joined.client.is_disconnected()))
    }

    /// Leaves a run that is over.
    fn leave(&self, py: Python<'_>) -> PyResult<()> {
        let Some(joined) = py.detach(|| self.inner.lock().take()) else { return Ok(()) };
        let report = WorkerReport { finished: true, ..joined.report() };
        let left = py.detach(|| joined.client.leave(report));
        to_python(py, left.map_err(|error| self.watch.explain(error)))
    }

    /// Fails the run for all workers, with a reason. The flags select a [`FailureKind`].
    #[pyo3(signature = (reason, diverged=false, cannot_overlap=false))]
    fn abort(&self, py: Python<'_>, reason: String, diverged: bool, cannot_overlap: bool) -> PyResult<()> {
        let kind = diverged
            .then_some(FailureKind::Diverged)
            .or(cannot_overlap.then_some(FailureKind::CannotOverlap));
        let Some(Joined { overlapped, overlapped_on_device, reduce, client, .. }) =
            py.detach(|| self.inner.lock().take())
        else {
            return Ok(());
        };
        drop((overlapped, overlapped_on_device, reduce));
        let aborted = py.detach(|| client.abort_as(Problem::new(reason).to_string(), kind));
        to_python(py, aborted.map_err(|error| self.watch.explain(error)))
    }
}
