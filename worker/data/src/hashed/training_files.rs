//! Reads the rows of the training files by their numbers, and verifies them against the plan's index.

use std::cell::{OnceCell, RefCell};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use windlass_common::plan::{IndexedFile, Plan};

use super::encoder::Encoders;
use super::holdout::RemainingRows;
use super::reader::{ExampleReader, FileFormat};
use super::spool::Spool;
use crate::records::Records;
use crate::{DataError, ReadRules, TableFile};

/// A copy of the files that a plan has indexed.
#[derive(Debug)]
pub struct TrainingFiles<'a> {
    pub(super) plan: &'a Plan,
    pub(super) encoders: Rc<Encoders>,
    /// The rows of the training examples.
    pub(super) examples: RemainingRows,
    /// Present if there is a Parquet file.
    pub(super) spool: Option<RefCell<Spool>>,
    pub(super) path: PathBuf,
    files: &'a [IndexedFile],
    /// The number of rows before each file.
    starts: Vec<u64>,
    /// The format of each file that has been opened.
    formats: Vec<OnceCell<Rc<FileFormat>>>,
}

impl<'a> TrainingFiles<'a> {
    /// The plan's files at `path`. They are opened when their rows are read.
    pub fn new(plan: &'a Plan, path: &Path) -> Self {
        let files = plan.hashed().map_or(&[][..], |hashed| &hashed.files);
        let starts =
            files.iter().scan(0, |next, file| Some(std::mem::replace(next, *next + file.end().rows)));
        Self {
            plan,
            encoders: Encoders::new(plan),
            examples: RemainingRows::for_training(plan),
            spool: files.iter().any(IndexedFile::is_parquet).then(|| Spool::new(plan).into()),
            path: path.to_owned(),
            files,
            starts: starts.collect(),
            formats: vec![OnceCell::new(); files.len()],
        }
    }

    /// Reads all rows.
    ///
    /// # Errors
    /// If they are not the rows that the plan has indexed.
    pub fn verify(&self) -> Result<(), DataError> {
        for (file, &start) in self.files.iter().zip(&self.starts) {
            let mut open = self.open(start, &[])?;
            (0..file.end().rows).try_for_each(|_| open.advance())?;
            if open.reader.rows.advance()? {
                let hint = "pass the original data with `--data`, or start a new run with `--init-from`";
                return Err(open.reader.rows.error("the file has grown since the run was planned", hint));
            }
        }
        Ok(())
    }

    /// `wanted` has the ascending ranges of all rows that will be read, or is empty if those may be any.
    pub(super) fn cursor(&self, wanted: Vec<Range<u64>>) -> RowCursor<'_> {
        RowCursor { files: self, open: None, wanted }
    }

    /// Calls `visit` with each training example.
    pub(super) fn for_each_example(
        &self,
        mut visit: impl FnMut(&mut ExampleReader) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let mut cursor = self.cursor(Vec::new());
        self.examples.rows(0..self.plan.data.train_examples).try_for_each(|row| visit(cursor.read(row)?))?;
        cursor.close()
    }

    /// Opens the file with a row, at the last indexed position before it. A Parquet file skips what is not `wanted`,
    /// unless that is empty.
    fn open(&self, row: u64, wanted: &[Range<u64>]) -> Result<OpenFile<'a>, DataError> {
        let number = self.starts.partition_point(|&start| start <= row) - 1;
        let (file, start) = (&self.files[number], self.starts[number]);
        let path = if file.name.is_empty() { self.path.clone() } else { self.path.join(&file.name) };
        let mut path = TableFile::below(&self.path, path, ReadRules::of(self.plan));
        // The plan has the columns of the first part, which the index omits if it has no rows.
        path.is_later_part = !file.name.is_empty();
        let known = self.formats[number].get().cloned();
        let format =
            known.clone().map_or_else(|| FileFormat::detect(&path, self.plan, &self.encoders, None), Ok)?;
        let next = file.index.partition_point(|position| start + position.rows <= row);
        let mut open = OpenFile {
            reader: ExampleReader::at(Rc::clone(&format), file.index[next - 1])?,
            file,
            start,
            next,
        };
        if known.is_none()
            && open.reader.rows.column_checksum()?.is_some_and(|found| found != file.end().checksum)
        {
            return Err(open.changed(file.end().lines));
        }
        self.formats[number].get_or_init(|| format);
        if let (Records::Parquet(reader, _), [_, ..]) = (&mut open.reader.rows.records, wanted) {
            reader.select(indexed_lines(file, start, wanted));
        }
        Ok(open)
    }
}

/// The lines between the indexed positions around some rows. `start` is the number of rows in earlier files.
fn indexed_lines(file: &IndexedFile, start: u64, rows: &[Range<u64>]) -> Vec<Range<u64>> {
    let is_wanted = |from: u64, to: u64| {
        rows.get(rows.partition_point(|range| range.end <= start + from))
            .is_some_and(|range| range.start < start + to)
    };
    let blocks = file.index.array_windows().filter(|[from, to]| is_wanted(from.rows, to.rows));
    blocks.map(|[from, to]| from.lines..to.lines).collect()
}

/// Reads rows by number. That is fast if the numbers ascend in small steps.
pub(super) struct RowCursor<'a> {
    files: &'a TrainingFiles<'a>,
    open: Option<OpenFile<'a>>,
    wanted: Vec<Range<u64>>,
}

impl RowCursor<'_> {
    /// Returns a reader whose current row is `row`.
    pub(super) fn read(&mut self, row: u64) -> Result<&mut ExampleReader, DataError> {
        if !self.open.as_mut().map_or(Ok(false), |open| open.approach(row))? {
            self.close()?;
            self.open = Some(self.files.open(row, &self.wanted)?);
        }
        let open = self.open.as_mut().expect("a file was opened above");
        while open.start + open.reader.rows.position.rows <= row {
            open.advance()?;
        }
        Ok(&mut open.reader)
    }

    pub(super) fn close(&mut self) -> Result<(), DataError> {
        self.open.take().map_or(Ok(()), |mut open| open.finish_block())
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
    /// Returns whether reading on is the best way to reach a row. In a Parquet file, it first skips to the row's block.
    fn approach(&mut self, row: u64) -> Result<bool, DataError> {
        let (index, rows) = (&self.file.index, &self.reader.rows);
        let Some(row) = row
            .checked_sub(self.start)
            .filter(|row| (rows.position.rows..self.file.end().rows).contains(row))
        else {
            return Ok(false);
        };
        if !rows.format.layout.is_parquet || row < index[self.next].rows {
            return Ok(rows.is_sequential() || index.get(self.next + 1).is_none_or(|near| row < near.rows));
        }
        self.finish_block()?;
        self.next = index.partition_point(|position| position.rows <= row);
        self.reader.rows.position = index[self.next - 1];
        if let Records::Parquet(_, line) = &mut self.reader.rows.records {
            *line = index[self.next - 1].lines;
        }
        Ok(true)
    }

    /// Reads on to the next indexed position, which verifies the rows since the last one.
    fn finish_block(&mut self) -> Result<(), DataError> {
        while self.reader.rows.position != self.file.index[self.next - 1] {
            self.advance()?;
        }
        Ok(())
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
            return Err(self.changed(expected.lines));
        }
        self.next += usize::from(has_arrived);
        Ok(())
    }

    fn changed(&self, line: u64) -> DataError {
        let problem = format!("up to line {line}, this is not the data that the run was planned with");
        DataError::invalid(
            &self.reader.rows.format.path,
            None,
            problem,
            "pass the original data with `--data`",
        )
    }
}
