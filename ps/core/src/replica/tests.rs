//! Tests when a replication gate delays and releases effects.

use std::collections::VecDeque;

use windlass_common::rng::{Rng, RngPurpose};

use super::*;

#[test]
fn effects_wait_until_preceding_log_entries_are_confirmed() {
    let report = |step| Effect::Report(Report::CheckpointTaken { checkpoint: step });
    let number = |released: &DeferredOutput| match released {
        DeferredOutput::Effect(Effect::Report(Report::CheckpointTaken { checkpoint })) => *checkpoint,
        other => panic!("{other:?}"),
    };
    for seed in 0..50 {
        let mut rng = Rng::new(seed, RngPurpose::Simulation(10));
        let mut gate = ReplicationGate::default();
        let is_let_through = |passed: GateDecision| matches!(passed, GateDecision::Proceed(_));
        assert!(is_let_through(gate.submit(report(0), |_| true)), "an open gate delays no effects");
        gate.next_entry_number();
        assert!(is_let_through(gate.submit(report(0), |_| true)));
        gate.close();
        let (mut last, mut confirmed, mut waiting, mut released_count) = (1, 0, VecDeque::new(), 0);
        for effect in 1..200 {
            match rng.below(3) {
                0 => {
                    last = gate.next_entry_number();
                }
                1 => {
                    confirmed = rng.below(last + 2).max(confirmed).min(last);
                    let mut out = Vec::new();
                    gate.confirm(confirmed, &mut out);
                    for released in &out {
                        let (needed, expected) = waiting.pop_front().unwrap();
                        assert_eq!(number(released), expected, "effects are released in order");
                        assert!(
                            needed <= confirmed,
                            "effect {expected} needs entry {needed}, but the last confirmed entry is {confirmed}"
                        );
                        released_count += 1;
                    }
                    assert!(
                        waiting.front().is_none_or(|(needed, _)| *needed > confirmed),
                        "confirmed effects are released immediately"
                    );
                }
                _ => match gate.submit(report(effect), |_| true) {
                    GateDecision::Proceed(_) => {
                        assert!(
                            confirmed >= last,
                            "an effect proceeds only if all sent entries are confirmed"
                        )
                    }
                    GateDecision::Defer => waiting.push_back((last, effect)),
                    GateDecision::SendAllButTail(..) => panic!("only parameter replies are sent early"),
                },
            }
            assert_eq!(gate.deferred_count(), waiting.len());
        }
        assert!(released_count > 10, "seed {seed}: {released_count}");
    }
}
