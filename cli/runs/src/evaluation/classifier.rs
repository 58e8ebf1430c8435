//! Evaluates and applies a dense classifier, during its run and afterwards.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::records::Metrics;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_worker::data::{self, BatchBuffer, Data, DataNames};
use windlass_worker::models::by_name;

use super::dataset::{self, fingerprint};
use super::family::{
    Emit, Labels, Prediction, Remark, Rows, RunData, SavedModel, TestResults, Unlabeled, as_warnings,
};
use super::scorer::{ClientSplit, Scorer, all_cores};
use crate::run_dir::model_file;

/// The number of rows that are classified at once.
const BATCH_SIZE: u32 = 1000;

/// The parameters of a dense model.
pub(super) struct Classifier(pub(super) Vec<f32>);

impl SavedModel for Classifier {
    fn plan_for_copy(&self, plan: &Plan, path: &Path) -> Option<Plan> {
        let data = data::load_for_plan(plan, path).ok()?;
        (fingerprint(&data) == plan.data.fingerprint).then(|| plan.clone())
    }

    fn evaluate(&self, plan: &Plan, rows: Rows<'_>, remark: Remark) -> Outcome<TestResults> {
        let (data, has_changed) = match rows {
            // The embedded MNIST is no directory, and without classes, only the training set defines them.
            Rows::All(path) if path.exists() && !plan.data.schema.classes.is_empty() => {
                let test = data::load_test_examples(plan, path).or_exit(Exit::Input)?;
                (
                    Data { train: test.clone(), test, source: path.to_owned(), names: DataNames::default() },
                    false,
                )
            }
            Rows::All(path) | Rows::TestSetOf(path) => {
                let mut data = data::load_for_plan(plan, path).or_exit(Exit::Input)?;
                let has_changed = fingerprint(&data) != plan.data.fingerprint;
                if plan.data.validation > 0 {
                    let mut whole = plan.clone();
                    whole.data.validation = 0;
                    data = data::load_for_plan(&whole, path).or_exit(Exit::Input)?;
                }
                (data, has_changed)
            }
        };
        let scorer = dataset::scorer(plan, data, None)?;
        scorer.remarks().iter().for_each(|text| remark(text));
        Ok(TestResults {
            metrics: scorer.metrics(&self.0, all_cores()).or_exit(Exit::System)?,
            examples: scorer.test().len() as u64,
            by_class: scorer.score_classes(&self.0).or_exit(Exit::System)?,
            unknown: None,
            has_changed,
        })
    }

    fn columns(&self, _plan: &Plan) -> Option<&'static [&'static str]> {
        None
    }

    fn predict(&self, plan: &Plan, rows: Unlabeled<'_>, remark: Remark, emit: Emit<'_>) -> Outcome<()> {
        let (path, id_column) = rows;
        if plan.data.schema.features.is_empty() {
            let message = format!("the run {} was not trained on a CSV file with named columns", plan.name);
            return Err(Failure::new(Exit::Input, message)
                .with_hint("use `windlass eval` to evaluate it on labeled data"));
        }
        let mut model = by_name(&plan.model.name).or_exit(Exit::Input)?;
        let (rows, ids) = data::load_unlabeled_with_ids(plan, path, id_column).or_exit(Exit::Input)?;
        as_warnings(rows.warnings()).iter().for_each(|text| remark(text));
        let (mut batch, mut probabilities) = (BatchBuffer::default(), Vec::new());
        let count = u32::try_from(rows.len()).expect("row indices fit in 32 bits");
        for start in (0..count).step_by(BATCH_SIZE as usize) {
            rows.gather(&Vec::from_iter(start..count.min(start.saturating_add(BATCH_SIZE))), &mut batch);
            probabilities.clear();
            model.probabilities(&self.0, batch.batch(), &mut probabilities);
            for (index, row) in (start as usize..).zip(probabilities.chunks_exact(rows.classes())) {
                emit(ids.get(index), Prediction::Probabilities(row));
            }
        }
        Ok(())
    }
}

impl RunData for Scorer {
    fn evaluate_file(&self, file: &Path, plan: &Plan, known: Option<Metrics>) -> Outcome<Metrics> {
        known.map_or_else(
            || self.metrics(&model_file::load(file, plan)?, all_cores()).or_exit(Exit::System),
            Ok,
        )
    }

    fn labels(&self) -> Labels {
        Labels::Classes(self.label_counts())
    }

    fn prediction_counts(&self, file: &Path, plan: &Plan) -> Option<Vec<u64>> {
        self.count_predictions(&model_file::load(file, plan).ok()?).ok()
    }

    fn split(&self) -> Option<&ClientSplit> {
        self.split.as_ref()
    }

    fn bytes(&self) -> (u64, u64) {
        (self.train().bytes(), self.test().bytes())
    }

    fn remarks(&self) -> Vec<String> {
        as_warnings(self.train().warnings().iter().chain(self.test().warnings()))
    }

    fn in_memory(&self) -> Option<&Scorer> {
        Some(self)
    }
}
