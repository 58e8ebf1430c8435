//! Checks the clock against closed forms, with a server that only decides when to answer.

use windlass_common::plan::{Heterogeneity, LinkLatency, LinkRate, Mode, Simulation, StepTime};

use super::*;
use crate::fixtures;

const STEP_US: u64 = 30_000;
/// A payload that takes 10 ms on a link of `RATE`.
const BYTES: u64 = 116_250;
const RATE: LinkRate = LinkRate(100_000_000);

fn cluster(workers: u32, servers: u32, is_sync: bool) -> Plan {
    let asynchronous = Mode::Async { scaling: Default::default(), compensation: None, in_flight: 1 };
    let mut plan = fixtures::plan(if is_sync { Mode::Sync { backup: 0 } } else { asynchronous }, 1, workers);
    plan.heterogeneity = Heterogeneity {
        step_time: Some(StepTime::Const { mean_us: STEP_US }),
        link_rate: Some(RATE),
        simulation: Some(Simulation { servers, shards_per_server: 1 }),
        ..Heterogeneity::default()
    };
    plan
}

fn request(number: u32, steps: u32, timing: RequestTiming, kind: RequestKind, bytes: u64) -> Request {
    Request { stamp: Stamp { number, steps, timing }, kind, bytes, is_news: false }
}

/// Has every worker make one request after each of its steps. In sync, the last arrival answers all of them.
fn train(plan: &Plan, steps: u32, timing: RequestTiming, kind: RequestKind) -> Clock<()> {
    let (mut clock, mut waiting) = (Clock::new(plan), Vec::new());
    for worker in plan.cluster.worker_ids() {
        (0..steps).for_each(|step| clock.submit(worker, request(step, step + 1, timing, kind, BYTES), ()));
        clock.workers[worker.index()].is_closed = true;
    }
    let cohort = if let Mode::Sync { .. } = plan.mode { plan.cluster.workers } else { 1 };
    while let Some((id, ())) = clock.release() {
        waiting.push(id);
        if waiting.len() == cohort as usize {
            waiting.drain(..).for_each(|id| clock.answer(id, BYTES));
        }
    }
    assert!(clock.flights.is_empty(), "the clock has stalled");
    clock
}

#[track_caller]
fn assert_step_ms(plan: &Plan, timing: RequestTiming, kind: RequestKind, expected: f64) {
    let found = train(plan, 200, timing, kind).now() as f64 / 200e3;
    assert!((found / expected - 1.0).abs() < 0.005, "a step takes {found} ms, not {expected}");
}

#[test]
fn a_step_of_sync_takes_the_harmonic_number_times_the_mean() {
    for workers in [1, 2, 8] {
        let mut plan = cluster(workers, 1, true);
        plan.heterogeneity.link_rate = None;
        plan.heterogeneity.step_time = Some(StepTime::Exp { mean_us: STEP_US });
        let harmonic: f64 = (1..=workers).map(|k| 1.0 / f64::from(k)).sum();
        let found = train(&plan, 4000, RequestTiming::Blocking, RequestKind::PushPull).now() as f64 / 4000.0;
        assert!(
            (found / (harmonic * STEP_US as f64) - 1.0).abs() < 0.04,
            "{workers} workers take {found} us"
        );
    }
}

#[test]
fn each_link_carries_the_other_nodes_parts_in_both_phases() {
    for workers in [1, 2, 4] {
        let exchange_ms = 2.0 * 10.0 * f64::from(workers - 1) / f64::from(workers);
        for kind in [RequestKind::PushPull, RequestKind::Call] {
            assert_step_ms(
                &cluster(workers, workers, true),
                RequestTiming::Blocking,
                kind,
                30.0 + exchange_ms,
            );
        }
    }
}

#[test]
fn the_link_of_a_single_server_is_the_bottleneck() {
    let mut plan = cluster(4, 1, true);
    assert_step_ms(&plan, RequestTiming::Blocking, RequestKind::PushPull, 30.0 + 2.0 * 30.0);
    assert_step_ms(&plan, RequestTiming::Blocking, RequestKind::Call, 30.0 + 30.0);
    plan.heterogeneity.server_link_rate = Some(LinkRate(2 * RATE.0));
    assert_step_ms(&plan, RequestTiming::Blocking, RequestKind::PushPull, 30.0 + 2.0 * 20.0);
    // With eight buckets, an exchange takes 9/8 of one direction.
    plan.heterogeneity.simulation = Some(Simulation { servers: 1, shards_per_server: 8 });
    assert_step_ms(&plan, RequestTiming::Blocking, RequestKind::PushPull, 30.0 + 22.5);
}

#[test]
fn an_exchange_takes_one_round_trip_unless_there_is_one_worker() {
    for (workers, expected) in [(1, 30.0), (2, 48.0)] {
        let mut plan = cluster(workers, 1, true);
        (plan.heterogeneity.link_rate, plan.heterogeneity.link_latency) = (None, Some(LinkLatency(18_000)));
        assert_step_ms(&plan, RequestTiming::Blocking, RequestKind::PushPull, expected);
        // The last gradient exists only at the end of the step.
        assert_step_ms(&plan, RequestTiming::Streamed, RequestKind::Call, expected);
    }
}

