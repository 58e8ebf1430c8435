//! Tests that equivalent runs are bitwise identical across delivery orders and shard counts, for several
//! optimizers.

use windlass_common::codec::Codec;
use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::optimizer::{Adam, Momentum, Optimizer, Sgd};
use windlass_common::plan::{Codecs, Mode, StalenessScaling};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::schedule::{Schedule, ScheduleShape};
use windlass_common::wire::{Outcome, StopReason};
use windlass_tests::audit::{
    assert_bitwise_eq, assert_each_push_counts_once, assert_matches_replay, assert_staleness_bound,
    mean_staleness,
};
use windlass_tests::check::verify;
use windlass_tests::cluster::{Config, RecordedPush, Run, WorkerFault, constant_schedule, pull_codecs, run};
use windlass_tests::oracle;
use windlass_tests::problem::{MlpProblem, Problem, Quadratic};
use windlass_tests::seeds::{runs_all_seeds, seeds};

const SHARDS: [u32; 3] = [1, 2, 5];
const SYNC: Mode = Mode::Sync { backup: 0 };
const ASYNC: Mode = Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 };

fn ssp(staleness: Option<u64>) -> Mode {
    Mode::Ssp { staleness, scaling: StalenessScaling::None, compensation: None, in_flight: 1 }
}

/// Async and ssp modes with two gradients in flight per worker.
fn compute_ahead_modes() -> [Mode; 4] {
    let (scaling, compensation, in_flight) = (StalenessScaling::None, None, 2);
    let ssp = |staleness| Mode::Ssp { staleness, scaling, compensation, in_flight };
    [Mode::Async { scaling, compensation, in_flight }, ssp(None), ssp(Some(1)), ssp(Some(3))]
}

/// Async and ssp modes with delay compensation coefficient `lambda`, and `in_flight` gradients in flight per
/// worker.
fn compensated_modes(lambda: Option<f32>, in_flight: u32) -> [Mode; 3] {
    let (scaling, compensation) = (StalenessScaling::None, lambda);
    [
        Mode::Async { scaling, compensation, in_flight },
        Mode::Async { scaling: StalenessScaling::Inverse, compensation, in_flight },
        Mode::Ssp { staleness: Some(2), scaling, compensation, in_flight },
    ]
}

fn optimizers() -> [Optimizer; 4] {
    [
        Optimizer::Sgd(Sgd { weight_decay: 0.01 }),
        Optimizer::Momentum(Momentum::default()),
        Optimizer::Nesterov(Momentum { mu: 0.8, weight_decay: 0.001 }),
        Optimizer::Adam(Adam::default()),
    ]
}

fn cosine() -> Schedule {
    Schedule { rate: 0.1, warm_up: 0.2, shape: ScheduleShape::Cosine { final_share: 0.01 } }
}

fn ranks(count: u32) -> Vec<WorkerId> {
    (0..count).map(WorkerId).collect()
}

/// Simulates a run, and asserts that it completes and that each push counts once.
fn run_to_completion(config: &Config, problem: &dyn Problem) -> Run {
    let run = run(config, problem);
    assert_eq!(run.stop, StopReason::Completed, "{config:?}");
    assert_each_push_counts_once(&run);
    run
}

/// Pairs each seed with shard counts of 1, 2 and 5.
fn seeds_and_shards(count: u64) -> impl Iterator<Item = (u64, u32)> {
    seeds(count).flat_map(|seed| SHARDS.map(|shards| (seed, shards)))
}

#[test]
fn sync_matches_gradient_accumulation_in_rank_order() {
    let problem = MlpProblem::with_uneven_batches(1, 10, 3);
    for optimizer in optimizers() {
        // Each step has 10 + 13 + 16 + 19 examples. The target is slightly more than 8 steps, so the ninth
        // step overshoots it.
        let base = Config { optimizer, schedule: cosine(), ..Config::new(0, SYNC, 4, 58 * 8 + 5) };
        let expected = oracle::synchronous(&base.plan(&problem), &problem, &ranks(4));
        for (seed, shards) in seeds_and_shards(8) {
            let run = run_to_completion(&Config { shards, ..Config { seed, ..base.clone() } }, &problem);
            assert_bitwise_eq(&run.parameters, &expected, &format!("{optimizer} on {shards} shards"));
            assert_eq!(run.applied_count(ShardId(0)), 9 * 4);
        }
    }
}

