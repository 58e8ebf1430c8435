//! Expands secrets into the masks that hide an update.

use aes::Block;
use aes::cipher::StreamCipherCore;

use crate::error::Error;
use crate::fixed_point::Word;
use crate::secrets::{Keystream, PublicKey, Purpose, Secret};
use crate::terms::Terms;

/// A block stays in the L1 cache while all masks are applied to it.
pub(crate) const BLOCK_WORDS: usize = 1024;

/// A pseudorandom vector with a sign.
pub(crate) struct Mask {
    /// Boxed, so that moving a mask leaves no copy of its key behind.
    keystream: Box<Keystream>,
    negative: bool,
}

impl Mask {
    /// Returns the mask of a site's seed. It still hides an upload that arrives after the site's key was revealed.
    pub(crate) fn own(terms: &Terms, site: u32, seed: &Secret) -> Self {
        let key = seed.derive(terms, Purpose::OwnMask, [site, site]);
        Self { keystream: Box::new(key.keystream()), negative: false }
    }

    /// Returns the mask of `site` that cancels the corresponding mask of `peer`.
    pub(crate) fn pairwise(
        terms: &Terms,
        site: u32,
        private: &Secret,
        peer: u32,
        public: PublicKey,
    ) -> Result<Self, Error> {
        let pair = [site.min(peer), site.max(peer)];
        let key = private.agree(peer, public)?.derive(terms, Purpose::PairwiseMask, pair);
        Ok(Self { keystream: Box::new(key.keystream()), negative: site < peer })
    }

    pub(crate) fn negated(self) -> Self {
        Self { negative: !self.negative, ..self }
    }
}

/// Adds the next blocks of each mask to `words`. Only the last block of a vector may be short.
pub(crate) fn apply(terms: &Terms, masks: &mut [Mask], words: &mut [Word]) {
    let mut buffer = [[Word::default(); 2]; BLOCK_WORDS / 2];
    for block in words.chunks_mut(BLOCK_WORDS) {
        let pairs = &mut buffer[..block.len().div_ceil(2)];
        for mask in &mut *masks {
            mask.keystream
                .write_keystream_blocks(Block::cast_slice_from_core_mut(bytemuck::cast_slice_mut(pairs)));
            let buffer = &pairs.as_flattened()[..block.len()];
            if mask.negative {
                terms.width.subtract(block, buffer);
            } else {
                terms.width.add(block, buffer);
            }
        }
    }
}
