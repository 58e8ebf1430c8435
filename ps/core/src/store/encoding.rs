//! Keeps a slice's values as they are encoded for workers: encoded once for all who ask, in recycled memory.

use std::iter::once;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use windlass_common::codec::{Codec, FixedWidthLayout};
use windlass_common::ids::Version;
use windlass_common::kernels::runs::long_runs;
use windlass_common::optimizer::UnchangedMask;
use windlass_common::placement::BLOCK;
use windlass_common::recycler::Recycler;

use super::{SPARE_BUFFERS_MAX, SharedSlice};

/// After a version that was asked for, this many versions are expected to be asked for, too. A version may be
/// overtaken by the next one before anybody has come to ask.
const EAGER_ENCODE_VERSIONS: u8 = 2;

/// The encoded values of a slice, and for how long they have not changed.
#[derive(Clone, Debug, Default)]
pub struct SliceEncoding {
    /// The encoded bytes; empty in f32, where the values are sent as they are.
    pub bytes: Vec<u8>,
    /// The version of the values, if it is known.
    version: Option<Version>,
    /// The age of each block of 64 values, if it is known.
    block_ages: Vec<BlockAge>,
}

/// Fewest unchanged blocks in a row whose bytes are left as they are. To begin anew after fewer takes longer
/// than to encode them.
const SKIPPED_BLOCKS_MIN: usize = 8;

/// For how many versions a block has not changed; 255 is that many or more.
pub(super) type BlockAge = u8;

impl SliceEncoding {
    /// Finds the runs of at least `least` bytes, of `len`, that have not changed since the version `have`, in
    /// order.
    fn unchanged_ranges(
        &self,
        cached_version: Version,
        codec: Codec,
        (len, bytes_min): (usize, usize),
    ) -> impl Iterator<Item = Range<usize>> {
        let block_len = BLOCK as usize;
        let behind = self.version.and_then(|version| versions_between(cached_version, version));
        // If `have` is older than ages can count, nothing is known of what has changed since.
        let (behind, ages) = behind.map_or((0, &[][..]), |behind| (behind, &self.block_ages));
        let FixedWidthLayout { header_bytes, element_bytes } =
            codec.pieces(ages.len() * block_len).expect("each value has bytes of its own");
        // The last block may have fewer values.
        let byte_offset = move |block: usize| (header_bytes + block * block_len * element_bytes).min(len);
        let runs = long_runs(ages.len(), bytes_min.div_ceil(block_len * element_bytes), move |block| {
            ages[block] >= behind
        });
        runs.map(move |blocks| byte_offset(blocks.start)..byte_offset(blocks.end))
            .filter(move |unchanged| unchanged.len() >= bytes_min)
    }
}

/// The number of versions from one to a later one, if ages reach as far.
fn versions_between(earlier: Version, later: Version) -> Option<BlockAge> {
    BlockAge::try_from(later.0.saturating_sub(earlier.0)).ok()
}

/// The encoded values of one version, once there are any, and the memory for them until then.
#[derive(Debug, Default)]
pub(super) struct EncodingCache {
    /// All workers of a run are sent the same codec.
    encoding: OnceLock<(Codec, Arc<SliceEncoding>)>,
    spare_buffer: Mutex<Option<Arc<SliceEncoding>>>,
    is_requested: AtomicBool,
}

/// Values in the form in which they are sent.
#[derive(Clone, Debug)]
pub enum WireSlice {
    /// In f32: the bytes of the values themselves.
    Raw(SharedSlice, Option<Arc<SliceEncoding>>),
    /// In any other codec.
    Encoded(Arc<SliceEncoding>),
}

impl WireSlice {
    /// Finds the runs of at least `least` bytes that have not changed since the version `have`, in order, as
    /// far as that is known.
    ///
    /// # Panics
    /// If the values are not in this codec.
    pub fn unchanged_ranges(
        &self,
        cached_version: Version,
        codec: Codec,
        bytes_min: usize,
    ) -> impl Iterator<Item = Range<usize>> {
        let (encoding, len) = match self {
            Self::Raw(values, encoding) => (encoding.as_ref(), size_of_val(&values[..])),
            Self::Encoded(encoding) => (Some(encoding), encoding.bytes.len()),
        };
        encoding
            .into_iter()
            .flat_map(move |encoding| encoding.unchanged_ranges(cached_version, codec, (len, bytes_min)))
    }
}

