//! Caches the wire encoding of a slice's parameters, so that each version is encoded once for all workers.
//!
//! `EncodingCache` holds the `SliceEncoding` of one version. It is filled either by the first pull or, while
//! pulls are expected, eagerly by a `SliceEncoder` during the update. Eager encoding also tracks how long
//! each block has been unchanged, so that unchanged ranges need not be encoded or sent again.
//!
//! `EncodingBufferPool` recycles the buffers. A buffer is overwritten only when it has no readers left.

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

/// The number of versions that are encoded eagerly after a version was pulled. It is more than one because a
/// version may be superseded before any worker pulls it.
const EAGER_ENCODE_VERSIONS: u8 = 2;

/// The encoded parameters of a slice, and how long each block of them has been unchanged.
#[derive(Clone, Debug, Default)]
pub struct SliceEncoding {
    /// The encoded bytes. Empty for f32, where the parameters are sent as they are.
    pub bytes: Vec<u8>,
    /// The version of the encoded parameters, if known.
    version: Option<Version>,
    /// The age of each block of 64 elements. Empty if the ages are unknown.
    block_ages: Vec<BlockAge>,
}

/// The minimum number of consecutive unchanged blocks that the encoder skips. For fewer blocks, restarting
/// the encoder takes longer than encoding them.
const SKIPPED_BLOCKS_MIN: usize = 8;

/// The number of versions for which a block has been unchanged. Saturates at 255.
pub(super) type BlockAge = u8;

impl SliceEncoding {
    /// Returns, in order, the ranges of at least `bytes_min` bytes that are unchanged since `cached_version`.
    /// `len` is the size of the slice's payload in bytes.
    fn unchanged_ranges(
        &self,
        cached_version: Version,
        codec: Codec,
        (len, bytes_min): (usize, usize),
    ) -> impl Iterator<Item = Range<usize>> {
        let block_len = BLOCK as usize;
        let behind = self.version.and_then(|version| versions_between(cached_version, version));
        // If `cached_version` is older than a `BlockAge` can count, any block may have changed since.
        let (behind, ages) = behind.map_or((0, &[][..]), |behind| (behind, &self.block_ages));
        let FixedWidthLayout { header_bytes, element_bytes } =
            codec.pieces(ages.len() * block_len).expect("the codec has a fixed width per element");
        // The last block may be shorter.
        let byte_offset = move |block: usize| (header_bytes + block * block_len * element_bytes).min(len);
        let runs = long_runs(ages.len(), bytes_min.div_ceil(block_len * element_bytes), move |block| {
            ages[block] >= behind
        });
        runs.map(move |blocks| byte_offset(blocks.start)..byte_offset(blocks.end))
            .filter(move |unchanged| unchanged.len() >= bytes_min)
    }
}

/// Returns the number of versions from `earlier` to `later`, if it fits in a `BlockAge`.
fn versions_between(earlier: Version, later: Version) -> Option<BlockAge> {
    BlockAge::try_from(later.0.saturating_sub(earlier.0)).ok()
}

/// Caches the encoding of one version of a slice. Until the version is encoded, it holds a spare buffer to
/// encode into.
#[derive(Debug, Default)]
pub(super) struct EncodingCache {
    /// The encoding and its codec. One entry is enough, because all workers of a run pull with the same
    /// codec.
    encoding: OnceLock<(Codec, Arc<SliceEncoding>)>,
    spare_buffer: Mutex<Option<Arc<SliceEncoding>>>,
    /// Whether this version has been pulled, in which case the next ones are encoded eagerly.
    is_requested: AtomicBool,
}

/// A slice's parameters in wire format.
#[derive(Clone, Debug)]
pub enum WireSlice {
    /// The f32 parameters, sent as they are, with their block ages if known.
    Raw(SharedSlice, Option<Arc<SliceEncoding>>),
    /// The parameters encoded with any codec other than f32.
    Encoded(Arc<SliceEncoding>),
}

