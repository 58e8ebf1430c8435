//! Python bindings for a worker's part in federated rounds.

use std::collections::BTreeMap;

use pyo3::prelude::*;
use windlass_common::ids::ClientId;
use windlass_common::plan::Mode;

use crate::client::Client;

#[pymethods]
impl Client {
    /// The federated clients that this worker must train in the current round.
    fn clients(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.clients().iter().map(|id| id.0).collect()))
    }

    /// Whether this worker has taken over further clients, which the next pull lists.
    fn has_new_clients(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| Ok(joined.client.has_new_clients()))
    }

    /// The number of updates in a full round, or None in a mode without rounds.
    fn cohort(&self) -> Option<u32> {
        if let Mode::Fedavg(fedavg) = &self.plan.mode { Some(fedavg.cohort) } else { None }
    }

    /// The federated clients that are assigned to this worker.
    fn assigned(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        self.call(py, |joined| Ok(joined.client.assigned().iter().map(|id| id.0).collect()))
    }

    /// Reports that a client will not push in the current round.
    fn drop_out(&self, py: Python<'_>, client: u32) -> PyResult<()> {
        self.call(py, |joined| joined.client.drop_out(ClientId(client)))
    }

    /// As `drop_out`, because the client's update contains NaN or infinity.
    fn drop_non_finite(&self, py: Python<'_>, client: u32) -> PyResult<()> {
        self.call(py, |joined| joined.client.drop_non_finite(ClientId(client)))
    }

    /// Whether the workers are independent sites, none of which can end the run.
    fn is_federation(&self) -> bool {
        self.plan.is_federation()
    }

    /// Whether this worker is a site that only evaluates the global model.
    fn validates_only(&self, py: Python<'_>) -> PyResult<bool> {
        self.call(py, |joined| Ok(joined.client.validates_only()))
    }

    /// The number under which a validation of the last pulled model is recorded.
    fn model_round(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        self.call(py, |joined| Ok(joined.client.model_round()))
    }

    /// The number of rounds that have changed the last pulled model, if that is known.
    fn applied_rounds(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        self.call(py, |joined| Ok(joined.client.applied_rounds()))
    }

    /// Reports the metrics of the final model, or of the one that was pulled last.
    fn report_validation(
        &self,
        py: Python<'_>,
        examples: u64,
        metrics: BTreeMap<String, f64>,
        is_final: bool,
    ) -> PyResult<()> {
        self.call(py, |joined| {
            joined.client.report_validation(examples, metrics.into_iter().collect(), is_final)
        })
    }

    /// Whether the server of a study has rejected an update of this site since the last call.
    fn take_rejection(&self) -> bool {
        self.watch.take_rejection()
    }

    /// Whether an update of this site has missed its round's deadline since the last call.
    fn take_lateness(&self) -> bool {
        self.watch.take_lateness()
    }
}
