//! Tables as people have them: features of any size, owners whose columns and classes differ, new rows to score.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use windlass_process_tests::{Ended, NO_TIMEOUTS, Running, model, reserve_address, start, summary};

const WITHIN: Duration = Duration::from_secs(60);
const COLUMNS: [&str; 4] = ["year", "width", "weight", "label"];
const CLASSES: [&str; 3] = ["ash", "beech", "oak"];

/// Rows whose class follows from width and weight, as cells in the order of the columns.
fn rows(count: u32, seed: u32) -> Vec<[String; 4]> {
    let row = |i: u32| {
        let class = i % 3;
        let noise = f64::from((i + seed).wrapping_mul(2_654_435_761) >> 16) / 65_536.0;
        let width = 0.01 * (f64::from(class) + noise / 2.0);
        let weight = 5000.0 + 900.0 * (noise - f64::from(class));
        [
            (1990 + i * 7 % 30).to_string(),
            format!("{width:.5}"),
            format!("{weight:.2}"),
            CLASSES[class as usize].into(),
        ]
    };
    (0..count).map(row).collect()
}

/// Writes these columns of the rows, in this order.
fn write(file: &Path, columns: &[usize], rows: &[[String; 4]]) {
    let line = |cells: &[String]| {
        columns.iter().map(|&place| cells[place].as_str()).collect::<Vec<_>>().join(",") + "\n"
    };
    let text: String =
        [line(&COLUMNS.map(str::to_owned))].into_iter().chain(rows.iter().map(|row| line(row))).collect();
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, text).unwrap();
}

fn folder_of(path: &Path, columns: &[usize], rows: &[[String; 4]]) {
    write(&path.join("train.csv"), columns, rows);
    write(&path.join("test.csv"), columns, &rows[..rows.len() / 4]);
}

fn windlass(folder: &Path, arguments: &str) -> Ended {
    start("windlass", &arguments.split_whitespace().collect::<Vec<_>>(), folder).end(WITHIN)
}

fn accuracy(folder: &Path, run: &str, data: &str) -> (f64, u64) {
    let scored = windlass(folder, &format!("eval {run} --json --data {data}")).well().stdout;
    let scored: Value = serde_json::from_str(&scored).unwrap();
    (scored["test_accuracy"].as_f64().unwrap(), scored["examples"].as_u64().unwrap())
}

#[test]
fn a_table_is_learned_as_it_is_and_new_rows_are_matched_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    folder_of(&path.join("data"), &[0, 1, 2, 3], &rows(300, 0));
    let train = "train -q --data data --model mlp:3-8-3 --batch-size 10 --epochs 20 --servers 1 --workers 2 --run-dir";
    windlass(path, &format!("{train} run")).well();
    let learned = summary(&path.join("run"))["test_accuracy"].as_f64().unwrap();
    assert!(learned > 0.95, "{learned}");

    // Another order of columns, and only two of the classes.
    let new: Vec<_> = rows(90, 1).into_iter().filter(|row| row[3] != "beech").collect();
    write(&path.join("new.csv"), &[3, 2, 0, 1], &new);
    let (found, examples) = accuracy(path, "run", "new.csv");
    assert!(found > 0.95 && examples == 60, "{found} of {examples}");
    write(&path.join("tests/test.csv"), &[2, 3, 1, 0], &new);
    assert_eq!(accuracy(path, "run", "tests"), (found, examples));

    write(&path.join("asked.csv"), &[2, 1, 0], &new);
    let answers = windlass(path, "predict run --data asked.csv").well().stdout;
    let (header, answers) = answers.split_once('\n').unwrap();
    let right =
        answers.lines().zip(&new).filter(|(answer, row)| answer.split(',').next() == Some(&row[3])).count();
    assert_eq!((header, answers.lines().count(), right as f64 / 60.0), ("class,probability", 60, found));

    write(&path.join("short.csv"), &[0, 1, 3], &new);
    windlass(path, "eval run --data short.csv")
        .failed(3, &["short.csv has no column weight, which the plan has"]);
    let mut unknown = rows(9, 1);
    unknown[4][3] = "elm".into();
    write(&path.join("unknown.csv"), &[0, 1, 2, 3], &unknown);
    let says =
        ["unknown.csv line 6: label elm does not occur in the plan, whose classes are ash, beech, oak"];
    windlass(path, "eval run --data unknown.csv").failed(3, &says);

    let bytes = model(&path.join("run"));
    let names = r#"{\"classes\":[\"ash\",\"beech\",\"oak\"],\"features\":[\"year\",\"width\",\"weight\"],\"missing\":{"#;
    assert!(String::from_utf8_lossy(&bytes).contains(names));
}

