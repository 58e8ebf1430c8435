//! Hunts for runs that go wrong, one seed after the other.
//!
//! `hunt --seeds 0..10000 --threads 2` plays that many runs and says which of them failed; `hunt --seed 17`
//! plays one and prints what happened in it. Every third seed also plays a run of scripts, with collectives,
//! publications and several trainings. `--only scripts` plays nothing else, and does so for every seed. Every
//! seed also plays a study, with sites that come and go, and `--only studies` plays nothing else. Even seeds
//! play their cluster once more with embedding tables, if the mode supports them, and every sixth seed does so for
//! its averaging run. `--only tables` plays nothing else, and does so for every seed. Every sixth seed plays an
//! averaging run with sums per node, which `--only nodes` selects.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe, RefUnwindSafe};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use windlass_common::wire::Stop;
use windlass_tests::sim::{self, Config, Counts, KINDS, scripts, study};

const USAGE: &str = "usage: hunt [--seeds FIRST..END] [--threads N] [--only MODE] [--until-failure]
       hunt [--only MODE] --seed N
MODE is one of sync, backup, async, ssp, softsync, batchsync, fedavg, quorum, fedbuff, fedasync, scripts, studies, tables, nodes.";
const NODES: &str = "nodes";
const SCRIPTS: &str = "scripts";
const STUDIES: &str = "studies";
const TABLES: &str = "tables";
/// How often the progress is shown.
const EVERY: Duration = Duration::from_secs(5);

thread_local! {
    /// The reason of this thread's last panic.
    static WHY: RefCell<String> = const { RefCell::new(String::new()) };
}

struct Flags {
    seeds: Range<u64>,
    seed: Option<u64>,
    threads: u64,
    only: Option<String>,
    until_failure: bool,
}

/// One of the runs that a seed stands for.
enum Run {
    Study(Box<study::Config>),
    Scripts(Box<scripts::Config>),
    Cluster(Box<Config>),
}

impl Run {
    fn describe(&self) -> String {
        match self {
            Self::Study(config) => config.to_string(),
            Self::Scripts(config) => config.to_string(),
            Self::Cluster(config) => config.to_string(),
        }
    }
}

impl Flags {
    /// The runs to play for a seed, each with the name by which `--only` selects it.
    fn runs(&self, seed: u64) -> Vec<(&'static str, Run)> {
        let plays =
            |name, every| self.only.as_deref().map_or(seed.is_multiple_of(every), |only| only == name);
        let mut runs = Vec::new();
        if plays(STUDIES, 1) {
            runs.push((STUDIES, Run::Study(study::Config::drawn(seed).into())));
        }
        if plays(SCRIPTS, 3) {
            runs.push((SCRIPTS, Run::Scripts(scripts::Config::drawn(seed).into())));
        }
        if plays(sim::kind(seed), 1) {
            runs.push((sim::kind(seed), Run::Cluster(Config::drawn(seed).into())));
        }
        if plays(NODES, 6) {
            runs.push((NODES, Run::Scripts(scripts::Config::drawn_with_node_sums(seed).into())));
        }
        if plays(TABLES, 6) {
            runs.extend(
                scripts::Config::drawn_with_tables(seed).map(|config| (TABLES, Run::Scripts(config.into()))),
            );
        }
        if plays(TABLES, 2) {
            runs.extend(Config::drawn_with_tables(seed).map(|config| (TABLES, Run::Cluster(config.into()))));
        }
        runs
    }
}

