//! Tests that valid and arbitrary tables are either parsed into the correct columns or rejected with an error
//! that gives the line and column.

use super::*;
use crate::BatchBuffer;
use proptest::prelude::*;

static EMPTY_SCHEMA: Schema = Schema {
    classes: Vec::new(),
    features: Vec::new(),
    booleans: std::collections::BTreeSet::new(),
    categories: std::collections::BTreeMap::new(),
    dropped: Vec::new(),
    decimal: None,
    missing: None,
    scale: None,
    to_be_pooled: false,
    ratings: None,
    columns: Vec::new(),
    test_path: None,
    legacy_tables: false,
    hashed: None,
};
/// Options that read labels from the column `label`, with no group column and an empty schema.
pub(super) const LABEL_ONLY: ColumnOptions<'static> = ColumnOptions::new(&EMPTY_SCHEMA);
/// Like `LABEL_ONLY`, but the column `writer` identifies each example's client.
const GROUPED_BY_WRITER: ColumnOptions<'static> = ColumnOptions { group: Some("writer"), ..LABEL_ONLY };

fn read(text: impl AsRef<[u8]>) -> Result<CsvTable, String> {
    read_columns(text, LABEL_ONLY)
}

fn read_columns(text: impl AsRef<[u8]>, columns: ColumnOptions<'_>) -> Result<CsvTable, String> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("some.csv");
    std::fs::write(&file, text).unwrap();
    CsvTable::open(
        &[TableFile::new(&file)],
        columns,
        FileRole { has_owners: true, has_labels: true, expected: None },
    )
    .map_err(|error| error.to_string().replace(&format!("{}/", directory.path().display()), ""))
}

fn error(text: impl AsRef<[u8]>) -> String {
    read(text).unwrap_err()
}

fn write(directory: &Path, name: &str, text: &str) -> [TableFile; 1] {
    let path = directory.join(name);
    std::fs::write(&path, text).unwrap();
    [TableFile::new(&path)]
}

fn dataset(table: CsvTable) -> Dataset {
    let names = table.names(&EMPTY_SCHEMA);
    table.into_dataset(ExpectedSchema::from_names(&names)).unwrap()
}

#[test]
fn columns_are_read_as_numbers_and_labels() {
    let table = read("\u{feff}a, label ,\"b\"\n1, dog ,-2.5e1\r\n3,cat,4\n5,dog,\"6\"\n").unwrap();
    assert_eq!(table.feature_names, ["a", "b"]);
    assert_eq!(table.values, [1.0, -25.0, 3.0, 4.0, 5.0, 6.0]);
    let classes = table.labels.ranks();
    assert_eq!((classes["cat"], classes["dog"], classes.len()), (0, 1, 2));
    assert_eq!(dataset(table).labels(), [1, 0, 1]);
}

#[test]
fn errors_report_line_and_column() {
    let found = error("a,label,b\n1,x,2\n1,x,two\n");
    assert!(found.starts_with("some.csv line 3, column b: \"two\" is not a finite number; "), "{found}");
    for bad in ["inf", "1e99", "0x1", "1 2"] {
        let found = error(format!("a,label\n{bad},x\n"));
        assert!(
            found.starts_with(&format!("some.csv line 2, column a: {bad:?} is not a finite number")),
            "{found}"
        );
    }
    for missing in ["nan", "", "NA"] {
        let found = error(format!("a,label\n{missing},x\n"));
        assert!(found.starts_with("some.csv line 2, column a: the value is missing; "), "{found}");
    }
    assert_eq!(error("a,label\n1,\n"), "some.csv contains no examples that have a label");
    assert_eq!(
        error("a,b\n1,2\n"),
        "some.csv has no column label; its columns are a, b; hint: use --label-column to name the label column"
    );
    assert!(error("a,b,c,d,e,f,g,h,i\n").contains("g, h, i;"));
    assert_eq!(error("label,a,label\n1,2,3\n"), "some.csv has two columns named label");
    assert!(
        error("a,label\n1,x\n1\n")
            .starts_with("some.csv is not a CSV file: line 3 has 1 cells, but the header has 2;")
    );
    assert_eq!(error("label\nx\n"), "some.csv contains no columns besides the label");
    assert_eq!(error("a,label\n"), "some.csv contains no examples");
    assert_eq!(error(""), "some.csv contains no header row");
    let long = error(format!("a,label\n{},x\n", "9x".repeat(1000)));
    assert!(long.len() < 250, "{long}");
}

#[test]
fn a_marker_is_a_missing_label_unless_it_may_be_a_class() {
    let classes = |labels: &str, columns| {
        let rows = String::from_iter(labels.split(',').map(|label| format!("1,{label}\n")));
        read_columns(format!("a,label\n{rows}"), columns).unwrap().labels.sorted().join(",")
    };
    assert_eq!(classes("1,NA,,-,none,2,?", LABEL_ONLY), "1,2");
    assert_eq!(classes("mild,None,NA,null,-,+", LABEL_ONLY), "+,-,None,mild");
    let schema = &Schema { classes: vec!["EU".into(), "NA".into()], ..Schema::default() };
    assert_eq!(classes("EU,NA,NaN", ColumnOptions { schema, ..LABEL_ONLY }), "EU,NA");
    assert_eq!(classes("1,NA", ColumnOptions { skips_missing_labels: false, ..LABEL_ONLY }), "1,NA");
}

#[test]
fn regression_target_exceeds_class_limit() {
    let rows: String = (0..=CLASSES_MAX).map(|i| format!("0,{i}.5\n")).collect();
    let error = error(format!("a,label\n{rows}"));
    assert!(error.starts_with("some.csv line 65538: label 65536.5 exceeds the limit"), "{error}");
}

