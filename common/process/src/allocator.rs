//! Ends a program with a message and [`Exit::System`] when an allocation fails, where Rust would abort it.

#![allow(unsafe_code, reason = "stable Rust has no hook for a failed allocation")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::Write;

use windlass_common::exit::Exit;

/// The system's allocator. It also exits in `try_reserve`, so a server must not use it.
#[derive(Debug)]
pub struct ExitingAllocator;

// SAFETY: Each method passes its arguments to `System`, which has the same contract, and returns that result or exits.
unsafe impl GlobalAlloc for ExitingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        or_exit(unsafe { System.alloc(layout) }, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        or_exit(unsafe { System.alloc_zeroed(layout) }, layout.size())
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        or_exit(unsafe { System.realloc(memory, layout, bytes) }, bytes)
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        unsafe { System.dealloc(memory, layout) }
    }
}

fn or_exit(memory: *mut u8, bytes: usize) -> *mut u8 {
    if memory.is_null() {
        // Neither of these allocates, and `_exit` runs no handlers that would.
        let _ = writeln!(
            std::io::stderr(),
            "error: out of memory: could not allocate {bytes} more bytes\n\
             hint: raise the memory limit, or use less data or a smaller model; `--model logistic` streams its table"
        );
        // SAFETY: The call has no preconditions.
        unsafe { libc::_exit(Exit::System.code().into()) }
    }
    memory
}
