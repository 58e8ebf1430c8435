//! Tests gradient encoding and error-feedback residuals.

use windlass_common::ids::ShardId;
use windlass_common::kernels::sparse::{MatrixElements, SparseMatrix, SparsityPattern};
use windlass_common::layout::{Initializer, Variable};

use super::*;

/// The shard counts that the tests cover.
const SHARDS: [u32; 3] = [1, 2, 5];
/// An arbitrary client ID that the tests encode pushes for.
const CLIENT: ClientId = ClientId(3);

fn layout() -> Layout {
    let variable = |name, values| Variable::new(name, &[values], Initializer::Zeros);
    Layout::new(vec![variable("a", 5000), variable("b", 10), variable("c", 3000)]).unwrap()
}

fn encoder(codec: &str, shards: u32) -> (Encoder, Placement, Codec) {
    let layout = layout();
    let placement = Placement::new(&layout, shards).unwrap();
    let codec = codec.parse().unwrap();
    (Encoder::new(codec, 1, &layout, &placement), placement, codec)
}

/// Returns a gradient that varies by step. Its elements are integers, so that sums are exact.
fn gradient(step: u64) -> Vec<f32> {
    (0..8010_u64).map(|i| ((i * 2_654_435_761 + step * 40_503) % 511) as f32 - 255.0).collect()
}

/// Decodes the payloads as the shards would, and returns the flat gradient.
fn decoded(payloads: &[Payload], placement: &Placement, codec: Codec) -> Vec<f32> {
    let layout = layout();
    let mut flat = vec![f32::NAN; layout.total() as usize];
    for (shard, payload) in (0..).map(ShardId).zip(payloads) {
        let slices = placement.of_shard(shard);
        let lengths = || slices.iter().map(|slice| slice.len as usize);
        let mut values = vec![0.0; lengths().sum()];
        codec.decode_payload(lengths(), payload, &mut values).unwrap();
        let mut values = values.into_iter();
        for slice in slices {
            let start = layout.range(slice.variable).start + slice.start as usize;
            flat[start..start + slice.len as usize].fill_with(|| values.next().unwrap());
        }
    }
    flat
}

#[test]
fn decoded_gradient_is_independent_of_shard_count() {
    for codec in Codec::all().map(|codec| codec.to_string()) {
        let sent = SHARDS.map(|shards| {
            let (mut encoder, placement, codec) = encoder(&codec, shards);
            let steps = (0..5).map(|step| {
                let mut gradient = gradient(step);
                let payloads = encoder.encode(&mut gradient, CLIENT, Step(step));
                let sent = payloads.map_or_else(|| gradient.clone(), |p| decoded(&p, &placement, codec));
                encoder.apply_feedback(ResidualFeedback::Committed);
                sent.into_iter().map(f32::to_bits).collect::<Vec<_>>()
            });
            steps.collect::<Vec<_>>()
        });
        assert!(sent.iter().all(|item| *item == sent[0]), "{codec}");
    }
}

#[test]
fn omitting_zero_variables_changes_neither_pushes_nor_residuals() {
    for codec in Codec::all().into_iter().filter(|&codec| codec != Codec::F32) {
        let (mut whole, placement, _) = encoder(&codec.to_string(), 2);
        let (mut sparse, slice_map) = (whole.clone(), SliceMap::new(&layout(), &placement));
        for step in 0..12 {
            // The clients share buffers. Only client 1 ever has a gradient for the first variable.
            let (client, mut pushed) = (ClientId(step as u32 % 2), gradient(step));
            if step != 3 {
                pushed[..5000].fill(0.0);
            }
            let expected = whole.encode(&mut pushed.clone(), client, Step(step)).unwrap();
            let (payloads, is_omitted) = sparse.encode_nonzero(&mut pushed, client, Step(step));
            assert!(client.0 == 1 || is_omitted == [true, false, false], "{codec}, step {step}");
            let mut found = vec![0.0; pushed.len()];
            for (shard, payload) in payloads.iter().enumerate() {
                let sent = slice_map.shard_slices(shard).iter().filter(|s| !is_omitted[s.variable.index()]);
                codec.decode_places(sent.map(|slice| slice.flat.clone()), payload, &mut found).unwrap();
            }
            assert_eq!(found, decoded(&expected, &placement, codec), "{codec}, step {step}");
            for encoder in [&mut whole, &mut sparse] {
                if step % 3 == 2 {
                    encoder.apply_feedback(ResidualFeedback::Unused { shard: 1 });
                }
                encoder.apply_feedback(ResidualFeedback::Committed);
            }
        }
    }
}

