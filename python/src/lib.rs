//! Python bindings for the worker client, with NumPy arrays as buffers and exceptions as errors.
//!
//! While a call waits for the network, it releases the GIL and still handles signals.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use numpy::{PyReadonlyArray1, PyReadwriteArray1};
use parking_lot::Mutex;
use pyo3::create_exception;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use windlass_common::ids::{ClientId, Step};
use windlass_common::plan::Model;
use windlass_common::wire::WorkerReport;
use windlass_worker::client::{
    BlockingClient, ClientError, JoinOptions, Next, OverlappedPush, Timeline, Work,
};
use windlass_worker::emulation::{Begun, Emulation};

create_exception!(windlass, WindlassError, PyException, "The base class of Windlass errors.");
create_exception!(windlass, Refused, WindlassError, "Windlass rejected a call, or rejected this worker.");
create_exception!(windlass, RunEnded, WindlassError, "The run has ended, or its servers cannot be reached.");

/// How often a blocked call checks for pending Python signals.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A worker's connection to a run.
#[pyclass(frozen)]
#[derive(Debug)]
struct Client {
    inner: Mutex<Option<Joined>>,
    local_steps: Arc<AtomicU64>,
    timeline: Arc<Timeline>,
    pace: Mutex<Pace>,
}

/// Pads a script's steps to the duration that `--step-time` specifies.
#[derive(Debug)]
struct Pace {
    emulation: Emulation,
    begun: Begun,
    /// Whether each push ends a step. With `--sync-every`, the script reports its local steps instead.
    push_ends_step: bool,
}

impl Pace {
    fn new(client: &BlockingClient) -> Self {
        let emulation =
            Emulation::new(client.plan(), client.worker(), Step(0)).reporting_to(client.timeline());
        Self {
            begun: emulation.begin(),
            emulation,
            push_ends_step: client.plan().training.interval.is_none(),
        }
    }

    fn begin(&mut self) -> Begun {
        std::mem::replace(&mut self.begun, self.emulation.begin())
    }

    fn end(&mut self) {
        let begun = self.begin();
        self.emulation.finish(begun);
        self.begin();
    }
}

/// A connected client and its worker's statistics.
#[derive(Debug)]
struct Joined {
    /// A push that started during a backward pass. It must be dropped before the client, which waits for it.
    overlapped: Option<OverlappedPush>,
    client: BlockingClient,
    steps: u64,
    work: u64,
    /// When the first pull and the latest push completed.
    began: Option<Instant>,
    ended: Instant,
    /// The time spent waiting for pushes. All other time counts as computation.
    waited: Duration,
}

impl Joined {
    /// Runs a push and updates the statistics. A background push does not count as waiting.
    fn push<T>(
        &mut self,
        examples: u32,
        (pace, in_background): (&Mutex<Pace>, bool),
        call: impl FnOnce(&mut BlockingClient) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if let pace @ Pace { push_ends_step: true, .. } = &mut *pace.lock() {
            pace.end();
        }
        let before = Instant::now();
        let pushed = call(&mut self.client)?;
        self.ended = Instant::now();
        if !in_background {
            self.waited += self.ended - before;
            pace.lock().begin();
        }
        self.steps += 1;
        self.work += u64::from(examples);
        Ok(pushed)
    }

