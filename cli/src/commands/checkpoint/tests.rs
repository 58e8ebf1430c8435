//! Tests what `windlass checkpoint` prints and writes.

use std::fs;
use std::path::PathBuf;

use windlass_checkpoint::{
    ByteSource, LocalStore, Manifest, SlicePart, shard_file, write_manifest, write_shard,
};
use windlass_common::layout::{Initializer, Variable};
use windlass_runs::run_dir::model_file;

use super::*;
use crate::args::parse;
use crate::testing::plan_of_model;

/// A run directory with checkpoints of 2 shards each.
struct Run {
    directory: tempfile::TempDir,
    plan: Plan,
}

impl Run {
    fn new(numbers: &[u64]) -> Self {
        let mut plan = plan_of_model("softmax", 1, 1);
        plan.model.name = "own".into();
        plan.model.variables = vec![
            Variable::new("w", &[2, 2], Initializer::Zeros),
            Variable::new("b", &[1], Initializer::Zeros),
        ];
        let run = Self { directory: tempfile::tempdir().unwrap(), plan };
        fs::write(run.directory.path().join(PLAN_FILE), run.plan.to_text()).unwrap();
        numbers.iter().for_each(|&number| run.write(number, 4));
        run
    }

    fn store(&self) -> LocalStore {
        LocalStore::new(self.directory.path().join(CHECKPOINTS_DIRECTORY))
    }

    /// Writes a checkpoint with the first `elements` of the 4 elements of `w`.
    fn write(&self, number: u64, elements: usize) {
        let store = self.store();
        let of = |variable, start, values| SlicePart {
            variable,
            start,
            parameters: ByteSource::from_floats(values),
            states: vec![],
            updates: number,
        };
        let w = [number as f32, 2.0, 3.0, 4.0];
        let files = vec![
            write_shard(&store, number, 0, &[of("w", 0, &w[..2])], &[], ByteSource::Memory(&[])).unwrap(),
            write_shard(
                &store,
                number,
                1,
                &[of("w", 2, &w[2..elements]), of("b", 0, &[5.0])],
                &[],
                ByteSource::Memory(&[]),
            )
            .unwrap(),
        ];
        let manifest = Manifest {
            number,
            run: "a-run".into(),
            lineage: 0,
            at_us: 1_735_689_599_000_000,
            plan: self.plan.to_text(),
            examples: 1_234_567,
            steps: 1000 * number,
            rounds: 0,
            files,
            aggregator: None,
            state: serde_json::Value::Null,
        };
        write_manifest(&store, &manifest).unwrap();
    }

    fn place(&self) -> String {
        self.directory.path().display().to_string()
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(CHECKPOINTS_DIRECTORY).join(name)
    }

