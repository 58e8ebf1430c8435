//! Evaluates the global models of a study on a site's held-out examples.

use windlass_common::ids::ClientId;
use windlass_common::metric::{ACCURACY, AUC, LOSS};
use windlass_common::plan::Plan;
use windlass_common::wire::WorkerReport;

use super::validation_metrics;
use crate::client::{BlockingClient, ClientError, Next};
use crate::data::Dataset;
use crate::models::Model;

/// Evaluates models on a site's held-out examples, which are scaled like its training examples.
#[derive(Debug)]
pub(crate) struct Validator {
    examples: Dataset,
    /// Whether there are enough examples for their metrics to leave the site.
    may_report: bool,
}

impl Validator {
    pub(crate) fn new(plan: &Plan, mut examples: Dataset, rows_min: u64) -> Self {
        if let Some(scale) = &plan.data.schema.scale {
            examples.apply(scale);
        }
        let may_report = examples.len() as u64 >= rows_min;
        if !may_report {
            tracing::warn!(
                "this site sends no validation metrics, because it has fewer test rows than `--min-rows {rows_min}`"
            );
        }
        Self { examples, may_report }
    }

    /// Evaluates a global model, and reports its metrics.
    pub(super) fn evaluate_and_report(
        &self,
        client: &mut BlockingClient,
        model: &mut dyn Model,
        parameters: &[f32],
        is_final: bool,
    ) -> Result<(), ClientError> {
        let metrics = validation_metrics(model, parameters, &self.examples);
        let [accuracy, loss, auc] = [ACCURACY, LOSS, AUC]
            .map(|wanted| metrics.iter().find(|(name, _)| name == wanted).map(|&(_, value)| value));
        tracing::info!(accuracy, loss, auc, is_final, "validated the global model");
        if !self.may_report {
            return Ok(());
        }
        client.report_validation(self.examples.len() as u64, metrics, is_final)
    }

    /// Waits for the final model and evaluates it. Returns the next step instead if a restarted server
    /// resumes training.
    pub(super) fn evaluate_final_model(
        &self,
        client: &mut BlockingClient,
        model: &mut dyn Model,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        let next = client.result(parameters)?;
        if next == Next::Finished {
            // Fetch the exact parameters, because pulled parameters may be compressed.
            let mut exact = client.values();
            client.fetch(Some(&mut exact), false)?;
            self.evaluate_and_report(client, model, &exact, true)?;
        }
        Ok(next)
    }

    /// Evaluates the model of every round, without training.
    pub(crate) fn validate_only(
        &self,
        client: &mut BlockingClient,
        model: &mut dyn Model,
    ) -> Result<WorkerReport, ClientError> {
        let mut parameters = client.values();
        let mut next = client.pull(&mut parameters)?;
        loop {
            if next == Next::Finished
                && self.evaluate_final_model(client, model, &mut parameters)? == Next::Finished
            {
                return Ok(WorkerReport { finished: true, ..WorkerReport::default() });
            }
            self.evaluate_and_report(client, model, &parameters, false)?;
            client.drop_out(ClientId(client.worker().0))?;
            next = client.pull(&mut parameters)?;
        }
    }
}
