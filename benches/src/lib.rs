//! Holds what the benchmarks share: plans, servers, whole trainings, and figures of the machine.

pub mod bare;
pub mod machine;
pub mod server;
pub mod setting;
pub mod training;
