//! Loads a run's examples from files, partitions them among clients, and streams them to workers in a seeded
//! order.
//!
//! `Data` holds a training and a test `Dataset`, read from IDX files or tables. The `partition` module assigns
//! training examples to clients, `ExampleStream` selects the examples for each step, and `BatchBuffer`
//! gathers them for the model. The `hashed` module streams examples instead of loading them, and
//! `ratings` loads those of the recommender. All three find their files with `TextFiles`, and read them with `rows`.
//!
//! A `Dataset` is never empty, all of its examples have the same number of features, and every label is below
//! its number of classes. Example indices fit in `u32`.

mod batch_buffer;
pub mod built_in;
mod columns;
mod dictionary;
mod encoding;
mod error;
mod evaluate;
mod files;
mod foreign;
pub mod hashed;
mod holdout;
mod idx;
mod inference;
mod lakehouse;
mod layout;
mod names;
mod numbers;
mod one_hot;
mod overview;
mod parquet;
pub mod partition;
mod partitioned;
mod pipe;
mod planned;
mod preload;
pub mod ratings;
mod record;
mod record_reader;
mod records;
mod rows;
mod scaling;
mod site;
mod split;
mod stream;
mod table;
mod table_file;
mod text;
mod values;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytemuck::cast_slice;
use windlass_common::plan::Schema;
use xxhash_rust::xxh3::Xxh3;

pub use batch_buffer::BatchBuffer;
pub use columns::preview_names;
pub use error::DataError;
pub use evaluate::{check_input_shape, evaluate_model};
pub use files::TextFiles;
pub use holdout::TEST_ONE_IN;
pub use inference::{
    ColumnKind, Extent, Hashing, Inference, InferredColumn, OTHER_LABEL_COLUMNS, other_label_column,
};
pub use layout::FileKind;
pub use names::find_similar_names;
use one_hot::OneHot;
pub use overview::{Overview, select_columns};
pub use partition::{FeatureNoise, partition_iid};
pub use partitioned::PartitionedDataset;
pub use pipe::{is_pipe, save_pipe};
pub use planned::{
    infer_parts, load_for_plan, load_test_examples, load_unlabeled_with_ids, partition_for_plan,
    partition_for_worker,
};
pub use preload::{Preload, load_with_preload};
pub use scaling::Scaling;
pub use site::SiteDataOptions;
pub use stream::ExampleStream;
pub use table_file::{ReadRules, TableFile};

/// The maximum number of examples in the training or test set. Example indices have 32 bits.
pub const EXAMPLES_MAX: u64 = u32::MAX as u64;
/// The maximum number of features per example.
pub const FEATURES_MAX: u64 = 1 << 20;
/// The maximum number of classes.
pub const CLASSES_MAX: usize = 65_536;
/// The maximum number of distinct values in the column that identifies each example's client.
pub const GROUPS_MAX: usize = 1 << 20;
/// The maximum size of a decompressed IDX file, and of the training or test features in memory (16 GiB).
pub const BYTES_MAX: u64 = 1 << 34;
/// The default name of the label column in a CSV file.
pub const LABEL_COLUMN: &str = "label";
/// The bytes of memory that this process may use, if the program has set them. A container's limit needs this, because
/// the system kills a process there instead of failing an allocation.
pub static MEMORY_LIMIT: OnceLock<u64> = OnceLock::new();

/// Fails if a table with so many bytes cannot be in memory twice, as it is while rows are held out.
fn check_memory(file: &Path, bytes: u64) -> Result<(), DataError> {
    let Some(limit) = MEMORY_LIMIT.get().filter(|&&limit| 2 * bytes > limit) else { return Ok(()) };
    Err(DataError::Memory {
        file: file.to_owned(),
        limit: *limit,
        source: std::io::ErrorKind::OutOfMemory.into(),
    })
}

/// The features of all examples, in row-major order.
#[derive(Clone, Debug, PartialEq)]
pub enum Features {
    /// 8-bit pixels, which are divided by 255 when they are read. They are stored as bytes, which take a
    /// quarter of the memory of `f32`.
    Bytes(Vec<u8>),
    /// Features that need no conversion.
    Floats(Vec<f32>),
}

