//! Passes a gradient and values in parts between the thread that computes and whoever moves their bytes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use windlass_common::codec::Patch;
use windlass_common::ids::{ClientId, Step};
use windlass_transport::PooledFloats;
use windlass_worker_core::PushResult;

use super::error::ClientError;
use super::gradient_buffers::Gradient;
use super::io_driver::IoDriver;
use super::pull_encoding;
use super::request::Next;
use super::timing::HeldTime;

/// What has been made of a gradient. At most a part for each variable is on its way.
#[derive(Debug)]
pub(crate) enum GradientChunk {
    /// It is final from here to where the part before began, or to its end. Parts begin where variables do.
    Part { from: usize, values: PooledFloats },
    /// The same for a push in f32, whose bytes are sent as they are and retained until the push is answered.
    Shared { from: usize, bytes: Bytes },
    /// The earlier chunks were the whole gradient. With f32, they must all have been `Shared`.
    End,
    /// It is done. Where there were parts, they were all of it.
    Whole(Gradient),
}

/// What has come of values. At most those of one answer are on their way, or as many answers as there were
/// new lives.
#[derive(Debug)]
pub(crate) enum ParameterChunk {
    /// A shard has begun to send values for this step. All that it has below `ready_until` in the flat buffer is at
    /// hand already.
    Started { shard: usize, step: Step, ready_until: usize },
    /// A slice that lies here in the flat buffer.
    Slice { shard: usize, slice: Range<usize>, values: PooledFloats, ready_until: usize },
    /// Patches to a slice that lies here in the flat buffer; they have been checked.
    Patches { shard: usize, slice: Range<usize>, patch: Patch, bytes: Vec<u8>, ready_until: usize },
    /// The exchange begins anew: what has come may be of several versions.
    Invalidated,
    /// The exchange has ended.
    Done(ExchangeOutcome),
}

/// Where values go that are handed on as they come.
pub(crate) type ParameterSender = UnboundedSender<ParameterChunk>;

/// How an exchange in parts ended, and what belongs to the thread that computes.
#[derive(Debug)]
pub(crate) struct ExchangeOutcome {
    pub(crate) result: Result<(Next, PushResult), ClientError>,
    /// A buffer for the next gradient, if the caller computes into the client's buffers.
    pub(crate) gradient: Option<Gradient>,
    pub(crate) clients: Vec<ClientId>,
    pub(crate) assigned: Arc<[ClientId]>,
    /// How long the gradient was encoded after all of it had been made.
    pub(crate) encode_time: Duration,
    /// How the shard that answered last held the request.
    pub(crate) held_time: HeldTime,
}

/// Values on their way.
#[derive(Debug)]
pub(crate) struct StreamedParameters {
    chunks: UnboundedReceiver<ParameterChunk>,
    driver: Arc<IoDriver>,
    /// What the values are for, by the first shard that answered.
    step: Option<Step>,
    /// Of each shard, below which place of the flat buffer all that it has is there.
    ready_until: Vec<Option<usize>>,
    is_invalidated: bool,
    outcome: Option<Result<ExchangeOutcome, ClientError>>,
}

impl StreamedParameters {
    /// Values of so many shards, none of which has answered yet.
    pub(super) fn new(chunks: UnboundedReceiver<ParameterChunk>, driver: Arc<IoDriver>, shards: u32) -> Self {
        let ready_until = vec![None; shards as usize];
        Self { chunks, driver, step: None, ready_until, is_invalidated: false, outcome: None }
    }

    /// Waits until it is known for which step values come. `None` if none do in one go.
    pub(crate) fn wait_for_step(&mut self, parameters: &mut [f32]) -> Option<Step> {
        while self.step.is_none() && self.outcome.is_none() && !self.is_invalidated {
            self.receive_chunk(parameters);
        }
        self.step.filter(|_| !self.is_invalidated)
    }

    /// Waits until the values up to `end` are there, all of one version on each shard and for one step; false
    /// if they will not be.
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

    /// Waits until the exchange has ended, with the values at hand if it ended well; and whether those that
    /// were waited for are the ones.
    ///
    /// # Errors
    /// If nobody is there any more to tell how it ended.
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
