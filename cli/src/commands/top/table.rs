//! Fits tables and sentences to the width of the terminal.

/// The severity of a line, which determines its color.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Severity {
    #[default]
    Normal,
    /// Something needs attention.
    Warning,
    /// A process or the run has failed.
    Error,
}

/// A line of output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) text: String,
    pub(super) severity: Severity,
}

impl Line {
    pub(super) fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), severity: Severity::Normal }
    }
}

/// A column of a table.
pub(super) struct Column {
    pub(super) title: &'static str,
    /// If the table is too wide, the column with the highest rank is dropped first.
    pub(super) rank: u8,
    pub(super) is_left: bool,
    pub(super) cells: Vec<String>,
}

impl Column {
    /// A column of numbers, aligned to the right.
    pub(super) fn right(title: &'static str, rank: u8, cells: impl Iterator<Item = String>) -> Self {
        Self { title, rank, is_left: false, cells: cells.collect() }
    }

    /// A column of text, aligned to the left.
    pub(super) fn left(title: &'static str, rank: u8, cells: impl Iterator<Item = String>) -> Self {
        Self { title, rank, is_left: true, cells: cells.collect() }
    }

    fn width(&self) -> usize {
        let cells = self.cells.iter().map(|cell| cell.chars().count());
        cells.max().unwrap_or(0).max(self.title.len())
    }
}

/// Formats the header and one row per severity. Lines exceed `width` only if a single column does.
pub(super) fn table(mut columns: Vec<Column>, severities: &[Severity], width: usize) -> Vec<Line> {
    columns.retain(|c| c.cells.iter().any(|cell| !cell.is_empty()));
    let total = |columns: &[Column]| columns.iter().map(|c| c.width() + 2).sum::<usize>().saturating_sub(2);
    while columns.len() > 1 && total(&columns) > width {
        let least = (0..columns.len()).max_by_key(|&c| columns[c].rank).expect("there are columns");
        columns.remove(least);
    }
    let line = |cell: &dyn Fn(&Column) -> String| {
        let cells = columns.iter().map(|c| match c.is_left {
            true => format!("{:<1$}", cell(c), c.width()),
            false => format!("{:>1$}", cell(c), c.width()),
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    let mut lines = vec![Line::plain(line(&|c| c.title.to_owned()))];
    lines.extend(severities.iter().enumerate().map(|(row, &severity)| {
        let cell = |c: &Column| c.cells.get(row).cloned().unwrap_or_default();
        Line { text: line(&cell), severity }
    }));
    lines
}

/// Wraps a sentence at `width` and indents the continuation lines. A longer word gets its own line.
pub(super) fn wrap(sentence: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in sentence.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_dropped_by_rank() {
        let columns = || {
            let cells = |cells: [&'static str; 2]| cells.into_iter().map(str::to_owned);
            vec![
                Column::right("id", 0, cells(["1", "20"])),
                Column::left("what it does", 2, cells(["sleeps", "eats"])),
                Column::right("clock", 1, cells(["7", "1,000"])),
                Column::right("empty", 0, cells(["", ""])),
            ]
        };
        let text = |width| {
            let lines = table(columns(), &[Severity::Normal, Severity::Error], width);
            assert_eq!(lines[2].severity, Severity::Error);
            lines.into_iter().map(|l| l.text).collect::<Vec<_>>()
        };
        assert_eq!(
            text(80),
            ["id  what it does  clock", " 1  sleeps            7", "20  eats          1,000"]
        );
        assert_eq!(text(22), ["id  clock", " 1      7", "20  1,000"]);
        assert_eq!(text(1), ["id", " 1", "20"]);
    }

    #[test]
    fn sentences_wrap_between_words() {
        assert_eq!(wrap("one two three", 7), ["one two", "  three"]);
        assert_eq!(wrap("one two three", 80), ["one two three"]);
        assert_eq!(wrap("incomprehensible word", 5), ["incomprehensible", "  word"]);
    }
}