impl Features {
    fn len(&self) -> usize {
        match self {
            Self::Bytes(values) => values.len(),
            Self::Floats(values) => values.len(),
        }
    }
}

/// The grouping of examples by a CSV column that identifies each example's client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Groups {
    /// The column's name.
    pub column: String,
    /// For each example, the index of its group in `names`.
    pub of_example: Vec<u32>,
    /// The column's distinct values, sorted. Each has at least one example.
    pub names: Vec<String>,
}

/// Examples with their labels.
#[derive(Clone, Debug, PartialEq)]
pub struct Dataset {
    features: Features,
    labels: Vec<u32>,
    feature_count: usize,
    /// Present if `features` has one number for each categorical column, instead of its inputs.
    one_hot: Option<OneHot>,
    /// The number of classes. Every label is below it.
    classes: usize,
    /// The client that owns each example, if a group column was loaded.
    groups: Option<Groups>,
    /// Messages about suspicious contents of the source file, such as unknown categories.
    warnings: Vec<String>,
    /// The number of missing cells of the source file that have been filled in.
    filled_cells: u64,
    /// The hash of each row of a table, which decides whether it is held out.
    hashes: Vec<u64>,
}

impl Dataset {
    /// Creates a dataset with `features.len() / labels.len()` features per example.
    ///
    /// # Panics
    /// If there are no examples or no features, the features do not divide evenly, or a label is not below
    /// `classes`.
    pub fn new(features: Features, labels: Vec<u32>, classes: usize) -> Self {
        assert!(
            !labels.is_empty() && features.len() > 0,
            "a dataset needs at least one example and one feature"
        );
        assert!(
            features.len().is_multiple_of(labels.len()),
            "every example must have the same number of features"
        );
        assert!(
            labels.iter().all(|&label| (label as usize) < classes),
            "labels are below the number of classes"
        );
        let feature_count = features.len() / labels.len();
        Self {
            features,
            labels,
            feature_count,
            one_hot: None,
            classes,
            groups: None,
            warnings: Vec::new(),
            filled_cells: 0,
            hashes: Vec::new(),
        }
    }

    /// Attaches a grouping to the examples.
    ///
    /// # Panics
    /// If an example has no group, or a group has no name.
    #[must_use]
    pub fn with_groups(self, groups: Groups) -> Self {
        assert_eq!(groups.of_example.len(), self.len(), "every example has a group");
        let names = groups.names.len();
        assert!(groups.of_example.iter().all(|&group| (group as usize) < names), "every group has a name");
        Self { groups: Some(groups), ..self }
    }

    /// The group of each example, if a group column was loaded. Test examples have no groups.
    pub fn groups(&self) -> Option<&Groups> {
        self.groups.as_ref()
    }

    /// Warnings about unknown categories in the file. They quote its contents, so they must stay on this
    /// node.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The number of missing cells in the file, each of which has been replaced by its column's mean.
    pub fn filled_cells(&self) -> u64 {
        self.filled_cells
    }

    /// Number of examples.
    pub fn len(&self) -> usize {
        self.labels.len()
    }

    /// Always false, because loading rejects a file without examples.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// The memory used by the features and labels, in bytes.
    pub fn bytes(&self) -> u64 {
        let feature = if let Features::Bytes(_) = self.features { 1 } else { 4 };
        self.features.len() as u64 * feature + self.labels.len() as u64 * 4
    }

    /// Number of features per example.
    pub fn feature_count(&self) -> usize {
        self.feature_count
    }

    /// Number of classes. Labels range from 0 to `classes - 1`.
    pub fn classes(&self) -> usize {
        self.classes
    }

    /// The labels of all examples.
    pub fn labels(&self) -> &[u32] {
        &self.labels
    }

    /// Replaces the contents of `buffer` with the examples at `indices`.
    ///
    /// # Panics
    /// If an index is out of range.
    pub fn gather(&self, indices: &[u32], buffer: &mut BatchBuffer) {
        let BatchBuffer { bytes, floats, labels } = buffer.clear();
        let width = self.stored_width();
        let ranges = indices.iter().map(|&index| index as usize * width..(index as usize + 1) * width);
        match &self.features {
            Features::Bytes(values) => {
                prefetch(ranges.clone().map(|range| &values[range]));
                ranges.for_each(|range| bytes.extend_from_slice(&values[range]));
            }
            Features::Floats(values) => match &self.one_hot {
                Some(one_hot) => one_hot.expand(ranges.map(|range| &values[range]), floats),
                None => ranges.for_each(|range| floats.extend_from_slice(&values[range])),
            },
        }
        labels.extend(indices.iter().map(|&index| self.labels[index as usize]));
    }

