//! Mutation tests, which inject one bug at a time into a copy of the cores and check that the simulator or a
//! test catches it.
//!
//! Each file in `mutations/` is a patch whose first line states the rule that it breaks. The copy is built
//! once with all mutations, and an environment variable selects the active one (see `merge.rs`).
//!
//! The `hunt` program, which searches simulation seeds for failures, runs first. The test modules run only if
//! it misses the mutation. For a mutation that `hunt` is known to miss, only the module that catches it runs.
//!
//! `WINDLASS_MUTATIONS=NAME,NAME` tests only the named mutations.

mod copy;
mod merge;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use copy::WorkspaceCopy;

/// The seeds that `hunt` searches for each mutation.
const SEEDS: Range<u64> = 0..8000;
/// Seeds that are tried first, for mutations that few seeds catch. An outdated entry only costs time.
const KNOWN_SEEDS: [(&str, u64); 20] = [
    ("ahead-of-an-older-history", 101),
    ("call-order-reversed", 102),
    ("closed-in-a-pause", 3158),
    ("cohort-exceeded", 108),
    ("compensated-by-another", 600),
    ("compensated-by-the-last", 103),
    ("done-forgotten", 975),
    ("end-told-early", 468),
    ("gate-opened-early", 393),
    ("lost-not-settled", 205),
    ("node-sum-waits-for-displaced", 672),
    ("old-upload-taken", 474),
    ("older-copy-taken", 652),
    ("pause-never-ends", 235),
    ("promoted-not-full", 3340),
    ("quorum-not-shrunk", 135),
    ("residual-after-a-later-push", 869),
    ("study-end-not-saved", 694),
    ("trailing-pushes-dropped", 165),
    ("values-shown-unconfirmed", 372),
];
/// The time after which `hunt` is assumed to be stuck in a run that never ends. It normally takes seconds, or
/// minutes when other tests take priority.
const HUNT_TIMEOUT: Duration = Duration::from_secs(900);
/// The mutations that `hunt` must catch without help from the test modules.
const CAUGHT_BY_HUNT: [&str; 68] = [
    // Detection of duplicate pushes.
    "duplicate-taken",
    // The order of acknowledgments.
    "acknowledged-not-applied",
    "acknowledged-not-recorded",
    // The staleness bound that releases parked pulls.
    "bound-loose",
    "bound-tight",
    // The parameters used for a gradient that is computed ahead.
    "ahead-on-the-newest",
    "ahead-beyond-the-bound",
    // The order of reduction.
    "reduction-order",
    "round-by-arrival",
    // The quorum.
    "quorum-ignored",
    // Gaps in sequence numbers.
    "gap-taken",
    // The lineage check.
    "lineage-ignored",
    // The order in which a checkpoint is written.
    "manifest-first",
    // The consistency and contents of a checkpoint's cut across all shards.
    "cut-at-once",
    "later-not-aside",
    "held-in-checkpoint",
    // The codec residuals of the pushes in a checkpoint.
    "residuals-not-in-checkpoint",
    "residual-after-a-later-push",
    "residual-of-another-history",
    // The end of a checkpoint pause.
    "pause-never-ends",
    // The log entries that a standby accepts, and its initial state.
    "fence-removed",
    "held-not-copied",
    // The effects that a primary exposes before its standby confirms them.
    "acknowledged-before-standby",
    "gate-opened-early",
    "values-shown-unconfirmed",
    // The choice of replica in a failover, and the records that it reports.
    "promoted-not-full",
    "older-copy-taken",
    "standby-over-primary",
    "records-not-told-again",
    // Collectives, publications, and the ends of training stages.
    "call-order-reversed",
    "call-weights-ignored",
    "call-result-not-retained",
    "call-results-never-freed",
    "call-old-copy-taken",
    "call-mismatch-ignored",
    "call-waits-for-finished",
    "call-overflow-in-residual",
    "call-residual-dropped",
    "node-sum-waits-for-displaced",
    "node-sum-never-declined",
    "checkpoint-of-the-last-publication",
    "checkpoint-signal-late",
    "rollback-before-the-checkpoint",
    "published-before-assigned",
    "old-upload-taken",
    "trailing-pushes-dropped",
    "retired-before-the-flush",
    "quorum-not-shrunk",
    "optimizer-not-reset",
    "idle-exit-awaited",
    // The rounds of a study, and its end.
    "study-arrival-not-asked",
    "study-round-before-checkpoint",
    "study-end-not-saved",
    "study-never-extended",
    "study-half-is-a-quorum",
    "study-revoked-stays",
    "study-combiner-repeats-round",
    // Which updates are accepted, and their weights.
    "guard-norm-of-one-shard",
    "guard-upper-median",
    "guard-weight-uncapped",
    // Embedding tables.
    "slot-not-reset",
    "count-not-reset",
    "row-skipped",
    "rows-of-a-later-step",
    "rows-summed-in-reverse",
    "candidates-not-copied",
    "tables-not-restored",
    "pushed-for-another-step",
];

