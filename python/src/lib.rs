//! Python bindings for the worker client, with NumPy arrays as buffers and exceptions as errors.
//!
//! While a call waits for the network, it releases the GIL and still handles signals.

mod client;
mod collectives;
mod embedding;
mod errors;
mod federated;
mod group;
mod lent;
mod parameters;
mod partition;
mod progress;
mod run;
mod statistics;

use numpy::PyReadonlyArray1;
use pyo3::prelude::*;
use windlass_common::wire;

use crate::client::Client;
use crate::embedding::{LocalTable, ServerTables};
use crate::errors::{Refused, RolledBack, RunEnded, StudyComplete, WindlassError};
use crate::group::{Group, Residuals};

/// A fast hash of bytes, which is not cryptographic.
#[pyfunction]
fn checksum(bytes: PyReadonlyArray1<'_, u8>) -> PyResult<u64> {
    Ok(wire::digest(bytes.as_slice()?))
}

#[pymodule(gil_used = false)]
fn _windlass(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let py = module.py();
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("WindlassError", py.get_type::<WindlassError>())?;
    module.add("Refused", py.get_type::<Refused>())?;
    module.add("RunEnded", py.get_type::<RunEnded>())?;
    module.add("RolledBack", py.get_type::<RolledBack>())?;
    module.add("StudyComplete", py.get_type::<StudyComplete>())?;
    module.add_function(wrap_pyfunction!(partition::partition_examples, module)?)?;
    module.add_function(wrap_pyfunction!(embedding::sum_duplicates, module)?)?;
    module.add_function(wrap_pyfunction!(checksum, module)?)?;
    module.add_class::<LocalTable>()?;
    module.add_class::<ServerTables>()?;
    module.add_class::<Group>()?;
    module.add_class::<Residuals>()?;
    module.add_class::<Client>()
}
