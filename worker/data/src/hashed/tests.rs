//! Tests that streams yield every row exactly once, from any position and for any way of storing the rows.

use std::io::Write;
use std::path::Path;

use flate2::write::GzEncoder;
use windlass_common::plan::{HashedSchema, Schema};

use super::shuffle::ShuffledStream;
use super::*;
use crate::TextFiles;

const ROWS: u32 = 1500;

/// The label of each row is its number.
fn table(rows: std::ops::Range<u32>) -> String {
    let line = |row: u32| match row % 7 {
        0 => format!("\"two\nlines\",{row}\n\n"),
        _ => format!("site{},{row}\n", row % 5),
    };
    rows.map(line).fold("site,label\n".to_owned(), |text, line| text + &line)
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn planned(directory: &Path, parts: &[Vec<u8>]) -> Result<Plan, DataError> {
    for (number, part) in parts.iter().enumerate() {
        std::fs::write(directory.join(format!("part-{number}")), part).unwrap();
    }
    let mut plan =
        Plan::parse(include_str!("../../../../tests/released/efa2f69/runs/sync/plan.toml")).unwrap();
    (plan.data.schema.features, plan.data.schema.columns) =
        (vec!["site".into()], vec!["site".into(), "label".into()]);
    let files =
        scan(&plan, directory, &TextFiles::of_plan(directory, &plan)?.unwrap().train, Some(true), 0)?.files;
    plan.data.schema.hashed = Some(HashedSchema {
        target: Some([0.0, 1.0]),
        test_rows: 250,
        shuffle_rows: 90,
        files,
        ..Default::default()
    });
    (plan.data.validation, plan.data.train_examples) = (49, u64::from(ROWS) - 299);
    Ok(plan)
}

fn read(plan: &Plan, path: &Path, part: u32, positions: std::ops::Range<u64>) -> Result<Vec<u32>, DataError> {
    let mut batch = SparseBatch::default();
    ShuffledStream::new(&TrainingFiles::new(plan, path), &[part], 3).read(positions, &mut batch)?;
    Ok(batch.labels().iter().map(|&label| label as u32).collect())
}

#[test]
fn the_parts_and_the_held_out_rows_cover_the_files_once() {
    let (whole, mut orders) = (table(0..ROWS), Vec::new());
    let windows = whole.replace('\n', "\r\n");
    let headerless = table(300..ROWS).replace("site,label\n", "");
    for parts in [
        vec![whole.trim_end().into()],
        vec![format!("\u{feff}Export\r\n{windows}").into()],
        vec![gzip(&windows)],
        vec![format!("\u{feff}{whole}").encode_utf16().flat_map(u16::to_le_bytes).collect()],
        vec![gzip(&table(0..300)), table(0..0).into(), gzip(""), headerless.into()],
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (path, plan, mut all) =
            (directory.path(), planned(directory.path(), &parts).unwrap(), Vec::new());
        for part in 0..3 {
            let size = part_size(&plan, part, 3);
            let two_epochs = read(&plan, path, part, 0..2 * size).unwrap();
            assert_eq!(read(&plan, path, part, 333..555).unwrap(), two_epochs[333..555]);
            let (first, second) = two_epochs.split_at(size as usize);
            assert!(first != second && first.iter().all(|row| second.contains(row)));
            assert!(
                first[..30].iter().any(|&row| row < ROWS / 3)
                    && first[..30].iter().any(|&row| row > 2 * ROWS / 3)
            );
            all.extend_from_slice(first);
        }
        for split in [Split::Test, Split::Validation] {
            let (held, ..) =
                ExampleSource::HeldOut(path.to_owned(), split).sample_with_warnings(&plan, 250).unwrap();
            all.extend(held.labels().iter().map(|&label| label as u32));
        }
        orders.push(all.clone());
        all.sort_unstable();
        assert!(all.into_iter().eq(0..ROWS));
    }
    assert!(orders.iter().all(|order| *order == orders[0]));
}

#[test]
fn the_case_of_the_header_chooses_the_test_rows_only_before_format_20() {
    let directory = tempfile::tempdir().unwrap();
    let mut plan = planned(directory.path(), &[table(0..ROWS).into()]).unwrap();
    let mut test_rows = |format, [size, city]: [&str; 2]| {
        let rows = String::from_iter((0..30).map(|row| format!("{row},c{},{}\n", row % 3, row % 2)));
        let path = directory.path().join("cities.csv");
        std::fs::write(&path, format!("{size},{city},label\n{rows}")).unwrap();
        let hashed = HashedSchema { numeric: [(size.into(), [0.0, 1.0])].into(), ..Default::default() };
        (plan.format, plan.data.validation) = (format, 0);
        plan.data.schema =
            Schema { features: vec![size.into(), city.into()], hashed: Some(hashed), ..Default::default() };
        let files = TextFiles::of_plan(&path, &plan).unwrap().unwrap().train;
        scan(&plan, &path, &files, Some(false), 30).unwrap().held_out[0].clone()
    };
    assert_eq!(test_rows(19, ["SIZE", "CITY"]), [1, 6, 17]);
    assert_eq!(test_rows(20, ["SIZE", "CITY"]), test_rows(19, ["size", "city"]));
}

#[test]
fn a_changed_or_truncated_copy_is_rejected() {
    let (directory, whole) = (tempfile::tempdir().unwrap(), table(0..ROWS));
    let plan = planned(directory.path(), &[whole.clone().into()]).unwrap();
    for copy in [whole.replace("site1,701", "site2,701"), table(0..ROWS - 1)] {
        std::fs::write(directory.path().join("part-0"), copy).unwrap();
        let error = read(&plan, directory.path(), 0, 0..400).unwrap_err().to_string();
        assert!(error.contains("not the data that the run was planned with"), "{error}");
    }
}

#[test]
fn a_bad_line_is_named_by_file_and_number() {
    let line = table(0..900).lines().count() + 1;
    for (bad, ending) in
        [("a,1,2", "\n"), ("a,oops", "\r\n"), ("a,x", "\r"), ("site,label", "\n"), ("\"a,1", "\r\n")]
    {
        let text = format!("{}{bad}\na,1\n", table(0..900)).replace('\n', ending);
        let error = planned(tempfile::tempdir().unwrap().path(), &[table(0..9).into(), gzip(&text)])
            .unwrap_err()
            .to_string();
        assert!(error.contains("part-1") && error.contains(&format!("line {line}")), "{bad}: {error}");
    }
}
