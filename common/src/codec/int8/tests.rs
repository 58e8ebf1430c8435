//! Tests the int8 codec's byte layout and error bounds, and that stochastic rounding is unbiased.

use super::super::conformance::sample_values;
use super::*;
use crate::rng::RngPurpose;

fn dither(step: u64) -> Dither {
    Dither::new(1, RngPurpose::PushRounding { source: 0, variable: 0, step })
}

fn encoded(values: &[f32], dither: Option<Dither>) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(values, 0, dither, &mut bytes);
    bytes
}

fn round_trip(values: &[f32], dither: Option<Dither>) -> Vec<f32> {
    let mut decoded = vec![f32::NAN; values.len()];
    decode(&encoded(values, dither), &mut decoded).unwrap();
    decoded
}

/// Returns each element's scale: 1/127 of the largest magnitude in its block.
fn scales(values: &[f32]) -> Vec<f64> {
    let largest = |block: &[f32]| block.iter().fold(0.0, |max: f32, value| max.max(value.abs()));
    values.chunks(64).flat_map(|block| vec![f64::from(largest(block)) / 127.0; block.len()]).collect()
}

#[test]
fn scales_precede_quantized_bytes() {
    let mut values = [0.0; 66];
    values[..4].copy_from_slice(&[127.0, -2.5, 1.4, -127.0]);
    values[64..].copy_from_slice(&[-254.0, 3.0]);
    let bytes = encoded(&values, None);
    assert_eq!(bytes.len() as u64, expected_bytes(66));
    assert_eq!(bytes[..8], [1.0_f32.to_le_bytes(), 2.0_f32.to_le_bytes()].concat());
    assert_eq!(bytes[8..12], [127, 0xfe, 1, 0x81]); // -2.5 goes to the even -2
    assert!(bytes[12..72].iter().all(|&byte| byte == 0));
    assert_eq!(bytes[72..], [0x81, 2]); // 1.5 goes to the even 2
}

fn expected_bytes(values: u64) -> u64 {
    values + 4 * values.div_ceil(64)
}

#[test]
fn batched_scales_match_per_block_scales() {
    let mut largest: Vec<u32> =
        sample_values(11, 80_000).iter().map(|number| number.abs().to_bits()).collect();
    let special = [0.0, f32::MIN_POSITIVE, 127.0 * f32::MIN_POSITIVE, 127.0, 127.0 * SCALE_MAX, f32::MAX];
    let near = special.into_iter().flat_map(|number| [number, number.next_up(), number.next_down().abs()]);
    largest.extend(near.chain([f32::INFINITY, f32::NAN]).map(f32::to_bits));
    largest.extend((0..80_000).map(|i: u32| i * 26_843));
    for batch in largest.array_windows::<BLOCKS_PER_GROUP>() {
        let (scales, inverses) = group_scales(batch);
        for (i, &largest) in batch.iter().enumerate() {
            let (expected, found) = (scale_and_inverse(largest), (scales[i], inverses[i]));
            let bits = |(scale, inverse): (f32, f32)| (scale.to_bits(), inverse.to_bits());
            assert_eq!(bits(found), bits(expected), "of {}", f32::from_bits(largest));
        }
    }
}

#[test]
fn error_is_bounded_for_nearest_and_stochastic_rounding() {
    for seed in 0..20 {
        let values = sample_values(seed, 5_003);
        for (dither, max) in [(None, 0.5), (Some(dither(seed)), 1.0)] {
            let (mut largest, decoded) = (0.0_f64, round_trip(&values, dither));
            for ((value, decoded), scale) in values.iter().zip(decoded).zip(scales(&values)) {
                let error = (f64::from(*value) - f64::from(decoded)).abs();
                // The scale, its inverse and two products are rounded to f32. Each rounding adds a relative
                // error of 2^-24 to a magnitude of up to 127 times the scale.
                assert!(
                    error <= scale * (max + 4.0 * 127.0 / f64::from(1 << 24)),
                    "{value} became {decoded}"
                );
                largest = largest.max(error / scale);
            }
            assert!(largest > 0.95 * max, "the largest error, {largest}, should be close to the bound");
        }
    }
}

