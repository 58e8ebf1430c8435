//! Evaluates and applies a trained model with hashed features.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use windlass_checkpoint::{TrainedRows, tables_path};
use windlass_common::exit::Exit;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::Plan;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_worker::data::hashed::{ExampleSource, Split, indexed_copy};
use windlass_worker::data::{ReadRules, TextFiles};
use windlass_worker::hashed::Totals;
use windlass_worker::models::{BatchParameters, HashedModel, SparseBatch};

use super::family::{Emit, Prediction, Remark, Rows, SavedModel, TestResults, Unlabeled, as_warnings};
use crate::run_dir::model_file;

/// A saved model.
pub(super) struct TrainedHashed {
    model: HashedModel,
    dense: Vec<f32>,
    /// `None` if the rows are among the dense parameters.
    table: Option<TrainedRows>,
    /// The feature columns that the first batch is checked on, and the warnings about them.
    columns: Vec<String>,
    warnings: OnceLock<Vec<String>>,
}

impl TrainedHashed {
    /// Loads a model file and the table next to it.
    ///
    /// # Errors
    /// If a file is unreadable, or does not match the plan.
    pub(super) fn load(file: &Path, plan: &Plan) -> Outcome<Self> {
        let (model, path) = (HashedModel::of_plan(plan).or_exit(Exit::Input)?, tables_path(file));
        let table = plan.model.tables.first().map(|spec| TrainedRows::read(&path, spec)).transpose();
        let table = table
            .or_fail(Exit::Input, format!("could not load the embedding table from {}", path.display()))?;
        // With an L1 penalty, known values may have no weight either.
        let is_sparse = matches!(plan.optimizer, Optimizer::Ftrl(ftrl) if ftrl.l1 > 0.0);
        let columns = if is_sparse { Vec::new() } else { plan.data.schema.features.clone() };
        Ok(Self { model, dense: model_file::load(file, plan)?, table, columns, warnings: OnceLock::new() })
    }

    /// The [scores](HashedModel::scores) of a batch that has just been read.
    fn scores(&self, batch: &mut SparseBatch) -> Vec<f32> {
        let ids = &self.model.index(batch);
        self.indexed_scores(batch, ids)
    }

    /// Warnings about the columns in which the first batch had only unknown values.
    pub(super) fn warnings(&self) -> &[String] {
        self.warnings.get().map_or(&[], Vec::as_slice)
    }

    pub(super) fn indexed_scores(&self, batch: &SparseBatch, ids: &[u64]) -> Vec<f32> {
        let rows = &self.rows(ids);
        let is_unknown = |&(column, _): &(usize, &String)| {
            let mut features = (0..batch.len()).filter_map(|example| batch.features(example).nth(column));
            features.all(|(row, value)| value != 0.0 && rows[row * self.model.dim()] == 0.0)
        };
        let warning = |(_, name)| {
            format!(
                "warning: the first rows have only values of column {name:?} that the model has not trained \
                 on [unknown-category]"
            )
        };
        self.warnings
            .get_or_init(|| self.columns.iter().enumerate().filter(is_unknown).map(warning).collect());
        self.model.scores(BatchParameters { bias: &self.dense, ids, rows }, batch)
    }

    /// Evaluates the model on all examples of a source, and returns the warnings about its rows.
    ///
    /// # Errors
    /// If they cannot be read.
    pub(super) fn totals(&self, plan: &Plan, source: &ExampleSource) -> Outcome<(Totals, Vec<String>)> {
        let mut totals = Totals::new(plan);
        let read =
            source.read(plan, &mut |batch, _| totals.add(&self.model, self.scores(batch), batch.labels()));
        read.map(|warnings| (totals, as_warnings(&warnings))).or_exit(Exit::Input)
    }

    fn rows(&self, ids: &[u64]) -> Vec<f32> {
        self.table.as_ref().map_or_else(|| self.model.dense_rows(&self.dense, ids), |table| table.gather(ids))
    }
}

impl SavedModel for TrainedHashed {
    fn plan_for_copy(&self, plan: &Plan, path: &Path) -> Option<Plan> {
        indexed_copy(plan, path)
    }

    fn evaluate(&self, plan: &Plan, rows: Rows<'_>, remark: Remark) -> Outcome<TestResults> {
        let source = match rows {
            Rows::TestSetOf(path) => test_source(plan, path)?,
            Rows::All(path) => {
                ExampleSource::Labeled(TextFiles::of_test(path, ReadRules::of(plan)).or_exit(Exit::Input)?)
            }
        };
        let (totals, warnings) = self.totals(plan, &source)?;
        warnings.iter().chain(self.warnings()).for_each(|text| remark(text));
        let (examples, by_class) = (totals.overall().examples, totals.by_class.clone());
        Ok(TestResults { metrics: totals.into_metrics(), examples, by_class, ..TestResults::default() })
    }

    fn columns(&self, plan: &Plan) -> Option<&'static [&'static str]> {
        plan.is_regression().then_some(&["prediction"])
    }

    fn predict(&self, plan: &Plan, rows: Unlabeled<'_>, remark: Remark, emit: Emit<'_>) -> Outcome<()> {
        let (path, id_column) = rows;
        let (is_libsvm, target) =
            plan.hashed().map_or((false, None), |hashed| (hashed.libsvm, hashed.target));
        if id_column.is_some() && is_libsvm {
            return Err(Failure::usage("`--id-column` cannot be used with a LIBSVM file")
                .with_hint("remove the flag"));
        }
        let files = TextFiles::of_test(path, ReadRules::of(plan)).or_exit(Exit::Input)?;
        let source = ExampleSource::Unlabeled(files, id_column.map(str::to_owned));
        source.read(plan, &mut |_, _| {}).or_exit(Exit::Input)?;
        let read = source.read(plan, &mut |batch, ids| {
            for (index, scores) in self.scores(batch).chunks_exact_mut(self.model.outputs()).enumerate() {
                self.model.activate(scores, 0.0);
                let both = [1.0 - scores[0], scores[0]];
                let prediction = match (target, &*scores) {
                    (Some([mean, deviation]), _) => {
                        Prediction::Number((mean + deviation * f64::from(scores[0])) as f32)
                    }
                    (None, [_]) => Prediction::Probabilities(&both),
                    (None, probabilities) => Prediction::Probabilities(probabilities),
                };
                emit(ids.get(index), prediction);
            }
        });
        self.warnings().iter().for_each(|text| remark(text));
        read.map(|_| ()).or_exit(Exit::Input)
    }
}

/// The test set of a run whose data is at `path`.
///
/// # Errors
/// If the test files are missing.
pub(super) fn test_source(plan: &Plan, path: &Path) -> Outcome<ExampleSource> {
    if plan.hashed().is_some_and(|hashed| hashed.test_rows > 0) {
        return Ok(ExampleSource::HeldOut(path.to_owned(), Split::Test));
    }
    let test = plan.data.schema.test_path.as_ref().map_or(path.to_owned(), PathBuf::from);
    TextFiles::of_test(&test, ReadRules::of(plan)).map(ExampleSource::Labeled).or_exit(Exit::Input)
}
