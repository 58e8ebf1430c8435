//! The client for Python: numpy arrays in place of buffers, exceptions in place of errors.
//!
//! While a call waits for the network, other Python threads run, and signals are handled.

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

create_exception!(windlass, WindlassError, PyException, "Training together with others has failed.");
create_exception!(windlass, Refused, WindlassError, "This worker may not take part, or not in this way.");
create_exception!(windlass, RunEnded, WindlassError, "The run has ended, or its servers are gone.");

/// How often Python is asked whether a signal is to be handled.
const SIGNALS: Duration = Duration::from_millis(100);

/// A worker's place in a run.
#[pyclass(frozen)]
#[derive(Debug)]
struct Client {
    inner: Mutex<Option<Joined>>,
    local_steps: Arc<AtomicU64>,
    timeline: Arc<Timeline>,
    pace: Mutex<Pace>,
}

/// Makes the steps of a script last as `--step-time` says.
#[derive(Debug)]
struct Pace {
    emulation: Emulation,
    begun: Begun,
    /// Whether a step ends with each push, and not only where the script says so.
    is_by_push: bool,
}

impl Pace {
    fn of(client: &BlockingClient) -> Self {
        let emulation =
            Emulation::new(client.plan(), client.worker(), Step(0)).reporting_to(client.timeline());
        Self { begun: emulation.begin(), emulation, is_by_push: client.plan().training.interval.is_none() }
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

/// A client, and what its worker has done so far.
#[derive(Debug)]
struct Joined {
    /// A push that has begun during a backward pass. It is dropped first, since the client waits for it.
    overlapped: Option<OverlappedPush>,
    client: BlockingClient,
    steps: u64,
    work: u64,
    /// When it had its first values, and when its last push was done.
    began: Option<Instant>,
    ended: Instant,
    /// The time that its pushes took. All other time went into gradients.
    waited: Duration,
}

impl Joined {
    /// Pushes by this call, and counts. Nobody waits for what goes on behind the training.
    fn push<T>(
        &mut self,
        examples: u32,
        (pace, is_behind): (&Mutex<Pace>, bool),
        call: impl FnOnce(&mut BlockingClient) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if let pace @ Pace { is_by_push: true, .. } = &mut *pace.lock() {
            pace.end();
        }
        let before = Instant::now();
        let pushed = call(&mut self.client)?;
        self.ended = Instant::now();
        if !is_behind {
            self.waited += self.ended - before;
            pace.lock().begin();
        }
        self.steps += 1;
        self.work += u64::from(examples);
        Ok(pushed)
    }

    /// What it has measured. The client adds what it knows of its exchanges.
    fn report(&self) -> WorkerReport {
        let active = self.began.map_or(Duration::ZERO, |began| self.ended.saturating_duration_since(began));
        WorkerReport {
            steps: self.steps,
            work: self.work,
            compute_us: us(active.saturating_sub(self.waited)),
            active_us: us(active),
            ..WorkerReport::default()
        }
    }
}

fn us(time: Duration) -> u64 {
    time.as_micros().try_into().unwrap_or(u64::MAX)
}

/// Resolves when a signal has raised an exception, which stays set.
async fn signalled() {
    loop {
        tokio::time::sleep(SIGNALS).await;
        let is_raised = Python::attach(|py| py.check_signals().map_err(|error| error.restore(py)).is_err());
        if is_raised {
            return;
        }
    }
}

fn exception(error: &ClientError) -> PyErr {
    let text = error.to_string();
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

/// The result of a call, unless a signal has raised an exception meanwhile.
fn outcome<T>(py: Python<'_>, result: Result<T, ClientError>) -> PyResult<T> {
    match PyErr::take(py) {
        Some(raised) => Err(raised),
        None => result.map_err(|error| exception(&error)),
    }
}

/// Where what a worker trains first differs from the model of its run.
fn difference(model: &Model, variables: &[(String, Vec<u64>)], untrained: &str) -> Option<String> {
    let most = model.variables.len().max(variables.len());
    for i in 0..most {
        let of_run = model.variables.get(i).map(|v| (v.name.as_str(), v.shape.as_slice()));
        let own = variables.get(i).map(|(name, shape)| (name.as_str(), shape.as_slice()));
        let describe = |variable: Option<(&str, &[u64])>| match variable {
            Some((name, shape)) => format!("{name} of shape {shape:?}"),
            None => "no further variable".to_owned(),
        };
        if of_run != own {
            return Some(format!(
                "the run trains {}, and this worker {}; all must train the same variables",
                describe(of_run),
                describe(own)
            ));
        }
    }
    let sentence =
        "the parameters that are not trained are others than in the run: load them, or seed them alike";
    (model.untrained != untrained).then(|| sentence.to_owned())
}

fn step(next: Next) -> Option<u64> {
    match next {
        Next::Step(step) => Some(step.0),
        Next::Finished => None,
    }
}

impl Client {
    /// Calls the client without holding up other threads of Python.
    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Joined) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        let result = py.detach(|| match &mut *self.inner.lock() {
            Some(joined) => call(joined),
            None => Err(ClientError::Ended("this worker has left it".into())),
        });
        outcome(py, result)
    }
}

#[pymethods]
impl Client {
    /// Joins the run of this coordinator with the identity in this file. It must train these variables. Of what is not
    /// trained there is a digest.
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
        let client = outcome(py, py.detach(|| BlockingClient::join(options, signalled())))?;
        if let Some(sentence) = difference(&client.plan().model, &variables, untrained) {
            // The others would wait for this worker.
            let told = py.detach(|| client.abort(sentence.clone()));
            return Err(told.map_or_else(|error| exception(&error), |()| Refused::new_err(sentence)));
        }
        let local_steps = client.local_steps().unwrap_or_default();
        let (began, ended, waited) = (None, Instant::now(), Duration::ZERO);
        let (timeline, pace) = (Arc::clone(client.timeline()), Mutex::new(Pace::of(&client)));
        let joined = Joined { overlapped: None, client, steps: 0, work: 0, began, ended, waited };
        Ok(Self { inner: Mutex::new(Some(joined)), local_steps, timeline, pace })
    }

