//! Lends the memory of a NumPy array to another thread, for longer than one call from Python.

#![allow(unsafe_code, reason = "copying each gradient would take another model's worth of memory per worker")]

use std::ptr::NonNull;
use std::sync::Arc;

use numpy::{PyArray1, PyReadonlyArray1, PyReadwriteArray1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// A contiguous array that is kept alive.
///
/// The `numpy` crate ties a slice to the thread that borrowed it. Like that crate, this type relies on Python code
/// not to touch the array while Rust has it. Only `windlass` itself passes arrays here.
struct Lent {
    elements: NonNull<[f32]>,
    _array: Arc<Py<PyArray1<f32>>>,
}

// SAFETY: The memory belongs to the array, not to a thread, and `Py` may be dropped on any thread.
unsafe impl Send for Lent {}

/// A part of an array that Python neither reads nor writes until the call that got it has finished.
pub(crate) struct LentMut(Lent);

impl LentMut {
    /// Splits an array into consecutive parts of these lengths.
    pub(crate) fn split(mut array: PyReadwriteArray1<'_, f32>, lengths: &[usize]) -> PyResult<Vec<Self>> {
        let owner = Arc::new((**array).clone().unbind());
        let mut rest = array.as_slice_mut()?;
        let part = |&length: &usize| {
            let part = rest
                .split_off_mut(..length)
                .ok_or_else(|| PyValueError::new_err("the array is too short"))?;
            Ok(Self(Lent { elements: NonNull::from(part), _array: Arc::clone(&owner) }))
        };
        lengths.iter().map(part).collect()
    }
}

impl AsMut<[f32]> for LentMut {
    fn as_mut(&mut self) -> &mut [f32] {
        // SAFETY: The pointer came from a mutable slice of the array. NumPy does not free or resize an array that
        // is referenced, and nothing else accesses it, as the type requires.
        unsafe { self.0.elements.as_mut() }
    }
}

/// An array in which Python writes no part that is being sent, until the servers have received it. They have then also
/// acknowledged its packets, or else discard any that QUIC sends again.
pub(crate) struct LentBytes(Lent);

impl LentBytes {
    pub(crate) fn new(array: &PyReadonlyArray1<'_, f32>) -> PyResult<Self> {
        let elements = NonNull::from(array.as_slice()?);
        Ok(Self(Lent { elements, _array: Arc::new((**array).clone().unbind()) }))
    }
}

impl AsRef<[u8]> for LentBytes {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: As for `LentMut`, except that the array is only read.
        windlass_common::blob::bytes_of_floats(unsafe { self.0.elements.as_ref() })
    }
}
