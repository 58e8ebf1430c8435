//! Passes gradients and parameters in chunks between the compute thread and the network task.
//!
//! `GradientChunk`s go to the network task during the backward pass, and `ParameterChunk`s come back as the
//! shards reply. `StreamedParameters` tracks which prefix of the flat buffer has arrived, so that the forward
//! pass can start before the pull is complete.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use windlass_common::codec::{Patch, Planes};
use windlass_common::ids::{ClientId, Step};
use windlass_transport::PooledFloats;

use super::error::ClientError;
use super::gradient_buffers::Gradient;
use super::io_driver::IoDriver;
use super::pull_encoding;
use super::request::Next;
use super::timing::HeldTime;

/// A finished part of a gradient, sent to the network task. The channel holds at most one part per variable.
#[derive(Debug)]
pub(crate) enum GradientChunk {
    /// The final gradient from offset `from` to the start of the previous part, or to the end for the first
    /// part. Parts start at variable boundaries.
    Part { from: usize, values: PooledFloats },
    /// Like `Part`, but for an `f32` push. The bytes are sent without copying and retained until the push is
    /// answered.
    Shared { from: usize, bytes: Bytes },
    /// Like `Shared`, with the whole flat gradient and the encoding of each variable that is on a device.
    BesideDevice { from: usize, floats: Bytes, variables: Arc<[Option<Planes<Bytes>>]> },
    /// The earlier chunks were the whole gradient. With f32, they must all have been `Shared`.
    End,
    /// The complete gradient. If parts were sent before, they covered all of it.
    Whole(Gradient),
}

/// A part of a pull reply or a status update, sent to the compute thread. The channel holds at most one
/// pull's parameters for each incarnation that the exchange spans.
#[derive(Debug)]
pub(crate) enum ParameterChunk {
    /// A shard has started sending its parameters for `step`. Those before offset `ready_until` in the flat
    /// buffer are already up to date.
    Started { shard: usize, step: Step, ready_until: usize },
    /// The parameters for the range `slice` of the flat buffer.
    Slice { shard: usize, slice: Range<usize>, values: PooledFloats, ready_until: usize },
    /// Validated patches for the range `slice` of the flat buffer.
    Patches { shard: usize, slice: Range<usize>, patch: Patch, bytes: Vec<u8>, ready_until: usize },
    /// The exchange is restarting, so the parameters received so far may mix several versions.
    Invalidated,
    /// The exchange has ended.
    Done(ExchangeOutcome),
}

/// The channel through which pulled parameters are forwarded as they arrive.
pub(crate) type ParameterSender = UnboundedSender<ParameterChunk>;

/// The result of a streamed exchange, with the state that the compute thread needs for its next step.
#[derive(Debug)]
pub(crate) struct ExchangeOutcome {
    /// What the worker should do next, or the exchange's error.
    pub(crate) result: Result<Next, ClientError>,
    /// A buffer for the next gradient, if the caller computes into the client's buffers.
    pub(crate) gradient: Option<Gradient>,
    /// The clients to train in the current federated round.
    pub(crate) clients: Vec<ClientId>,
    /// The clients whose data is assigned to this worker after the exchange.
    pub(crate) assigned: Arc<[ClientId]>,
    /// The time spent encoding after the whole gradient had been computed.
    pub(crate) encode_time: Duration,
    /// How long the last shard to reply held the request.
    pub(crate) held_time: HeldTime,
}

/// The compute thread's end of a pull whose parameters are still arriving.
#[derive(Debug)]
pub(crate) struct StreamedParameters {
    /// Receives parameter slices and status updates from the network task.
    chunks: UnboundedReceiver<ParameterChunk>,
    /// Runs the network I/O on the compute thread while it waits for a chunk.
    driver: Arc<IoDriver>,
    /// The step that the parameters are for, according to the first shard that replied.
    step: Option<Step>,
    /// For each shard, the offset in the flat buffer before which all of its parameters have arrived.
    ready_until: Vec<Option<usize>>,
    /// Whether the parameters received so far may mix different steps or versions.
    is_invalidated: bool,
    /// The result of the exchange, or `None` while it is still running.
    outcome: Option<Result<ExchangeOutcome, ClientError>>,
}

impl StreamedParameters {
    /// Starts tracking a pull from `shards` shards, none of which has replied yet.
    pub(super) fn new(chunks: UnboundedReceiver<ParameterChunk>, driver: Arc<IoDriver>, shards: u32) -> Self {
        let ready_until = vec![None; shards as usize];
        Self { chunks, driver, step: None, ready_until, is_invalidated: false, outcome: None }
    }

    /// Waits until the step of the incoming parameters is known. Returns `None` if the exchange ends without
    /// parameters or is invalidated.
    pub(crate) fn wait_for_step(&mut self, parameters: &mut [f32]) -> Option<Step> {
        while self.step.is_none() && self.outcome.is_none() && !self.is_invalidated {
            self.receive_chunk(parameters);
        }
        self.step.filter(|_| !self.is_invalidated)
    }

    /// Waits until all parameters before offset `end` have arrived, for a single step and with a single
    /// version per shard. Returns false if that can no longer happen.
    pub(crate) fn wait_for(&mut self, end: usize, parameters: &mut [f32]) -> bool {
        loop {
            if self.is_invalidated {
                return false;
            }
            if self
                .ready_until
                .iter()
                .all(|ready_until| ready_until.is_some_and(|ready_until| ready_until >= end))
            {
                return true;
            }
            if self.outcome.is_some() {
                return false;
            }
            self.receive_chunk(parameters);
        }
    }

    /// Waits until the exchange has ended. If it succeeded, `parameters` then holds the whole pull. Returns
    /// the outcome, and whether the parameters that `wait_for` reported earlier are still valid.
    ///
    /// # Errors
    /// If the network task ended without reporting an outcome.
    pub(crate) fn finish(mut self, parameters: &mut [f32]) -> Result<(ExchangeOutcome, bool), ClientError> {
        loop {
            match self.outcome.take() {
                Some(outcome) => return outcome.map(|outcome| (outcome, !self.is_invalidated)),
                None => self.receive_chunk(parameters),
            }
        }
    }

    fn receive_chunk(&mut self, parameters: &mut [f32]) {
        match self.driver.drive(self.chunks.recv()) {
            Some(ParameterChunk::Started { shard, step, ready_until }) => {
                let other_step = *self.step.get_or_insert(step) != step;
                self.is_invalidated |= other_step || self.ready_until[shard].replace(ready_until).is_some();
            }
            Some(ParameterChunk::Slice { shard, slice, values: received, ready_until }) => {
                parameters[slice].copy_from_slice(&received);
                self.ready_until[shard] = Some(ready_until);
            }
            Some(ParameterChunk::Patches { shard, slice, patch, bytes, ready_until }) => {
                pull_encoding::apply_patches(patch, &bytes, &mut parameters[slice]);
                self.ready_until[shard] = Some(ready_until);
            }
            Some(ParameterChunk::Invalidated) => self.is_invalidated = true,
            Some(ParameterChunk::Done(outcome)) => self.outcome = Some(Ok(outcome)),
            None => self.outcome = Some(Err(ClientError::Interrupted)),
        }
    }
}
