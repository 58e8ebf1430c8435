//! Joins a run as a worker: a client that pulls and pushes, and training loops for the built-in models.
//!
//! [`client::Client`] stands on its own. The data and the training loops are one way to use it.

pub mod client;
pub mod data;
pub mod emulation;
pub mod federated;
pub mod loading;
pub mod observer;
mod overlap;
mod pipelined;
mod recommender;
pub mod training;

pub use overlap::should_stream_push;
pub use windlass_models as models;

// Earlier names, which released programs may use.
#[doc(hidden)]
pub use self::should_stream_push as is_in_parts;
