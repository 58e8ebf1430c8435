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
use super::request::Next;
use super::timing::HeldTime;
use super::values_encoding;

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
pub(crate) enum ValuesChunk {
    /// A shard has begun to send values for this step. All that it has below `there` in the flat buffer is at
    /// hand already.
    Shown { shard: usize, step: Step, there: usize },
    /// A slice that lies here in the flat buffer.
    Slice { shard: usize, slice: Range<usize>, values: PooledFloats, there: usize },
    /// Patches to a slice that lies here in the flat buffer; they have been checked.
    Patches { shard: usize, slice: Range<usize>, patch: Patch, bytes: Vec<u8>, there: usize },
    /// The exchange begins anew: what has come may be of several versions.
    Broken,
    /// The exchange has ended.
    Done(Done),
}

/// Where values go that are handed on as they come.
pub(crate) type Arrivals = UnboundedSender<ValuesChunk>;

/// How an exchange in parts ended, and what belongs to the thread that computes.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) result: Result<(Next, PushResult), ClientError>,
    /// A buffer for the next gradient, if the caller computes into the client's buffers.
    pub(crate) gradient: Option<Gradient>,
    pub(crate) clients: Vec<ClientId>,
    pub(crate) assigned: Arc<[ClientId]>,
    /// How long the gradient was encoded after all of it had been made.
    pub(crate) encoding: Duration,
    /// How the shard that answered last held the request.
    pub(crate) hold: HeldTime,
}

/// Values on their way.
#[derive(Debug)]
pub(crate) struct StreamedValues {
    arrivals: UnboundedReceiver<ValuesChunk>,
    driver: Arc<IoDriver>,
    /// What the values are for, by the first shard that answered.
    step: Option<Step>,
    /// Of each shard, below which place of the flat buffer all that it has is there.
    there: Vec<Option<usize>>,
    is_broken: bool,
    done: Option<Result<Done, ClientError>>,
}

impl StreamedValues {
    /// Values of so many shards, none of which has answered yet.
    pub(super) fn new(arrivals: UnboundedReceiver<ValuesChunk>, driver: Arc<IoDriver>, shards: u32) -> Self {
        let there = vec![None; shards as usize];
        Self { arrivals, driver, step: None, there, is_broken: false, done: None }
    }

    /// Waits until it is known for which step values come. `None` if none do in one go.
    pub(crate) fn step(&mut self, values: &mut [f32]) -> Option<Step> {
        while self.step.is_none() && self.done.is_none() && !self.is_broken {
            self.take(values);
        }
        self.step.filter(|_| !self.is_broken)
    }

    /// Waits until the values up to `end` are there, all of one version on each shard and for one step; false
    /// if they will not be.
    pub(crate) fn wait_for(&mut self, end: usize, values: &mut [f32]) -> bool {
        loop {
            if self.is_broken {
                return false;
            }
            if self.there.iter().all(|there| there.is_some_and(|there| there >= end)) {
                return true;
            }
            if self.done.is_some() {
                return false;
            }
            self.take(values);
        }
    }

    /// Waits until the exchange has ended, with the values at hand if it ended well; and whether those that
    /// were waited for are the ones.
    ///
    /// # Errors
    /// If nobody is there any more to tell how it ended.
    pub(crate) fn finish(mut self, values: &mut [f32]) -> Result<(Done, bool), ClientError> {
        loop {
            match self.done.take() {
                Some(done) => return done.map(|done| (done, !self.is_broken)),
                None => self.take(values),
            }
        }
    }

    fn take(&mut self, values: &mut [f32]) {
        match self.driver.drive(self.arrivals.recv()) {
            Some(ValuesChunk::Shown { shard, step, there }) => {
                let other_step = *self.step.get_or_insert(step) != step;
                self.is_broken |= other_step || self.there[shard].replace(there).is_some();
            }
            Some(ValuesChunk::Slice { shard, slice, values: came, there }) => {
                values[slice].copy_from_slice(&came);
                self.there[shard] = Some(there);
            }
            Some(ValuesChunk::Patches { shard, slice, patch, bytes, there }) => {
                values_encoding::apply(patch, &bytes, &mut values[slice]);
                self.there[shard] = Some(there);
            }
            Some(ValuesChunk::Broken) => self.is_broken = true,
            Some(ValuesChunk::Done(done)) => self.done = Some(Ok(done)),
            None => self.done = Some(Err(ClientError::Interrupted)),
        }
    }
}