/// Checks for a bitwise match with Karimireddy et al. 2019, algorithm 1.
#[test]
fn compression_error_is_added_to_next_gradient() {
    for codec in Codec::all().into_iter().filter(|codec| codec.is_biased()) {
        let (mut encoder, placement, _) = encoder(&codec.to_string(), 2);
        let mut residual = vec![0.0; 8010];
        for step in 0..40 {
            let mut p = gradient(step);
            let expected: Vec<f32> = p.iter().zip(&residual).map(|(g, e)| g + e).collect();
            let payloads = encoder.encode(&mut p, CLIENT, Step(step)).unwrap();
            assert_eq!(p, expected, "{codec}, step {step}");
            let sent = decoded(&payloads, &placement, codec);
            residual = p.iter().zip(&sent).map(|(p, sent)| p - sent).collect();
            if step % 3 == 2 {
                // The part that a shard does not apply returns to the residual.
                encoder.apply_feedback(ResidualFeedback::Unused { shard: 1 });
                for slice in placement.of_shard(ShardId(1)) {
                    let from = layout().range(slice.variable).start + slice.start as usize;
                    (from..from + slice.len as usize).for_each(|i| residual[i] += sent[i]);
                }
            }
            encoder.apply_feedback(ResidualFeedback::Committed);
        }
    }
}

#[test]
fn slices_that_a_device_has_streamed_return_to_the_residual_once() {
    #[derive(Debug)]
    struct Ones;
    impl crate::device::DeviceFloats for Ones {
        fn download(&self, flat: &mut [f32]) {
            flat.fill(1.0);
        }
    }
    let (mut encoder, placement, codec) = encoder("int8", 2);
    let (pushed, mut sent, mut variables) = (gradient(0), vec![0.0; 8010], Vec::new());
    for range in layout().ranges() {
        let mut bytes = Vec::new();
        codec.encode_alone(&pushed[range.clone()], &mut bytes);
        variables.push(Some(codec.split_planes(&bytes, range.len()).map(bytes::Bytes::copy_from_slice)));
        codec.decode(&bytes, &mut sent[range]).unwrap();
    }
    let push = DevicePush { variables: variables.into(), residual: Some(Arc::new(Ones)) };
    encoder.begin_slices_beside_device(push.clone(), CLIENT, Step(0));
    encoder.apply_feedback(ResidualFeedback::Unused { shard: 1 });
    encoder.apply_feedback(ResidualFeedback::Unused { shard: 1 });
    encoder.apply_feedback(ResidualFeedback::Committed);
    let mut expected = vec![1.0; 8010];
    for slice in SliceMap::new(&layout(), &placement).shard_slices(1) {
        slice.flat.clone().for_each(|i| expected[i] += sent[i]);
    }
    let carried = encoder.carried_residual(&push.variables, CLIENT, Step(1));
    assert!(matches!(carried, crate::device::CarriedResidual::OnHost(found) if found == expected));
}

#[test]
fn residual_is_per_client_and_lineage() {
    let (mut encoder, ..) = encoder("sign", 2);
    let push = |encoder: &mut Encoder, client, feedback| {
        let mut p = gradient(0);
        encoder.encode(&mut p, ClientId(client), Step(0));
        encoder.apply_feedback(feedback);
        p
    };
    let first = push(&mut encoder, 0, ResidualFeedback::Committed);
    assert_eq!(first, gradient(0));
    assert_eq!(push(&mut encoder, 1, ResidualFeedback::Committed), first, "another client has no residual");
    let second = push(&mut encoder, 0, ResidualFeedback::Undone);
    assert_ne!(second, first);
    assert_eq!(push(&mut encoder, 0, ResidualFeedback::Committed), second, "a repeated push is identical");
    assert_ne!(push(&mut encoder, 0, ResidualFeedback::Reset), second);
    assert_eq!(
        push(&mut encoder, 0, ResidualFeedback::Committed),
        first,
        "residuals are discarded with their lineage"
    );
}

#[test]
fn unbiased_codecs_have_no_residual() {
    for codec in ["bf16", "f16", "int8-stochastic"] {
        let (mut encoder, ..) = encoder(codec, 2);
        for step in 0..2 {
            let mut p = gradient(step);
            encoder.encode(&mut p, CLIENT, Step(step)).unwrap();
            encoder.apply_feedback(ResidualFeedback::Committed);
            assert_eq!(p, gradient(step), "{codec}");
        }
    }
}