    /// The number of elements of `features` per example.
    fn stored_width(&self) -> usize {
        self.features.len() / self.len()
    }

    /// The inputs of each example, unless they are bytes.
    fn input_rows(&self) -> Option<impl Iterator<Item = Cow<'_, [f32]>> + Clone> {
        let Features::Floats(values) = &self.features else { return None };
        Some(one_hot::input_rows(values, self.stored_width(), self.one_hot.as_ref()))
    }

    fn hash(&self, hash: &mut Xxh3) {
        for size in [self.len(), self.feature_count, self.classes] {
            hash.update(&(size as u64).to_le_bytes());
        }
        match &self.features {
            Features::Bytes(values) => {
                hash.update(b"bytes");
                hash.update(values);
            }
            Features::Floats(_) => {
                hash.update(b"float");
                self.input_rows().into_iter().flatten().for_each(|row| hash.update(cast_slice(&row)));
            }
        }
        hash.update(cast_slice(&self.labels));
        let Some(groups) = &self.groups else { return };
        hash.update(b"group");
        hash.update(cast_slice(&groups.of_example));
        for name in &groups.names {
            hash.update(&(name.len() as u64).to_le_bytes());
            hash.update(name.as_bytes());
        }
    }
}

/// Prefetches rows by reading one byte of each cache line. The rows are scattered in memory, and this lets
/// the CPU fetch many at once, whereas copying them one by one would stall on each.
fn prefetch<'a>(rows: impl Iterator<Item = &'a [u8]>) {
    const LINE: usize = 64;
    let bytes = rows.flat_map(|row| row.iter().step_by(LINE));
    std::hint::black_box(bytes.fold(0, |all, byte| all ^ byte));
}

/// The training and test data of a run.
#[derive(Clone, Debug)]
pub struct Data {
    /// The examples to train on.
    pub train: Dataset,
    /// The examples to evaluate the model on.
    pub test: Dataset,
    /// The directory or file that the data was loaded from.
    pub source: PathBuf,
    /// The class and feature names from the files.
    pub names: DataNames,
}

/// The class and feature names of a dataset, and the replacements for its missing values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DataNames {
    /// The name of each class. For IDX files, the names are the class indices.
    pub classes: Vec<String>,
    /// The feature columns; empty for IDX files.
    pub features: Vec<String>,
    /// The replacements for missing feature values. Empty if no value is missing.
    pub missing: Vec<f32>,
}

impl Data {
    /// Returns a hash with which two nodes can check that they have the same data. It is the XXH3 of the
    /// sizes, features, labels and groups, and does not depend on which files they were loaded from.
    pub fn fingerprint(&self) -> u64 {
        let mut hash = Xxh3::new();
        self.train.hash(&mut hash);
        self.test.hash(&mut hash);
        hash.digest()
    }
}

/// Loads a dataset. In CSV files, the labels are in the column `label`.
///
/// `path` is one of the following:
///
/// - A directory with four IDX files, optionally gzipped: images and labels for training (`train` in the
///   name) and for testing (`t10k` or `test`), such as `train-images-idx3-ubyte.gz` or
///   `emnist-digits-test-labels-idx1-ubyte`.
/// - A directory with `train.csv` and `test.csv`, optionally gzipped.
/// - A single file, or a directory of part files, of which about one example in six is held out for testing. Both sets
///   keep the order of the file.
///
/// CSV files have a header row. All columns except the label are numeric and are used without scaling. Labels
/// are text or numbers, and are mapped in sorted order to the classes 0, 1, 2 and so on.
///
/// # Errors
/// If a file is missing or invalid. The error names the file, what it contains and what was expected.
pub fn load(path: &Path) -> Result<Data, DataError> {
    load_with_options(path, ColumnOptions::new(&Schema::default()))
}

