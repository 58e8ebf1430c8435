//! The worker side of a run: a client that pulls parameters and pushes gradients, and training loops for the
//! built-in models.
//!
//! - [`client::Client`] exchanges parameters and gradients with the servers. Custom training loops can use it
//!   without the built-in data loading and loops.
//! - `training` and `federated` contain the built-in training loops, and `emulation` pads their steps to
//!   emulate slower workers.
//! - `data` loads, partitions and batches datasets, identically in every process.
//! - `observer` follows a run's status and fetches its snapshots without training.
//! - `loading` reports that a worker is alive before it can join.
//!
//! Calls of the client, the observer and the training loops time out if a peer stops responding.

pub mod client;
pub mod emulation;
pub mod federated;
pub mod hashed;
pub mod loading;
pub mod observer;
mod overlap;
mod own_optimizer;
mod pipelined;
mod progress;
mod recommender;
pub mod training;

pub use overlap::should_stream_push;
pub use windlass_data as data;
pub use windlass_models as models;
