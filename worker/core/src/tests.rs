//! Tests of the order of pulls and pushes.

mod ahead;

use super::*;

/// What is asked for, beside what the encoder is told.
fn handle(worker: &mut Worker, event: Event) -> Vec<Effect> {
    let mut out = Vec::new();
    worker.handle(event, &mut out);
    out.retain(|effect| !matches!(effect, Effect::Feedback(_)));
    out
}

/// What the encoder is told.
fn told(worker: &mut Worker, event: Event) -> Vec<Feedback> {
    let mut out = Vec::new();
    worker.handle(event, &mut out);
    let told = |effect| if let Effect::Feedback(told) = effect { Some(told) } else { None };
    out.into_iter().filter_map(told).collect()
}

fn reply(worker: &mut Worker, shard: usize, reply: Reply) -> Vec<Effect> {
    handle(worker, Event::Reply { shard, reply })
}

fn values(step: u64, version: u64) -> Reply {
    Reply::Values { step: Step(step), version: Version(version), clients: Vec::new() }
}

fn applied(sequence: u64) -> Reply {
    let outcome = Outcome::Applied { version: Version(1), staleness: 0 };
    Reply::Settled { sequence: Sequence(sequence), outcome }
}

const WORK: Work = Work { client: ClientId(0), examples: 64, work: 64, loss: 0.5 };
const PUSH: Event = Event::Push { work: WORK, pull: true };

fn next(sequence: u64, step: u64) -> Resume {
    Resume { sequence: Sequence(sequence), step: Step(step) }
}

/// Admitted where the history is the first.
fn admitted(next: Resume) -> Event {
    Event::Admitted { lineage: Lineage(0), next, from_copies: false }
}

/// Admitted where another history has begun.
fn restored(next: Resume, from_copies: bool) -> Event {
    Event::Admitted { lineage: Lineage(1), next, from_copies }
}

/// Two shards, joined, with values for step 0.
fn ready() -> Worker {
    let mut worker = Worker::new(2, AckPolicy::Settled);
    assert!(handle(&mut worker, admitted(next(0, 0))).is_empty());
    assert_eq!(handle(&mut worker, Event::Pull).len(), 2);
    assert!(reply(&mut worker, 0, values(0, 0)).is_empty());
    assert_eq!(reply(&mut worker, 1, values(0, 0)), [Effect::Ready { step: Step(0) }]);
    worker
}

#[test]
fn a_step_is_ready_when_every_shard_has_acknowledged_and_sent_values() {
    let mut worker = ready();
    let sent = handle(&mut worker, PUSH);
    let push = Push { sequence: Sequence(0), step: Step(0), base: Version(0), work: WORK };
    let pull = Pull { step: Step(1), have: Some(Version(0)) };
    assert_eq!(sent[1], Effect::Send { shard: 1, push: Some(push), pull: Some(pull) });
    assert!(reply(&mut worker, 0, Reply::Held { sequence: Sequence(0) }).is_empty());
    assert!(reply(&mut worker, 0, applied(0)).is_empty());
    assert!(reply(&mut worker, 0, values(1, 1)).is_empty());
    assert!(reply(&mut worker, 1, values(1, 1)).is_empty());
    let done = reply(&mut worker, 1, applied(0));
    assert_eq!(done, [Effect::Taken(PushResult::Applied), Effect::Ready { step: Step(1) }]);
}

#[test]
fn a_shard_that_is_a_step_behind_is_asked_again() {
    let mut worker = ready();
    handle(&mut worker, PUSH);
    let late = Reply::Settled { sequence: Sequence(0), outcome: Outcome::Late { step: Step(7) } };
    reply(&mut worker, 0, late.clone());
    reply(&mut worker, 1, late);
    reply(&mut worker, 0, values(7, 7));
    let again = Pull { step: Step(7), have: Some(Version(6)) };
    assert_eq!(
        reply(&mut worker, 1, values(6, 6)),
        [Effect::Send { shard: 1, push: None, pull: Some(again) }]
    );
    assert_eq!(reply(&mut worker, 1, values(7, 7)), [Effect::Ready { step: Step(7) }]);
    assert_eq!(worker.step(), Step(7));
}

#[test]
fn a_push_that_a_shard_lacks_is_sent_again_with_its_number() {
    let mut worker = ready();
    handle(&mut worker, PUSH);
    reply(&mut worker, 0, applied(0));
    let sent = handle(&mut worker, admitted(next(0, 0)));
    assert_eq!(sent.len(), 2);
    for effect in sent {
        let Effect::Send { push: Some(push), pull: Some(pull), .. } = effect else { panic!("{effect:?}") };
        assert_eq!((push.sequence, push.base), (Sequence(0), Version(0)));
        assert_eq!(pull.have, None, "values that were on their way are not trusted");
    }
}

