//! Python bindings that exchange parameters with the servers.

use std::time::Instant;

use bytes::Bytes;
use numpy::{PyArray1, PyReadonlyArray1, PyReadwriteArray1};
use pyo3::prelude::*;
use windlass_common::ids::ClientId;
use windlass_worker::client::{Next, OverlappedPush, Work};

use crate::client::Client;
use crate::embedding::ServerTables;
use crate::lent::LentBytes;

impl Client {
    /// Whether a push is really sent during the backward pass. A simulation only accounts for that.
    pub(crate) fn may_stream(&self) -> bool {
        let is_simulated = self.plan.is_simulated();
        if is_simulated && self.plan.training.overlap && self.plan.codecs.push.is_elementwise() {
            self.timeline.stamps().mark_streamed();
        }
        self.plan.training.overlap && !is_simulated
    }
}

#[pymethods]
impl Client {
    /// A handle to the embedding tables.
    fn tables(this: Py<Self>) -> ServerTables {
        ServerTables(this)
    }

    /// Pulls the latest parameters. Returns their step, or None if training is over.
    fn pull(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| {
            let next = joined.client.pull(values).map(step);
            joined.began.get_or_insert_with(Instant::now);
            self.pace.lock().take_group_waits();
            self.pace.lock().begin();
            next
        })
    }

    /// Pushes a gradient without pulling parameters. `lr` overrides the plan's learning rate. `work` counts the examples
    /// with their repetitions.
    #[pyo3(signature = (gradient, examples, loss, of_client, lr=None, work=None))]
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn push(
        &self,
        py: Python<'_>,
        gradient: PyReadonlyArray1<'_, f32>,
        examples: u32,
        loss: f32,
        of_client: u32,
        lr: Option<f32>,
        work: Option<u64>,
    ) -> PyResult<()> {
        let from = gradient.as_slice()?;
        let work =
            Work { client: ClientId(of_client), examples, work: work.unwrap_or(examples.into()), loss };
        self.call(py, |joined| {
            joined.push(work.work, (&self.pace, false), |client| {
                client.set_rate(lr)?;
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
        loss: f32,
        lr: f32,
    ) -> PyResult<()> {
        let gradient = Bytes::from_owner(LentBytes::new(&gradient)?);
        self.call(py, |joined| {
            if joined.overlapped.is_none() && self.may_stream() {
                let work = joined.batch(examples, loss);
                joined.overlapped = Some(OverlappedPush::begin(&mut joined.client, work, Some(lr))?);
            }
            if let Some(push) = &mut joined.overlapped {
                push.send_shared_from(variable, &gradient);
            }
            Ok(())
        })
    }

    /// Pushes a gradient, given in pieces, and pulls the latest parameters. Returns their step, or None if training is
    /// over. `lr` and `work` are as in `push`.
    #[pyo3(signature = (gradient, examples, loss, values, of_client=None, lr=None, in_background=false, work=None))]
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
        work: Option<u64>,
    ) -> PyResult<Option<u64>> {
        let pieces = gradient.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let lent = gradient.iter().map(|piece| LentBytes::new(piece).map(Bytes::from_owner));
        let (lent, values) = (lent.collect::<PyResult<Vec<_>>>()?, values.as_slice_mut()?);
        if in_background {
            self.timeline.start_overlap();
        }
        self.call(py, |joined| {
            let (overlapped, own) = (joined.overlapped.take(), joined.batch(examples, loss));
            let own = Work { work: work.unwrap_or(own.work), ..own };
            joined.push(work.unwrap_or(examples.into()), (&self.pace, in_background), |client| {
                if let (Some(mut push), [gradient]) = (overlapped, &pieces[..]) {
                    push.send_shared_from(0, &lent[0]);
                    return push.end(client, gradient, values).map(step);
                }
                let work = of_client.map_or(own, |id| Work { client: ClientId(id), examples, ..own });
                client.push_pull_shared(&lent, (work, lr), values).map(step)
            })
        })
    }

    /// Reports that this worker has finished, waits for the others, and pulls the final parameters. Returns a step
    /// instead if the run has rolled back and needs this worker again.
    fn result(&self, py: Python<'_>, mut values: PyReadwriteArray1<'_, f32>) -> PyResult<Option<u64>> {
        let values = values.as_slice_mut()?;
        self.call(py, |joined| joined.client.result(values).map(step))
    }

    /// Replaces the servers' parameters, and the script's state unless that is None. Both are given in pieces.
    #[pyo3(signature = (values, state=None))]
    fn publish(
        &self,
        py: Python<'_>,
        values: Vec<PyReadonlyArray1<'_, f32>>,
        state: Option<Vec<PyReadonlyArray1<'_, u8>>>,
    ) -> PyResult<()> {
        let values = values.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let pieces = state.iter().flatten().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let state = state.is_some().then_some(&pieces[..]);
        self.wait(py, |client| client.publish(&values, state))
    }

    /// Fetches the servers' current parameters in exact f32, unless `values` is None. Returns the script's state if
    /// `with_state` is set, and otherwise an empty array.
    #[pyo3(signature = (values, with_state=false))]
    fn fetch<'py>(
        &self,
        py: Python<'py>,
        mut values: Option<PyReadwriteArray1<'_, f32>>,
        with_state: bool,
    ) -> PyResult<Bound<'py, PyArray1<u8>>> {
        let values = values.as_mut().map(|values| values.as_slice_mut()).transpose()?;
        Ok(PyArray1::from_vec(py, self.wait(py, |client| client.fetch(values, with_state))?))
    }

    /// As `fetch`, into an array that holds the `constants`. Also returns which of them the servers still have.
    /// With `is_rounded`, a half-precision variable is sent in its own type.
    #[pyo3(signature = (values, with_state, is_rounded=false))]
    fn fetch_changes<'py>(
        &self,
        py: Python<'py>,
        mut values: PyReadwriteArray1<'_, f32>,
        with_state: bool,
        is_rounded: bool,
    ) -> PyResult<(Bound<'py, PyArray1<u8>>, Vec<bool>)> {
        let values = values.as_slice_mut()?;
        let (state, constants) =
            self.wait(py, |client| client.fetch_changes(values, with_state, is_rounded))?;
        Ok((PyArray1::from_vec(py, state), constants))
    }

    /// Declares what the array of the next pull holds for each constant variable. The other pieces are empty.
    fn declare_constants(&self, py: Python<'_>, pieces: Vec<PyReadonlyArray1<'_, f32>>) -> PyResult<()> {
        let pieces = pieces.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        self.call(py, |joined| joined.client.declare_constants(&pieces))
    }

    /// For each variable, whether it is a constant that no pull has written to.
    fn constants(&self, py: Python<'_>) -> PyResult<Vec<bool>> {
        self.call(py, |joined| joined.client.constants())
    }

    /// Releases the array of the last pull for other uses. No push may precede the next pull.
    fn forget_pull(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.forget_pull())
    }

    /// Declares that each step is computed during the previous step's push.
    fn compute_ahead(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.compute_ahead())
    }
}

pub(crate) fn step(next: Next) -> Option<u64> {
    match next {
        Next::Step(step) => Some(step.0),
        Next::Finished => None,
    }
}
