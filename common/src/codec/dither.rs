//! Generates the random numbers for stochastic rounding.
//!
//! Each number depends only on the seed, the purpose and the element's position.
//!
//! ChaCha8, as used in [`crate::rng`], would cost more than the rest of the encoding, so it generates only
//! one key per variable. A 64-bit finalizer mixes that key with the index of a 64-element block into two
//! 32-bit keys (Steele, Lea and Flood 2014, "Fast Splittable Pseudorandom Number Generators", with the
//! constants of D. Stafford's variant 13). A hash with two multiplications then turns these keys and an index
//! below 32 into 32 bits, which provide 16 bits for each of two elements.
//!
//! Sixteen bits are enough: a rounding probability is off by at most 2^-17, which biases the mean by less
//! than the f32 rounding error of the block's largest element. Using two 32-by-32-bit multiplications and all
//! 64 bits of the last product would make encoding 7% faster, but it correlates the numbers within a block,
//! which the tests below detect.

use crate::rng::{Rng, RngPurpose};

/// The number of elements for which random numbers are generated at once.
pub(super) const BLOCK: usize = crate::placement::BLOCK as usize;

/// A keyed generator of stochastic rounding noise for one variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dither {
    /// The variable's random bits, which are hashed with an element's position to get its noise.
    key: u64,
}

impl Dither {
    /// Creates the generator for `seed` and `purpose`, which identifies the variable.
    pub fn new(seed: u64, purpose: RngPurpose<'_>) -> Self {
        Self { key: Rng::new(seed, purpose).bits() }
    }

    /// Returns the noise for the block that starts at element `64 * number`. Each entry is an odd multiple of
    /// 2^-17 between -1/2 and 1/2.
    pub fn block(self, number: u64) -> [f32; BLOCK] {
        let keys = mix64(self.key.wrapping_add(number.wrapping_mul(GOLDEN_GAMMA)));
        let (first, second) = (keys as u32, (keys >> 32) as u32);
        let mut words = [[0; 4]; BLOCK / 2];
        for (i, word) in words.iter_mut().enumerate() {
            let mut bits = first.wrapping_add((i as u32).wrapping_mul(0x9e37_79b9));
            bits = (bits ^ bits >> 16).wrapping_mul(0x21f0_aaad);
            bits = (bits ^ bits >> 15 ^ second).wrapping_mul(0x735a_2d97);
            *word = (bits ^ bits >> 15).to_le_bytes();
        }
        let mut numbers = [0.0; BLOCK];
        for (number, bits) in numbers.iter_mut().zip(words.as_flattened().as_chunks().0) {
            *number = centered_uniform(u16::from_le_bytes(*bits));
        }
        numbers
    }
}

/// The increment of the SplitMix64 generator: 2^64 divided by the golden ratio.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

