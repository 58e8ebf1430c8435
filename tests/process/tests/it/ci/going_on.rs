//! Runs that are extended, start from another model, or stop at their target.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use windlass_process_tests::{Ended, program, start, summary};

const WITHIN: Duration = Duration::from_secs(180);
/// The rows of data.csv that are not held out.
const TRAINING_ROWS: u64 = 239;
const FLAGS: &str = "train -q --data data.csv --model mlp:2-8-3 --batch-size 10 --servers 2 --workers 2";

fn windlass(folder: &Path, arguments: &str) -> Ended {
    start("windlass", &arguments.split_whitespace().collect::<Vec<_>>(), folder).end(WITHIN)
}

/// A small table with three classes that overlap.
fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let row = |i: u32| {
        let noise = f64::from(i.wrapping_mul(2_654_435_761) >> 16) / 65_536.0;
        format!(
            "{},{:.4},{}\n",
            1990 + i % 30,
            f64::from(i % 3) + 1.5 * noise,
            ["a", "b", "c"][i as usize % 3]
        )
    };
    let text: String = ["year,width,label\n".to_owned()].into_iter().chain((0..300).map(row)).collect();
    fs::write(folder.path().join("data.csv"), text).unwrap();
    folder
}

fn evaluations(run: &Path) -> Vec<(u64, f64)> {
    let summary = summary(run);
    let of = |e: &Value| (e["examples"].as_u64().unwrap(), e["accuracy"].as_f64().unwrap());
    summary["evaluations"].as_array().unwrap().iter().map(of).collect()
}

#[test]
fn a_finished_run_goes_on_for_longer_and_others_begin_from_it() {
    let folder = folder();
    let path = folder.path();
    windlass(path, &format!("{FLAGS} --epochs 4 --optimizer adam --run-dir run")).well();
    let first = summary(&path.join("run"));
    windlass(path, "train -q --resume run").failed(2, &["already finished 4 epochs", "--epochs 8"]);
    // The pause between the two launches is not training time.
    std::thread::sleep(Duration::from_secs(2));
    windlass(path, "train -q --resume run --epochs 12 --lr 0.002 --schedule constant --workers 1").well();
    let (second, number) = (summary(&path.join("run")), |s: &Value, name: &str| s[name].as_f64().unwrap());
    let whole_batches = |epochs: u64| (epochs * TRAINING_ROWS).next_multiple_of(10) as f64;
    assert_eq!([&first, &second].map(|summary| number(summary, "examples")), [4, 12].map(whole_batches));
    let span_s = (number(&second, "last_step_us") - number(&second, "first_step_us")) / 1e6;
    assert!(number(&second, "training_s") <= span_s - 2.0, "{second}");
    let evaluated = evaluations(&path.join("run"));
    assert!(evaluated.is_sorted_by_key(|(examples, _)| *examples) && evaluated.len() > 10, "{evaluated:?}");

    // The names of classes, the order of columns and the model are those of the run.
    let text = fs::read_to_string(path.join("data.csv")).unwrap();
    let swap = |line: &str| {
        let cells: Vec<&str> = line.split(',').collect();
        format!("{},{},{}\n", cells[2], cells[1], cells[0])
    };
    fs::write(path.join("swapped.csv"), text.lines().map(swap).collect::<String>()).unwrap();
    windlass(path, "train -q --init-from run --data swapped.csv --batch-size 10 --epochs 1 --run-dir next")
        .well();
    let (before, begun) = (number(&second, "test_accuracy"), evaluations(&path.join("next"))[0]);
    assert!(begun.0 == 0 && (begun.1 - before).abs() < 0.021, "{begun:?} after {before}");
    windlass(path, "train --init-from data.csv --data data.csv")
        .failed(3, &["data.csv: not a valid safetensors file"]);
}

#[test]
fn a_run_ends_at_its_target_in_every_mode_and_keeps_the_best_model() {
    let folder = folder();
    let path = folder.path();
    for mode in ["sync", "async", "fedavg --clients 4 --fraction 1 --local-lr 0.01"] {
        let run = path.join(&mode[..4]);
        let flags = format!("--mode {mode} --epochs 2000 --target 0.7 --run-dir {}", &mode[..4]);
        windlass(path, &format!("{FLAGS} {flags}")).well();
        let summary = summary(&run);
        assert!(
            summary["completed"] == true && summary["examples"].as_u64() < Some(400_000),
            "{mode}: {summary}"
        );
        let best = evaluations(&run).into_iter().map(|(_, accuracy)| accuracy).fold(0.0, f64::max);
        let kept = if run.join("best.safetensors").exists() { "/best.safetensors" } else { "" };
        let scored = windlass(path, &format!("eval {}{kept} --json", &mode[..4])).well().stdout;
        let scored: Value = serde_json::from_str(&scored).unwrap();
        assert!(best >= 0.7 && scored["test_accuracy"].as_f64() == Some(best), "{mode}: {best}, {scored}");
    }
}

#[test]
fn the_advice_after_a_divergence_does_not_end_in_the_same_one() {
    let folder = folder();
    let path = folder.path();
    let ended = windlass(path, &format!("{FLAGS} --lr 100000 --epochs 20 --run-dir run"));
    let ended = ended.failed(5, &["training diverged"]);
    let command =
        ended.stderr.lines().find_map(|line| line.trim().strip_prefix("hint: resume with:")).unwrap();
    let programs = format!("{}:/usr/bin:/bin", program("windlass").parent().unwrap().display());
    let said =
        Command::new("sh").args(["-c", command]).current_dir(path).env("PATH", programs).output().unwrap();
    assert!(said.status.success(), "{command}: {}", String::from_utf8_lossy(&said.stderr));
}

#[test]
fn a_batch_that_is_larger_than_the_data_is_one_step_a_pass() {
    let folder = folder();
    windlass(
        folder.path(),
        &format!("{FLAGS} --batch-size 4000 --epochs 6 --run-dir run").replace("--batch-size 10 ", ""),
    )
    .well();
    let summary = summary(&folder.path().join("run"));
    assert_eq!((summary["steps"].as_u64(), summary["examples"].as_u64()), (Some(6), Some(6 * TRAINING_ROWS)));
}
