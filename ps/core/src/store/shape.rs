//! Validates pushes and pulls against a shard's slices and codecs.
//!
//! `ShardShape` holds no parameters, so a connection can check a request before reading its payload. A valid
//! push contains each of the shard's slices exactly once, in any order.

use std::ops::Range;

use windlass_common::ids::ShardId;
use windlass_common::placement::Placement;
use windlass_common::plan::{BATCH_MAX, Codecs, WORK_MAX};
use windlass_common::wire::{Codec, PayloadSlice, Pull, Push, Reject, check_metrics};

use crate::rules::ApplyRule;

/// The slice lengths and codecs of a shard, which are enough to validate a request.
#[derive(Clone, Debug)]
pub struct ShardShape {
    /// The ID of the shard.
    pub shard: ShardId,
    /// The shard's slices, each with its index in the run's placement and its length, sorted by index.
    pub parts: Vec<PayloadSlice>,
    /// The codecs for pushes to the shard and for pulls from it.
    pub codecs: Codecs,
}

impl ShardShape {
    /// The shape of one shard of a placement.
    pub fn new(placement: &Placement, shard: ShardId, codecs: Codecs) -> Self {
        Self { shard, parts: placement.parts_of(shard), codecs }
    }

    /// Returns the total number of parameters in all slices.
    pub fn parameter_count(&self) -> u64 {
        self.parts.iter().map(|p| p.elements).sum()
    }

    /// Whether the shard has running statistics, which are sent as float32 with any codec.
    pub fn has_statistics(&self) -> bool {
        self.parts.iter().any(|part| part.is_exact)
    }

    /// Whether pushes stay encoded until `rule` applies them. That requires one codec for all slices.
    pub fn is_decoded_during_update(&self, rule: ApplyRule) -> bool {
        self.common_push_codec().is_some_and(|codec| rule.decodes_during_update(codec))
    }

    /// The codec in which every slice is pushed, if they all have the same one.
    pub fn common_push_codec(&self) -> Option<Codec> {
        let mut codecs = self.parts.iter().map(|part| part.codec(self.codecs.push));
        codecs.next().filter(|&first| codecs.all(|codec| codec == first))
    }

    /// Checks that a push lists every slice of this shard exactly once, in any order and with the correct
    /// length. Also checks its codec, payload size, example count and work.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check_push(&self, push: &Push) -> Result<(), Reject> {
        if push.parts != self.parts {
            self.ranges_of(&push.parts)?;
        }
        check_codec(self.codecs.push, push.codec)?;
        let (min, max) = PayloadSlice::payload_bytes(&self.parts, push.codec);
        let found = push.payload_bytes;
        if !(min..=max).contains(&found) {
            return Err(match min == max {
                true => Reject::WrongPayload { expected: min, found },
                false => Reject::PayloadRange { min, max, found },
            });
        }
        if push.examples == 0 {
            return Err(Reject::NoExamples);
        }
        if push.examples > BATCH_MAX {
            return Err(Reject::TooManyExamples { found: push.examples, limit: BATCH_MAX });
        }
        if push.work > WORK_MAX {
            return Err(Reject::WrongWork { found: push.work, limit: WORK_MAX });
        }
        check_metrics(&push.metrics).map_err(|reason| Reject::Malformed { reason })
    }

    /// Returns the element range of each of `parts` within the shard's concatenated slices.
    ///
    /// # Errors
    /// If a slice is unknown, has the wrong length or codec, or does not appear exactly once.
    pub fn ranges_of(&self, parts: &[PayloadSlice]) -> Result<Vec<Range<usize>>, Reject> {
        let mut end = 0;
        let unclaimed = self.parts.iter().map(|part| {
            end += part.elements as usize;
            Some(end - part.elements as usize..end)
        });
        let mut unclaimed: Vec<Option<Range<usize>>> = unclaimed.collect();
        let mut ranges = Vec::with_capacity(unclaimed.len());
        // Examine no more entries than the shard has slices, however long the list is.
        for part in parts.iter().take(unclaimed.len()) {
            let index = self.slice_index(part.slice)?;
            let (expected, found) = (self.parts[index].elements, part.elements);
            if found != expected {
                return Err(Reject::WrongLength { slice: part.slice, expected, found });
            }
            check_codec(self.parts[index].codec(self.codecs.push), part.codec(self.codecs.push))?;
            ranges.extend(unclaimed[index].take());
        }
        let expected = unclaimed.len() as u64;
        let found = if parts.len() == unclaimed.len() { ranges.len() } else { parts.len() } as u64;
        match found == expected {
            true => Ok(ranges),
            false => Err(Reject::Incomplete { shard: self.shard, expected, found }),
        }
    }

    /// Checks that a pull requests the run's codec.
    ///
    /// # Errors
    /// If the pull requests another codec.
    pub fn check_pull(&self, pull: &Pull) -> Result<(), Reject> {
        check_codec(self.codecs.of_pull(pull.step), pull.codec)
    }

    /// The position of a slice among those of this shard.
    ///
    /// # Errors
    /// If the slice is unknown.
    pub(crate) fn slice_index(&self, slice: u32) -> Result<usize, Reject> {
        let found = self.parts.binary_search_by_key(&slice, |part| part.slice);
        found.map_err(|_| Reject::UnknownSlice { shard: self.shard, slice })
    }
}

fn check_codec(expected: Codec, found: Codec) -> Result<(), Reject> {
    match expected == found {
        true => Ok(()),
        false => Err(Reject::WrongCodec { expected: expected.to_string(), found: found.to_string() }),
    }
}
