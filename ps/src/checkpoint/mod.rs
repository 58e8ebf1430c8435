//! Writes checkpoints, and reads them back.

pub(crate) mod beginning;
pub(crate) mod place;
pub(crate) mod reader;
pub(crate) mod relay;
pub(crate) mod writer;
