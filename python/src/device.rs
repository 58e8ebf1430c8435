//! Python bindings for tensors that a device encodes and decodes.
//!
//! A *bucket* of such tensors is one array of bytes, laid out as [`Codec::planes_of_bucket`] describes.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use numpy::{PyArray1, PyArrayMethods, PyReadonlyArray1, PyReadwriteArray1, PyUntypedArrayMethods};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use windlass_common::codec::{Codec, Planes, Precision};
use windlass_common::placement::BLOCK;
use windlass_common::wire::CollectiveOp;
use windlass_worker::client::{
    self, CarriedResidual, ClientError, DeviceFloats, Memory, OverlappedDevicePush, Piece, PulledVariable,
    Work,
};

use crate::client::Client;
use crate::lent::{Arena, LentBytes, LentMut};
use crate::parameters::step;

/// A Python object whose method `download` returns pairs of an offset and the elements there.
#[derive(Debug)]
struct OnDevice(Py<PyAny>);

impl DeviceFloats for OnDevice {
    fn download(&self, flat: &mut [f32]) {
        let copied = Python::attach(|py| {
            let pieces: Vec<(usize, PyReadonlyArray1<'_, f32>)> =
                self.0.bind(py).call_method0("download")?.extract()?;
            pieces.iter().try_for_each(|(start, piece)| {
                let piece = piece.as_slice()?;
                flat[*start..*start + piece.len()].copy_from_slice(piece);
                PyResult::Ok(())
            })
        });
        copied.expect("the device can copy its tensors");
    }
}

/// Wraps a Python object with a method `download`.
pub(crate) fn on_device(floats: Option<Py<PyAny>>) -> Option<Arc<dyn DeviceFloats>> {
    floats.map(|floats| Arc::new(OnDevice(floats)) as _)
}

/// Returns `None`, the object that was passed to `on_device`, or a flat array.
pub(crate) fn carried(py: Python<'_>, residual: CarriedResidual) -> Option<Py<PyAny>> {
    match residual {
        CarriedResidual::None => None,
        CarriedResidual::OnDevice(floats) => {
            (&*floats as &dyn Any).downcast_ref::<OnDevice>().map(|own| own.0.clone_ref(py))
        }
        CarriedResidual::OnHost(flat) => Some(PyArray1::from_vec(py, flat).into_any().unbind()),
    }
}

/// A bucket of encoded tensors: the name of its codec, and its bytes.
type Encoded<'py> = (PyBackedStr, PyReadwriteArray1<'py, u8>);

/// Gradients that a reduce overwrites with their mean, and their lengths.
#[derive(FromPyObject)]
pub(crate) enum Bucket<'py> {
    Floats(PyReadwriteArray1<'py, f32>, Vec<usize>),
    /// The mean has a place of its own if it has another codec.
    Encoded(Encoded<'py>, Vec<usize>, Option<Encoded<'py>>),
}

impl Bucket<'_> {
    pub(crate) fn lengths(&self) -> &[usize] {
        let (Self::Floats(_, lengths) | Self::Encoded(_, lengths, _)) = self;
        lengths
    }

    /// Returns a piece for each gradient of these buckets.
    pub(crate) fn lend(buckets: Vec<Self>) -> PyResult<Vec<Piece>> {
        let mut pieces = Vec::new();
        for bucket in buckets {
            match bucket {
                Self::Floats(flat, lengths) => {
                    let places =
                        lengths.iter().scan(0, |end, len| Some(std::mem::replace(end, *end + len)..*end));
                    pieces.extend(
                        LentMut::split(flat, places)?.into_iter().map(|own| Piece::Floats(Box::new(own))),
                    );
                }
                Self::Encoded(sent, lengths, mean) => {
                    let mut means =
                        mean.map(|mean| lend_planes(mean, &lengths)).transpose()?.into_iter().flatten();
                    pieces.extend(
                        lend_planes(sent, &lengths)?
                            .into_iter()
                            .map(|sent| Piece::Encoded { sent, mean: means.next() }),
                    );
                }
            }
        }
        Ok(pieces)
    }
}

fn parse(name: &str) -> PyResult<Codec> {
    let codec = name.parse().ok().filter(|codec: &Codec| codec.has_planes());
    codec.ok_or_else(|| PyValueError::new_err(format!("a device cannot compute the codec {name}")))
}

