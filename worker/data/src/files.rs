//! Finds the tables that a data path stands for.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use windlass_common::plan::Plan;

use super::layout::FileLayout;
use super::names::NameIndex;
use super::{DataError, ReadRules, TableFile, idx, lakehouse, preview_names};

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
    pub train: Vec<TableFile>,
    /// The test files, if any.
    pub test: Vec<TableFile>,
    /// Whether the training files are the parts in a directory.
    pub are_parts: bool,
    /// The other visible files in that directory.
    pub ignored: Vec<PathBuf>,
    /// The path that the user has given.
    root: PathBuf,
    rules: ReadRules,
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
    pub fn find(path: &Path, test: Option<&Path>, rules: ReadRules) -> Result<Option<Self>, DataError> {
        let mut files = Self { root: path.to_owned(), rules, ..Self::default() };
        files.test = test.map(|test| Self::of_test(test, rules)).transpose()?.unwrap_or_default();
        if path.exists() && !path.is_dir() {
            files.train.push(files.file(path.to_owned()));
        } else if !path.is_dir() || idx::find(path)?.is_some() {
            return Ok(None);
        } else if let Some(train) = find_split_file(path, "train")? {
            files.train.push(files.file(train));
            if test.is_none() {
                let test =
                    find_split_file(path, "test")?.ok_or_else(|| DataError::missing("test.csv", path))?;
                files.test.push(files.file(test));
            }
        } else if test.is_some() || find_split_file(path, "test")?.is_none() {
            files.add_directory()?;
            if let Some(test) = test.and_then(|test| test.canonicalize().ok()) {
                files.train.retain(|file| !file.canonicalize().is_ok_and(|file| file.starts_with(&test)));
            }
            files.separate_splits();
            files.check_no_test_data()?;
        }
        files.mark_later_parts();
        Ok(Some(files).filter(|files| !files.train.is_empty()))
    }

    /// Like [`find`](Self::find), with the test data and the rules of a run.
    ///
    /// # Errors
    /// In the same cases.
    pub fn of_plan(path: &Path, plan: &Plan) -> Result<Option<Self>, DataError> {
        Self::find(path, plan.test_path().map(Path::new), ReadRules::of(plan))
    }

    /// Like [`find`](Self::find), for a model that reads only tables.
    ///
    /// # Errors
    /// Also if there is none.
    pub fn require(path: &Path, test: Option<&Path>, rules: ReadRules) -> Result<Self, DataError> {
        std::fs::metadata(path).map_err(|source| DataError::NoSuchPath { path: path.to_owned(), source })?;
        Self::find(path, test, rules)?.ok_or_else(|| match idx::find(path) {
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
    pub fn of_test(path: &Path, rules: ReadRules) -> Result<Vec<TableFile>, DataError> {
        let mut files = Self { root: path.to_owned(), rules, ..Self::default() };
        let single = if path.is_dir() { find_split_file(path, "test")? } else { Some(path.to_owned()) };
        files.test = Vec::from_iter(single.map(|file| files.file(file)));
        if files.test.is_empty() && find_split_file(path, "train")?.is_none() {
            files.add_directory()?;
            files.separate_splits();
        }
        files.mark_later_parts();
        let found = [files.test, files.train].into_iter().find(|files| !files.is_empty());
        found.ok_or_else(|| DataError::missing("test.csv", path))
    }

    /// The columns that are not read, because only Parquet parts after the first one have them.
    pub fn later_columns(&self) -> BTreeSet<String> {
        let parts = self.train.iter().filter(|file| self.train.len() > 1 && is_parquet(file));
        let mut layouts = parts.filter_map(|file| FileLayout::read(file, None).ok());
        let first = NameIndex::new(&layouts.next().map(|layout| layout.names).unwrap_or_default());
        let later = layouts.flat_map(|layout| layout.without_hidden(|_, _| false).names);
        later.filter(|name| !name.is_empty() && first.find(name).is_none()).collect()
    }

    fn mark_later_parts(&mut self) {
        for file in self.train.iter_mut().skip(1).chain(self.test.iter_mut().skip(1)) {
            file.is_later_part = true;
        }
    }

    fn file(&self, path: PathBuf) -> TableFile {
        TableFile::below(&self.root, path, self.rules)
    }

    fn add_directory(&mut self) -> Result<(), DataError> {
        let directory = &self.root.clone();
        if !self.rules.is_legacy_plan {
            directory
                .canonicalize()
                .unwrap_or_default()
                .ancestors()
                .skip(1)
                .try_for_each(lakehouse::check)?;
        }
        self.are_parts = true;
        self.add_parts(directory, DEPTH_MAX, false)?;
        // Hugging Face puts the files in `data`, in a directory for each split, or in one for their configuration.
        for _ in 0..2 {
            let below = Vec::from_iter(self.ignored.iter().filter(|path| path.is_dir()).cloned());
            let is_data =
                |path: &&PathBuf| below.len() == 1 || path.ends_with("data") || self.split_of(path).is_some();
            if !self.train.is_empty() {
                break;
            }
            for subdirectory in Vec::from_iter(below.iter().filter(is_data)) {
                self.ignored.retain(|path| path != subdirectory);
                self.add_parts(subdirectory, DEPTH_MAX, false)?;
            }
            // Any directory could be the only one, and a text file there need not be data.
            self.ignore(|files, file| !is_parquet(file) && files.split_of(file).is_none());
        }
        // Like pandas, read the Parquet files in all subdirectories, unless their names divide them.
        let is_plain =
            |files: &Self| files.train.iter().all(|file| is_parquet(file) && files.split_of(file).is_none());
        if !self.rules.is_legacy && is_plain(self) && self.ignored.iter().any(|path| path.is_dir()) {
            let mut all = Self { train: Vec::new(), ignored: Vec::new(), ..self.clone() };
            all.add_parts(directory, DEPTH_MAX, true)?;
            if is_plain(&all) && !all.train.is_empty() {
                *self = all;
            }
        }
        let files = self.ignored.iter().filter(|path| self.train.is_empty() && path.is_file());
        match files.max_by_key(|file| file.metadata().map_or(0, |found| found.len())) {
            // This names the format, if that is why the file is no part.
            Some(largest) => FileLayout::read(&TableFile::new(largest), None).map(|_| ()),
            None => Ok(()),
        }
    }

    /// Adds the parts in a directory and in its partitions, or with `is_deep` the Parquet files anywhere below it.
    fn add_parts(&mut self, directory: &Path, depth: usize, is_deep: bool) -> Result<(), DataError> {
        if !self.rules.is_legacy_plan {
            lakehouse::check(directory)?;
        }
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
            if path.is_dir() && (is_deep || name.contains('=')) && depth > 0 {
                self.add_parts(&path, depth - 1, is_deep)?;
            } else if path.is_file()
                && (!is_deep && is_part(&name) || !self.rules.is_legacy && is_parquet(&path))
            {
                self.train.push(self.file(path));
            } else {
                self.ignored.push(path);
            }
        }
        DataError::check_limit(directory, "files", self.train.len() as u64, PARTS_MAX as u64)
    }

    /// If every part names its split, retains only those for training. The test files are those of the test split, or
    /// else of the validation split, unless there are some already.
    fn separate_splits(&mut self) {
        let has = |wanted| self.train.iter().any(|file| self.split_of(file) == Some(wanted));
        // A name such as `unsupervised-00000-of-00001.parquet` is that of a further split.
        let is_numbered = |file: &TableFile| {
            is_parquet(file) && file.file_name().unwrap_or_default().to_string_lossy().contains("-of-")
        };
        if self.train.iter().any(|file| self.split_of(file).is_none() && !is_numbered(file))
            || !has(Split::Train)
        {
            return;
        }
        let held_out = Some(if has(Split::Test) { Split::Test } else { Split::Validation });
        if self.test.is_empty() {
            (self.test, self.train) =
                self.train.iter().cloned().partition(|file| self.split_of(file) == held_out);
        }
        self.ignore(|files, file| files.split_of(file) != Some(Split::Train));
        // Hugging Face numbers a file even if it is the only one.
        self.are_parts = !matches!(&self.train[..], [file] if is_parquet(file));
    }

    fn ignore(&mut self, is_ignored: impl Fn(&Self, &Path) -> bool) {
        let (ignored, train): (Vec<_>, _) =
            self.train.iter().cloned().partition(|file| is_ignored(self, file));
        self.train = train;
        self.ignored.extend(ignored.iter().map(|file| file.to_path_buf()));
    }

    /// A partition such as `vehicle=train` is a value, and names no split.
    fn split_of(&self, file: &Path) -> Option<Split> {
        let name = file.strip_prefix(&self.root).unwrap_or(file).to_string_lossy().to_lowercase();
        let parts = || name.split('/').filter(|part| self.rules.is_legacy || !part.contains('='));
        let has = |words: &[&str]| {
            parts()
                .flat_map(|part| part.split(|c: char| !c.is_alphabetic()))
                .any(|word| words.contains(&word))
        };
        let splits: [(&[&str], _); 3] = [
            (&["test"], Split::Test),
            (&["val", "valid", "validation"], Split::Validation),
            (&["train"], Split::Train),
        ];
        splits.into_iter().find(|(words, _)| has(words)).map(|(_, split)| split)
    }

    fn check_no_test_data(&self) -> Result<(), DataError> {
        let is_held_out = |file: &&TableFile| self.split_of(file).is_some_and(|split| split != Split::Train);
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
    let endings = [".csv", ".csv.gz", ".tsv", ".tsv.gz", ".parquet", ".parq"];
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

/// The manual of pandas also has names such as `df.parquet.gzip`.
fn is_parquet(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    [".parquet", ".parq", ".pq", ".parquet.gzip"].iter().any(|ending| name.ends_with(ending))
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
        let list = |files: &[TableFile]| {
            let names =
                files.iter().map(|file| file.strip_prefix(directory.path()).unwrap().to_str().unwrap());
            Vec::from_iter(names).join(" ")
        };
        let files = TextFiles::require(directory.path(), None, ReadRules::default());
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
            ("by=test/p.parq by=train/p.parq", "by=test/p.parq by=train/p.parq | "),
            (
                "2025/1/p.parquet 2026/p.parquet 2026/notes.txt p.parquet",
                "2025/1/p.parquet 2026/p.parquet p.parquet | ",
            ),
        ] {
            assert_eq!(found(names), expected);
        }
        for (names, error) in [
            ("part-0.csv test-0.csv", "looks like test data"),
            ("runs/a/metrics.csv", "no data found"),
            ("en/train-0.parquet de/train-0.parquet", "several datasets: de, en"),
            ("data/train.jsonl", "JSON Lines"),
            ("_delta_log/0.json day=1/p.parquet", "Delta Lake table"),
            (
                "data/p.parquet metadata/v9.metadata.json metadata/v10.metadata.json",
                "metadata/v10.metadata.json",
            ),
            ("train/.hoodie/hoodie.properties train/p.parquet test/p.parquet", "Hudi table"),
        ] {
            assert!(found(names).contains(error), "{}", found(names));
        }
    }
}