#[test]
fn every_codec_is_bitwise_identical_across_shard_counts() {
    let problem = MlpProblem::with_uneven_batches(1, 10, 3);
    for push in Codec::all() {
        for pull in pull_codecs() {
            let codecs = Codecs { push, pull };
            let base = Config { codecs, schedule: cosine(), ..Config::new(0, SYNC, 4, 58 * 8 + 5) };
            let mut first = None;
            for (seed, shards) in seeds_and_shards(2) {
                let run = run_to_completion(&Config { shards, ..Config { seed, ..base.clone() } }, &problem);
                let first = first.get_or_insert_with(|| run.parameters.clone());
                assert_bitwise_eq(
                    &run.parameters,
                    first,
                    &format!("{push} up, {pull} down, {shards} shards"),
                );
            }
        }
    }
}

#[test]
fn patched_pulls_match_replay_despite_crashes() {
    let problem = MlpProblem::with_uneven_batches(7, 6, 1);
    let codecs = |push: Codec| Codecs { push, pull: "topk:5%".parse().unwrap() };
    let modes = [SYNC, ASYNC, ssp(Some(2))]
        .into_iter()
        .chain(compensated_modes(Some(0.5), 1))
        .chain(compute_ahead_modes());
    for (mode, push) in modes.zip(Codec::all().into_iter().cycle()) {
        for (seed, shards) in seeds_and_shards(5) {
            let config = Config { shards, codecs: codecs(push), ..Config::new(seed, mode.clone(), 3, 300) };
            let fault_free = run_to_completion(&config, &problem);
            assert_matches_replay(&fault_free, &problem);
            let kills = random_kills(seed, 3, fault_free.deliveries);
            assert_matches_replay(&run_to_completion(&Config { kills, ..config }, &problem), &problem);
        }
    }
    // In sync mode, a restarted worker receives the parameters that the previous step used, and recomputes
    // the same gradient.
    let base = Config {
        optimizer: Optimizer::Adam(Adam::default()),
        codecs: codecs(Codec::F32),
        ..Config::new(0, SYNC, 3, 21 * 6)
    };
    let expected = run_to_completion(&base, &problem);
    let mut died = 0;
    for (seed, shards) in seeds_and_shards(40) {
        let kills = random_kills(seed, 3, expected.deliveries * u64::from(shards));
        let run = run_to_completion(&Config { seed, shards, kills, ..base.clone() }, &problem);
        died += run.deaths;
        assert_bitwise_eq(&run.parameters, &expected.parameters, &format!("{shards} shards"));
    }
    println!("{died} deaths");
    assert!(died > 100 || !runs_all_seeds(), "workers died {died} times");
}

#[test]
fn unresponsive_backup_workers_do_not_affect_the_result() {
    let problem = MlpProblem::with_uneven_batches(2, 7, 2);
    for (seed, shards) in seeds_and_shards(20) {
        let mut rng = Rng::new(seed, RngPurpose::Partition);
        let mut order = ranks(5);
        rng.shuffle(&mut order);
        let backup = 1 + rng.below(2) as usize;
        let mut rest = order.split_off(backup);
        rest.sort();
        let config = Config {
            shards,
            silent_workers: order,
            optimizer: Optimizer::Momentum(Momentum::default()),
            ..Config::new(seed, Mode::Sync { backup: backup as u32 }, 5, 300)
        };
        let run = run_to_completion(&config, &problem);
        let expected = oracle::synchronous(&run.plan, &problem, &rest);
        assert_bitwise_eq(&run.parameters, &expected, &format!("{rest:?} on {shards} shards"));
    }
}

#[test]
fn backup_workers_make_one_cohort_per_step_on_every_shard() {
    let problem = MlpProblem::with_uneven_batches(2, 7, 2);
    let mut late = 0;
    for (seed, shards) in seeds_and_shards(20) {
        let config = Config { shards, ..Config::new(seed, Mode::Sync { backup: 2 }, 5, 600) };
        let run = run_to_completion(&config, &problem);
        assert_matches_replay(&run, &problem);
        for record in run.histories[0].records() {
            let is_late = |outcome| matches!(outcome, Some(Outcome::Late { .. }));
            let everywhere = run.histories.iter().map(|h| is_late(h.outcome(record.worker, record.sequence)));
            assert!(everywhere.eq(run.histories.iter().map(|_| is_late(Some(record.outcome)))), "{record:?}");
            late += usize::from(matches!(record.outcome, Outcome::Late { .. }));
        }
        let steps = run.histories[0].records().filter_map(|r| match r.outcome {
            Outcome::Applied { .. } => Some(r.step.0),
            _ => None,
        });
        let mut cohorts = std::collections::BTreeMap::<u64, usize>::new();
        steps.for_each(|step| *cohorts.entry(step).or_default() += 1);
        assert!(cohorts.values().all(|&size| size == 3), "each cohort must have 3 workers: {cohorts:?}");
    }
    println!("{late} pushes were late");
    assert!(late > 500 || !runs_all_seeds(), "too few late pushes: {late}");
}

