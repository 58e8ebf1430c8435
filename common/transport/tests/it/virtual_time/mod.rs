//! Tests real quinn, TLS and framing over an in-memory network in virtual time. The same seed always produces
//! the same trace.

mod ci;
mod endpoints;
mod exchange;
mod network;
mod pacing;
mod slow_link;

use std::collections::BTreeMap;
use std::time::Duration;

use windlass_common::rng::{Rng, RngPurpose};

use self::endpoints::WORKERS;
use self::exchange::{PARAMETER_COUNT, PUSHES, RunTrace, gradient, run};
use self::network::{Conditions, DeliveryOutcome};

/// The default number of seeds, which is large enough that at least one run loses an acknowledgment.
const DEFAULT_SEED_COUNT: u64 = 20;

/// Returns the default seeds, or those that the environment variable `WINDLASS_TORTURE` specifies, such as
/// `50` or `7..8`.
fn seeds() -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("WINDLASS_TORTURE") else { return 0..DEFAULT_SEED_COUNT };
    let (first, end) = text.split_once("..").unwrap_or(("0", &text));
    first.parse().expect("it is a number")..end.parse().expect("it is a number")
}

/// Returns conditions with up to 4% each of loss, duplication and reordering, and three outages. For even
/// seeds, one outage exceeds the idle timeout of 10 s.
fn faulty_conditions(seed: u64) -> Conditions {
    let mut rng = Rng::new(seed, RngPurpose::Disturbance);
    let mut probability = || 0.01 + rng.unit() * 0.03;
    let (loss, duplication, reordering) = (probability(), probability(), probability());
    let long = if seed.is_multiple_of(2) { 13_000 } else { 800 };
    let mut at = 0;
    let cuts = [300, long, 500].map(|lasts| {
        let from = at + 50 + rng.below(100);
        at = from + lasts;
        (Duration::from_millis(from), Duration::from_millis(at))
    });
    Conditions {
        loss,
        duplication,
        reordering,
        reorder_delay: Duration::from_millis(4),
        delay: (Duration::from_millis(3), Duration::from_millis(6)),
        outages: cuts.to_vec(),
        bottleneck: None,
    }
}

/// Asserts that every push was settled exactly once, in its worker's order, and that the parameters are the
/// sum of the gradients.
fn check(trace: &RunTrace) {
    let mut next = BTreeMap::new();
    for &(worker, sequence) in &trace.settled {
        let expected = next.entry(worker).or_insert(0);
        assert_eq!(sequence, *expected, "worker {worker}");
        *expected += 1;
    }
    assert_eq!(next, (0..WORKERS).map(|worker| (worker, PUSHES)).collect());
    let mut sum = vec![0.0_f32; PARAMETER_COUNT];
    for gradient in (0..WORKERS).flat_map(|worker| (0..PUSHES).map(move |push| gradient(worker, push))) {
        sum.iter_mut().zip(gradient).for_each(|(sum, value)| *sum += value);
    }
    assert!(trace.parameters == sum, "the parameters must equal the sum of all gradients");
}

fn count(trace: &RunTrace, fate: DeliveryOutcome) -> usize {
    trace.sent.iter().filter(|sent| sent.outcome == fate).count()
}

#[test]
fn runs_are_deterministic_and_pushes_apply_exactly_once() {
    let mut earlier: Vec<RunTrace> = Vec::new();
    for seed in seeds() {
        let conditions = faulty_conditions(seed);
        let trace = run(seed, &conditions);
        check(&trace);
        for fate in [
            DeliveryOutcome::Lost,
            DeliveryOutcome::Duplicated,
            DeliveryOutcome::Delayed,
            DeliveryOutcome::LostInOutage,
        ] {
            assert!(count(&trace, fate) > 0, "seed {seed}: {fate:?}");
        }
        assert!(trace.reordered > 0, "seed {seed}");
        assert_eq!(trace.connections > u64::from(WORKERS), seed.is_multiple_of(2), "seed {seed}: {trace:?}");
        let again = run(seed, &conditions);
        let (first, second) = (trace.transcript(), again.transcript());
        let differing = first.0.iter().zip(second.0).find(|(a, b)| a != b);
        assert!(first.0 == second.0, "seed {seed}: {differing:?}");
        let differing = first.1.iter().zip(second.1).find(|(a, b)| a != b);
        assert!(first.1 == second.1, "seed {seed}: {differing:?}");
        assert!(
            earlier.iter().all(|other| other.transcript().0 != first.0),
            "seed {seed} produced the same trace as an earlier seed"
        );
        println!(
            "seed {seed}: {} events, {} datagrams, {} lost, {} overtaken, {} cut, {} connections, {} repeated, {:?}",
            trace.events.len(),
            trace.sent.len(),
            count(&trace, DeliveryOutcome::Lost),
            trace.reordered,
            count(&trace, DeliveryOutcome::LostInOutage),
            trace.connections,
            trace.repeated,
            trace.elapsed,
        );
        earlier.push(trace);
    }
    let repeated: u64 = earlier.iter().map(|trace| trace.repeated).sum();
    assert!(
        repeated > 0 || seeds().end - seeds().start < DEFAULT_SEED_COUNT,
        "at least one seed must lose an acknowledgment and resend its push"
    );
}

#[test]
fn fault_free_network_loses_nothing_and_has_expected_latency() {
    let trace = run(1, &Conditions::fault_free());
    check(&trace);
    assert_eq!(count(&trace, DeliveryOutcome::Delivered), trace.sent.len());
    assert_eq!((trace.reordered, trace.connections), (0, u64::from(WORKERS)));
    for meter in &trace.meters {
        assert_eq!((meter.packets_lost, meter.mtu), (0, 6_500), "{meter:?}");
        assert_eq!(meter.payload_sent, PUSHES * PARAMETER_COUNT as u64 * 4);
    }
    // Each push-pull takes a round trip of 10 ms at least.
    assert!(trace.elapsed >= Duration::from_millis(10) * PUSHES as u32, "{:?}", trace.elapsed);
    assert!(trace.elapsed < Duration::from_secs(5), "{:?}", trace.elapsed);
}
