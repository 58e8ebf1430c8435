//! Lays out tables and paragraphs for a terminal.

use textwrap::core::display_width;
use textwrap::{Options, WordSplitter};

/// The space between two columns.
const GAP: &str = "  ";
/// To fit a table, no column is narrowed below this width.
const WRAPPED_WIDTH_MIN: usize = 8;

/// The horizontal alignment of a column's cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    Right,
}

/// A column of a table.
#[derive(Clone, Debug)]
pub struct Column {
    pub(crate) heading: String,
    pub(crate) align: Align,
    /// The order in which columns are dropped from a table that is too wide, highest first. A column with 0
    /// is never dropped.
    pub(crate) drop_priority: u8,
}

impl Column {
    /// A column of text.
    pub fn left(heading: &str, drop_priority: u8) -> Self {
        Self { heading: heading.to_owned(), align: Align::Left, drop_priority }
    }

    /// A column of numbers.
    pub fn right(heading: &str, drop_priority: u8) -> Self {
        Self { heading: heading.to_owned(), align: Align::Right, drop_priority }
    }

    /// Pairs the column with its cells, for a [`Grid`].
    pub fn of(self, cells: impl Iterator<Item = String>) -> (Self, Vec<String>) {
        (self, cells.collect())
    }
}

/// The cells of a table, in columns of a fixed width.
#[derive(Debug)]
pub struct Grid {
    columns: Vec<(Column, Vec<String>)>,
    widths: Vec<usize>,
}

impl Grid {
    /// Drops the least important columns until the others fit in `width`.
    pub fn new(mut columns: Vec<(Column, Vec<String>)>, width: usize) -> Self {
        let natural_width = |(column, cells): &(Column, Vec<String>)| {
            cells.iter().chain([&column.heading]).map(|text| display_width(text)).fold(0, usize::max)
        };
        let mut widths = Vec::from_iter(columns.iter().map(natural_width));
        while total(&widths) > width {
            let priorities = columns.iter().map(|(column, _)| column.drop_priority).zip(0..);
            let Some((1.., index)) = priorities.max() else { break };
            widths.remove(index);
            columns.remove(index);
        }
        Self { columns, widths }
    }

    /// Narrows the widest columns until the table fits in `width`. Their cells then wrap.
    pub(crate) fn narrow_to(&mut self, width: usize) {
        while total(&self.widths) > width {
            let Some(widest) = self.widths.iter_mut().filter(|it| **it > WRAPPED_WIDTH_MIN).max() else {
                break;
            };
            *widest -= 1;
        }
    }

    /// The headings, followed by each row. A row has several lines only if one of its cells wraps.
    pub fn rows(&self) -> Vec<String> {
        let headings = self.row(self.columns.iter().map(|(column, _)| column.heading.as_str()));
        let height = self.columns.iter().map(|(_, cells)| cells.len()).max().unwrap_or(0);
        let row =
            |row| self.row(self.columns.iter().map(|(_, cells)| cells.get(row).map_or("", String::as_str)));
        [headings].into_iter().chain((0..height).map(row)).collect()
    }

    /// A line that underlines each column.
    pub(crate) fn rule(&self) -> String {
        Vec::from_iter(self.widths.iter().map(|&width| "─".repeat(width))).join(GAP)
    }

    fn row<'a>(&self, cells: impl Iterator<Item = &'a str>) -> String {
        let cells = Vec::from_iter(cells.zip(&self.widths).map(|(cell, &width)| wrap(cell, width, "")));
        let line = |line: usize| {
            let parts =
                self.columns.iter().zip(&self.widths).zip(&cells).map(|(((column, _), width), cell)| {
                    let part = cell.get(line).map_or("", String::as_str);
                    let blank = " ".repeat(width.saturating_sub(display_width(part)));
                    if column.align == Align::Left {
                        format!("{part}{blank}")
                    } else {
                        format!("{blank}{part}")
                    }
                });
            Vec::from_iter(parts).join(GAP).trim_end().to_owned()
        };
        Vec::from_iter((0..cells.iter().map(Vec::len).max().unwrap_or(0)).map(line)).join("\n")
    }
}

fn total(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + GAP.len() * widths.len().saturating_sub(1)
}

/// Wraps text at `width`, and starts every line but the first with `indent`. A flag is not split at its dashes.
pub fn wrap(text: &str, width: usize, indent: &str) -> Vec<String> {
    let options =
        Options::new(width.max(1)).subsequent_indent(indent).word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(text, options).into_iter().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_dropped_by_priority_and_wide_characters_take_two_cells() {
        let rows = |width| {
            let cells = |cells: [&'static str; 2]| cells.into_iter().map(str::to_owned);
            let columns = vec![
                Column::right("id", 0).of(cells(["1", "20"])),
                Column::left("site", 2).of(cells(["東京", "Oslo"])),
                Column::right("clock", 1).of(cells(["7", "1,000"])),
            ];
            Grid::new(columns, width).rows()
        };
        assert_eq!(rows(80), ["id  site  clock", " 1  東京      7", "20  Oslo  1,000"]);
        assert_eq!(rows(14), ["id  clock", " 1      7", "20  1,000"]);
        assert_eq!(rows(1), ["id", " 1", "20"]);
    }
}