fn lend_planes((codec, bytes): Encoded<'_>, lengths: &[usize]) -> PyResult<Vec<Planes<Box<dyn Memory<u8>>>>> {
    let (planes, _) = parse(&codec)?.planes_of_bucket(lengths);
    let places = [0, 1].into_iter().flat_map(|plane| planes.iter().map(move |own| own[plane].clone()));
    let mut scales = LentMut::split(bytes, places)?;
    let codes = scales.split_off(planes.len());
    Ok(scales
        .into_iter()
        .zip(codes)
        .map(|(scales, codes)| [Box::new(scales) as _, Box::new(codes) as _])
        .collect())
}

/// The variables that a device encodes for pushes, or decodes from pulls.
#[pyclass(frozen)]
#[derive(Debug)]
pub(crate) struct DeviceVariables {
    variables: Mutex<client::DeviceVariables>,
    /// The number of blocks in the variables whose pulls are patches.
    patched_blocks: usize,
}

#[pymethods]
impl DeviceVariables {
    /// Returns the layers of int4 patches since the last call, or None after updating all of `values` instead.
    /// `reference` can download the previous pull.
    fn take_patches<'py>(
        &self,
        py: Python<'py>,
        reference: Py<PyAny>,
        mut values: PyReadwriteArray1<'_, f32>,
    ) -> PyResult<Option<Bound<'py, PyArray1<u8>>>> {
        let layers = self.variables.lock().take_patches(
            self.patched_blocks,
            &OnDevice(reference),
            values.as_slice_mut()?,
        );
        Ok(layers.map(|layers| PyArray1::from_vec(py, layers)))
    }
}

#[pymethods]
impl Client {
    /// Allocates memory that calls need not copy, or returns None if no server on this node can read it.
    fn arena(&self, py: Python<'_>, bytes: usize) -> PyResult<Option<Arena>> {
        self.call_in_reduce(py, |joined| Ok(joined.client.arena(bytes).map(Arena)))
    }

    /// The codecs in which a gradient of this type and its mean are sent.
    fn reduce_codecs(&self, dtype: &str) -> (String, String) {
        let codecs = CollectiveOp::Mean { elements: 0, tensors: Some(0) }.codecs(self.plan.codecs);
        [codecs.push, codecs.pull]
            .map(|codec| codec.for_precision(Precision::of_dtype(dtype)).to_string())
            .into()
    }

    /// What a device has to add to the next gradients that it encodes for `begin_reduce`.
    fn reduce_residual(&self, py: Python<'_>, lengths: Vec<usize>) -> PyResult<Option<Py<PyAny>>> {
        Ok(carried(py, self.call(py, |joined| joined.client.reduce_residual(&lengths))?))
    }

    /// The codecs in which each parameter is pushed and pulled.
    fn parameter_codecs(&self) -> Vec<(String, String)> {
        let (model, codecs) = (&self.plan.model, self.plan.codecs);
        let names = |index| {
            [codecs.push, codecs.pull]
                .map(|codec| codec.for_precision(Precision::at(&model.precisions, index)).to_string())
                .into()
        };
        (0..model.variables.len()).map(names).collect()
    }

    /// Registers buckets of parameters. Each has their indices and lengths, the place that a push takes them from, the
    /// place that a pull leaves them in, and whether it leaves patches for them instead.
    #[expect(clippy::type_complexity, reason = "this is the Python signature")]
    fn device_variables(
        &self,
        py: Python<'_>,
        buckets: Vec<(Vec<usize>, Vec<usize>, Option<Encoded<'_>>, Option<Encoded<'_>>, bool)>,
    ) -> PyResult<DeviceVariables> {
        let count = self.plan.model.variables.len();
        let (mut sent, mut pulled) = (vec![None; count], Vec::from_iter((0..count).map(|_| None)));
        let mut patched_blocks = 0;
        for (indices, lengths, for_push, for_pull, is_patched) in buckets {
            if let Some((codec, bytes)) = for_push {
                let bytes = Bytes::from_owner(LentBytes::new(&bytes)?);
                for (&index, planes) in indices.iter().zip(parse(&codec)?.planes_of_bucket(&lengths).0) {
                    sent[index] = Some(planes.map(|range| bytes.slice(range)));
                }
            }
            for (&index, planes) in indices
                .iter()
                .zip(for_pull.map(|own| lend_planes(own, &lengths)).transpose()?.into_iter().flatten())
            {
                pulled[index] = Some(PulledVariable::Planes(planes));
            }
            for (&index, len) in indices.iter().zip(lengths).filter(|_| is_patched) {
                pulled[index] = Some(PulledVariable::Patched { first_block: patched_blocks });
                patched_blocks += len.div_ceil(BLOCK as usize);
            }
        }
        let variables = self.call(py, |joined| joined.client.device_variables(sent, pulled))?;
        Ok(DeviceVariables { variables: Mutex::new(variables), patched_blocks })
    }

