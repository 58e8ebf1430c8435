//! Tests theoretical predictions for asynchronous training: its mean staleness and its speedup in steps per
//! second.

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Mode, StalenessScaling};
use windlass_common::wire::{Outcome, SettledPushRecord};
use windlass_tests::audit::mean_staleness;
use windlass_tests::cluster::{self, LinkSpeeds, run};
use windlass_tests::problem::Quadratic;
use windlass_tests::seeds::seeds;
use windlass_tests::sim::{
    ComputeTime, Config, Fault, FaultKind, NetworkConfig, ProcessId, SimOutcome, simulate,
};

const ASYNC: Mode = Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 };
/// Async mode in which each worker computes its next gradient while the previous one is in flight.
const ASYNC_TWO_IN_FLIGHT: Mode =
    Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 2 };

#[test]
fn mean_staleness_is_workers_minus_one_at_any_pace() {
    let problem = Quadratic { workers: 1, batch: 1 };
    for link_speeds in [LinkSpeeds::Uniform, LinkSpeeds::Skewed] {
        for (workers, expected) in [(1, 0.0), (2, 1.0), (5, 4.0)] {
            for seed in seeds(3) {
                let config = cluster::Config {
                    link_speeds,
                    shards: 2,
                    ..cluster::Config::new(seed, ASYNC, workers, 1500)
                };
                let run = run(&config, &problem);
                for history in &run.histories {
                    let mean = mean_staleness(history, workers as usize);
                    assert!(
                        (mean - expected).abs() <= 0.05 * expected,
                        "{mean} with {workers} workers, {config:?}"
                    );
                }
            }
        }
    }
}

const CONSTANT: ComputeTime = ComputeTime { mean_us: 10_000, is_exponential: false, straggler: None };
const EXPONENTIAL: ComputeTime = ComputeTime { is_exponential: true, ..CONSTANT };
const ONE_STRAGGLER: ComputeTime = ComputeTime { straggler: Some((WorkerId(0), 4)), ..CONSTANT };

/// Simulates a run in virtual time and returns the mean staleness on its first shard.
fn staleness(config: &Config) -> f64 {
    let outcome = simulate(config, false);
    mean_staleness(&outcome.run.histories[0], config.workers as usize)
}

fn timed_config(seed: u64, mode: Mode, workers: u32, compute: ComputeTime, pushes: u64) -> Config {
    // Batches have 1 to 4 examples.
    let target = pushes * 5 / 2;
    Config { compute, servers: 2, ..Config::new(seed, mode, workers, target) }
}

/// While one worker computes a gradient, the others push in proportion to their speed. Averaged over all
/// pushes of a run, that is one push per other worker, regardless of the speeds.
#[test]
fn mean_staleness_is_workers_minus_one_in_simulated_time() {
    for compute in [CONSTANT, EXPONENTIAL, ONE_STRAGGLER] {
        for workers in [2, 4, 8, 16] {
            for seed in seeds(2) {
                let config = timed_config(seed, ASYNC, workers, compute, 4000);
                let (mean, expected) = (staleness(&config), f64::from(workers - 1));
                assert!((mean - expected).abs() <= 0.02 * expected, "{mean} is not {expected}: {config}");
            }
        }
    }
}

/// The staleness law assumes that workers never wait and are never paused.
#[test]
fn waiting_or_paused_workers_break_the_staleness_law() {
    let workers = 4;
    let ssp =
        Mode::Ssp { staleness: Some(1), scaling: StalenessScaling::None, compensation: None, in_flight: 1 };
    let bounded = staleness(&timed_config(1, ssp, workers, ONE_STRAGGLER, 2000));
    assert!(bounded < 2.7, "waiting for the straggler should reduce staleness: {bounded}");
    let kind = FaultKind::Pause(ProcessId::Worker(WorkerId(0)), 5_000_000);
    let faults = vec![Fault { after_messages: 500, kind }];
    let paused = Config { faults, ..timed_config(1, ASYNC, workers, CONSTANT, 2000) };
    let outcome = simulate(&paused, false);
    let is_stale =
        |r: &&SettledPushRecord| matches!(r.outcome, Outcome::Applied { staleness, .. } if staleness > 300);
    let stale = outcome.run.histories[0].records().filter(is_stale).count();
    assert_eq!(stale, 1, "exactly one gradient should be stale by the length of the pause");
}

