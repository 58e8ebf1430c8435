//! Computes the validation metrics of a built-in model.

use windlass_common::metric::{ACCURACY, AUC, LOSS, auc};

use crate::data::{BatchBuffer, Dataset, evaluate_model};
use crate::models::Model;

const EVALUATION_BATCH_SIZE: usize = 256;

/// The metrics that a site reports for a built-in model: the accuracy, the loss, and the AUC if there are two classes
/// and both occur.
pub fn validation_metrics(
    model: &mut dyn Model,
    parameters: &[f32],
    examples: &Dataset,
) -> Vec<(String, f64)> {
    let score = evaluate_model(model, parameters, examples, EVALUATION_BATCH_SIZE);
    let mut metrics = vec![(ACCURACY.into(), score.accuracy()), (LOSS.into(), score.loss())];
    if model.input().classes == 2 {
        let are_positive = examples.labels().iter().map(|&label| label == 1);
        let scores = log_odds(model, parameters, examples).into_iter().zip(are_positive);
        metrics.extend(auc(scores.collect()).map(|area| (AUC.into(), area)));
    }
    metrics
}

/// Unlike probabilities close to 1, the log odds of confident predictions do not round to a tie.
fn log_odds(model: &mut dyn Model, parameters: &[f32], examples: &Dataset) -> Vec<f32> {
    let (mut buffer, mut odds) = (BatchBuffer::default(), Vec::new());
    for indices in Vec::from_iter(0..examples.len() as u32).chunks(EVALUATION_BATCH_SIZE) {
        let mut probabilities = Vec::new();
        examples.gather(indices, &mut buffer);
        model.probabilities(parameters, buffer.batch(), &mut probabilities);
        odds.extend(
            probabilities.as_chunks().0.iter().map(|[negative, positive]| positive.ln() - negative.ln()),
        );
    }
    odds
}
