//! Released flags, worker programs and interrupted runs keep working.
//!
//! Each directory in `tests/released` is one release; the README there describes its contents.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;
use windlass_common::plan::{Codecs, Mode};
use windlass_process_tests::kills::copy_folder;
use windlass_process_tests::replay::{plan, result};
use windlass_process_tests::{Ended, gzipped_mnist, in_time, lines, program, start, summary, text};

const WITHIN: Duration = Duration::from_secs(240);

/// The directories of the releases that include this part.
fn releases_with(part: &str) -> Vec<PathBuf> {
    let mut releases = folders(&repository().join("tests/released"));
    releases.retain(|release| release.join(part).exists());
    assert!(!releases.is_empty(), "no release has {part}");
    releases
}

fn folders(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).collect()
}

/// The folder in which released plans find their data.
fn repository() -> PathBuf {
    gzipped_mnist().ancestors().nth(2).unwrap().to_owned()
}

fn windlass(arguments: &[&str]) -> Ended {
    start("windlass", arguments, &repository()).end(WITHIN)
}

/// A flag or positional argument of a help page.
struct Argument<'a> {
    /// `-q` and `--quiet`; none of a positional argument.
    spellings: Vec<&'a str>,
    /// None of a switch.
    values: Vec<&'a str>,
}

impl<'a> Argument<'a> {
    /// Parses a line such as `  -q, --quiet`, `      --mode <MODE>`, `      --resume[=<WHEN>]` or
    /// `  [RUN]  Directory of a run`. Returns `None` for any other line.
    fn read(line: &'a str, values: &BTreeMap<&str, Vec<&'a str>>) -> Option<Self> {
        let values =
            |name: &str| values.get(name).unwrap_or_else(|| panic!("values.txt lacks {name}")).clone();
        if let Some(name) = line.strip_prefix("  <").or_else(|| line.strip_prefix("  [")) {
            let name = name.split(['>', ']']).next()?;
            // A script's command follows `--` and would swallow `--help`. The Python tests cover it.
            return (name != "COMMAND").then(|| Self { spellings: Vec::new(), values: values(name) });
        }
        let (short, long) = line.split_at_checked("  -q, ".len())?;
        let short = short.trim().trim_end_matches(',');
        if !long.starts_with("--") || !(short.is_empty() || short.starts_with('-')) {
            return None;
        }
        let mut words = long.split("  ").next()?.split(' ');
        let long = words.next()?;
        if long.contains("[=") {
            // For a flag with an optional value, values.txt lists the complete spellings.
            return Some(Self { spellings: values(long), values: Vec::new() });
        }
        let spellings = [short, long].into_iter().filter(|name| !name.is_empty()).collect();
        Some(Self { spellings, values: words.next().map_or_else(Vec::new, |_| values(long)) })
    }

    /// Whether a program exits as soon as it has parsed this argument.
    fn ends(&self) -> bool {
        self.spellings.contains(&"--help") || self.spellings.contains(&"--version")
    }

    /// The words for this round. Successive rounds cycle through all spellings and values.
    fn written(&self, round: usize) -> impl Iterator<Item = &'a str> {
        let turn = |all: &[&'a str]| all.get(round % all.len().max(1)).copied();
        turn(&self.spellings).into_iter().chain(turn(&self.values))
    }
}

/// The programs parse their arguments in order and exit when they reach `--help`, so nothing is run.
#[test]
fn every_flag_is_taken_with_every_value() {
    for release in releases_with("help") {
        let values = fs::read_to_string(release.join("values.txt")).unwrap();
        let values = values.lines().map(|line| line.split_once(' ').unwrap());
        let values = values.map(|(name, values)| (name, values.split(' ').collect())).collect();
        for page in fs::read_dir(release.join("help")).unwrap() {
            let page = fs::read_to_string(page.unwrap().path()).unwrap();
            let usage = page.lines().find_map(|line| line.strip_prefix("Usage: ")).unwrap();
            let command = usage.split(' ').take_while(|word| !word.starts_with(['[', '<', '-']));
            let command: Vec<&str> = command.collect();
            let arguments = page.lines().filter_map(|line| Argument::read(line, &values));
            let (last, others): (Vec<_>, Vec<_>) = arguments.partition(Argument::ends);
            let last: Vec<&str> = last.into_iter().flat_map(|argument| argument.spellings).collect();
            let turns = others.iter().map(|argument| argument.spellings.len().max(argument.values.len()));
            for round in 0..turns.max().unwrap_or(0).max(last.len()) {
                let mut all = command[1..].to_vec();
                all.extend(others.iter().flat_map(|argument| argument.written(round)));
                all.push(last[round % last.len()]);
                let ended = start(command[0], &all, &repository()).end(WITHIN);
                assert_eq!(ended.code, Some(0), "{} {}\n{}", command[0], all.join(" "), ended.stderr);
            }
        }
    }
}

/// Without this, the test above would pass even if `--help` hid every error.
#[test]
fn a_bad_flag_or_value_before_help_is_rejected() {
    for arguments in [["--no-such-flag", "1"], ["--lr", "fast"], ["--missing", "guess"]] {
        windlass(&["train", arguments[0], arguments[1], "--help"]).failed(2, &[]);
    }
}

