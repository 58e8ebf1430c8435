//! Recognizes the training data of a run in another file format.

use std::path::{Path, PathBuf};

use windlass_common::plan::Plan;
use windlass_models::SparseBatch;
use xxhash_rust::xxh3::Xxh3;

use super::reader::{ExampleReader, FileFormat};
use super::{TrainingFiles, scan};
use crate::{DataError, TextFiles};

const DIGEST_ROWS: usize = 1000;

/// A hash of the first examples in these files, as the plan encodes them.
///
/// # Errors
/// If one of them is malformed.
pub fn digest(plan: &Plan, files: &[PathBuf]) -> Result<String, DataError> {
    let (mut example, mut hash, mut count) = (SparseBatch::default(), Xxh3::new(), 0);
    for file in files {
        if count == DIGEST_ROWS {
            break;
        }
        let mut reader = ExampleReader::at_start(FileFormat::detect(file, plan, true)?)?;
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
    let files = TextFiles::find(path, plan.data.schema.test_path.as_deref().map(Path::new)).ok()??.train;
    let hashed = copy
        .data
        .schema
        .hashed
        .as_mut()
        .filter(|hashed| digest(plan, &files).is_ok_and(|found| found == hashed.digest))?;
    let rows = hashed.rows();
    hashed.files = scan(plan, path, &files, Some(plan.is_regression())).ok()?.files;
    (hashed.rows() == rows).then_some(copy)
}
