//! Holds the numerical kernels that workers and servers share.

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
