//! Stores the lines that rank 0 prints, each with its time, so that `--metric-pattern` can read them later.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use regex_lite::Regex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::tail::Tail;

pub(crate) const FILE: &str = "printed.jsonl";
/// Longer lines are cut off at this many bytes.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The escape sequences for colors and for the cursor.
static ESCAPES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\x1b\[[0-?]*[ -/]*[@-~]").expect("it is valid"));

/// A line of output.
#[derive(Debug, Serialize, Deserialize)]
pub struct PrintedLine {
    /// When the script printed it or the launcher received it, in microseconds since 1970.
    pub at_us: u64,
    pub text: String,
    /// What Python prints after it has imported Windlass appears twice: first from the script, with this field, then from the pipe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub script: Option<ScriptPosition>,
}

/// How far the script was when it printed a line.
#[derive(Debug, Serialize, Deserialize)]
pub struct ScriptPosition {
    /// The steps or rounds that it had completed, if it could tell.
    pub step: Option<u64>,
    /// The examples of its local steps since then.
    #[serde(default)]
    pub local_examples: u64,
    /// In a simulated run, the time in its log of the script's latest milestone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub milestone_us: Option<u64>,
}

impl PrintedLine {
    /// Parses a line of the file, and removes its escape sequences.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let mut line: Self = serde_json::from_str(line).ok()?;
        if line.text.contains('\x1b') {
            line.text = ESCAPES.replace_all(&line.text, "").into_owned();
        }
        Some(line)
    }
}

/// Calls `visit` with each line that the launcher has received.
pub fn read(run: &Path, mut visit: impl FnMut(PrintedLine)) {
    Tail::read(run.join(FILE), |(), line| {
        PrintedLine::parse(line).filter(|line| line.script.is_none()).into_iter().for_each(&mut visit);
    });
}

/// The transcript of a run in progress.
#[derive(Clone, Debug)]
pub struct Transcript {
    pub path: PathBuf,
    /// Notified after each line.
    pub printed: Arc<Notify>,
    /// Why a line is missing, if one is.
    pub failure: Arc<OnceLock<String>>,
}

impl Transcript {
    pub fn new(run: &Path) -> Self {
        // A script may change its working directory.
        let path = std::path::absolute(run).unwrap_or_else(|_| run.to_owned()).join(FILE);
        Self { path, printed: Arc::default(), failure: Arc::default() }
    }

    /// A writer for one output stream of one process.
    pub fn writer(&self) -> io::Result<TranscriptWriter> {
        let file = OpenOptions::new().create(true).append(true).open(&self.path)?;
        let origin = (Instant::now(), UNIX_EPOCH.elapsed().unwrap_or_default());
        Ok(TranscriptWriter { file, origin, transcript: self.clone(), unfinished: Vec::new() })
    }
}

/// Splits a stream into lines. A carriage return ends one too, because progress bars use no other.
pub struct TranscriptWriter {
    file: File,
    transcript: Transcript,
    unfinished: Vec<u8>,
    /// Like a server's clock, this one is set when its process starts. The launcher's may be days older.
    origin: (Instant, Duration),
}

impl TranscriptWriter {
    pub fn add(&mut self, bytes: &[u8]) {
        for (index, piece) in bytes.split(|&byte| byte == b'\n' || byte == b'\r').enumerate() {
            if index > 0 {
                self.end_line();
            }
            let room = LINE_BYTES_MAX - self.unfinished.len();
            self.unfinished.extend_from_slice(&piece[..piece.len().min(room)]);
        }
    }

    fn end_line(&mut self) {
        let text = String::from_utf8_lossy(&self.unfinished).trim_end().to_owned();
        self.unfinished.clear();
        if !text.is_empty() {
            let at_us = (self.origin.1 + self.origin.0.elapsed()).as_micros() as u64;
            let line = serde_json::to_string(&PrintedLine { at_us, text, script: None });
            if let Err(error) =
                self.file.write_all((line.expect("it has a number and a string") + "\n").as_bytes())
            {
                self.transcript.failure.get_or_init(|| format!("{FILE} cannot be written: {error}"));
            }
            self.transcript.printed.notify_one();
        }
    }
}

impl Drop for TranscriptWriter {
    fn drop(&mut self) {
        self.end_line();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_joined_from_pieces_and_read_without_colors() {
        let (run, mut lines) = (tempfile::tempdir().unwrap(), Vec::new());
        let mut writer = Transcript::new(run.path()).writer().unwrap();
        for piece in ["\r10%\rloss \x1b[1;3", "2m0.5\x1b[0m\r\n\n", "last"] {
            writer.add(piece.as_bytes());
        }
        drop(writer);
        read(run.path(), |line| lines.push(line.text));
        assert_eq!(lines, ["10%", "loss 0.5", "last"]);
    }
}
