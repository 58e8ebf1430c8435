//! Provides the numerical kernels that workers and servers share.
//!
//! `reduce` averages updates in a fixed order, `robust` aggregates them despite outliers, and `elementwise`
//! implements the reductions of collectives. `compensate`, `mix` and `statistics` handle stale updates. The
//! other modules are building blocks for codecs and matrix products.

pub mod bits;
pub mod compensate;
pub mod elementwise;
pub mod floats;
pub mod mix;
pub mod multiply_add;
pub mod reduce;
pub mod robust;
pub mod runs;
pub mod sparse;
pub mod statistics;