#[test]
fn training_and_test_share_columns_and_classes() {
    let directory = tempfile::tempdir().unwrap();
    let train = write(directory.path(), "train.csv", "a,b,label\n1,2,x\n3,4,z\n5,6,y\n");
    let load = |text| load_train_and_test(&train, &write(directory.path(), "test.csv", text), LABEL_ONLY);
    let (train_set, test_set, _) = load("label,a,b\nz,1,2\nx,3,4\n").unwrap();
    assert_eq!((train_set.labels(), test_set.labels()), (&[0, 2, 1][..], &[2, 0][..]));
    assert_eq!((train_set.classes(), test_set.classes()), (3, 3));
    let error = |text| load(text).unwrap_err().to_string();
    let unknown = error("a,b,label\n1,2,x\n1,2,w\n");
    assert!(unknown.contains("test.csv line 3: label w does not occur in"), "{unknown}");
    assert!(error("a,c,label\n1,2,x\n").contains("test.csv has a column c, which "));
    assert!(error("a,label\n1,x\n").contains("test.csv has no column b, which "));
}

#[test]
fn single_file_split_is_deterministic() {
    let directory = tempfile::tempdir().unwrap();
    let rows: String = (0..60).map(|i| format!("{i},{}\n", i % 3)).collect();
    let file = write(directory.path(), "data.csv", &format!("a,class\n{rows}"));
    let (train, test, names) =
        load_with_holdout(&file, ColumnOptions { label: "class", ..LABEL_ONLY }).unwrap();
    assert_eq!((train.len() + test.len(), (4..=16).contains(&test.len())), (60, true));
    let values = |dataset: &Dataset| {
        let mut gathered = BatchBuffer::default();
        let all: Vec<u32> = (0..dataset.len() as u32).collect();
        dataset.gather(&all, &mut gathered);
        let BatchBuffer { floats, labels, .. } = gathered;
        assert!(floats.is_sorted());
        assert!(floats.iter().zip(&labels).all(|(value, &label)| *value as u32 % 3 == label));
        floats
    };
    let mut all = [values(&train), values(&test)].concat();
    all.sort_by(f32::total_cmp);
    assert_eq!(all, (0..60).map(|i| i as f32).collect::<Vec<_>>());
    assert_eq!(
        load_with_holdout(&file, ColumnOptions { label: "class", ..LABEL_ONLY }).unwrap(),
        (train, test, names)
    );

    let two = write(directory.path(), "two.csv", "a,label\n1,0\n2,1\n");
    let (train, test, _) = load_with_holdout(&two, LABEL_ONLY).unwrap();
    assert_eq!((train.len(), test.len()), (1, 1));
    let one = write(directory.path(), "one.csv", "a,label\n1,0\n");
    assert!(load_with_holdout(&one, LABEL_ONLY).unwrap_err().to_string().contains("at least 2"));
}

#[test]
fn group_column_is_read_but_is_not_a_feature() {
    let table = read_columns("writer,a,label,b\n10,1,x,2\n 9 ,3,y,4\n10,5,x,6\n", GROUPED_BY_WRITER).unwrap();
    assert_eq!((&table.feature_names[..], table.values.len()), (&["a".to_owned(), "b".into()][..], 6));
    let dataset = dataset(table);
    let groups = dataset.groups().unwrap();
    assert_eq!((groups.column.as_str(), &groups.of_example[..]), ("writer", &[1, 0, 1][..]));
    assert_eq!(groups.names, ["9", "10"]);

    let error = |text, columns| read_columns(text, columns).unwrap_err();
    assert_eq!(
        error("a,label\n", GROUPED_BY_WRITER),
        "some.csv has no column writer; its columns are a, label"
    );
    let unnamed = read_columns("writer,a,label\n ,1,x\nw,1,x\n", GROUPED_BY_WRITER).unwrap();
    assert_eq!(unnamed.groups.unwrap().1.sorted(), ["", "w"]);
    assert_eq!(
        error("writer,label\n", GROUPED_BY_WRITER),
        "some.csv contains no columns besides the label and the client"
    );
    let same = ColumnOptions { group: Some("label"), ..LABEL_ONLY };
    assert_eq!(
        error("a,label\n", same),
        "some.csv: column label holds the labels, so it cannot also identify clients"
    );
}

#[test]
fn only_training_examples_have_groups() {
    let directory = tempfile::tempdir().unwrap();
    let train = write(directory.path(), "train.csv", "a,writer,label\n1,w,x\n3,v,y\n");
    for text in ["a,label\n1,x\n", "writer,a,label\nu,1,x\n"] {
        let test = write(directory.path(), "test.csv", text);
        let (train_set, test_set, _) = load_train_and_test(&train, &test, GROUPED_BY_WRITER).unwrap();
        assert_eq!(train_set.groups().unwrap().of_example, [1, 0]);
        assert_eq!((test_set.groups(), test_set.feature_count()), (None, 1));
    }
    let rows: String = (0..12).map(|i| format!("{i},w{i},x\n")).collect();
    let one = write(directory.path(), "one.csv", &format!("a,writer,label\n{rows}"));
    let (train_set, test_set, _) = load_with_holdout(&one, GROUPED_BY_WRITER).unwrap();
    assert_eq!((train_set.groups().unwrap().names.len(), test_set.groups()), (12 - test_set.len(), None));
}

proptest! {
    #[test]
    fn any_text_is_an_error_or_a_table(text in "[a-c,\"\n0-9.-]{0,60}") {
        if let Ok(table) = read(format!("a,label,b\n{text}")) {
            prop_assert_eq!(table.values.len(), 2 * table.labels.row_codes.len());
        }
    }

    #[test]
    fn any_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
        let _ = read([&b"label,a\n"[..], &bytes].concat());
        let _ = read(bytes);
    }
}
