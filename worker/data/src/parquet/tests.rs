//! Tests that a Parquet file gives every family of models the examples that its CSV export gives.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parquet::basic::Compression;
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FixedLenByteArrayType, Int32Type, Int64Type,
    Int96, Int96Type,
};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use windlass_common::plan::{HashedSchema, Plan, RatingColumns};
use windlass_models::SparseBatch;

use crate::hashed::{TrainingExamples, scan};
use crate::layout::FileLayout;
use crate::ratings::Ratings;

/// More than the first two blocks, in row groups that end within one.
const ROWS: i32 = 15_000;
const GROUP_ROWS: usize = 13_000;

type Group<'a> = SerializedRowGroupWriter<'a, File>;

fn writer(path: &Path, columns: &str, codec: Compression) -> SerializedFileWriter<File> {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    let schema = Arc::new(parse_message_type(&format!("message table {{ {columns} }}")).unwrap());
    let properties =
        WriterProperties::builder().set_compression(codec).set_data_page_row_count_limit(1000).build();
    SerializedFileWriter::new(File::create(path).unwrap(), schema, properties.into()).unwrap()
}

/// Writes the next column, which is optional or repeated.
fn add<T: DataType>(group: &mut Group<'_>, cells: impl IntoIterator<Item = Option<T::T>>) {
    let cells = Vec::from_iter(cells);
    let levels = Vec::from_iter(cells.iter().map(|cell| i16::from(cell.is_some())));
    let (mut column, values) =
        (group.next_column().unwrap().unwrap(), Vec::from_iter(cells.into_iter().flatten()));
    column.typed::<T>().write_batch(&values, Some(&levels), Some(&vec![0; levels.len()])).unwrap();
    column.close().unwrap();
}

/// Every eleventh row has no label.
fn label(row: i32) -> Option<f64> {
    (row % 11 > 0).then_some(f64::from(row % 9) / 2.0)
}

fn write_tables(directory: &Path, codec: Compression) -> [PathBuf; 2] {
    let [csv, parquet] = ["a.csv", "a.parquet"].map(|name| directory.join(name));
    let line = |row| {
        format!("{row},{},{}\n", row % 7, label(row).map_or(String::new(), |label| format!("{label:?}")))
    };
    std::fs::write(&csv, (0..ROWS).map(line).fold("user,item,label\n".to_owned(), |text, line| text + &line))
        .unwrap();
    let mut file =
        writer(&parquet, "optional int32 user; optional binary item (STRING); optional double label;", codec);
    for rows in Vec::from_iter(0..ROWS).chunks(GROUP_ROWS) {
        let mut group = file.next_row_group().unwrap();
        add::<Int32Type>(&mut group, rows.iter().map(|&row| Some(row)));
        add::<ByteArrayType>(&mut group, rows.iter().map(|row| Some((row % 7).to_string().as_str().into())));
        add::<DoubleType>(&mut group, rows.iter().map(|&row| label(row)));
        group.close().unwrap();
    }
    file.close().unwrap();
    [csv, parquet]
}

/// An epoch of one of two workers, which reads the file at many places.
fn streamed(file: &Path) -> SparseBatch {
    let mut plan =
        Plan::parse(include_str!("../../../../tests/released/efa2f69/runs/sync/plan.toml")).unwrap();
    plan.data.schema.features = vec!["user".into(), "item".into()];
    let files = scan(&plan, file, &[file.to_owned()], Some(true)).unwrap().files;
    let hashed =
        HashedSchema { target: Some([0.0, 1.0]), shuffle_rows: 3000, files, ..HashedSchema::default() };
    (plan.data.train_examples, plan.data.schema.hashed) = (hashed.rows(), Some(hashed));
    let (examples, mut batch) = (TrainingExamples::open(&plan, file).unwrap(), SparseBatch::default());
    examples.sequence(&[1], 2).read(0..plan.data.train_examples / 2, &mut batch).unwrap();
    batch
}

