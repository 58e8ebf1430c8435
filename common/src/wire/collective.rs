//! Defines the messages of collective calls, which workers and shards exchange in chunks.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use super::rows::RowGradients;
use crate::codec::{Codec, Patch, Precision};
use crate::ids::{GroupId, Incarnation, ShardId, Stage, Step, WorkerId};
use crate::kernels::elementwise::{ElementType, Reduction};
use crate::plan::{Codecs, WORKERS_MAX};

/// The maximum number of elements in one chunk of a reduction: 512 KiB in f32.
pub const CHUNK_ELEMENTS_MAX: u32 = 1 << 17;
/// The maximum number of opaque bytes from one worker in one chunk.
pub const CHUNK_BYTES_MAX: u32 = 4 * CHUNK_ELEMENTS_MAX;
/// The maximum number of segments in one chunk, which bounds the size of its header.
pub const SEGMENTS_MAX: usize = 1024;
/// The maximum length in bytes of a note, the opaque data attached to a reduction. Notes are sent with the
/// last chunk.
pub const NOTE_BYTES_MAX: usize = 64 << 10;
/// The maximum length of a call's tag, in bytes.
pub const TAG_BYTES_MAX: usize = 1024;
/// The maximum number of chunks per worker and group that a shard holds, or has answered without receiving an
/// acknowledgment. This bounds a shard's memory regardless of the size of a call.
pub const WINDOW_MAX: u32 = 256;
/// The maximum decoded size of a window of in-flight chunks, in bytes. Large chunks therefore have a shorter
/// window.
pub const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The valid range for positive weights, which ensures that their sum is a normal f32.
pub const WEIGHT_RANGE: std::ops::RangeInclusive<f64> = 1e-30..=1e30;

/// The position of a call among those of its group. Every stage counts from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct CallId {
    /// The stage of the run (the period between two barriers) in which the call is made.
    pub stage: Stage,
    /// The number of earlier calls of the group in this stage.
    pub sequence: u64,
}

/// The workers that make collective calls together. All members must describe the group identically.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Group {
    pub id: GroupId,
    /// The members in ascending order, which is the order of every reduction.
    pub members: Vec<WorkerId>,
    /// Whether a call skips a member that has finished training, or fails.
    pub on_finished: OnFinished,
}

impl Group {
    /// The shard that receives a chunk of this group. All calls have a chunk 0, so that shard sees every call.
    pub fn shard_of(&self, index: u32, shards: u32) -> ShardId {
        ShardId(((self.id.0 % u64::from(shards) + u64::from(index)) % u64::from(shards)) as u32)
    }
}

/// How a collective call handles a member that has finished training.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OnFinished {
    /// The call completes without that member.
    Skip,
    /// The call fails, as in a process group of `torch.distributed`.
    Fail,
}

/// The operation that a collective call performs.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CollectiveOp {
    /// The weighted mean of f32 elements. With `tensors`, which is a hash of the tensors' lengths, the plan's
    /// codecs apply. Otherwise each segment is sent in its own precision.
    Mean { elements: u64, tensors: Option<u64> },
    /// Every member's bytes go to the receivers; `None` is all members. With one sender this is a broadcast or a
    /// point-to-point message, and without any it is a barrier.
    Gather { receivers: Option<Vec<WorkerId>> },
    /// Every member sends a tensor as `bytes` opaque bytes, and the receivers get the exact reduction of the
    /// tensors.
    Combine { bytes: u64, element: ElementType, reduction: Reduction, receivers: Option<Vec<WorkerId>> },
    /// Like `Gather`, but all members know in advance that `senders` members send `bytes` bytes each. The
    /// call therefore saves one round trip, and a sender does not get its own bytes back.
    Copy { bytes: u64, senders: u32, receivers: Option<Vec<WorkerId>> },
    /// Every shard gets one chunk, and updates its embedding tables with the sum of the members' row gradients.
    UpdateRows,
}

impl CollectiveOp {
    /// The codecs of contributions and of the mean.
    pub fn codecs(&self, plan_codecs: Codecs) -> Codecs {
        match self {
            // Patches refer to stored parameters, which a call does not have.
            Self::Mean { tensors: Some(_), .. } if Patch::for_codec(plan_codecs.pull).is_some() => {
                Codecs { pull: Codec::F32, ..plan_codecs }
            }
            Self::Mean { tensors: Some(_), .. } => plan_codecs,
            _ => Codecs::NATIVE,
        }
    }