#[test]
fn stochastic_rounding_is_unbiased() {
    const DRAWS: u64 = 4_000;
    let mut values = sample_values(3, 192);
    values[70] = f32::MAX; // among very different sizes too
    let (mut sums, mut squares) = (vec![0.0_f64; 192], vec![0.0_f64; 192]);
    for step in 0..DRAWS {
        let decoded = round_trip(&values, Some(dither(step)));
        for (((sum, square), value), decoded) in sums.iter_mut().zip(&mut squares).zip(&values).zip(decoded) {
            let error = f64::from(decoded) - f64::from(*value);
            *sum += error;
            *square += error * error;
        }
    }
    let (mut total, mut beyond_two) = (0.0, 0);
    for (i, scale) in scales(&values).into_iter().enumerate() {
        // If element / scale has the fractional part f, the variance is f (1 - f) times the squared scale.
        let fraction = f64::from(values[i]) / scale;
        let variance = (fraction - fraction.floor()) * (fraction.ceil() - fraction) * scale * scale;
        // The second term allows for limited precision: half of the dither's resolution of 1/65,536, plus f32
        // rounding, both relative to the scale.
        let error = (variance / DRAWS as f64).sqrt() + scale / 30_000.0;
        let mean = sums[i] / DRAWS as f64;
        assert!(mean.abs() < 4.5 * error, "value {i}: {mean:e} is {} standard errors", mean / error);
        beyond_two += u32::from(mean.abs() > 2.0 * error);
        assert!(
            squares[i] / DRAWS as f64 <= 1.3 * variance + scale * scale / 100.0,
            "the variance of element {i} is too high"
        );
        total += mean / error;
    }
    assert!(total.abs() < 4.5 * 192_f64.sqrt(), "the total bias is too large: {total}");
    assert!(beyond_two < 24, "{beyond_two} of 192 are beyond two standard errors");
}

#[test]
fn stochastic_rounding_preserves_multiples_of_the_scale() {
    let values: Vec<f32> = (0..64).map(|i| [127.0, -127.0, 126.0, -1.0][i % 4] * 0.25).collect();
    for step in 0..500 {
        assert_eq!(round_trip(&values, Some(dither(step))), values);
    }
}

#[test]
fn largest_magnitude_never_wraps_around() {
    // The scale is rounded, so 127 times the scale can differ from the largest magnitude. Even then, no byte
    // may wrap around to -128.
    for seed in 0..2_000_u64 {
        let max = f32::from_bits((seed as u32).wrapping_mul(0x9e37_79b9) >> 1 & 0x7eff_ffff).max(1e-30);
        let values = [max, -max, max / 2.0];
        for dither in [None, Some(dither(seed))] {
            let bytes = encoded(&values, dither);
            // Stochastic rounding may occasionally turn a quotient just below 127 into 126.
            let codes = [bytes[4] as i8, -(bytes[5] as i8)];
            assert!(codes.iter().all(|code| [126, 127].contains(code)), "{max:e} became {codes:?}");
            assert!(dither.is_some() || codes == [127; 2], "{max:e} became {codes:?}");
        }
    }
}

#[test]
fn scale_handles_huge_tiny_and_non_finite_values() {
    let scale_of = |value: f32| f32::from_le_bytes(encoded(&[value], None)[..4].try_into().unwrap());
    assert_eq!(scale_of(f32::MAX).to_bits(), SCALE_MAX.to_bits());
    assert!((127.0 * SCALE_MAX).is_finite());
    assert_eq!(127.0 * f32::from_bits(SCALE_MAX.to_bits() + 1), f32::INFINITY);
    assert_eq!(scale_of(127.0 * f32::MIN_POSITIVE), f32::MIN_POSITIVE);
    for small in [126.9 * f32::MIN_POSITIVE, f32::from_bits(1), 0.0, -0.0] {
        assert_eq!(encoded(&[small, -small], None), [0; 6], "{small:e}");
        assert_eq!(encoded(&[small, -small], Some(dither(0))), [0; 6], "{small:e}");
    }
    for wrong in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        assert_eq!(encoded(&[1.0, wrong], None), [0, 0, 0xc0, 0x7f, 0, 0]);
    }
}

#[test]
fn invalid_scale_or_byte_is_rejected() {
    let bytes = encoded(&sample_values(1, 130), None);
    let mut out = [0.0; 130];
    for wrong in [
        -0.0,
        -1.0,
        f32::INFINITY,
        f32::NEG_INFINITY,
        -NON_FINITE_SCALE,
        f32::from_bits(0x7fc0_0001),
        f32::MAX,
    ] {
        let mut bytes = bytes.clone();
        bytes[8..12].copy_from_slice(&wrong.to_le_bytes());
        assert_eq!(
            decode(&bytes, &mut out),
            Err(CodecError::InvalidScale { index: 2, bits: wrong.to_bits() })
        );
    }
    for index in [0, 63, 64, 129] {
        let mut bytes = bytes.clone();
        bytes[12 + index] = 0x80;
        assert_eq!(decode(&bytes, &mut out), Err(CodecError::InvalidCode { index }));
    }
    let error = decode(&bytes[1..], &mut out).unwrap_err().to_string();
    assert_eq!(error, "expected 142 bytes for 130 elements in int8, found 141");
}
