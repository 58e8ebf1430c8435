//! Evaluates a run of a model with hashed features on a sample of its test examples.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use windlass_common::embedding::{Conversion, Factors};
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::plan::{Partition, Plan};
use windlass_common::records::Metrics;
use windlass_process::{OrExit, Outcome};
use windlass_report::format::with_commas;
use windlass_worker::data::TextFiles;
use windlass_worker::data::hashed::{ClientRows, ExampleSource, Split, TrainingFiles};
use windlass_worker::hashed::Totals;
use windlass_worker::models::{BatchParameters, HashedModel, SparseBatch};

use super::dataset;
use super::evaluator::EvalBackend;
use super::family::{Labels, RunData, as_warnings};
use super::hashed_model::{TrainedHashed, test_source};
use super::memo::Memo;
use super::scorer::ClientSplit;

/// The most examples that the launcher holds in memory, to evaluate the snapshots of a run.
pub const SAMPLE_ROWS_MAX: usize = 100_000;
/// The memory of one feature of an example, and of a worker's buffers.
const FEATURE_BYTES: u64 = 12;
const STREAM_BYTES: u64 = 32 << 20;

/// Examples in memory, with the ids of their rows.
struct Sample {
    batch: SparseBatch,
    ids: Vec<u64>,
    /// The number of examples in the whole source.
    count: u64,
    warnings: Vec<String>,
}

/// The examples that a run is evaluated on.
pub struct HashedScorer {
    model: HashedModel,
    has_table: bool,
    /// Present if the rows of a snapshot's table have to be converted like those of a saved model.
    factors: Option<Factors>,
    split: Option<ClientSplit>,
    /// The memory of a worker's examples.
    train_bytes: u64,
    source: ExampleSource,
    sample: Arc<Sample>,
    /// The results on no examples.
    empty: Totals,
    notes: Vec<String>,
    /// The results of evaluating the first model file.
    last: OnceLock<FinalResults>,
}

struct FinalResults {
    warnings: Vec<String>,
    labels: Labels,
    predictions: Vec<u64>,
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
    pub fn new(plan: &Plan, path: &Path) -> Outcome<Self> {
        static SAMPLES: Memo<Sample> = Memo::new();
        let model = HashedModel::of_plan(plan).or_exit(Exit::Input)?;
        let source = match plan.data.validation {
            0 => test_source(plan, path)?,
            _ => ExampleSource::HeldOut(path.to_owned(), Split::Validation),
        };
        let sample = SAMPLES.get(format!("{:?}", (&source, &plan.data)), || {
            let (mut batch, count, warnings) =
                source.sample_with_warnings(plan, SAMPLE_ROWS_MAX).or_exit(Exit::Input)?;
            Ok(Sample { ids: model.index(&mut batch), batch, count, warnings })
        })?;
        let [sampled, count] = [sample.batch.len() as u64, sample.count].map(with_commas);
        let note = (sampled != count).then(|| format!("note: the final model is evaluated on all {count} examples, and earlier ones on {sampled} of them"));
        let split = split(plan, path)?;
        let example_bytes = FEATURE_BYTES * (1 + sample.batch.feature_count() / sample.batch.len()) as u64;
        Ok(Self {
            notes: note.into_iter().chain(as_warnings(&sample.warnings)).collect(),
            model,
            has_table: plan.has_tables(),
            factors: plan.model.tables.first().and_then(|table| table.factors),
            train_bytes: split.as_ref().map_or(STREAM_BYTES, |split| split.examples() * example_bytes),
            split,
            source,
            sample,
            empty: Totals::new(plan),
            last: OnceLock::new(),
        })
    }

