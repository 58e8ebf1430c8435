//! Reads datasets in the IDX format of MNIST.
//!
//! A file consists of a big-endian magic number (0x0803 for a three-dimensional byte array, 0x0801 for a
//! one-dimensional one), a big-endian 32-bit size per dimension, and then the bytes (Y. LeCun, C. Cortes, C.
//! J. C. Burges, "The MNIST database").

use std::path::{Path, PathBuf};

use windlass_common::plan::Schema;

use super::source::FileSource;
use super::{BYTES_MAX, Data, DataError, DataNames, Dataset, EXAMPLES_MAX, FEATURES_MAX, Features, built_in};

/// The four files of an IDX dataset: images and labels, for training and for testing.
#[derive(Debug)]
pub(super) struct IdxFiles {
    train: SplitFiles,
    test: SplitFiles,
}

/// The paths of the image and label files of either the training set or the test set.
#[derive(Debug)]
struct SplitFiles {
    images: PathBuf,
    labels: PathBuf,
}

/// Whether an IDX file holds images or labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdxKind {
    Images,
    Labels,
}

impl IdxKind {
    fn name(self) -> &'static str {
        match self {
            Self::Images => "images",
            Self::Labels => "labels",
        }
    }

    fn dimensions(self) -> usize {
        match self {
            Self::Images => 3,
            Self::Labels => 1,
        }
    }

    /// The magic number, which combines the type code for unsigned bytes (0x08) with the number of
    /// dimensions.
    fn magic(self) -> u32 {
        0x0800 | self.dimensions() as u32
    }
}

/// Finds the files of an IDX dataset in a directory. Returns `None` if none of them is present.
///
/// Files are recognized by substrings of their names, so that the names of both MNIST and EMNIST work.
pub(super) fn find(directory: &Path) -> Result<Option<IdxFiles>, DataError> {
    let names = file_names(directory)?;
    let found = [
        find_unique(directory, &names, "training images", |n| is_train(n) && is_images(n))?,
        find_unique(directory, &names, "training labels", |n| is_train(n) && is_labels(n))?,
        find_unique(directory, &names, "test images", |n| is_test(n) && is_images(n))?,
        find_unique(directory, &names, "test labels", |n| is_test(n) && is_labels(n))?,
    ];
    let [train_images, train_labels, test_images, test_labels] = match found {
        [None, None, None, None] => return Ok(None),
        found => found,
    };
    let need = |found: Option<PathBuf>, sought| found.ok_or_else(|| DataError::missing(sought, directory));
    Ok(Some(IdxFiles {
        train: SplitFiles {
            images: need(train_images, "train-images-idx3-ubyte or train-images-idx3-ubyte.gz")?,
            labels: need(train_labels, "train-labels-idx1-ubyte or train-labels-idx1-ubyte.gz")?,
        },
        test: SplitFiles {
            images: need(test_images, "t10k-images-idx3-ubyte or t10k-images-idx3-ubyte.gz")?,
            labels: need(test_labels, "t10k-labels-idx1-ubyte or t10k-labels-idx1-ubyte.gz")?,
        },
    }))
}

fn is_train(name: &str) -> bool {
    name.contains("train")
}

fn is_test(name: &str) -> bool {
    !is_train(name) && (name.contains("t10k") || name.contains("test"))
}

fn is_images(name: &str) -> bool {
    name.contains("images") && name.contains("idx3")
}

fn is_labels(name: &str) -> bool {
    name.contains("labels") && name.contains("idx1")
}

