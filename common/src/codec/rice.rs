//! Implements Golomb-Rice coding, a variable-length code for integers that are mostly small.
//!
//! An integer x is written as x >> b ones, a zero, and the lowest b bits of x (Golomb 1966, "Run-Length
//! Encodings"; Rice 1979). If each element of a sequence is selected independently with probability p, the
//! gaps between selected elements are geometrically distributed. The best b is then the smallest one with
//! (1 - p)^(2^b) <= (sqrt(5) - 1) / 2 (Kiely 2004, "Selecting the Golomb Parameter in Rice Coding"), and the
//! code length is within 4% of the entropy.

/// Returns the best Rice parameter (the number of low bits written verbatim) for the gaps between elements
/// that are selected with probability `millionths / 1,000,000`.
pub(super) fn optimal_parameter(millionths: u32) -> u32 {
    let (mut power, mut bits) = (1.0 - f64::from(millionths.max(1)) / 1e6, 0);
    while power > 0.618_033_988_749_894_9 {
        (power, bits) = (power * power, bits + 1);
    }
    bits
}

/// Appends Rice-coded integers to a byte buffer.
#[derive(Debug)]
pub(super) struct RiceWriter<'a> {
    out: &'a mut Vec<u8>,
    /// The pending bits that are not in `out` yet, least significant first. There are fewer than 32.
    bits: u64,
    /// The number of pending bits in `bits`.
    count: u32,
    /// The Rice parameter: the number of low bits of each integer that are written verbatim.
    parameter: u32,
}

impl<'a> RiceWriter<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>, parameter: u32) -> Self {
        Self { out, bits: 0, count: 0, parameter }
    }

    pub(super) fn write_number(&mut self, number: u64) {
        let mut ones = number >> self.parameter;
        while ones > 31 {
            self.write_bits(u64::from(u32::MAX), 32);
            ones -= 32;
        }
        self.write_bits((1 << ones) - 1, ones as u32 + 1);
        self.write_bits(number & ((1 << self.parameter) - 1), self.parameter);
    }

    /// Writes `count` bits, where `count` is at most 32.
    fn write_bits(&mut self, bits: u64, count: u32) {
        self.bits |= bits << self.count;
        self.count += count;
        if self.count >= 32 {
            self.out.extend_from_slice(&(self.bits as u32).to_le_bytes());
            self.bits >>= 32;
            self.count -= 32;
        }
    }

    /// Flushes the pending bits, padding the last byte with zeros.
    pub(super) fn finish(self) {
        self.out.extend_from_slice(&self.bits.to_le_bytes()[..self.count.div_ceil(8) as usize]);
    }
}

/// Reads Rice-coded integers from a byte slice.
#[derive(Clone, Debug)]
pub(super) struct RiceReader<'a> {
    /// The remaining input, whose first byte may be partly consumed.
    bytes: &'a [u8],
    /// The number of bits already consumed from the first byte, from 0 to 7.
    bit_offset: u32,
    /// The Rice parameter: the number of low bits of each integer that are stored verbatim.
    parameter: u32,
}

impl<'a> RiceReader<'a> {
    pub(super) fn new(bytes: &'a [u8], parameter: u32) -> Self {
        Self { bytes, bit_offset: 0, parameter }
    }

    /// Reads the next integer, saturating at `u64::MAX`. Returns `None` if the input ends first.
    pub(super) fn read_number(&mut self) -> Option<u64> {
        let (bits, count) = self.peek();
        let ones = bits.trailing_ones();
        // Fast path: most codes fit in a single peek.
        if ones + 1 + self.parameter <= count.min(57) {
            self.consume_bits(ones + 1 + self.parameter);
            return Some(self.join(u64::from(ones), bits >> (ones + 1)));
        }
        self.read_long_number()
    }

    fn read_long_number(&mut self) -> Option<u64> {
        let mut ones = 0_u64;
        loop {
            let (bits, count) = self.peek();
            let found = bits.trailing_ones().min(count);
            ones += u64::from(found);
            if found < count {
                self.consume_bits(found + 1);
                break;
            }
            if count == 0 {
                return None;
            }
            self.consume_bits(count);
        }
        let (bits, count) = self.peek();
        if count < self.parameter {
            return None;
        }
        self.consume_bits(self.parameter);
        Some(self.join(ones, bits))
    }