#[test]
fn a_push_that_every_shard_has_is_sent_again_for_its_outcome() {
    use Feedback::{Taken, Undone, Unused};
    let void = Reply::Settled { sequence: Sequence(0), outcome: Outcome::Void };
    for (replies, expected, taken) in [
        ([applied(0), applied(0)], &[Taken][..], PushResult::Applied),
        ([applied(0), void.clone()], &[Unused { shard: 1 }, Taken], PushResult::Applied),
        ([void.clone(), void], &[Undone], PushResult::Unused),
    ] {
        let mut worker = ready();
        handle(&mut worker, PUSH);
        handle(&mut worker, admitted(next(1, 3)));
        let sent = handle(&mut worker, admitted(next(1, 3)));
        assert_eq!(sent.len(), 2, "also when it joins once more");
        for effect in sent {
            let Effect::Send { push: Some(push), pull, .. } = effect else { panic!("{effect:?}") };
            assert_eq!(push.sequence, Sequence(0));
            assert_eq!(pull, Some(Pull { step: Step(3), have: None }));
        }
        let mut out = Vec::new();
        for (shard, reply) in replies.into_iter().enumerate() {
            worker.handle(Event::Reply { shard, reply }, &mut out);
        }
        let (told, rest): (Vec<_>, Vec<_>) = out.into_iter().partition(|e| matches!(e, Effect::Feedback(_)));
        assert_eq!(told, expected.iter().copied().map(Effect::Feedback).collect::<Vec<_>>());
        assert_eq!(rest, [Effect::Taken(taken)]);
        assert!(reply(&mut worker, 0, values(3, 1)).is_empty());
        assert_eq!(reply(&mut worker, 1, values(3, 1)), [Effect::Ready { step: Step(3) }]);
        let Effect::Send { push: Some(push), .. } = &handle(&mut worker, PUSH)[0] else { panic!("no push") };
        assert_eq!((push.sequence, push.step), (Sequence(1), Step(3)));
    }
}

#[test]
fn a_push_that_is_sent_for_its_outcome_follows_the_history() {
    use Feedback::{Forget, Undone};
    let joined = || {
        let mut worker = ready();
        handle(&mut worker, PUSH);
        assert_eq!(told(&mut worker, admitted(next(1, 1))), []);
        worker
    };
    let mut worker = joined();
    assert_eq!(reply(&mut worker, 0, keep(1, 1)), [], "it is part of what is asked for");
    assert_eq!(reply(&mut worker, 1, keep(0, 0)), [gives(1, ResidualVersion::Now)]);
    assert_eq!(reply(&mut worker, 0, applied(0)), []);
    assert_eq!(reply(&mut worker, 1, applied(0))[0], gives(0, ResidualVersion::Now));
    assert_eq!(told(&mut worker, admitted(next(1, 1))), [], "it has been told");
    for (event, expected) in [
        (restored(next(0, 0), true), Undone),
        (restored(next(0, 0), false), Forget),
        (restored(next(1, 1), false), Forget),
    ] {
        let mut worker = joined();
        assert_eq!(told(&mut worker, event.clone()), [expected], "{event:?}");
        let again = Event::Admitted { lineage: Lineage(1), next: worker.next, from_copies: false };
        assert_eq!(told(&mut worker, again), [], "it has been told");
    }
}

/// A primary that the run goes on with still holds what it held, and its standby never did.
#[test]
fn a_push_that_copies_hold_is_not_taken_before_values_come_that_it_is_in() {
    let again = |lineage, sequence| {
        let next = next(sequence, sequence);
        Event::Admitted { lineage: Lineage(lineage), next, from_copies: true }
    };
    for joins_before in [false, true] {
        let mut worker = ready();
        handle(&mut worker, PUSH);
        if joins_before {
            handle(&mut worker, admitted(next(1, 1)));
        }
        for lineage in [1, 2] {
            assert_eq!(told(&mut worker, again(lineage, 1)), [], "it may come to nothing yet");
            assert_eq!(
                reply(&mut worker, 0, keep(0, 0)),
                [gives(0, ResidualVersion::Now)],
                "it is in no checkpoint"
            );
        }
        let mut without = worker.clone();
        assert_eq!(told(&mut without, again(3, 0)), [Feedback::Undone]);
        assert_eq!(told(&mut worker, Event::Reply { shard: 0, reply: values(1, 1) }), []);
        assert_eq!(told(&mut worker, Event::Reply { shard: 1, reply: values(1, 1) }), [Feedback::Taken]);
    }
    // Where no values are wanted nothing is waited for.
    let mut worker = ready();
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    let mut out = Vec::new();
    worker.handle(again(1, 1), &mut out);
    assert_eq!(out, [Effect::Feedback(Feedback::Taken), Effect::Taken(PushResult::Applied)]);
}

