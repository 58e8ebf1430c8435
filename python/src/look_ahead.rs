//! Python bindings for the correction of stale steps.

use numpy::PyReadwriteArray1;
use pyo3::prelude::*;

use crate::client::Client;

/// The state of one training's correction.
#[pyclass]
#[derive(Debug)]
pub(crate) struct LookAhead(windlass_common::look_ahead::LookAhead);

#[pymethods]
impl LookAhead {
    /// Corrects these spans of an update in place. Each span has a start and an end.
    fn correct(
        &mut self,
        py: Python<'_>,
        mut update: PyReadwriteArray1<'_, f32>,
        spans: Vec<(usize, usize)>,
        steps: u64,
        momentum: Option<f64>,
    ) -> PyResult<()> {
        let (update, spans) =
            (update.as_slice_mut()?, Vec::from_iter(spans.into_iter().map(|(start, end)| start..end)));
        py.detach(|| self.0.correct(update, &spans, steps, momentum));
        Ok(())
    }

    /// Forgets the previous step, because the servers' parameters have been replaced.
    fn forget_step(&mut self) {
        self.0.forget_step();
    }
}

#[pymethods]
impl Client {
    /// A new correction, if the run uses one.
    fn look_ahead(&self) -> Option<LookAhead> {
        let workers = self.plan.looks_ahead().then(|| self.plan.cluster.workers_max())?;
        Some(LookAhead(windlass_common::look_ahead::LookAhead::new(workers)))
    }
}
