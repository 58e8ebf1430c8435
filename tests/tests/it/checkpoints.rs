//! Tests resuming from checkpoints, and checkpointing despite server crashes and full disks.

use windlass_common::ids::{ServerId, ShardId};
use windlass_common::optimizer::{Adam, FedYogi, Optimizer};
use windlass_common::plan::{Cadence, Checkpoints, Codecs, Fedavg, Hosting, Mode};
use windlass_common::wire::StopReason;
use windlass_tests::audit::assert_bitwise_eq;
use windlass_tests::cluster::fedavg;
use windlass_tests::problem::NoisyQuadratic;
use windlass_tests::seeds::{runs_all_seeds, seeds};
use windlass_tests::sim::{
    ComputeTime, Config, EventCounts, Fault, FaultKind, LauncherConfig, simulate, simulate_and_verify,
    simulate_from,
};

const PUSHES: u64 = 24;
const ROUNDS: u64 = 12;

/// A run of 3 workers that saves a checkpoint every other step.
fn checkpointed_config(seed: u64, mode: Mode, optimizer: Optimizer) -> Config {
    let problem = NoisyQuadratic { has_large_variable: false, small_variables: 6, batch: 2 };
    Config {
        optimizer,
        problem,
        checkpoints: Checkpoints { every: Cadence::Steps(2), adaptive: false, keep: 1000 },
        server_restart_delay_us: Some((50_000, 2_000_000)),
        launcher: LauncherConfig {
            restarts_max: 1000,
            restart_delay_us: (50_000, 500_000),
            reports_exits: false,
        },
        // Shards report records only periodically, so steps must be slow enough not to finish before the
        // reports.
        compute: ComputeTime { mean_us: 400_000, is_exponential: false, straggler: None },
        shard_tick_interval_us: 100_000,
        join_timeout_s: 150,
        rejoin_timeout_s: 150,
        ..Config::new(seed, mode, 3, PUSHES * 3 * 5)
    }
}

fn fedavg_mode() -> Mode {
    Mode::Fedavg(fedavg(ROUNDS, 5, 0.1))
}

/// The combinations of mode, server optimizer and client count to test.
fn training_setups() -> [(Mode, Optimizer, Option<u32>); 2] {
    [
        (Mode::Sync { backup: 0 }, Optimizer::Adam(Adam::default()), None),
        (fedavg_mode(), Optimizer::FedYogi(FedYogi::default()), Some(8)),
    ]
}

/// One lossless codec, and lossy codecs that leave a residual.
const PUSH_CODECS: [&str; 4] = ["f32", "int8", "topk:20%", "sign"];

fn codecs(push: &str) -> Codecs {
    Codecs { push: push.parse().expect("it is a codec"), ..Codecs::default() }
}

/// Like `fedavg_mode`, but with each client permanently assigned to one worker.
fn fedavg_with_fixed_hosting() -> Mode {
    Mode::Fedavg(Fedavg { hosting: Hosting::Fixed, ..fedavg(ROUNDS, 5, 0.1) })
}

#[test]
fn run_resumes_on_any_number_of_shards() {
    for (mode, optimizer, clients) in training_setups() {
        for seed in seeds(3) {
            for (servers, shards_per_server, push) in
                [(1, 1, "f32"), (2, 1, "sign"), (5, 1, "int8"), (1, 2, "topk:20%"), (2, 1, "f32")]
            {
                let codecs = codecs(push);
                let before = Config {
                    servers,
                    shards_per_server,
                    clients,
                    codecs,
                    ..checkpointed_config(seed, mode.clone(), optimizer)
                };
                let uninterrupted = simulate(&before, false);
                assert_eq!(uninterrupted.run.stop, StopReason::Completed, "{before}");
                assert!(
                    uninterrupted.checkpoints.len() > 3,
                    "{before} keeps {}",
                    uninterrupted.checkpoints.len()
                );
                let middle = &uninterrupted.checkpoints[uninterrupted.checkpoints.len() / 2];
                assert!((2..20).contains(&middle.steps()), "{} steps", middle.steps());
                for (servers, shards_per_server) in [(1, 1), (2, 1), (5, 1)] {
                    let after = Config { servers, shards_per_server, ..before.clone() };
                    let resumed = simulate_from(&after, middle);
                    assert_eq!(resumed.run.stop, StopReason::Completed, "{after}");
                    assert_bitwise_eq(
                        &resumed.run.parameters,
                        &uninterrupted.run.parameters,
                        &format!("{after} after {before}"),
                    );
                    let (all, left) =
                        (uninterrupted.run.applied_count(ShardId(0)), resumed.run.applied_count(ShardId(0)));
                    assert!(0 < left && left < all, "{left} of {all} pushes are left");
                }
            }
        }
    }
}