/// The test modules that may catch mutations that `hunt` misses.
const TEST_MODULES: [&str; 4] = ["equalities", "federated", "scenarios", "checkpoints"];
/// The mutations that `hunt` misses within its seeds, each with the test module that catches it. `hunt` is
/// skipped for these.
const CAUGHT_BY_TESTS: [(&str, &str); 13] = [
    ("assigned-during-a-cut", "checkpoints"),
    ("conclusion-forgotten", "scenarios"),
    ("departed-not-voided", "scenarios"),
    ("first-shard-believed", "scenarios"),
    ("held-forgotten", "scenarios"),
    ("joiner-holds-up", "scenarios"),
    ("later-step-kept", "scenarios"),
    ("lease-ignored", "scenarios"),
    ("lost-waited-for", "scenarios"),
    ("old-number-with-backup", "scenarios"),
    ("pulled-again-otherwise", "equalities"),
    ("stale-kept", "scenarios"),
    ("step-not-made-again", "scenarios"),
];

/// Returns all patch files, sorted by name.
fn patches(root: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(root.join("tests/mutations")).expect("the patches can be listed");
    let mut patches: Vec<PathBuf> = entries
        .map(|entry| entry.expect("the patches can be listed").path())
        .filter(|path| path.extension().is_some_and(|e| e == "patch"))
        .collect();
    patches.sort();
    assert!(patches.len() >= 10, "there are {} patches", patches.len());
    for wanted in CAUGHT_BY_HUNT.into_iter().chain(CAUGHT_BY_TESTS.map(|(name, _)| name)) {
        assert!(patches.iter().any(|patch| mutation_name(patch) == wanted), "there is no patch {wanted}");
    }
    patches
}

fn mutation_name(patch: &Path) -> String {
    patch.file_stem().expect("a patch has a name").to_string_lossy().into_owned()
}

/// The copy of the workspace in this subdirectory of the target directory.
fn copy_in(directory: &str) -> WorkspaceCopy {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace");
    let folder = target().join(directory);
    WorkspaceCopy {
        source_root: root.to_path_buf(),
        work_dir: folder.join("work"),
        target_dir: folder.join("target"),
    }
}

fn target() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("it is inside the target directory")
}

/// This test compiles nothing, so it can run in the default suite and catch changes that invalidate a patch.
#[test]
fn every_mutation_applies() {
    let copy = copy_in("mutations-check");
    assert!(!copy.merged_files(&patches(&copy.source_root)).is_empty());
}

#[test]
#[ignore = "builds the cores again: run `scripts/test.sh --all mutations`"]
fn every_mutation_is_caught() {
    let copy = copy_in("mutations");
    let patches = patches(&copy.source_root);
    let only = env::var("WINDLASS_MUTATIONS").ok();
    let is_selected = |name: &str| only.as_ref().is_none_or(|only| only.split(',').any(|one| one == name));
    assert!(
        patches.iter().any(|patch| is_selected(&mutation_name(patch))),
        "WINDLASS_MUTATIONS names no patch"
    );

    copy.reuse_built_dependencies(&target().join("debug"));
    copy.sync(&patches);
    let baseline = Mutant::unchanged(&copy);
    baseline.build_hunt();
    let failed = baseline.failing_tests(&TEST_MODULES);
    assert!(failed.is_empty(), "tests fail without any mutation: {failed:?}");

    let (started, mut survivors, mut tested) = (Instant::now(), Vec::new(), 0);
    for (number, name) in
        (1..).zip(patches.iter().map(|patch| mutation_name(patch))).filter(|(_, name)| is_selected(name))
    {
        let (caught_by, is_caught) = Mutant { copy: &copy, name: &name, number }.detect();
        println!("{name}: {caught_by}");
        tested += 1;
        survivors.extend((!is_caught).then_some(name));
    }
    println!("{tested} mutations in {} s", started.elapsed().as_secs());
    assert!(survivors.is_empty(), "mutations not caught as required: {}", survivors.join(", "));
}

/// A failing seed that `hunt` found, with its failure message.
#[derive(Debug, PartialEq)]
struct HuntFailure {
    seed: u64,
    reason: String,
}

/// The workspace copy with one mutation active, or with none.
struct Mutant<'a> {
    copy: &'a WorkspaceCopy,
    name: &'a str,
    number: usize,
}

