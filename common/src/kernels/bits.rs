//! Packs bytes into the bits of a word, and transposes matrices of bits.

/// Packs 64 bytes, each 0 or 1, into the bits of a word. The first byte becomes the lowest bit.
#[inline(always)]
pub fn pack_bits(flags: &[u8; 64]) -> u64 {
    let mut word = 0;
    for (i, eight) in flags.as_chunks().0.iter().enumerate() {
        // The multiplication moves byte i into bit i of the product's highest byte, by shifting each byte 7
        // bits less than the previous one.
        let byte = u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56;
        word |= byte << (8 * i);
    }
    word
}

/// Transposes a 64 x 64 bit matrix with one row per word: bit i of word k becomes bit k of word i.
///
/// The algorithm swaps off-diagonal blocks of size 32, then 16, and so on (Warren, "Hacker's Delight", 7-3).
#[inline(always)]
pub fn transpose_bits(mut rows: [u64; 64]) -> [u64; 64] {
    let (mut size, mut low) = (32, u64::from(u32::MAX));
    while size > 0 {
        for block in rows.chunks_exact_mut(2 * size) {
            let (first, second) = block.split_at_mut(size);
            for (one, other) in first.iter_mut().zip(second) {
                let differ = (*one >> size ^ *other) & low;
                *one ^= differ << size;
                *other ^= differ;
            }
        }
        size /= 2;
        low ^= low << size;
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::{pack_bits, transpose_bits};

    #[test]
    fn rows_become_columns() {
        let rows = std::array::from_fn(|row: usize| (row as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let columns = transpose_bits(rows);
        for (i, column) in columns.iter().enumerate() {
            assert!(rows.iter().enumerate().all(|(k, row)| row >> i & 1 == column >> k & 1), "column {i}");
        }
        assert_eq!(transpose_bits(columns), rows);
    }

    #[test]
    fn each_byte_packs_into_one_bit() {
        assert_eq!((pack_bits(&[0; 64]), pack_bits(&[1; 64])), (0, u64::MAX));
        for i in 0..64 {
            let mut flags = [0; 64];
            flags[i] = 1;
            assert_eq!(pack_bits(&flags), 1 << i);
            flags = flags.map(|flag| 1 - flag);
            assert_eq!(pack_bits(&flags), !(1 << i));
        }
        let thirds = std::array::from_fn(|i| u8::from(i % 3 == 0));
        assert_eq!(pack_bits(&thirds), (0..64).filter(|i| i % 3 == 0).map(|i| 1_u64 << i).sum::<u64>());
    }
}
