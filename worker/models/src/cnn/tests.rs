//! Checks the CNN's gradient against finite differences of an independent, slow reference implementation.

use super::*;
use crate::{Features, oracle};

/// Dimensions that are small enough for the slow reference implementation. The second stage has one matrix
/// product per kernel row, as in the full-size network.
const SMALL: CnnSizes = CnnSizes { side: 8, filters: [5, 6], hidden: 7, classes: 3 };

fn check(sizes: CnnSizes, examples: usize, coordinates: usize) {
    oracle::check_model(
        &mut Cnn::with_sizes(sizes),
        examples,
        coordinates,
        |parameters, features, labels| oracle::cnn_loss(sizes, parameters, features, labels),
    );
}

#[test]
fn gradients_match_finite_differences() {
    check(SMALL, 1, 30);
    check(SMALL, 5, 30);
    // This batch is split into two micro-batches.
    check(CnnSizes { side: 4, filters: [2, 3], hidden: 3, classes: 2 }, 70, 10);
}

#[test]
fn full_size_gradient_matches_finite_differences() {
    check(Cnn::new().sizes, 1, 3);
}

#[test]
fn reused_buffers_do_not_affect_results() {
    oracle::check_reuse(|| Box::new(Cnn::with_sizes(SMALL)));
}

#[test]
fn byte_features_match_float_features() {
    oracle::check_bytes(&mut Cnn::with_sizes(SMALL), 3, 7);
}

#[test]
fn divergence_is_not_hidden() {
    oracle::check_divergence(&mut Cnn::with_sizes(SMALL));
}

#[test]
fn non_contiguous_images_are_supported() {
    let mut model = Cnn::with_sizes(SMALL);
    let parameters = oracle::parameters(&model, 1);
    let (features, labels) = oracle::examples(model.input(), 6);
    let expected = model.score(&parameters, Batch::new(&features, &labels));
    // The same images in column-major order.
    let transposed = oracle::transposed_features(Batch::new(&features, &labels));
    let batch = Batch { features: Features::Floats(transposed.t()), labels: &labels };
    assert_eq!(model.score(&parameters, batch), expected);
}