    /// Verifies the plan's data, or a copy of it at `path`, and loads its examples.
    ///
    /// # Errors
    /// If it is missing, or is not the plan's.
    pub fn of_plan(plan: &Plan, path: Option<&Path>) -> Outcome<Self> {
        let path = dataset::locate(plan, path)?;
        TrainingFiles::new(plan, path).verify().or_exit(Exit::Input)?;
        let mut scorer = Self::new(plan, path)?;
        let planned = plan.hashed().map_or(0, |hashed| hashed.files.len());
        if let Ok(Some(files)) = TextFiles::of_plan(path, plan)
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
    pub fn used_rows(&self) -> usize {
        self.sample.ids.len()
    }

    /// The number of examples in memory, and of the rows that only one of them uses.
    pub fn examples_and_singletons(&self) -> (usize, usize) {
        let (batch, mut uses) = (&self.sample.batch, vec![0_u32; self.used_rows()]);
        (0..batch.len()).flat_map(|example| batch.features(example)).for_each(|(row, _)| uses[row] += 1);
        (batch.len(), uses.into_iter().filter(|&count| count == 1).count())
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
        let rows = &match self.has_table {
            true => {
                let mut rows = parameters[self.model.outputs()..].to_vec();
                if let Some(factors) = self.factors {
                    let each = ids.iter().zip(rows.chunks_exact_mut(self.model.dim()));
                    each.for_each(|(&id, row)| factors.convert_row(Conversion::Save, id, row));
                }
                rows
            }
            false => self.model.dense_rows(parameters, ids),
        };
        Ok(self
            .totals(self.model.scores(BatchParameters { bias: parameters, ids, rows }, batch))
            .into_metrics())
    }

    fn rows(&self) -> Vec<(TableId, &[u64])> {
        Vec::from_iter(self.has_table.then_some((HashedModel::TABLE, &self.sample.ids[..])))
    }
}

impl RunData for HashedScorer {
    fn evaluate_file(&self, file: &Path, plan: &Plan, _known: Option<Metrics>) -> Outcome<Metrics> {
        let trained = TrainedHashed::load(file, plan)?;
        let totals = if self.sample.batch.len() as u64 == self.sample.count {
            self.totals(trained.indexed_scores(&self.sample.batch, &self.sample.ids))
        } else {
            trained.totals(plan, &self.source)?.0
        };
        self.last.get_or_init(|| FinalResults {
            warnings: trained.warnings().to_vec(),
            labels: labels_of(&totals),
            predictions: totals.predictions.clone(),
        });
        Ok(totals.into_metrics())
    }

    fn labels(&self) -> Labels {
        let of_sample = || labels_of(&self.totals(vec![0.0; self.sample.batch.len() * self.model.outputs()]));
        self.last.get().map_or_else(of_sample, |last| last.labels.clone())
    }

    fn prediction_counts(&self, _file: &Path, _plan: &Plan) -> Option<Vec<u64>> {
        self.last.get().map(|last| last.predictions.clone())
    }

    fn split(&self) -> Option<&ClientSplit> {
        self.split.as_ref()
    }

    fn bytes(&self) -> (u64, u64) {
        (self.train_bytes, FEATURE_BYTES * self.sample.batch.feature_count() as u64)
    }

    fn remarks(&self) -> Vec<String> {
        self.notes
            .iter()
            .chain(self.last.get().into_iter().flat_map(|last| &last.warnings))
            .cloned()
            .collect()
    }
}

fn labels_of(totals: &Totals) -> Labels {
    match totals.squared_error_of_mean() {
        Some(squared_error) => Labels::Numbers { squared_error },
        None => Labels::Classes(totals.by_class.iter().map(|class| class.examples).collect()),
    }
}

/// Reads what decides the client of each training example.
///
/// # Errors
/// If the files are not those of the plan, or a row names no client.
pub fn client_rows(plan: &Plan, path: &Path) -> Outcome<Arc<ClientRows>> {
    static ROWS: Memo<ClientRows> = Memo::new();
    let key = format!("{:?}", (path, plan.clients.partition.group_column(), &plan.data));
    ROWS.get(key, || ClientRows::read(plan, path, None).or_exit(Exit::Input))
}

/// Partitions the examples among the plan's clients; `None` if they are iid, and so follow from the rows' numbers.
fn split(plan: &Plan, path: &Path) -> Outcome<Option<ClientSplit>> {
    if plan.clients.partition == Partition::Iid {
        return Ok(None);
    }
    let rows = client_rows(plan, path)?;
    let (partitions, table) = rows.partition(plan).or_exit(Exit::Usage)?;
    let names = rows.groups().map(|groups| groups.names.clone()).unwrap_or_default();
    Ok(Some(ClientSplit { names, table, clients: partitions.clients, held_out: Vec::new() }))
}
