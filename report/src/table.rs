//! Defines the tables of a report, and lays them out for a terminal.
//!
//! The `html` module renders the same `Table` type. If a table is too wide, its least important columns are
//! dropped and named in a note, and then its cells are wrapped.

pub(crate) use crate::layout::{Align, Column};
use crate::layout::{Grid, wrap};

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

impl Table {
    /// Drops the columns that apply to no row, such as the learning rate of a script.
    pub(crate) fn without_empty_columns(mut self) -> Self {
        for column in (0..self.columns.len()).rev() {
            if self.rows.iter().all(|row| row.cells[column].is_empty()) {
                self.columns.remove(column);
                self.rows.iter_mut().for_each(|row| drop(row.cells.remove(column)));
            }
        }
        self
    }

    /// Renders the table within `width` characters. If necessary, less important columns are dropped and
    /// listed in a note, and then the widest columns are wrapped.
    pub(crate) fn render_text(&self, width: usize) -> String {
        let with_cells = |(at, column): (usize, &Column)| {
            column.clone().of(self.rows.iter().map(|row| row.cells[at].clone()))
        };
        let mut grid = Grid::new(self.columns.iter().enumerate().map(with_cells).collect(), width);
        grid.narrow_to(width);
        let mut lines = grid.rows();
        lines.insert(1, grid.rule());
        let mut text = format!("{}\n\n{}\n", self.title, lines.join("\n"));
        let mut notes = self.notes.clone();
        if !grid.omitted.is_empty() {
            notes.push(format!("Not shown at this width: {}.", grid.omitted.join(", ")));
        }
        for (i, note) in notes.iter().enumerate() {
            text.push_str(if i == 0 { "\n" } else { "" });
            text.push_str(&format!("{}\n", wrap(note, width, "").join("\n")));
        }
        text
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
        let expected = "At the end

mode                  time  payload
──────────────────  ──────  ───────
sync                 9.0 s  1.25 GB
a rather long mode  12.0 s  1.25 GB

Means over 3 runs.
";
        assert_eq!(table().render_text(80), expected);
    }

    #[test]
    fn wide_table_drops_columns_then_wraps() {
        let expected = "At the end

mode         time
─────────  ──────
sync        9.0 s
a rather   12.0 s
long mode

Means over 3
runs.
Not shown at this
width: payload.
";
        assert_eq!(table().render_text(17), expected);
    }
}