/// Whether the path is a table or a directory of them, as opposed to IDX data.
pub fn is_table(path: &Path) -> bool {
    matches!(files::find_split_file(path, "train"), Ok(Some(_)))
        || matches!(TextFiles::find(path, None, ReadRules::default()), Ok(Some(_)))
}

/// Options that specify how the columns of CSV files are interpreted.
#[derive(Clone, Copy, Debug)]
struct ColumnOptions<'a> {
    /// The name of the column that holds the labels.
    label: &'a str,
    /// The column that names the owner of a training example.
    group: Option<&'a str>,
    /// The name or position of a column whose cells accompany the predictions.
    carried: Option<&'a str>,
    /// The schema that the files must match, if it names any classes or features.
    schema: &'a Schema,
    /// Whether numbers that are written in different ways, such as 0 and 0.0, are the same label.
    merges_numeric_labels: bool,
    /// Whether a label such as `NA` is missing, unless it is a known class. An empty one always is.
    skips_missing_labels: bool,
    rules: ReadRules,
}

impl<'a> ColumnOptions<'a> {
    /// The options of a new run without flags.
    const fn new(schema: &'a Schema) -> Self {
        let rules = ReadRules {
            is_legacy: false,
            is_legacy_plan: false,
            has_escapes_by_part: false,
            depends_on_header: false,
            has_old_zeros: false,
        };
        Self {
            label: LABEL_COLUMN,
            group: None,
            carried: None,
            schema,
            merges_numeric_labels: true,
            skips_missing_labels: true,
            rules,
        }
    }
}

fn load_with_options(path: &Path, columns: ColumnOptions<'_>) -> Result<Data, DataError> {
    if let (Err(source), false) = (std::fs::metadata(path), built_in::exists(path)) {
        return Err(DataError::NoSuchPath { path: path.to_owned(), source });
    }
    let test_path = columns.schema.test_path.as_deref().map(Path::new);
    let (train, test, names) = match TextFiles::find(path, test_path, columns.rules)? {
        Some(files) if files.test.is_empty() => table::load_with_holdout(&files.train, columns)?,
        Some(files) => table::load_train_and_test(&files.train, &files.test, columns)?,
        None => return load_images(path, columns),
    };
    Ok(Data { train, test, source: path.to_owned(), names })
}

fn load_images(directory: &Path, columns: ColumnOptions<'_>) -> Result<Data, DataError> {
    let files = idx::find(directory)?.ok_or_else(|| files::no_data_error(directory))?;
    if let Some(column) = columns.group {
        return Err(DataError::NoColumns { folder: directory.to_owned(), column: column.to_owned() });
    }
    if columns.schema.test_path.is_some() {
        return Err(DataError::invalid(
            directory,
            None,
            "`--test-data` cannot be used with IDX files",
            "remove the flag",
        ));
    }
    idx::load(&files, directory)?.with_schema_classes(columns.schema)
}

#[cfg(test)]
mod tests {
    use windlass_models as models;

    use super::*;

    const MNIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../data/mnist");

    #[test]
    fn mnist_loads_correctly() {
        let data = load(Path::new(MNIST)).unwrap();
        assert_eq!((data.train.len(), data.test.len()), (60_000, 10_000));
        assert_eq!((data.train.feature_count(), data.train.classes()), (784, 10));
        assert_eq!((data.test.feature_count(), data.test.classes()), (784, 10));
        assert_eq!(data.train.labels()[..10], [5, 0, 4, 1, 9, 2, 1, 3, 1, 4]);
        assert_eq!(data.test.labels()[..5], [7, 2, 1, 0, 4]);
        // The sums of all pixels follow from their known means, 33.318 and 33.791.
        let sum = |dataset: &Dataset| match &dataset.features {
            Features::Bytes(pixels) => pixels.iter().map(|&p| u64::from(p)).sum::<u64>(),
            Features::Floats(_) => unreachable!(),
        };
        assert_eq!((sum(&data.train) as f64 / 47.04e6 * 1e3).round(), 33_318.0);
        assert_eq!((sum(&data.test) as f64 / 7.84e6 * 1e3).round(), 33_791.0);
        let again = load(Path::new(MNIST)).unwrap();
        assert_eq!(data.fingerprint(), again.fingerprint());
    }