    fn corrupt(&self, name: &str) {
        let mut bytes = fs::read(self.file(name)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(self.file(name), bytes).unwrap();
    }

    fn command(&self, words: &[&str]) -> Outcome<()> {
        command(&self.place(), words)
    }
}

/// Runs `windlass checkpoint` with these arguments, in which PLACE is replaced by `place`.
fn command(place: &str, words: &[&str]) -> Outcome<()> {
    let words = words.iter().map(|&word| if word == "PLACE" { place } else { word });
    match parse(["windlass", "checkpoint"].into_iter().chain(words)).unwrap().0 {
        crate::args::Command::Checkpoint(flags) => {
            tokio::runtime::Runtime::new().unwrap().block_on(run(flags))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn list_shows_complete_corrupt_and_incomplete_checkpoints() {
    let run = Run::new(&[1, 2, 12]);
    run.corrupt("checkpoint-00000002/manifest");
    fs::remove_file(run.file("checkpoint-00000012/manifest")).unwrap();
    let text = table(&open(&run.place()).unwrap()).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 4);
    let words: Vec<&str> = lines[1].split_whitespace().collect();
    assert_eq!(words[..8], ["1", "2024-12-31", "23:59:59", "UTC", "0", "1,234,567", "1,000", "0"]);
    assert_eq!(words[8], "2");
    assert!(
        lines[2].starts_with("         2  corrupt: checkpoint-00000002/manifest has checksum "),
        "{text}"
    );
    assert_eq!(lines[3], "        12  incomplete: 2 files and no manifest");
    // The checkpoint directory itself is accepted too.
    let inner = run.directory.path().join(CHECKPOINTS_DIRECTORY);
    assert_eq!(table(&open(inner.to_str().unwrap()).unwrap()).unwrap(), text);
    run.command(&["list", "PLACE"]).unwrap();
    // A run directory can point to checkpoints that are stored elsewhere.
    let other = Run::new(&[]);
    std::fs::write(other.directory.path().join("checkpoints.location"), inner.to_str().unwrap()).unwrap();
    assert_eq!(table(&open(&other.place()).unwrap()).unwrap(), text);
}

#[test]
fn a_location_with_several_runs_is_ambiguous() {
    let run = Run::new(&[1]);
    let (place, text) = (tempfile::tempdir().unwrap(), table(&open(&run.place()).unwrap()).unwrap());
    let shared = place.path().to_str().unwrap();
    fs::rename(run.directory.path().join(CHECKPOINTS_DIRECTORY), place.path().join("first")).unwrap();
    assert_eq!(table(&open(shared).unwrap()).unwrap(), text);
    fs::rename(Run::new(&[2]).directory.path().join(CHECKPOINTS_DIRECTORY), place.path().join("second"))
        .unwrap();
    let hint = open(shared).unwrap_err().problem.hints.concat();
    assert!(hint.contains("/first, ") && hint.ends_with("/second"), "{hint}");
}

#[test]
fn locations_without_checkpoints_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display().to_string();
    let failed = |place: &str| {
        let failure = open(place).unwrap_err();
        (failure.exit, failure.message())
    };
    assert_eq!(failed(&format!("{path}/no")), (Exit::Input, format!("{path}/no does not exist")));
    assert_eq!(failed("ftp://x").0, Exit::Usage);
    assert_eq!(table(&open(&path).unwrap()).unwrap(), format!("no checkpoints in {path}\n"));
    let failure = command(&path, &["verify", "PLACE"]).unwrap_err();
    assert_eq!((failure.exit, failure.message()), (Exit::Input, format!("no complete checkpoint in {path}")));
    fs::write(directory.path().join(PLAN_FILE), "").unwrap();
    let why = format!("the run in {path} has no checkpoints");
    assert_eq!(failed(&path), (Exit::Input, why));
    #[cfg(not(feature = "object-store"))]
    assert!(open("s3://bucket/x").unwrap_err().to_string().contains("--features object-store"));
}

#[test]
fn verify_names_the_corrupt_file() {
    let run = Run::new(&[1, 2, 3]);
    run.command(&["verify", "PLACE"]).unwrap();
    run.corrupt(&shard_file(2, 1));
    run.command(&["verify", "PLACE", "--number", "1"]).unwrap();
    let failure = run.command(&["verify", "PLACE", "--number", "2"]).unwrap_err();
    assert_eq!(failure.exit, Exit::Input);
    assert!(failure.message().contains("checkpoint-00000002/shard-001.safetensors has checksum "));
    let failure = run.command(&["verify", "PLACE"]).unwrap_err();
    assert!(failure.message().starts_with("1 of 3 checkpoints in "), "{}", failure.message());
    assert_eq!(failure.details.len(), 1);
    assert!(
        failure.details[0].contains("checkpoint-00000002/shard-001.safetensors"),
        "{:?}",
        failure.details
    );
    let failure = run.command(&["verify", "PLACE", "--number", "7"]).unwrap_err();
    assert!(failure.message().contains("checkpoint-00000007/manifest: not found; "));
    assert!(failure.message().ends_with(": 1, 2, 3"), "{}", failure.message());
}

#[test]
fn verify_rejects_a_checkpoint_that_does_not_cover_the_model() {
    let run = Run::new(&[]);
    run.write(1, 3);
    let failure = run.command(&["verify", "PLACE"]).unwrap_err();
    assert!(failure.message().contains("elements 3..4 of variable w are missing"), "{}", failure.message());
}

#[test]
fn export_uses_the_latest_valid_checkpoint() {
    let run = Run::new(&[1, 2, 3]);
    run.corrupt(&shard_file(3, 0));
    let out = run.directory.path().join("out.safetensors");
    let to = out.display().to_string();
    run.command(&["export", "PLACE", "--to", &to]).unwrap();
    assert_eq!(model_file::load(&out, &run.plan).unwrap(), [2.0, 2.0, 3.0, 4.0, 5.0]);
    let failure = run.command(&["export", "PLACE", "--to", &to]).unwrap_err();
    assert_eq!(failure.exit, Exit::Usage);
    fs::remove_file(&out).unwrap();
    run.command(&["export", "PLACE", "--to", &to, "--number", "1"]).unwrap();
    assert_eq!(model_file::load(&out, &run.plan).unwrap()[0], 1.0);
    fs::remove_file(&out).unwrap();
    let failure = run.command(&["export", "PLACE", "--to", &to, "--number", "3"]).unwrap_err();
    assert_eq!(failure.exit, Exit::Input);
    assert!(failure.message().contains("checkpoint-00000003/shard-000.safetensors"), "{}", failure.message());
    assert!(!out.exists());
    let nowhere = run.directory.path().join("no/where").display().to_string();
    assert_eq!(run.command(&["export", "PLACE", "--to", &nowhere]).unwrap_err().exit, Exit::System);
    for number in [1, 2] {
        run.corrupt(&shard_file(number, 0));
    }
    let failure = run.command(&["export", "PLACE", "--to", &to]).unwrap_err();
    assert_eq!(failure.exit, Exit::Input);
    assert!(failure.message().starts_with("no valid checkpoint in "), "{}", failure.message());
}
