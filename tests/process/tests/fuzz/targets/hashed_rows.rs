//! The CSV and LIBSVM files that are streamed. If the launcher's scan accepts a file, workers must be able to read the
//! same rows through its index, and all features must be finite.

use std::path::Path;

use windlass_common::plan::{HashedSchema, Plan};
use windlass_data::hashed::{ExampleSource, LabelKind, TrainingFiles, scan};
use windlass_data::{ColumnKind, DataError, Extent, FileKind, InferredColumn, TableFile, infer_parts};
use windlass_models::SparseBatch;

use crate::data_file;

pub(crate) fn examples() -> Vec<Vec<u8>> {
    let libsvm = [
        "+1 1:0.5 7:-2e3\n-1 2:1\n+1\n-1 3:1 18446744073709551615:4\n",
        "# comment\n0.5 qid:1 1:1 # more\n\n1.25 qid:2 2:3\n2.5 4:1\t5:1\n",
    ];
    libsvm.into_iter().map(Vec::from).chain(data_file::tables()).collect()
}

pub(crate) fn check(input: &[u8]) -> bool {
    data_file::check(input, read)
}

/// Returns `None` if the launcher rejects the labels.
fn read(file: &Path) -> Result<Option<SparseBatch>, DataError> {
    let (mut plan, files) = (plan_features(file)?, vec![TableFile::new(file)]);
    let scan = scan(&plan, file, &files, None, 0)?;
    let (rows, hashed) = (scan.files[0].end().rows, plan.data.schema.hashed.as_mut().unwrap());
    (hashed.files, hashed.numeric) = (scan.files, scan.numeric);
    match scan.labels {
        LabelKind::Continuous([_, 0.0]) => return Ok(None),
        LabelKind::Continuous(moments) => hashed.target = Some(moments),
        LabelKind::Classes(counts) => {
            plan.data.schema.classes.extend(counts.into_iter().map(|(name, _)| name))
        }
    }

    TrainingFiles::new(&plan, file).verify().unwrap();
    let (examples, count, _) = ExampleSource::Labeled(files).sample_with_warnings(&plan, usize::MAX).unwrap();
    assert_eq!(count, rows);
    let values = (0..examples.len()).flat_map(|row| examples.features(row)).map(|(_, value)| value);
    assert!(values.chain(examples.labels().iter().copied()).all(f32::is_finite), "{examples:?}");
    Ok(Some(examples))
}

fn plan_features(file: &Path) -> Result<Plan, DataError> {
    let (mut plan, kind) = data_file::plan_for(file)?;
    let mut hashed = HashedSchema { libsvm: kind == FileKind::Libsvm, ..HashedSchema::default() };
    if !hashed.libsvm {
        for InferredColumn { name, kind, .. } in
            infer_parts(&plan, &[TableFile::new(file)], Extent::Sample)?.columns
        {
            if kind == ColumnKind::Numeric {
                hashed.numeric.insert(name.clone(), [0.0, 1.0]);
            }
            plan.data.schema.features.push(name);
        }
    }
    plan.data.schema.hashed = Some(hashed);
    Ok(plan)
}

#[test]
fn the_largest_and_the_smallest_numbers_are_standardized() {
    data_file::EXTREME_TABLES.iter().for_each(|table| assert!(check(table.as_bytes())));
}