#[test]
fn ssp_with_unreachable_bound_matches_async() {
    let problem = MlpProblem::new(3, 10);
    for (seed, shards) in seeds_and_shards(10) {
        let config = |mode| Config { shards, schedule: cosine(), ..Config::new(seed, mode, 4, 400) };
        let expected = run_to_completion(&config(ASYNC), &problem);
        for bound in [None, Some(1 << 40)] {
            let run = run_to_completion(&config(ssp(bound)), &problem);
            assert_bitwise_eq(&run.parameters, &expected.parameters, "values");
            assert!(run.histories == expected.histories, "the same things happen in the same order");
            assert_eq!(run.deliveries, expected.deliveries);
        }
    }
}

#[test]
fn one_worker_is_sequential_sgd_in_every_mode() {
    let problem = MlpProblem::new(4, 10);
    let inverse = Mode::Async { scaling: StalenessScaling::Inverse, compensation: None, in_flight: 1 };
    for optimizer in optimizers() {
        let base = Config { optimizer, schedule: cosine(), ..Config::new(0, SYNC, 1, 123) };
        let expected = oracle::sequential(&base.plan(&problem), &problem);
        let usual = [SYNC, ASYNC, inverse.clone(), ssp(None), ssp(Some(0)), ssp(Some(3))];
        // The parameters do not change between a pull and the resulting push, so there is no delay to
        // compensate for.
        for mode in usual.into_iter().chain(compensated_modes(Some(0.5), 1)) {
            for (seed, shards) in seeds_and_shards(3) {
                let run =
                    run_to_completion(&Config { seed, shards, mode: mode.clone(), ..base.clone() }, &problem);
                assert_bitwise_eq(
                    &run.parameters,
                    &expected,
                    &format!("{optimizer} in {mode} on {shards} shards"),
                );
                assert!(run.histories.iter().all(|h| mean_staleness(h, 1) == 0.0));
            }
        }
    }
}

#[test]
fn one_worker_that_computes_ahead_is_sequential_sgd_one_step_behind() {
    let problem = MlpProblem::new(4, 10);
    for optimizer in optimizers() {
        let base = Config { optimizer, schedule: cosine(), ..Config::new(0, SYNC, 1, 123) };
        let expected = oracle::one_step_stale(&base.plan(&problem), &problem);
        assert_ne!(expected, oracle::sequential(&base.plan(&problem), &problem));
        for mode in compute_ahead_modes() {
            for (seed, shards) in seeds_and_shards(3) {
                let run =
                    run_to_completion(&Config { seed, shards, mode: mode.clone(), ..base.clone() }, &problem);
                assert_bitwise_eq(
                    &run.parameters,
                    &expected,
                    &format!("{optimizer} in {mode} on {shards} shards"),
                );
                assert!(run.histories.iter().all(|h| mean_staleness(h, 1) == 1.0));
            }
        }
    }
}

#[test]
fn async_matches_replay() {
    let problem = MlpProblem::with_uneven_batches(5, 10, 3);
    let polynomial = StalenessScaling::Polynomial { exponent: 0.5 };
    for scaling in [StalenessScaling::None, StalenessScaling::Inverse, polynomial] {
        for optimizer in [Optimizer::Sgd(Sgd::default()), Optimizer::Adam(Adam::default())] {
            for (seed, shards) in seeds_and_shards(5) {
                let config = Config {
                    shards,
                    optimizer,
                    schedule: cosine(),
                    ..Config::new(seed, Mode::Async { scaling, compensation: None, in_flight: 1 }, 5, 900)
                };
                let run = run_to_completion(&config, &problem);
                assert_matches_replay(&run, &problem);
                assert_eq!(run.partial_pushes, vec![0; shards as usize]);
            }
        }
    }
}

