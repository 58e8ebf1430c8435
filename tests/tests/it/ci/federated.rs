//! Tests that equivalent federated runs are bitwise identical, and that rounds and buffers count pushes
//! correctly.

use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::optimizer::{FedAdam, FedYogi, Momentum, Optimizer, Sgd};
use windlass_common::plan::{ClientWeighting, Fedavg, Hosting, Mode, StaleGradientPolicy, StalenessScaling};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Outcome, StopReason};
use windlass_tests::audit::{
    assert_bitwise_eq, assert_cohorts_match_log, assert_each_push_counts_once, assert_matches_replay, bits,
};
use windlass_tests::cluster::{
    Config, LinkSpeeds, Run, WorkerFault, constant_schedule, fedavg, local_work, run,
};
use windlass_tests::oracle::{self, SummationOrder, WeightingVariant};
use windlass_tests::problem::{ClientOptima, ClientOptimum, MlpProblem, Problem, Quadratic};
use windlass_tests::seeds::{runs_all_seeds, seeds};

const SHARDS: [u32; 3] = [1, 2, 5];
const HOSTINGS: [Hosting; 2] = [Hosting::Fixed, Hosting::Balanced];

/// Simulates a run, and asserts that it completes and that each push counts once.
fn run_to_completion(config: &Config, problem: &dyn Problem) -> Run {
    let run = run(config, problem);
    assert_eq!(run.stop, StopReason::Completed, "{config:?}");
    assert_each_push_counts_once(&run);
    run
}

fn seeds_and_shards(count: u64) -> impl Iterator<Item = (u64, u32)> {
    seeds(count).flat_map(|seed| SHARDS.map(|shards| (seed, shards)))
}

