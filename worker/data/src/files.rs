//! Finds the text files that a data path stands for.

use std::path::{Path, PathBuf};

use super::table::find_split_file;
use super::{DataError, idx};

/// The extensions of part files, before any `.gz`. They may also have a number, or none.
const PART_EXTENSIONS: [&str; 8] = ["csv", "tsv", "txt", "dat", "data", "svm", "libsvm", "svmlight"];
/// The maximum number of part files, all of which the plan lists.
const PARTS_MAX: usize = 50_000;
/// How deep subdirectories such as `day=3/hour=7` may be nested. This also ends loops of links.
const DEPTH_MAX: usize = 8;

/// The files of a dataset in a text format.
#[derive(Clone, Debug, Default)]
pub struct TextFiles {
    /// The training files, sorted by path. There is at least one.
    pub train: Vec<PathBuf>,
    /// The test files, if any.
    pub test: Vec<PathBuf>,
    /// Whether the training files are the parts in a directory.
    pub are_parts: bool,
    /// The other visible files in that directory.
    pub ignored: Vec<PathBuf>,
}

impl TextFiles {
    /// Resolves a file, a directory with `train.csv`, or a directory of part files. `test` is the path of
    /// `--test-data`. Returns `None` for anything else, such as IDX files or a pipe.
    ///
    /// # Errors
    /// If a directory is unreadable or incomplete, or its parts seem to include test data.
    pub fn find(path: &Path, test: Option<&Path>) -> Result<Option<Self>, DataError> {
        let mut files =
            Self { test: test.map(Self::of_test).transpose()?.unwrap_or_default(), ..Self::default() };
        if path.is_file() {
            files.train.push(path.to_owned());
        } else if !path.is_dir() || idx::find(path)?.is_some() {
            return Ok(None);
        } else if let Some(train) = find_split_file(path, "train")? {
            files.train.push(train);
            if test.is_none() {
                files.test.push(
                    find_split_file(path, "test")?.ok_or_else(|| DataError::missing("test.csv", path))?,
                );
            }
        } else if test.is_some() || find_split_file(path, "test")?.is_none() {
            files.add_parts(path, DEPTH_MAX)?;
            files.exclude_test_data(path, test)?;
        }
        Ok(Some(files).filter(|files| !files.train.is_empty()))
    }

    /// Resolves a file, a directory with `test.csv`, or a directory of part files, to evaluate a model on.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn of_test(path: &Path) -> Result<Vec<PathBuf>, DataError> {
        if !path.is_dir() {
            return Ok(vec![path.to_owned()]);
        }
        let mut files = Self { train: Vec::from_iter(find_split_file(path, "test")?), ..Self::default() };
        if files.train.is_empty() && find_split_file(path, "train")?.is_none() {
            files.add_parts(path, DEPTH_MAX)?;
        }
        if files.train.is_empty() { Err(DataError::missing("test.csv", path)) } else { Ok(files.train) }
    }

    fn add_parts(&mut self, directory: &Path, depth: usize) -> Result<(), DataError> {
        let entries =
            std::fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut paths: Vec<PathBuf> =
            entries.map_err(|source| DataError::Read { file: directory.to_owned(), source })?;
        paths.sort();
        self.are_parts = true;
        for path in paths {
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            // Spark and Hadoop leave checksums, markers such as `_SUCCESS`, and empty parts.
            if name.starts_with(['.', '_'])
                || path.is_file() && path.metadata().is_ok_and(|file| file.len() == 0)
            {
                continue;
            }
            if path.is_dir() && name.contains('=') && depth > 0 {
                self.add_parts(&path, depth - 1)?;
            } else if path.is_file() && is_part(&name) {
                self.train.push(path);
            } else {
                self.ignored.push(path);
            }
        }
        if self.train.len() > PARTS_MAX {
            let (found, limit) = (self.train.len() as u64, PARTS_MAX as u64);
            return Err(DataError::TooMany { file: directory.to_owned(), what: "files", found, limit });
        }
        Ok(())
    }

    fn exclude_test_data(&mut self, directory: &Path, test: Option<&Path>) -> Result<(), DataError> {
        if let Some(test) = test.and_then(|test| test.canonicalize().ok()) {
            self.train.retain(|file| !file.canonicalize().is_ok_and(|file| file.starts_with(&test)));
        }
        let is_held_out = |file: &&PathBuf| {
            let name = file.strip_prefix(directory).unwrap_or(file).to_string_lossy().to_lowercase();
            name.split(|c: char| !c.is_alphabetic())
                .any(|word| ["test", "val", "valid", "validation"].contains(&word))
        };
        self.train.iter().find(is_held_out).map_or(Ok(()), |file| {
            let problem = "this looks like test data, but every part in the directory would be trained on";
            Err(DataError::invalid(file, None, problem, "pass it with `--test-data`, or move it"))
        })
    }
}

fn is_part(name: &str) -> bool {
    let extension = name.trim_end_matches(".gz").rsplit_once('.').map_or("", |(_, extension)| extension);
    let is_text = PART_EXTENSIONS.contains(&extension) || extension.bytes().all(|byte| byte.is_ascii_digit());
    is_text && !name.starts_with("readme") && !name.starts_with("license")
}
