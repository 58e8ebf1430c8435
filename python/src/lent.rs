//! Lends the memory of a NumPy array to another thread, for longer than one call from Python.

#![allow(unsafe_code, reason = "copying each gradient would take another model's worth of memory per worker")]

use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

use bytemuck::Pod;
use numpy::ndarray::ArrayViewMut1;
use numpy::{Element, PyArray1, PyReadonlyArray1, PyReadwriteArray1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// A contiguous array that is kept alive.
///
/// The `numpy` crate ties a slice to the thread that borrowed it. Like that crate, this type relies on Python code
/// not to touch the array while Rust has it. Only `windlass` itself passes arrays here.
struct Lent<T> {
    elements: NonNull<[T]>,
    _array: Arc<Py<PyArray1<T>>>,
}

// SAFETY: The memory belongs to the array, not to a thread, and `Py` may be dropped on any thread.
unsafe impl<T: Send> Send for Lent<T> {}

/// A part of an array that Python neither reads nor writes until the call that uses it has finished.
pub(crate) struct LentMut<T>(Lent<T>);

impl<T: Element> LentMut<T> {
    /// Splits an array into these parts, which must be in ascending order.
    pub(crate) fn split(
        mut array: PyReadwriteArray1<'_, T>,
        parts: impl Iterator<Item = Range<usize>>,
    ) -> PyResult<Vec<Self>> {
        let owner = Arc::new((**array).clone().unbind());
        let (mut rest, mut taken) = (array.as_slice_mut()?, 0);
        let part = |range: Range<usize>| {
            let part = rest.split_off_mut(..range.end - taken);
            let part = &mut part.ok_or_else(|| PyValueError::new_err("the array is too short"))?
                [range.start - taken..];
            taken = range.end;
            Ok(Self(Lent { elements: NonNull::from(part), _array: Arc::clone(&owner) }))
        };
        parts.map(part).collect()
    }
}

impl<T> AsRef<[T]> for LentMut<T> {
    fn as_ref(&self) -> &[T] {
        // SAFETY: As for `as_mut`.
        unsafe { self.0.elements.as_ref() }
    }
}

impl<T> AsMut<[T]> for LentMut<T> {
    fn as_mut(&mut self) -> &mut [T] {
        // SAFETY: The pointer came from a mutable slice of the array. NumPy does not free or resize an array that
        // is referenced, and nothing else accesses it, as the type requires.
        unsafe { self.0.elements.as_mut() }
    }
}

/// An array in which Python writes no part that is being sent, until the servers have received it. They have then also
/// acknowledged its packets, or else discard any that QUIC sends again.
pub(crate) struct LentBytes<T>(Lent<T>);

impl<T: Element> LentBytes<T> {
    pub(crate) fn new(array: &PyReadonlyArray1<'_, T>) -> PyResult<Self> {
        let elements = NonNull::from(array.as_slice()?);
        Ok(Self(Lent { elements, _array: Arc::new((**array).clone().unbind()) }))
    }
}

impl<T: Pod> AsRef<[u8]> for LentBytes<T> {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: As for `LentMut`, except that the array is only read.
        bytemuck::cast_slice(unsafe { self.0.elements.as_ref() })
    }
}

/// Memory that the servers on this node read and write directly, if a call is given an array within it.
#[pyclass(frozen, weakref)]
#[derive(Debug)]
pub(crate) struct Arena(pub(crate) Arc<windlass_worker::client::Arena>);

#[pymethods]
impl Arena {
    /// The memory as an array, which keeps the arena alive.
    fn array(this: Bound<'_, Self>) -> Bound<'_, PyArray1<u8>> {
        let memory = this.get().0.memory();
        // SAFETY: The memory is initialized, and stays at this address for as long as the arena exists.
        unsafe {
            let view = ArrayViewMut1::from_shape_ptr(memory.len(), memory.as_ptr().cast());
            PyArray1::borrow_from_array(&view, this.into_any())
        }
    }

    /// How often the memory has moved to other pages, which happens when a server fails to reply.
    fn moves(&self) -> u64 {
        self.0.moves()
    }

    /// In a forked child, keeps its writes from reaching the parent.
    fn make_private(&self) -> PyResult<()> {
        Ok(self.0.make_private()?)
    }
}
