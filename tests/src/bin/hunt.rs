//! Searches for bugs by running the simulator over a range of seeds.
//!
//! `hunt --seeds 0..10000 --threads 2` simulates those seeds and reports the failures. `hunt --seed 17`
//! simulates one seed and prints its events.
//!
//! Every seed simulates a cluster, and some of the following runs. `--only NAME` selects one of these kinds
//! and runs it for every seed.
//!
//! - `studies`, for every seed: a study whose sites join and leave.
//! - `scripts`, for every third seed: scripts with collectives, publications and several training phases.
//! - `tables`, for even seeds: the cluster again with embedding tables, if the mode supports them. Every
//!   sixth seed also does this for its averaging run.
//! - `nodes`, for every sixth seed: an averaging run with per-node sums.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe, RefUnwindSafe};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use windlass_common::wire::StopReason;
use windlass_tests::sim::{self, Config, EventCounts, MODE_NAMES, scripts, study};

const USAGE: &str = "usage: hunt [--seeds FIRST..END] [--threads N] [--only MODE] [--until-failure]
       hunt [--only MODE] --seed N
MODE is one of sync, backup, async, ssp, softsync, batchsync, fedavg, quorum, fedbuff, fedasync, scripts, studies, tables, nodes.";
/// The `--only` name for averaging runs with per-node sums.
const NODES: &str = "nodes";
/// The `--only` name for runs of simulated training scripts.
const SCRIPTS: &str = "scripts";
/// The `--only` name for studies whose sites join and leave.
const STUDIES: &str = "studies";
/// The `--only` name for runs with embedding tables.
const TABLES: &str = "tables";
/// How often the progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

thread_local! {
    /// The message and location of this thread's last panic.
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

struct Flags {
    seeds: Range<u64>,
    /// A single seed to replay with its events printed, instead of searching `seeds`.
    seed: Option<u64>,
    threads: u64,
    /// The one mode or kind of run to simulate, or `None` for all.
    only: Option<String>,
    until_failure: bool,
}

/// The configuration of one of the simulations that a seed generates.
enum RunConfig {
    Study(Box<study::Config>),
    Scripts(Box<scripts::Config>),
    Cluster(Box<Config>),
}

impl RunConfig {
    fn describe(&self) -> String {
        match self {
            Self::Study(config) => config.to_string(),
            Self::Scripts(config) => config.to_string(),
            Self::Cluster(config) => config.to_string(),
        }
    }
}

impl Flags {
    /// Returns the runs to simulate for a seed, each with the name by which `--only` selects it.
    fn runs(&self, seed: u64) -> Vec<(&'static str, RunConfig)> {
        let is_selected =
            |name, interval| self.only.as_deref().map_or(seed.is_multiple_of(interval), |only| only == name);
        let mut runs = Vec::new();
        if is_selected(STUDIES, 1) {
            runs.push((STUDIES, RunConfig::Study(study::Config::random(seed).into())));
        }
        if is_selected(SCRIPTS, 3) {
            runs.push((SCRIPTS, RunConfig::Scripts(scripts::Config::random(seed).into())));
        }
        if is_selected(sim::mode_name(seed), 1) {
            runs.push((sim::mode_name(seed), RunConfig::Cluster(Config::random(seed).into())));
        }
        if is_selected(NODES, 6) {
            runs.push((NODES, RunConfig::Scripts(scripts::Config::random_with_node_sums(seed).into())));
        }
        if is_selected(TABLES, 6) {
            runs.extend(
                scripts::Config::random_with_tables(seed)
                    .map(|config| (TABLES, RunConfig::Scripts(config.into()))),
            );
        }
        if is_selected(TABLES, 2) {
            runs.extend(
                Config::random_with_tables(seed).map(|config| (TABLES, RunConfig::Cluster(config.into()))),
            );
        }
        runs
    }
}

fn parse_flags() -> Result<Flags, String> {
    let mut flags = Flags { seeds: 0..1000, seed: None, threads: 2, only: None, until_failure: false };
    let mut arguments = std::env::args().skip(1);
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?} is no number"));
    while let Some(flag) = arguments.next() {
        let mut value = || arguments.next().ok_or(format!("{flag} takes a value"));
        match flag.as_str() {
            "--seeds" => {
                let text = value()?;
                let (first, end) = text.split_once("..").ok_or(format!("{text:?} is not FIRST..END"))?;
                flags.seeds = number(first)?..number(end)?;
            }
            "--seed" => flags.seed = Some(number(&value()?)?),
            "--threads" => flags.threads = number(&value()?)?.max(1),
            "--only" => {
                let mode = value()?;
                if !MODE_NAMES.contains(&mode.as_str())
                    && ![SCRIPTS, STUDIES, TABLES, NODES].contains(&mode.as_str())
                {
                    return Err(format!("{mode:?} is no mode that is drawn"));
                }
                flags.only = Some(mode);
            }
            "--until-failure" => flags.until_failure = true,
            other => return Err(format!("{other} is unknown")),
        }
    }
    Ok(flags)
}

