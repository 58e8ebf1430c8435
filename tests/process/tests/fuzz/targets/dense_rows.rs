//! The CSV files that are loaded into memory. All features of an accepted file must be finite, also once the training
//! examples are standardized.

use std::path::Path;

use windlass_data::{
    BatchBuffer, ColumnKind, DataError, Extent, InferredColumn, Scaling, TableFile, infer_parts,
    load_for_plan,
};
use windlass_models::Features;

use crate::data_file;

pub(crate) fn examples() -> Vec<Vec<u8>> {
    data_file::tables()
}

pub(crate) fn check(input: &[u8]) -> bool {
    data_file::check(input, read)
}

fn read(file: &Path) -> Result<u64, DataError> {
    let (mut plan, _) = data_file::plan_for(file)?;
    for InferredColumn { name, kind, .. } in
        infer_parts(&plan, &[TableFile::new(file)], Extent::Whole)?.columns
    {
        let schema = &mut plan.data.schema;
        match kind {
            ColumnKind::Numeric => {}
            ColumnKind::Boolean => _ = schema.booleans.insert(name),
            ColumnKind::Categorical(values) => _ = schema.categories.insert(name, values),
            ColumnKind::Unusable(_) => schema.dropped.push(name),
        }
    }
    plan.data.schema.missing = Some(Vec::new());
    let mut data = load_for_plan(&plan, file)?;
    data.train.apply(&data.train.scale(Scaling::Standard, false).unwrap());
    for dataset in [&data.train, &data.test] {
        let mut buffer = BatchBuffer::default();
        dataset.gather(&Vec::from_iter(0..dataset.len() as u32), &mut buffer);
        assert!(
            matches!(buffer.batch().features, Features::Floats(all) if all.iter().all(|x| x.is_finite()))
        );
    }
    Ok(data.fingerprint())
}

#[test]
fn the_largest_and_the_smallest_numbers_are_standardized() {
    data_file::EXTREME_TABLES.iter().for_each(|table| assert!(check(table.as_bytes())));
}