    /// The worker's statistics. The client adds its own network measurements.
    fn report(&self) -> WorkerReport {
        let active = self.began.map_or(Duration::ZERO, |began| self.ended.saturating_duration_since(began));
        WorkerReport {
            steps: self.steps,
            work: self.work,
            compute_us: micros(active.saturating_sub(self.waited)),
            active_us: micros(active),
            ..WorkerReport::default()
        }
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros().try_into().unwrap_or(u64::MAX)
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

/// Moves the hint of a library error, written as `problem; hint: remedy`, to a separate line.
fn split_hint(message: &str) -> String {
    message.replace("; hint: ", "\nhint: ")
}

fn exception(error: &ClientError) -> PyErr {
    let text = split_hint(&error.to_string());
    match error {
        ClientError::Rejected(_)
        | ClientError::WrongRole { .. }
        | ClientError::Length { .. }
        | ClientError::Forked { .. }
        | ClientError::Plan(_)
        | ClientError::PlanHash => Refused::new_err(text),
        _ => RunEnded::new_err(text),
    }
}

/// Converts the result of a call. An exception from a signal handler takes precedence.
fn to_python<T>(py: Python<'_>, result: Result<T, ClientError>) -> PyResult<T> {
    match PyErr::take(py) {
        Some(raised) => Err(raised),
        None => result.map_err(|error| exception(&error)),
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

fn step(next: Next) -> Option<u64> {
    match next {
        Next::Step(step) => Some(step.0),
        Next::Finished => None,
    }
}

impl Client {
    /// Calls the client with the GIL released.
    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Joined) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        let result = py.detach(|| match &mut *self.inner.lock() {
            Some(joined) => call(joined),
            None => Err(ClientError::Ended("this worker has already left the run".into())),
        });
        to_python(py, result)
    }
}

#[pymethods]
impl Client {
    /// Joins the coordinator's run with the identity in the given file. The run's model must match `variables` and
    /// `untrained`, which is a hash of the frozen parameters.
    #[new]
    fn new(
        py: Python<'_>,
        coordinator: String,
        identity: &str,
        connect_deadline: u64,
        variables: Vec<(String, Vec<u64>)>,
        untrained: &str,
    ) -> PyResult<Self> {
        let mut options = JoinOptions::new(coordinator, Path::new(identity))
            .map_err(|error| Refused::new_err(error.to_string()))?;
        options.connect_deadline = Duration::from_secs(connect_deadline);
        let client = to_python(py, py.detach(|| BlockingClient::join(options, signal_raised())))?;
        if let Some(message) = model_mismatch(&client.plan().model, &variables, untrained) {
            // Abort the run, because the other workers would wait for this one.
            py.detach(|| client.abort(message.clone())).map_err(|error| exception(&error))?;
            return Err(Refused::new_err(split_hint(&message)));
        }
        let local_steps = client.local_steps().unwrap_or_default();
        let (began, ended, waited) = (None, Instant::now(), Duration::ZERO);
        let (timeline, pace) = (Arc::clone(client.timeline()), Mutex::new(Pace::new(&client)));
        let joined = Joined { overlapped: None, client, steps: 0, work: 0, began, ended, waited };
        Ok(Self { inner: Mutex::new(Some(joined)), local_steps, timeline, pace })
    }

    /// The federated clients that this worker must train in the current round.
    fn clients(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.clients().iter().map(|id| id.0).collect()))
    }