    /// The clients that this worker is to train on the values at hand.
    fn clients(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.clients().iter().map(|id| id.0).collect()))
    }

    /// The clients that belong to this worker.
    fn assigned(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.assigned().iter().map(|id| id.0).collect()))
    }

    /// Fetches the newest values. Returns their step, or None if the training is over.
    fn pull(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| {
            let next = joined.client.pull(values).map(step);
            joined.began.get_or_insert_with(Instant::now);
            self.pace.lock().begin();
            next
        })
    }

    /// Pushes a gradient without fetching values.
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

    /// Sends a gradient that is still being computed, from this variable on. `push_pull` of the same array must be the
    /// next other call, and ends the push.
    fn push_from(
        &self,
        py: Python<'_>,
        variable: usize,
        gradient: PyReadonlyArray1<'_, f32>,
        examples: u32,
        rate: f32,
    ) -> PyResult<()> {
        let gradient = gradient.as_slice()?;
        self.call(py, |Joined { overlapped, client, .. }| {
            if overlapped.is_none() && client.plan().training.overlap {
                let work = client.batch(examples, f32::NAN);
                *overlapped = Some(OverlappedPush::begin(client, work, Some(rate))?);
            }
            if let Some(push) = overlapped {
                push.send_from(variable, gradient);
            }
            Ok(())
        })
    }

    /// Pushes a gradient, given in pieces, and fetches the newest values. Returns their step, or None if the training
    /// is over. The servers apply it at this rate, or else at that of the plan.
    #[pyo3(signature = (gradient, examples, loss, values, of_client=None, rate=None, behind=false))]
    #[expect(clippy::too_many_arguments, reason = "Python names them")]
    fn push_pull(
        &self,
        py: Python<'_>,
        gradient: Vec<PyReadonlyArray1<'_, f32>>,
        examples: u32,
        loss: f32,
        mut values: PyReadwriteArray1<'_, f32>,
        of_client: Option<u32>,
        rate: Option<f32>,
        behind: bool,
    ) -> PyResult<Option<u64>> {
        let pieces = gradient.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let values = values.as_slice_mut()?;
        if behind {
            self.timeline.goes_behind();
        }
        self.call(py, |joined| {
            let overlapped = joined.overlapped.take();
            joined.push(examples, (&self.pace, behind), |client| {
                if let (Some(push), [gradient]) = (overlapped, &pieces[..]) {
                    return push.end(client, gradient, values).map(step);
                }
                let of_client = ClientId(of_client.unwrap_or(client.worker().0));
                let work = Work { client: of_client, examples, work: examples.into(), loss };
                client.push_pull_surely(&pieces, (work, rate), values).map(step)
            })
        })
    }

    /// Says that this worker has done its part, and fetches the result when all have. Returns a step instead if the
    /// training was over, has gone back, and needs this worker again.
    fn result(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| joined.client.result(values).map(step))
    }

    /// Notes that the training begins to wait for a push that goes on behind it.
    fn catch_up(&self) {
        self.timeline.catches_up(Instant::now());
    }

    /// Notes how many seconds the training has waited for a push that went on behind it.
    fn waited(&self, seconds: f64) {
        if let Some(joined) = &mut *self.inner.lock() {
            joined.waited += Duration::from_secs_f64(seconds.max(0.0));
        }
    }

    /// Notes a step that this worker has made by itself, so that others know that its next push comes.
    fn step_alone(&self, py: Python<'_>) {
        py.detach(|| self.pace.lock().end());
        self.local_steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells those who watch the run what this script measures.
    fn log(&self, py: Python<'_>, metrics: BTreeMap<String, f64>) -> PyResult<()> {
        self.call(py, |joined| joined.client.log(metrics.into_iter().collect()))
    }

    /// Leaves a run that is over.
    fn leave(&self, py: Python<'_>) -> PyResult<()> {
        let Some(joined) = self.inner.lock().take() else { return Ok(()) };
        let report = WorkerReport { finished: true, ..joined.report() };
        let left = py.detach(|| joined.client.leave(report));
        outcome(py, left)
    }

    /// Ends the run for all, and says why.
    fn abort(&self, py: Python<'_>, reason: String) -> PyResult<()> {
        let Some(Joined { overlapped, client, .. }) = self.inner.lock().take() else { return Ok(()) };
        drop(overlapped);
        let told = py.detach(|| client.abort(reason));
        outcome(py, told)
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
