//! Emulated unequal machines: who waits for whom, who misses a deadline, and how long bytes take on a slow
//! link.
//!
//! Steps last as long as --step-time says, so the results follow from the rules of each mode. A busy machine can
//! only add time. So the tests assert counts and lower bounds on time, and they widen a tolerance only by the
//! delays that the run itself has measured.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::Value;
use windlass_common::records::{ClientTally, Event, EventLine, Summary};
use windlass_process_tests::{lines, summary, train};

const WITHIN: Duration = Duration::from_secs(120);

/// Only one test at a time, so that they do not slow down each other.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A run that has completed.
struct Run {
    summary: Summary,
    events: Vec<Event>,
}

impl Run {
    fn of(arguments: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path().join("run");
        train(&run, arguments).end(WITHIN).well();
        let event = |line: Value| serde_json::from_value::<EventLine>(line).unwrap().event;
        let events = lines(&run).into_iter().map(event).collect();
        Self { summary: serde_json::from_value(summary(&run)).unwrap(), events }
    }

    /// For each worker, the percentage of its time in which it did not compute.
    fn idle(&self) -> Vec<f64> {
        self.summary.idle_share.iter().map(|fraction| fraction.unwrap() * 100.0).collect()
    }

    /// The percentages of the workers' time in which shards held their requests, and in which these were in transit.
    fn wait_and_wire(&self) -> [f64; 2] {
        let shares = self.summary.time_shares.unwrap();
        [shares.wait * 100.0, shares.wire * 100.0]
    }

    /// By how many percentage points the real machine may have moved these: it delays messages and wakes workers
    /// up late. Either delay also holds up the workers that wait for the delayed one.
    fn noise(&self) -> f64 {
        2.0 * (self.wait_and_wire()[1] + self.summary.step_time.extra_fraction() * 100.0)
    }

    /// The applied pushes of each of four workers.
    fn pushes(&self) -> [usize; 4] {
        let is_of = |worker, event: &Event| matches!(event, Event::Applied(push) if push.worker.0 == worker);
        [0, 1, 2, 3].map(|worker| self.events.iter().filter(|event| is_of(worker, event)).count())
    }

    fn tallies(&self, count: fn(&ClientTally) -> u64) -> Vec<u64> {
        self.summary.client_tallies.iter().map(count).collect()
    }
}

fn assert_near(what: &str, found: f64, expected: f64, tolerance: f64) {
    assert!(
        (found - expected).abs() <= tolerance,
        "{what} is {found:.1}%, not {expected} +/- {tolerance:.1}%"
    );
}

const FOUR: &str = "--model softmax --workers 4 --servers 1 --step-time const:40ms --slow-workers 1";

/// One of four workers takes four times as long. The others are idle for 75% of their time if they wait for it,
/// which is 56% of the time of all four.
#[test]
fn three_wait_for_a_slow_one_in_sync_and_ssp_and_not_in_async() {
    let _alone = alone();
    for (mode, lead_max) in [("--mode sync", 0), ("--mode ssp --staleness 2", 3)] {
        let run = Run::of(&format!("{mode} {FOUR} --epochs 0.17"));
        let (pushes, idle, [wait, wire]) = (run.pushes(), run.idle(), run.wait_and_wire());
        assert!(pushes.iter().all(|&count| count <= pushes[3] + lead_max), "{mode}: {pushes:?}");
        assert!(
            wait > wire,
            "{mode}: waiting for a worker is not wire time: wait {wait:.1}%, wire {wire:.1}%"
        );
        for &fast in &idle[..3] {
            assert_near(&format!("{mode}: the idle time of a fast worker"), fast, 75.0, 5.0 + run.noise());
        }
        assert_near(&format!("{mode}: the idle time of the slow worker"), idle[3], 0.0, 5.0 + run.noise());
        assert_near(&format!("{mode}: the wait"), wait, 56.0, 6.0 + run.noise());
    }
    let run = Run::of(&format!("--mode async {FOUR} --epochs 0.55"));
    let pushes = run.pushes();
    assert!(pushes[..3].iter().all(|&fast| fast > pushes[3] * 3 / 2), "{pushes:?}");
    assert_near("async: the wait", run.wait_and_wire()[0], 0.0, 5.0 + run.noise());
}

/// If each worker is slow for five steps in turn, a staleness bound that is wide enough hides it.
#[test]
fn a_wider_bound_hides_more_of_a_slowness_that_goes_round() {
    let _alone = alone();
    let modes = [
        ("--mode sync --epochs 0.16", 56.0),
        ("--mode ssp --staleness 4 --epochs 0.35", 17.0),
        ("--mode ssp --staleness 8 --epochs 0.4", 2.0),
    ];
    let [sync, narrow, wide] = modes.map(|(mode, expected)| {
        let run = Run::of(&format!("{mode} {FOUR} --slow-pattern rotate:5"));
        let idle = run.idle().iter().sum::<f64>() / 4.0;
        assert_near(&format!("{mode}: the idle time"), idle, expected, 4.0 + run.noise());
        run.wait_and_wire()[0]
    });
    assert!(sync > narrow && sync > wide, "wait: {sync:.1}% in sync, {narrow:.1}% and {wide:.1}% in ssp");
}

