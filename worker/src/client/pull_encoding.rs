//! Detects how the parameters in a pull reply are encoded, and applies patches to cached parameters.

use windlass_common::codec::{CodecError, Patch};
use windlass_common::ids::Version;
use windlass_common::wire::{Codec, PayloadSlice, PullReply};

/// The encoding of the slices in a pull reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PullEncoding {
    /// The complete parameters of each slice, encoded with this codec.
    Full(Codec),
    /// The given number of patches to the cached parameters, one for each version since the cached one.
    Patches(Patch, u64),
}

impl PullEncoding {
    /// Determines the encoding of a reply to a pull for `requested` slices, which the worker has cached at
    /// `cached_version`.
    ///
    /// # Errors
    /// If the reply has the wrong number of slices or the wrong payload length.
    pub(crate) fn detect(
        values: &PullReply,
        requested: usize,
        cached_version: Option<Version>,
    ) -> Result<Self, String> {
        let mut encoding = Self::Full(values.codec);
        if let Some(patch) = Patch::for_codec(values.codec) {
            let version_lag =
                cached_version.and_then(|cached_version| values.version.0.checked_sub(cached_version.0));
            let found = values.parts.len();
            // The reply must contain all slices, or none if the version is unchanged. Otherwise, the omitted
            // slices would be at a different version than the rest.
            if found != requested && (found > 0 || version_lag != Some(0)) {
                return Err(format!("{found} slices, but {requested} were requested"));
            }
            let (whole, _) = PayloadSlice::payload_bytes(&values.parts, Codec::F32);
            encoding = match version_lag.filter(|_| values.payload_bytes < whole) {
                Some(version_lag) => Self::Patches(patch, version_lag),
                None => Self::Full(Codec::F32),
            };
        }
        let bytes = values.parts.iter().map(|part| encoding.bytes(part)).fold(0, u64::saturating_add);
        match bytes == values.payload_bytes {
            true => Ok(encoding),
            false => Err(format!("a payload of {} bytes for {bytes} bytes of slices", values.payload_bytes)),
        }
    }

    /// The encoding of one slice in a reply with this encoding.
    pub(crate) fn of(self, part: &PayloadSlice) -> Self {
        match self {
            Self::Full(codec) => Self::Full(part.codec(codec)),
            Self::Patches(patch, count) => Self::Patches(part.patch(patch), count),
        }
    }

    /// The encoded size of a slice in bytes.
    fn bytes(self, part: &PayloadSlice) -> u64 {
        match self.of(part) {
            Self::Full(codec) => codec.payload_bytes([part.elements]).0,
            Self::Patches(patch, count) => patch.bytes(part.elements).saturating_mul(count),
        }
    }

    /// The encoded size in bytes of a slice from a reply that [`detect`](Self::detect) has validated.
    ///
    /// # Panics
    /// If the size does not fit in `usize`.
    pub(crate) fn part_bytes(self, part: &PayloadSlice) -> usize {
        usize::try_from(self.bytes(part)).expect("an encoded slice is no larger than its parameters")
    }
}

/// Checks that `bytes` is a sequence of valid patches for a slice with `values` elements.
///
/// # Errors
/// The error of the first invalid patch.
pub(crate) fn check_patches(patch: Patch, bytes: &[u8], values: usize) -> Result<(), CodecError> {
    split_patches(patch, bytes, values).try_for_each(|bytes| patch.check(bytes, values))
}

/// Applies a sequence of patches to a slice, in order.
///
/// # Panics
/// If the patches would not pass [`check_patches`].
pub(crate) fn apply_patches(patch: Patch, bytes: &[u8], slice: &mut [f32]) {
    for bytes in split_patches(patch, bytes, slice.len()) {
        patch.apply(bytes, slice).expect("patches are validated on receipt");
    }
}

fn split_patches(patch: Patch, bytes: &[u8], values: usize) -> impl Iterator<Item = &[u8]> {
    bytes.chunks(usize::try_from(patch.bytes(values as u64)).unwrap_or(usize::MAX).max(1))
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Examples, Step};

    use super::*;

    /// Builds a reply with up to two slices, of 64 and 10 elements. One version's patches for both take 10
    /// bytes.
    fn values(codec: &str, version: u64, parts: usize, payload_bytes: u64) -> PullReply {
        let parts = [PayloadSlice::new(3, 64), PayloadSlice::new(5, 10)][..parts].to_vec();
        let (step, version, codec) = (Step(9), Version(version), codec.parse().unwrap());
        let (examples, clients, held_us) = (Examples(0), Vec::new(), 0);
        PullReply {
            step,
            version,
            examples,
            pushes: 0,
            updated_at_us: 0,
            held_us,
            clients,
            codec,
            parts,
            payload_bytes,
        }
    }

    #[test]
    fn payload_length_distinguishes_patches_from_parameters() {
        let codec = "topk:2%".parse().unwrap();
        let patch = Patch::for_codec(codec).unwrap();
        let of = |version, parts, bytes, cached_version: Option<u64>| {
            PullEncoding::detect(&values("topk:2%", version, parts, bytes), 2, cached_version.map(Version))
        };
        for cached_version in [None, Some(0), Some(6), Some(7), Some(8)] {
            assert_eq!(
                of(7, 2, 4 * 74, cached_version),
                Ok(PullEncoding::Full(Codec::F32)),
                "{cached_version:?}"
            );
        }
        assert_eq!(of(7, 2, 10, Some(6)), Ok(PullEncoding::Patches(patch, 1)));
        assert_eq!(of(7, 2, 30, Some(4)), Ok(PullEncoding::Patches(patch, 3)));
        assert_eq!(of(7, 0, 0, Some(7)), Ok(PullEncoding::Full(Codec::F32)));
        // The invalid replies have too few or too many patches, patches without a usable cached version, or
        // missing slices.
        for (version, parts, bytes, cached_version) in [
            (7, 2, 10, Some(5)),
            (7, 2, 20, Some(6)),
            (7, 2, 10, None),
            (7, 2, 10, Some(8)),
            (7, 2, 0, Some(6)),
            (7, 2, 300, Some(0)),
            (7, 1, 5, Some(6)),
            (7, 1, 256, Some(6)),
            (7, 0, 0, Some(6)),
            (7, 0, 0, None),
        ] {
            assert!(
                of(version, parts, bytes, cached_version).is_err(),
                "{version} {parts} {bytes} {cached_version:?}"
            );
        }
        assert_eq!(
            PullEncoding::detect(&values("bf16", 7, 1, 128), 2, Some(Version(6))),
            Ok(PullEncoding::Full(Codec::Bf16))
        );
        assert!(PullEncoding::detect(&values("bf16", 7, 1, 129), 2, None).is_err());
    }

    #[test]
    fn patches_are_applied_in_order() {
        let patch = Patch::for_codec("topk:2%".parse().unwrap()).unwrap();
        let (mut reference, mut bytes) = (vec![0.0; 74], Vec::new());
        for version in 1..4 {
            let values: Vec<f32> = (0..74).map(|i| if i % 64 == 3 { version as f32 } else { 0.0 }).collect();
            patch.write(&values, &mut reference, &mut bytes);
        }
        let mut slice = vec![0.0; 74];
        assert_eq!(check_patches(patch, &bytes, 74), Ok(()));
        assert!(check_patches(patch, &bytes[1..], 74).is_err());
        apply_patches(patch, &bytes, &mut slice);
        assert_eq!((slice[3], slice[67]), (3.0, 3.0));
        assert_eq!(slice, reference);
    }
}
