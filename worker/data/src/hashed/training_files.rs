//! Reads the rows of the training files by their numbers, and verifies them against the plan's index.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use windlass_common::plan::{IndexedFile, Plan};

use super::reader::{ExampleReader, FileFormat};
use crate::DataError;

/// A copy of the files that a plan has indexed.
#[derive(Debug)]
pub struct TrainingFiles<'a> {
    pub(super) plan: &'a Plan,
    path: PathBuf,
    files: &'a [IndexedFile],
    /// The number of rows before each file.
    starts: Vec<u64>,
    /// The format of each file that has been opened.
    formats: Vec<OnceCell<Rc<FileFormat>>>,
}

impl<'a> TrainingFiles<'a> {
    /// The plan's files at `path`. They are opened when their rows are read.
    pub fn new(plan: &'a Plan, path: &Path) -> Rc<Self> {
        let files = plan.hashed().map_or(&[][..], |hashed| &hashed.files);
        let starts =
            files.iter().scan(0, |next, file| Some(std::mem::replace(next, *next + file.end().rows)));
        let formats = vec![OnceCell::new(); files.len()];
        Rc::new(Self { plan, path: path.to_owned(), files, starts: starts.collect(), formats })
    }

    /// Reads all rows.
    ///
    /// # Errors
    /// If they are not the rows that the plan has indexed.
    pub fn verify(&self) -> Result<(), DataError> {
        for (file, &start) in self.files.iter().zip(&self.starts) {
            let mut open = self.open(start)?;
            (0..file.end().rows).try_for_each(|_| open.advance())?;
            if open.reader.rows.advance()? {
                let hint = "pass the original data with `--data`, or start a new run with `--init-from`";
                return Err(open.reader.rows.error("the file has grown since the run was planned", hint));
            }
        }
        Ok(())
    }

    pub(super) fn cursor(self: &Rc<Self>) -> RowCursor<'a> {
        RowCursor { files: Rc::clone(self), open: None }
    }

    /// Opens the file with a row, at the last indexed position before it.
    fn open(&self, row: u64) -> Result<OpenFile<'a>, DataError> {
        let number = self.starts.partition_point(|&start| start <= row) - 1;
        let (file, start) = (&self.files[number], self.starts[number]);
        let path = if file.name.is_empty() { self.path.clone() } else { self.path.join(&file.name) };
        let format = match self.formats[number].get() {
            Some(format) => format,
            None => {
                let format = FileFormat::detect(&path, self.plan, true)?;
                self.formats[number].get_or_init(|| format)
            }
        };
        let next = file.index.partition_point(|position| start + position.rows <= row);
        let reader = ExampleReader::at(Rc::clone(format), file.index[next - 1])?;
        Ok(OpenFile { reader, file, start, next })
    }
}

/// Reads rows by number. That is fast if the numbers ascend in small steps.
pub(super) struct RowCursor<'a> {
    files: Rc<TrainingFiles<'a>>,
    open: Option<OpenFile<'a>>,
}

impl RowCursor<'_> {
    /// Returns a reader whose current row is `row`.
    pub(super) fn read(&mut self, row: u64) -> Result<&mut ExampleReader, DataError> {
        if self.open.as_ref().is_none_or(|open| !open.leads_to(row)) {
            self.close()?;
            self.open = Some(self.files.open(row)?);
        }
        let open = self.open.as_mut().expect("a file was opened above");
        while open.start + open.reader.rows.position.rows <= row {
            open.advance()?;
        }
        Ok(&mut open.reader)
    }

    /// Reads on to the next indexed position, which verifies the rows since the last one.
    pub(super) fn close(&mut self) -> Result<(), DataError> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        while open.reader.rows.position != open.file.index[open.next - 1] {
            open.advance()?;
        }
        Ok(())
    }
}

struct OpenFile<'a> {
    reader: ExampleReader,
    file: &'a IndexedFile,
    /// The number of rows in earlier files.
    start: u64,
    /// The first position of the index that the reader has not reached.
    next: usize,
}

impl OpenFile<'_> {
    /// Whether reading on is the best way to reach a row.
    fn leads_to(&self, row: u64) -> bool {
        let near = self.file.index.get(self.next + 1).filter(|_| !self.reader.rows.is_sequential());
        let end = near.map_or(self.file.end().rows, |position| position.rows);
        (self.start + self.reader.rows.position.rows..self.start + end).contains(&row)
    }

    fn advance(&mut self) -> Result<(), DataError> {
        let expected = self.file.index[self.next];
        let has_row = match self.reader.rows.advance() {
            Err(error @ DataError::Read { .. }) => return Err(error),
            // The scan has found every row valid.
            advanced => advanced.unwrap_or(false),
        };
        let has_arrived = self.reader.rows.position.rows == expected.rows;
        if !has_row || has_arrived && self.reader.rows.position != expected {
            let problem =
                format!("up to line {}, this is not the data that the run was planned with", expected.lines);
            let path = &self.reader.rows.format.path;
            return Err(DataError::invalid(path, None, problem, "pass the original data with `--data`"));
        }
        self.next += usize::from(has_arrived);
        Ok(())
    }
}
