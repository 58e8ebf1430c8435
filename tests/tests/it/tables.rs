//! Tests that equivalent runs with embedding tables are bitwise identical to each other and to the oracle.

use windlass_common::embedding::{RowOptimizer, Table, TableSpec, sum_duplicates};
use windlass_common::ids::{ServerId, ShardId, Step, TableId, WorkerId};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::optimizer::{Adagrad, Optimizer, Sgd};
use windlass_common::plan::{Cadence, Checkpoints, Mode, Plan};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{RowGradients, StopReason};
use windlass_tests::audit::assert_bitwise_eq;
use windlass_tests::cluster::{self, Run};
use windlass_tests::oracle::TableOracle;
use windlass_tests::problem::{NoisyQuadratic, Problem, RowBatch};
use windlass_tests::seeds::{runs_all_seeds, seeds};
use windlass_tests::sim::{
    ComputeTime, Config, EventCounts, Fault, FaultKind, LauncherConfig, NetworkConfig, random_tables,
    simulate_and_verify, simulate_from,
};
use windlass_tests::tables::TableContents;

const ROW_LIFECYCLE_EVENTS: [&str; 5] =
    ["candidates admitted", "candidates expired", "candidates evicted", "rows expired", "rows evicted"];

/// A sync run of 3 workers and 24 steps, with one shard per server and a checkpoint every other step.
fn sync_config(seed: u64, servers: u32) -> Config {
    Config {
        servers,
        tables: random_tables(seed),
        checkpoints: Checkpoints { every: Cadence::Steps(2), adaptive: false, keep: 1000 },
        server_restart_delay_us: Some((50_000, 2_000_000)),
        launcher: LauncherConfig {
            restarts_max: 1000,
            restart_delay_us: (50_000, 500_000),
            reports_exits: false,
        },
        compute: ComputeTime { mean_us: 200_000, is_exponential: true, straggler: None },
        shard_tick_interval_us: 100_000,
        ..Config::new(seed, Mode::Sync { backup: 0 }, 3, 180)
    }
}

#[track_caller]
fn assert_identical(found: &Run, expected: &Run, config: &Config) {
    assert_eq!(
        (&found.stop, found.tables().len()),
        (&StopReason::Completed, config.tables.len()),
        "{config}"
    );
    assert_bitwise_eq(&found.parameters, &expected.parameters, &config.to_string());
    assert_eq!(found.tables(), expected.tables(), "{config}");
}

#[track_caller]
fn assert_happened(counts: &EventCounts, events: &[&str]) {
    for what in events {
        assert!(counts.get(what) > 0 || !runs_all_seeds(), "{what} never happened: {counts}");
    }
}

/// Asserts that applying `change` to the configuration does not affect the result, for each server count in
/// `servers`.
fn assert_unaffected(servers: &[u32], change: impl Fn(Config) -> Config) -> EventCounts {
    let mut counts = EventCounts::default();
    for seed in seeds(20) {
        let expected = simulate_and_verify(&sync_config(seed, 1), false).run;
        for config in servers.iter().map(|&servers| change(sync_config(seed, servers))) {
            let outcome = simulate_and_verify(&config, false);
            assert_identical(&outcome.run, &expected, &config);
            counts.merge(&outcome.counts);
        }
    }
    assert_happened(&counts, &ROW_LIFECYCLE_EVENTS);
    counts
}

/// Kills each worker several times, and a server in between.
fn with_crashes(config: Config) -> Config {
    let fault = |number: u32| Fault {
        after_messages: u64::from((1 + number) * 30 * config.servers) + config.seed % 30,
        kind: match number {
            5 => FaultKind::CrashServer(ServerId(config.seed as u32 % config.servers)),
            _ => FaultKind::CrashWorker(WorkerId(number % 3)),
        },
    };
    // With packet loss, a push may reach only some shards before its worker crashes.
    let network = NetworkConfig { loss_ppm: 50_000, ..config.network.clone() };
    Config { faults: (0..10).map(fault).collect(), network, ..config }
}

#[test]
fn sync_is_identical_on_1_2_and_5_shards() {
    assert_unaffected(&[2, 5], |config| config);
}

#[test]
fn a_crash_never_loses_or_duplicates_a_row_gradient() {
    let counts = assert_unaffected(&[1, 2, 5], with_crashes);
    assert_happened(&counts, &["crashes", "tables restored", "lookups of the previous step"]);
}

#[test]
fn a_promoted_standby_continues_with_identical_tables() {
    let counts = assert_unaffected(&[2, 5], |config| Config { replicas: 1, ..with_crashes(config) });
    assert_happened(&counts, &["tables of promoted standbys"]);
}

#[test]
fn evaluation_does_not_change_a_table() {
    let counts =
        assert_unaffected(&[2], |config| Config { evaluation_interval: 7, probe_ppm: 500_000, ..config });
    assert_happened(&counts, &["lookups at evaluation points"]);
}

#[test]
fn a_checkpoint_captures_rows_optimizer_state_counts_and_dense_state_at_one_instant() {
    for seed in seeds(8) {
        // The checkpoints share their rows with the live tables, and are read only after training has ended.
        let config = sync_config(seed, 2);
        let uninterrupted = simulate_and_verify(&config, false);
        assert!(uninterrupted.checkpoints.len() > 3, "{config}");
        uninterrupted.checkpoints.iter().for_each(|saved| {
            assert_identical(&simulate_from(&config, saved).run, &uninterrupted.run, &config)
        });
    }
}

