//! What the sites and the server must agree on before a sum.

use ring::digest;

use crate::error::Error;
use crate::fixed_point::{CHECK_ELEMENTS, Width, Word};

/// The fewest sites in a sum. With two, each could subtract its own update to get the other's.
pub const SITES_MIN: usize = 3;
/// The most sites in a cohort. Each needs a nonzero element of GF(256) for its shares.
pub const SITES_MAX: usize = 255;

/// Returns the number of sites that each step needs.
///
/// It is a majority, so two disjoint groups can never reveal both the seed and the mask key of one site.
pub fn threshold(cohort: usize, quorum: usize) -> usize {
    SITES_MIN.max(quorum).max(cohort / 2 + 1)
}

/// The settings of one sum. Every derived key depends on them, so parties that disagree get an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    pub(crate) digest: [u8; 32],
    pub(crate) cohort: usize,
    pub(crate) elements: usize,
    pub(crate) width: Width,
    threshold: usize,
}

impl Terms {
    /// Describes a sum over `cohort` sites, whose vectors have `elements` elements each.
    ///
    /// # Errors
    /// The cohort is smaller than its [`threshold`], or larger than [`SITES_MAX`].
    pub fn new(run: &[u8], round: u64, cohort: usize, quorum: usize, elements: usize) -> Result<Self, Error> {
        if cohort > SITES_MAX {
            return Err(Error::TooMany(SITES_MAX));
        }
        let threshold = threshold(cohort, quorum);
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(b"windlass secure sum 1");
        for number in [round, cohort as u64, threshold as u64, elements as u64] {
            hash.update(&number.to_le_bytes());
        }
        hash.update(run);
        let digest = hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
        let terms = Self { digest, cohort, elements, width: Width::Update, threshold };
        terms.check_count(cohort)?;
        Ok(terms)
    }

    /// Like [`Self::new`], for the sum of statistics with this index.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn for_statistics(
        index: usize,
        cohort: usize,
        quorum: usize,
        elements: usize,
    ) -> Result<Self, Error> {
        Ok(Self {
            width: Width::Statistic,
            ..Self::new(b"statistics", index as u64, cohort, quorum, elements)?
        })
    }

    /// Returns the number of sites that each step needs.
    pub fn threshold(&self) -> usize {
        self.threshold
    }

    /// Returns the exact length of an upload.
    pub fn upload_bytes(&self) -> usize {
        self.words() * size_of::<Word>()
    }

    pub(crate) fn words(&self) -> usize {
        (self.elements + CHECK_ELEMENTS) * self.width.words()
    }

    /// Checks the number of sites that completed a step.
    pub(crate) fn check_count(&self, found: usize) -> Result<(), Error> {
        if found < self.threshold {
            return Err(Error::TooFew { found, needed: self.threshold });
        }
        if found > self.cohort {
            return Err(Error::TooMany(self.cohort));
        }
        Ok(())
    }
}