/// The results of all threads.
#[derive(Default)]
struct HuntResults {
    /// How often each kind of event occurred in the runs that passed.
    counts: EventCounts,
    runs_per_mode: BTreeMap<&'static str, u64>,
    /// The number of cluster runs that ended for each reason.
    stop_reasons: BTreeMap<String, u64>,
    /// The seed, the name for `--only`, the configuration and the reason of each failure.
    failures: Vec<(u64, &'static str, String, String)>,
    /// The longest time that one seed took to simulate, and that seed.
    slowest_seed: (Duration, u64),
}

impl HuntResults {
    /// Simulates a run and adds its results. Panics if the run fails verification.
    fn simulate(&mut self, run: &RunConfig) {
        let counts = match run {
            RunConfig::Study(config) => study::simulate_and_verify(config, false),
            RunConfig::Scripts(config) => scripts::simulate_and_verify(config, false),
            RunConfig::Cluster(config) => {
                let outcome = sim::simulate_and_verify(config, false);
                *self.stop_reasons.entry(summarize_stop(&outcome.run.stop)).or_default() += 1;
                outcome.counts
            }
        };
        self.counts.merge(&counts);
    }
}

fn main() -> ExitCode {
    let flags = match parse_flags() {
        Ok(flags) => flags,
        Err(reason) => {
            eprintln!("{reason}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    panic::set_hook(Box::new(|info| {
        let line = info.location().map_or(String::new(), |l| format!(" ({}:{})", l.file(), l.line()));
        let payload = info.payload();
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic");
        LAST_PANIC.set(format!("{text}{line}"));
    }));
    let Some(seed) = flags.seed else { return hunt_seed_range(&flags) };
    let has_passed = flags.runs(seed).iter().all(|(_, run)| match run {
        RunConfig::Study(config) => replay(&**config, study::simulate_and_verify),
        RunConfig::Scripts(config) => replay(&**config, scripts::simulate_and_verify),
        RunConfig::Cluster(config) => replay_cluster(config),
    });
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Replays a run of scripts or a study, and returns whether it passed verification.
fn replay<C: Display + RefUnwindSafe>(config: &C, verified: fn(&C, bool) -> EventCounts) -> bool {
    let result = panic::catch_unwind(|| verified(config, true));
    match &result {
        Ok(counts) => println!("{config}\n{counts}"),
        Err(_) => println!("{config}\nFAILED: {}", LAST_PANIC.take()),
    }
    result.is_ok()
}

fn replay_cluster(config: &Config) -> bool {
    println!("{config}");
    let result = panic::catch_unwind(AssertUnwindSafe(|| sim::simulate_and_verify(config, true)));
    match result {
        Ok(outcome) => {
            outcome.log.iter().for_each(|line| println!("{line}"));
            println!("{config}\n{}\nended: {:?}", outcome.counts, outcome.run.stop);
            true
        }
        Err(_) => {
            println!("{config}\nFAILED: {}", LAST_PANIC.take());
            false
        }
    }
}

fn hunt_seed_range(flags: &Flags) -> ExitCode {
    let next = AtomicU64::new(flags.seeds.start);
    let seeds_done = AtomicU64::new(0);
    let should_stop = AtomicBool::new(false);
    let results = Mutex::new(HuntResults::default());
    let started = Instant::now();
    std::thread::scope(|scope| {
        let hunters: Vec<_> = (0..flags.threads)
            .map(|_| scope.spawn(|| run_hunt_thread(flags, &next, &seeds_done, &should_stop, &results)))
            .collect();
        let mut shown = Instant::now();
        while hunters.iter().any(|h| !h.is_finished()) {
            std::thread::sleep(Duration::from_millis(20));
            if shown.elapsed() >= PROGRESS_INTERVAL {
                shown = Instant::now();
                let failures = results.lock().map_or(0, |f| f.failures.len());
                let count = seeds_done.load(Ordering::Relaxed);
                println!("{count} seeds, {:.0} s, {failures} failures", started.elapsed().as_secs_f64());
            }
        }
    });
    let Ok(mut results) = results.into_inner() else { return ExitCode::FAILURE };
    let (seeds, seconds) = (seeds_done.into_inner(), started.elapsed().as_secs_f64());
    results.failures.sort();
    println!("what happened: {}", results.counts);
    println!("modes: {:?}", results.runs_per_mode);
    println!("ends: {:#?}", results.stop_reasons);
    println!("slowest: seed {} with {} ms", results.slowest_seed.1, results.slowest_seed.0.as_millis());
    for (seed, name, config, reason) in &results.failures {
        let reason: String = reason.chars().take(600).collect();
        println!("hunt --seed {seed} --only {name}\n    {config}\n    {}", reason.replace('\n', " "));
    }
    println!("{seeds} seeds in {seconds:.1} s, {} failures", results.failures.len());
    if results.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_hunt_thread(
    flags: &Flags,
    next: &AtomicU64,
    seeds_done: &AtomicU64,
    should_stop: &AtomicBool,
    results: &Mutex<HuntResults>,
) {
    let mut thread_results = HuntResults::default();
    while !should_stop.load(Ordering::Relaxed) {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= flags.seeds.end {
            break;
        }
        let (started, runs) = (Instant::now(), flags.runs(seed));
        if runs.is_empty() {
            continue;
        }
        for (name, run) in runs {
            *thread_results.runs_per_mode.entry(name).or_default() += 1;
            if panic::catch_unwind(AssertUnwindSafe(|| thread_results.simulate(&run))).is_err() {
                println!("seed {seed} fails");
                if let Ok(mut results) = results.lock() {
                    results.failures.push((seed, name, run.describe(), LAST_PANIC.take()));
                }
                should_stop.fetch_or(flags.until_failure, Ordering::Relaxed);
            }
        }
        thread_results.slowest_seed = thread_results.slowest_seed.max((started.elapsed(), seed));
        seeds_done.fetch_add(1, Ordering::Relaxed);
    }
    if let Ok(mut results) = results.lock() {
        results.counts.merge(&thread_results.counts);
        thread_results
            .runs_per_mode
            .iter()
            .for_each(|(mode, count)| *results.runs_per_mode.entry(mode).or_default() += count);
        for (end, count) in thread_results.stop_reasons {
            *results.stop_reasons.entry(end).or_default() += count;
        }
        results.slowest_seed = results.slowest_seed.max(thread_results.slowest_seed);
    }
}

/// How a run ended, without details that differ from run to run.
fn summarize_stop(stop: &StopReason) -> String {
    match stop {
        StopReason::Completed => "completed".into(),
        StopReason::Failed { reason, .. } => {
            let is_digit = |c: char| c.is_ascii_digit();
            reason.chars().map(|c| if is_digit(c) { '#' } else { c }).take(90).collect()
        }
    }
}
