//! Python bindings for the correction of stale steps.

use numpy::{PyReadonlyArray1, PyReadwriteArray1};
use pyo3::prelude::*;
use windlass_common::look_ahead::Correction;

use crate::client::Client;

/// The state of one training's correction.
#[pyclass]
#[derive(Debug)]
pub(crate) struct LookAhead(windlass_common::look_ahead::LookAhead);

#[pymethods]
impl LookAhead {
    /// Writes `base` minus each of the `stepped` arrays to `update`, from the array's entry in `starts` on, and corrects
    /// that step. Returns the norm of the uncorrected step.
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn subtract_and_correct(
        &mut self,
        py: Python<'_>,
        mut update: PyReadwriteArray1<'_, f32>,
        base: PyReadonlyArray1<'_, f32>,
        stepped: Vec<PyReadonlyArray1<'_, f32>>,
        starts: Vec<usize>,
        steps: u64,
        momentum: Option<f64>,
    ) -> PyResult<f64> {
        let (update, base) = (update.as_slice_mut()?, base.as_slice()?);
        let stepped = stepped.iter().map(|array| array.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let spans =
            Vec::from_iter(starts.iter().zip(&stepped).map(|(&start, array)| start..start + array.len()));
        Ok(py.detach(|| self.0.subtract_and_correct(update, (base, &stepped), &spans, (steps, momentum))))
    }

    /// Returns the multiples of the step and of the previous one for a correction on a device, and any new lead.
    fn plan(&mut self, steps: u64, momentum: Option<f64>) -> (f32, f32, Option<f32>) {
        let Correction { factor, previous_lead, lead } = self.0.plan(steps, momentum);
        (factor, previous_lead, lead)
    }

    /// Completes that correction with the dot products of the step with the previous one and with itself.
    fn record(&mut self, planned: (f32, f32, Option<f32>), sums: (f64, f64), momentum: Option<f64>) {
        let (factor, previous_lead, lead) = planned;
        self.0.record(Correction { factor, previous_lead, lead }, sums, momentum);
    }

    /// Forgets the previous step, because the servers' parameters have been replaced.
    fn forget_step(&mut self) {
        self.0.forget_step();
    }
}

#[pymethods]
impl Client {
    /// Whether the run corrects its workers' steps.
    fn looks_ahead(&self) -> bool {
        self.plan.looks_ahead()
    }

    /// A new correction, which leaves the steps as they are unless the run `looks_ahead`.
    fn look_ahead(&self) -> LookAhead {
        let workers = if self.plan.looks_ahead() { self.plan.cluster.workers_max() } else { 1 };
        let local_steps = self.plan.corrected_local_steps();
        LookAhead(windlass_common::look_ahead::LookAhead::with_local_steps(workers, local_steps))
    }
}