#[test]
fn a_push_for_a_step_that_others_are_beyond_is_not_sent_again() {
    let mut worker = ready();
    handle(&mut worker, PUSH);
    let sent = handle(&mut worker, admitted(next(0, 4)));
    assert_eq!(sent[0], Effect::Taken(PushResult::Unused));
    let pull = Pull { step: Step(4), have: None };
    assert_eq!(sent[1], Effect::Send { shard: 0, push: None, pull: Some(pull) });
}

#[test]
fn a_push_of_another_history_is_not_sent_again() {
    for until in [AckPolicy::Settled, AckPolicy::Held] {
        let mut worker = ready();
        worker.until = until;
        worker.next = next(7, 7);
        handle(&mut worker, PUSH);
        let sent = handle(&mut worker, restored(next(3, 3), false));
        assert_eq!(sent[0], Effect::Taken(PushResult::Unused));
        let pull = Pull { step: Step(3), have: None };
        assert_eq!(sent[1], Effect::Send { shard: 0, push: None, pull: Some(pull) });
        assert_eq!((sent.len(), worker.step()), (3, Step(3)));
    }
}

#[test]
fn a_push_computed_on_values_of_another_history_is_void() {
    let mut worker = ready();
    assert!(handle(&mut worker, restored(next(3, 3), true)).is_empty());
    for _ in 0..2 {
        assert_eq!(told(&mut worker.clone(), PUSH), [Feedback::Undone]);
        let sent = handle(&mut worker, Event::Push { work: WORK, pull: false });
        assert_eq!(sent, [Effect::Taken(PushResult::Unused)]);
        assert!(!worker.is_busy());
    }
    let sent = handle(&mut worker, PUSH);
    let pull = Some(Pull { step: Step(3), have: None });
    let pulls = [0, 1].map(|shard| Effect::Send { shard, push: None, pull });
    assert_eq!((&sent[0], &sent[1..]), (&Effect::Taken(PushResult::Unused), &pulls[..]));
    assert!(reply(&mut worker, 0, values(3, 3)).is_empty());
    assert_eq!(reply(&mut worker, 1, values(3, 3)), [Effect::Ready { step: Step(3) }]);
    for effect in handle(&mut worker, PUSH) {
        let Effect::Send { push: Some(push), .. } = effect else { panic!("{effect:?}") };
        assert_eq!(push.sequence, Sequence(3));
    }
}

#[test]
fn a_worker_that_rejoins_before_its_push_sends_it_only_for_the_same_step() {
    for step in [0, 5] {
        let mut worker = ready();
        handle(&mut worker, admitted(next(0, 0)));
        handle(&mut worker, admitted(next(0, step)));
        let effects = handle(&mut worker, PUSH);
        let Some(Effect::Send { push, pull: Some(pull), .. }) = effects.last() else { panic!("{effects:?}") };
        assert_eq!((push.is_some(), pull.step), if step == 0 { (true, Step(1)) } else { (false, Step(5)) });
    }
}

#[test]
fn one_shard_that_is_finished_ends_the_training() {
    let mut worker = ready();
    handle(&mut worker, PUSH);
    reply(&mut worker, 0, applied(0));
    reply(&mut worker, 0, Reply::Finished);
    reply(&mut worker, 1, applied(0));
    assert_eq!(reply(&mut worker, 1, values(1, 1)), [Effect::Finished]);
}

#[test]
fn the_encoder_is_told_where_a_push_counts() {
    let late = |sequence| {
        let outcome = Outcome::Late { step: Step(1) };
        Reply::Settled { sequence: Sequence(sequence), outcome }
    };
    let mut worker = ready();
    handle(&mut worker, PUSH);
    assert_eq!(told(&mut worker, Event::Reply { shard: 0, reply: applied(0) }), []);
    let unused = Feedback::Unused { shard: 1 };
    assert_eq!(told(&mut worker, Event::Reply { shard: 1, reply: late(0) }), [unused, Feedback::Taken]);
    assert_eq!(told(&mut worker, Event::Reply { shard: 1, reply: late(0) }), [], "it has been told");
}

