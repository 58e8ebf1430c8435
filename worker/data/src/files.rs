//! Finds the tables that a data path stands for.

use std::path::{Path, PathBuf};

use super::layout::FileLayout;
use super::{DataError, idx, preview_names};

/// The extensions of part files, before any `.gz`. They may also have a number, or none.
const PART_EXTENSIONS: [&str; 9] =
    ["csv", "tsv", "txt", "dat", "data", "svm", "libsvm", "svmlight", "parquet"];
/// The maximum number of part files, all of which the plan lists.
const PARTS_MAX: usize = 50_000;
/// How deep subdirectories such as `day=3/hour=7` may be nested. This also ends loops of links.
const DEPTH_MAX: usize = 8;

/// The files of a dataset in a text format or in Parquet.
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

/// What a name such as `test-00000-of-00002.parquet` says about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Split {
    Train,
    Validation,
    Test,
}

impl TextFiles {
    /// Resolves a file, a pipe, a directory with `train.csv`, or a directory of part files. `test` is the path of
    /// `--test-data`. Returns `None` for anything else, such as IDX files.
    ///
    /// # Errors
    /// If a directory is unreadable or incomplete, has data in another format, or its parts seem to include test data.
    pub fn find(path: &Path, test: Option<&Path>) -> Result<Option<Self>, DataError> {
        let mut files =
            Self { test: test.map(Self::of_test).transpose()?.unwrap_or_default(), ..Self::default() };
        if path.exists() && !path.is_dir() {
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
            files.add_directory(path)?;
            if let Some(test) = test.and_then(|test| test.canonicalize().ok()) {
                files.train.retain(|file| !file.canonicalize().is_ok_and(|file| file.starts_with(&test)));
            }
            files.separate_splits(path);
            files.check_no_test_data(path)?;
        }
        Ok(Some(files).filter(|files| !files.train.is_empty()))
    }

    /// Like [`find`](Self::find), for a model that reads only tables.
    ///
    /// # Errors
    /// Also if there is none.
    pub fn require(path: &Path, test: Option<&Path>) -> Result<Self, DataError> {
        std::fs::metadata(path).map_err(|source| DataError::NoSuchPath { path: path.to_owned(), source })?;
        Self::find(path, test)?.ok_or_else(|| match idx::find(path) {
            Ok(Some(_)) => DataError::invalid(
                path,
                None,
                "this model needs a table, and not IDX files",
                "pass one with `--data`",
            ),
            _ => no_data_error(path),
        })
    }

    /// Resolves a file, a directory with test files, or a directory of part files, to evaluate a model on.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn of_test(path: &Path) -> Result<Vec<PathBuf>, DataError> {
        if !path.is_dir() {
            return Ok(vec![path.to_owned()]);
        }
        let mut files = Self { test: Vec::from_iter(find_split_file(path, "test")?), ..Self::default() };
        if files.test.is_empty() && find_split_file(path, "train")?.is_none() {
            files.add_directory(path)?;
            files.separate_splits(path);
        }
        let found = [files.test, files.train].into_iter().find(|files| !files.is_empty());
        found.ok_or_else(|| DataError::missing("test.csv", path))
    }

    fn add_directory(&mut self, directory: &Path) -> Result<(), DataError> {
        self.are_parts = true;
        self.add_parts(directory, DEPTH_MAX)?;
        // Hugging Face puts the files in `data`, in a directory for each split, or in one for their configuration.
        for _ in 0..2 {
            let below = Vec::from_iter(self.ignored.iter().filter(|path| path.is_dir()).cloned());
            let is_data = |path: &&PathBuf| {
                below.len() == 1 || path.ends_with("data") || split_of(path, directory).is_some()
            };
            if !self.train.is_empty() {
                break;
            }
            for subdirectory in below.iter().filter(is_data) {
                self.ignored.retain(|path| path != subdirectory);
                self.add_parts(subdirectory, DEPTH_MAX)?;
            }
            // Any directory could be the only one, and a text file there need not be data.
            let is_stray = |file: &mut PathBuf| !is_parquet(file) && split_of(file, directory).is_none();
            self.ignored.extend(self.train.extract_if(.., is_stray));
        }
        let files = self.ignored.iter().filter(|path| self.train.is_empty() && path.is_file());
        match files.max_by_key(|file| file.metadata().map_or(0, |found| found.len())) {
            // This names the format, if that is why the file is no part.
            Some(largest) => FileLayout::read(largest, None).map(|_| ()),
            None => Ok(()),
        }
    }

    fn add_parts(&mut self, directory: &Path, depth: usize) -> Result<(), DataError> {
        let entries =
            std::fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut paths: Vec<PathBuf> =
            entries.map_err(|source| DataError::Read { file: directory.to_owned(), source })?;
        paths.sort();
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
        DataError::check_limit(directory, "files", self.train.len() as u64, PARTS_MAX as u64)
    }

    /// If every part names its split, retains only those for training. The test files are those of the test split, or
    /// else of the validation split, unless there are some already.
    fn separate_splits(&mut self, directory: &Path) {
        let split = |file: &PathBuf| split_of(file, directory);
        let has = |wanted| self.train.iter().any(|file| split(file) == wanted);
        // A name such as `unsupervised-00000-of-00001.parquet` is that of a further split.
        let is_numbered = |file: &PathBuf| {
            is_parquet(file) && file.file_name().unwrap_or_default().to_string_lossy().contains("-of-")
        };
        if self.train.iter().any(|file| split(file).is_none() && !is_numbered(file))
            || !has(Some(Split::Train))
        {
            return;
        }
        let held_out = if has(Some(Split::Test)) { Split::Test } else { Split::Validation };
        if self.test.is_empty() {
            self.test = self.train.extract_if(.., |file| split(file) == Some(held_out)).collect();
        }
        self.ignored.extend(self.train.extract_if(.., |file| split(file) != Some(Split::Train)));
        // Hugging Face numbers a file even if it is the only one.
        self.are_parts = !matches!(&self.train[..], [file] if is_parquet(file));
    }

    fn check_no_test_data(&self, directory: &Path) -> Result<(), DataError> {
        let is_held_out =
            |file: &&PathBuf| split_of(file, directory).is_some_and(|split| split != Split::Train);
        self.train.iter().find(is_held_out).map_or(Ok(()), |file| {
            let problem = "this looks like test data, but every part in the directory would be trained on";
            Err(DataError::invalid(file, None, problem, "pass it with `--test-data`, or move it"))
        })
    }
}

