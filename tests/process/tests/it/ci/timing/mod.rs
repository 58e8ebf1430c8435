//! Tests that run alone, because they measure waiting times, push order or buffer reuse.

mod emulation;
mod memory;
mod staleness;
