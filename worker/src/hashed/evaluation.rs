//! Accumulates the metrics of a model with hashed features over batches.

use windlass_common::metric::{AUC, RMSE, auc};
use windlass_common::plan::Plan;
use windlass_common::records::Metrics;

use crate::models::{EvalMetrics, HashedModel};

/// The results on the examples so far.
#[derive(Clone, Debug)]
pub struct Totals {
    /// The results on the examples of each class. A regression has one entry, in standardized units.
    pub by_class: Vec<EvalMetrics>,
    /// How often each class was predicted.
    pub predictions: Vec<u64>,
    /// With two classes, each example's logit and whether it is of the second.
    logits: Vec<(f32, bool)>,
    /// The standard deviation of a continuous label.
    deviation: Option<f64>,
    /// The sum of the squares of its standardized values.
    label_squares: f64,
}

impl Totals {
    /// The results on no examples.
    pub fn new(plan: &Plan) -> Self {
        let classes = plan.data.schema.classes.len().max(1);
        Self {
            predictions: vec![0; classes],
            by_class: vec![EvalMetrics::default(); classes],
            logits: Vec::new(),
            label_squares: 0.0,
            deviation: plan.hashed().and_then(|hashed| hashed.target).map(|[_, deviation]| deviation),
        }
    }

    /// Adds examples with their [scores](HashedModel::scores).
    pub fn add(&mut self, model: &HashedModel, mut scores: Vec<f32>, labels: &[f32]) {
        for (scores, &label) in scores.chunks_exact_mut(model.outputs()).zip(labels) {
            let class = if self.deviation.is_some() { 0 } else { label as usize };
            // Ties go to the first class.
            let predicted = if self.by_class.len() == 2 {
                self.logits.push((scores[0], class == 1));
                usize::from(scores[0] > 0.0)
            } else {
                (0..scores.len()).rev().max_by(|&a, &b| scores[a].total_cmp(&scores[b])).unwrap_or(0)
            };
            self.predictions[predicted] += 1;
            self.label_squares += f64::from(label * label);
            let loss_sum = model.activate(scores, label).into();
            self.by_class[class] +=
                EvalMetrics { loss_sum, correct: u64::from(predicted == class), examples: 1 };
        }
    }

    /// The results on all classes together.
    pub fn overall(&self) -> EvalMetrics {
        let mut sum = EvalMetrics::default();
        self.by_class.iter().for_each(|class| sum += *class);
        sum
    }

    /// For a regression, the mean squared error of always predicting the mean of the training labels.
    pub fn squared_error_of_mean(&self) -> Option<f64> {
        self.deviation
            .map(|deviation| self.label_squares / self.overall().examples as f64 * deviation * deviation)
    }

    /// The accuracy, the log loss and the AUC of a classifier, or the squared error and the RMSE of a regression.
    pub fn into_metrics(self) -> Metrics {
        let overall = self.overall();
        if let Some(deviation) = self.deviation {
            let loss = overall.loss() * deviation * deviation;
            return Metrics {
                accuracy: None,
                loss: Some(loss),
                metrics: [(RMSE.to_owned(), loss.sqrt())].into(),
            };
        }
        let metrics = auc(self.logits).map(|auc| (AUC.to_owned(), auc)).into_iter().collect();
        Metrics { accuracy: Some(overall.accuracy()), loss: Some(overall.loss()), metrics }
    }
}
