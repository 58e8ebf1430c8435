//! Python bindings that report a script's progress.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use windlass_common::records::{InitialModel, Milestone};
use windlass_common::wire::CallWork;

use crate::client::Client;
use crate::statistics::Joined;

/// The modules whose versions a report lists, if the script has imported them.
const FRAMEWORKS: [&str; 8] =
    ["torch", "transformers", "lightning", "pytorch_lightning", "keras", "tensorflow", "jax", "flwr"];

#[pymethods]
impl Client {
    /// Reports an optimizer step of a rank that averages its gradients in a group. Only one rank's steps count.
    fn report_step(&self, py: Python<'_>, examples: u32, loss: f32, counts: bool) -> PyResult<()> {
        self.call(py, |joined| joined.report_step(&self.pace, CallWork { examples, loss, is_step: counts }))
    }

    /// Records that the script has just waited this long for a group's call.
    fn waited_for_group(&self, py: Python<'_>, seconds: f64) {
        let (now, waited) = (Instant::now(), Duration::try_from_secs_f64(seconds).unwrap_or_default());
        self.timeline.waited(now.checked_sub(waited).unwrap_or(now), now);
        py.detach(|| self.pace.lock().set_aside(waited));
    }

    /// Whether the run's clock is computed.
    fn is_simulated(&self) -> bool {
        self.plan.is_simulated()
    }

    /// In a simulated run, the time in its log of this worker's latest milestone. This never waits.
    fn milestone_us(&self) -> Option<u64> {
        self.timeline.stamps().milestone_us()
    }

    /// Records that a backward pass begins or ends. The calls of process groups in between overlap with it.
    fn set_in_backward(&self, is_in_backward: bool) {
        self.timeline.stamps().set_in_backward(is_in_backward);
    }

    /// Records that another thread is about to push, while this one takes its next steps.
    fn begin_background_push(&self) {
        self.timeline.stamps().begin_background_push();
    }

    /// In a simulated run, whether the reply to that push has arrived by the end of the last step.
    fn has_reply_arrived(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| joined.client.has_reply_arrived())
    }

    /// Waits before a post that repeats the last one.
    fn pause(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.wait_for_peers(&self.pace, |client| client.pause()))
    }

    /// Records that training starts waiting for a background push.
    fn catch_up(&self) {
        self.timeline.end_overlap(Instant::now());
    }

    /// Records how long training waited for a background push.
    fn waited(&self, seconds: f64) {
        if let Some(joined) = &mut *self.inner.lock() {
            joined.waited += Duration::from_secs_f64(seconds.max(0.0));
            joined.add_group_waits(self.pace.lock().take_group_waits());
            // The wait is no part of the next emulated step.
            self.pace.lock().begin();
        }
    }

    /// Records a local step, which shows the coordinator that this worker is making progress.
    fn step_alone(&self, py: Python<'_>) {
        py.detach(|| self.pace.lock().end());
        self.local_steps.fetch_add(1, Ordering::Relaxed);
    }

    /// The examples of the local steps since the last push.
    #[getter]
    fn local_examples(&self) -> u64 {
        self.local_examples.load(Ordering::Relaxed)
    }

    fn set_local_examples(&self, examples: u64) {
        self.local_examples.store(examples, Ordering::Relaxed);
    }

    /// The steps or rounds that this worker has completed, or `None` during a call. This never waits.
    fn known_steps(&self) -> Option<u64> {
        self.inner.try_lock()?.as_ref()?.client.known_steps()
    }

    /// Reports the script's custom metrics.
    fn log(&self, py: Python<'_>, metrics: BTreeMap<String, f64>) -> PyResult<()> {
        self.call(py, |joined| joined.client.log(metrics.into_iter().collect()))
    }

    /// Records that this worker is about to take its first step, with the shapes and a digest of its parameters.
    fn report_ready(&self, py: Python<'_>, model: Option<(Vec<Vec<u64>>, String)>) -> PyResult<()> {
        let model = model.map(|(shapes, weights)| InitialModel::new(&shapes, weights));
        let software = software(py)?;
        self.call(py, |joined| joined.client.reach(Milestone::Ready { model, software }))
    }

    /// Omits the time so far from this worker's statistics, as a comparison does from the run's time.
    fn exclude_setup(&self) {
        self.inner.lock().iter_mut().for_each(Joined::exclude_setup);
    }

    /// Records the result of a trainer's validation.
    fn report_validated(
        &self,
        py: Python<'_>,
        metrics: Vec<(String, Option<f64>)>,
        examples: u64,
        pooled: bool,
    ) -> PyResult<()> {
        self.call(py, |joined| {
            let step = joined.client.completed_steps()?;
            let local_examples = self.local_examples();
            joined.client.reach(Milestone::Validated { step, local_examples, examples, pooled, metrics })
        })
    }

    /// Waits until the other workers have ended this epoch too, or with `has_pulled`, have pulled after it.
    fn await_epoch(&self, py: Python<'_>, epoch: u64, has_pulled: bool) -> PyResult<()> {
        self.call(py, |joined| {
            joined.wait_for_peers(&self.pace, |client| client.await_epoch(epoch, has_pulled))
        })
    }

    /// Records how long `await_epoch` took. Call this after the next pull.
    fn report_wait(&self, py: Python<'_>, seconds: f64, could_balance: bool) -> PyResult<()> {
        self.call(py, |joined| joined.client.report_wait(seconds, could_balance))
    }

    /// Records that the workers train on the same batches.
    fn report_identical_batches(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.reach(Milestone::IdenticalBatches))
    }

    /// Records that this worker has the final parameters.
    fn report_finished(
        &self,
        py: Python<'_>,
        steps: u64,
        coupled_steps: u64,
        overlaps: bool,
    ) -> PyResult<()> {
        self.call(py, |joined| {
            joined.client.reach(Milestone::Finished { steps, coupled_steps, overlaps: Some(overlaps) })
        })
    }
}

/// Python and the imported frameworks, each with its version.
fn software(py: Python<'_>) -> PyResult<Vec<String>> {
    let modules = py.import("sys")?.getattr("modules")?;
    let describe = |name: &str| {
        let version = modules.get_item(name).ok()?.getattr("__version__").ok()?;
        Some(format!("{name} {}", version.str().ok()?))
    };
    let python = py.version_info();
    let python = format!("Python {}.{}.{}", python.major, python.minor, python.patch);
    Ok([python].into_iter().chain(FRAMEWORKS.into_iter().filter_map(describe)).collect())
}
