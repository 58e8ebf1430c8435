//! Retains the last lines of a process's output.

use std::collections::VecDeque;

/// The number of lines that are retained.
pub(crate) const LINES_MAX: usize = 20;
/// Longer lines are cut off at this many bytes.
const LINE_BYTES_MAX: usize = 2000;

/// The last lines of a log.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    lines: VecDeque<String>,
}

impl Tail {
    fn add(&mut self, line: &[u8]) {
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(readable(line));
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.iter().cloned().collect()
    }
}

/// Splits a stream of bytes into lines.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    unfinished: Vec<u8>,
    /// The first line, once it has ended.
    pub(crate) first: Option<String>,
}

impl Lines {
    /// Takes the bytes that were read, and adds each line that ends in them to the tail.
    pub(crate) fn push(&mut self, mut bytes: &[u8], tail: &mut Tail) {
        while let Some(end) = bytes.iter().position(|&b| b == b'\n') {
            self.append(&bytes[..end]);
            self.finish(tail);
            bytes = &bytes[end + 1..];
        }
        self.append(bytes);
    }

    /// The stream has ended. An unfinished last line counts as a line.
    pub(crate) fn end(&mut self, tail: &mut Tail) {
        if !self.unfinished.is_empty() {
            self.finish(tail);
        }
    }

    fn append(&mut self, bytes: &[u8]) {
        let room = LINE_BYTES_MAX - self.unfinished.len();
        self.unfinished.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    fn finish(&mut self, tail: &mut Tail) {
        self.first.get_or_insert_with(|| readable(&self.unfinished));
        tail.add(&self.unfinished);
        self.unfinished.clear();
    }
}

/// A line as text. Control characters are replaced, so that it cannot send escape sequences to the terminal.
fn readable(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line);
    text.trim_end().chars().map(|c| if c.is_control() && c != '\t' { '\u{fffd}' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail_of(pieces: &[&[u8]]) -> Vec<String> {
        let (mut lines, mut tail) = (Lines::default(), Tail::default());
        for piece in pieces {
            lines.push(piece, &mut tail);
        }
        lines.end(&mut tail);
        tail.lines()
    }

    #[test]
    fn lines_are_assembled_from_pieces() {
        assert_eq!(tail_of(&[b"a", b"b\nc", b"\n", b"\n", b"d"]), ["ab", "c", "", "d"]);
        assert!(tail_of(&[]).is_empty());
        assert_eq!(tail_of(&[b"a\r\n"]), ["a"]);
    }

    #[test]
    fn old_lines_are_dropped_and_long_ones_truncated() {
        let many: String = (0..100).map(|i| format!("{i}\n")).collect();
        let kept = tail_of(&[many.as_bytes()]);
        assert_eq!((kept.len(), kept[0].as_str()), (LINES_MAX, "80"));
        let long = vec![b'x'; 10 * LINE_BYTES_MAX];
        let kept = tail_of(&[&long, &long, b"\nshort\n"]);
        assert_eq!((kept[0].len(), kept[1].as_str()), (LINE_BYTES_MAX, "short"));
    }

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(tail_of(&[b"\x1b[2Jx\xff\n"]), ["\u{fffd}[2Jx\u{fffd}"]);
    }
}