/// Starts the server of a run whose owners have these directories. The closure starts an owner's worker.
fn serve<'a>(
    path: &'a Path,
    run: &'a str,
    flags: &str,
    data: &'a [&'a str],
) -> (Running, impl Fn(usize) -> Running + use<'a>) {
    let count = data.len();
    windlass(path, &format!("identities --out {run}-ids --servers 1 --workers {count}")).well();
    let federated = "--mode fedavg --partition own --fraction 1 --rounds 30 --model mlp:3-8-3 --servers 1";
    let first = data[0];
    let plan =
        format!("plan {federated} --workers {count} --data {first} --name {run} --out {run}.toml {flags}");
    windlass(path, &plan).well();
    let coordinator = reserve_address().to_string();
    let begin = move |program: &str, arguments: String| -> Running {
        start(program, &arguments.split_whitespace().collect::<Vec<_>>(), path)
    };
    let server =
        format!("--identity {run}-ids/server-0.pem --plan {run}.toml --listen {coordinator} --run-dir {run}");
    let server = begin("windlass-ps", server);
    let worker = move |number: usize| {
        let data = data[number];
        let identity = format!("--identity {run}-ids/worker-{number}.pem");
        begin("windlass-worker", format!("{identity} --coordinator {coordinator} --data {data}"))
    };
    (server, worker)
}

/// Trains with owners that have these directories. Returns how their workers and the server exited.
fn owners(path: &Path, run: &str, flags: &str, data: &[&str]) -> (Vec<Ended>, Ended) {
    let (server, worker) = serve(path, run, flags, data);
    let workers: Vec<Running> = (0..data.len()).map(worker).collect();
    let ended = workers.into_iter().map(|worker| worker.end(WITHIN)).collect();
    (ended, server.end(WITHIN))
}

#[test]
fn owners_are_matched_by_the_names_of_columns_and_classes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let all = rows(240, 0);
    folder_of(&path.join("a"), &[0, 1, 2, 3], &all[..120]);
    folder_of(&path.join("b"), &[0, 1, 2, 3], &all[120..]);
    folder_of(&path.join("b-reordered"), &[3, 2, 1, 0], &all[120..]);
    for (run, second) in [("usual", "b"), ("reordered", "b-reordered")] {
        let (workers, server) = owners(path, run, "", &["a", second]);
        workers.into_iter().chain([server]).for_each(|ended| drop(ended.well()));
    }
    assert!(model(&path.join("usual")) == model(&path.join("reordered")), "the order of columns matters");
    // The run has added the owners' feature scale to its plan, and is still the run of that plan.
    let again = "--identity usual-ids/server-0.pem --plan usual.toml --run-dir usual --resume=auto";
    start("windlass-ps", &Vec::from_iter(again.split(' ')), path).end(WITHIN).well();

    // One class is missing in the first folder, which the plan is made of, and another in the second.
    let without = |class: &str| all.iter().filter(|row| row[3] != class).cloned().collect::<Vec<_>>();
    folder_of(&path.join("no-oak"), &[0, 1, 2, 3], &without("oak"));
    folder_of(&path.join("no-ash"), &[0, 1, 2, 3], &without("ash"));
    let (workers, server) = owners(path, "lacking", "--classes ash,beech,oak", &["no-oak", "no-ash"]);
    workers.into_iter().chain([server]).for_each(|ended| drop(ended.well()));
    let (found, examples) = accuracy(path, "lacking", "b");
    assert!(found > 0.9 && examples == 30, "{found} of {examples}");
}

