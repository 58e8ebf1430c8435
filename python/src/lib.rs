//! Python bindings for the worker client, with NumPy arrays as buffers and exceptions as errors.
//!
//! While a call waits for the network, it releases the GIL and still handles signals.

mod client;
mod collectives;
mod device;
mod embedding;
mod errors;
mod federated;
mod group;
mod lent;
mod look_ahead;
mod parameters;
mod partition;
mod progress;
mod run;
mod statistics;

use numpy::PyReadonlyArray1;
use pyo3::prelude::*;
use windlass_common::wire;

/// A fast hash of bytes, which is not cryptographic.
#[pyfunction]
fn checksum(bytes: PyReadonlyArray1<'_, u8>) -> PyResult<u64> {
    Ok(wire::digest(bytes.as_slice()?))
}

#[pymodule(gil_used = false)]
mod _windlass {
    #[pymodule_export]
    use crate::{
        checksum,
        client::Client,
        device::DeviceVariables,
        embedding::{LocalTable, ServerTables, sum_duplicates},
        errors::{Refused, RolledBack, RunEnded, StudyComplete, WindlassError},
        group::{Group, Residuals},
        lent::Arena,
        look_ahead::LookAhead,
        partition::partition_examples,
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