#[test]
fn fedavg_resumes_with_any_number_of_workers() {
    // With fixed hosting, residuals belong to the clients and move with them to their new workers.
    for (mode, push) in [
        (fedavg_mode(), "f32"),
        (fedavg_with_fixed_hosting(), "int8"),
        (fedavg_with_fixed_hosting(), "topk:20%"),
        (fedavg_with_fixed_hosting(), "sign"),
    ] {
        for seed in seeds(5) {
            let optimizer = Optimizer::FedYogi(FedYogi::default());
            let before = Config {
                servers: 2,
                clients: Some(8),
                codecs: codecs(push),
                ..checkpointed_config(seed, mode.clone(), optimizer)
            };
            let uninterrupted = simulate(&before, false);
            assert_eq!(uninterrupted.run.stop, StopReason::Completed, "{before}");
            assert!(
                uninterrupted.checkpoints.len() > 3,
                "{before} keeps {}",
                uninterrupted.checkpoints.len()
            );
            for (workers, servers) in [(1, 1), (2, 5), (4, 2)] {
                let after = Config { workers, servers, ..before.clone() };
                for kept in &uninterrupted.checkpoints {
                    let resumed = simulate_from(&after, kept);
                    assert_eq!(resumed.run.stop, StopReason::Completed, "{after}");
                    assert_bitwise_eq(
                        &resumed.run.parameters,
                        &uninterrupted.run.parameters,
                        &format!("{after} after {before}"),
                    );
                }
            }
        }
    }
}

#[test]
fn server_crashes_do_not_change_sync_or_fedavg_results() {
    let mut counts = EventCounts::default();
    for (mode, optimizer, clients) in training_setups() {
        for (seed, push) in seeds(60).zip(PUSH_CODECS.into_iter().cycle()) {
            let codecs = codecs(push);
            let fault_free =
                Config { servers: 2, clients, codecs, ..checkpointed_config(seed, mode.clone(), optimizer) };
            let undisturbed = simulate(&fault_free, false);
            let crash = |after_messages, server| Fault {
                after_messages,
                kind: FaultKind::CrashServer(ServerId(server)),
            };
            let machine = |after_messages, server| Fault {
                after_messages,
                kind: FaultKind::CrashNode(ServerId(server)),
            };
            let after_messages = 60 + 7 * (seed % 40);
            let faults = vec![
                crash(after_messages, 1),
                crash(2 * after_messages, 0),
                machine(3 * after_messages, 1),
                machine(4 * after_messages, 0),
            ];
            let config = Config { faults, ..fault_free };
            let outcome = simulate_and_verify(&config, false);
            assert_eq!(outcome.run.stop, StopReason::Completed, "{config}");
            assert_bitwise_eq(&outcome.run.parameters, &undisturbed.run.parameters, &format!("{config}"));
            counts.merge(&outcome.counts);
        }
    }
    println!("{counts}");
    for (what, least) in [
        ("restored", 200),
        ("workers went back", 600),
        ("servers started again", 200),
        ("left out and added", 1000),
        ("left out before a checkpoint", 300),
    ] {
        assert!(counts.get(what) >= least || !runs_all_seeds(), "{what} {} times", counts.get(what));
    }
}

#[test]
fn full_disk_fails_checkpoints_but_not_the_run() {
    for (mode, optimizer, clients) in training_setups() {
        for seed in seeds(10) {
            // The disk must be full when a checkpoint is due, and rounds take longer than steps.
            let lasts_us = if clients.is_some() { 9_000_000 } else { 3_000_000 };
            let full = Fault { after_messages: 100, kind: FaultKind::UnwritableDisk(lasts_us) };
            let fault_free =
                Config { servers: 2, clients, ..checkpointed_config(seed, mode.clone(), optimizer) };
            // Slow the steps down so that the run is still training when the failed checkpoint is retried.
            let compute = ComputeTime { mean_us: 1_500_000, ..fault_free.compute };
            let config = Config { faults: vec![full], compute, ..fault_free };
            let outcome = simulate_and_verify(&config, false);
            assert_eq!(outcome.run.stop, StopReason::Completed, "{config}");
            assert!(outcome.counts.get("checkpoints not kept") >= 1, "{config}: {}", outcome.counts);
            assert_eq!(outcome.counts.get("rolled back"), 0, "{config}");
            let last = outcome.checkpoints.last().expect("checkpoints succeed once the disk has space");
            let steps = if config.clients.is_some() { ROUNDS } else { PUSHES };
            assert!(last.steps() + 4 >= steps, "{config}: the last checkpoint is at step {}", last.steps());
            let complete = outcome.counts.get("checkpoints complete");
            assert_eq!(outcome.checkpoints.len() as u64, complete, "{config}");
        }
    }
}

#[test]
fn run_survives_full_disk_while_saving_placement() {
    for seed in seeds(10) {
        // The disk fills up before the last server has joined.
        let full = Fault { after_messages: 0, kind: FaultKind::UnwritableDisk(6_000_000) };
        let fault_free =
            checkpointed_config(seed, Mode::Sync { backup: 0 }, Optimizer::Adam(Adam::default()));
        let config = Config {
            servers: 3,
            replicas: 1,
            server_restart_delay_us: None,
            faults: vec![full],
            ..fault_free
        };
        let outcome = simulate_and_verify(&config, false);
        assert_eq!(outcome.run.stop, StopReason::Completed, "{config}");
        assert!(outcome.counts.get("placement not written") >= 1, "{config}: {}", outcome.counts);
        assert_eq!(outcome.counts.get("rolled back"), 0, "{config}");
    }
}

#[test]
fn a_publication_waits_for_the_cut_of_a_checkpoint() {
    // With these seeds, a worker publishes while one shard still lacks a push that the checkpoint includes.
    for seed in [2026, 2860] {
        windlass_tests::sim::scripts::simulate_and_verify(
            &windlass_tests::sim::scripts::Config::random(seed),
            false,
        );
    }
}
