//! Joins a run as a worker: a client that pulls and pushes, and training loops for the built-in models.
//!
//! [`client::Client`] stands on its own. The data and the training loops are one way to use it.

mod ahead;
pub mod client;
pub mod data;
pub mod emulation;
pub mod federated;
pub mod loading;
pub mod observer;
mod overlap;
mod recommender;
pub mod training;

pub use overlap::is_in_parts;
pub use windlass_models as models;
