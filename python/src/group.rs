//! Python bindings for the collective calls of a group of workers.

use numpy::{PyReadonlyArray1, PyReadwriteArray1};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use windlass_common::ids::WorkerId;
use windlass_common::kernels::elementwise::{ElementType, Reduction};
use windlass_worker::client::{BlockingGroup, ClientError, Compressor, InPlace, Tensors};

use crate::device::{Bucket, carried, on_device};
use crate::errors::exception;

/// The codec state of one set of gradients.
#[pyclass(frozen)]
#[derive(Debug)]
pub(crate) struct Residuals(pub(crate) Mutex<Compressor>);

#[pymethods]
impl Residuals {
    /// What a device has to add to the next gradients that it encodes, which have these lengths.
    fn carried(&self, py: Python<'_>, lengths: Vec<usize>) -> Option<Py<PyAny>> {
        carried(py, py.detach(|| self.0.lock().carried_residual(&lengths)))
    }
}

/// A group of workers. Its calls block without handling signals, so they belong on a background thread.
#[pyclass(frozen)]
#[derive(Debug)]
pub(crate) struct Group(pub(crate) Mutex<BlockingGroup>);

impl Group {
    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut BlockingGroup) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        py.detach(|| call(&mut self.0.lock())).map_err(|error| exception(&error))
    }
}

#[pymethods]
impl Group {
    /// Makes later calls fail if a member is missing for this many seconds.
    fn set_timeout(&self, seconds: f64) {
        self.0.lock().set_timeout(std::time::Duration::try_from_secs_f64(seconds).ok());
    }

    /// Reduces the members' bytes in place. The result goes to the receivers, by default all members.
    fn combine(
        &self,
        py: Python<'_>,
        mut data: PyReadwriteArray1<'_, u8>,
        element: &str,
        reduction: &str,
        receivers: Option<Vec<u32>>,
        tag: &str,
    ) -> PyResult<()> {
        let (element, reduction) = (parse_element(element)?, parse_reduction(reduction)?);
        let tensors = Tensors::Combine { data: data.as_slice_mut()?, element, reduction };
        self.call(py, |group| group.exchange(tensors, workers(receivers).as_deref(), tag))
    }

    /// Copies the `bytes` of each of `senders` members to the receivers. A receiver passes a buffer for each sender
    /// other than itself.
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn copy(
        &self,
        py: Python<'_>,
        bytes: usize,
        senders: usize,
        input: Option<PyReadonlyArray1<'_, u8>>,
        mut outputs: Vec<(u32, PyReadwriteArray1<'_, u8>)>,
        receivers: Option<Vec<u32>>,
        tag: &str,
    ) -> PyResult<()> {
        let input = input.as_ref().map_or(Ok(&[][..]), |input| input.as_slice())?;
        let outputs = outputs.iter_mut().map(|(rank, out)| Ok((WorkerId(*rank), out.as_slice_mut()?)));
        let tensors = Tensors::Copy { bytes, senders, input, outputs: outputs.collect::<PyResult<_>>()? };
        self.call(py, |group| group.exchange(tensors, workers(receivers).as_deref(), tag))
    }

    /// Sends bytes of any length to the receivers. Returns what each member has sent to this one.
    fn gather<'py>(
        &self,
        py: Python<'py>,
        data: &[u8],
        receivers: Option<Vec<u32>>,
        tag: &str,
    ) -> PyResult<Vec<Bound<'py, PyBytes>>> {
        let gathered = self.call(py, |group| group.gather(data, workers(receivers).as_deref(), tag))?;
        Ok(gathered.contributions.iter().map(|(_, bytes)| PyBytes::new(py, bytes)).collect())
    }

    /// Overwrites gradients with their mean. The run's codecs apply. `residual` is as for `Client.begin_reduce`.
    fn average(
        &self,
        py: Python<'_>,
        bucket: Bucket<'_>,
        residuals: &Residuals,
        residual: Option<Py<PyAny>>,
        tag: &str,
    ) -> PyResult<()> {
        let (lengths, residual) = (bucket.lengths().to_vec(), on_device(residual));
        let input = (
            InPlace { lengths, precisions: Vec::new(), weight: 1.0, work: None, residual },
            Bucket::lend(vec![bucket])?,
        );
        self.call(py, |group| group.reduce_in_place(input, &mut residuals.0.lock(), tag).map(drop))
    }
}

fn workers(ranks: Option<Vec<u32>>) -> Option<Vec<WorkerId>> {
    ranks.map(|ranks| ranks.into_iter().map(WorkerId).collect())
}

fn parse_element(name: &str) -> PyResult<ElementType> {
    Ok(match name {
        "float16" => ElementType::F16,
        "bfloat16" => ElementType::Bf16,
        "float32" => ElementType::F32,
        "float64" => ElementType::F64,
        "uint8" => ElementType::U8,
        "int8" => ElementType::I8,
        "int16" => ElementType::I16,
        "int32" => ElementType::I32,
        "int64" => ElementType::I64,
        _ => return Err(PyValueError::new_err(format!("unknown element type {name}"))),
    })
}

fn parse_reduction(name: &str) -> PyResult<Reduction> {
    Ok(match name {
        "SUM" => Reduction::Sum,
        "AVG" => Reduction::Mean,
        "PRODUCT" => Reduction::Product,
        "MIN" => Reduction::Min,
        "MAX" => Reduction::Max,
        "BAND" => Reduction::And,
        "BOR" => Reduction::Or,
        "BXOR" => Reduction::Xor,
        _ => return Err(PyValueError::new_err(format!("unknown reduction {name}"))),
    })
}
