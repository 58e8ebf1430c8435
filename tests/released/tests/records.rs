//! The summaries and logs of released versions are read and written back without losing or changing a field.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use windlass_common::records::{Decision, Evaluation, EventLine, Summary};

/// The files with this name in the run directories of all releases.
fn files(name: &str) -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let runs = ["efa2f69/runs", "09acf24/scripts", "6527de78/scripts"]
        .into_iter()
        .chain(["f2d4cbfb/runs", "f2d4cbfb/federated", "f2d4cbfb/scripts"])
        .chain(["50f06f93/runs", "50f06f93/scripts", "50f06f93/tables"])
        .chain(["957244ff/runs"])
        .flat_map(|d| fs::read_dir(root.join(d)).unwrap());
    let files: Vec<_> = runs.map(|run| run.unwrap().path().join(name)).filter(|file| file.exists()).collect();
    assert!(!files.is_empty(), "no release has a file {name}");
    files
}

/// The JSON as it is stored, and after a round trip through `T`.
fn round_trip<T: Serialize + DeserializeOwned>(file: &Path, text: &str) -> (Value, Value) {
    let record: T = serde_json::from_str(text).unwrap_or_else(|e| panic!("{}: {e}\n{text}", file.display()));
    let written = serde_json::to_string(&record).unwrap();
    (serde_json::from_str(text).unwrap(), serde_json::from_str(&written).unwrap())
}

fn check_lines<T: Serialize + DeserializeOwned>(name: &str) {
    for file in files(name) {
        for line in fs::read_to_string(&file).unwrap().lines() {
            let (stored, written) = round_trip::<T>(&file, line);
            assert_eq!(written, stored, "{}", file.display());
        }
    }
}

#[test]
fn summaries_round_trip() {
    for file in files("summary.json") {
        let (mut stored, written) = round_trip::<Summary>(&file, &fs::read_to_string(&file).unwrap());
        // Earlier releases did not have these keys.
        stored.as_object_mut().unwrap().entry("repeats").or_insert(false.into());
        for key in ["shared_memory_bytes", "node_sum_bytes"] {
            stored.as_object_mut().unwrap().entry(key).or_insert(0.into());
        }
        assert_eq!(written, stored, "{}", file.display());
    }
}

#[test]
fn events_round_trip() {
    check_lines::<EventLine>("events.jsonl");
}

#[test]
fn decisions_round_trip() {
    check_lines::<Decision>("decisions.jsonl");
}

#[test]
fn evaluations_round_trip() {
    check_lines::<Evaluation>("evaluations.jsonl");
}
