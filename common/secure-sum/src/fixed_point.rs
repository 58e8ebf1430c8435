//! Represents updates as integers modulo 2⁶⁴, in which masks cancel exactly.

use std::fmt;

use multiversion::multiversion;

use crate::error::Error;
use crate::wide::{self, Wide};

/// An integer modulo 2⁶⁴, in little-endian order, so that a slice of them is also its own wire format.
pub(crate) type Word = [u8; 8];

/// The number of zeros after each update. They sum to zero only if the masks cancel.
pub(crate) const CHECK_ELEMENTS: usize = 2;
const SCALE: f64 = (1_u64 << 32) as f64;
/// The weights add up to at most 1, so the magnitude of a sum stays below 2⁶³.
const BOUND: f32 = (1_u32 << 30) as f32;

/// The size of the integers in a sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Width {
    Update,
    Statistic,
}

impl Width {
    pub(crate) fn words(self) -> usize {
        match self {
            Self::Update => 1,
            Self::Statistic => wide::WORDS,
        }
    }

    pub(crate) fn add(self, words: &mut [Word], terms: &[Word]) {
        match self {
            Self::Update => add(words, terms),
            Self::Statistic => wide::add(words, Wide::read(terms)),
        }
    }

    pub(crate) fn subtract(self, words: &mut [Word], terms: &[Word]) {
        match self {
            Self::Update => subtract(words, terms),
            Self::Statistic => wide::add(words, Wide::read(terms).map(Wide::negated)),
        }
    }
}

/// Checks that an update can be summed. Clipping it instead would silently change the mean.
///
/// # Errors
/// An element is NaN, or has a magnitude of 2³⁰ or more.
pub fn check_range(update: &[f32]) -> Result<(), Error> {
    // Without an early exit, the loop is vectorized.
    let valid = update.iter().fold(true, |valid, element| valid & (element.abs() < BOUND));
    valid.then_some(()).ok_or(Error::OutOfRange)
}

/// The weighted sum of the survivors' updates. Each of them adds a rounding error of about 2⁻³³ at most.
pub struct Sum {
    sites: Vec<u32>,
    words: Vec<Word>,
}

impl Sum {
    pub(crate) fn new(sites: Vec<u32>, mut words: Vec<Word>, width: Width) -> Result<Self, Error> {
        if words.drain(words.len() - CHECK_ELEMENTS * width.words()..).any(|word| word != Word::default()) {
            return Err(Error::StillMasked);
        }
        Ok(Self { sites, words })
    }

    /// Returns the sites whose updates are in the sum, in ascending order.
    pub fn sites(&self) -> &[u32] {
        &self.sites
    }

    /// Returns the sum times `factor`. For the mean, that is the reciprocal of the survivors' total weight.
    pub fn scaled(&self, factor: f64) -> impl Iterator<Item = f64> {
        let unit = factor / SCALE;
        self.integers().map(move |integer| integer as f64 * unit)
    }

    /// Returns a sum whose terms were [for statistics](crate::Terms::for_statistics).
    pub fn statistics(&self) -> Vec<f64> {
        Wide::read(&self.words).map(Wide::to_f64).collect()
    }

    pub(crate) fn integers(&self) -> impl Iterator<Item = i64> {
        self.words.iter().copied().map(i64::from_le_bytes)
    }
}

impl fmt::Debug for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sum").field("sites", &self.sites).finish_non_exhaustive()
    }
}

/// Fills `words` with the weighted elements, followed by zeros.
pub(crate) fn encode(words: &mut [Word], elements: &[f32], weight: f64) {
    let scale = weight * SCALE;
    for (word, &element) in words.iter_mut().zip(elements) {
        let scaled = f64::from(element) * scale;
        // On x86-64, `round` would call a function for each element.
        *word = ((scaled + 0.5_f64.copysign(scaled)) as i64).to_le_bytes();
    }
    words[elements.len()..].fill(Word::default());
}

#[multiversion(targets("x86_64+avx2"))]
fn add(words: &mut [Word], terms: &[Word]) {
    for (word, term) in words.iter_mut().zip(terms) {
        *word = u64::from_le_bytes(*word).wrapping_add(u64::from_le_bytes(*term)).to_le_bytes();
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn subtract(words: &mut [Word], terms: &[Word]) {
    for (word, term) in words.iter_mut().zip(terms) {
        *word = u64::from_le_bytes(*word).wrapping_sub(u64::from_le_bytes(*term)).to_le_bytes();
    }
}
