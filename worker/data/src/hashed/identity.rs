//! Recognizes the training data of a run in another file format.

use std::path::Path;

use windlass_common::plan::Plan;
use windlass_models::SparseBatch;
use xxhash_rust::xxh3::Xxh3;

use super::encoder::Encoders;
use super::reader::{ExampleReader, FileFormat};
use super::scan::{DIGEST_ROWS, digest_of_rows};
use super::{TrainingFiles, scan};
use crate::{DataError, TableFile, TextFiles};

/// A hash of the first rows in these files. With legacy tables, it is one of their encoded examples.
///
/// # Errors
/// If one of them is malformed.
pub fn digest(plan: &Plan, files: &[TableFile]) -> Result<String, DataError> {
    if !plan.has_legacy_tables() {
        return digest_of_rows(plan, files);
    }
    let (mut example, mut hash, mut count) = (SparseBatch::default(), Xxh3::new(), 0);
    let encoders = Encoders::new(plan);
    for file in files {
        if count == DIGEST_ROWS {
            break;
        }
        let mut reader = ExampleReader::at_start(FileFormat::detect(file, plan, &encoders, None)?)?;
        while count < DIGEST_ROWS && reader.rows.advance()? {
            example.clear();
            reader.encode(&mut example)?;
            for (id, value) in example.features(0).chain([(0, example.labels()[0])]) {
                hash.update(&id.to_le_bytes());
                hash.update(&value.to_le_bytes());
            }
            count += 1;
        }
    }
    Ok(format!("{:016x}", hash.digest()))
}

/// The plan with an index of the files at `path`, if those have its training rows: as many, and the same first ones.
pub fn indexed_copy(plan: &Plan, path: &Path) -> Option<Plan> {
    let mut copy = plan.clone();
    if TrainingFiles::new(plan, path).verify().is_ok() {
        return Some(copy);
    }
    let files = TextFiles::of_plan(path, plan).ok()??.train;
    let hashed = copy
        .data
        .schema
        .hashed
        .as_mut()
        .filter(|hashed| digest(plan, &files).is_ok_and(|found| found == hashed.digest))?;
    let rows = hashed.rows();
    hashed.files = scan(plan, path, &files, Some(plan.is_regression()), 0).ok()?.files;
    (hashed.rows() == rows).then_some(copy)
}