#[test]
fn a_run_resumes_on_2_then_5_then_1_shards() {
    for seed in seeds(20) {
        let uninterrupted = simulate_and_verify(&sync_config(seed, 1), false);
        let (mut saved, mut pushes) =
            (uninterrupted.checkpoints, uninterrupted.run.applied_count(ShardId(0)));
        for config in [2, 5, 1].map(|servers| sync_config(seed, servers)) {
            let resumed = simulate_from(&config, &saved[1]);
            assert_identical(&resumed.run, &uninterrupted.run, &config);
            assert!(
                (1..pushes).contains(&resumed.run.applied_count(ShardId(0))),
                "the run did not resume midway: {config}"
            );
            (saved, pushes) = (resumed.checkpoints, resumed.run.applied_count(ShardId(0)));
        }
    }
}

const DIM: usize = 35;

/// A problem that represents a plan's only embedding table as a dense variable, with a row for every possible
/// id.
#[derive(Debug)]
struct DenseTable(Plan, NoisyQuadratic);

impl Problem for DenseTable {
    fn variables(&self) -> Vec<Variable> {
        vec![Variable::new("table", &[RowBatch::all_ids().len() as u64, DIM as u64], Initializer::Zeros)]
    }

    fn examples(&self, worker: WorkerId, step: Step) -> u32 {
        self.1.examples(worker, step)
    }

    fn gradient(&self, worker: WorkerId, step: Step, values: &[f32], gradient: &mut [f32]) -> f32 {
        gradient.fill(0.0);
        let all = RowBatch::all_ids();
        for batch in RowBatch::for_step(&self.0, worker, step) {
            let rows = batch.ids.iter().map(|id| all.partition_point(|other| other < id));
            let indices = rows.flat_map(|row| row * DIM..(row + 1) * DIM);
            let looked_up = Vec::from_iter(indices.clone().map(|index| values[index]));
            indices.zip(batch.gradients(&looked_up).gradients).for_each(|(index, g)| gradient[index] += g);
        }
        0.0
    }
}

#[test]
fn a_table_is_identical_to_a_dense_variable_with_sgd_and_adagrad() {
    let (sgd, adagrad) = (Sgd::default(), Adagrad::default());
    for (row_optimizer, optimizer) in [
        (RowOptimizer::Sgd(sgd), Optimizer::Sgd(sgd)),
        (RowOptimizer::Adagrad(adagrad), Optimizer::Adagrad(adagrad)),
    ] {
        for seed in seeds(5) {
            let config = Config {
                tables: vec![TableSpec::new("table", DIM as u32, 0.0, row_optimizer)],
                ..sync_config(seed, 2)
            };
            let rows = simulate_and_verify(&config, false).run.tables().remove(0).rows;
            let row = |id| rows.get(&id).map_or(vec![0; DIM], |row| row.weights.clone());
            let found = Vec::from_iter(RowBatch::all_ids().into_iter().flat_map(row).map(f32::from_bits));
            let dense = cluster::Config {
                optimizer,
                ..cluster::Config::new(seed, config.mode.clone(), config.workers, config.target_examples)
            };
            let expected =
                cluster::run(&dense, &DenseTable(config.plan(), config.problem.clone())).parameters;
            assert!(rows.len() > 10, "{config}");
            assert_bitwise_eq(&found, &expected, &config.to_string());
        }
    }
}

/// These tables are larger than those of a simulated run, so the sweep for expired rows lags behind and
/// evictions leave headroom.
#[test]
fn a_table_and_its_snapshots_match_the_oracle_on_random_histories() {
    let (mut counts, all) = (EventCounts::default(), Vec::from_iter(0..500));
    for seed in seeds(60) {
        let (mut spec, mut rng) = (random_tables(seed).remove(0), Rng::new(seed, RngPurpose::Simulation(0)));
        spec.max_rows = spec.max_rows.map(|rows| 17 * rows);
        let (mut table, mut oracle) =
            (Table::unsharded(spec.clone(), seed, 0), TableOracle::new(&spec, seed));
        let mut snapshots = Vec::new();
        for step in 0..40 {
            let what = format!("step {step} of seed {seed}: {spec:?}");
            let ids =
                Vec::from_iter((0..1 << rng.below(9)).map(|_| (500.0 * rng.unit() * rng.unit()) as u64));
            let gradients = table.lookup(&ids).iter().map(|w| w - rng.unit() as f32).collect();
            let (rows, before) = (
                RowGradients { table: TableId(0), learning_rate: None, ids, gradients },
                oracle.lookup(&all),
            );
            assert_bitwise_eq(&table.lookup(&all), &before, &what);
            let (ids, sums) = sum_duplicates(&rows.ids, &rows.gradients, spec.dim as usize);
            table.retain_previous();
            table.update(&ids, &sums, 0.1);
            oracle.step(&oracle.sum(&[(&rows, 1.0)]), 0.1);
            assert_bitwise_eq(&table.lookup_previous(&all), &before, &what);
            snapshots.push((table.snapshot(), oracle.contents()));
            for (snapshot, expected) in snapshots.extract_if(.., |_| rng.below(3) > 0) {
                assert_eq!(TableContents::from_table(&snapshot), expected, "{what}");
            }
        }
        counts.merge(&oracle.counts);
    }
    assert_happened(&counts, &ROW_LIFECYCLE_EVENTS);
}
