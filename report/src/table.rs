//! Defines the tables of a report, and lays them out for a terminal.
//!
//! The `html` module renders the same `Table` type. If a table is too wide, its least important columns are
//! dropped and named in a note, and then its cells are wrapped.

use crate::layout::Grid;
pub(crate) use crate::layout::{Align, Column};

/// One row, which may belong to a series.
#[derive(Debug)]
pub(crate) struct Row {
    /// The index of the `Series` whose colored marker the row shows in HTML.
    pub(crate) series: Option<usize>,
    pub(crate) cells: Vec<String>,
}

/// A titled table with notes below it.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) title: &'static str,
    pub(crate) columns: Vec<Column>,
    pub(crate) rows: Vec<Row>,
    pub(crate) notes: Vec<String>,
}

/// Defines a [`Table`] with one row per item, column by column.
pub(crate) struct TableBuilder<T> {
    items: Vec<T>,
    table: Table,
}

impl<T: Copy> TableBuilder<T> {
    /// `series` returns the [`Row::series`] of an item.
    pub(crate) fn new(
        title: &'static str,
        items: impl IntoIterator<Item = T>,
        series: impl Fn(T) -> Option<usize>,
    ) -> Self {
        let items = Vec::from_iter(items);
        let rows = items.iter().map(|&item| Row { series: series(item), cells: Vec::new() }).collect();
        Self { items, table: Table { title, columns: Vec::new(), rows, notes: Vec::new() } }
    }

    /// Adds a column, unless it applies to no row, such as the learning rate of a script.
    pub(crate) fn add<C: Into<Option<String>>>(&mut self, column: Column, cell: impl Fn(T) -> C) {
        let cells = Vec::from_iter(self.items.iter().map(|&item| cell(item).into().unwrap_or_default()));
        if cells.iter().any(|cell| !cell.is_empty()) {
            self.table.columns.push(column);
            self.table.rows.iter_mut().zip(cells).for_each(|(row, cell)| row.cells.push(cell));
        }
    }

    pub(crate) fn note(&mut self, text: &str) {
        self.table.notes.push(text.to_owned());
    }

    /// The table, unless it has no rows.
    pub(crate) fn finish(self) -> Option<Table> {
        (!self.items.is_empty()).then_some(self.table)
    }
}

impl Table {
    /// Renders the cells within `width` characters. If necessary, less important columns are dropped, and then the
    /// widest columns are wrapped.
    pub(crate) fn render_text(&self, width: usize) -> String {
        let with_cells = |(at, column): (usize, &Column)| {
            column.clone().of(self.rows.iter().map(|row| row.cells[at].clone()))
        };
        let mut grid = Grid::new(self.columns.iter().enumerate().map(with_cells).collect(), width);
        grid.narrow_to(width);
        let mut lines = grid.rows();
        lines.insert(1, grid.rule());
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let columns = vec![Column::left("mode", 0), Column::right("time", 0), Column::right("payload", 2)];
        let row = |mode: &str, time: &str| Row {
            series: None,
            cells: vec![mode.into(), time.into(), "1.25 GB".into()],
        };
        Table {
            title: "At the end",
            columns,
            rows: vec![row("sync", "9.0 s"), row("a rather long mode", "12.0 s")],
            notes: vec!["Means over 3 runs.".into()],
        }
    }

    #[test]
    fn a_table_is_aligned() {
        let expected = "\
mode                  time  payload
──────────────────  ──────  ───────
sync                 9.0 s  1.25 GB
a rather long mode  12.0 s  1.25 GB
";
        assert_eq!(table().render_text(80), expected);
    }

    #[test]
    fn wide_table_drops_columns_then_wraps() {
        let expected = "\
mode         time
─────────  ──────
sync        9.0 s
a rather   12.0 s
long mode
";
        assert_eq!(table().render_text(17), expected);
    }
}