/// A program of each release, and today's example in the worker library, which the next release will hold.
fn worker_programs(name: &str) -> Vec<PathBuf> {
    let releases = releases_with("programs");
    let released =
        releases.iter().map(|release| format!("{name}-{}", release.file_name().unwrap().display()));
    released.chain([format!("{name}-current")]).map(|name| program(&name)).collect()
}

/// Trains with a worker program of one's own, and gives the run to `judge`.
fn train_with(worker: &Path, arguments: &str, judge: impl Fn(&Path)) {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    let mut all = vec!["train", "--quiet", "--worker-program", text(worker), "--run-dir", text(&run)];
    all.extend(arguments.split_whitespace());
    start("windlass", &all, &repository()).end(WITHIN).well();
    judge(&run);
}

#[test]
fn a_worker_program_with_a_loop_of_its_own_fits_a_line() {
    for program in worker_programs("own_loop") {
        let arguments = "--variable slope:1:zeros --variable offset:1:zeros --examples 100000 --epochs 1 --batch-size 50 \
                         --lr 0.2 --servers 1 --workers 2";
        train_with(&program, arguments, |run| {
            let values = result(run);
            assert!((values[0] - 2.0).abs() < 1e-3 && (values[1] + 1.0).abs() < 1e-3, "{values:?}");
        });
    }
}

#[test]
fn a_worker_program_with_a_model_of_its_own_learns_digits() {
    for program in worker_programs("own_model") {
        let arguments = "--variable weight:784x10:zeros --variable bias:10:zeros --examples 60000 --epochs 1 \
                         --lr 0.01 --servers 1 --workers 2 --data data/mnist";
        train_with(&program, arguments, |run| {
            let loss = summary(run)["train_loss"].as_f64().unwrap();
            assert!(loss < 0.3, "the squared error of always answering 0.1 is 0.45, trained it is {loss}");
        });
    }
}

#[test]
fn interrupted_runs_go_on() {
    for release in releases_with("status.json") {
        let status = serde_json::from_slice(&fs::read(release.join("status.json")).unwrap()).unwrap();
        thread::scope(|scope| {
            for run in folders(&release.join("runs")) {
                let status = &status;
                scope.spawn(move || goes_on(&run, status));
            }
        });
    }
}

/// Goes on with a copy of a run, which must end as the run itself did when it was released.
fn goes_on(released: &Path, status: &Value) {
    let folder = tempfile::tempdir().unwrap();
    let [run, half, whole] = ["run", "half", "whole"].map(|name| folder.path().join(name));
    for to in [&run, &half, &whole] {
        copy_folder(released, to);
    }
    fs::copy(released.with_extension("end.safetensors"), whole.join("model.safetensors")).unwrap();

    let place = text(&run);
    let listed = windlass(&["checkpoint", "list", place]).well().stdout;
    assert!(listed.lines().count() == 3 && !listed.contains("damaged"), "{listed}");
    windlass(&["checkpoint", "verify", place]).well();
    windlass(&["checkpoint", "export", place, "--to", text(&half.join("model.safetensors"))]).well();
    assert!(accuracy(&half) > 0.7);

    has_fields_of(status, &resume(&run));
    let (before, after) = (summary(released), summary(&run));
    has_fields_of(&before, &after);
    assert_eq!(after["completed"], true, "{after}");
    let (before, after) = (lines(released), lines(&run));
    let since = after.strip_prefix(before.as_slice()).expect("a log is only added to");
    for line in &before {
        let same = since.iter().find(|new| new["event"] == line["event"]);
        has_fields_of(line, same.unwrap_or_else(|| panic!("nothing is told of {line} any more")));
    }

    let plan = plan(&run);
    if matches!(plan.mode, Mode::Sync { .. } | Mode::Fedavg(_)) && plan.codecs == Codecs::default() {
        assert!(result(&run) == result(&whole), "{} ends in other values", released.display());
    }
    let [now, then] = [&run, &whole].map(|run| accuracy(run));
    assert!((now - then).abs() < 0.01, "{}: {now} is not near {then}", released.display());
}

fn accuracy(run: &Path) -> f64 {
    let score = windlass(&["eval", text(run), "--json"]).well().stdout;
    serde_json::from_str::<Value>(&score).unwrap()["test_accuracy"].as_f64().unwrap()
}

/// Resumes a run to its end, and returns what `windlass top` reported while it was training.
fn resume(run: &Path) -> Value {
    let mut running = start("windlass", &["train", "--quiet", "--resume", text(run)], &repository());
    let status = in_time(run, "the run is seen or over", || {
        let seen = windlass(&["top", text(run), "--once", "--json"]);
        let status = serde_json::from_str(&seen.stdout).ok();
        (status.is_some() || running.has_ended()).then_some(status)
    });
    running.end(WITHIN).well();
    status.expect("a run that trains for seconds is seen")
}

/// Checks that whatever a program reads in `old` is in `new`, too.
fn has_fields_of(old: &Value, new: &Value) {
    match (old, new) {
        (Value::Object(fields), Value::Object(now)) => {
            for (name, value) in fields {
                has_fields_of(value, now.get(name).unwrap_or_else(|| panic!("{name} is missing in {new}")));
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            if let (Some(old), Some(new)) = (old.first(), new.first()) {
                has_fields_of(old, new);
            }
        }
        (Value::Null, _) | (_, Value::Null) => {}
        _ => assert_eq!(discriminant(old), discriminant(new), "{old} is {new} now"),
    }
}