#[test]
fn all_families_read_the_examples_of_the_csv_file() {
    let directory = tempfile::tempdir().unwrap();
    let [csv, parquet] = write_tables(directory.path(), Compression::SNAPPY);
    assert_eq!(crate::load(&parquet).unwrap().fingerprint(), crate::load(&csv).unwrap().fingerprint());
    assert_eq!(streamed(&parquet), streamed(&csv));
    let columns = RatingColumns { rating: Some("label".into()), ..RatingColumns::default() };
    let read = |file: &Path| Ratings::read_parts(&[file.to_owned()], &columns).unwrap().0;
    let expected = read(&csv);
    assert_eq!(expected.values, Vec::from_iter((0..ROWS).filter_map(label).map(|label| label as f32)));
    for codec in ["uncompressed", "snappy", "gzip(1)", "zstd(1)", "lz4_raw", "brotli(1)"] {
        write_tables(directory.path(), codec.parse().unwrap());
        assert_eq!(read(&parquet).fingerprint(), expected.fingerprint(), "{codec}");
    }
}

#[test]
fn cells_are_spelled_as_in_pandas_and_directories_are_columns() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("city=New%20York/day=__HIVE_DEFAULT_PARTITION__/part-0.parquet");
    let columns = "optional boolean flag; optional int32 date (DATE); optional int64 at (TIMESTAMP(MILLIS,true)); \
                   optional int96 old; optional int32 count (UINT_32); optional fixed_len_byte_array(2) price (DECIMAL(4,2)); \
                   repeated int32 tags; optional int64 __index_level_0__; optional int32 label;";
    let mut file = writer(&path, columns, Compression::UNCOMPRESSED);
    let mut group = file.next_row_group().unwrap();
    add::<BoolType>(&mut group, [Some(true)]);
    add::<Int32Type>(&mut group, [Some(-1)]);
    add::<Int64Type>(&mut group, [Some(90_061_050)]);
    add::<Int96Type>(&mut group, [Some(Int96::from(vec![1_000_000_000, 0, 2_440_589]))]);
    add::<Int32Type>(&mut group, [Some(-1)]);
    add::<FixedLenByteArrayType>(&mut group, [Some(ByteArray::from((-5_i16).to_be_bytes().to_vec()).into())]);
    add::<Int32Type>(&mut group, [Some(7)]);
    add::<Int64Type>(&mut group, [Some(0)]);
    add::<Int32Type>(&mut group, [None]);
    group.close().unwrap();
    file.close().unwrap();
    let layout = FileLayout::read(&path, None).unwrap();
    assert_eq!(layout.names.join("|"), "flag|date|at|old|count|price|tags|label|city|day");
    let row = layout.sample(&path).next().unwrap();
    assert_eq!(
        Vec::from_iter(row.iter().map(String::from_utf8_lossy)).join("|"),
        "True|1969-12-31|1970-01-02 01:01:01.050+00:00|1970-01-02 00:00:01|4294967295|-0.05|||New York|"
    );
    assert!(crate::load(&path).unwrap_err().to_string().contains("\"tags\" has lists"));
}

#[test]
fn a_damaged_file_is_an_error_and_never_a_panic() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.parquet");
    let mut file =
        writer(&path, "optional binary x (STRING); optional double label;", Compression::UNCOMPRESSED);
    let mut group = file.next_row_group().unwrap();
    add::<ByteArrayType>(&mut group, (0..20).map(|row| Some((row % 3).to_string().as_str().into())));
    add::<DoubleType>(&mut group, (0..20).map(label));
    group.close().unwrap();
    file.close().unwrap();
    let whole = std::fs::read(&path).unwrap();
    std::fs::write(&path, &whole[..whole.len() - 9]).unwrap();
    assert!(crate::load(&path).unwrap_err().to_string().contains("this Parquet file cannot be read"));
    for (position, flipped) in (0..whole.len()).flat_map(|position| [(position, 0x01), (position, 0xff)]) {
        let mut damaged = whole.clone();
        damaged[position] ^= flipped;
        std::fs::write(&path, damaged).unwrap();
        // Parquet needs no checksums, so some changes only change a value.
        let _ = crate::load(&path);
    }
}
