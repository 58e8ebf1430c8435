//! Defines the tables of a report, and lays them out for a terminal.
//!
//! The `html` module renders the same `Table` type. If a table is too wide, its least important columns are
//! dropped and named in a note, and then its cells are wrapped.

/// The horizontal alignment of a column's cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    Right,
}

/// The heading and layout options of a table column.
#[derive(Debug)]
pub(crate) struct Column {
    pub(crate) heading: String,
    pub(crate) align: Align,
    /// The order in which columns are dropped from a table that is too wide, highest first. A column with 0
    /// is never dropped.
    pub(crate) drop_priority: u8,
}

impl Column {
    pub(crate) fn left(heading: &str, drop_priority: u8) -> Self {
        Self { heading: heading.to_owned(), align: Align::Left, drop_priority }
    }

    pub(crate) fn right(heading: &str, drop_priority: u8) -> Self {
        Self { heading: heading.to_owned(), align: Align::Right, drop_priority }
    }
}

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

/// The number of spaces between columns.
const COLUMN_GAP: usize = 2;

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
        let mut shown: Vec<usize> = (0..self.columns.len()).collect();
        let mut omitted = Vec::new();
        while self.total_natural_width(&shown) > width {
            let Some(index) = self.least_important_column(&shown) else { break };
            omitted.push(self.columns[shown.remove(index)].heading.as_str());
        }
        let widths = self.fit_widths(&shown, width);
        let headings: Vec<&str> = shown.iter().map(|at| self.columns[*at].heading.as_str()).collect();
        let mut text = format!("{}\n\n", self.title);
        text.push_str(&self.render_row(&shown, &widths, &headings));
        let rules: Vec<String> = widths.iter().map(|width| "─".repeat(*width)).collect();
        text.push_str(&format!("{}\n", rules.join(&" ".repeat(COLUMN_GAP))));
        for row in &self.rows {
            let cells: Vec<&str> = shown.iter().map(|at| row.cells[*at].as_str()).collect();
            text.push_str(&self.render_row(&shown, &widths, &cells));
        }
        let mut notes = self.notes.clone();
        if !omitted.is_empty() {
            notes.push(format!("Not shown at this width: {}.", omitted.join(", ")));
        }
        for (i, note) in notes.iter().enumerate() {
            text.push_str(if i == 0 { "\n" } else { "" });
            text.push_str(&format!("{}\n", wrap_text(note, width).join("\n")));
        }
        text
    }

    /// Returns the position in `shown` of the next column to drop. On a tie, it is the last one.
    fn least_important_column(&self, shown: &[usize]) -> Option<usize> {
        let indices = (0..shown.len()).filter(|index| self.columns[shown[*index]].drop_priority > 0);
        indices.max_by_key(|index| self.columns[shown[*index]].drop_priority)
    }

    fn natural_width(&self, column: usize) -> usize {
        let cells = self.rows.iter().map(|row| row.cells[column].chars().count());
        cells.fold(self.columns[column].heading.chars().count(), usize::max)
    }

    fn total_natural_width(&self, shown: &[usize]) -> usize {
        shown.iter().map(|at| self.natural_width(*at) + COLUMN_GAP).sum::<usize>().saturating_sub(COLUMN_GAP)
    }

    /// Shrinks the widest column repeatedly until the table fits, but never below eight characters.
    fn fit_widths(&self, shown: &[usize], width: usize) -> Vec<usize> {
        let mut widths: Vec<usize> = shown.iter().map(|at| self.natural_width(*at)).collect();
        let gaps = COLUMN_GAP * widths.len().saturating_sub(1);
        while widths.iter().sum::<usize>() + gaps > width {
            let Some(widest) = widths.iter_mut().filter(|width| **width > 8).max() else { break };
            *widest -= 1;
        }
        widths
    }

    /// Renders one row, on as many lines as its longest wrapped cell needs.
    fn render_row(&self, shown: &[usize], widths: &[usize], cells: &[&str]) -> String {
        let wrapped_cells: Vec<Vec<String>> =
            cells.iter().zip(widths).map(|(cell, width)| wrap_text(cell, *width)).collect();
        let height = wrapped_cells.iter().map(Vec::len).max().unwrap_or(0);
        let mut text = String::new();
        for line in 0..height {
            let mut parts = Vec::new();
            for ((at, width), cell_lines) in shown.iter().zip(widths).zip(&wrapped_cells) {
                let part = cell_lines.get(line).map_or("", String::as_str);
                let blank = " ".repeat(width.saturating_sub(part.chars().count()));
                parts.push(match self.columns[*at].align {
                    Align::Left => format!("{part}{blank}"),
                    Align::Right => format!("{blank}{part}"),
                });
            }
            text.push_str(parts.join(&" ".repeat(COLUMN_GAP)).trim_end());
            text.push('\n');
        }
        text
    }
}

/// Wraps text into lines of at most `width` characters, breaking between words where possible.
pub(crate) fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let width = width.max(1);
    let mut lines = vec![String::new()];
    let mut used = 0;
    for word in text.split_whitespace() {
        let mut rest: Vec<char> = word.chars().collect();
        if used > 0 && used + 1 + rest.len() > width {
            lines.push(String::new());
            used = 0;
        }
        while rest.len() > width {
            let tail = rest.split_off(width);
            lines.last_mut().expect("there is always a line").extend(rest);
            lines.push(String::new());
            rest = tail;
        }
        let line = lines.last_mut().expect("there is always a line");
        if used > 0 {
            line.push(' ');
            used += 1;
        }
        used += rest.len();
        line.extend(rest);
    }
    lines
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

    #[test]
    fn long_words_are_split() {
        assert_eq!(wrap_text("ab abcdefg h", 3), ["ab", "abc", "def", "g h"].map(String::from));
        assert_eq!(wrap_text("", 3), [""]);
    }
}