/// No computation fits into a microsecond, so every step overruns.
#[test]
fn overruns_are_counted_in_every_mode_and_do_not_end_the_run() {
    let _alone = alone();
    let modes = [
        ("--mode sync --epochs 0.02", 1),
        ("--mode async --in-flight 2 --epochs 0.02", 1),
        ("--mode fedavg --clients 4 --fraction 1 --local-steps 3 --rounds 2", 3),
        ("--mode fedasync --clients 4 --local-steps 3 --epochs 0.02", 3),
    ];
    for (mode, steps_per_push) in modes {
        let Run { summary, .. } =
            Run::of(&format!("{mode} --model softmax --workers 2 --servers 1 --step-time const:1us"));
        let found = summary.step_time_distortion().unwrap_or_else(|| panic!("{mode}: {summary:?}"));
        assert!(summary.pushes > 0 && found.steps >= summary.pushes * steps_per_push, "{mode}: {summary:?}");
        assert_eq!([found.overruns, found.emulated_us], [found.steps; 2], "{mode}");
    }
}

/// A client of the slow worker takes 2 s, and a round 1 s. The two clients of each other worker take 0.2 s together.
/// The deadline of round 0 starts with its first push, so its outcome depends on how long workers take to load data.
const SLOW_THIRD: &str = "--mode fedavg --model softmax --clients 6 --fraction 1 --local-steps 5 --workers 3 \
                          --servers 1 --hosting fixed --step-time const:20ms --slow-workers 1 \
                          --slow-factor 20 --round-deadline 1s";

#[test]
fn who_misses_every_deadline_is_never_aggregated() {
    let _alone = alone();
    let run = Run::of(&format!("{SLOW_THIRD} --rounds 8"));
    let (aggregated, late) = (run.tallies(|tally| tally.aggregated), run.tallies(|tally| tally.late));
    assert_eq!(run.tallies(|tally| tally.asked), [8; 6]);
    for event in &run.events {
        if let Event::Closed(round) = event {
            assert!(round.step.0 == 0 || round.workers.iter().all(|worker| worker.0 != 2), "{round:?}");
        }
    }
    assert!(late[2] + late[5] > 0, "the slow worker has pushed too late: {late:?}");
    assert_eq!(run.summary.pushes_late, late.iter().sum::<u64>());
    let in_log = run.events.iter().filter(|event| matches!(event, Event::Late(_))).count();
    assert_eq!(run.summary.pushes_late, in_log as u64);
    assert!([0, 1, 3, 4].iter().all(|&client| aggregated[client] >= 4), "{aggregated:?}");
}

#[test]
fn a_round_without_its_quorum_is_abandoned() {
    let _alone = alone();
    let run = Run::of(&format!("{SLOW_THIRD} --rounds 4 --quorum 5"));
    let step = |event: &Event| if let Event::Abandoned(round) = event { Some(round.step.0) } else { None };
    let abandoned: Vec<u64> = run.events.iter().filter_map(step).collect();
    assert!(abandoned.ends_with(&[1, 2, 3]) && abandoned.len() <= 4, "{abandoned:?}");
    let (summary, closed) = (&run.summary, u64::from(abandoned.len() == 3));
    assert_eq!([summary.rounds, summary.rounds_abandoned, summary.steps], [4, 4 - closed, closed]);
    let aggregated = run.tallies(|tally| tally.aggregated);
    let quorum = if closed == 1 { 5..=6 } else { 0..=0 };
    assert!(quorum.contains(&aggregated.iter().sum::<u64>()), "{aggregated:?}");
    assert!(aggregated.iter().all(|&n| n <= closed), "{aggregated:?}");
    assert_eq!(summary.pushes, summary.pushes_late + aggregated.iter().sum::<u64>());
}

/// The values of softmax are 31,400 bytes, in each direction and step. An idle link makes up for at most 2
/// ms.
#[test]
fn bytes_take_their_time_on_a_slow_link() {
    let _alone = alone();
    let sync = "--mode sync --model softmax --servers 1 --batch-size 32 --epochs 0.1 --evaluate-every 60000";
    for (workers, rate, bits_per_ms) in [(2, "20mbit", 20_000.0), (3, "100mbit", 100_000.0)] {
        let run = Run::of(&format!("{sync} --workers {workers} --link-rate {rate}"));
        let between = run.summary.steps as f64 - 1.0;
        let each_way_ms = 31_400.0 * 8.0 / bits_per_ms - 2.0;
        let (found, least) = (run.summary.training_s, between * 2.0 * each_way_ms / 1e3);
        assert!(found >= least, "{between} steps at {rate} took {found} s, at least {least} s were needed");
        let on_wire = found * run.wait_and_wire()[1] / 100.0;
        assert!(on_wire > least / 2.0, "at {rate}, {on_wire} s of at least {least} s count as wire time");
    }
}
