//! Checks the MLP's gradient against finite differences of an independent, slow reference implementation.

use super::*;
use crate::oracle;

#[test]
fn gradients_match_finite_differences() {
    // 600 examples are split into two micro-batches. Layers with at least 32 outputs skip the zeros of sparse
    // inputs. Otherwise they use the tiled kernels, unless they have too many inputs.
    for (sizes, examples) in [
        (&[7, 5][..], 4),
        (&[6, 9, 3], 1),
        (&[5, 8, 7, 4], 11),
        (&[140, 33], 3),
        (&[9, 32, 7, 4], 11),
        (&[3, 4, 2], 600),
        (&[6, 41, 2], 600),
        (&[6, 33, 34, 3], 600),
        (&[12, 40, 77, 5], 27),
        (&[6, 600, 33, 3], 3),
    ] {
        let mut model = Mlp::new(sizes);
        let loss = |parameters: &[f64], features: &[f32], labels: &[u32]| {
            oracle::mlp_loss(sizes, parameters, features, labels)
        };
        oracle::check_model(&mut model, examples, 20, loss);
    }
}

#[test]
fn gradient_of_2nn_matches_finite_differences() {
    let sizes = [784, 200, 200, 10];
    oracle::check_model(&mut Mlp::new(&sizes), 2, 20, |parameters, features, labels| {
        oracle::mlp_loss(&sizes, parameters, features, labels)
    });
}

#[test]
fn wide_layers_skip_zeros_in_sparse_inputs() {
    for (outputs, others_are, expected) in [(32, 0.0, true), (31, 0.0, false), (32, 0.5, false)] {
        let mut model = Mlp::new(&[10, outputs, 3]);
        let features: Vec<f32> = (0..40).map(|i| if i % 4 == 0 { 1.0 } else { others_are }).collect();
        let parameters = oracle::parameters(&model, 3);
        let batch = Batch::new(&features, &[0, 1, 2, 0]);
        let mut gradient = vec![f32::NAN; parameters.len()];
        model.gradient(&parameters, batch, &mut gradient);
        assert_eq!(model.input_caches[0].is_sparse, expected, "{outputs} outputs, others are {others_are}");
        // A weight row has a nonzero gradient exactly when its feature is nonzero in some example.
        let is_read = |feature: usize| features[feature..].iter().step_by(10).any(|&value| value != 0.0);
        for (feature, row) in gradient[..10 * outputs].chunks(outputs).enumerate() {
            assert_eq!(row.iter().any(|&g| g != 0.0), is_read(feature), "feature {feature}");
        }
    }
}

#[test]
fn sgd_step_subtracts_the_scaled_gradient() {
    // The cases cover sparse and dense features, tiled and untiled layers, and a batch that is split into
    // micro-batches.
    for (sizes, one_in, examples) in [
        (&[30, 40, 33, 3][..], 4, 10),
        (&[30, 40, 33, 3], 4, 100),
        (&[30, 40, 33, 3], 1, 10),
        (&[30, 4], 4, 10),
        (&[520, 40, 3], 1, 7),
        (&[6, 33, 3], 4, 600),
    ] {
        oracle::check_step(&mut Mlp::new(sizes), one_in, examples);
    }
}

#[test]
fn reused_buffers_do_not_affect_results() {
    oracle::check_reuse(|| Box::new(Mlp::new(&[12, 33, 40, 4])));
}

#[test]
fn non_contiguous_features_are_supported() {
    // The first layer is computed in tiles.
    let mut model = Mlp::new(&[12, 40, 3]);
    let parameters = oracle::parameters(&model, 3);
    let (features, labels) = oracle::examples(model.input(), 9);
    let batch = Batch::new(&features, &labels);
    let (mut expected, mut found) = (vec![f32::NAN; parameters.len()], vec![f32::NAN; parameters.len()]);
    let loss = model.gradient(&parameters, batch, &mut expected);
    let transposed = oracle::transposed_features(batch);
    let batch = Batch { features: Features::Floats(transposed.t()), labels: &labels };
    assert!((model.gradient(&parameters, batch, &mut found) - loss).abs() < 1e-6);
    oracle::assert_close(&found, &expected.iter().map(|&g| f64::from(g)).collect::<Vec<_>>(), "gradient");
}

#[test]
fn byte_features_match_float_features() {
    // The cases cover sparse and dense features, a layer that is too narrow to use sparsity, and a batch that
    // is split into micro-batches.
    for (sizes, one_in, examples) in
        [(&[30, 40, 3][..], 5, 9), (&[30, 40, 3], 1, 9), (&[30, 4], 5, 9), (&[6, 33, 3], 4, 600)]
    {
        oracle::check_bytes(&mut Mlp::new(sizes), one_in, examples);
    }
}

#[test]
fn divergence_is_not_hidden() {
    oracle::check_divergence(&mut Mlp::new(&[4, 3]));
    oracle::check_divergence(&mut Mlp::new(&[4, 6, 5, 3]));
    oracle::check_divergence(&mut Mlp::new(&[4, 32, 5, 3]));
}

#[test]
#[should_panic(expected = "not defined")]
fn empty_batch_panics() {
    Mlp::new(&[2, 2]).gradient(&[0.0; 6], Batch::new(&[], &[]), &mut [0.0; 6]);
}