#[test]
fn released_payload_buffers_are_reused() {
    let (mut encoder, ..) = encoder("int8", 2);
    let addresses = |payloads: &[Payload]| payloads.iter().map(|p| p.as_ptr() as usize).collect::<Vec<_>>();
    let first = encoder.encode(&mut gradient(0), CLIENT, Step(0)).unwrap();
    let first_addresses = addresses(&first);
    let second = encoder.encode(&mut gradient(1), CLIENT, Step(1)).unwrap();
    assert!(
        addresses(&second).iter().all(|a| !first_addresses.contains(a)),
        "the first payloads are still in use"
    );
    drop(first);
    let third = encoder.encode(&mut gradient(2), CLIENT, Step(2)).unwrap();
    assert!(addresses(&third).iter().all(|a| first_addresses.contains(a)));
}

/// Encodes the slices in reverse order, each from a copy of its elements.
fn encode_by_slice(encoder: &mut Encoder, gradient: &mut [f32], step: u64) -> Vec<Payload> {
    encoder.begin_slices(CLIENT, Step(step));
    let pieces: Vec<Vec<Range<usize>>> = (0..encoder.slice_map.shards())
        .map(|shard| encoder.slice_map.shard_slices(shard).iter().map(|piece| piece.flat.clone()).collect())
        .collect();
    let mut payloads = Vec::new();
    for (shard, pieces) in pieces.into_iter().enumerate().rev() {
        let mut slices: Vec<(usize, Vec<u8>)> = Vec::new();
        for (index, flat) in pieces.into_iter().enumerate().rev() {
            let mut values = gradient[flat.clone()].to_vec();
            slices.push((index, encoder.encode_slice(shard, index, &mut values).to_vec()));
            gradient[flat].copy_from_slice(&values);
        }
        slices.reverse();
        payloads.push(Payload::new(slices.into_iter().flat_map(|(_, bytes)| bytes).collect()));
    }
    payloads.reverse();
    payloads
}

/// Encodes the gradient in parts, from last to first. The variables start at 0, 5000 and 5010.
fn encode_by_part(encoder: &mut Encoder, gradient: &mut [f32], step: u64) -> Vec<Payload> {
    const BOUNDARIES: [&[usize]; 3] =
        [&[0, 8010], &[0, 64, 2112, 5010, 5010 + 2944, 8010], &[0, 4992, 5000, 5010 + 64, 8010]];
    encoder.begin_parts(CLIENT, Step(step));
    for cut in BOUNDARIES[step as usize % BOUNDARIES.len()].windows(2).rev() {
        encoder.encode_part(cut[0], &mut gradient[cut[0]..cut[1]]);
    }
    encoder.end_parts()
}

#[test]
fn incremental_encoding_matches_whole_encoding() {
    for codec in Codec::all().into_iter().filter(|codec| codec.is_elementwise() && *codec != Codec::F32) {
        for shards in SHARDS {
            let mut encoders = [(); 3].map(|()| encoder(&codec.to_string(), shards).0);
            for step in 0..8 {
                let mut gradients = [(); 3].map(|()| gradient(step));
                let [whole, sliced, in_parts] = &mut encoders;
                let [one, two, three] = &mut gradients;
                assert!(Encoder::supports_parts(codec), "{codec}");
                let expected = whole.encode(one, CLIENT, Step(step)).unwrap();
                // An encoder may switch between encoding methods from one push to the next.
                let in_slices = match step {
                    5 => sliced.encode(two, CLIENT, Step(step)).unwrap(),
                    _ => encode_by_slice(sliced, two, step),
                };
                if step == 4 {
                    // An unfinished push is discarded.
                    in_parts.begin_parts(CLIENT, Step(step));
                    in_parts.encode_part(5000, &mut [1e9; 10]);
                }
                let in_parts = encode_by_part(in_parts, three, step);
                for found in [in_slices, in_parts] {
                    assert_eq!(found, expected, "{codec}, {shards} shards, step {step}");
                }
                assert!(gradients.iter().all(|item| *item == gradients[0]), "{codec}: the residual is added");
                for encoder in &mut encoders {
                    if step == 2 {
                        encoder.apply_feedback(ResidualFeedback::Unused { shard: 0 });
                    }
                    encoder.apply_feedback(if step == 3 {
                        ResidualFeedback::Undone
                    } else {
                        ResidualFeedback::Committed
                    });
                }
            }
        }
    }
}