#[test]
fn an_owner_with_unknown_classes_is_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let all = rows(160, 0);
    let mut other = all[80..].to_vec();
    other.iter_mut().for_each(|row| row[3] = row[3].replace("oak", "Eiche"));
    folder_of(&path.join("a"), &[0, 1, 2, 3], &all[..80]);
    folder_of(&path.join("b"), &[0, 1, 2, 3], &other);
    let (mut workers, server) = owners(path, "run", "", &["a", "b"]);
    workers.pop().unwrap().failed(3, &["label Eiche does not occur in the plan"]);
    assert_ne!(server.code, Some(0));
    // Where the rounds need only one of them, the other goes on.
    let (mut workers, server) = owners(path, "quorum", "--quorum 1 --rejoin-timeout 2", &["a", "b"]);
    workers.pop().unwrap().failed(3, &["label Eiche does not occur in the plan"]);
    workers.pop().unwrap().well();
    server.well();
    assert!(accuracy(path, "quorum", "a").0 > 0.9);
}

/// Without scaling, the workers need not be there at the same time, so the order of events is fixed.
#[test]
fn a_run_with_a_quorum_begins_without_an_owner_that_was_rejected_before_the_others_joined() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let all = rows(160, 0);
    let mut other = all[80..].to_vec();
    other[0][3] = "elm".into();
    folder_of(&path.join("a"), &[0, 1, 2, 3], &all[..80]);
    folder_of(&path.join("b"), &[0, 1, 2, 3], &other);
    let flags = format!("--quorum 1 --scale none --local-lr 1e-9 {NO_TIMEOUTS}");
    let (server, worker) = serve(path, "run", &flags, &["a", "b"]);
    worker(1).end(WITHIN).failed(3, &["elm"]);
    worker(0).end(WITHIN).well();
    server.end(WITHIN).well();
    assert_eq!(summary(&path.join("run"))["rounds"], 30);
}

/// What the plan of a run in TOML has for the scale of its columns.
fn scale(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap();
    text.lines()
        .filter(|line| line.starts_with("means") || line.starts_with("deviations"))
        .map(Into::into)
        .collect()
}

#[test]
fn features_are_scaled_by_the_data_of_all_owners() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    // The first owner, by whose data the run is planned, has never seen heavy ones.
    let weight = |row: &[String; 4]| row[2].parse::<f64>().unwrap();
    let (light, heavy): (Vec<_>, Vec<_>) = rows(240, 0).into_iter().partition(|row| weight(row) < 4200.0);
    folder_of(&path.join("light"), &[0, 1, 2, 3], &light);
    folder_of(&path.join("heavy"), &[0, 1, 2, 3], &heavy);
    folder_of(&path.join("all"), &[0, 1, 2, 3], &[light, heavy].concat());
    let (workers, server) = owners(path, "run", "--classes ash,beech,oak", &["light", "heavy"]);
    workers.into_iter().chain([server]).for_each(|ended| drop(ended.well()));
    windlass(path, "plan --model mlp:3-8-3 --data all --out all.toml").well();
    let numbers = |lines: Vec<String>| -> Vec<f64> {
        let numbers = lines.join(",").replace(['[', ']', '=', ' '], ",");
        numbers.split(',').filter_map(|number| number.parse().ok()).collect()
    };
    let (found, expected) =
        (numbers(scale(&path.join("run/plan.toml"))), numbers(scale(&path.join("all.toml"))));
    assert_eq!((found.len(), expected.len()), (6, 6));
    assert!(
        found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4 * b.abs()),
        "{found:?} {expected:?}"
    );
    assert!(scale(&path.join("run.toml")) != scale(&path.join("run/plan.toml")));
}
