//! Holds the cells of one record of a file.

use std::ops::Index;
use std::rc::Rc;

use windlass_common::kernels::bits::pack_bits;

use super::parquet::Batch;

/// The [stored number](Record::stored_number) of a cell whose text has to be parsed.
pub(super) const AS_TEXT: f32 = f32::INFINITY;

/// The cells of a record. A line without quotes becomes one without a copy of each cell, unlike with the
/// `csv` crate's records.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    /// The cells, each followed by one byte that is not part of it.
    bytes: Vec<u8>,
    /// The end of each cell.
    ends: Vec<usize>,
    /// The number of line breaks within cells.
    line_breaks: usize,
    pub(super) quoting: Quoting,
    /// A row of a Parquet file is a row of a batch instead.
    pub(super) stored: Option<(Rc<Batch>, usize)>,
}

/// How well the cells that span several lines are quoted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Quoting {
    #[default]
    Valid,
    /// Text follows the closing quote of a cell, which may therefore be the opening quote of a later one.
    Doubtful,
    /// The text ends within a cell.
    Unclosed,
}

impl Record {
    pub(super) fn len(&self) -> usize {
        self.stored.as_ref().map_or(self.ends.len(), |(batch, _)| batch.width())
    }

    /// The number that a Parquet file has in a cell, or NaN for a null. Any infinite number means [`AS_TEXT`].
    #[inline]
    pub(super) fn stored_number(&self, index: usize) -> f32 {
        self.stored.as_ref().map_or(AS_TEXT, |(batch, row)| batch.number(*row, index))
    }

    /// Two hashes of a cell that is in the dictionary of a Parquet column. Each entry is hashed only once, so a column must
    /// have only one `hash`.
    #[inline(always)]
    pub(super) fn stored_hashes(&self, index: usize, hash: impl Fn(&[u8]) -> [u64; 2]) -> Option<[u64; 2]> {
        self.stored.as_ref().and_then(|(batch, row)| batch.hashes(*row, index, hash))
    }

    /// Whether all cells are empty, as in the rows that spreadsheets write below a table.
    pub(super) fn is_blank(&self) -> bool {
        (0..self.len())
            .all(|index| !self.stored_number(index).is_finite() && self[index].trim_ascii().is_empty())
    }

    pub(super) fn get(&self, index: usize) -> Option<&[u8]> {
        (index < self.len()).then(|| &self[index])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|index| &self[index])
    }

    /// All cells of a text file, with one byte between any two.
    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.bytes.len().saturating_sub(1)]
    }

    pub(super) fn line_breaks(&self) -> usize {
        self.line_breaks
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        (self.line_breaks, self.quoting) = (0, Quoting::Valid);
    }

    pub(super) fn push(&mut self, cell: &[u8]) {
        self.line_breaks += cell.iter().filter(|&&byte| byte == b'\n').count();
        self.bytes.extend_from_slice(cell);
        self.ends.push(self.bytes.len());
        self.bytes.push(b' ');
    }

    /// Fills an empty record with the cells of a line that has neither quotes nor a line break.
    pub(super) fn split(&mut self, line: &[u8], separator: u8) {
        self.bytes.extend_from_slice(line);
        self.bytes.push(separator);
        let length = self.bytes.len();
        // A mask for 64 bytes at a time avoids most mispredicted branches.
        self.bytes.resize(length.next_multiple_of(64), !separator);
        for (start, block) in (0..).step_by(64).zip(self.bytes.as_chunks::<64>().0) {
            let mut mask = pack_bits(&block.map(|byte| u8::from(byte == separator)));
            self.ends.extend((0..mask.count_ones()).map(|_| {
                let end = start + mask.trailing_zeros() as usize;
                mask &= mask - 1;
                end
            }));
        }
        self.bytes.truncate(length);
    }
}

impl Index<usize> for Record {
    type Output = [u8];

    #[inline(always)]
    fn index(&self, index: usize) -> &[u8] {
        if let Some((batch, row)) = &self.stored {
            return batch.cell(*row, index);
        }
        &self.bytes[index.checked_sub(1).map_or(0, |before| self.ends[before] + 1)..self.ends[index]]
    }
}