/// Finds the single file of a split in `directory`, if there is one. `part` is `train` or `test`.
pub(super) fn find_split_file(directory: &Path, part: &str) -> Result<Option<PathBuf>, DataError> {
    let names = idx::file_names(directory)?;
    let fits = |ending: &str| names.iter().find(|name| name.to_lowercase() == format!("{part}{ending}"));
    let endings = [".csv", ".csv.gz", ".tsv", ".tsv.gz", ".parquet"];
    Ok(endings.into_iter().find_map(fits).map(|name| directory.join(name)))
}

/// The error for a directory without training data.
pub(super) fn no_data_error(directory: &Path) -> DataError {
    match find_split_file(directory, "test") {
        Ok(Some(_)) => DataError::missing("train.csv", directory),
        _ => match &subsets(directory)[..] {
            [] => DataError::NothingFound { folder: directory.to_owned() },
            names @ [first, ..] => DataError::invalid(
                directory,
                None,
                format!("this directory has several datasets: {}", preview_names(names)),
                &format!("choose one, as in `--data {}`", directory.join(first).display()),
            ),
        },
    }
}

/// The subdirectories that have Parquet files, as the configurations of a Hugging Face dataset do.
fn subsets(directory: &Path) -> Vec<String> {
    let has_parquet = |name: &String| {
        idx::file_names(&directory.join(name))
            .is_ok_and(|names| names.iter().any(|name| is_parquet(Path::new(name))))
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names =
        Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(has_parquet));
    names.sort();
    names
}

fn split_of(file: &Path, directory: &Path) -> Option<Split> {
    let name = file.strip_prefix(directory).unwrap_or(file).to_string_lossy().to_lowercase();
    let has = |words: &[&str]| name.split(|c: char| !c.is_alphabetic()).any(|word| words.contains(&word));
    let splits: [(&[&str], _); 3] = [
        (&["test"], Split::Test),
        (&["val", "valid", "validation"], Split::Validation),
        (&["train"], Split::Train),
    ];
    splits.into_iter().find(|(words, _)| has(words)).map(|(_, split)| split)
}

fn is_parquet(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("parquet"))
}

fn is_part(name: &str) -> bool {
    let extension = name.trim_end_matches(".gz").rsplit_once('.').map_or("", |(_, extension)| extension);
    let is_text = PART_EXTENSIONS.contains(&extension) || extension.bytes().all(|byte| byte.is_ascii_digit());
    is_text && !name.starts_with("readme") && !name.starts_with("license")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The training files and the test files among these, or the error.
    fn found(names: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        for file in names.split(' ').map(|name| directory.path().join(name)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            let is_json = file.extension().is_some_and(|extension| extension == "jsonl");
            std::fs::write(&file, if is_json { "{\"a\": 1}\n{\"a\": 2}\n" } else { "a,label\n" }).unwrap();
        }
        let list = |files: &[PathBuf]| {
            let names =
                files.iter().map(|file| file.strip_prefix(directory.path()).unwrap().to_str().unwrap());
            Vec::from_iter(names).join(" ")
        };
        let files = TextFiles::require(directory.path(), None);
        files.map_or_else(
            |error| error.to_string(),
            |files| format!("{} | {}", list(&files.train), list(&files.test)),
        )
    }

    #[test]
    fn the_directories_of_spark_and_hugging_face_are_resolved() {
        for (names, expected) in [
            (
                "_SUCCESS .a.crc day=1/p.snappy.parquet day=2/p.parquet",
                "day=1/p.snappy.parquet day=2/p.parquet | ",
            ),
            (
                "README.md data/train-0.parquet data/validation-0.parquet data/test-0.parquet",
                "data/train-0.parquet | data/test-0.parquet",
            ),
            ("en/train-0.parquet en/validation-0.parquet", "en/train-0.parquet | en/validation-0.parquet"),
            (
                "default/train/0.parquet default/test/0.parquet",
                "default/train/0.parquet | default/test/0.parquet",
            ),
            (
                "train.parquet/part-0.parquet test.parquet/part-0.parquet",
                "train.parquet/part-0.parquet | test.parquet/part-0.parquet",
            ),
            (
                "train-0-of-1.parquet test-0-of-1.parquet unsupervised-0-of-1.parquet",
                "train-0-of-1.parquet | test-0-of-1.parquet",
            ),
            ("train.parquet test.parquet sample.csv", "train.parquet | test.parquet"),
        ] {
            assert_eq!(found(names), expected);
        }
        for (names, error) in [
            ("part-0.csv test-0.csv", "looks like test data"),
            ("runs/a/metrics.csv", "no data found"),
            ("en/train-0.parquet de/train-0.parquet", "several datasets: de, en"),
            ("data/train.jsonl", "JSON Lines"),
        ] {
            assert!(found(names).contains(error), "{}", found(names));
        }
    }
}
