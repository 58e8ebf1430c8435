//! Represents statistics as integers modulo 2²⁵⁶, of whose bits 128 are a fraction.
//!
//! Unlike updates, statistics have no typical size: a variance of timestamps can be next to one of concentrations.

use crate::error::Error;
use crate::fixed_point::Word;

pub(crate) const WORDS: usize = 4;
/// The limit on a statistic's magnitude. A sum over the largest cohort stays below 2¹²⁷.
pub const STATISTIC_MAX: f64 = 1e35;
/// This rounds to 2¹²⁸.
const SCALE: f64 = u128::MAX as f64;

/// A number in two's complement.
#[derive(Clone, Copy)]
pub(crate) struct Wide {
    whole: u128,
    fraction: u128,
}

impl Wide {
    pub(crate) fn from_f64(number: f64) -> Result<Self, Error> {
        let size = Some(number.abs()).filter(|&size| size < STATISTIC_MAX).ok_or(Error::OutOfRange)?;
        let positive = Self { whole: size as u128, fraction: (size.fract() * SCALE) as u128 };
        Ok(if number < 0.0 { positive.negated() } else { positive })
    }

    pub(crate) fn to_f64(self) -> f64 {
        let size = |number: Self| number.whole as f64 + number.fraction as f64 / SCALE;
        if self.whole.cast_signed() < 0 { -size(self.negated()) } else { size(self) }
    }

    pub(crate) fn read(words: &[Word]) -> impl Iterator<Item = Self> {
        words.as_chunks::<WORDS>().0.iter().copied().map(Self::from_words)
    }

    pub(crate) fn to_words(self) -> [Word; WORDS] {
        bytemuck::cast([self.fraction, self.whole].map(u128::to_le_bytes))
    }

    pub(crate) fn negated(self) -> Self {
        Self { whole: !self.whole, fraction: !self.fraction }.plus(Self { whole: 0, fraction: 1 })
    }

    fn from_words(words: [Word; WORDS]) -> Self {
        let [fraction, whole] = bytemuck::cast::<_, [[u8; 16]; 2]>(words).map(u128::from_le_bytes);
        Self { whole, fraction }
    }

    fn plus(self, other: Self) -> Self {
        let (fraction, carry) = self.fraction.overflowing_add(other.fraction);
        Self { whole: self.whole.wrapping_add(other.whole).wrapping_add(carry.into()), fraction }
    }
}

pub(crate) fn add(words: &mut [Word], terms: impl Iterator<Item = Wide>) {
    for (words, term) in words.as_chunks_mut().0.iter_mut().zip(terms) {
        *words = Wide::from_words(*words).plus(term).to_words();
    }
}
