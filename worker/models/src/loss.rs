//! Computes the cross-entropy loss, its gradient and the number of correct predictions from a model's logits.

use super::EvalMetrics;

/// Replaces each row of `logits`, of shape `[examples, classes]`, with the gradient of its cross-entropy
/// times `scale`. Returns the sum of the cross-entropies.
///
/// `libm` is used because its results are bitwise identical on every machine.
pub(super) fn cross_entropy_gradient(logits: &mut [f32], labels: &[u32], classes: usize, scale: f32) -> f64 {
    let mut sum = 0.0;
    for (row, &label) in logits.chunks_exact_mut(classes).zip(labels) {
        let label = label as usize;
        let (loss, total) = cross_entropy(row, label);
        sum += f64::from(loss);
        for value in row.iter_mut() {
            *value = *value / total * scale;
        }
        row[label] -= scale;
    }
    sum
}

/// Computes the evaluation metrics for `logits`, of shape `[examples, classes]`. The logits are overwritten.
pub(super) fn evaluate(logits: &mut [f32], labels: &[u32], classes: usize) -> EvalMetrics {
    let mut score = EvalMetrics::default();
    for (row, &label) in logits.chunks_exact_mut(classes).zip(labels) {
        let label = label as usize;
        score.correct += u64::from(is_argmax(row, label));
        score.loss_sum += f64::from(cross_entropy(row, label).0);
        score.examples += 1;
    }
    score
}

/// Appends the probability of each class for each row of `logits` ([examples, classes]), which is
/// overwritten.
pub(super) fn probabilities(logits: &mut [f32], classes: usize, output: &mut Vec<f32>) {
    for row in logits.chunks_exact_mut(classes) {
        let (_, total) = cross_entropy(row, 0);
        output.extend(row.iter().map(|value| value / total));
    }
}

/// Returns the cross-entropy of one row of logits and the softmax denominator. Each logit is replaced with
/// `exp(logit - largest)`, and the denominator is their sum.
///
/// Subtracting the largest logit prevents overflow in `exp` without changing the probabilities. If a logit is
/// NaN or positive infinity, the loss is NaN: `max` skips NaN, but the sum propagates it.
fn cross_entropy(row: &mut [f32], label: usize) -> (f32, f32) {
    let largest = row.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let label_logit = row[label] - largest;
    let mut total = 0.0;
    for value in row.iter_mut() {
        *value = libm::expf(*value - largest);
        total += *value;
    }
    (libm::logf(total) - label_logit, total)
}

/// Whether `label` is the index of the row's first maximum. Always false if a logit is NaN.
fn is_argmax(row: &[f32], label: usize) -> bool {
    let label_logit = row[label];
    row[..label].iter().all(|&other| label_logit > other)
        && row[label..].iter().all(|&other| label_logit >= other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uniform_logits_give_log_of_class_count() {
        let mut logits = [2.0; 8];
        let loss = cross_entropy_gradient(&mut logits, &[1, 3], 4, 0.5);
        assert!((loss - 2.0 * 4.0_f64.ln()).abs() < 1e-6);
        assert_eq!(logits, [0.125, -0.375, 0.125, 0.125, 0.125, 0.125, 0.125, -0.375]);
    }

    #[test]
    fn probabilities_add_up_to_one() {
        let mut found = vec![9.0];
        probabilities(&mut [0.0, 0.0, 500.0, -500.0], 2, &mut found);
        assert_eq!(found, [9.0, 0.5, 0.5, 1.0, 0.0]);
    }

    #[test]
    fn large_outputs_do_not_overflow() {
        let mut logits = [1e30, 0.0, -1e30];
        let score = evaluate(&mut logits, &[0], 3);
        assert_eq!(score, EvalMetrics { loss_sum: 0.0, correct: 1, examples: 1 });
    }

    #[test]
    fn divergence_is_not_hidden() {
        for bad in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            for index in 0..3 {
                let mut logits = [0.0; 3];
                logits[index] = bad;
                let mut copy = logits;
                let loss = cross_entropy_gradient(&mut logits, &[1], 3, 1.0);
                // A single logit of negative infinity means a probability of 0, which is valid for any class
                // but the label.
                let is_valid = bad == f32::NEG_INFINITY && index != 1;
                assert_eq!(loss.is_finite(), is_valid, "{bad} at {index}");
                assert_eq!(evaluate(&mut copy, &[1], 3).loss_sum.is_finite(), is_valid);
            }
        }
        assert!(evaluate(&mut [f32::NEG_INFINITY; 2], &[0], 2).loss_sum.is_nan());
    }

    #[test]
    fn argmax_ties_go_to_the_first_class() {
        let correct = |row: &[f32], label| evaluate(&mut row.to_vec(), &[label], row.len()).correct;
        assert_eq!((correct(&[1.0, 1.0, 0.0], 0), correct(&[1.0, 1.0, 0.0], 1)), (1, 0));
        assert_eq!(correct(&[0.0, 0.0, 2.0], 2), 1);
        assert_eq!(correct(&[f32::NAN, 1.0], 1), 0);
        assert_eq!(correct(&[1.0, f32::NAN], 0), 0);
    }
}
