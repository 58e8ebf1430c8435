//! Python bindings for the calls that exchange data among a run's workers.

use numpy::{PyArray1, PyArrayMethods, PyReadonlyArray1};
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::PyBytes;
use windlass_common::codec::Precision;
use windlass_common::ids::{GroupId, WorkerId};
use windlass_common::wire::{self, CallWork, OnFinished};
use windlass_worker::client::{ClientError, Compressor, Gathered, InPlace, InPlaceReduce, Reduce};

use crate::client::Client;
use crate::device::{Bucket, on_device};
use crate::group::{Group, Residuals};
use crate::statistics::Joined;

/// Bytes by rank, with `None` for a worker that has none.
pub(crate) type ByRank<'py> = Vec<Option<Bound<'py, PyBytes>>>;

#[pymethods]
impl Client {
    /// A handle to a group of these workers, whose calls fail if one of them has exited.
    fn group(&self, py: Python<'_>, id: u64, members: Vec<u32>) -> PyResult<Group> {
        let members = members.into_iter().map(WorkerId).collect();
        let group = wire::Group { id: GroupId(id), members, on_finished: OnFinished::Fail };
        self.call(py, |joined| Ok(Group(Mutex::new(joined.client.group(group)?))))
    }

    /// Fresh codec state for `Group.average`.
    fn new_residuals(&self) -> Residuals {
        Residuals(Mutex::new(Compressor::new(self.plan.codecs.push, self.plan.seed, self.worker)))
    }

    /// Announces that this worker makes no further call in any group.
    fn leave_groups(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.leave_groups())
    }

    /// Writes the weighted mean of all workers' concatenated pieces to `out`, which may overlap them. Returns the notes
    /// by rank, and the signals. `work` is the examples, their loss, and whether the call completes a step. `dtypes`
    /// names the type in which the script has each piece of a gradient.
    #[pyo3(signature = (pieces, out, weight, tag, note=&[][..], is_gradient=false, work=None, dtypes=Vec::new()))]
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn reduce<'py>(
        &self,
        py: Python<'py>,
        mut pieces: Vec<PyReadonlyArray1<'py, f32>>,
        out: Bound<'py, PyArray1<f32>>,
        weight: f64,
        tag: &str,
        note: &[u8],
        is_gradient: bool,
        work: Option<(u32, f32, bool)>,
        dtypes: Vec<PyBackedStr>,
    ) -> PyResult<(ByRank<'py>, u8)> {
        let mut copies = Vec::new();
        if out.try_readwrite().is_err() {
            copies = pieces.drain(..).map(|piece| piece.as_array().to_vec()).collect();
        }
        let mut out = out.try_readwrite()?;
        let borrowed = pieces.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let pieces = Vec::from_iter(borrowed.into_iter().chain(copies.iter().map(Vec::as_slice)));
        let work = work.map(|(examples, loss, is_step)| CallWork { examples, loss, is_step });
        let precisions = &precisions_of(&dtypes);
        let (input, out) =
            (Reduce { pieces: &pieces, precisions, weight, note, is_gradient, work }, out.as_slice_mut()?);
        let gathered =
            self.call(py, |joined| joined.wait(&self.pace, work, |client| client.reduce(input, out, tag)))?;
        Ok(self.by_rank(py, gathered))
    }

    /// Begins a `reduce` of gradients of these lengths and types that overwrites them with their mean. Until `finish_reduce`,
    /// only `send_gradients` may be called. If a device encodes the gradients, `residual` will have their new one, if any.
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn begin_reduce(
        &self,
        py: Python<'_>,
        lengths: Vec<usize>,
        dtypes: Vec<PyBackedStr>,
        weight: f64,
        tag: &str,
        work: Option<(u32, f32, bool)>,
        residual: Option<Py<PyAny>>,
    ) -> PyResult<()> {
        let work = work.map(|(examples, loss, is_step)| CallWork { examples, loss, is_step });
        let input = InPlace {
            lengths,
            precisions: precisions_of(&dtypes),
            weight,
            work,
            residual: on_device(residual),
        };
        self.call(py, |joined| {
            joined.reduce = Some((InPlaceReduce::new(input, tag), work));
            Ok(())
        })
    }

    /// Exchanges the next gradients in the background. They must not be touched until `finish_reduce` has returned.
    fn send_gradients(&self, py: Python<'_>, buckets: Vec<Bucket<'_>>) -> PyResult<()> {
        let pieces = Bucket::lend(buckets)?;
        self.call_in_reduce(py, |Joined { reduce, client, .. }| {
            reduce.as_mut().ok_or(ClientError::Interrupted)?.0.send(client, pieces)
        })
    }

    /// Exchanges the remaining gradients, and waits. Returns what `reduce` does, and whether the mean is finite.
    fn finish_reduce<'py>(
        &self,
        py: Python<'py>,
        buckets: Vec<Bucket<'_>>,
        note: &[u8],
    ) -> PyResult<((ByRank<'py>, u8), bool)> {
        let pieces = Bucket::lend(buckets)?;
        let gathered = self.call_in_reduce(py, |joined| {
            let (reduce, work) = joined.reduce.take().ok_or(ClientError::Interrupted)?;
            joined.wait(&self.pace, work, |client| reduce.finish(client, pieces, note))
        })?;
        let is_finite = gathered.is_finite;
        Ok((self.by_rank(py, gathered), is_finite))
    }

    /// Sends bytes to the receivers, by default all workers. Returns every worker's bytes by rank, and the signals.
    #[pyo3(signature = (data, tag, receivers=None))]
    fn gather<'py>(
        &self,
        py: Python<'py>,
        data: &[u8],
        tag: &str,
        receivers: Option<Vec<u32>>,
    ) -> PyResult<(ByRank<'py>, u8)> {
        let receivers = receivers.map(|ranks| Vec::from_iter(ranks.into_iter().map(WorkerId)));
        Ok(self.by_rank(py, self.wait(py, |client| client.gather(data, receivers.as_deref(), tag))?))
    }

    /// The codec state of gradient reduces, for a checkpoint. It is empty if the codec has none.
    fn residuals<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyBytes>> {
        Ok(PyBytes::new(py, &self.call(py, |joined| joined.client.residuals())?))
    }

    /// Restores what `residuals` returned. Empty bytes reset the state.
    fn restore_residuals(&self, py: Python<'_>, residuals: &[u8]) -> PyResult<()> {
        self.call(py, |joined| joined.client.restore_residuals(residuals))
    }

    /// Stores this worker's latest value under a key. Returns every worker's by rank, without waiting for them.
    fn post<'py>(&self, py: Python<'py>, key: &str, value: &[u8]) -> PyResult<ByRank<'py>> {
        let values = self.call(py, |joined| joined.client.post(key, value))?;
        Ok(values.into_iter().map(|value| value.map(|bytes| PyBytes::new(py, &bytes))).collect())
    }
}

impl Client {
    /// The result of a collective call: the contributions by rank, and the signals.
    pub(crate) fn by_rank<'py>(&self, py: Python<'py>, gathered: Gathered) -> (ByRank<'py>, u8) {
        let mut by_rank = vec![None; self.plan.cluster.workers_max() as usize];
        for (worker, bytes) in gathered.contributions {
            by_rank[worker.index()] = Some(PyBytes::new(py, &bytes));
        }
        (by_rank, gathered.signals.bits())
    }
}

fn precisions_of(dtypes: &[PyBackedStr]) -> Vec<Precision> {
    dtypes.iter().map(|name| Precision::of_dtype(name)).collect()
}