#[test]
fn the_encoder_is_told_what_joining_again_means() {
    let pushed = |until| {
        let mut worker = ready();
        (worker.until, worker.next) = (until, next(4, 4));
        handle(&mut worker, PUSH);
        worker
    };
    use Feedback::{Forget, Taken, Undone, Unused};
    let all_unused = [Unused { shard: 0 }, Unused { shard: 1 }, Taken];
    for (until, event, expected) in [
        (AckPolicy::Settled, admitted(next(4, 4)), &[][..]),
        (AckPolicy::Settled, admitted(next(4, 9)), &all_unused),
        (AckPolicy::Settled, admitted(next(5, 4)), &[Undone]),
        (AckPolicy::Held, admitted(next(5, 5)), &[Undone]),
        (AckPolicy::Settled, restored(next(3, 3), true), &[Forget]),
        (AckPolicy::Settled, restored(next(4, 4), true), &[Undone]),
        (AckPolicy::Settled, restored(next(5, 5), true), &[]),
        (AckPolicy::Settled, restored(next(4, 4), false), &[Forget]),
        (AckPolicy::HeldInRound, restored(next(4, 4), true), &[Undone]),
        (AckPolicy::HeldInRound, restored(next(3, 3), true), &[Forget]),
    ] {
        assert_eq!(told(&mut pushed(until), event.clone()), expected, "{until:?} {event:?}");
    }
}

/// Two shards, joined, with values for round 0 and these clients to train, by the account of either shard.
fn in_round(clients: [&[u32]; 2]) -> Worker {
    let mut worker = Worker::new(2, AckPolicy::HeldInRound);
    handle(&mut worker, admitted(next(0, 0)));
    handle(&mut worker, Event::Pull);
    for (shard, clients) in clients.into_iter().enumerate() {
        let clients = clients.iter().copied().map(ClientId).collect();
        reply(&mut worker, shard, Reply::Values { step: Step(0), version: Version(0), clients });
    }
    worker
}

#[test]
fn in_a_round_receipts_are_enough_to_go_on() {
    let mut worker = in_round([&[5], &[3, 5]]);
    assert_eq!(worker.clients(), [ClientId(3), ClientId(5)]);
    for (client, sequence) in [(3, 0), (5, 1)] {
        let work = Work { client: ClientId(client), ..WORK };
        let sent = handle(&mut worker, Event::Push { work, pull: false });
        let push = Push { sequence: Sequence(sequence), step: Step(0), base: Version(0), work };
        assert_eq!(sent[0], Effect::Send { shard: 0, push: Some(push), pull: None });
        assert!(reply(&mut worker, 0, Reply::Held { sequence: Sequence(sequence) }).is_empty());
        let taken = reply(&mut worker, 1, Reply::Held { sequence: Sequence(sequence) });
        assert_eq!(taken, [Effect::Taken(PushResult::Held)]);
    }
    let pull = Pull { step: Step(1), have: Some(Version(0)) };
    assert_eq!(handle(&mut worker, Event::Pull)[1], Effect::Send { shard: 1, push: None, pull: Some(pull) });
    assert!(reply(&mut worker, 0, applied(0)).is_empty(), "what became of them is of no concern");
}

#[test]
fn a_closed_round_and_a_new_life_are_told_apart_from_a_receipt() {
    let mut worker = in_round([&[3], &[3]]);
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    reply(&mut worker, 0, Reply::Held { sequence: Sequence(0) });
    let late = Reply::Settled { sequence: Sequence(0), outcome: Outcome::Late { step: Step(1) } };
    assert_eq!(reply(&mut worker, 1, late), [Effect::Taken(PushResult::Unused)]);

    let mut worker = in_round([&[3], &[3]]);
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    assert_eq!(handle(&mut worker, admitted(next(1, 0))), [Effect::Taken(PushResult::Unused)]);
    let pull = Pull { step: Step(0), have: Some(Version(0)) };
    assert_eq!(
        handle(&mut worker, Event::Pull)[0],
        Effect::Send { shard: 0, push: None, pull: Some(pull) },
        "the round is asked for again"
    );
}

fn keep(sequence: u64, step: u64) -> Reply {
    Reply::CollectResiduals { checkpoint: 7, next: next(sequence, step), all: false }
}

fn gives(shard: usize, of: ResidualVersion) -> Effect {
    Effect::SendResiduals { shard, checkpoint: 7, of, all: false }
}

