//! Tests patches against a naive selection of the largest distances, and with malformed input.

use proptest::prelude::*;

use super::super::conformance::{bits, sample_values};
use super::super::kind::TopKFraction;
use super::sparse::block_bytes;
use super::*;

fn patch(millionths: u32) -> Patch {
    Patch::for_codec(Codec::TopK { share: TopKFraction::from_millionths(millionths).unwrap() }).unwrap()
}

/// Fractions in millionths that select one element per block, a few, enough to need a mask, and all.
const FRACTIONS: [u32; 8] = [15_625, 20_000, 50_000, 100_000, 130_000, 300_000, 990_000, 1_000_000];

/// Returns the indices that should be selected: those furthest from the reference, with NaN first and ties
/// broken by index.
fn oracle(values: &[f32], reference: &[f32], millionths: u32) -> Vec<usize> {
    let mut chosen = Vec::new();
    for start in (0..values.len()).step_by(64) {
        let end = values.len().min(start + 64);
        let size = |i: &usize| {
            let distance = (values[*i] - reference[*i]).abs();
            if distance.is_nan() { (1, 0.0) } else { (0, distance) }
        };
        let mut order: Vec<usize> = (start..end).collect();
        order.sort_by(|a, b| size(b).partial_cmp(&size(a)).unwrap().then(a.cmp(b)));
        // Round the count to the nearest integer, with halves rounded up and a minimum of 1.
        let twice = 2 * (end - start) as u64 * u64::from(millionths);
        order.truncate(((twice + 1_000_000) / 2_000_000).max(1) as usize);
        order.sort_unstable();
        chosen.extend(order);
    }
    chosen
}

fn write_patch(patch: Patch, values: &[f32], reference: &mut [f32]) -> Vec<u8> {
    let mut bytes = vec![7, 8];
    patch.write(values, reference, &mut bytes);
    assert_eq!(bytes[..2], [7, 8], "the existing bytes must be preserved");
    bytes.split_off(2)
}

#[test]
fn patch_matches_hand_computed_bytes() {
    let (mut values, mut reference) = (vec![1.0; 70], vec![1.0; 70]);
    (values[3], values[20], values[68]) = (-1.5, 1.25, 2.0);
    let mut worker = reference.clone();
    let bytes = write_patch(patch(15_625), &values, &mut reference);
    assert_eq!(bytes, [3, 0, 0, 0xc0, 0xbf, 4, 0, 0, 0, 0x40]);
    patch(15_625).apply(&bytes, &mut worker).unwrap();
    assert_eq!((worker[3], worker[20], worker[68]), (-1.5, 1.0, 2.0));
    assert_eq!(worker, reference);
    // The next patch sends the omitted change. A block without any difference sends its first element.
    assert_eq!(
        write_patch(patch(15_625), &values, &mut reference),
        [20, 0, 0, 0xa0, 0x3f, 0, 0, 0, 0x80, 0x3f]
    );
    assert_eq!(reference, values);
}

#[test]
fn eight_or_more_indices_are_written_as_a_mask() {
    let values: Vec<f32> = (0..64).map(|i| if i % 8 == 1 { 1.0 } else { 0.0 }).collect();
    let bytes = write_patch(patch(125_000), &values, &mut [0.0; 64]);
    assert_eq!(bytes[..8], [0b10; 8]);
    assert_eq!(bytes.len() as u64, patch(125_000).bytes(64));
    assert_eq!([1, 7, 8, 64].map(block_bytes), [5, 35, 40, 264]);
}

#[test]
fn patches_require_at_least_one_element_per_block() {
    let parse_patch = |text: &str| Patch::for_codec(text.parse().unwrap());
    assert!(parse_patch("topk:1.5624%").is_none() && parse_patch("topk:1.5625%").is_some());
    for other in Codec::all().into_iter().filter(|codec| !matches!(codec, Codec::TopK { .. } | Codec::Int4)) {
        assert!(Patch::for_codec(other).is_none(), "{other}");
    }
    assert!(patch(15_625).bytes(u64::MAX) > 1 << 58, "lengths do not wrap around");
}

#[test]
fn repeated_patches_deliver_the_whole_difference() {
    let values = sample_values(3, 1_000);
    let (mut reference, mut worker) = (vec![0.0; 1_000], vec![0.0; 1_000]);
    for _ in 0..64 {
        let bytes = write_patch(patch(15_625), &values, &mut reference);
        patch(15_625).apply(&bytes, &mut worker).unwrap();
        assert_eq!(bits(&worker), bits(&reference));
    }
    // Compare as floats, not as bits: -0 has a distance of 0 from 0, so it may never be sent.
    assert_eq!(worker, values);
}

#[test]
fn non_finite_values_are_sent_first() {
    for wrong in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        for at in [0, 63, 64, 99] {
            let (mut values, mut reference) = (sample_values(1, 100), vec![1e30; 100]);
            values[at] = wrong;
            write_patch(patch(15_625), &values, &mut reference);
            assert_eq!(reference[at].to_bits(), wrong.to_bits(), "{wrong} at {at}");
        }
    }
}

