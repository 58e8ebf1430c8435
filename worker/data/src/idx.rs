//! Reads datasets in the IDX format of MNIST.
//!
//! A file consists of a big-endian magic number (0x0803 for a three-dimensional byte array, 0x0801 for a
//! one-dimensional one), a big-endian 32-bit size per dimension, and then the bytes (Y. LeCun, C. Cortes, C.
//! J. C. Burges, "The MNIST database").

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use windlass_common::plan::Schema;

use super::pipe::SharedFile;
use super::text::{GZIP_MAGIC, read_error};
use super::{BYTES_MAX, Data, DataError, DataNames, Dataset, EXAMPLES_MAX, FEATURES_MAX, Features, built_in};

/// The maximum compression ratio of Deflate, in which a match of 258 bytes can take as little as two bits.
const COMPRESSION_RATIO_MAX: u64 = 1032;

/// What a file holds, and its number of dimensions.
type IdxKind = (&'static str, u32);
const IMAGES: IdxKind = ("images", 3);
const LABELS: IdxKind = ("labels", 1);

/// The files of the training images and labels, and those of the test set.
pub(super) type IdxFiles = [[PathBuf; 2]; 2];

/// Finds the files of an IDX dataset in a directory. Returns `None` if none of them is present.
pub(super) fn find(directory: &Path) -> Result<Option<IdxFiles>, DataError> {
    let (train, test) = (find_pair(directory, true)?, find_pair(directory, false)?);
    if train.iter().chain(&test).all(Result::is_err) {
        return Ok(None);
    }
    let ([images, labels], [test_images, test_labels]) = (train, test);
    Ok(Some([[images?, labels?], [test_images?, test_labels?]]))
}

/// Finds the images and the labels of a split, each of which is an error if it is missing. They are recognized by parts
/// of their names, so that the names of both MNIST and EMNIST work.
fn find_pair(directory: &Path, is_train: bool) -> Result<[Result<PathBuf, DataError>; 2], DataError> {
    let (split, prefix) = if is_train { ("training", "train") } else { ("test", "t10k") };
    let mut names = file_names(directory)?;
    names.retain(|name| {
        name.contains("train") == is_train && (name.contains(prefix) || name.contains("test"))
    });
    let find = |(kind, dimensions): IdxKind| {
        let mut found =
            names.iter().filter(|name| name.contains(kind) && name.contains(&format!("idx{dimensions}")));
        let Some(first) = found.next() else {
            let usual = format!("{prefix}-{kind}-idx{dimensions}-ubyte");
            return Ok(Err(DataError::missing(&format!("{usual} or {usual}.gz"), directory)));
        };
        // If a file is also there with `.gz`, the uncompressed one comes first.
        found.find(|name| name.strip_suffix(".gz") != Some(first)).map_or(
            Ok(Ok(directory.join(first))),
            |second| {
                let (role, first, second) = (format!("{split} {kind}"), first.clone(), second.clone());
                Err(DataError::Ambiguous { role, first, second, folder: directory.to_owned() })
            },
        )
    };
    Ok([find(IMAGES)?, find(LABELS)?])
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

/// Loads the training and test examples from their IDX files.
pub(super) fn load([train_files, test_files]: &IdxFiles, directory: &Path) -> Result<Data, DataError> {
    let (train, test) = (load_pair(train_files)?, load_pair(test_files)?);
    if train.feature_count != test.feature_count {
        return Err(DataError::FeatureCount {
            file: test_files[0].clone(),
            found: test.feature_count,
            train_file: train_files[0].clone(),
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
    let [Ok(images), Ok(labels)] = find_pair(directory, false)? else { return Ok(None) };
    load_pair(&[images, labels.clone()])?.with_classes(classes, &labels).map(Some)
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

fn load_pair([images_file, labels_file]: &[PathBuf; 2]) -> Result<Dataset, DataError> {
    let read = |file: &Path, kind| match built_in::content(file) {
        Some(content) => parse(file, content, content.len() as u64, kind),
        None => {
            let opened = SharedFile::open(file).map_err(|source| read_error(file, source))?;
            parse(file, BufReader::with_capacity(1 << 16, opened.clone()), opened.bytes, kind)
        }
    };
    // The labels are small, so an invalid file of them is detected before the images are read.
    let (labels, images) = (read(labels_file, LABELS)?, read(images_file, IMAGES)?);
    if images.examples != labels.examples {
        return Err(DataError::Counts {
            images_file: images_file.clone(),
            images: images.examples,
            labels_file: labels_file.clone(),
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

/// Reads a whole file of `length` bytes, which may be compressed with gzip. The header must account for all its contents.
fn parse(file: &Path, mut reader: impl BufRead, length: u64, kind: IdxKind) -> Result<IdxContent, DataError> {
    let is_gzip = reader.fill_buf().map_err(|source| read_error(file, source))?.starts_with(&GZIP_MAGIC);
    let mut reader: Box<dyn Read> =
        if is_gzip { Box::new(MultiGzDecoder::new(reader)) } else { Box::new(reader) };
    let owned = || file.to_owned();
    let mut read_up_to = |count: u64| {
        // The file's length caps the allocation, whatever its header claims.
        let length_max = length.saturating_mul(if is_gzip { COMPRESSION_RATIO_MAX } else { 1 });
        let mut bytes = Vec::with_capacity(count.min(length_max) as usize);
        (&mut reader).take(count).read_to_end(&mut bytes).map(|_| bytes).map_err(|source| match is_gzip {
            true => DataError::Gzip { file: owned(), source },
            false => read_error(file, source),
        })
    };
    // The magic number has the type code of unsigned bytes, and the number of dimensions.
    let (header_len, expected) = (4 + 4 * u64::from(kind.1), 0x0800 | kind.1);
    let header = read_up_to(header_len)?;
    let mut words = header.as_chunks().0.iter().copied().map(u32::from_be_bytes);
    let truncated = |found: u64, expected| DataError::Truncated { file: owned(), found, expected };
    if let Some(found) = words.next().filter(|&found| found != expected) {
        return Err(DataError::Magic { file: owned(), kind: kind.0, found, expected });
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
    let bytes = read_up_to(payload)?;
    if (bytes.len() as u64) < payload {
        return Err(truncated(header_len + bytes.len() as u64, header_len + payload));
    }
    // Reading to the end also makes gzip compare its checksum.
    if !read_up_to(1)?.is_empty() {
        return Err(DataError::Trailing { file: owned(), expected: header_len + payload });
    }
    Ok(IdxContent { examples, features, bytes })
}

#[cfg(test)]
mod tests;
