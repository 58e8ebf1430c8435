//! Defines the inputs and results of the client's push and pull requests.

use bytes::Bytes;
use windlass_common::ids::Step;
use windlass_worker_core::DevicePush;

use super::gradient_buffers::Gradient;

/// The gradient for a push, in one of the forms that the client accepts.
#[derive(Debug)]
pub(crate) enum PushInput {
    Gradient(Gradient),
    /// An `f32` gradient in shared byte buffers, which are sent without copying.
    Shared(Vec<Bytes>),
    /// An `f32` gradient in one such buffer, except for the variables that a device has encoded.
    Device(Bytes, DevicePush),
    /// A gradient that has already been passed to the encoder, part by part.
    Encoded,
}

/// What the worker should do after a request: compute another step, or stop training.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Compute this step with the pulled parameters.
    Step(Step),
    /// Training has processed all of its examples, and the worker should leave.
    Finished,
}

/// The state of the parameter buffers and the pipelined gradient, for a worker with two gradients in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PipelineState {
    /// The index, 0 or 1, of the buffer that holds the latest parameters.
    pub(crate) latest_buffer: usize,
    /// The index of the buffer that receives the next pull.
    pub(crate) incoming_buffer: usize,
    /// Whether the gradient that was computed ahead is valid for the next push.
    pub(crate) is_gradient_usable: bool,
}
