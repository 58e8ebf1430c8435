//! Defines what a request of the client pushes, and what follows it.

use bytes::Bytes;
use windlass_common::ids::Step;

use super::gradient_buffers::Gradient;

/// What is to be pushed.
#[derive(Debug)]
pub(crate) enum PushInput {
    Gradient(Gradient),
    /// A gradient in f32, in pieces that are sent as they are.
    Shared(Vec<Bytes>),
    /// What has been encoded part by part.
    Encoded,
}

/// What comes after a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The values are those for this step.
    Step(Step),
    /// The training has all its examples: leave.
    Finished,
}

/// What a worker that computes ahead must know of its values and gradient.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PipelineState {
    /// The buffer, 0 or 1, with the newest values.
    pub(crate) latest_buffer: usize,
    /// The one into which the next come.
    pub(crate) incoming_buffer: usize,
    /// Whether the gradient that was computed ahead is that of the next push.
    pub(crate) is_gradient_usable: bool,
}
