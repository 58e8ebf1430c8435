//! Tests which pushes a ledger accepts, holds and evicts, across incarnations and checkpoints.

use windlass_common::ids::Version;

use super::*;

const W: WorkerId = WorkerId(3);

fn ledger() -> Ledger {
    let mut ledger = Ledger::new(OUTCOMES_MAX);
    ledger.set_members(MembershipVersion(1), &[Member { worker: W, incarnation: Incarnation(1) }], &[]);
    ledger
}

fn applied(n: u64) -> Outcome {
    Outcome::Applied { version: Version(n), staleness: 0 }
}

#[test]
fn only_next_sequence_is_accepted() {
    let mut ledger = ledger();
    assert_eq!(ledger.classify_push(W, Sequence(0)), Admission::New);
    let gap = Reject::SequenceGap { expected: Sequence(0), found: Sequence(1) };
    assert_eq!(ledger.classify_push(W, Sequence(1)), Admission::Rejected(gap));
    ledger.accept_push(W, Step(1));
    assert_eq!(ledger.classify_push(W, Sequence(0)), Admission::Held);
    assert_eq!(ledger.classify_push(W, Sequence(1)), Admission::New);
    ledger.settle(W, Sequence(0), applied(1), Step(1));
    assert_eq!(ledger.classify_push(W, Sequence(0)), Admission::Settled(applied(1)));
    assert_eq!(ledger.clock(W), Some(Step(1)));
}

#[test]
fn held_push_is_never_evicted() {
    let mut ledger = ledger();
    ledger.accept_push(W, Step(1));
    for n in 1..OUTCOMES_MAX as u64 {
        ledger.accept_push(W, Step(1));
        ledger.settle(W, Sequence(n), Outcome::Late { step: Step(1) }, Step(1));
    }
    let limit = OUTCOMES_MAX as u64;
    let refused = Admission::Rejected(Reject::TooManyHeld { worker: W, limit });
    assert_eq!(ledger.classify_push(W, Sequence(limit)), refused);
    ledger.settle(W, Sequence(0), applied(1), Step(1));
    assert_eq!(ledger.classify_push(W, Sequence(limit)), Admission::New);
}

#[test]
fn outcome_history_is_bounded() {
    let mut ledger = ledger();
    for n in 0..1000 {
        ledger.accept_push(W, Step(n + 1));
        ledger.settle(W, Sequence(n), applied(n + 1), Step(n + 1));
    }
    assert_eq!(ledger.entry(W).outcomes.len(), OUTCOMES_MAX);
    assert_eq!(ledger.classify_push(W, Sequence(999)), Admission::Settled(applied(1000)));
    let oldest = Sequence(1000 - OUTCOMES_MAX as u64);
    assert_eq!(ledger.classify_push(W, oldest), Admission::Settled(applied(oldest.0 + 1)));
    let forgotten = Reject::OutcomeExpired { found: Sequence(5), oldest };
    assert_eq!(ledger.classify_push(W, Sequence(5)), Admission::Rejected(forgotten));
}

#[test]
#[should_panic(expected = "settled twice")]
fn a_push_takes_effect_once() {
    let mut ledger = ledger();
    ledger.accept_push(W, Step(1));
    ledger.settle(W, Sequence(0), applied(1), Step(1));
    ledger.settle(W, Sequence(0), applied(2), Step(1));
}

#[test]
fn checkpoint_omits_trailing_held_pushes() {
    let mut ledger = ledger();
    let settled = |ledger: &mut Ledger, n| {
        ledger.accept_push(W, Step(1));
        ledger.settle(W, Sequence(n), applied(n + 1), Step(1));
    };
    settled(&mut ledger, 0);
    let rows = ledger.rows(|_| Some(Step(1)));
    assert_eq!(rows[0].sequence, Sequence(1));
    for _ in 0..2 {
        ledger.accept_push(W, Step(1));
        assert_eq!(ledger.rows(|_| Some(Step(1))), rows);
    }
    settled(&mut ledger, 3);
    let row = ledger.rows(|_| None).remove(0);
    assert_eq!(row.sequence, Sequence(4));
    assert_eq!(row.outcomes, [applied(1), Outcome::Void, Outcome::Void, applied(4)]);
}

#[test]
fn new_incarnation_fences_previous_one() {
    let mut ledger = ledger();
    ledger.accept_push(W, Step(1));
    let changed =
        ledger.set_members(MembershipVersion(2), &[Member { worker: W, incarnation: Incarnation(2) }], &[]);
    assert_eq!(changed[0].worker, W);
    assert_eq!(ledger.next_push(W), Some(ResumePoint { sequence: Sequence(1), step: Step(1) }));
    assert!(ledger.check_incarnation(W, Incarnation(2)).is_ok());
    let stale = Reject::StaleIncarnation { worker: W, found: Incarnation(1), current: Incarnation(2) };
    assert_eq!(ledger.check_incarnation(W, Incarnation(1)), Err(stale));
    assert!(matches!(ledger.check_incarnation(W, Incarnation(3)), Err(Reject::NotAdmitted { .. })));
}

#[test]
fn departed_worker_is_remembered_but_not_awaited() {
    let mut ledger = ledger();
    let other = Member { worker: WorkerId(4), incarnation: Incarnation(1) };
    ledger.set_members(
        MembershipVersion(2),
        &[Member { worker: W, incarnation: Incarnation(1) }, other],
        &[],
    );
    ledger.accept_push(other.worker, Step(1));
    ledger.settle(other.worker, Sequence(0), applied(1), Step(1));
    assert_eq!(ledger.slowest(), Some((W, Step(0))));
    assert!(ledger.set_members(MembershipVersion(3), &[other], &[]).is_empty());
    assert_eq!(ledger.slowest(), Some((other.worker, Step(1))));
    assert_eq!(ledger.members().collect::<Vec<_>>(), [other.worker]);
    assert_eq!(
        ledger.check_incarnation(W, Incarnation(1)),
        Err(Reject::NotAdmitted { worker: W, membership: MembershipVersion(3) })
    );
    assert!(ledger.set_members(MembershipVersion(4), &[], &[]).is_empty());
    let back = Member { worker: other.worker, incarnation: Incarnation(2) };
    assert_eq!(ledger.set_members(MembershipVersion(5), &[back], &[]), [back]);
    assert_eq!(ledger.next_push(back.worker).map(|next| next.sequence), Some(Sequence(1)));
}

#[test]
fn missing_pushes_of_settled_worker_are_void() {
    let mut ledger = ledger();
    let next = ResumePoint { sequence: Sequence(1), step: Step(1) };
    assert_eq!(ledger.void_up_to(W, next), [ResumePoint::default()]);
    assert_eq!(ledger.classify_push(W, Sequence(0)), Admission::Settled(Outcome::Void));
    assert_eq!(ledger.clock(W), Some(Step(1)));
    assert_eq!(ledger.void_up_to(W, next), []);
}