impl EncodingCache {
    /// These values in the form in which they are sent. They are encoded now if nobody has asked before. In
    /// f32 nothing is copied.
    pub(super) fn wire_slice(&self, values: &SharedSlice, codec: Codec) -> WireSlice {
        self.is_requested.store(true, Ordering::Relaxed);
        if codec == Codec::F32 {
            // An observer is sent f32, whatever the codec of workers is.
            let cached = self.encoding.get().filter(|(cached, _)| *cached == codec);
            return WireSlice::Raw(Arc::clone(values), cached.map(|(_, encoding)| Arc::clone(encoding)));
        }
        WireSlice::Encoded(Arc::clone(self.get_or_encode(codec, |bytes| codec.encode_alone(values, bytes))))
    }

    /// Whether the values have been encoded.
    #[cfg(test)]
    pub(super) fn is_encoded(&self) -> bool {
        self.encoding.get().is_some()
    }

    /// The bytes in this codec. If nobody has asked before, `encode` writes them over those of an earlier
    /// version.
    ///
    /// # Panics
    /// If the values have been encoded in another codec.
    fn get_or_encode(&self, codec: Codec, encode: impl FnOnce(&mut Vec<u8>)) -> &Arc<SliceEncoding> {
        let (cached_codec, encoding) = self.encoding.get_or_init(|| {
            let memory = self.spare_buffer.lock().unwrap_or_else(PoisonError::into_inner).take();
            let mut encoding = memory.unwrap_or_default();
            let exclusive = Arc::get_mut(&mut encoding).expect("memory for bytes has no readers");
            encode(&mut exclusive.bytes);
            exclusive.version = None;
            exclusive.block_ages.clear();
            (codec, encoding)
        });
        assert_eq!(*cached_codec, codec, "the workers of a run are sent values in one codec");
        encoding
    }

    /// Sets the encoded values of this version, with the age of each block, so that nobody has to encode them
    /// any more.
    pub(super) fn set(
        &self,
        codec: Codec,
        mut encoding: Arc<SliceEncoding>,
        (version, ages): (Version, &[BlockAge]),
    ) {
        let exclusive = Arc::get_mut(&mut encoding).expect("memory for bytes has no readers");
        exclusive.version = Some(version);
        exclusive.block_ages.clear();
        exclusive.block_ages.extend_from_slice(ages);
        self.encoding.set((codec, encoding)).expect("the values of a version are written once");
    }
}

/// Takes the memory that `written` keeps, and makes it as long as the encoded values of a slice are. Nobody
/// else may have `written`.
pub(super) fn take_buffer(cache: &mut Arc<EncodingCache>, codec: Codec, len: usize) -> Arc<SliceEncoding> {
    let exclusive = Arc::get_mut(cache).expect("nobody has been shown what is as new");
    let memory = exclusive.spare_buffer.get_mut().unwrap_or_else(PoisonError::into_inner).take();
    let mut encoding = memory.unwrap_or_default();
    let needed = match codec {
        Codec::F32 => 0,
        _ => codec.fixed_bytes(len as u64).expect("values are written by themselves"),
    };
    let needed = usize::try_from(needed).expect("an encoded slice is in memory");
    Arc::get_mut(&mut encoding).expect("memory for bytes has no readers").bytes.resize(needed, 0);
    encoding
}

/// Encodes values piece by piece as they are made.
#[derive(Debug)]
pub(super) struct SliceEncoder<'a> {
    codec: Codec,
    len: usize,
    bytes: &'a mut [u8],
    /// The age of each block of 64 values.
    ages: &'a mut [BlockAge],
    /// What is added to the age of a block that does not change: 1, or 0 if the ages in the version before
    /// are not known.
    age_increment: BlockAge,
    /// Blocks unchanged for at least this many versions are already encoded in this buffer; `None` if no
    /// block is.
    buffer_age: Option<BlockAge>,
}

impl<'a> SliceEncoder<'a> {
    /// Prepares a slice of `len` values for this version. `ages` are those of the version before, or empty if
    /// they are not known.
    pub(super) fn new(
        (version, codec, len): (Version, Codec, usize),
        encoding: &'a mut Arc<SliceEncoding>,
        ages: &'a mut Vec<BlockAge>,
    ) -> Self {
        let encoding = Arc::get_mut(encoding).expect("memory for bytes has no readers");
        let buffer_age = encoding.version.take().and_then(|earlier| versions_between(earlier, version));
        let age_increment = BlockAge::from(!ages.is_empty());
        ages.resize(len.div_ceil(BLOCK as usize), 0);
        Self { codec, len, bytes: &mut encoding.bytes, ages, age_increment, buffer_age }
    }