fn mix64(mut bits: u64) -> u64 {
    bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

/// Maps 16 bits to the midpoint of one of 65,536 equal subintervals of (-1/2, 1/2). The result is exact in
/// f32.
fn centered_uniform(bits: u16) -> f32 {
    f32::from(bits) * (1.0 / 65_536.0) + (1.0 / 131_072.0 - 0.5)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dither(step: u64) -> Dither {
        Dither::new(1, RngPurpose::PushRounding { source: 0, variable: 0, step })
    }

    /// Returns samples in both patterns that training uses: consecutive blocks of one variable, and the first
    /// block at consecutive steps.
    fn blocks() -> [Vec<[f32; BLOCK]>; 2] {
        let one = dither(0);
        [(0..20_000).map(|i| one.block(i)).collect(), (0..20_000).map(|step| dither(step).block(0)).collect()]
    }

    /// Returns the mean product of the pairs, in units of its standard error. Each number has variance 1/12.
    fn correlation(pairs: impl Iterator<Item = (f32, f32)>) -> f64 {
        let (mut sum, mut count) = (0.0, 0.0);
        for (a, b) in pairs {
            sum += f64::from(a) * f64::from(b) * 12.0;
            count += 1.0;
        }
        sum / f64::sqrt(count)
    }

    #[test]
    fn numbers_are_odd_multiples_within_a_half() {
        for number in blocks().concat().into_flattened() {
            let odd = number * 131_072.0;
            assert!(odd == odd.round() && odd as i32 % 2 != 0 && number.abs() < 0.5, "{number}");
        }
    }

    #[test]
    fn every_block_position_is_uniform() {
        for blocks in blocks() {
            let n = blocks.len() as f64;
            let mut worst = 0.0_f64;
            for position in 0..BLOCK {
                // Run Pearson's chi-squared test with 64 equal bins, on the high bits and then on the low
                // bits.
                for shift in [10, 0] {
                    let mut counts = [0_f64; 64];
                    for block in &blocks {
                        let bits = ((block[position] + 0.5) * 65_536.0) as usize;
                        counts[bits >> shift & 63] += 1.0;
                    }
                    let squares: f64 =
                        counts.iter().map(|count| (count - n / 64.0).powi(2) / (n / 64.0)).sum();
                    worst = worst.max(squares);
                }
            }
            // With 63 degrees of freedom, the statistic exceeds 120 about once in 60,000 trials. This is the
            // maximum of 128 trials.
            assert!((70.0..120.0).contains(&worst), "{worst}");
        }
    }

    #[test]
    fn positions_within_a_block_are_uncorrelated() {
        for blocks in blocks() {
            let mut worst = 0.0_f64;
            for a in 0..BLOCK {
                for b in 0..a {
                    worst = worst.max(correlation(blocks.iter().map(|block| (block[a], block[b]))).abs());
                }
            }
            // The maximum of 2,016 normal deviates is about 3.5, and exceeds 5.2 once in 5,000 trials.
            assert!((2.5..5.2).contains(&worst), "{worst}");
        }
    }

    #[test]
    fn nearby_blocks_and_steps_are_uncorrelated() {
        for blocks in blocks() {
            let mut worst = 0.0_f64;
            for distance in [1, 2, 3, 4, 5, 7, 8, 16, 32, 64, 256, 1024] {
                for offset in [0, 1, 2, 16, 32] {
                    let pairs = blocks.iter().zip(&blocks[distance..]).flat_map(|(one, other)| {
                        (0..BLOCK).map(move |position| (one[position], other[(position + offset) % BLOCK]))
                    });
                    worst = worst.max(correlation(pairs).abs());
                }
            }
            assert!(worst < 4.5, "{worst}");
        }
    }

    #[test]
    fn the_mean_of_a_block_varies_as_that_of_64_independent_numbers() {
        for blocks in blocks() {
            let n = blocks.len() as f64;
            let means = blocks.iter().map(|block| block.iter().map(|&x| f64::from(x)).sum::<f64>() / 64.0);
            let variance = means.map(|mean| mean * mean).sum::<f64>() / n;
            let relative = variance * 12.0 * 64.0 - 1.0;
            assert!(relative.abs() < 4.5 * (2.0 / n).sqrt(), "{relative}");
        }
    }

    #[test]
    fn numbers_depend_only_on_seed_purpose_and_position() {
        let purpose = |variable, step| RngPurpose::PushRounding { source: 0, variable, step };
        let block = |seed, variable, step, number| Dither::new(seed, purpose(variable, step)).block(number);
        let first = block(1, 0, 0, 5);
        assert_eq!(first, block(1, 0, 0, 5));
        for other in [block(2, 0, 0, 5), block(1, 1, 0, 5), block(1, 0, 1, 5), block(1, 0, 0, 6)] {
            assert_ne!(first, other);
        }
        assert_ne!(first, block(1, 0, 0, 5 + (1 << 32)), "block indices must not wrap around at 32 bits");
    }
}