#[test]
fn delay_compensation_matches_replay() {
    let problem = MlpProblem::with_uneven_batches(5, 10, 3);
    for optimizer in [Optimizer::Sgd(Sgd::default()), Optimizer::Adam(Adam::default())] {
        for (seed, shards) in seeds_and_shards(2) {
            for in_flight in [1, 2] {
                let with = compensated_modes(Some(0.5), in_flight);
                for (plain, mode) in compensated_modes(None, in_flight).into_iter().zip(with) {
                    let config =
                        Config { shards, optimizer, schedule: cosine(), ..Config::new(seed, mode, 5, 900) };
                    let run = run_to_completion(&config, &problem);
                    assert_matches_replay(&run, &problem);
                    let counts = verify(&run, &problem);
                    assert!(counts.get("compensated") > 0, "{}: {counts}", config.mode);
                    assert_eq!(counts.get("stale without their values"), 0, "{}: {counts}", config.mode);
                    let without = run_to_completion(&Config { mode: plain, ..config.clone() }, &problem);
                    assert!(
                        run.parameters != without.parameters,
                        "compensation has no effect in {}",
                        config.mode
                    );
                }
            }
        }
    }
}

#[test]
fn zero_lambda_disables_delay_compensation() {
    let problem = MlpProblem::with_uneven_batches(5, 10, 3);
    for optimizer in optimizers() {
        for (seed, shards) in seeds_and_shards(3) {
            for (plain, mode) in compensated_modes(None, 1).into_iter().zip(compensated_modes(Some(0.0), 1)) {
                let config =
                    Config { shards, optimizer, schedule: cosine(), ..Config::new(seed, plain, 5, 900) };
                let expected = run_to_completion(&config, &problem);
                let run = run_to_completion(&Config { mode, ..config.clone() }, &problem);
                assert_bitwise_eq(
                    &run.parameters,
                    &expected.parameters,
                    &format!("{} on {shards} shards", config.mode),
                );
                assert!(run.histories == expected.histories, "the same things happen in the same order");
            }
        }
    }
}

#[test]
fn ssp_respects_its_bound_and_matches_replay() {
    let problem = MlpProblem::new(6, 10);
    let [_, _, one_ahead, three_ahead] = compute_ahead_modes();
    let alone = [0, 1, 3].map(|bound| (ssp(Some(bound)), bound));
    for (mode, bound) in alone.into_iter().chain([(one_ahead, 1), (three_ahead, 3)]) {
        let mut waited = 0;
        for (seed, shards) in seeds_and_shards(8) {
            let config = Config { shards, ..Config::new(seed, mode.clone(), 5, 800) };
            let run = run_to_completion(&config, &problem);
            waited += assert_staleness_bound(&run, bound);
            assert_matches_replay(&run, &problem);
        }
        println!("{mode:?}: {waited} waits");
        assert!(waited > 100 || !runs_all_seeds(), "too few waits in {mode:?}: {waited}");
    }
}

/// Draws one to three worker crashes at random times. The same worker may crash more than once.
fn random_kills(seed: u64, workers: u32, deliveries: u64) -> Vec<WorkerFault> {
    let mut rng = Rng::new(seed, RngPurpose::Partition);
    let count = 1 + rng.below(3);
    let mut kill = || WorkerFault {
        worker: WorkerId(rng.below(u64::from(workers)) as u32),
        at_delivery: rng.below(deliveries),
        restart_after_deliveries: Some(rng.below(60)),
    };
    (0..count).map(|_| kill()).collect()
}

#[test]
fn worker_crashes_do_not_change_sync_result() {
    let problem = MlpProblem::with_uneven_batches(7, 6, 1);
    let base = Config { optimizer: Optimizer::Adam(Adam::default()), ..Config::new(0, SYNC, 3, 21 * 6) };
    let expected = oracle::synchronous(&base.plan(&problem), &problem, &ranks(3));
    let undisturbed =
        SHARDS.map(|shards| run_to_completion(&Config { shards, ..base.clone() }, &problem).deliveries);
    let mut died = 0;
    for seed in seeds(200) {
        for (shards, deliveries) in SHARDS.into_iter().zip(undisturbed) {
            let kills = random_kills(seed, 3, deliveries);
            let link_speeds = Config::new(seed, SYNC, 3, 1).link_speeds;
            let run =
                run_to_completion(&Config { seed, shards, kills, link_speeds, ..base.clone() }, &problem);
            died += run.deaths;
            assert_bitwise_eq(&run.parameters, &expected, &format!("{shards} shards"));
            assert_eq!(run.partial_pushes, vec![0; shards as usize], "no push may be void");
            for ((worker, incarnation, sequence), pushed) in &run.gradients {
                let first = run.gradients.iter().find(|((w, _, s), _)| (w, s) == (worker, sequence));
                let (_, first) = first.expect("a push matches at least itself");
                // Ignore which process computed the push.
                let first = RecordedPush { process: pushed.process, ..first.clone() };
                assert!(
                    first == *pushed,
                    "{worker} recomputed push {sequence} differently in incarnation {incarnation}"
                );
            }
        }
    }
    println!("{died} deaths");
    assert!(died > 500 || !runs_all_seeds(), "workers died {died} times");
}