impl<'a> Mutant<'a> {
    fn unchanged(copy: &'a WorkspaceCopy) -> Self {
        Self { copy, name: "no rule", number: 0 }
    }

    /// Tests this mutation. Returns a description of what caught it, and whether it was caught in the
    /// required way.
    fn detect(&self) -> (String, bool) {
        let known = CAUGHT_BY_TESTS.iter().find(|(rule, _)| *rule == self.name).map(|(_, module)| *module);
        let hunted = known.is_none().then(|| self.hunt()).flatten();
        if let Some(HuntFailure { seed, reason }) = hunted {
            assert_eq!(
                Self::unchanged(self.copy).simulate(seed..seed + 1),
                None,
                "the seed fails without a mutation"
            );
            return (format!("the hunt at seed {seed}: {reason}"), true);
        }
        let failed = match known {
            Some(module) => self.failing_tests(&[module]),
            None => self.failing_tests(&TEST_MODULES),
        };
        let caught_by = if failed.is_empty() { "NO TEST".into() } else { failed.join(", ") };
        (caught_by, !failed.is_empty() && !CAUGHT_BY_HUNT.contains(&self.name))
    }

    fn cargo(&self, command: &str) -> Command {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.current_dir(&self.copy.work_dir).env("CARGO_TARGET_DIR", &self.copy.target_dir);
        cargo.env("RUST_BACKTRACE", "0").env(merge::MUTATION_ENV_VAR, self.number.to_string());
        cargo.args([command, "--offline", "-p", "windlass-tests"]);
        cargo
    }

    fn build_hunt(&self) {
        let built = self.cargo("build").args(["--bin", "hunt"]).output().expect("cargo can be run");
        let errors = String::from_utf8_lossy(&built.stderr);
        assert!(built.status.success(), "the copy cannot be built:\n{errors}");
    }

    fn hunt(&self) -> Option<HuntFailure> {
        let known = KNOWN_SEEDS.iter().find(|(name, _)| *name == self.name);
        known.and_then(|&(_, seed)| self.simulate(seed..seed + 1)).or_else(|| self.simulate(SEEDS))
    }

    /// Simulates these seeds until one fails.
    fn simulate(&self, seeds: Range<u64>) -> Option<HuntFailure> {
        let name = self.name;
        let mut hunt = Command::new(self.copy.target_dir.join("debug/hunt"));
        hunt.args(["--seeds", &format!("{seeds:?}"), "--until-failure"])
            .env(merge::MUTATION_ENV_VAR, self.number.to_string());
        let mut child = hunt.stdout(Stdio::piped()).spawn().expect("the hunt binary can be started");
        let started = Instant::now();
        while child.try_wait().expect("it is a child").is_none() {
            if started.elapsed() >= HUNT_TIMEOUT {
                child.kill().expect("it is a child");
                child.wait().expect("it is a child");
                panic!("{name}: hunt did not finish within {} s", HUNT_TIMEOUT.as_secs());
            }
            thread::sleep(Duration::from_millis(20));
        }
        let output = child.wait_with_output().expect("hunt has exited");
        let out = String::from_utf8_lossy(&output.stdout);
        if output.status.success() {
            return None;
        }
        // Take the first failing seed. All earlier seeds were simulated to completion.
        let (_, failure) = out.split_once("\nhunt --seed ").unwrap_or_else(|| panic!("{name}:\n{out}"));
        let mut lines = failure.lines();
        let seed: u64 =
            lines.next().and_then(|l| l.split(' ').next()?.parse().ok()).expect("hunt prints the seed");
        let reason = lines.nth(1).unwrap_or_default().trim().chars().take(120).collect();
        Some(HuntFailure { seed, reason })
    }

    /// Runs the given test modules and returns the names of the failing tests.
    fn failing_tests(&self, modules: &[&str]) -> Vec<String> {
        let name = self.name;
        let mut cargo = self.cargo("test");
        // A quarter of the seeds is enough to catch a mutation.
        cargo.env("WINDLASS_SEED_TIMES", "0.25").env_remove("WINDLASS_SEED").env_remove("UPDATE_SCENARIOS");
        cargo.args(["--test", "it", "--"]).args(modules.iter().map(|module| format!("{module}::")));
        let output = cargo.output().expect("cargo can be run");
        let (out, errors) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        let failed = |line: &str| Some(line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?.to_owned());
        let failed: Vec<String> = out.lines().filter_map(failed).collect();
        let has_run = modules.iter().all(|module| out.contains(&format!("{module}::")));
        assert!(has_run, "{name} cannot be built or run:\n{errors}\n{out}");
        assert_eq!(output.status.success(), failed.is_empty(), "{name}:\n{errors}\n{out}");
        failed
    }
}