    /// The number of elements, if this is an uncompressed sum of floats for all members, which a node can add up first.
    pub fn summable_elements(&self) -> Option<u64> {
        match *self {
            Self::Mean { elements, tensors: None } => Some(elements),
            Self::Combine {
                bytes,
                element: ElementType::F32,
                reduction: Reduction::Sum | Reduction::Mean,
                receivers: None,
            } => Some(bytes / 4),
            Self::Combine { bytes, .. } => self.half_sum().map(|_| bytes / 2),
            _ => None,
        }
    }

    /// The type of the elements, if this is a sum of half-precision tensors for all members.
    pub fn half_sum(&self) -> Option<ElementType> {
        match *self {
            Self::Combine {
                element: element @ (ElementType::F16 | ElementType::Bf16),
                reduction: Reduction::Sum,
                receivers: None,
                ..
            } => Some(element),
            _ => None,
        }
    }

    /// Whether this member receives the result.
    pub fn delivers_to(&self, worker: WorkerId) -> bool {
        match self {
            Self::Gather { receivers } | Self::Combine { receivers, .. } | Self::Copy { receivers, .. } => {
                receivers.as_ref().is_none_or(|receivers| receivers.contains(&worker))
            }
            Self::Mean { .. } | Self::UpdateRows => true,
        }
    }

    /// Whether a receiver gets this sender's opaque bytes.
    pub fn forwards(&self, sender: WorkerId, receiver: WorkerId) -> bool {
        match self {
            Self::Mean { .. } | Self::Gather { .. } => true,
            Self::Combine { .. } | Self::UpdateRows => false,
            Self::Copy { .. } => sender != receiver,
        }
    }
}

/// The description of a collective call, on which all members must agree.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Call {
    pub group: Group,
    pub id: CallId,
    /// What the caller is doing, as a phrase that completes "worker 1 is ...".
    pub tag: String,
    pub operation: CollectiveOp,
}

/// Consecutive elements that are encoded together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Segment {
    /// The number of elements in the segment.
    pub elements: u32,
    /// The encoded length of the segment; 0 if the chunk carries no elements.
    pub bytes: u32,
    /// The type of the tensor that the elements are from.
    pub precision: Precision,
}

/// The training work that a call of an averaging run reports.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct CallWork {
    /// The number of examples that this worker processed.
    pub examples: u32,
    /// The mean loss over those examples, or NaN.
    pub loss: f32,
    /// Whether the call completes an optimizer step.
    pub is_step: bool,
}

/// One worker's part of one chunk of a call. The payload holds the segments and then the opaque bytes.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Chunk {
    /// The collective call that this chunk belongs to.
    pub call: Call,
    /// The position of this chunk within its call, counted from 0.
    pub index: u32,
    /// The worker has this shard's answers to all chunks before this index, so the shard may free them.
    pub answered_below: u32,
    /// The maximum number of chunks that the worker has in flight to this shard, limited by [`WINDOW_MAX`]
    /// and [`WINDOW_BYTES_MAX`].
    pub window: u32,
    /// The worker's weight in the mean. If it is 0, the chunk carries no elements.
    pub weight: f64,
    /// False if the codec found NaN or infinity in any element of the call. The chunk then carries no
    /// elements.
    pub is_finite: bool,
    /// The sizes of the separately encoded runs of elements in the payload, used only in a mean.
    pub segments: Vec<Segment>,
    /// The size of the raw bytes that follow the segments: a mean's note, or another call's data.
    pub opaque: OpaqueSize,
    /// The gradients for embedding rows, used only in [`CollectiveOp::UpdateRows`].
    pub rows: Vec<RowGradients>,
    /// The training work to report, set only in chunk 0.
    pub work: Option<CallWork>,
    /// Only in chunk 0: whether the worker can send the later chunks through its node's server.
    pub can_sum: bool,
    /// The worker's current step, for profiling.
    pub step: Step,
    /// The call fails if the shard has waited this many microseconds for other members.
    pub timeout_us: Option<u64>,
}

/// The size of a worker's opaque data, which is the note of a mean or the worker's contribution to another
/// kind of call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OpaqueSize {
    /// The bytes in this chunk.
    pub bytes: u32,
    /// The bytes in all chunks of the call.
    pub total: u64,
}

impl Chunk {
    /// Whether the payload holds the elements of the segments.
    pub fn has_elements(&self) -> bool {
        self.weight > 0.0 && self.is_finite
    }

    /// The number of elements in all segments.
    pub fn elements(&self) -> u64 {
        self.segments.iter().map(|segment| u64::from(segment.elements)).sum()
    }

    /// Whether `codec` sends all segments as f32.
    pub fn is_f32(&self, codec: Codec) -> bool {
        self.segments.iter().all(|segment| codec.for_precision(segment.precision) == Codec::F32)
    }

