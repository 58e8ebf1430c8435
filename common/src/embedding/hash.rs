//! Derives an id's bucket and its initial row. Checkpoints and exported tables depend on these exact functions.

/// The increment of the SplitMix64 generator: 2^64 divided by the golden ratio.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// One step of SplitMix64 (Steele, Lea and Flood 2014), which is a bijection.
#[inline]
pub fn mix(value: u64) -> u64 {
    let z = value.wrapping_add(GOLDEN_GAMMA);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The bucket of an id. It uses the top 24 bits of the hash, and leaves the others to the bucket's index.
pub(super) fn bucket(id: u64, buckets: u32) -> u32 {
    (((mix(id) >> 40) * u64::from(buckets)) >> 24) as u32
}

/// Writes an id's initial row, which is uniform between `-range` and `range`.
pub fn fill_initial(seed: u64, id: u64, range: f32, row: &mut [f32]) {
    for (column, value) in (0..).zip(row) {
        *value = initial_element(seed, id, range, column);
    }
}

/// One element of an id's initial row.
#[inline]
pub(super) fn initial_element(seed: u64, id: u64, range: f32, column: u64) -> f32 {
    let (stream, unit) = (mix(mix(seed) ^ mix(id)), range / (1 << 23) as f32);
    let bits = mix(stream.wrapping_add(column.wrapping_mul(GOLDEN_GAMMA))).cast_signed() >> 40;
    bits as f32 * unit
}
