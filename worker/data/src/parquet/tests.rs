//! Tests that a table gives every family of models the same examples as CSV, as Parquet and as a partitioned directory.

use std::path::Path;
use std::sync::Arc;

use arrow_array::*;
use parquet::arrow::ArrowWriter;
use parquet::file::properties::WriterProperties;
use windlass_common::plan::{DecimalSeparator, FORMAT, HashedSchema, Plan, RatingColumns, RowList};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_models::SparseBatch;

use crate::hashed::{TrainingExamples, TrainingFiles, indexed_copy, part_size, scan};
use crate::layout::FileLayout;
use crate::ratings::Ratings;
use crate::{Extent, TableFile, TextFiles, infer_parts, load_for_plan, load_unlabeled_with_ids};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/50f06f93/tables");

fn released_plan() -> Plan {
    Plan::parse(&std::fs::read_to_string(format!("{RELEASED}/partitioned/plan.toml")).unwrap()).unwrap()
}

/// Returns the columns for some random numbers, and their lines of CSV in the spelling of other programs.
fn table(numbers: &[i32]) -> (Vec<(&'static str, ArrayRef)>, String) {
    let each = || numbers.iter().copied();
    // Some of these are halfway between two f32.
    let price =
        |n: i32| (n % 7 > 0).then(|| f64::from(n) / [3.0, 1.0][n as usize % 2] + 1.0 / f64::from(1 << 14));
    let (label, tax) = (|n: i32| (n % 11 > 0).then_some(n % 3), each().map(i128::from));
    let columns: [(_, ArrayRef); _] = [
        ("user", Arc::new(Float64Array::from_iter_values(each().map(f64::from)))),
        ("Item", Arc::new(StringArray::from_iter_values(each().map(|n| format!("é{}", n % 9))))),
        ("price", Arc::new(Float64Array::from_iter(each().map(price)))),
        ("tax", Arc::new(Decimal128Array::from_iter_values(tax).with_precision_and_scale(9, 2).unwrap())),
        ("day", Arc::new(Date32Array::from_iter_values(each().map(|n| n % 5)))),
        ("at", Arc::new(TimestampMillisecondArray::from_iter_values(each().map(|n| i64::from(n % 4) * 250)))),
        ("label", Arc::new(Int32Array::from_iter(each().map(label)))),
        ("new", Arc::new(BooleanArray::from_iter(each().map(|n| Some(n % 2 == 1))))),
    ];
    let line = |n: i32| {
        let [price, label] =
            [price(n), label(n).map(f64::from)].map(|x| x.map_or(String::new(), |x| x.to_string()));
        let (tax, day, at) = (format!("{}.{:02}", n / 100, n % 100), 1 + n % 5, n % 4 * 250);
        format!(
            "{n}.0,é{},{price},{tax},0{day}.01.1970,1970-01-01T00:00:00.{at:03}Z,{label},{}\n",
            n % 9,
            n % 2 == 1
        )
    };
    (
        columns.into(),
        "user,Item,price,tax,day,at,label,new\n".to_owned() + &String::from_iter(each().map(line)),
    )
}

fn write(path: &Path, columns: &[(&str, ArrayRef)], rng: &mut Rng) {
    let codec =
        ["uncompressed", "snappy", "gzip(1)", "zstd(1)", "lz4_raw", "brotli(1)"][rng.below(6) as usize];
    let properties = WriterProperties::builder()
        .set_compression(codec.parse().unwrap())
        .set_max_row_group_row_count(Some(100 + rng.below(3000) as usize))
        .set_dictionary_enabled(rng.below(2) == 0)
        .set_write_batch_size(100)
        .set_data_page_row_count_limit(100);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    let (batch, file) =
        (RecordBatch::try_from_iter(columns.to_vec()).unwrap(), std::fs::File::create(path).unwrap());
    let mut writer = ArrowWriter::try_new(file, batch.schema(), Some(properties.build())).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
}

/// The fingerprints of the dense examples and of the ratings, and two epochs of each part of the hashed examples.
fn examples(path: &Path, parts: u32) -> (u64, String, Vec<SparseBatch>) {
    let mut plan = Plan { format: FORMAT, ..released_plan() };
    (plan.data.schema, plan.data.validation) = Default::default();
    let files = TextFiles::of_plan(path, &plan).unwrap().unwrap().train;
    let schema = &mut plan.data.schema;
    (schema.missing, schema.dropped) = (Some(Vec::new()), vec!["Item".into(), "at".into()]);
    schema.booleans.insert("new".into());
    schema.categories.insert("day".into(), vec!["1970-01-02".into()]);
    let dense = load_for_plan(&plan, path).unwrap();
    let columns = RatingColumns { rating: Some("label".into()), ..RatingColumns::default() };
    let ratings = Ratings::read_parts(&files, &columns).unwrap().0;

    let numeric = ["price", "tax"].map(|name| (name.to_owned(), [1.0, 2.0])).into();
    let mut hashed =
        HashedSchema { numeric, target: Some([0.0, 1.0]), shuffle_rows: 200, ..HashedSchema::default() };
    plan.data.schema = Default::default();
    plan.data.schema.features = "user Item price tax day at new".split(' ').map(String::from).collect();
    plan.data.schema.hashed = Some(hashed.clone());
    let scan = scan(&plan, path, &files, Some(true), usize::MAX).unwrap();
    (hashed.files, [hashed.test_set, _]) = (scan.files, scan.held_out.map(RowList));
    plan.data.train_examples = hashed.rows() - hashed.test_set.0.len() as u64;
    plan.data.schema.hashed = Some(hashed);
    // With an odd number of parts, the rows of the scan do not apply, as on another node.
    plan.data.schema.decimal = (parts % 2 == 1).then_some(DecimalSeparator::Point);
    let examples = TrainingExamples::open(&plan, path).unwrap();
    let epochs = |part| {
        let mut batch = SparseBatch::default();
        examples.sequence(&[part], parts).read(0..2 * part_size(&plan, part, parts), &mut batch).unwrap();
        batch
    };
    (dense.fingerprint(), ratings.fingerprint(), (0..parts).map(epochs).collect())
}

#[test]
fn random_tables_give_the_same_examples_in_each_form() {
    for seed in 0..12 {
        let (directory, mut rng) = (tempfile::tempdir().unwrap(), Rng::new(seed, RngPurpose::Partition));
        let path = |name: &str| directory.path().join("year=1").join(name);
        let mut numbers = Vec::from_iter((0..50 << (seed % 8)).map(|_| rng.below(5000) as i32));
        numbers.sort_by_key(|n| n % 2);
        write(&path("a.parquet"), &table(&numbers).0, &mut rng);
        std::fs::write(path("a.csv"), table(&numbers).1).unwrap();
        for part in numbers.chunk_by(|a, b| a % 2 == b % 2) {
            write(&path(&format!("parts/new={}/0.parq", part[0] % 2 == 1)), &table(part).0[..7], &mut rng);
        }
        let parts = 1 + rng.below(5) as u32;
        let expected = examples(&path("a.csv"), parts);
        assert!(
            ["a.parquet", "parts"].iter().all(|name| examples(&path(name), parts) == expected),
            "seed {seed}"
        );
    }
}

#[test]
fn later_parts_have_the_columns_of_the_first() {
    let (directory, mut rng) = (tempfile::tempdir().unwrap(), Rng::new(0, RngPurpose::Partition));
    let path = |name: &str| directory.path().join(name);
    // The multiples of 7 have no price.
    let numbers = Vec::from_iter((1..200).chain((100..600).map(|n| 7 * n)));
    let mut later = table(&numbers[199..]).0;
    later[2].0 = "discount";
    later.reverse();
    write(&path("parts/0.parquet"), &table(&numbers[..199]).0, &mut rng);
    write(&path("parts/1.parquet"), &later, &mut rng);
    std::fs::write(path("a.csv"), table(&numbers).1).unwrap();
    assert!((1..3).all(|parts| examples(&path("parts"), parts) == examples(&path("a.csv"), parts)));
    let files = TextFiles::require(&path("parts"), None, Default::default()).unwrap();
    assert_eq!(files.later_columns(), ["discount".into()].into());
    // The later part is the larger one, with which a sample begins.
    let mut plan = Plan { format: FORMAT, ..released_plan() };
    plan.data.schema = Default::default();
    let inferred = infer_parts(&plan, &files.train, Extent::Sample).unwrap().columns;
    assert!(inferred.iter().map(|column| &column.name).eq("user Item price tax day at new".split(' ')));
    let schema = &mut plan.data.schema;
    (schema.features, schema.classes) = (vec!["tax".into()], vec!["0".into()]);
    let (_, ids) = load_unlabeled_with_ids(&plan, &path("parts"), Some("1")).unwrap();
    assert_eq!(ids, Vec::from_iter(numbers.iter().map(i32::to_string)));
}

#[test]
fn the_fields_of_a_struct_are_columns_and_lists_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = TableFile::new(&directory.path().join("month=01/a.parquet"));
    let numbers: ArrayRef = Arc::new(Int32Array::from(vec![7, 8]));
    let (fields, values, _) = StructArray::try_from(vec![("x", numbers.clone())]).unwrap().into_parts();
    let point = StructArray::new(fields, values, Some(vec![true, false].into()));
    let tags = ListArray::from_iter_primitive::<types::Int32Type, _, _>([Some([Some(1)]), None]);
    let columns: [(_, ArrayRef); _] =
        [("point", Arc::new(point)), ("tags", Arc::new(tags)), ("label", numbers)];
    write(&path, &columns, &mut Rng::new(0, RngPurpose::Partition));
    let layout = FileLayout::read(&path, None).unwrap();
    assert_eq!(layout.names, ["point.x", "tags", "label", "month"]);
    let rows = layout.sample(&path).map(|row| Vec::from_iter(row.iter()).join(&b'|'));
    assert_eq!(Vec::from_iter(rows), [&b"7||7|01"[..], b"||8|01"]);
    assert!(crate::load(&path).unwrap_err().to_string().contains("\"tags\" has lists"));
}

#[test]
fn the_files_of_a_released_run_give_the_same_rows() {
    let (plan, path) = (released_plan(), Path::new(RELEASED).join("visits"));
    TrainingFiles::new(&plan, &path).verify().unwrap();
    // Without its index, the data is recognized by its first examples.
    let mut changed = plan.clone();
    changed.data.schema.hashed.as_mut().unwrap().files[0].index[1].checksum ^= 1;
    assert!(TrainingFiles::new(&changed, &path).verify().is_err());
    assert_eq!(indexed_copy(&changed, &path), Some(plan));
}

#[test]
fn a_damaged_file_is_an_error_and_never_a_panic() {
    let directory = tempfile::tempdir().unwrap();
    let (path, columns) = (directory.path().join("a.parquet"), table(&[1, 2, 7, 11, 13, 1]).0);
    write(&path, &[2, 3, 6].map(|column| columns[column].clone()), &mut Rng::new(0, RngPurpose::Partition));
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