#[test]
fn products_are_factored_and_other_variables_are_dense() {
    // The variable with 5000 elements has 100 rows and 50 columns.
    const TERMS: usize = 10;
    let left: Vec<f32> = (0..TERMS * 100).map(|i| (i % 8) as f32).collect();
    let right: Vec<f32> = (0..TERMS * 50).map(|i| (i % 5) as f32).collect();
    let [mut left_pattern, mut right_pattern] = [SparsityPattern::default(), SparsityPattern::default()];
    left_pattern.index_rows(MatrixElements::Floats(&left), 100);
    left_pattern.index_columns();
    right_pattern.index_rows(MatrixElements::Floats(&right), 50);
    let product = FactoredGradient {
        left: SparseMatrix { values: MatrixElements::Floats(&left), pattern: &left_pattern },
        right: SparseMatrix { values: &right, pattern: &right_pattern },
    };
    let mut expected = gradient(1);
    for (row, values) in expected[..5000].chunks_mut(50).enumerate() {
        values.fill(0.0);
        for (x, terms) in left[row..].iter().step_by(100).zip(right.chunks(50)) {
            values.iter_mut().zip(terms).for_each(|(sum, d)| *sum += x * d);
        }
    }
    for shards in SHARDS {
        let (mut encoder, placement, codec) = encoder("factors", shards);
        assert!(encoder.supports_product(0..5000, TERMS, 50), "{shards} shards");
        assert!(
            !encoder.supports_product(0..5000, 60, 50),
            "the factors would be larger than the dense gradient"
        );
        for _ in 0..2 {
            // An unfinished push is discarded.
            encoder.begin_parts(CLIENT, Step(1));
            encoder.encode_part(0, &mut gradient(2));
            encoder.begin_parts(CLIENT, Step(1));
            encoder.encode_part(6000, &mut gradient(1)[6000..]);
            encoder.encode_part(5000, &mut gradient(1)[5000..6000]);
            encoder.encode_product(0..5000, &product);
            let payloads = encoder.end_parts();
            let bytes: usize = payloads.iter().map(|payload| payload.len()).sum();
            // Each shard receives its own copy of the right-hand factor.
            assert!(bytes < 4 * 8010 - if shards == 1 { 6000 } else { 0 } + 100 * shards as usize, "{bytes}");
            assert!(decoded(&payloads, &placement, codec) == expected, "{shards} shards");
            encoder.apply_feedback(ResidualFeedback::Committed);
        }
    }
    assert!(!encoder("f32", 1).0.supports_product(0..5000, TERMS, 50));
}

#[test]
fn unused_push_returns_entirely_to_residual() {
    for codec in Codec::all().into_iter().filter(|codec| codec.is_biased()) {
        for shards in SHARDS {
            let (mut encoder, ..) = encoder(&codec.to_string(), shards);
            push_and_commit(&mut encoder, 3, 0);
            let mut p = gradient(1);
            encoder.encode(&mut p, CLIENT, Step(1));
            // Duplicate feedback has no effect.
            for shard in (0..shards as usize).chain(0..shards as usize) {
                encoder.apply_feedback(ResidualFeedback::Unused { shard });
            }
            encoder.apply_feedback(ResidualFeedback::Committed);
            for (residual, p) in encoder.residuals[&CLIENT].values.iter().zip(&p) {
                assert!((residual - p).abs() <= f32::EPSILON * p.abs().max(1.0), "{codec}: {residual} {p}");
            }
        }
    }
}

#[test]
fn undone_push_does_not_affect_residual() {
    for codec in Codec::all().into_iter().filter(|codec| codec.is_biased()) {
        let (mut encoder, placement, _) = encoder(&codec.to_string(), 2);
        push_and_commit(&mut encoder, 3, 0);
        encoder.encode(&mut gradient(1), CLIENT, Step(1));
        // One shard reports the push as unused before the push is undone.
        encoder.apply_feedback(ResidualFeedback::Unused { shard: 0 });
        encoder.apply_feedback(ResidualFeedback::Undone);
        let mut p = gradient(2);
        let payloads = encoder.encode(&mut p, CLIENT, Step(1)).unwrap();
        encoder.apply_feedback(ResidualFeedback::Committed);
        let sent = decoded(&payloads, &placement, codec);
        let expected: Vec<f32> = p.iter().zip(sent).map(|(p, sent)| p - sent).collect();
        assert!(*encoder.residuals[&CLIENT].values == *expected, "{codec}");
    }
}

/// Encodes and commits a client's push for a step. Returns the gradient with the residual added.
fn push_and_commit(encoder: &mut Encoder, client: u32, step: u64) -> Vec<f32> {
    let mut p = gradient(step);
    encoder.encode(&mut p, ClientId(client), Step(step));
    encoder.apply_feedback(ResidualFeedback::Committed);
    p
}