#[test]
fn malformed_patches_are_rejected() {
    let error = |millionths, bytes: &[u8], values: usize| {
        let mut slice = vec![1.0; values];
        let error = patch(millionths).apply(bytes, &mut slice).unwrap_err();
        assert_eq!(slice, vec![1.0; values], "a rejected patch must not change the slice");
        error
    };
    let two_element_block = |indices: [u8; 2]| [&indices[..], &[0; 8]].concat();
    assert_eq!(patch(31_250).check(&two_element_block([5, 63]), 64), Ok(()));
    assert_eq!(
        error(31_250, &two_element_block([63, 64]), 64),
        CodecError::IndexOutOfRange { number: 0, values: 64 }
    );
    assert_eq!(error(31_250, &two_element_block([5, 5]), 64), CodecError::UnsortedIndices { start: 0 });
    assert_eq!(error(31_250, &two_element_block([6, 5]), 64), CodecError::UnsortedIndices { start: 0 });
    for wrong in [255, 10] {
        let last = [&two_element_block([0, 1])[..], &[wrong, 0, 0, 0, 0]].concat();
        assert_eq!(error(31_250, &last, 74), CodecError::IndexOutOfRange { number: 64, values: 74 });
    }
    let marked = |mask: u64| [&mask.to_le_bytes()[..], &[0; 32]].concat();
    assert_eq!(patch(125_000).check(&marked(0xff), 64), Ok(()));
    assert_eq!(error(125_000, &marked(0x7f), 64), CodecError::InvalidCount { found: 7, values: 64 });
    assert_eq!(error(125_000, &marked(0x1ff), 64), CodecError::InvalidCount { found: 9, values: 64 });
    let short = [&(0x7f | 1_u64 << 60).to_le_bytes()[..], &[0; 32]].concat();
    assert_eq!(error(130_000, &short, 60), CodecError::IndexOutOfRange { number: 0, values: 60 });
    for bytes in [0, 1, 4, 6, 10] {
        let length = error(15_625, &vec![0; bytes], 64);
        assert_eq!(
            length,
            CodecError::LengthMismatch { codec: "a patch", values: 64, expected: 5, found: bytes }
        );
    }
}

proptest! {
    #[test]
    fn the_largest_distances_are_chosen_and_nothing_else_changes(seed: u64, len in 0_usize..500) {
        for millionths in FRACTIONS {
            let (values, before) = (sample_values(seed, len), sample_values(seed ^ 1, len));
            let mut reference = before.clone();
            let bytes = write_patch(patch(millionths), &values, &mut reference);
            prop_assert_eq!(bytes.len() as u64, patch(millionths).bytes(len as u64));
            let mut expected = before.clone();
            oracle(&values, &before, millionths).into_iter().for_each(|i| expected[i] = values[i]);
            prop_assert_eq!(bits(&reference), bits(&expected), "{} millionths", millionths);
            let mut worker = before;
            for _ in 0..2 {
                prop_assert_eq!(patch(millionths).apply(&bytes, &mut worker), Ok(()));
                prop_assert_eq!(bits(&worker), bits(&expected), "once, and once more");
            }
        }
    }

    #[test]
    fn slicing_does_not_change_the_bytes(seed: u64, len in 1_usize..1_000, cut in 0_usize..16) {
        let (values, cut) = (sample_values(seed, len), (cut * 64).min(len));
        for millionths in FRACTIONS {
            let (mut whole, mut cut_up) = (sample_values(seed ^ 1, len), sample_values(seed ^ 1, len));
            let bytes = write_patch(patch(millionths), &values, &mut whole);
            let mut pieces = write_patch(patch(millionths), &values[..cut], &mut cut_up[..cut]);
            pieces.extend(write_patch(patch(millionths), &values[cut..], &mut cut_up[cut..]));
            prop_assert_eq!(pieces, bytes);
            prop_assert_eq!(bits(&cut_up), bits(&whole));
        }
    }

    #[test]
    fn arbitrary_bytes_are_applied_or_rejected(bytes in prop::collection::vec(any::<u8>(), 0..600), len in 0_usize..300) {
        for millionths in FRACTIONS {
            let before = sample_values(1, len);
            let mut slice = before.clone();
            let mut right = bytes.clone();
            right.resize(patch(millionths).bytes(len as u64) as usize, 0);
            for bytes in [&bytes, &right] {
                if patch(millionths).apply(bytes, &mut slice).is_err() {
                    prop_assert_eq!(bits(&slice), bits(&before));
                }
                slice.clone_from(&before);
            }
        }
    }

    #[test]
    fn corrupt_patch_does_not_panic(seed: u64, len in 1_usize..300, at: usize, byte: u8) {
        for millionths in FRACTIONS {
            let mut bytes = write_patch(patch(millionths), &sample_values(seed, len), &mut vec![0.0; len]);
            let at = at % bytes.len();
            bytes[at] ^= byte;
            let _ = patch(millionths).apply(&bytes, &mut vec![0.0; len]);
        }
    }
}

#[test]
fn int4_patches_converge_identically_on_server_and_worker() {
    let patch = Patch::for_codec(Codec::Int4).unwrap();
    let values: Vec<f32> = (0..133_u8).map(|i| f32::from(i).sin()).collect();
    let (mut reference, mut worker) = (vec![0.0; 133], vec![0.0; 133]);
    for version in 1..5 {
        let mut bytes = Vec::new();
        patch.write(&values, &mut reference, &mut bytes);
        assert_eq!(bytes.len(), 36 + 36 + 7);
        patch.apply(&bytes, &mut worker).unwrap();
        // The int4 code -8 is invalid. Rejecting it must leave the earlier blocks unchanged.
        bytes[76] = 0x08;
        assert!(patch.apply(&bytes, &mut worker).is_err());
        assert_eq!(bits(&worker), bits(&reference));
        assert!(values.iter().zip(&worker).all(|(a, b)| (a - b).abs() <= 14_f32.powi(-version)));
    }
}
