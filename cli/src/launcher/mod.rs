//! Starts and supervises the processes of a run.

pub(crate) mod checkpoint_request;
pub(crate) mod children;
pub(crate) mod cpu_steal;
pub(crate) mod identities;
pub(crate) mod model_history;
pub(crate) mod programs;
pub(crate) mod script;
pub(crate) mod signals;
pub(crate) mod train;
