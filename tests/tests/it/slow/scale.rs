//! Tests that a cluster of the maximum size, 1,000 workers on 64 shards, runs in reasonable time.

use std::time::Instant;

use windlass_common::plan::{Mode, StalenessScaling};
use windlass_common::wire::StopReason;
use windlass_tests::problem::NoisyQuadratic;
use windlass_tests::sim::{ComputeTime, Config, simulate};

const WORKERS: u32 = 1000;

fn large_config(mode: Mode, pushes: u64) -> Config {
    Config {
        servers: 8,
        shards_per_server: 8,
        problem: NoisyQuadratic { has_large_variable: false, small_variables: 64, batch: 1 },
        compute: ComputeTime { mean_us: 1_000_000, is_exponential: true, straggler: None },
        shard_tick_interval_us: 1_000_000,
        ..Config::new(1, mode, WORKERS, pushes * u64::from(WORKERS) * 5 / 2)
    }
}

fn assert_completes(config: &Config) {
    let started = Instant::now();
    let outcome = simulate(config, false);
    println!("{} in {:.1} s: {}", config.mode, started.elapsed().as_secs_f64(), outcome.counts);
    assert_eq!(outcome.run.stop, StopReason::Completed);
    let settled = outcome.run.histories.iter().map(|h| h.records().count());
    assert!(
        settled.min().unwrap_or(0) >= WORKERS as usize,
        "a shard settled fewer pushes than there are workers"
    );
}

#[test]
fn a_thousand_workers_take_synchronous_steps() {
    assert_completes(&large_config(Mode::Sync { backup: 0 }, 1));
}

#[test]
fn a_thousand_workers_take_asynchronous_steps() {
    assert_completes(&large_config(
        Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 },
        1,
    ));
}
