//! Tests the properties that every codec must satisfy.

use proptest::prelude::*;

use super::*;
use crate::rng::{self, Rng};

/// An arbitrary id for the random stream that stochastic rounding uses in these tests.
const PURPOSE: RngPurpose<'static> = RngPurpose::PushRounding { source: 1, variable: 2, step: 3 };

/// Returns every codec, including top-k with fractions from one millionth to 100%.
pub(super) fn test_codecs() -> Vec<Codec> {
    let shares = [1, 1_000, 100_000, 500_000, 900_000, 1_000_000];
    let top_k = shares.map(|share| Codec::TopK { share: TopKFraction::from_millionths(share).unwrap() });
    Codec::all().into_iter().chain(top_k).collect()
}

/// Returns normally distributed numbers at widely varying scales, mixed with zeros and duplicates.
pub(super) fn sample_values(seed: u64, len: usize) -> Vec<f32> {
    let mut values = vec![0.0; len];
    rng::normal(seed, RngPurpose::InitialValues("codec"), 0, 1e-3, &mut values);
    let mut rng = Rng::new(seed, RngPurpose::Delivery);
    for value in &mut values {
        match rng.below(16) {
            0 => *value = 0.0,
            1 => *value = -0.0,
            2 => *value = 2e-3,
            3 => *value *= 1e-6,
            4 => *value *= 1e3,
            _ => (),
        }
    }
    values
}

pub(super) fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

fn prepare(codec: Codec, variable: &[f32]) -> PreparedCodec {
    codec.prepare(variable, 7, PURPOSE, &mut CodecScratch::default())
}

fn encoded(codec: Codec, variable: &[f32]) -> Vec<u8> {
    let mut bytes = Vec::new();
    prepare(codec, variable).encode(0, variable, &mut bytes);
    bytes
}

fn decoded(codec: Codec, bytes: &[u8], values: usize) -> Result<Vec<f32>, CodecError> {
    let mut out = vec![f32::from_bits(0x1234_5678); values];
    let before = bits(&out);
    let result = codec.decode(bytes, &mut out);
    assert_eq!(codec.check(bytes, values), result, "{codec}: check and decode agree");
    if result.is_err() {
        assert_eq!(bits(&out), before, "{codec}: an error must leave the output unchanged");
    }
    result.map(|()| out)
}

#[test]
fn encodings_are_appended_and_match_declared_length() {
    for codec in test_codecs() {
        for len in [0, 1, 7, 8, 63, 64, 65, 255, 256, 257, 511, 512, 513, 4_096, 4_099] {
            let variable = sample_values(len as u64, len);
            let mut bytes = vec![1, 2, 3];
            prepare(codec, &variable).encode(0, &variable, &mut bytes);
            assert_eq!(bytes[..3], [1, 2, 3], "{codec}");
            let (found, most) = (bytes.len() as u64 - 3, codec.bytes_max(len as u64));
            assert_eq!(codec.fixed_bytes(len as u64).unwrap_or(found), found, "{codec} of {len}");
            assert!(found <= most, "{codec} of {len}: {found} bytes are more than {most}");
            assert_eq!(decoded(codec, &bytes[3..], len).map(|values| values.len()), Ok(len), "{codec}");
        }
        assert!(codec.bytes_max(u64::MAX) > 1 << 60, "{codec}: lengths do not wrap around");
    }
}

#[test]
fn residual_equals_encoding_error_and_leaves_bytes_unchanged() {
    for codec in test_codecs() {
        for len in [0, 1, 65, 256, 1_000, 4_099] {
            let variable = sample_values(len as u64, len);
            let (mut bytes, mut residual) = (Vec::new(), vec![f32::NAN; len]);
            prepare(codec, &variable).encode_with_residual(0, &variable, &mut residual, &mut bytes);
            assert_eq!(bytes, encoded(codec, &variable), "{codec}");
            let decoded = decoded(codec, &bytes, len).unwrap();
            let lost: Vec<f32> = variable.iter().zip(&decoded).map(|(value, sent)| value - sent).collect();
            assert_eq!(bits(&residual), bits(&lost), "{codec} of {len}");
        }
    }
}