impl WireSlice {
    /// Returns, in order, the ranges of at least `bytes_min` bytes that are known to be unchanged since
    /// `cached_version`.
    ///
    /// # Panics
    /// If the parameters are not encoded with `codec`.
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
    /// Returns `values` in wire format, encoding them first if they are not cached yet. For f32, nothing is
    /// copied.
    pub(super) fn wire_slice(&self, values: &SharedSlice, codec: Codec) -> WireSlice {
        self.is_requested.store(true, Ordering::Relaxed);
        if codec == Codec::F32 {
            // Observers receive f32 regardless of the workers' codec, so the cached codec may differ.
            let cached = self.encoding.get().filter(|(cached, _)| *cached == codec);
            return WireSlice::Raw(Arc::clone(values), cached.map(|(_, encoding)| Arc::clone(encoding)));
        }
        WireSlice::Encoded(Arc::clone(self.get_or_encode(codec, |bytes| codec.encode_alone(values, bytes))))
    }

    /// Returns whether the parameters have been encoded.
    #[cfg(test)]
    pub(super) fn is_encoded(&self) -> bool {
        self.encoding.get().is_some()
    }

    /// Returns the cached encoding. If there is none yet, `encode` writes it into a buffer that may still
    /// hold an earlier version.
    ///
    /// # Panics
    /// If the parameters were already encoded with another codec.
    fn get_or_encode(&self, codec: Codec, encode: impl FnOnce(&mut Vec<u8>)) -> &Arc<SliceEncoding> {
        let (cached_codec, encoding) = self.encoding.get_or_init(|| {
            let memory = self.spare_buffer.lock().unwrap_or_else(PoisonError::into_inner).take();
            let mut encoding = memory.unwrap_or_default();
            let exclusive = Arc::get_mut(&mut encoding).expect("the encoding buffer is not shared");
            encode(&mut exclusive.bytes);
            exclusive.version = None;
            exclusive.block_ages.clear();
            (codec, encoding)
        });
        assert_eq!(*cached_codec, codec, "all workers of a run pull with the same codec");
        encoding
    }

    /// Stores an eagerly computed encoding with its version and block ages, so that pulls do not have to
    /// encode.
    pub(super) fn set(
        &self,
        codec: Codec,
        mut encoding: Arc<SliceEncoding>,
        (version, ages): (Version, &[BlockAge]),
    ) {
        let exclusive = Arc::get_mut(&mut encoding).expect("the encoding buffer is not shared");
        exclusive.version = Some(version);
        exclusive.block_ages.clear();
        exclusive.block_ages.extend_from_slice(ages);
        self.encoding.set((codec, encoding)).expect("each version is encoded only once");
    }
}

/// Takes the spare buffer of `cache` and resizes it to hold `len` encoded elements. `cache` must not be
/// shared.
pub(super) fn take_buffer(cache: &mut Arc<EncodingCache>, codec: Codec, len: usize) -> Arc<SliceEncoding> {
    let exclusive = Arc::get_mut(cache).expect("a newly reset cache is not shared");
    let memory = exclusive.spare_buffer.get_mut().unwrap_or_else(PoisonError::into_inner).take();
    let mut encoding = memory.unwrap_or_default();
    let needed = match codec {
        Codec::F32 => 0,
        _ => codec.fixed_bytes(len as u64).expect("the pull codec has a fixed encoded size"),
    };
    let needed = usize::try_from(needed).expect("an encoded slice fits in memory");
    Arc::get_mut(&mut encoding).expect("the encoding buffer is not shared").bytes.resize(needed, 0);
    encoding
}

/// Encodes a slice's parameters piece by piece while an update computes them.
#[derive(Debug)]
pub(super) struct SliceEncoder<'a> {
    codec: Codec,
    /// The number of elements in the whole slice.
    len: usize,
    /// The output buffer, which may still hold the encoding of an earlier version.
    bytes: &'a mut [u8],
    /// The age of each block of 64 elements.
    ages: &'a mut [BlockAge],
    /// The amount added to the age of an unchanged block: 1, or 0 if the previous version's ages are unknown.
    age_increment: BlockAge,
    /// Blocks unchanged for at least this many versions are already encoded in this buffer; `None` if no
    /// block is.
    buffer_age: Option<BlockAge>,
}