#[test]
fn new_encoder_resumes_from_exported_residuals() {
    for (codec, shards) in ["topk:1%", "int8"].into_iter().flat_map(|codec| SHARDS.map(|n| (codec, n))) {
        let (mut encoder, ..) = encoder(codec, shards);
        let (mut other, ..) = self::encoder(codec, shards);
        (0..3).for_each(|step| drop(push_and_commit(&mut encoder, 3, step)));
        push_and_commit(&mut encoder, 4, 0);
        for shard in 0..shards as usize {
            let exported = encoder.export_residuals(shard, ResidualVersion::Current, false);
            assert_eq!(exported.len(), 2, "one residual per client");
            for (client, values) in exported {
                assert!(other.restore_residual(shard, client, &values).is_ok());
                assert!(
                    other.restore_residual(shard, client, &values[1..]).is_err(),
                    "the residual is too short"
                );
            }
            assert!(
                encoder.export_residuals(shard, ResidualVersion::Current, false).is_empty(),
                "the shard already has these residuals"
            );
            assert_eq!(
                encoder.export_residuals(shard, ResidualVersion::Current, true).len(),
                2,
                "the shard requests all residuals again"
            );
        }
        assert_eq!(push_and_commit(&mut encoder, 3, 3), push_and_commit(&mut other, 3, 3));
        assert_eq!(
            encoder.export_residuals(0, ResidualVersion::Current, false).len(),
            1,
            "one residual has changed"
        );
        // An encoder that has its own residual ignores the shard's copy.
        let expected = push_and_commit(&mut encoder, 3, 4);
        let zeros = vec![0.0; other.slice_map.shard_slices(0).iter().map(|piece| piece.flat.len()).sum()];
        assert!(other.restore_residual(0, CLIENT, &zeros).is_ok());
        assert_eq!(push_and_commit(&mut other, 3, 4), expected);
    }
}

/// A shard may request residuals for a checkpoint before it has restored its own part of them.
#[test]
fn partly_restored_residual_is_exported_only_to_restored_shards() {
    let (mut encoder, ..) = encoder("topk:1%", 2);
    let (mut other, ..) = self::encoder("topk:1%", 2);
    push_and_commit(&mut encoder, 3, 0);
    let exported =
        [0, 1].map(|shard| encoder.export_residuals(shard, ResidualVersion::Current, true).remove(0));
    let [first, second] = &exported;
    assert!(other.restore_residual(0, first.0, &first.1).is_ok());
    for all in [true, false] {
        assert_eq!(other.export_residuals(1, ResidualVersion::Current, all), [], "it would be zeros");
        assert_eq!(
            other.export_residuals(0, ResidualVersion::Current, all).len(),
            usize::from(all),
            "the shard already has the residual that it restored"
        );
    }
    assert!(other.restore_residual(1, second.0, &second.1).is_ok());
    assert_eq!(other.export_residuals(1, ResidualVersion::Current, true), std::slice::from_ref(second));
    push_and_commit(&mut other, 3, 1);
    assert_eq!(
        [0, 1].map(|shard| other.export_residuals(shard, ResidualVersion::Current, false).len()),
        [1, 1],
        "after a push, the residual is exported to all shards"
    );
}

#[test]
fn pre_round_residual_is_retained_until_next_round() {
    let (encoder, ..) = encoder("sign", 2);
    let mut encoder = encoder.with_rounds();
    push_and_commit(&mut encoder, 3, 0);
    let before = encoder.export_residuals(0, ResidualVersion::Current, true);
    let first = push_and_commit(&mut encoder, 3, 1);
    push_and_commit(&mut encoder, 4, 1);
    assert_eq!(
        encoder.export_residuals(0, ResidualVersion::Before(Step(1)), true),
        before,
        "client 4 had no residual"
    );
    assert_eq!(
        encoder.export_residuals(0, ResidualVersion::Before(Step(2)), true).len(),
        2,
        "round 1 is over by then"
    );
    assert_eq!(
        push_and_commit(&mut encoder, 3, 1),
        first,
        "the first attempt does not affect a repeated push"
    );
    let after = encoder.export_residuals(0, ResidualVersion::Current, true);
    push_and_commit(&mut encoder, 4, 2);
    assert_eq!(
        encoder.export_residuals(0, ResidualVersion::Before(Step(2)), true),
        after,
        "the export excludes round 2"
    );
}
