//! Turns the client's errors into Python exceptions.

use pyo3::create_exception;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use windlass_common::problem::Problem;
use windlass_worker::client::ClientError;

create_exception!(windlass, WindlassError, PyException, "The base class of Windlass errors.");
create_exception!(windlass, Refused, WindlassError, "Windlass rejected a call, or rejected this worker.");
create_exception!(windlass, RunEnded, WindlassError, "The run has ended, or its servers cannot be reached.");
create_exception!(
    windlass,
    RolledBack,
    RunEnded,
    "The run has rolled back, and this process has to restart."
);

create_exception!(windlass, StudyComplete, RunEnded, "A site has missed the end of its study.");

pub(crate) fn exception(error: &ClientError) -> PyErr {
    let text = Problem::new(error).lines();
    match error {
        ClientError::Rejected(_)
        | ClientError::WrongRole { .. }
        | ClientError::Length { .. }
        | ClientError::Forked { .. }
        | ClientError::Plan(_)
        | ClientError::PlanHash => Refused::new_err(text),
        _ if error.is_study_complete() => StudyComplete::new_err(text),
        ClientError::RolledBack => RolledBack::new_err(text),
        _ => RunEnded::new_err(text),
    }
}

/// Converts the result of a call. An exception from a signal handler takes precedence.
pub(crate) fn to_python<T>(py: Python<'_>, result: Result<T, ClientError>) -> PyResult<T> {
    match PyErr::take(py) {
        Some(raised) => Err(raised),
        None => result.map_err(|error| exception(&error)),
    }
}