fn steps_per_second(played: &SimOutcome) -> f64 {
    let (first, last) = played.settled_span.expect("at least one push was settled");
    let steps = played.run.histories[0].records().map(|r| r.outcome).filter_map(|outcome| match outcome {
        Outcome::Applied { version, .. } => Some(version.0),
        _ => None,
    });
    (steps.max().unwrap_or(0) - 1) as f64 / ((last - first) as f64 / 1e6)
}

/// With exponential step times, a synchronous step waits for the slowest of `P` workers, which takes
/// `H_P = 1 + 1/2 + ... + 1/P` times the mean. In that time, `P` asynchronous workers take `P * H_P` steps
/// (Dutta et al. 2018, "Slow and Stale Gradients Can Win the Race", section 3).
#[test]
fn async_step_speedup_is_workers_times_harmonic_number() {
    for workers in [4_u32, 8] {
        let harmonic: f64 = (1..=workers).map(|i| 1.0 / f64::from(i)).sum();
        let expected = f64::from(workers) * harmonic;
        let mut measured = Vec::new();
        for seed in seeds(4) {
            let steps = 1000;
            let asynchronous = timed_config(seed, ASYNC, workers, EXPONENTIAL, steps * u64::from(workers));
            let sync = Mode::Sync { backup: 0 };
            let synchronous = timed_config(seed, sync, workers, EXPONENTIAL, steps * u64::from(workers));
            let [fast, slow] =
                [asynchronous, synchronous].map(|config| steps_per_second(&simulate(&config, false)));
            measured.push(fast / slow);
        }
        let mean = measured.iter().sum::<f64>() / measured.len() as f64;
        // The duration of a synchronous step has a relative standard deviation of at most
        // `sqrt(pi^2 / 6) / H_P`. Allow three standard errors of the mean over all measured steps, plus 1%.
        let deviation = 1.28 / harmonic / (1000.0 * measured.len() as f64).sqrt();
        let tolerance = 3.0 * deviation + 0.01;
        assert!(
            (mean / expected - 1.0).abs() <= tolerance,
            "{mean} times as many steps with {workers} workers, {expected} are expected: {measured:?}"
        );
    }
}

/// With `n` workers, `2n` gradients are in flight, and each is applied after all the others: two from each
/// other worker and one from its own.
#[test]
fn two_gradients_in_flight_double_staleness_plus_one() {
    for (workers, compute) in
        [(1, CONSTANT), (2, ONE_STRAGGLER), (4, EXPONENTIAL), (8, EXPONENTIAL), (8, ONE_STRAGGLER)]
    {
        for seed in seeds(2) {
            let config = timed_config(seed, ASYNC_TWO_IN_FLIGHT, workers, compute, 6000);
            let (mean, expected) = (staleness(&config), f64::from(2 * workers - 1));
            assert!((mean - expected).abs() <= 0.02 * expected, "{mean} is not {expected}: {config}");
        }
    }
}

/// A step takes the compute time plus the round-trip time. With two gradients in flight, it takes only the
/// longer of the two.
#[test]
fn two_gradients_in_flight_hide_the_round_trip() {
    let one_way = 4_000;
    let network = NetworkConfig {
        delay_us: (one_way, one_way),
        jitter_us: 0,
        loss_ppm: 0,
        bandwidth_limits: Vec::new(),
    };
    for (mode, step) in [(ASYNC, CONSTANT.mean_us + 2 * one_way), (ASYNC_TWO_IN_FLIGHT, CONSTANT.mean_us)] {
        let config = timed_config(1, mode, 3, CONSTANT, 3000);
        let measured = steps_per_second(&simulate(&Config { network: network.clone(), ..config }, false));
        let expected = 3.0 * 1e6 / step as f64;
        assert!(
            (measured / expected - 1.0).abs() <= 0.01,
            "{measured} steps a second, {expected} are expected"
        );
    }
}