fn flags() -> Result<Flags, String> {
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
                if !KINDS.contains(&mode.as_str())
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
struct Found {
    counts: Counts,
    modes: BTreeMap<&'static str, u64>,
    ends: BTreeMap<String, u64>,
    /// The seed, the name for `--only`, the configuration and the reason of each failure.
    failures: Vec<(u64, &'static str, String, String)>,
    slowest: (Duration, u64),
}

impl Found {
    /// Plays a run and adds its results. Panics if the run goes wrong.
    fn play(&mut self, run: &Run) {
        let counts = match run {
            Run::Study(config) => study::verified(config, false),
            Run::Scripts(config) => scripts::verified(config, false),
            Run::Cluster(config) => {
                let played = sim::verified(config, false);
                *self.ends.entry(in_short(&played.run.stop)).or_default() += 1;
                played.counts
            }
        };
        self.counts.merge(&counts);
    }
}

fn main() -> ExitCode {
    let flags = match flags() {
        Ok(flags) => flags,
        Err(why) => {
            eprintln!("{why}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    panic::set_hook(Box::new(|info| {
        let line = info.location().map_or(String::new(), |l| format!(" ({}:{})", l.file(), l.line()));
        let payload = info.payload();
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic");
        WHY.set(format!("{text}{line}"));
    }));
    let Some(seed) = flags.seed else { return many(&flags) };
    let is_right = flags.runs(seed).iter().all(|(_, run)| match run {
        Run::Study(config) => replay(&**config, study::verified),
        Run::Scripts(config) => replay(&**config, scripts::verified),
        Run::Cluster(config) => replay_cluster(config),
    });
    if is_right { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Replays a run of scripts, or a study. Returns whether it is right.
fn replay<C: Display + RefUnwindSafe>(config: &C, verified: fn(&C, bool) -> Counts) -> bool {
    let tried = panic::catch_unwind(|| verified(config, true));
    match &tried {
        Ok(counts) => println!("{config}\n{counts}"),
        Err(_) => println!("{config}\nFAILED: {}", WHY.take()),
    }
    tried.is_ok()
}

fn replay_cluster(config: &Config) -> bool {
    println!("{config}");
    let tried = panic::catch_unwind(AssertUnwindSafe(|| sim::verified(config, true)));
    match tried {
        Ok(played) => {
            played.log.iter().for_each(|line| println!("{line}"));
            println!("{config}\n{}\nended: {:?}", played.counts, played.run.stop);
            true
        }
        Err(_) => {
            println!("{config}\nFAILED: {}", WHY.take());
            false
        }
    }
}

fn many(flags: &Flags) -> ExitCode {
    let next = AtomicU64::new(flags.seeds.start);
    let played = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let found = Mutex::new(Found::default());
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let hunters: Vec<_> = (0..flags.threads)
            .map(|_| scope.spawn(|| hunter(flags, &next, &played, &is_over, &found)))
            .collect();
        let mut shown = Instant::now();
        while hunters.iter().any(|h| !h.is_finished()) {
            std::thread::sleep(Duration::from_millis(20));
            if shown.elapsed() >= EVERY {
                shown = Instant::now();
                let failures = found.lock().map_or(0, |f| f.failures.len());
                let count = played.load(Ordering::Relaxed);
                println!("{count} seeds, {:.0} s, {failures} failures", begun.elapsed().as_secs_f64());
            }
        }
    });
    let Ok(mut found) = found.into_inner() else { return ExitCode::FAILURE };
    let (seeds, seconds) = (played.into_inner(), begun.elapsed().as_secs_f64());
    found.failures.sort();
    println!("what happened: {}", found.counts);
    println!("modes: {:?}", found.modes);
    println!("ends: {:#?}", found.ends);
    println!("slowest: seed {} with {} ms", found.slowest.1, found.slowest.0.as_millis());
    for (seed, name, config, why) in &found.failures {
        let why: String = why.chars().take(600).collect();
        println!("hunt --seed {seed} --only {name}\n    {config}\n    {}", why.replace('\n', " "));
    }
    println!("{seeds} seeds in {seconds:.1} s, {} failures", found.failures.len());
    if found.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn hunter(flags: &Flags, next: &AtomicU64, played: &AtomicU64, is_over: &AtomicBool, found: &Mutex<Found>) {
    let mut own = Found::default();
    while !is_over.load(Ordering::Relaxed) {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= flags.seeds.end {
            break;
        }
        let (begun, runs) = (Instant::now(), flags.runs(seed));
        if runs.is_empty() {
            continue;
        }
        for (name, run) in runs {
            *own.modes.entry(name).or_default() += 1;
            if panic::catch_unwind(AssertUnwindSafe(|| own.play(&run))).is_err() {
                println!("seed {seed} fails");
                if let Ok(mut found) = found.lock() {
                    found.failures.push((seed, name, run.describe(), WHY.take()));
                }
                is_over.fetch_or(flags.until_failure, Ordering::Relaxed);
            }
        }
        own.slowest = own.slowest.max((begun.elapsed(), seed));
        played.fetch_add(1, Ordering::Relaxed);
    }
    if let Ok(mut found) = found.lock() {
        found.counts.merge(&own.counts);
        own.modes.iter().for_each(|(mode, count)| *found.modes.entry(mode).or_default() += count);
        for (end, count) in own.ends {
            *found.ends.entry(end).or_default() += count;
        }
        found.slowest = found.slowest.max(own.slowest);
    }
}

/// How a run ended, without details that differ from run to run.
fn in_short(stop: &Stop) -> String {
    match stop {
        Stop::Completed => "completed".into(),
        Stop::Failed { reason, .. } => {
            let is_digit = |c: char| c.is_ascii_digit();
            reason.chars().map(|c| if is_digit(c) { '#' } else { c }).take(90).collect()
        }
    }
}
