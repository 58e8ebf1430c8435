//! Evaluates the built-in models with hashed features.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use windlass_checkpoint::{TrainedRows, tables_path};
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::Plan;
use windlass_common::records::Metrics;
use windlass_report::format::with_commas;
use windlass_worker::data::TextFiles;
use windlass_worker::data::hashed::{ExampleSource, Split, TrainingFiles};
use windlass_worker::hashed::Totals;
use windlass_worker::models::{BatchParameters, HashedModel, SparseBatch};

use super::dataset;
use super::evaluator::EvalBackend;
use super::memo::Memo;
use super::sparse::SparseScorer;
use crate::error::{OrExit, Outcome};
use crate::run_dir::model_file;

/// The most examples that the launcher holds in memory, to evaluate the snapshots of a run.
pub(crate) const SAMPLE_ROWS_MAX: usize = 100_000;
/// The memory of one feature of an example, and of a worker's buffers.
const FEATURE_BYTES: u64 = 12;
const STREAM_BYTES: u64 = 32 << 20;

/// A saved model.
pub(crate) struct TrainedHashed {
    pub(crate) model: HashedModel,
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
    pub(crate) fn load(file: &Path, plan: &Plan) -> Outcome<Self> {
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
    pub(crate) fn scores(&self, batch: &mut SparseBatch) -> Vec<f32> {
        let ids = &self.model.index(batch);
        self.indexed_scores(batch, ids)
    }

    /// Warnings about the columns in which the first batch had only unknown values.
    pub(crate) fn warnings(&self) -> &[String] {
        self.warnings.get().map_or(&[], Vec::as_slice)
    }

    fn indexed_scores(&self, batch: &SparseBatch, ids: &[u64]) -> Vec<f32> {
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

    /// Evaluates the model on all examples of a source.
    ///
    /// # Errors
    /// If they cannot be read.
    pub(crate) fn evaluate(&self, plan: &Plan, source: &ExampleSource) -> Outcome<Totals> {
        let mut totals = Totals::new(plan);
        let read =
            source.read(plan, &mut |batch, _| totals.add(&self.model, self.scores(batch), batch.labels()));
        read.map(|()| totals).or_exit(Exit::Input)
    }

    fn rows(&self, ids: &[u64]) -> Vec<f32> {
        self.table.as_ref().map_or_else(|| self.model.dense_rows(&self.dense, ids), |table| table.gather(ids))
    }
}

/// The test set of a run whose data is at `path`.
///
/// # Errors
/// If the test files are missing.
pub(crate) fn test_source(plan: &Plan, path: &Path) -> Outcome<ExampleSource> {
    if plan.hashed().is_some_and(|hashed| hashed.test_rows > 0) {
        return Ok(ExampleSource::HeldOut(path.to_owned(), Split::Test));
    }
    let test = plan.data.schema.test_path.as_ref().map_or(path.to_owned(), PathBuf::from);
    TextFiles::of_test(&test).map(ExampleSource::Labeled).or_exit(Exit::Input)
}

/// Examples in memory, with the ids of their rows.
struct Sample {
    batch: SparseBatch,
    ids: Vec<u64>,
    /// The number of examples in the whole source.
    count: u64,
}

/// The examples that a run is evaluated on.
pub(crate) struct HashedScorer {
    model: HashedModel,
    has_table: bool,
    source: ExampleSource,
    sample: Arc<Sample>,
    /// The results on no examples.
    empty: Totals,
    notes: Vec<String>,
    /// The results of evaluating the first model file.
    final_warnings: OnceLock<Vec<String>>,
    final_class_counts: OnceLock<[Vec<u64>; 2]>,
}

impl fmt::Debug for HashedScorer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HashedScorer").field("source", &self.source).finish_non_exhaustive()
    }
}