    /// Encodes the values from `at` on. `same` has a bit for each block that has not changed.
    pub(super) fn write(&mut self, at: usize, values: &[f32], unchanged: UnchangedMask) {
        let block_len = BLOCK as usize;
        let ages = &mut self.ages[at / block_len..(at + values.len()).div_ceil(block_len)];
        // There is no branch here: which blocks have changed follows no pattern that a processor could learn.
        for (i, age) in (0..).zip(&mut *ages) {
            *age = if unchanged >> i & 1 == 0 { 0 } else { age.saturating_add(self.age_increment) };
        }
        if self.codec == Codec::F32 {
            return;
        }
        let is_encoded = |block: usize| self.buffer_age.is_some_and(|buffer_age| ages[block] >= buffer_age);
        // The last block may have fewer values.
        let element_offset = |block: usize| values.len().min(block * block_len);
        let (mut from, end) = (0, ages.len());
        for skipped in long_runs(end, SKIPPED_BLOCKS_MIN, is_encoded).chain(once(end..end)) {
            let changed = &values[element_offset(from)..element_offset(skipped.start)];
            if !changed.is_empty() {
                self.codec.encode_piece(changed, at + element_offset(from), self.len, self.bytes);
            }
            from = skipped.end;
        }
    }

    /// Encodes all values, without knowing which of them have changed.
    pub(super) fn write_all(&mut self, values: &[f32]) {
        let chunk_len = BLOCK as usize * UnchangedMask::BITS as usize;
        for (i, values) in values.chunks(chunk_len).enumerate() {
            self.write(i * chunk_len, values, 0);
        }
    }
}

/// The buffers of earlier versions of a slice, some of which may still be read.
#[derive(Debug, Default)]
pub(super) struct EncodingBufferPool {
    buffers: Recycler<SliceEncoding>,
    /// The number of versions that are still expected to be asked for.
    eager_versions_left: u8,
}

impl EncodingBufferPool {
    /// Whether anybody is expected to ask for the next version.
    pub(super) fn expects_pull(&self) -> bool {
        self.eager_versions_left > 0
    }

    /// Empties `written` for the next values. Its readers keep what they have.
    pub(super) fn recycle(&mut self, cache: &mut Arc<EncodingCache>) {
        let is_requested = cache.is_requested.load(Ordering::Relaxed);
        self.eager_versions_left =
            if is_requested { EAGER_ENCODE_VERSIONS } else { self.eager_versions_left.saturating_sub(1) };
        if let Some((_, encoding)) = cache.encoding.get() {
            self.buffers.recycle(Arc::clone(encoding));
        }
        if Arc::get_mut(cache).is_none() {
            // Something keeps the version.
            *cache = Arc::default();
        }
        let exclusive = Arc::get_mut(cache).expect("nobody else has it any more");
        *exclusive.is_requested.get_mut() = false;
        // If nothing keeps the version, its buffer can be used again from here on.
        drop(exclusive.encoding.take());
        let memory = exclusive.spare_buffer.get_mut().unwrap_or_else(PoisonError::into_inner);
        if memory.is_none() {
            *memory = self.buffers.take();
        }
        self.buffers.trim_free(SPARE_BUFFERS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_reused_once_it_has_no_readers() {
        let (mut earlier, mut written) = (EncodingBufferPool::default(), Arc::new(EncodingCache::default()));
        let write = |written: &Arc<EncodingCache>, byte: u8| -> Arc<SliceEncoding> {
            Arc::clone(written.get_or_encode(Codec::Bf16, |bytes| {
                bytes.clear();
                bytes.extend_from_slice(&[byte; 100]);
            }))
        };
        let first = write(&written, 1);
        assert!(Arc::ptr_eq(&first, &write(&written, 9)), "written once");
        let place = first.bytes.as_ptr();
        earlier.recycle(&mut written);
        let second = write(&written, 2);
        assert_eq!((first.bytes[0], second.bytes[0]), (1, 2));
        assert_ne!(second.bytes.as_ptr(), place, "the first is still read");
        drop(first);
        earlier.recycle(&mut written);
        let third = write(&written, 3);
        assert_eq!((third.bytes.as_ptr(), third.bytes.len(), second.bytes[0]), (place, 100, 2));
        // A version that is kept elsewhere keeps its encoded values.
        let kept = Arc::clone(&written);
        earlier.recycle(&mut written);
        assert_eq!(kept.get_or_encode(Codec::Bf16, |_| unreachable!()).bytes[0], 3);
        assert_eq!(write(&written, 4).bytes[0], 4);
    }

    #[test]
    fn eager_encoding_stops_after_two_unrequested_versions() {
        let (mut earlier, mut written) = (EncodingBufferPool::default(), Arc::new(EncodingCache::default()));
        let values = Arc::new(vec![1.5]);
        let mut is_expected = |asked: bool| {
            if asked {
                written.wire_slice(&values, Codec::Bf16);
            }
            earlier.recycle(&mut written);
            earlier.expects_pull()
        };
        let asked = [false, true, false, false, true, true, false, true, false, false, false];
        let expected = [false, true, true, false, true, true, true, true, true, false, false];
        assert_eq!(asked.map(&mut is_expected), expected);
    }
}