    /// The federated clients that are assigned to this worker.
    fn assigned(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.assigned().iter().map(|id| id.0).collect()))
    }

    /// Pulls the latest parameters. Returns their step, or None if training is over.
    fn pull(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| {
            let next = joined.client.pull(values).map(step);
            joined.began.get_or_insert_with(Instant::now);
            self.pace.lock().begin();
            next
        })
    }

    /// Pushes a gradient without pulling parameters.
    fn push(
        &self,
        py: Python<'_>,
        gradient: PyReadonlyArray1<'_, f32>,
        examples: u32,
        loss: f32,
        of_client: u32,
    ) -> PyResult<()> {
        let from = gradient.as_slice()?;
        let work = Work { client: ClientId(of_client), examples, work: examples.into(), loss };
        self.call(py, |joined| {
            joined.push(examples, (&self.pace, false), |client| {
                let mut gradient = client.gradient();
                gradient.copy_from_slice(from);
                client.push(gradient, work).map(drop)
            })
        })
    }

    /// Sends part of a gradient that is still being computed, from `variable` onward. After any number of these calls,
    /// the next call must be `push_pull` with the same array, which completes the push.
    fn push_from(
        &self,
        py: Python<'_>,
        variable: usize,
        gradient: PyReadonlyArray1<'_, f32>,
        examples: u32,
        lr: f32,
    ) -> PyResult<()> {
        let gradient = gradient.as_slice()?;
        self.call(py, |Joined { overlapped, client, .. }| {
            if overlapped.is_none() && client.plan().training.overlap {
                let work = client.batch(examples, f32::NAN);
                *overlapped = Some(OverlappedPush::begin(client, work, Some(lr))?);
            }
            if let Some(push) = overlapped {
                push.send_from(variable, gradient);
            }
            Ok(())
        })
    }

    /// Pushes a gradient, given in pieces, and pulls the latest parameters. Returns their step, or None if training is
    /// over. `lr` overrides the plan's learning rate.
    #[pyo3(signature = (gradient, examples, loss, values, of_client=None, lr=None, in_background=false))]
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn push_pull(
        &self,
        py: Python<'_>,
        gradient: Vec<PyReadonlyArray1<'_, f32>>,
        examples: u32,
        loss: f32,
        mut values: PyReadwriteArray1<'_, f32>,
        of_client: Option<u32>,
        lr: Option<f32>,
        in_background: bool,
    ) -> PyResult<Option<u64>> {
        let pieces = gradient.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let values = values.as_slice_mut()?;
        if in_background {
            self.timeline.goes_behind();
        }
        self.call(py, |joined| {
            let overlapped = joined.overlapped.take();
            joined.push(examples, (&self.pace, in_background), |client| {
                if let (Some(push), [gradient]) = (overlapped, &pieces[..]) {
                    return push.end(client, gradient, values).map(step);
                }
                let of_client = ClientId(of_client.unwrap_or(client.worker().0));
                let work = Work { client: of_client, examples, work: examples.into(), loss };
                client.push_pull_surely(&pieces, (work, lr), values).map(step)
            })
        })
    }

    /// Reports that this worker has finished, waits for the others, and pulls the final parameters. Returns a step
    /// instead if the run has rolled back and needs this worker again.
    fn result(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| joined.client.result(values).map(step))
    }

    /// Records that training starts waiting for a background push.
    fn catch_up(&self) {
        self.timeline.catches_up(Instant::now());
    }

    /// Records how long training waited for a background push.
    fn waited(&self, seconds: f64) {
        if let Some(joined) = &mut *self.inner.lock() {
            joined.waited += Duration::from_secs_f64(seconds.max(0.0));
        }
    }

    /// Records a local step, which shows the coordinator that this worker is making progress.
    fn step_alone(&self, py: Python<'_>) {
        py.detach(|| self.pace.lock().end());
        self.local_steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports the script's custom metrics.
    fn log(&self, py: Python<'_>, metrics: BTreeMap<String, f64>) -> PyResult<()> {
        self.call(py, |joined| joined.client.log(metrics.into_iter().collect()))
    }

    /// Leaves a run that is over.
    fn leave(&self, py: Python<'_>) -> PyResult<()> {
        let Some(joined) = self.inner.lock().take() else { return Ok(()) };
        let report = WorkerReport { finished: true, ..joined.report() };
        let left = py.detach(|| joined.client.leave(report));
        to_python(py, left)
    }

    /// Fails the run for all workers, with a reason.
    fn abort(&self, py: Python<'_>, reason: String) -> PyResult<()> {
        let Some(Joined { overlapped, client, .. }) = self.inner.lock().take() else { return Ok(()) };
        drop(overlapped);
        let aborted = py.detach(|| client.abort(reason));
        to_python(py, aborted)
    }
}

#[pymodule(gil_used = false)]
fn _windlass(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let py = module.py();
    module.add("WindlassError", py.get_type::<WindlassError>())?;
    module.add("Refused", py.get_type::<Refused>())?;
    module.add("RunEnded", py.get_type::<RunEnded>())?;
    module.add_class::<Client>()
}