#[test]
fn what_was_left_out_is_given_as_of_the_last_push_of_a_checkpoint() {
    let mut worker = ready();
    handle(&mut worker, PUSH);
    assert_eq!(
        reply(&mut worker, 0, keep(0, 0)),
        [gives(0, ResidualVersion::Now)],
        "the push on its way is later"
    );
    // Shard 0 has settled it before another checkpoint, and shard 1 has it on its way.
    reply(&mut worker, 0, applied(0));
    assert_eq!(reply(&mut worker, 0, keep(1, 1)), [], "the push on its way is part of it");
    assert_eq!(reply(&mut worker, 1, applied(0))[0], gives(0, ResidualVersion::Now));
    assert_eq!(
        reply(&mut worker, 1, keep(0, 0)),
        [gives(1, ResidualVersion::GoneOn)],
        "it has been settled since"
    );
    // Another history has other numbers.
    handle(&mut worker, restored(next(0, 0), false));
    assert_eq!(reply(&mut worker, 1, keep(0, 0)), [gives(1, ResidualVersion::Now)]);
}

#[test]
fn in_a_round_what_was_left_out_before_it_is_given() {
    let mut worker = in_round([&[3], &[3]]);
    let push = Event::Push { work: Work { client: ClientId(3), ..WORK }, pull: false };
    handle(&mut worker, push);
    assert_eq!(reply(&mut worker, 0, keep(0, 0)), [gives(0, ResidualVersion::Before(Step(0)))]);
    for shard in [0, 1] {
        reply(&mut worker, shard, Reply::Held { sequence: Sequence(0) });
    }
    assert_eq!(reply(&mut worker, 1, keep(0, 0)), [gives(1, ResidualVersion::Before(Step(0)))]);
    assert_eq!(reply(&mut worker, 1, keep(1, 1)), [gives(1, ResidualVersion::Before(Step(1)))]);
}

#[test]
fn in_a_round_every_shard_is_given_what_was_left_out_of_a_late_push_or_none_is() {
    let late = || Reply::Settled { sequence: Sequence(0), outcome: Outcome::Late { step: Step(1) } };
    let push = || Event::Push { work: Work { client: ClientId(3), ..WORK }, pull: false };

    let mut worker = in_round([&[3], &[3]]);
    handle(&mut worker, push());
    assert_eq!(reply(&mut worker, 0, keep(0, 1)), [], "the late push is on its way");
    reply(&mut worker, 0, late());
    let effects = reply(&mut worker, 1, late());
    assert!(effects.contains(&gives(0, ResidualVersion::Before(Step(1)))), "{effects:?}");
    assert_eq!(reply(&mut worker, 1, keep(0, 1)), [gives(1, ResidualVersion::Before(Step(1)))]);

    let mut worker = in_round([&[3], &[3]]);
    assert_eq!(reply(&mut worker, 0, keep(0, 1)), [gives(0, ResidualVersion::Before(Step(1)))]);
    handle(&mut worker, push());
    reply(&mut worker, 0, late());
    reply(&mut worker, 1, late());
    assert_eq!(reply(&mut worker, 1, keep(0, 1)), [gives(1, ResidualVersion::GoneOn)], "shard 0 lacks it");
}

#[test]
fn who_was_told_of_the_end_asks_again_in_each_new_lineage() {
    for from_copies in [false, true] {
        let mut worker = ready();
        handle(&mut worker, Event::Pull);
        reply(&mut worker, 0, Reply::Finished);
        reply(&mut worker, 1, Reply::Finished);
        handle(&mut worker, Event::Result);
        let pull = Some(Pull { step: Step(0), have: None });
        let effects = handle(&mut worker, restored(next(0, 0), from_copies));
        assert_eq!(effects, [0, 1].map(|shard| Effect::Send { shard, push: None, pull }));
    }
}

#[test]
fn a_repeated_push_keeps_the_version_that_it_was_computed_on() {
    let rejoins =
        [(admitted(next(0, 0)), 9), (restored(next(0, 0), false), 9), (restored(next(0, 0), false), 2)];
    for (rejoin, newest) in rejoins {
        let mut worker = Worker::new(1, AckPolicy::Held);
        handle(&mut worker, admitted(next(0, 0)));
        handle(&mut worker, Event::Pull);
        reply(&mut worker, 0, values(0, 3));
        handle(&mut worker, PUSH);
        handle(&mut worker, rejoin);
        assert_eq!(reply(&mut worker, 0, values(0, newest)), [Effect::Ready { step: Step(0) }]);
        worker.repeat_push();
        let sent = handle(&mut worker, PUSH);
        let base = Version(newest.min(3));
        assert!(matches!(sent[..], [Effect::Send { push: Some(push), .. }] if push.base == base), "{sent:?}");
    }
}