    /// What the device has to add to these variables in the next push.
    fn push_residual(&self, py: Python<'_>, device: &DeviceVariables) -> PyResult<Option<Py<PyAny>>> {
        Ok(carried(py, self.call(py, |joined| joined.client.push_residual(&device.variables.lock()))?))
    }

    /// Begins a `push_pull_on_device` while the gradient is being computed, and returns whether that is possible. If so, the
    /// reply may arrive in `values` and in the encoded variables at any time until `end_push_on_device` returns.
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn begin_push_on_device(
        &self,
        py: Python<'_>,
        update: PyReadonlyArray1<'_, f32>,
        examples: u32,
        loss: f32,
        values: PyReadwriteArray1<'_, f32>,
        encoded: (Py<DeviceVariables>, Option<Py<PyAny>>),
        lr: f32,
    ) -> PyResult<bool> {
        if !(self.may_stream() && self.plan.codecs.push.is_elementwise()) {
            return Ok(false);
        }
        let (update, whole) = (Bytes::from_owner(LentBytes::new(&update)?), 0..values.len());
        let (values, (device, residual)) =
            (LentMut::split(values, std::iter::once(whole))?.remove(0), encoded);
        self.call(py, |joined| {
            let work = (joined.batch(examples, loss), Some(lr));
            let device = (&mut *device.get().variables.lock(), on_device(residual));
            let push =
                OverlappedDevicePush::begin(&mut joined.client, update, device, work, Box::new(values))?;
            joined.overlapped_on_device = Some(push);
            Ok(true)
        })
    }

    /// Sends the part of that push from `variable` onward.
    fn send_on_device(&self, py: Python<'_>, variable: usize) -> PyResult<()> {
        self.call(py, |joined| {
            joined.overlapped_on_device.iter_mut().for_each(|push| push.send_from(variable));
            Ok(())
        })
    }

    /// Sends the rest, and returns what `push_pull_on_device` does.
    fn end_push_on_device(
        &self,
        py: Python<'_>,
        device: &DeviceVariables,
        examples: u32,
    ) -> PyResult<Option<u64>> {
        self.call(py, |joined| {
            let push = joined.overlapped_on_device.take().ok_or(ClientError::Interrupted)?;
            joined.push(examples.into(), (&self.pace, false), |client| {
                push.end(client, &mut device.variables.lock()).map(step)
            })
        })
    }

    /// Like `push_pull`, except for the variables that are `encoded`, with their new residual if the codec has any.
    #[expect(clippy::too_many_arguments, reason = "this is the Python signature")]
    fn push_pull_on_device(
        &self,
        py: Python<'_>,
        update: Bound<'_, PyArray1<f32>>,
        examples: u32,
        loss: f32,
        mut values: PyReadwriteArray1<'_, f32>,
        encoded: (Py<DeviceVariables>, Option<Py<PyAny>>),
        lr: Option<f32>,
        in_background: bool,
        work: Option<u64>,
    ) -> PyResult<Option<u64>> {
        let (update, values) =
            (Bytes::from_owner(LentBytes::new(&update.try_readonly()?)?), values.as_slice_mut()?);
        let (device, residual) = encoded;
        if in_background {
            self.timeline.start_overlap();
        }
        self.call(py, |joined| {
            let own = joined.batch(examples, loss);
            let own = Work { work: work.unwrap_or(own.work), ..own };
            joined.push(work.unwrap_or(examples.into()), (&self.pace, in_background), |client| {
                let device = (&mut *device.get().variables.lock(), on_device(residual));
                client.push_pull_on_device(&update, device, (own, lr), values).map(step)
            })
        })
    }
}