fn pace(seed: u64) -> LinkSpeeds {
    if seed.is_multiple_of(2) { LinkSpeeds::Uniform } else { LinkSpeeds::Skewed }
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

fn optimizers() -> [(Optimizer, f64); 5] {
    [
        (Optimizer::Sgd(Sgd::default()), 1.0),
        (Optimizer::Momentum(Momentum::default()), 0.5),
        (Optimizer::Nesterov(Momentum { mu: 0.8, weight_decay: 0.0 }), 0.5),
        (Optimizer::FedAdam(FedAdam::default()), 0.03),
        (Optimizer::FedYogi(FedYogi::default()), 0.03),
    ]
}

#[test]
fn fedavg_matches_single_process_oracle() {
    let problem = MlpProblem::with_uneven_batches(11, 8, 3);
    for (optimizer, rate) in optimizers() {
        let rounds = fedavg(20, 4, 0.1);
        let base = Config {
            optimizer,
            schedule: constant_schedule(rate),
            ..Config::federated(0, rounds.clone(), 1, 11)
        };
        let plan = base.plan(&problem);
        let expected =
            oracle::federated(&plan, &problem, SummationOrder::Ascending, WeightingVariant::AsPlanned);
        for (workers, hosting) in [1, 2, 4].into_iter().flat_map(|w| HOSTINGS.map(|h| (w, h))) {
            let mode = Mode::Fedavg(Fedavg { hosting, ..rounds.clone() });
            for (seed, shards) in seeds_and_shards(2) {
                let (mode, link_speeds) = (mode.clone(), pace(seed));
                let run = run_to_completion(
                    &Config { seed, shards, workers, mode, link_speeds, ..base.clone() },
                    &problem,
                );
                let what = format!("{optimizer} with {workers} workers, {hosting:?}, on {shards} shards");
                assert_bitwise_eq(&run.parameters, &expected, &what);
                assert_eq!(assert_cohorts_match_log(&run), (0, 0));
                assert_eq!(run.applied_count(ShardId(0)), 20 * 4);
            }
        }
    }
}

#[test]
fn uniform_weights_differ_from_example_weights() {
    let problem = MlpProblem::with_uneven_batches(11, 8, 3);
    let rounds = Fedavg { weights: ClientWeighting::Uniform, ..fedavg(6, 4, 0.1) };
    for (seed, shards) in seeds_and_shards(2) {
        let config = Config { shards, ..Config::federated(seed, rounds.clone(), 2, 11) };
        let run = run_to_completion(&config, &problem);
        let expected =
            oracle::federated(&run.plan, &problem, SummationOrder::Ascending, WeightingVariant::AsPlanned);
        assert_bitwise_eq(&run.parameters, &expected, "uniform weights");
        let by_examples = oracle::federated(
            &run.plan,
            &problem,
            SummationOrder::Ascending,
            WeightingVariant::OppositeScheme,
        );
        assert_ne!(bits(&run.parameters), bits(&by_examples));
        assert_matches_replay(&run, &problem);
    }
}

/// Confirms that the comparisons above would detect a wrong summation order or wrong weights.
#[test]
fn wrong_order_or_weights_change_the_oracle_result() {
    let problem = MlpProblem::with_uneven_batches(11, 8, 3);
    let plan = Config::federated(0, fedavg(20, 4, 0.1), 1, 11).plan(&problem);
    let right = oracle::federated(&plan, &problem, SummationOrder::Ascending, WeightingVariant::AsPlanned);
    for (order, weigh) in [
        (SummationOrder::Descending, WeightingVariant::AsPlanned),
        (SummationOrder::Ascending, WeightingVariant::Swapped),
        (SummationOrder::Ascending, WeightingVariant::OppositeScheme),
    ] {
        let wrong = oracle::federated(&plan, &problem, order, weigh);
        assert_ne!(bits(&right), bits(&wrong), "{order:?}, {weigh:?}");
        assert!(wrong.iter().all(|w| w.is_finite()));
    }
}

#[test]
fn worker_crashes_do_not_change_fedavg_result() {
    let problem = MlpProblem::with_uneven_batches(12, 4, 3);
    let mut died = 0;
    for hosting in HOSTINGS {
        let rounds = Fedavg { hosting, ..fedavg(8, 5, 0.1) };
        let optimizer = Optimizer::FedAdam(FedAdam::default());
        let base =
            Config { optimizer, schedule: constant_schedule(0.03), ..Config::federated(0, rounds, 3, 9) };
        let plan = base.plan(&problem);
        let expected =
            oracle::federated(&plan, &problem, SummationOrder::Ascending, WeightingVariant::AsPlanned);
        for (seed, shards) in seeds_and_shards(60) {
            let kills = random_kills(seed, 3, 150 + 100 * u64::from(shards));
            let config = Config { seed, shards, kills, link_speeds: pace(seed), ..base.clone() };
            let run = run_to_completion(&config, &problem);
            died += run.deaths;
            assert_bitwise_eq(&run.parameters, &expected, &format!("{hosting:?} on {shards} shards"));
            assert_eq!(assert_cohorts_match_log(&run), (0, 0));
        }
    }
    println!("{died} deaths");
    assert!(died > 300 || !runs_all_seeds(), "workers died {died} times");
}

#[test]
fn disconnects_do_not_change_fedavg_result() {
    let problem = MlpProblem::with_uneven_batches(12, 4, 3);
    let mut lost = 0;
    let base = Config::federated(0, fedavg(8, 5, 0.1), 3, 9);
    let plan = base.plan(&problem);
    let expected = oracle::federated(&plan, &problem, SummationOrder::Ascending, WeightingVariant::AsPlanned);
    for (seed, shards) in seeds_and_shards(60) {
        let disconnects = random_kills(seed, 3, 150 + 100 * u64::from(shards));
        let kills = if seed.is_multiple_of(3) { random_kills(seed + 1, 3, 400) } else { Vec::new() };
        let config = Config { seed, shards, disconnects, kills, link_speeds: pace(seed), ..base.clone() };
        let run = run_to_completion(&config, &problem);
        lost += run.connection_losses;
        assert_bitwise_eq(&run.parameters, &expected, &format!("{shards} shards"));
        assert_eq!(assert_cohorts_match_log(&run), (0, 0));
    }
    println!("{lost} workers cut off");
    assert!(lost > 150 || !runs_all_seeds(), "workers were cut off {lost} times");
}

#[test]
fn every_mode_survives_disconnects() {
    let problem = MlpProblem::with_uneven_batches(17, 4, 2);
    let none = StalenessScaling::None;
    let mut lost = 0;
    for (seed, shards) in seeds_and_shards(15) {
        let [kept, late, fedbuff] = buffered_modes(1 + seed as u32 % 3, StalenessScaling::Inverse);
        let rounds = Fedavg { asked: 4, quorum: 1, deadline_ms: Some(150), ..fedavg(8, 3, 0.1) };
        for mode in [
            Mode::Sync { backup: 0 },
            Mode::Sync { backup: 1 },
            Mode::Async { scaling: none, compensation: None, in_flight: 1 },
            Mode::Ssp { staleness: Some(1), scaling: none, compensation: None, in_flight: 1 },
            Mode::Fedasync { scaling: none, local: local_work(0.1) },
            Mode::Fedavg(rounds),
            kept,
            late,
            fedbuff,
        ] {
            let disconnects = random_kills(seed, 3, 100 * u64::from(shards) + 50);
            let config = Config { disconnects, shards, clients: Some(5), ..Config::new(seed, mode, 3, 150) };
            let run = run_to_completion(&config, &problem);
            assert_matches_replay(&run, &problem);
            lost += run.connection_losses;
        }
    }
    println!("{lost} workers cut off");
    assert!(lost > 350 || !runs_all_seeds(), "workers were cut off {lost} times");
}

#[test]
fn pushes_that_miss_their_round_are_not_applied() {
    let problem = MlpProblem::with_uneven_batches(13, 4, 3);
    let (mut died, mut late, mut void, mut empty, mut small) = (0, 0, 0, 0, 0);
    for (seed, shards) in seeds_and_shards(100) {
        let mut rng = Rng::new(seed, RngPurpose::Partition);
        let (workers, cohort) = (1 + rng.below(4) as u32, 2 + rng.below(3) as u32);
        let rounds = Fedavg {
            asked: cohort + rng.below(3) as u32,
            quorum: 1 + rng.below(u64::from(cohort)) as u32,
            deadline_ms: Some(30 + rng.below(150 * u64::from(shards))),
            hosting: HOSTINGS[rng.below(2) as usize],
            ..fedavg(10, cohort, 0.1)
        };
        let kills = random_kills(seed, workers, 400);
        let dropout = [0.0, 0.2, 0.6][rng.below(3) as usize];
        let config = Config { shards, kills, dropout, ..Config::federated(seed, rounds, workers, 9) };
        let run = run_to_completion(&config, &problem);
        let (abandoned, quorate) = assert_cohorts_match_log(&run);
        assert_matches_replay(&run, &problem);
        (empty, small, died) = (empty + abandoned, small + quorate, died + run.deaths);
        let count = |is: fn(&Outcome) -> bool| {
            run.histories.iter().flat_map(|h| h.records()).filter(|r| is(&r.outcome)).count()
        };
        late += count(|o| matches!(o, Outcome::Late { .. }));
        void += count(|o| matches!(o, Outcome::Void));
    }
    println!(
        "{died} deaths, {empty} rounds abandoned, {small} with a quorum, {late} pushes late, {void} void"
    );
    let enough = died > 300 && empty > 100 && small > 100 && late > 300 && void > 20;
    assert!(enough || !runs_all_seeds(), "{died} {empty} {small} {late} {void}");
}

#[test]
fn rounds_without_a_deadline_still_close() {
    let problem = MlpProblem::with_uneven_batches(13, 2, 3);
    for (seed, shards) in seeds_and_shards(100) {
        let mut rng = Rng::new(seed, RngPurpose::Partition);
        let workers = 1 + rng.below(4) as u32;
        let cohort = 1 + rng.below(4) as u32;
        let rounds = Fedavg {
            asked: cohort + rng.below(3) as u32,
            quorum: 1 + rng.below(u64::from(cohort)) as u32,
            hosting: HOSTINGS[rng.below(2) as usize],
            ..fedavg(6, cohort, 0.1)
        };
        let kills = random_kills(seed, workers, 300);
        let dropout = [0.0, 0.3][rng.below(2) as usize];
        let config = Config { shards, kills, dropout, ..Config::federated(seed, rounds, workers, 8) };
        let run = run_to_completion(&config, &problem);
        assert_cohorts_match_log(&run);
        assert_matches_replay(&run, &problem);
    }
}

#[test]
fn one_local_step_of_all_clients_is_a_synchronous_step() {
    for clients in [2, 4, 8] {
        let problem = Quadratic { workers: clients, batch: 32 / clients };
        let sync = Mode::Sync { backup: 0 };
        let steps = Config { schedule: constant_schedule(0.5), ..Config::new(0, sync, clients, 32 * 6) };
        let expected = oracle::synchronous(
            &steps.plan(&problem),
            &problem,
            &(0..clients).map(WorkerId).collect::<Vec<_>>(),
        );
        assert!(expected.iter().any(|w| *w != 0.0));
        for (seed, shards) in seeds_and_shards(2) {
            let run = run_to_completion(
                &Config { seed, shards, link_speeds: pace(seed), ..steps.clone() },
                &problem,
            );
            assert_bitwise_eq(&run.parameters, &expected, "sync");
            for (workers, hosting) in [1, 2, clients].into_iter().flat_map(|w| HOSTINGS.map(|h| (w, h))) {
                let rounds = Fedavg { hosting, ..fedavg(6, clients, 0.5) };
                let config = Config { shards, ..Config::federated(seed, rounds, workers, clients) };
                let run = run_to_completion(&config, &problem);
                let what = format!("{clients} clients on {workers} workers and {shards} shards");
                assert_bitwise_eq(&run.parameters, &expected, &what);
            }
        }
    }
}

/// The modes that buffer pushes: softsync and batchsync for gradients, and fedbuff for client updates.
fn buffered_modes(size: u32, scaling: StalenessScaling) -> [Mode; 3] {
    [
        Mode::Softsync { buffer: size, scaling, stale: StaleGradientPolicy::Kept },
        Mode::Softsync { buffer: size, scaling, stale: StaleGradientPolicy::Late },
        Mode::Fedbuff { buffer: size, scaling, local: local_work(0.1) },
    ]
}

fn scalings() -> [StalenessScaling; 4] {
    [
        StalenessScaling::None,
        StalenessScaling::Inverse,
        StalenessScaling::Polynomial { exponent: 0.5 },
        StalenessScaling::Hinge { a: 2.0, b: 1.0 },
    ]
}

#[test]
fn buffered_modes_match_replay() {
    let problem = MlpProblem::with_uneven_batches(14, 5, 2);
    let (mut late, mut stale) = (0, 0);
    for scaling in scalings() {
        for size in [1, 2, 4, 7] {
            for mode in buffered_modes(size, scaling) {
                for (seed, shards) in seeds_and_shards(1) {
                    let optimizer = Optimizer::Momentum(Momentum::default());
                    let config = Config {
                        shards,
                        optimizer,
                        clients: Some(9),
                        schedule: constant_schedule(0.3),
                        ..Config::new(seed, mode.clone(), 4, 400)
                    };
                    let run = run_to_completion(&config, &problem);
                    assert_cohorts_match_log(&run);
                    assert_matches_replay(&run, &problem);
                    for r in run.histories[0].records() {
                        let kept =
                            !matches!(run.plan.mode, Mode::Softsync { stale: StaleGradientPolicy::Late, .. });
                        match r.outcome {
                            Outcome::Applied { staleness: 0, .. } | Outcome::Void => {}
                            Outcome::Applied { .. } if kept => stale += 1,
                            Outcome::Applied { .. } => panic!("{r:?} is stale but was applied"),
                            Outcome::Late { .. } => late += 1,
                            Outcome::Rejected => panic!("{r:?} is valid and was rejected"),
                        }
                    }
                }
            }
        }
    }
    println!("{late} pushes late, {stale} stale");
    assert!((late > 100 && stale > 100) || !runs_all_seeds(), "{late} {stale}");
}

#[test]
fn buffered_modes_with_crashes_match_replay() {
    let problem = MlpProblem::with_uneven_batches(15, 4, 2);
    let (mut died, mut void) = (0, 0);
    for (seed, shards) in seeds_and_shards(32) {
        let mut rng = Rng::new(seed, RngPurpose::Delivery);
        let workers = 1 + rng.below(4) as u32;
        for mode in buffered_modes(1 + rng.below(5) as u32, StalenessScaling::Polynomial { exponent: 0.5 }) {
            let kills = random_kills(seed, workers, 60 * u64::from(shards) + 100);
            let config = Config { kills, shards, clients: Some(7), ..Config::new(seed, mode, workers, 200) };
            let run = run_to_completion(&config, &problem);
            assert_cohorts_match_log(&run);
            assert_matches_replay(&run, &problem);
            died += run.deaths;
            void += run.histories[0].records().filter(|r| r.outcome == Outcome::Void).count();
        }
    }
    println!("{died} deaths, {void} pushes void");
    assert!((died > 120 && void > 12) || !runs_all_seeds(), "{died} {void}");
}

#[test]
fn fedasync_matches_replay() {
    let problem = MlpProblem::with_uneven_batches(16, 4, 2);
    let (mut died, mut partial) = (0, 0);
    for (seed, shards) in seeds_and_shards(80) {
        let scaling = scalings()[seed as usize % 4];
        let mode = Mode::Fedasync { scaling, local: local_work(0.1) };
        let kills = if seed.is_multiple_of(3) {
            Vec::new()
        } else {
            random_kills(seed, 4, 60 * u64::from(shards) + 100)
        };
        let schedule = constant_schedule(0.6);
        let config = Config { kills, shards, schedule, clients: Some(9), ..Config::new(seed, mode, 4, 300) };
        let run = run_to_completion(&config, &problem);
        assert_matches_replay(&run, &problem);
        died += run.deaths;
        partial += run.partial_pushes.iter().sum::<u64>();
    }
    println!("{died} deaths, {partial} pushes void somewhere");
    assert!((died > 50 && partial > 5) || !runs_all_seeds(), "{died} {partial}");
}

#[test]
fn single_worker_matches_sequential_sgd() {
    let problem = Quadratic { workers: 1, batch: 32 };
    let none = StalenessScaling::None;
    let gradients = Config {
        schedule: constant_schedule(0.5),
        ..Config::new(0, Mode::Async { scaling: none, compensation: None, in_flight: 1 }, 1, 32 * 6)
    };
    let expected = oracle::sequential(&gradients.plan(&problem), &problem);
    let with = |mode, rate| Config { mode, schedule: constant_schedule(rate), ..gradients.clone() };
    for (seed, shards) in seeds_and_shards(4) {
        for config in [
            gradients.clone(),
            with(Mode::Softsync { buffer: 1, scaling: none, stale: StaleGradientPolicy::Kept }, 0.5),
            with(Mode::Fedbuff { buffer: 1, scaling: none, local: local_work(0.5) }, 1.0),
            with(Mode::Fedasync { scaling: none, local: local_work(0.5) }, 1.0),
        ] {
            let run =
                run_to_completion(&Config { seed, shards, link_speeds: pace(seed), ..config }, &problem);
            assert_bitwise_eq(&run.parameters, &expected, &format!("{} on {shards} shards", run.plan.mode));
        }
    }
}

#[test]
fn fedavg_converges_to_its_fixed_point() {
    let point = |optimum, examples, steps| ClientOptimum { optimum, examples, steps };
    let two = ClientOptima(vec![point(0.0, 10, 1), point(1.0, 10, 10)]);
    assert!((two.fixed_point(0.1) - 0.8669).abs() < 5e-5, "{}", two.fixed_point(0.1));
    let three = ClientOptima(vec![point(-1.0, 10, 3), point(0.5, 25, 1), point(2.0, 5, 7)]);
    for problem in [two, three] {
        let clients = problem.0.len() as u32;
        let expected = problem.fixed_point(0.1);
        for (seed, shards) in seeds(3).zip([1, 2, 2]) {
            let rounds = fedavg(150, clients, 0.1);
            let config = Config { shards, ..Config::federated(seed, rounds, 2, clients) };
            for value in run_to_completion(&config, &problem).parameters {
                assert!((f64::from(value) - expected).abs() < 1e-6, "{value} is not {expected}");
            }
        }
    }
}