/// The sorted names of the files in a directory.
pub(super) fn file_names(directory: &Path) -> Result<Vec<String>, DataError> {
    if let Some(names) = built_in::names(directory) {
        return Ok(names);
    }
    let read_error = |source| DataError::Read { file: directory.to_owned(), source };
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(read_error)? {
        let entry = entry.map_err(read_error)?;
        // Skip directories, because some archives unpack into directories that are named like the files. Also
        // skip names that are not Unicode, since they cannot belong to a dataset.
        if entry.path().is_file() {
            names.extend(entry.file_name().into_string());
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Finds the only file whose name matches `fits`. If a file exists both with and without `.gz`, the
/// uncompressed one is used.
fn find_unique(
    directory: &Path,
    names: &[String],
    role: &'static str,
    fits: impl Fn(&str) -> bool,
) -> Result<Option<PathBuf>, DataError> {
    let mut found: Option<&String> = None;
    for name in names.iter().filter(|name| fits(name)) {
        match found {
            None => found = Some(name),
            // In sorted order the plain name comes right before the compressed one.
            Some(first) if name.strip_suffix(".gz") == Some(first) => {}
            Some(first) => {
                let (first, second) = (first.clone(), name.clone());
                return Err(DataError::Ambiguous { role, first, second, folder: directory.to_owned() });
            }
        }
    }
    Ok(found.map(|name| directory.join(name)))
}

/// Loads the training and test examples from their IDX files.
pub(super) fn load(files: &IdxFiles, directory: &Path) -> Result<Data, DataError> {
    let train = load_pair(&files.train)?;
    let test = load_pair(&files.test)?;
    if train.feature_count != test.feature_count {
        return Err(DataError::FeatureCount {
            file: files.test.images.clone(),
            found: test.feature_count,
            train_file: files.train.images.clone(),
            expected: train.feature_count,
        });
    }
    // The test labels are validated later, once the run's classes are known.
    let names = DataNames {
        classes: (0..train.classes).map(|class| class.to_string()).collect(),
        ..DataNames::default()
    };
    Ok(Data { train, test, source: directory.to_owned(), names })
}

/// Loads the test examples from a directory, which need not contain training examples. Returns `None` if a
/// test file is missing.
pub(super) fn load_test(directory: &Path, classes: usize) -> Result<Option<Dataset>, DataError> {
    let names = file_names(directory)?;
    let images = find_unique(directory, &names, "test images", |name| is_test(name) && is_images(name))?;
    let labels = find_unique(directory, &names, "test labels", |name| is_test(name) && is_labels(name))?;
    let (Some(images), Some(labels)) = (images, labels) else { return Ok(None) };
    let pair = SplitFiles { images, labels };
    load_pair(&pair)?.with_classes(classes, &pair.labels).map(Some)
}

impl Data {
    /// Applies a schema's classes to IDX data. Some classes may have no examples. If the schema names no
    /// classes, those of the training data are used.
    pub(super) fn with_schema_classes(mut self, schema: &Schema) -> Result<Self, DataError> {
        if !schema.classes.is_empty() {
            self.names.classes.clone_from(&schema.classes);
        }
        let classes = self.names.classes.len();
        self.train = self.train.with_classes(classes, &self.source)?;
        self.test = self.test.with_classes(classes, &self.source)?;
        Ok(self)
    }

    /// Extends IDX data to `classes` classes if it has fewer. CSV data has named classes and is returned
    /// unchanged.
    ///
    /// # Errors
    /// Never, since classes are only added.
    pub fn with_classes_to(mut self, classes: usize) -> Result<Self, DataError> {
        let found = self.names.classes.len();
        if !self.names.features.is_empty() || found >= classes {
            return Ok(self);
        }
        self.names.classes.extend((found..classes).map(|class| class.to_string()));
        self.with_schema_classes(&Schema::default())
    }
}

impl Dataset {
    fn with_classes(mut self, classes: usize, file: &Path) -> Result<Self, DataError> {
        match self.labels.iter().position(|&label| label as usize >= classes) {
            None => {
                self.classes = classes;
                Ok(self)
            }
            Some(example) => Err(DataError::LabelRange {
                file: file.to_owned(),
                example,
                found: self.labels[example],
                largest: classes.saturating_sub(1) as u32,
            }),
        }
    }
}

fn load_pair(pair: &SplitFiles) -> Result<Dataset, DataError> {
    // Read the labels first. They are small, so an invalid label file is detected before the images are read.
    let labels = parse(&pair.labels, FileSource::open(&pair.labels)?, IdxKind::Labels)?;
    let images = parse(&pair.images, FileSource::open(&pair.images)?, IdxKind::Images)?;
    if images.examples != labels.examples {
        return Err(DataError::Counts {
            images_file: pair.images.clone(),
            images: images.examples,
            labels_file: pair.labels.clone(),
            labels: labels.examples,
        });
    }
    let classes = labels.bytes.iter().copied().max().map_or(0, usize::from) + 1;
    let labels = labels.bytes.into_iter().map(u32::from).collect();
    Ok(Dataset::new(Features::Bytes(images.bytes), labels, classes))
}

/// The dimensions and raw data of one IDX file.
#[derive(Debug, PartialEq)]
struct IdxContent {
    /// The number of images or labels in the file.
    examples: u64,
    /// Bytes per example.
    features: u64,
    /// The pixels or labels that follow the header.
    bytes: Vec<u8>,
}

/// Reads a whole file. The header must account for every byte of it.
fn parse(file: &Path, mut source: FileSource<'_>, kind: IdxKind) -> Result<IdxContent, DataError> {
    let owned = || file.to_owned();
    let header_len = 4 + 4 * kind.dimensions() as u64;
    let mut header = Vec::new();
    source.read_up_to(header_len, &mut header)?;
    let mut words = header.as_chunks().0.iter().copied().map(u32::from_be_bytes);
    let truncated = |found: u64, expected| DataError::Truncated { file: owned(), found, expected };

    // A file without a complete magic number is truncated. A file with a different magic number is of the
    // wrong kind.
    let magic = words.next().ok_or_else(|| truncated(header.len() as u64, header_len))?;
    if magic != kind.magic() {
        return Err(DataError::Magic {
            file: owned(),
            kind: kind.name(),
            found: magic,
            expected: kind.magic(),
        });
    }
    if (header.len() as u64) < header_len {
        return Err(truncated(header.len() as u64, header_len));
    }
    let examples = words.next().map_or(0, u64::from);
    let features = words.map(u64::from).product::<u64>();
    if examples == 0 || features == 0 {
        let what = if examples == 0 { "examples" } else { "pixels" };
        return Err(DataError::Empty { file: owned(), what });
    }
    DataError::check_limit(file, "examples", examples, EXAMPLES_MAX)?;
    DataError::check_limit(file, "pixels per image", features, FEATURES_MAX)?;
    // At most 2^32 times 2^20, so this cannot overflow.
    let payload = examples * features;
    if payload > BYTES_MAX {
        return Err(DataError::TooLarge { file: owned() });
    }

    let mut bytes = Vec::new();
    source.read_up_to(payload, &mut bytes)?;
    if (bytes.len() as u64) < payload {
        return Err(truncated(header_len + bytes.len() as u64, header_len + payload));
    }
    // Reading to the end also makes gzip compare its checksum.
    let mut rest = Vec::new();
    source.read_up_to(1, &mut rest)?;
    if !rest.is_empty() {
        return Err(DataError::Trailing { file: owned(), expected: header_len + payload });
    }
    Ok(IdxContent { examples, features, bytes })
}

#[cfg(test)]
mod tests;
