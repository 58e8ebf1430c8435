//! Tests that a table loads identically regardless of its CSV dialect and encoding.

use super::tests::LABEL_ONLY;
use super::*;
use crate::{BatchBuffer, Data};

/// The data rows of the sample table, with the columns length, width, price and label.
const ROWS: [&str; 8] = [
    "5.1,3.5,1500,setosa",
    "4.9,3,1400,setosa",
    "7,3.2,4700,versicolor",
    "6.4,-3.2,4500.5,versicolor",
    "6.3,3.3,1006,virginica",
    "5.8,2.7,5100,virginica",
    "7.1,0.125,5900,virginica",
    "6.3,2.9,12345,été",
];

fn plain_csv() -> String {
    format!("length,width,price,label\n{}\n", ROWS.join("\n"))
}

/// Rewrites the sample table with another separator and cell format. Cells that contain the separator are
/// quoted.
fn reformat_csv(separator: &str, format_cell: impl Fn(&str) -> String) -> String {
    let row = |line: &str| {
        let cells = line.split(',').map(|cell| match format_cell(cell) {
            cell if cell.contains(separator) => format!("\"{cell}\""),
            cell => cell,
        });
        cells.collect::<Vec<_>>().join(separator)
    };
    plain_csv().lines().map(|line| row(line) + "\n").collect()
}

/// Formats a numeric cell with the given thousands and decimal separators. Other cells are returned
/// unchanged.
fn format_number(cell: &str, thousands: &str, point: &str) -> String {
    if cell.parse::<f64>().is_err() {
        return cell.to_owned();
    }
    let (whole, decimals) = cell.split_once('.').map_or((cell, None), |(whole, rest)| (whole, Some(rest)));
    let whole = match whole.len() {
        4.. => format!("{}{thousands}{}", &whole[..whole.len() - 3], &whole[whole.len() - 3..]),
        _ => whole.to_owned(),
    };
    decimals.map_or(whole.clone(), |decimals| format!("{whole}{point}{decimals}"))
}

fn load_bytes(bytes: impl AsRef<[u8]>) -> Result<Data, DataError> {
    load_with_schema(bytes, &Schema::default())
}

fn load_with_schema(bytes: impl AsRef<[u8]>, schema: &Schema) -> Result<Data, DataError> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("some.csv");
    std::fs::write(&file, bytes).unwrap();
    let (train, test, names) =
        load_with_holdout(&[TableFile::new(&file)], ColumnOptions { schema, ..LABEL_ONLY })?;
    Ok(Data { train, test, source: PathBuf::new(), names })
}

#[test]
fn all_csv_dialects_load_identically() {
    let expected = load_bytes(plain_csv()).unwrap().fingerprint();
    let same = |form: &str, bytes: &[u8]| {
        let found = load_bytes(bytes).unwrap_or_else(|error| panic!("{form}: {error}"));
        assert_eq!(found.fingerprint(), expected, "{form}");
    };
    let plain = plain_csv();
    let as_is = |cell: &str| cell.to_owned();
    let lines = |row: fn(&str) -> String| plain.lines().map(|line| row(line) + "\n").collect::<String>();
    let forms = [
        ("semicolons", reformat_csv(";", as_is)),
        ("tabs", reformat_csv("\t", as_is)),
        ("bars", reformat_csv("|", as_is)),
        ("decimal commas", reformat_csv(";", |cell| format_number(cell, "", ","))),
        ("decimal commas in quotes", reformat_csv(",", |cell| format_number(cell, "", ","))),
        ("thousands", reformat_csv(",", |cell| format_number(cell, ",", "."))),
        ("thousands with points", reformat_csv(";", |cell| format_number(cell, ".", ","))),
        ("thousands with blanks", reformat_csv(";", |cell| format_number(cell, "\u{202f}", ","))),
        ("thousands with apostrophes", reformat_csv(";", |cell| format_number(cell, "'", "."))),
        ("commas at the ends", lines(|line| format!("{line},"))),
        ("a comma at the end of rows", plain.replace("\n", ",\n").replace("label,", "label")),
        ("blanks", plain.replace(',', ", ")),
        ("all in quotes", lines(|line| format!("\"{}\"", line.replace(',', "\",\"")))),
        ("a title", format!("Flowers of 1936\n\n{plain}")),
        ("a title with commas", format!("Flowers of 1936,,,\n,,,\n{plain}")),
        ("units above the header", format!("cm,cm,USD,species\n{plain}")),
        ("a wide title", format!("a;b;c;d;e\n{}", reformat_csv(";", |cell| format_number(cell, "", ",")))),
        ("a title and semicolons", format!("Flowers, 1936\n\n{}", reformat_csv(";", as_is))),
        ("a line for the separator", format!("sep=;\n{}", reformat_csv(";", as_is))),
        ("another letter case", plain.replace("label", "Label")),
        ("empty rows", plain.replace("\n5", "\n\n   \n,,,\n5")),
        ("Windows", plain.replace('\n', "\r\n")),
        ("an old Mac", plain.replace('\n', "\r")),
        ("no last line end", plain.trim_end().to_owned()),
        ("accents apart", plain.replace("été", "e\u{301}te\u{301}")),
        ("a mark", format!("\u{feff}{plain}")),
    ];
    for (form, text) in &forms {
        same(form, text.as_bytes());
    }
    let utf_16: Vec<u8> = format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    same("UTF-16", &utf_16);
    // The characters used here have the same code points in Windows-1252 as in Unicode.
    let windows_1252: Vec<u8> = plain.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
    same("Windows-1252", &windows_1252);
}