    /// Whether the segments of both chunks have the same lengths and precisions.
    pub fn has_segments_of(&self, other: &Self) -> bool {
        let shape = |segment: &Segment| (segment.elements, segment.precision);
        self.segments.iter().map(shape).eq(other.segments.iter().map(shape))
    }

    /// The length of the payload.
    pub fn payload_bytes(&self) -> u64 {
        let encoded: u64 = self.segments.iter().map(|segment| u64::from(segment.bytes)).sum();
        encoded + u64::from(self.opaque.bytes)
    }

    /// The bytes at the end of the payload that are not summed, if the operation is summable.
    pub fn note_bytes(&self) -> usize {
        if let CollectiveOp::Combine { .. } = self.call.operation { 0 } else { self.opaque.bytes as usize }
    }

    /// Checks a chunk from this worker against the limits, before its payload is read.
    ///
    /// # Errors
    /// Describes the first problem.
    pub fn check(&self, worker: WorkerId, plan_codecs: Codecs) -> Result<(), String> {
        let Call { group: Group { members, .. }, tag, operation, .. } = &self.call;
        let codec = operation.codecs(plan_codecs).push;
        let is_sized = |segment: &Segment| match (self.has_elements(), u64::from(segment.elements)) {
            (false, _) => segment.bytes == 0,
            (true, elements) => match codec.for_precision(segment.precision).fixed_bytes(elements) {
                Some(bytes) => u64::from(segment.bytes) == bytes,
                None => u64::from(segment.bytes) <= codec.bytes_max(elements),
            },
        };
        let problem = if !members.is_sorted_by(|a, b| a < b) || members.len() > WORKERS_MAX as usize {
            "the members of a group must be distinct and in ascending order".to_owned()
        } else if members.binary_search(&worker).is_err() {
            format!("{worker} is not a member of the group that it calls")
        } else if tag.len() > TAG_BYTES_MAX {
            format!("the tag has {} bytes, over the limit of {TAG_BYTES_MAX}", tag.len())
        } else if self.weight != 0.0 && !WEIGHT_RANGE.contains(&self.weight) {
            format!("the weight is {}, but it must be 0 or from 1e-30 to 1e30", self.weight)
        } else if !self.rows.is_empty() && (*operation != CollectiveOp::UpdateRows || self.window > 1) {
            "only the single chunk of a row update may have row gradients".to_owned()
        } else if !self.segments.is_empty() && !matches!(operation, CollectiveOp::Mean { .. }) {
            "only the chunks of a mean may have segments".to_owned()
        } else if self.window > WINDOW_MAX {
            format!("the window has {} chunks, over the limit of {WINDOW_MAX}", self.window)
        } else if self.segments.len() > SEGMENTS_MAX
            || self.elements() > CHUNK_ELEMENTS_MAX.into()
            || self.opaque.bytes > CHUNK_BYTES_MAX
        {
            "the chunk is too large".to_owned()
        } else if u64::from(self.window) * (4 * self.elements()).max(self.opaque.bytes.into())
            > WINDOW_BYTES_MAX as u64
        {
            format!("a window of {} such chunks is over the limit of {WINDOW_BYTES_MAX} bytes", self.window)
        } else if !self.segments.iter().all(|segment| segment.elements > 0 && is_sized(segment)) {
            format!("a segment has the wrong length for {codec}")
        } else if let &CollectiveOp::Combine { element, reduction, .. } = operation
            && !(element.supports(reduction) && (self.opaque.bytes as usize).is_multiple_of(element.bytes()))
        {
            format!("{} bytes of {element:?} cannot be reduced with {reduction:?}", self.opaque.bytes)
        } else {
            return Ok(());
        };
        Err(problem)
    }
}

/// A chunk that has been summed over all workers of a node, with their headers in rank order. The payload
/// holds the weighted sum in f32, unless all weights are 0, followed by the workers' notes. A chunk with half-precision
/// segments has the weighted mean instead, in the precisions of its segments, because a sum could overflow float16.
/// A [`CollectiveOp::half_sum`] has the sum in the type of its tensors.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct NodeSum {
    /// The sender and header of each chunk in the sum, in rank order.
    pub chunks: Vec<(WorkerId, Incarnation, Chunk)>,
}

impl NodeSum {
    /// The length of the sum.
    pub fn sum_bytes(&self) -> u64 {
        let summed = |chunk: &Chunk| match chunk.call.operation {
            CollectiveOp::Combine { .. } => chunk.opaque.bytes.into(),
            _ => chunk.payload_bytes() - u64::from(chunk.opaque.bytes),
        };
        self.chunks.iter().map(|(.., chunk)| summed(chunk)).max().unwrap_or(0)
    }

