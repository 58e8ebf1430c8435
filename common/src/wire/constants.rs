//! Identifies the slices that a worker already has, such as those of a frozen base model.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use bytemuck::cast_slice;
use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The slices that a shard need not send while they have certain contents.
///
/// Unlike a version, a digest of the contents stays valid across publications, rollbacks and servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Constants {
    /// Each slice's index in the placement with its digest, in ascending order.
    digests: Vec<(u32, u64)>,
}

impl Constants {
    /// Describes these slices, given their indices in the placement and their parameters.
    pub fn of<'a>(slices: impl Iterator<Item = (u32, &'a [f32])>) -> Self {
        let mut digests = Vec::from_iter(slices.map(|(slice, values)| (slice, digest(cast_slice(values)))));
        digests.sort_unstable();
        Self { digests }
    }

    /// The number of slices.
    pub fn count(&self) -> usize {
        self.digests.len()
    }

    /// Whether the slice is one of the constants.
    pub fn contains(&self, slice: u32) -> bool {
        self.position(slice).is_some()
    }

    /// Whether the slice is a constant that is bitwise identical to `values`.
    pub fn matches(&self, slice: u32, values: &[f32]) -> bool {
        self.position(slice).is_some_and(|at| self.digests[at].1 == digest(cast_slice(values)))
    }

    /// Removes a slice, and returns whether it was a constant.
    pub fn remove(&mut self, slice: u32) -> bool {
        self.position(slice).map(|at| self.digests.remove(at)).is_some()
    }

    fn position(&self, slice: u32) -> Option<usize> {
        self.digests.binary_search_by_key(&slice, |&(slice, _)| slice).ok()
    }
}

/// The hash by which constants are recognized. It is not cryptographic.
pub fn digest(bytes: &[u8]) -> u64 {
    xxh3_64(bytes)
}