#[test]
fn data_row_is_not_mistaken_for_header() {
    for row in ["7,3,label", "7,,Label", "NA,3,label", "\"7,5\",3,label"] {
        for at in [0, 4, 8] {
            let mut rows = vec!["1,2,tag"; 8];
            rows.insert(at, row);
            let error = load_bytes(format!(",height,kind\n{}\n", rows.join("\n"))).unwrap_err().to_string();
            assert!(error.contains("has no column label"), "{row} at {at}: {error}");
        }
    }
}

#[test]
fn labels_are_the_same_numbers_in_both_files() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        [TableFile::new(&path)]
    };
    let train = write("train.csv", "a,label\n1,0\n2,1\n3,2\n");
    let test = write("test.csv", "LABEL;A\n2,0;3,5\n0,0;1,5\n");
    let (_, test, _) = load_train_and_test(&train, &test, LABEL_ONLY).unwrap();
    assert_eq!(test.labels(), [2, 0]);
}

#[test]
fn ambiguous_input_is_reported_with_its_line() {
    let error = |text: &str| {
        let error = load_bytes(text).unwrap_err().to_string();
        error.split_once("some.csv").unwrap().1.to_owned()
    };
    assert!(error("a,b,label\n1,2,x\n2,\"1,500\",y\n").starts_with(" line 3: 1,500 is ambiguous"));
    assert!(
        error("a,b,label\n1.5,2,x\n2,\"1,5\",y\n")
            .starts_with(" line 3, column b: 1,5 and 1.5 in line 2 use different")
    );
    // Line numbers match those that a text editor shows.
    for line_end in ["\n", "\r\n", "\r"] {
        let text = "A title\n\na,label\n\n1,x\n,\n\ntwo,y\n".replace('\n', line_end);
        assert_eq!(
            error(&text),
            " line 8, column a: \"two\" is not a finite number; hint: correct it, or drop the column \
             with --drop-column \"a\""
        );
        let text = "a,label\n\n1,x\n2,\"y\n3,z\n4,x\n".replace('\n', line_end);
        assert_eq!(error(&text), " line 4: a quote is not closed on this line; hint: close or remove it");
        let text = "a,label\n1,x\n2,\"y\n".replace('\n', line_end);
        assert_eq!(error(&text), " line 3: a quote is not closed on this line; hint: close or remove it");
    }
    assert!(error("a,label\n1,5,x\n").contains("line 2 has 3 cells, but the header has 2"));
    assert!(error("PK\u{3}\u{4}...").contains(" is a workbook or an archive"));
}

#[test]
fn late_decimal_separator_triggers_reread() {
    let rows = |decisive: &str| -> String {
        let rows = (0..100_000).map(|i| format!("{}.{:03};x\n", 1 + i % 900, i % 1000));
        format!("a;label\n{}{decisive};y\n", rows.collect::<String>())
    };
    let sum = |text: String| -> f64 {
        let data = load_bytes(text).unwrap();
        let mut gathered = BatchBuffer::default();
        data.train.gather(&(0..data.train.len() as u32).collect::<Vec<_>>(), &mut gathered);
        gathered.floats.iter().map(|&value| f64::from(value)).sum()
    };
    assert!((sum(rows("2,5")) / sum(rows("2.5")) - 1000.0).abs() < 1.0);
}