impl HashedScorer {
    /// Takes the validation examples if there are any, and otherwise the test examples.
    ///
    /// # Errors
    /// If they cannot be read, or the plan's model is invalid.
    pub(crate) fn new(plan: &Plan, path: &Path) -> Outcome<Self> {
        static SAMPLES: Memo<Sample> = Memo::new();
        let model = HashedModel::of_plan(plan).or_exit(Exit::Input)?;
        let source = match plan.data.validation {
            0 => test_source(plan, path)?,
            _ => ExampleSource::HeldOut(path.to_owned(), Split::Validation),
        };
        let sample = SAMPLES.get(format!("{:?}", (&source, &plan.data)), || {
            let (mut batch, count) = source.sample(plan, SAMPLE_ROWS_MAX).or_exit(Exit::Input)?;
            Ok(Sample { ids: model.index(&mut batch), batch, count })
        })?;
        let [sampled, count] = [sample.batch.len() as u64, sample.count].map(with_commas);
        let note = (sampled != count).then(|| format!("note: the final model is evaluated on all {count} examples, and earlier ones on {sampled} of them"));
        Ok(Self {
            notes: Vec::from_iter(note),
            final_warnings: OnceLock::new(),
            model,
            has_table: plan.has_tables(),
            source,
            sample,
            empty: Totals::new(plan),
            final_class_counts: OnceLock::new(),
        })
    }

    /// Verifies the plan's data, or a copy of it at `path`, and loads its examples.
    ///
    /// # Errors
    /// If it is missing, or is not the plan's.
    pub(crate) fn of_plan(plan: &Plan, path: Option<&Path>) -> Outcome<Self> {
        let path = dataset::locate(plan, path)?;
        TrainingFiles::new(plan, path).verify().or_exit(Exit::Input)?;
        let mut scorer = Self::new(plan, path)?;
        let planned = plan.hashed().map_or(0, |hashed| hashed.files.len());
        if let Ok(Some(files)) = TextFiles::find(path, plan.data.schema.test_path.as_deref().map(Path::new))
            && files.train.len() > planned
        {
            scorer.notes.push(format!(
                "note: the run reads only the {planned} of the {} files that had rows when it was planned",
                files.train.len()
            ));
        }
        Ok(scorer)
    }

    /// The number of the model's rows that the examples in memory use.
    pub(crate) fn used_rows(&self) -> usize {
        self.sample.ids.len()
    }

    fn totals(&self, scores: Vec<f32>) -> Totals {
        let mut totals = self.empty.clone();
        totals.add(&self.model, scores, self.sample.batch.labels());
        totals
    }
}

impl EvalBackend for HashedScorer {
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        let Sample { batch, ids, .. } = &*self.sample;
        let dense_rows = (!self.has_table).then(|| self.model.dense_rows(parameters, ids));
        let rows = dense_rows.as_deref().unwrap_or(&parameters[self.model.outputs()..]);
        Ok(self
            .totals(self.model.scores(BatchParameters { bias: parameters, ids, rows }, batch))
            .into_metrics())
    }

    fn rows(&self) -> Vec<(TableId, &[u64])> {
        Vec::from_iter(self.has_table.then_some((HashedModel::TABLE, &self.sample.ids[..])))
    }
}

impl SparseScorer for HashedScorer {
    fn evaluate_file(&self, file: &Path, plan: &Plan) -> Outcome<Metrics> {
        let trained = TrainedHashed::load(file, plan)?;
        let totals = if self.sample.batch.len() as u64 == self.sample.count {
            self.totals(trained.indexed_scores(&self.sample.batch, &self.sample.ids))
        } else {
            trained.evaluate(plan, &self.source)?
        };
        self.final_warnings.get_or_init(|| trained.warnings().to_vec());
        if !plan.is_regression() {
            let labels = totals.by_class.iter().map(|class| class.examples).collect();
            self.final_class_counts.get_or_init(|| [labels, totals.predictions.clone()]);
        }
        Ok(totals.into_metrics())
    }

    fn bytes(&self) -> (u64, u64) {
        (STREAM_BYTES, FEATURE_BYTES * self.sample.batch.feature_count() as u64)
    }

    fn remarks(&self) -> Vec<String> {
        self.notes.iter().chain(self.final_warnings.get().into_iter().flatten()).cloned().collect()
    }

    fn final_class_counts(&self) -> Option<[Vec<u64>; 2]> {
        self.final_class_counts.get().cloned()
    }
}
