//! Finds the label and the columns that the flags select in a new run's text files, and reports their problems.

use std::collections::BTreeSet;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{Failure, OrExit, Outcome, remark_once, shell};
use windlass_worker::data::{
    self, Extent, FileKind, Inference, InferredColumn, Overview, TableFile, TextFiles, find_similar_names,
    preview_names, select_columns,
};

/// The most problems or columns that a message lists.
const LISTED_MAX: usize = 20;

/// The text files of a new run.
pub(super) struct Table {
    pub(super) files: TextFiles,
    pub(super) overview: Overview,
    /// What is wrong with the files so far, each with the flag that avoids it.
    problems: Vec<(String, String)>,
}

impl Table {
    /// Recognizes the data, and replaces positions in the plan with column names. If the label column is missing,
    /// the plan gets the likeliest one, so that further problems can be found. Returns `None` unless the data is text.
    ///
    /// # Errors
    /// If the files are unreadable.
    pub(super) fn open(plan: &mut Plan, path: &Path, may_choose_label: bool) -> Outcome<Option<Self>> {
        let Some(files) = TextFiles::of_plan(path, plan).or_exit(Exit::Input)? else {
            return Ok(None);
        };
        note_other_files(&files, plan.data.schema.test_path.as_ref());
        if let names @ [_, ..] = &Vec::from_iter(files.later_columns())[..] {
            remark_once(&format!(
                "note: ignoring the columns that the first part lacks, as pandas does: {}",
                preview_names(names)
            ));
        }
        let (file, label) = (&files.train[0], &mut plan.data.label_column);
        if may_choose_label && let Some(name) = data::other_label_column(file) {
            *label = name.into();
            remark_once(&format!("note: using `--label-column {name}`"));
        }
        let overview = Overview::read(file, label).or_exit(Exit::Input)?;
        let mut table = Self { files, overview, problems: Vec::new() };
        if table.overview.kind != FileKind::Libsvm {
            table.resolve_columns(plan);
        }
        Ok(Some(table))
    }

    fn resolve_columns(&mut self, plan: &mut Plan) {
        let Overview { kind, columns, label } = &self.overview;
        let (file, data, has_header) =
            (self.files.train[0].display(), &mut plan.data, *kind == FileKind::Header);
        let (Ok(position) | Err(position)) = *label;
        let typed = data.clone();
        if label.is_err() {
            let (problem, likely) = match has_header {
                true => (
                    format!("its columns are {}", preview_names(columns)),
                    shell::word(&columns[position]).into_owned(),
                ),
                false => {
                    (format!("it has {} columns, and no header", columns.len()), (position + 1).to_string())
                }
            };
            let problem = format!(
                "{file} has no column {}; {problem}; the label is probably column {likely}",
                typed.label_column
            );
            self.problems.push((problem, format!("--label-column {likely}")));
        } else if !has_header {
            remark_once(&format!("note: {file} has no header, so its first row is an example"));
        }
        if typed.label_column.to_lowercase() != columns[position].to_lowercase() {
            data.label_column.clone_from(&columns[position]);
            if has_header && label.is_ok() {
                remark_once(&format!("note: {file} has a header, and the label is {:?}", columns[position]));
            }
        }
        data.schema.dropped = select_all(&typed.schema.dropped, columns);
        let named = |(flag, values): (&String, &Vec<String>)| {
            select_columns(flag, columns).into_iter().zip(std::iter::repeat(values.clone()))
        };
        data.schema.categories = typed.schema.categories.iter().flat_map(named).collect();
        if *data != typed || !has_header {
            data.schema.columns.clone_from(columns);
        }
        let mut seen = BTreeSet::new();
        if let Some(name) = columns.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            remark_once(&format!(
                "warning: {file} has several columns named {name:?}; each is a feature, and other files must \
                 have them in the same order [suspicious-data]"
            ));
        }
    }

    /// Infers the types of the columns.
    ///
    /// # Errors
    /// If a row is malformed, or a flag names a column that is missing.
    pub(super) fn infer(&self, plan: &Plan, extent: Extent) -> Outcome<Inference> {
        let inferred = data::infer_parts(plan, &self.files.train, extent);
        inferred.inspect(|found| found.columns.iter().for_each(note_if_ambiguous_date)).or_else(|error| {
            match self.check() {
                Ok(()) => Err(error).or_exit(Exit::Input),
                Err(mut failure) => {
                    failure.details.insert(0, error.to_string());
                    Err(failure)
                }
            }
        })
    }

    /// Records a problem, with the flag that avoids it.
    pub(super) fn add_problem(&mut self, problem: String, flag: String) {
        self.problems.push((problem, flag));
    }

    /// Records a column that cannot be a feature.
    pub(super) fn add_unusable(&mut self, column: &str, why: &str) {
        let name = shell::word(column);
        self.add_problem(format!("column {name}: {why}"), format!("--drop-column {name}"));
    }

    pub(super) fn has_problems(&self) -> bool {
        !self.problems.is_empty()
    }

    /// Reports all problems at once, with a command line that avoids them.
    ///
    /// # Errors
    /// If there are any.
    pub(super) fn check(&self) -> Outcome<()> {
        if self.problems.is_empty() {
            return Ok(());
        }
        let (mut problems, flags): (Vec<String>, Vec<String>) = self.problems.iter().cloned().unzip();
        let message = match self.overview.label {
            Ok(_) => format!("not every column of {} can be a feature", self.files.train[0].display()),
            Err(_) => problems.remove(0),
        };
        if problems.len() > LISTED_MAX {
            let more = problems.split_off(LISTED_MAX).len();
            problems.push(format!("and {more} more problems"));
        }
        problems.push(format!("try: {}", command_line_with(&flags)));
        let flags = flags.join(" ");
        let alternative = flags.contains("--drop-column").then_some(
            "; if a column is categorical, pass `--categorical COLUMN`, or list its values with `--categories COLUMN=VALUE,...`",
        );
        Err(Failure::new(Exit::Input, message)
            .with_details(problems)
            .with_hint(format!("correct the data, or add `{flags}`{}", alternative.unwrap_or_default())))
    }
}