impl<'a> SliceEncoder<'a> {
    /// Creates an encoder for one version of a slice with `len` elements. `ages` holds the previous version's
    /// block ages, or is empty if they are unknown.
    pub(super) fn new(
        (version, codec, len): (Version, Codec, usize),
        encoding: &'a mut Arc<SliceEncoding>,
        ages: &'a mut Vec<BlockAge>,
    ) -> Self {
        let encoding = Arc::get_mut(encoding).expect("the encoding buffer is not shared");
        let buffer_age = encoding.version.take().and_then(|earlier| versions_between(earlier, version));
        let age_increment = BlockAge::from(!ages.is_empty());
        ages.resize(len.div_ceil(BLOCK as usize), 0);
        Self { codec, len, bytes: &mut encoding.bytes, ages, age_increment, buffer_age }
    }

    /// Encodes `values`, which start at element `at` of the slice. `unchanged` has a bit set for each
    /// unchanged block.
    pub(super) fn write(&mut self, at: usize, values: &[f32], unchanged: UnchangedMask) {
        let block_len = BLOCK as usize;
        let ages = &mut self.ages[at / block_len..(at + values.len()).div_ceil(block_len)];
        // This loop is meant to be branchless, because the CPU cannot predict which blocks have changed.
        for (i, age) in (0..).zip(&mut *ages) {
            *age = if unchanged >> i & 1 == 0 { 0 } else { age.saturating_add(self.age_increment) };
        }
        if self.codec == Codec::F32 {
            return;
        }
        let is_encoded = |block: usize| self.buffer_age.is_some_and(|buffer_age| ages[block] >= buffer_age);
        // The last block may be shorter.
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

    /// Encodes the whole slice, treating every block as changed.
    pub(super) fn write_all(&mut self, values: &[f32]) {
        let chunk_len = BLOCK as usize * UnchangedMask::BITS as usize;
        for (i, values) in values.chunks(chunk_len).enumerate() {
            self.write(i * chunk_len, values, 0);
        }
    }
}

/// Recycles the encoding buffers of a slice's earlier versions, some of which may still have readers.
#[derive(Debug, Default)]
pub(super) struct EncodingBufferPool {
    buffers: Recycler<SliceEncoding>,
    /// The number of upcoming versions that are expected to be pulled, and so are encoded eagerly.
    eager_versions_left: u8,
}

impl EncodingBufferPool {
    /// Returns whether the next version is expected to be pulled.
    pub(super) fn expects_pull(&self) -> bool {
        self.eager_versions_left > 0
    }

    /// Resets `cache` for the next version. Existing readers keep the old encoding.
    pub(super) fn recycle(&mut self, cache: &mut Arc<EncodingCache>) {
        let is_requested = cache.is_requested.load(Ordering::Relaxed);
        self.eager_versions_left =
            if is_requested { EAGER_ENCODE_VERSIONS } else { self.eager_versions_left.saturating_sub(1) };
        if let Some((_, encoding)) = cache.encoding.get() {
            self.buffers.recycle(Arc::clone(encoding));
        }
        if Arc::get_mut(cache).is_none() {
            // A snapshot still refers to the old cache.
            *cache = Arc::default();
        }
        let exclusive = Arc::get_mut(cache).expect("the cache is no longer shared");
        *exclusive.is_requested.get_mut() = false;
        // Unless the old version still has readers, this makes its buffer reusable.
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
        assert_ne!(second.bytes.as_ptr(), place, "the first buffer still has a reader");
        drop(first);
        earlier.recycle(&mut written);
        let third = write(&written, 3);
        assert_eq!((third.bytes.as_ptr(), third.bytes.len(), second.bytes[0]), (place, 100, 2));
        // A version that is still referenced elsewhere retains its encoding.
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