#[test]
fn partial_decoding_matches_full_decoding() {
    for codec in test_codecs().into_iter().filter(|codec| codec.pieces(0).is_some()) {
        for len in [1, 64, 511, 512, 513, 2_000] {
            let bytes = encoded(codec, &sample_values(len as u64 + 1, len));
            let expected = decoded(codec, &bytes, len).unwrap();
            for start in (0..len).step_by(192) {
                for end in [start + 1, len.min(start + 500), len] {
                    let mut found = vec![f32::NAN; end - start];
                    codec.decode_part(&bytes, len, start, &mut found);
                    assert_eq!(
                        bits(&found),
                        bits(&expected[start..end]),
                        "{codec}, {start} to {end} of {len}"
                    );
                }
            }
        }
    }
}

#[test]
fn non_finite_values_stay_non_finite() {
    for codec in test_codecs() {
        for wrong in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, f32::from_bits(0xff80_0001)] {
            for at in [0, 63, 64, 700, 999] {
                let mut variable = sample_values(3, 1_000);
                variable[at] = wrong;
                let (mut bytes, mut residual) = (Vec::new(), vec![0.0; 1_000]);
                prepare(codec, &variable).encode_with_residual(0, &variable, &mut residual, &mut bytes);
                let decoded = decoded(codec, &bytes, 1_000).unwrap();
                assert!(!decoded[at].is_finite(), "{codec}: {wrong} at {at} became {}", decoded[at]);
            }
        }
    }
}

#[test]
fn finite_values_stay_finite() {
    // The 16-bit formats are excluded, because they overflow before f32 does.
    for codec in test_codecs().into_iter().filter(|codec| !matches!(codec, Codec::F16 | Codec::Bf16)) {
        for most in [f32::MAX, f32::MAX / 3.0, f32::MIN_POSITIVE, f32::from_bits(1), 0.0] {
            let variable: Vec<f32> = (0..200).map(|i| if i % 3 == 0 { most } else { -most }).collect();
            let decoded = decoded(codec, &encoded(codec, &variable), 200).unwrap();
            assert!(decoded.iter().all(|value| value.is_finite()), "{codec} of {most:e}");
        }
    }
}

#[test]
fn truncated_or_extended_encoding_is_rejected() {
    for codec in test_codecs() {
        for len in [1, 9, 64, 130] {
            let bytes = encoded(codec, &sample_values(len as u64 + 2, len));
            for cut in 0..bytes.len() {
                assert!(
                    decoded(codec, &bytes[..cut], len).is_err(),
                    "{codec}: {cut} of {} bytes",
                    bytes.len()
                );
            }
            for byte in [0, 1, 0xff] {
                let mut longer = bytes.clone();
                for _ in 0..9 {
                    longer.push(byte);
                    assert!(decoded(codec, &longer, len).is_err(), "{codec}: {byte} after the end");
                }
            }
        }
    }
}

/// Simulates `rounds` rounds of error feedback. Returns the sum of the decoded pushes, the final residual and
/// the sum of the true gradients, all in f64.
fn simulate_error_feedback(codec: Codec, rounds: u64, gradient: impl Fn(u64) -> Vec<f32>) -> [Vec<f64>; 3] {
    let len = gradient(0).len();
    let (mut sent, mut intended) = (vec![0.0; len], vec![0.0; len]);
    let (mut residual, mut out) = (vec![0.0_f32; len], vec![0.0; len]);
    for round in 0..rounds {
        let mut p = gradient(round);
        for ((p, intended), residual) in p.iter_mut().zip(&mut intended).zip(&residual) {
            *intended += f64::from(*p);
            *p += residual;
        }
        let purpose = RngPurpose::PushRounding { source: 0, variable: 0, step: round };
        let prepared = codec.prepare(&p, 1, purpose, &mut CodecScratch::default());
        let mut bytes = Vec::new();
        prepared.encode_with_residual(0, &p, &mut residual, &mut bytes);
        codec.decode(&bytes, &mut out).unwrap();
        sent.iter_mut().zip(&out).for_each(|(sent, &value)| *sent += f64::from(value));
    }
    [sent, residual.iter().map(|&value| f64::from(value)).collect(), intended]
}