/// Points out the files of a directory that are not trained on. `test_path` is that of `--test-data`.
pub(super) fn note_other_files(files: &TextFiles, test_path: Option<&String>) {
    let paths = |files: &[TableFile]| list(&Vec::from_iter(files.iter().map(|file| shell::path(file))));
    if test_path.is_none() && files.test.first().is_some_and(|file| !file.ends_with("test.csv")) {
        remark_once(&format!(
            "note: the test set is {}; to choose another, pass `--test-data`",
            paths(&files.test)
        ));
    }
    if !files.ignored.is_empty() {
        let ignored = Vec::from_iter(files.ignored.iter().map(|file| shell::path(file)));
        remark_once(&format!("note: ignoring: {}", list(&ignored)));
    }
    let partitions = || files.train.iter().flat_map(TableFile::partitions);
    let is_csv =
        |file: &&TableFile| file.file_name().is_some_and(|name| name.to_string_lossy().contains(".csv"));
    if let Some(partition) = files.train.iter().filter(is_csv).flat_map(TableFile::partitions).next() {
        remark_once(&format!(
            "note: a directory such as {} becomes a column only for Parquet files",
            shell::path(partition)
        ));
    }
    if let Some(test) = partitions().find(|path| path.ends_with("split=test")) {
        let (train, shown) = (test.with_file_name("split=train"), shell::path(test));
        let is_top =
            files.train.iter().all(|file| test.parent().is_some_and(|parent| file.starts_with(parent)));
        let remedy =
            format!("; to test on them instead, pass `--data {} --test-data {shown}`", shell::path(&train));
        remark_once(&format!(
            "note: the rows in {shown} are trained on too{}",
            if is_top && train.exists() { &remedy } else { "" }
        ));
    }
}

/// The names of the columns that these values of a flag select.
pub(super) fn select_all(flags: &[String], columns: &[String]) -> Vec<String> {
    flags.iter().flat_map(|flag| select_columns(flag, columns)).collect()
}

/// Warns if two categories or classes are probably spellings of one.
pub(super) fn warn_if_similar(column: &str, values: &[String]) {
    if let Some((first, second)) = find_similar_names(values) {
        remark_once(&format!(
            "warning: column {} has both {first:?} and {second:?}, which count as different values \
             [suspicious-data]\n\
             hint: spell them alike if they mean the same",
            shell::word(column)
        ));
    }
}

/// Points out dates such as 03/04/2024, which only equal those that are written in the same way.
fn note_if_ambiguous_date(InferredColumn { name, first_text, .. }: &InferredColumn) {
    let parts =
        first_text.iter().flat_map(|text| text.splitn(4, ['/', ' ']).map(|part| part.parse::<u16>().ok()));
    let has_slashes = first_text.as_ref().is_some_and(|text| text.matches('/').count() == 2);
    if has_slashes && matches!(Vec::from_iter(parts)[..], [Some(1..=31), Some(1..=31), Some(1000..), ..]) {
        let word = shell::word(name);
        remark_once(&format!(
            "note: a date such as 03/04/2024 may begin with the day or with the month, so column {word} is read as text, \
             which other files must spell alike; write dates as 2024-03-13, or pass `--drop-column {word}`"
        ));
    }
}

/// Points out a numeric column with a name such as `user_id`.
pub(super) fn note_if_named_like_ids(column: &str) {
    if ["_id", "Id", "_ID"].iter().any(|ending| column.ends_with(ending)) {
        let word = shell::word(column);
        remark_once(&format!(
            "note: column {word} is read as a number; if it has ids, pass `--categorical {word}`"
        ));
    }
}

pub(super) fn note_row_number(column: &str) {
    remark_once(&format!(
        "note: the column {column} looks like a row number, which does not generalize; ignore it with \
         --drop-column {column:?}"
    ));
}

pub(super) fn list(items: &[String]) -> String {
    match items.len().saturating_sub(LISTED_MAX) {
        0 => items.join(", "),
        more => format!("{} and {more} more", items[..LISTED_MAX].join(", ")),
    }
}

/// The command line of this process with more flags, which replace their earlier values unless they can be repeated.
fn command_line_with(flags: &[String]) -> String {
    let is_replaced =
        |name: &str| name != "--drop-column" && flags.iter().any(|flag| flag.split(' ').next() == Some(name));
    let (mut arguments, mut words) = (std::env::args_os().skip(1), vec!["windlass".to_owned()]);
    while let Some(argument) = arguments.next() {
        let argument = argument.to_string_lossy();
        match argument.split_once('=') {
            None if is_replaced(&argument) => _ = arguments.next(),
            Some((name, _)) if is_replaced(name) => {}
            _ => words.push(shell::word(&argument).into_owned()),
        }
    }
    [&words, flags].concat().join(" ")
}