    fn bytes() -> Dataset {
        Dataset::new(Features::Bytes(vec![0, 51, 255, 1, 2, 3]), vec![1, 0, 2], 3)
    }

    #[test]
    fn gather_copies_examples_unchanged() {
        let floats = Dataset::new(Features::Floats(vec![-1.5, 300.0]), vec![0, 1], 2);
        // No earlier contents may remain, even if they had the other element type.
        let mut buffer = BatchBuffer { bytes: vec![9; 100], floats: vec![9.0; 100], labels: vec![7; 100] };
        for _ in 0..2 {
            bytes().gather(&[1, 0, 1], &mut buffer);
            let batch = buffer.batch();
            let models::Features::Bytes(features) = batch.features else { panic!("{batch:?}") };
            assert_eq!(features, ndarray::array![[255, 1], [0, 51], [255, 1]]);
            assert_eq!(batch.labels, [0, 1, 0]);
            floats.gather(&[1, 0], &mut buffer);
            let batch = buffer.batch();
            let models::Features::Floats(features) = batch.features else { panic!("{batch:?}") };
            assert_eq!(features, ndarray::array![[300.0], [-1.5]]);
            assert_eq!(batch.labels, [1, 0]);
        }
        bytes().gather(&[], &mut buffer);
        assert!(buffer.batch().is_empty());
    }

    #[test]
    fn fingerprint_distinguishes_datasets() {
        let of = |train: Dataset, test: Dataset| {
            Data { train, test, source: PathBuf::from("x"), names: DataNames::default() }.fingerprint()
        };
        let make = |features: &[u8], labels: &[u32], classes| {
            Dataset::new(Features::Bytes(features.to_vec()), labels.to_vec(), classes)
        };
        let floats = |features: &[f32]| Dataset::new(Features::Floats(features.to_vec()), vec![1, 0, 2], 3);
        let grouped = |groups: &[u32], names: [&str; 2]| {
            let (column, names) = ("writer".to_owned(), names.map(str::to_owned).to_vec());
            bytes().with_groups(Groups { column, of_example: groups.to_vec(), names })
        };
        let mut fingerprints = vec![
            of(bytes(), bytes()),
            of(make(&[0, 51, 255, 1, 2, 4], &[1, 0, 2], 3), bytes()),
            of(make(&[0, 51, 255, 1, 2, 3], &[1, 0, 1], 3), bytes()),
            of(make(&[0, 51, 255, 1, 2, 3], &[1, 0, 2], 4), bytes()),
            of(make(&[0, 51, 255], &[1, 0, 2], 3), bytes()),
            of(bytes(), make(&[0, 51, 255], &[1, 0, 2], 3)),
            of(floats(&[0.0; 3]), bytes()),
            of(floats(&[0.0, 0.0, -0.0]), bytes()),
            of(grouped(&[0, 1, 0], ["v", "w"]), bytes()),
            of(grouped(&[0, 1, 1], ["v", "w"]), bytes()),
            of(grouped(&[0, 1, 0], ["v", "u"]), bytes()),
        ];
        assert_eq!(fingerprints[0], of(bytes(), bytes()));
        fingerprints.sort_unstable();
        fingerprints.dedup();
        assert_eq!(fingerprints.len(), 11);
    }

    #[test]
    fn load_errors_name_the_expected_files() {
        let directory = tempfile::tempdir().unwrap();
        let error = |path: &Path| load(path).unwrap_err().to_string();
        assert!(error(&directory.path().join("absent")).contains("absent"));
        let nothing = error(directory.path());
        assert!(nothing.contains("train-images-idx3-ubyte") && nothing.contains("train.csv"), "{nothing}");
        std::fs::write(directory.path().join("train.csv"), "a,label\n1,2\n").unwrap();
        assert!(error(directory.path()).contains("no test.csv in "));
        std::fs::rename(directory.path().join("train.csv"), directory.path().join("test.csv")).unwrap();
        assert!(error(directory.path()).contains("no train.csv in "));
        let schema = Schema::default();
        let grouped = ColumnOptions { group: Some("writer"), ..ColumnOptions::new(&schema) };
        let columns = load_with_options(Path::new(MNIST), grouped).unwrap_err().to_string();
        assert!(columns.contains("mnist contains IDX files, which have no column writer; "), "{columns}");
    }
}