#[test]
fn error_feedback_is_exact_for_dyadic_numbers() {
    for codec in test_codecs() {
        // Use one block of 64 elements, so that the mean magnitude is dyadic (it needs six more bits each
        // round). The largest element is 127, so that the int8 scale is 1.
        let rounds = if codec == Codec::Sign { 2 } else { 30 };
        let [sent, residual, intended] = simulate_error_feedback(codec, rounds, |round| {
            let mut rng = Rng::new(round, RngPurpose::Delivery);
            let mut values: Vec<f32> = (0..64).map(|_| rng.below(2_001) as f32 / 64.0 - 15.625).collect();
            values[0] = 127.0;
            values
        });
        let lossy = residual.iter().any(|&value| value != 0.0);
        assert_eq!(
            lossy,
            is_lossy_on_dyadic_input(codec),
            "{codec}: exactly the lossy codecs must leave a residual"
        );
        for i in 0..64 {
            assert_eq!(sent[i] + residual[i], intended[i], "{codec}, value {i}");
        }
    }
}

fn is_lossy_on_dyadic_input(codec: Codec) -> bool {
    // The numerators have at most 11 bits, so they are exact in binary16, and stay exact when zero residuals
    // are added.
    !matches!(codec, Codec::F32 | Codec::F16 | Codec::Factors) && codec.to_string() != "topk:100%"
}

#[test]
fn error_feedback_loses_only_rounding_error() {
    for codec in test_codecs() {
        let rounds = 50;
        let [sent, residual, intended] =
            simulate_error_feedback(codec, rounds, |round| sample_values(round, 300));
        for i in 0..300 {
            let lost = sent[i] + residual[i] - intended[i];
            // Allow two f32 roundings per round, on numbers as large as a single push.
            let size = residual[i].abs() + sent[i].abs() + 10.0;
            assert!(lost.abs() <= 2.0 * rounds as f64 * size / f64::from(1 << 24), "{codec}: {lost:e}");
        }
    }
}

proptest! {
    #[test]
    fn any_slicing_is_bitwise_identical(
        seed: u64, len in 1_usize..3_000, cuts in prop::collection::vec(0_usize..50, 0..6),
    ) {
        let variable = sample_values(seed, len);
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut * 64).filter(|&cut| cut < len).collect();
        cuts.extend([0, len]);
        cuts.sort_unstable();
        cuts.dedup();
        for codec in test_codecs() {
            let chosen = prepare(codec, &variable);
            let whole = decoded(codec, &encoded(codec, &variable), len).unwrap();
            let (mut pieces, mut residuals) = (Vec::new(), vec![f32::NAN; len]);
            for cut in cuts.windows(2) {
                let slice = cut[0]..cut[1];
                let mut bytes = Vec::new();
                let residual = &mut residuals[slice.clone()];
                chosen.encode_with_residual(slice.start as u64, &variable[slice.clone()], residual, &mut bytes);
                pieces.extend(decoded(codec, &bytes, slice.len()).unwrap());
            }
            prop_assert_eq!(bits(&pieces), bits(&whole), "{}", codec);
            let lost: Vec<f32> = variable.iter().zip(&whole).map(|(value, sent)| value - sent).collect();
            prop_assert_eq!(bits(&residuals), bits(&lost), "{}", codec);
        }
    }

    #[test]
    fn arbitrary_bytes_are_decoded_or_rejected(
        bytes in prop::collection::vec(any::<u8>(), 0..600), values in 0_usize..300, sparse in 0_u64..20,
    ) {
        for codec in test_codecs() {
            let _ = decoded(codec, &bytes, values);
            // Random bytes reach deeper into the decoder if they have the right length, or the header of a
            // sparse slice.
            let mut right = bytes.clone();
            right.resize(codec.bytes_max(values as u64) as usize, 0);
            let _ = decoded(codec, &right, values);
            let head: Vec<u8> = [0].into_iter().chain(sparse.to_le_bytes()).chain(bytes.iter().copied()).collect();
            let _ = decoded(codec, &head, values);
        }
    }

    #[test]
    fn damaged_encoding_is_decoded_or_rejected(
        seed: u64, len in 1_usize..300, damage in prop::collection::vec((any::<usize>(), any::<u8>()), 1..4),
    ) {
        let variable = sample_values(seed, len);
        for codec in test_codecs() {
            let mut bytes = encoded(codec, &variable);
            for (at, byte) in &damage {
                let at = at % bytes.len();
                bytes[at] ^= byte;
            }
            let _ = decoded(codec, &bytes, len);
        }
    }
}