#[test]
fn async_and_ssp_apply_each_push_at_most_once_despite_crashes() {
    let problem = MlpProblem::new(8, 10);
    let (mut died, mut partial) = (0, 0);
    let [ahead, _, ssp_ahead, _] = compute_ahead_modes();
    let modes = [
        (ASYNC, None),
        (ssp(Some(0)), Some(0)),
        (ssp(Some(2)), Some(2)),
        (ahead, None),
        (ssp_ahead, Some(1)),
    ];
    for (mode, bound) in modes {
        for (seed, shards) in seeds_and_shards(30) {
            let kills = random_kills(seed, 4, 100 * u64::from(shards) + 50);
            let run = run_to_completion(
                &Config { kills, shards, ..Config::new(seed, mode.clone(), 4, 200) },
                &problem,
            );
            assert_matches_replay(&run, &problem);
            bound.map(|bound| assert_staleness_bound(&run, bound));
            died += run.deaths;
            partial += run.partial_pushes.iter().sum::<u64>();
        }
    }
    println!("{died} deaths, {partial} pushes void somewhere");
    assert!(
        !runs_all_seeds() || (died > 150 && partial > 15),
        "too few faults: {died} crashes, {partial} partial pushes"
    );
}

#[test]
fn sync_with_backup_workers_and_crashes_matches_replay() {
    let problem = MlpProblem::with_uneven_batches(9, 5, 2);
    let mut died = 0;
    for (seed, shards) in seeds_and_shards(100) {
        let kills = random_kills(seed, 4, 150 * u64::from(shards));
        let run = run_to_completion(
            &Config { kills, shards, ..Config::new(seed, Mode::Sync { backup: 1 }, 4, 250) },
            &problem,
        );
        assert_matches_replay(&run, &problem);
        died += run.deaths;
    }
    println!("{died} deaths");
    assert!(died > 300 || !runs_all_seeds(), "workers died {died} times");
}

#[test]
fn splitting_batches_across_workers_is_exact_without_rounding() {
    for optimizer in
        [Optimizer::Sgd(Sgd::default()), Optimizer::Momentum(Momentum { mu: 0.5, weight_decay: 0.0 })]
    {
        let one = Quadratic { workers: 1, batch: 32 };
        let base = Config { optimizer, schedule: constant_schedule(0.5), ..Config::new(0, SYNC, 1, 32 * 6) };
        let expected = oracle::sequential(&base.plan(&one), &one);
        assert!(expected.iter().any(|w| *w != 0.0));
        for (seed, shards) in seeds_and_shards(4) {
            for mode in [SYNC, ASYNC, ssp(Some(1))] {
                let what = format!("one worker in {mode}");
                let run = run_to_completion(&Config { seed, shards, mode, ..base.clone() }, &one);
                assert_bitwise_eq(&run.parameters, &expected, &what);
            }
            for workers in [2, 4, 8] {
                let many = Quadratic { workers, batch: 32 / workers };
                let run = run_to_completion(&Config { seed, shards, workers, ..base.clone() }, &many);
                assert_bitwise_eq(
                    &run.parameters,
                    &expected,
                    &format!("{workers} workers on {shards} shards"),
                );
            }
        }
    }
}

/// Confirms the premise of the test above, which holds only because the problem has no rounding error.
#[test]
fn dyadic_problem_has_no_rounding_error() {
    let problem = Quadratic { workers: 1, batch: 32 };
    let plan = Config { schedule: constant_schedule(0.5), ..Config::new(0, SYNC, 1, 32 * 6) }.plan(&problem);
    let found = oracle::sequential(&plan, &problem);
    let mut exact = vec![0.0_f64; found.len()];
    for step in 0..6 {
        let mut gradient = vec![0.0; found.len()];
        // At 0 the gradient is minus the mean target, which is a small multiple of 1/32.
        problem.gradient(WorkerId(0), Step(step), &vec![0.0; found.len()], &mut gradient);
        exact.iter_mut().zip(gradient).for_each(|(w, g)| *w -= 0.5 * (*w + f64::from(g)));
    }
    assert!(exact.iter().zip(&found).all(|(exact, found)| *exact == f64::from(*found)));
}
