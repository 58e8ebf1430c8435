//! Dictionary-encodes a CSV column by assigning an integer code to each distinct value.

use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;

use windlass_common::plan::DecimalSeparator;

use super::numbers::canonical_number;
use super::rows::RowReader;
use super::table::quote;
use super::text::decode;
use super::{DataError, GROUPS_MAX, Groups, ReadRules};

/// A dictionary-encoded column, whose distinct values are numbered in order of first appearance.
#[derive(Debug, Default)]
pub(super) struct DictionaryColumn {
    /// For each row, the index of its value in `entries`.
    pub(super) row_codes: Vec<u32>,
    /// The column's distinct values, indexed by code.
    pub(super) entries: Vec<DictionaryEntry>,
    /// Maps a cell's raw bytes to its index in `entries`.
    code_by_cell: HashMap<Vec<u8>, u32>,
}

/// One distinct value of a CSV column.
#[derive(Debug)]
pub(super) struct DictionaryEntry {
    /// The decoded cell, without surrounding whitespace.
    pub(super) text: String,
    /// The file and the line in which the value first appears, for messages.
    pub(super) file: Rc<Path>,
    pub(super) first_line: u64,
}

impl DictionaryColumn {
    /// Appends the next cell of one file. The column may have at most `distinct_max` distinct values, and the
    /// error is the text of one more.
    pub(super) fn add(
        &mut self,
        cell: &[u8],
        (file, first_line): (&Path, u64),
        distinct_max: usize,
    ) -> Result<(), String> {
        if let Some(&known) = self.code_by_cell.get(cell) {
            self.row_codes.push(known);
            return Ok(());
        }
        let text = decode(cell).into_owned();
        if self.entries.len() >= distinct_max {
            return Err(text);
        }
        let new = self.entries.len() as u32;
        let file = self.entries.first().map_or_else(|| file.into(), |first| Rc::clone(&first.file));
        self.code_by_cell.insert(cell.to_owned(), new);
        self.row_codes.push(new);
        self.entries.push(DictionaryEntry { text, file, first_line });
        Ok(())
    }

    /// Appends the current row's cell of the column that identifies its client. The empty cells are one client.
    pub(super) fn add_client(&mut self, reader: &RowReader, position: usize) -> Result<(), DataError> {
        let (format, line) = (&reader.format, reader.line);
        self.add(&reader.record[position], (&format.path, line), GROUPS_MAX).map_err(|text| {
            let (file, column) = (format.path.to_path_buf(), quote(&format.layout.names[position]));
            DataError::TooManyGroups { file, line, column, found: quote(&text) }
        })
    }

    /// Appends the rows of another file. Equal entries stay apart until they are merged.
    pub(super) fn append(&mut self, other: Self) {
        let first = self.entries.len() as u32;
        self.row_codes.extend(other.row_codes.into_iter().map(|code| first + code));
        self.entries.extend(other.entries);
    }

    /// Groups the rows by their values.
    pub(super) fn into_groups(self, column: String) -> Groups {
        let ranks = self.ranks();
        let group_of = Vec::from_iter(self.entries.iter().map(|entry| ranks[&entry.text]));
        Groups {
            column,
            of_example: self.row_codes.iter().map(|&code| group_of[code as usize]).collect(),
            names: self.sorted().into_iter().map(str::to_owned).collect(),
        }
    }

    /// Merges entries that differ only in surrounding whitespace, or in their spelling. If `decimal` is given and all entries are
    /// numbers in that format, equal numbers such as 0 and 0.0 are also merged.
    pub(super) fn merge_equivalent(&mut self, decimal: Option<DecimalSeparator>, rules: ReadRules) {
        let short = |word: &DictionaryEntry| canonical_number(&word.text, decimal?);
        if let Some(numbers) = self.entries.iter().map(short).collect::<Option<Vec<String>>>() {
            self.entries.iter_mut().zip(numbers).for_each(|(word, number)| word.text = number);
        }
        self.entries.iter_mut().for_each(|word| word.text = rules.spell(&word.text).into_owned());
        let (mut code_by_text, mut merged) = (HashMap::new(), Vec::new());
        let remap = |word: DictionaryEntry| {
            *code_by_text.entry(word.text.clone()).or_insert_with(|| {
                merged.push(word);
                merged.len() as u32 - 1
            })
        };
        let remap: Vec<u32> = std::mem::take(&mut self.entries).into_iter().map(remap).collect();
        if merged.len() < remap.len() {
            self.row_codes.iter_mut().for_each(|word| *word = remap[*word as usize]);
        }
        (self.entries, self.code_by_cell) = (merged, HashMap::new());
    }

    /// Returns the distinct values, sorted numerically if all are integers and as text otherwise.
    pub(super) fn sorted(&self) -> Vec<&str> {
        let mut sorted: Vec<&str> = self.entries.iter().map(|word| word.text.as_str()).collect();
        sorted.sort_unstable();
        if sorted.iter().all(|text| text.parse::<i64>().is_ok()) {
            sorted.sort_by_key(|text| text.parse::<i64>().unwrap_or(0));
        }
        sorted
    }

    /// Maps each distinct value to its position in sorted order.
    pub(super) fn ranks(&self) -> HashMap<String, u32> {
        let sorted = self.sorted().into_iter().enumerate();
        sorted.map(|(rank, text)| (text.to_owned(), rank as u32)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(cells: &[&str]) -> DictionaryColumn {
        let mut words = DictionaryColumn::default();
        for (row, cell) in cells.iter().enumerate() {
            words.add(cell.as_bytes(), (Path::new("a"), row as u64 + 2), 100).unwrap();
        }
        words
    }

    #[test]
    fn entries_are_coded_by_appearance_and_ranked_by_sort_order() {
        let mut words = words(&["dog", " cat ", "dog", "ape", "cat"]);
        words.merge_equivalent(Some(DecimalSeparator::Point), ReadRules::default());
        assert_eq!(words.row_codes, [0, 1, 0, 2, 1]);
        assert_eq!(words.sorted(), ["ape", "cat", "dog"]);
        assert_eq!(words.ranks()["dog"], 2);
        assert_eq!(words.entries[1].first_line, 3);
    }

    #[test]
    fn integers_are_sorted_numerically() {
        assert_eq!(words(&["10", "9", "-1"]).sorted(), ["-1", "9", "10"]);
        assert_eq!(words(&["10", "9", "x"]).sorted(), ["10", "9", "x"]);
    }

    #[test]
    fn equal_numbers_merge_into_one_entry() {
        let merged = |cells: &[&str]| {
            let mut words = words(cells);
            words.merge_equivalent(Some(DecimalSeparator::Point), ReadRules::default());
            (words.row_codes, words.entries.into_iter().map(|word| word.text).collect::<Vec<_>>())
        };
        assert_eq!(
            merged(&["0", "1.0", "0.0", "1", "2.50"]),
            (vec![0, 1, 0, 1, 2], ["0", "1", "2.5"].map(Into::into).into())
        );
        // If any entry is not a number, all entries are compared as text.
        assert_eq!(merged(&["1", "+1", "none"]).0, [0, 1, 2]);
        assert_eq!(merged(&["1", "01"]).0, [0, 1]);
    }

    #[test]
    fn an_excess_entry_is_rejected() {
        let mut words = words(&["a", "b"]);
        assert_eq!(words.add(b"c", (Path::new("a"), 4), 2), Err("c".into()));
        assert_eq!(words.add(b"a", (Path::new("a"), 4), 2), Ok(()));
        assert_eq!(words.row_codes, [0, 1, 0]);
    }
}