#[test]
fn overlap_hides_as_much_of_an_exchange_as_fits_into_the_backward_pass() {
    assert_step_ms(&cluster(4, 4, true), RequestTiming::Streamed, RequestKind::Call, 30.0);
    assert_step_ms(&cluster(4, 1, true), RequestTiming::Streamed, RequestKind::Call, 10.0 + 30.0);
    // A single bucket is complete only at the end of the pass.
    assert_step_ms(&cluster(4, 4, true), RequestTiming::InBackward, RequestKind::Call, 30.0 + 15.0);
}

#[test]
fn overlap_does_not_hide_a_straggler() {
    let mut plan = cluster(4, 4, true);
    plan.heterogeneity.slow_workers = 1;
    assert_step_ms(&plan, RequestTiming::Streamed, RequestKind::Call, 120.0);
    let clock = train(&plan, 100, RequestTiming::Streamed, RequestKind::Call);
    let idle = |worker| 1.0 - clock.report(worker).compute_us as f64 / clock.report(worker).active_us as f64;
    assert_eq!([0, 3].map(WorkerId).map(idle), [0.75, 0.0]);
    plan.heterogeneity.link_rate = None;
    let fast = train(&plan, 100, RequestTiming::Streamed, RequestKind::Call).report(WorkerId(0));
    assert_eq!(fast.held_us, fast.exchange_us, "without links, all waiting is for other workers");
}

#[test]
fn a_background_push_takes_the_longer_of_a_step_and_an_exchange() {
    assert_step_ms(
        &cluster(4, 4, false),
        RequestTiming::Background,
        RequestKind::PushPull,
        30.0 + 15.0 / 200.0,
    );
    assert_step_ms(
        &cluster(4, 1, true),
        RequestTiming::Background,
        RequestKind::PushPull,
        60.0 + 30.0 / 200.0,
    );
}

#[test]
fn a_poll_is_repeated_after_news_or_a_stall_only() {
    let mut clock = Clock::new(&cluster(2, 2, false));
    let ask = |number, steps, timing| Request {
        is_news: true,
        ..request(number, steps, timing, RequestKind::Query, 0)
    };
    clock.submit(WorkerId(0), ask(0, 0, RequestTiming::Blocking), "first");
    (1..3).for_each(|number| clock.submit(WorkerId(0), ask(number, 0, RequestTiming::Poll), "again"));
    clock.submit(WorkerId(1), ask(0, 2, RequestTiming::Blocking), "news");
    clock.submit(WorkerId(1), request(1, 2, RequestTiming::Blocking, RequestKind::Query, 0), "unanswered");
    let mut released = Vec::new();
    for _ in 0..2 {
        while let Some((id, name)) = clock.release() {
            released.push((name, clock.now() / STEP_US));
            if name != "unanswered" {
                clock.answer(id, 0);
            }
        }
        released.push(("stall", 0));
        clock.repeat_polls_if_stalled();
    }
    let expected = [("first", 0), ("news", 2), ("again", 2), ("unanswered", 2), ("stall", 0), ("again", 2)];
    assert_eq!(released[..6], expected);
}

#[test]
fn calls_that_two_workers_start_in_opposite_orders_are_all_released() {
    let mut clock = Clock::new(&cluster(2, 2, true));
    for (worker, number) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        clock.submit(WorkerId(worker), request(number, 0, RequestTiming::Blocking, RequestKind::Call, 4), ());
    }
    assert_eq!(std::iter::from_fn(|| clock.release()).count(), 4);
}

#[test]
fn an_exit_follows_its_workers_notices_unless_it_cuts_a_request_short() {
    let mut clock = Clock::new(&cluster(2, 2, true));
    clock.submit(WorkerId(0), request(0, 1, RequestTiming::Blocking, RequestKind::Notice, 0), "leaves");
    clock.submit(WorkerId(1), request(0, 2, RequestTiming::Blocking, RequestKind::PushPull, 0), "pushes");
    assert_eq!(clock.close(WorkerId(0), "exits"), Ok(()));
    assert_eq!(clock.close(WorkerId(1), "dies"), Err("dies"));
    let released = Vec::from_iter(std::iter::from_fn(|| clock.release()).map(|(_, name)| name));
    assert_eq!(released[..2], ["leaves", "exits"]);
}

#[test]
fn the_time_at_another_bandwidth_is_that_of_a_run_there() {
    for is_sync in [true, false] {
        let mut plan = cluster(4, 4, is_sync);
        plan.heterogeneity.step_time = Some(StepTime::Exp { mean_us: STEP_US });
        let run = |plan: &Plan| train(plan, 400, RequestTiming::Blocking, RequestKind::PushPull);
        let clock = run(&plan);
        let factors = clock.time_factors(&plan);
        assert_eq!(factors.len(), 10);
        for (rate, factor) in factors {
            plan.heterogeneity.link_rate = Some(LinkRate(rate));
            let error = factor * clock.now() as f64 / run(&plan).now() as f64 - 1.0;
            assert!(error.abs() < 0.08, "the estimate for {rate} bit/s is off by {error}");
        }
        plan.heterogeneity.slow_workers = 1;
        assert!(clock.time_factors(&plan).is_empty());
    }
}