    /// Combines the unary quotient `ones` with the remainder in the low bits of `bits`.
    fn join(&self, ones: u64, bits: u64) -> u64 {
        let low = bits & ((1 << self.parameter) - 1);
        ones.checked_mul(1 << self.parameter).map_or(u64::MAX, |high| high | low)
    }

    /// Returns the upcoming bits, least significant first, and their count. The count is at least 57, except
    /// near the end of the input.
    fn peek(&self) -> (u64, u32) {
        let word = match self.bytes.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => self.bytes.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)),
        };
        (word >> self.bit_offset, 8 * self.bytes.len().min(8) as u32 - self.bit_offset)
    }

    fn consume_bits(&mut self, count: u32) {
        let taken = self.bit_offset + count;
        self.bytes = &self.bytes[(taken / 8) as usize..];
        self.bit_offset = taken % 8;
    }

    /// Returns the unread bits of a partly consumed byte, and the bytes that follow it.
    pub(super) fn remaining(&self) -> (u8, &'a [u8]) {
        match self.bytes {
            [partial_byte, rest @ ..] if self.bit_offset > 0 => (partial_byte >> self.bit_offset, rest),
            rest => (0, rest),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bit_layout_matches_the_format() {
        let mut bytes = vec![9];
        let mut writer = RiceWriter::new(&mut bytes, 2);
        [5, 0, 3].into_iter().for_each(|number| writer.write_number(number));
        writer.finish();
        // From the lowest bit: 5 = 1 0 1 0, 0 = 0 0 0, 3 = 0 1 1.
        assert_eq!(bytes, [9, 0b0000_0101, 0b0000_0011]);
    }

    #[test]
    fn parameter_minimizes_the_expected_length() {
        for millionths in [1, 10, 100, 1_000, 10_000, 30_000, 100_000, 250_000, 500_000, 900_000, 1_000_000] {
            let p = f64::from(millionths) / 1e6;
            // The mean of 1 + b + (gap >> b) over a geometric distribution.
            let cost = |b: u32| {
                let still = (1.0 - p).powf(2_f64.powi(b as i32));
                1.0 + f64::from(b) + still / (1.0 - still)
            };
            let best = (0..40).min_by(|&a, &b| cost(a).total_cmp(&cost(b))).unwrap();
            assert_eq!(optimal_parameter(millionths), best, "{millionths} millionths");
        }
        assert!(optimal_parameter(0) == optimal_parameter(1) && optimal_parameter(1) <= 20);
    }

    proptest! {
        #[test]
        fn numbers_round_trip(numbers in prop::collection::vec((0_u64..1 << 30, 0_u32..30), 0..100), parameter in 0_u32..=20) {
            // Use integers of all magnitudes, but limit the unary part to a few hundred bits.
            let numbers: Vec<u64> =
                numbers.iter().map(|&(x, shift)| (x >> shift).min(500 << parameter)).collect();
            let mut bytes = Vec::new();
            let mut writer = RiceWriter::new(&mut bytes, parameter);
            numbers.iter().for_each(|&number| writer.write_number(number));
            writer.finish();
            let bits: u64 = numbers.iter().map(|x| (x >> parameter) + 1 + u64::from(parameter)).sum();
            prop_assert_eq!(bytes.len() as u64, bits.div_ceil(8));
            let mut reader = RiceReader::new(&bytes, parameter);
            for number in &numbers {
                prop_assert_eq!(reader.read_number(), Some(*number));
            }
            prop_assert_eq!(reader.remaining(), (0, &[][..]));
            if let Some((_, cut)) = bytes.split_last() {
                let mut reader = RiceReader::new(&bytes[..cut.len()], parameter);
                let found = numbers.iter().take_while(|_| reader.read_number().is_some()).count();
                prop_assert!(found < numbers.len());
            }
        }

        #[test]
        fn reading_arbitrary_bytes_terminates(bytes in prop::collection::vec(any::<u8>(), 0..200), ones: bool, parameter in 0_u32..=20) {
            let bytes = if ones { vec![0xff; bytes.len()] } else { bytes };
            let mut reader = RiceReader::new(&bytes, parameter);
            let found = std::iter::from_fn(|| reader.read_number()).count();
            prop_assert!(found <= 8 * bytes.len());
        }
    }
}