    /// The length of the payload.
    pub fn payload_bytes(&self) -> u64 {
        self.sum_bytes() + self.chunks.iter().map(|(.., chunk)| chunk.note_bytes() as u64).sum::<u64>()
    }

    /// Checks that the chunks are valid and can be added, before the payload is read.
    ///
    /// # Errors
    /// Describes the first problem.
    pub fn check(&self, plan_codecs: Codecs) -> Result<(), String> {
        self.chunks.iter().try_for_each(|(worker, _, chunk)| chunk.check(*worker, plan_codecs))?;
        let (.., first) = self.chunks.first().ok_or("a sum has no chunks")?;
        let shape = |chunk: &Chunk| (chunk.index, chunk.opaque.bytes as usize - chunk.note_bytes());
        let fits = |chunk: &Chunk| {
            chunk.call == first.call
                && shape(chunk) == shape(first)
                && chunk.has_segments_of(first)
                && chunk.is_finite
        };
        let is_valid = first.call.operation.summable_elements().is_some()
            && self.chunks.iter().all(|(.., chunk)| fits(chunk))
            && self.chunks.is_sorted_by(|(a, ..), (b, ..)| a < b);
        if is_valid { Ok(()) } else { Err("the chunks of a node cannot be added".into()) }
    }
}

/// Requests from the servers to the workers of an averaging run. All members get the same signals from one
/// call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Signals {
    /// An evaluation point has been passed since the last publication.
    pub evaluate: bool,
    /// A checkpoint is waiting for a publication with state.
    pub checkpoint: bool,
    /// The workers should stop training.
    pub stop: bool,
}

impl Signals {
    /// The signals as a mask of 1, 2 and 4, in the order of the fields.
    pub fn bits(self) -> u8 {
        u8::from(self.evaluate) | u8::from(self.checkpoint) << 1 | u8::from(self.stop) << 2
    }
}

/// The result of one chunk. The payload holds the mean or the reduction, and then the members' opaque bytes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ChunkResult {
    pub call: CallId,
    /// The position of the answered chunk within its call.
    pub index: u32,
    /// False if a contribution was flagged as not finite. Then the payload holds no mean.
    pub is_finite: bool,
    /// The length of the encoded mean or reduction at the start of the payload.
    pub mean_bytes: u32,
    /// The participating members in order, with the size of their opaque data. A member that is not a
    /// receiver gets 0 bytes from each.
    pub opaque: Vec<(WorkerId, OpaqueSize)>,
    /// The servers' requests to the workers, set only in chunk 0.
    pub signals: Signals,
    /// Only in chunk 0: the members that have set [`Chunk::can_sum`].
    pub can_sum: Vec<WorkerId>,
    /// The steps that an averaging run has counted, including this call. Only in chunk 0 of the world group.
    pub steps: Option<Step>,
    /// Microseconds for which the shard held this worker's chunk.
    pub held_us: u64,
}

impl ChunkResult {
    /// The length of the payload.
    pub fn payload_bytes(&self) -> u64 {
        let opaque: u64 = self.opaque.iter().map(|(_, opaque)| u64::from(opaque.bytes)).sum();
        u64::from(self.mean_bytes) + opaque
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_limited_in_chunks_and_in_bytes() {
        let is_accepted = |(window, elements, opaque_bytes): (u32, u32, u32)| {
            let group =
                Group { id: GroupId::WORLD, members: vec![WorkerId(0)], on_finished: OnFinished::Skip };
            let operation = CollectiveOp::Mean { elements: elements.into(), tensors: None };
            let chunk = Chunk {
                call: Call { group, id: CallId::default(), tag: String::new(), operation },
                index: 0,
                answered_below: 0,
                window,
                weight: 1.0,
                is_finite: true,
                segments: vec![Segment { elements, bytes: 4 * elements, precision: Precision::Float32 }],
                opaque: OpaqueSize { bytes: opaque_bytes, total: opaque_bytes.into() },
                work: None,
                can_sum: false,
                step: Step(0),
                timeout_us: None,
                rows: Vec::new(),
            };
            chunk.check(WorkerId(0), Codecs::default()).is_ok()
        };
        assert_eq!([(256, 1 << 15, 0), (64, 1 << 17, 0), (64, 1, 1 << 19)].map(is_accepted), [true; 3]);
        assert_eq!([(257, 1, 0), (65, 1 << 17, 0), (65, 1, 1 << 19)].map(is_accepted), [false; 3]);
    }
}