#[test]
fn columns_are_dropped_and_missing_values_filled() {
    let text = "id,a,b,label\nr1,1,10,x\nr2,NA,20,y\nr3,3,,x\nr4,5,30,y\n";
    let missing =
        load_with_schema(text, &Schema { dropped: vec!["ID".into()], ..Schema::default() }).unwrap_err();
    assert!(missing.to_string().contains(" line 3, column a: the value is missing; "), "{missing}");
    let schema = Schema { dropped: vec!["id".into()], missing: Some(Vec::new()), ..Schema::default() };
    let data = load_with_schema(text, &schema).unwrap();
    assert_eq!(
        (&data.names.features[..], &data.names.missing[..]),
        (&["a".into(), "b".into()][..], &[3.0, 20.0][..])
    );
    let mut gathered = BatchBuffer::default();
    let mut all: Vec<f32> = [&data.train, &data.test]
        .into_iter()
        .flat_map(|part| {
            part.gather(&(0..part.len() as u32).collect::<Vec<_>>(), &mut gathered);
            gathered.floats.clone()
        })
        .collect();
    all.sort_by(f32::total_cmp);
    assert_eq!(all, [1.0, 3.0, 3.0, 5.0, 10.0, 20.0, 20.0, 30.0]);
    let gone =
        load_with_schema(text, &Schema { dropped: vec!["name".into()], ..Schema::default() }).unwrap_err();
    assert!(gone.to_string().ends_with("has no column name; its columns are id, a, b, label"), "{gone}");
}

#[test]
fn a_schema_names_classes_and_columns() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let schema =
        Schema { classes: names(&["z", "y", "x"]), features: names(&["a", "b"]), ..Schema::default() };
    let data = load_with_schema("label,B,a\nx,1,2\nX,1,2\nz,1,2\n", &schema).unwrap();
    let mut labels = [data.train.labels(), data.test.labels()].concat();
    labels.sort_unstable();
    assert_eq!((&labels[..], data.train.classes()), (&[0, 2, 2][..], 3));
    let mut gathered = BatchBuffer::default();
    for part in [&data.train, &data.test] {
        part.gather(&Vec::from_iter(0..part.len() as u32), &mut gathered);
        assert_eq!(gathered.floats, [2.0, 1.0].repeat(part.len()));
    }
    let error = |text: &str| load_with_schema(text, &schema).unwrap_err().to_string();
    assert!(
        error("a,b,label\n1,2,w\n1,2,x\n")
            .contains("line 2: label w does not occur in the plan, whose classes are z, y, x")
    );
    assert!(
        error("a,b,c,label\n1,2,3,x\n1,2,3,x\n").contains("has a column c, which the plan does not have")
    );
    assert!(error("a,label\n1,x\n1,x\n").contains("has no column b, which the plan has"));
}

#[test]
fn spark_quotes_are_read_and_other_backslashes_stay() {
    for (cell, expected) in [
        (r#""15\" screen, matte""#, r#"15" screen, matte"#),
        (r#""15\", matte""#, r#"15", matte"#),
        (r#""{\"a\": \"b\\c\"}""#, r#"{"a": "b\c"}"#),
        (r#""screen 15\"""#, r#"screen 15""#),
        ("\"a\\\" b\nc \\\"d\\\"\"", "a\" b\nc \"d\""),
        (r#""C:\files\""#, r"C:\files\"),
        (r#""say \""hi\"" now""#, r#"say \"hi\" now"#),
    ] {
        let data = load_bytes(format!("a,label,b\n1,{cell},2\n3,~,4\n")).unwrap();
        assert_eq!(data.names.classes, [expected, "~"]);
    }
    // Two backslashes are one only in a file that is evidently Spark's.
    for (quote, expected) in [(r#"\""#, r"a\b,"), (r#""""#, r"a\\b,")] {
        let data = load_bytes(format!("a,label\n1,\"a\\\\b,\"\n2,\"z{quote}\"\n")).unwrap();
        assert_eq!(data.names.classes, [expected, "z\""]);
    }
}

#[test]
fn a_part_from_spark_has_the_escapes_of_the_other_parts() {
    let directory = tempfile::tempdir().unwrap();
    for (name, other) in [("part-0.csv", "z"), ("part-1.csv", r#""z\"""#)] {
        std::fs::write(directory.path().join(name), format!("a,label\n1,\"a\\\\b,\"\n2,{other}\n")).unwrap();
    }
    assert_eq!(crate::load(directory.path()).unwrap().names.classes, [r"a\b,", "z", "z\""]);
}

#[test]
fn a_quoted_cell_may_contain_anything_but_a_stray_quote_may_not() {
    for cell in ["a,b,c,d,e\nf,g,h,i", "ends with a break\n", "\"\"a\"\",b,c,d\n\"\"e\"\""] {
        let data = load_bytes(plain_csv().replace("setosa", &format!("\"{cell}\""))).unwrap();
        assert_eq!(data.train.len() + data.test.len(), ROWS.len(), "{cell}");
    }
    let broken = load_bytes(plain_csv().replace("setosa", "\"Iris,\r\nsetosa\"")).unwrap();
    assert!(broken.names.classes.contains(&"Iris,\nsetosa".to_owned()));
    assert_eq!(broken.train.len() + broken.test.len(), ROWS.len());
    let stray = load_bytes(plain_csv().replace("setosa", "\"setosa")).unwrap_err().to_string();
    assert!(
        stray.ends_with("line 2: a quote is not closed on this line; hint: close or remove it"),
        "{stray}"
    );
}
