//! Omits the slices that a worker has declared as constants from the replies to its pulls.

use windlass_common::codec::Patch;
use windlass_common::wire::{Codec, Constants, Pull};
use windlass_ps_core::shard::Reply;

/// The constants of one shard stream. Both ends remove a slice when it is sent.
#[derive(Debug)]
pub(super) struct StreamConstants {
    constants: Constants,
    /// Whether no pull has been answered since the declaration.
    is_new: bool,
}

impl StreamConstants {
    pub(super) fn new(constants: Constants) -> Self {
        Self { constants, is_new: true }
    }

    /// Narrows the reply to a pull of all slices to those that the worker lacks.
    pub(super) fn narrow(&mut self, reply: &mut Reply, codec: Codec) {
        let Reply::Parameters { snapshot, have, slices, .. } = reply else { return };
        if !slices.is_empty() {
            return;
        }
        if std::mem::take(&mut self.is_new) {
            // The worker's buffer has changed since its last pull.
            *have = None;
        }
        if self.constants.count() == 0 {
            return;
        }
        // A constant that has matched the reference so far is a valid base for the next patches.
        let sends_patches = Patch::for_codec(codec).is_some();
        let pulled = if sends_patches { snapshot.clone().as_pulled() } else { snapshot.clone() };
        for (part, values) in pulled.changed_since(None, &[]) {
            if self.constants.matches(part.slice, &values) {
                continue;
            }
            slices.push(part.slice);
            if self.constants.remove(part.slice) && !sends_patches {
                // The worker has no earlier encoding of this slice from which to fill gaps.
                *have = None;
            }
        }
        if slices.is_empty() {
            slices.push(Pull::NO_SLICE);
        }
    }
}
