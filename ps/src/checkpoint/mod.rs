//! Writes checkpoints, and reads them back.

pub(crate) mod initial;
pub(crate) mod location;
pub(crate) mod reader;
pub(crate) mod relay;
pub(crate) mod writer;
