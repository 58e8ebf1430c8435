//! Finds the columns and the label of a new run's training file.

use std::collections::BTreeSet;

use super::layout::{FileKind, FileLayout};
use super::names::NameIndex;
use super::record::Record;
use super::text::decode;
use super::{DataError, TableFile};

/// Names that suggest a label, although too weakly to choose the column without asking.
const LIKELY_LABELS: &str =
    "label target class y click clicked is_click converted outcome response survived churn species";
/// The Jaro similarity above which a name is taken for a misspelling of another.
const SIMILARITY_MIN: f64 = 0.8;
const SAMPLE_ROWS: usize = 1000;

/// What the start of a file reveals.
#[derive(Clone, Debug)]
pub struct Overview {
    /// The kind of file.
    pub kind: FileKind,
    /// The names of the columns. Without a header, they are `column 1`, `column 2` and so on.
    pub columns: Vec<String>,
    /// The position of the label column. If the file lacks it, the error is that of the likeliest one.
    pub label: Result<usize, usize>,
}

impl Overview {
    /// Reads the start of a file. `label` is a name, or a position from 1.
    ///
    /// # Errors
    /// If the file is unreadable or empty.
    pub fn read(file: &TableFile, label: &str) -> Result<Self, DataError> {
        let (plain, named) = (FileLayout::read(file, None)?, FileLayout::read(file, Some(label))?);
        if named.kind == FileKind::Libsvm {
            return Ok(Self { kind: named.kind, columns: Vec::new(), label: Ok(0) });
        }
        // In a file without a header, a position or a class may equal a cell of the first row.
        let is_value = NameIndex::new(&named.names).find(label).is_some_and(|column| {
            let repeats = |row: &Record| {
                row.get(column).is_some_and(|cell| decode(cell) == label) && !named.is_repeated_by(row)
            };
            plain.kind == FileKind::Headerless
                && !label.eq_ignore_ascii_case(super::LABEL_COLUMN)
                && named.sample(file).take(SAMPLE_ROWS).filter(repeats).count() > 1
        });
        let layout = if is_value || position(label, plain.names.len()).is_some() { plain } else { named };
        let layout = layout.without_hidden(|name, _| name.eq_ignore_ascii_case(label));
        if layout.width() == 0 {
            return Err(DataError::Empty { file: file.to_path_buf(), what: "header row" });
        }
        let found = NameIndex::new(&layout.names).find(label).or_else(|| position(label, layout.names.len()));
        let likely = || likely_label(&layout, label, &Vec::from_iter(layout.sample(file).take(SAMPLE_ROWS)));
        Ok(Self { kind: layout.kind, label: found.ok_or_else(likely), columns: layout.names })
    }
}

/// The names of the columns that a flag selects with a name, a position from 1, or a range such as `15-40`.
/// Any other text is returned unchanged.
pub fn select_columns(flag: &str, columns: &[String]) -> Vec<String> {
    let (first, last) = flag.split_once('-').unwrap_or((flag, flag));
    match (NameIndex::new(columns).find(flag), position(first, columns.len()), position(last, columns.len()))
    {
        (None, Some(first), Some(last)) if first <= last => columns[first..=last].to_vec(),
        _ => vec![flag.to_owned()],
    }
}

fn position(flag: &str, columns: usize) -> Option<usize> {
    flag.parse::<usize>().ok()?.checked_sub(1).filter(|&position| position < columns)
}

fn likely_label(layout: &FileLayout, sought: &str, sample: &[Record]) -> usize {
    let (index, last) = (NameIndex::new(&layout.names), layout.width() - 1);
    let similarities =
        layout.names.iter().map(|name| strsim::jaro(&name.to_lowercase(), &sought.to_lowercase()));
    let closest = similarities.enumerate().max_by(|a, b| a.1.total_cmp(&b.1));
    let values =
        |column: usize| BTreeSet::from_iter(sample.iter().filter_map(|row| row.get(column)).map(decode));
    (closest.filter(|(_, similarity)| *similarity > SIMILARITY_MIN).map(|(column, _)| column))
        .or_else(|| LIKELY_LABELS.split(' ').find_map(|name| index.find(name)))
        .or_else(|| [last, 0].into_iter().chain(1..last).find(|&column| values(column).len() == 2))
        .unwrap_or(last)
}
