//! Tests of the order of pulls and pushes.

mod pipelining;

use super::*;

/// Handles an event and returns its effects, excluding encoder feedback.
fn handle(worker: &mut Worker, event: Event) -> Vec<Effect> {
    let mut out = Vec::new();
    worker.handle(event, &mut out);
    out.retain(|effect| !matches!(effect, Effect::Feedback(_)));
    out
}

/// Handles an event and returns only its encoder feedback.
fn feedback_for(worker: &mut Worker, event: Event) -> Vec<ResidualFeedback> {
    let mut out = Vec::new();
    worker.handle(event, &mut out);
    let feedback = |effect| if let Effect::Feedback(feedback) = effect { Some(feedback) } else { None };
    out.into_iter().filter_map(feedback).collect()
}

fn reply(worker: &mut Worker, shard: usize, reply: Reply) -> Vec<Effect> {
    handle(worker, Event::Reply { shard, reply })
}

fn parameters_reply(step: u64, version: u64) -> Reply {
    Reply::Parameters { step: Step(step), version: Version(version), clients: Vec::new() }
}

fn applied(sequence: u64) -> Reply {
    let outcome = Outcome::Applied { version: Version(1), staleness: 0 };
    Reply::Settled { sequence: Sequence(sequence), outcome }
}

/// An arbitrary client, example count and loss for the test pushes to report.
const WORK: Work = Work { client: ClientId(0), examples: 64, work: 64, loss: 0.5 };
/// An event that pushes a gradient and pulls the next step's parameters.
const PUSH: Event = Event::Push { work: WORK, pull: true };

fn resume_at(sequence: u64, step: u64) -> ResumePoint {
    ResumePoint { sequence: Sequence(sequence), step: Step(step) }
}

/// Returns an admission event for the first lineage.
fn admitted(next: ResumePoint) -> Event {
    Event::Admitted { lineage: Lineage(0), next, from_replicas: false }
}

/// Returns an admission event for a new lineage.
fn restored(next: ResumePoint, from_replicas: bool) -> Event {
    Event::Admitted { lineage: Lineage(1), next, from_replicas }
}

/// Returns an admitted worker that has the parameters of two shards for step 0.
fn ready_worker() -> Worker {
    let mut worker = Worker::new(2, AckPolicy::Settled);
    assert!(handle(&mut worker, admitted(resume_at(0, 0))).is_empty());
    assert_eq!(handle(&mut worker, Event::Pull).len(), 2);
    assert!(reply(&mut worker, 0, parameters_reply(0, 0)).is_empty());
    assert_eq!(reply(&mut worker, 1, parameters_reply(0, 0)), [Effect::Ready { step: Step(0) }]);
    worker
}

#[test]
fn step_is_ready_after_all_acks_and_parameters() {
    let mut worker = ready_worker();
    let sent = handle(&mut worker, PUSH);
    let push = Push { sequence: Sequence(0), step: Step(0), base: Version(0), work: WORK };
    let pull = Pull { step: Step(1), cached_version: Some(Version(0)) };
    assert_eq!(sent[1], Effect::Send { shard: 1, push: Some(push), pull: Some(pull) });
    assert!(reply(&mut worker, 0, Reply::Held { sequence: Sequence(0), has_new_clients: false }).is_empty());
    assert!(reply(&mut worker, 0, applied(0)).is_empty());
    assert!(reply(&mut worker, 0, parameters_reply(1, 1)).is_empty());
    assert!(reply(&mut worker, 1, parameters_reply(1, 1)).is_empty());
    let done = reply(&mut worker, 1, applied(0));
    assert_eq!(done, [Effect::PushCompleted(PushResult::Applied), Effect::Ready { step: Step(1) }]);
}

#[test]
fn lagging_shard_is_pulled_again() {
    let mut worker = ready_worker();
    handle(&mut worker, PUSH);
    let late = Reply::Settled { sequence: Sequence(0), outcome: Outcome::Late { step: Step(7) } };
    reply(&mut worker, 0, late.clone());
    reply(&mut worker, 1, late);
    reply(&mut worker, 0, parameters_reply(7, 7));
    let again = Pull { step: Step(7), cached_version: Some(Version(6)) };
    assert_eq!(
        reply(&mut worker, 1, parameters_reply(6, 6)),
        [Effect::Send { shard: 1, push: None, pull: Some(again) }]
    );
    assert_eq!(reply(&mut worker, 1, parameters_reply(7, 7)), [Effect::Ready { step: Step(7) }]);
    assert_eq!(worker.step(), Step(7));
}

#[test]
fn missing_push_is_resent_with_same_sequence() {
    let mut worker = ready_worker();
    handle(&mut worker, PUSH);
    reply(&mut worker, 0, applied(0));
    let sent = handle(&mut worker, admitted(resume_at(0, 0)));
    assert_eq!(sent.len(), 2);
    for effect in sent {
        let Effect::Send { push: Some(push), pull: Some(pull), .. } = effect else { panic!("{effect:?}") };
        assert_eq!((push.sequence, push.base), (Sequence(0), Version(0)));
        assert_eq!(pull.cached_version, None, "partially received parameters are not trusted");
    }
}

#[test]
fn delivered_push_is_resent_to_learn_its_outcome() {
    use ResidualFeedback::{Committed, Undone, Unused};
    let void = Reply::Settled { sequence: Sequence(0), outcome: Outcome::Void };
    for (replies, expected, result) in [
        ([applied(0), applied(0)], &[Committed][..], PushResult::Applied),
        ([applied(0), void.clone()], &[Unused { shard: 1 }, Committed], PushResult::Applied),
        ([void.clone(), void], &[Undone], PushResult::Unused),
    ] {
        let mut worker = ready_worker();
        handle(&mut worker, PUSH);
        handle(&mut worker, admitted(resume_at(1, 3)));
        let sent = handle(&mut worker, admitted(resume_at(1, 3)));
        assert_eq!(sent.len(), 2, "the push is also resent after a second rejoin");
        for effect in sent {
            let Effect::Send { push: Some(push), pull, .. } = effect else { panic!("{effect:?}") };
            assert_eq!(push.sequence, Sequence(0));
            assert_eq!(pull, Some(Pull { step: Step(3), cached_version: None }));
        }
        let mut out = Vec::new();
        for (shard, reply) in replies.into_iter().enumerate() {
            worker.handle(Event::Reply { shard, reply }, &mut out);
        }
        let (feedback, rest): (Vec<_>, Vec<_>) =
            out.into_iter().partition(|e| matches!(e, Effect::Feedback(_)));
        assert_eq!(feedback, expected.iter().copied().map(Effect::Feedback).collect::<Vec<_>>());
        assert_eq!(rest, [Effect::PushCompleted(result)]);
        assert!(reply(&mut worker, 0, parameters_reply(3, 1)).is_empty());
        assert_eq!(reply(&mut worker, 1, parameters_reply(3, 1)), [Effect::Ready { step: Step(3) }]);
        let Effect::Send { push: Some(push), .. } = &handle(&mut worker, PUSH)[0] else { panic!("no push") };
        assert_eq!((push.sequence, push.step), (Sequence(1), Step(3)));
    }
}

#[test]
fn resent_push_respects_checkpoints_and_lineage_changes() {
    use ResidualFeedback::{Reset, Undone};
    let joined = || {
        let mut worker = ready_worker();
        handle(&mut worker, PUSH);
        assert_eq!(feedback_for(&mut worker, admitted(resume_at(1, 1))), []);
        worker
    };
    let mut worker = joined();
    assert_eq!(reply(&mut worker, 0, collect_residuals(1, 1)), [], "it is part of what is asked for");
    assert_eq!(reply(&mut worker, 1, collect_residuals(0, 0)), [send_residuals(1, ResidualVersion::Current)]);
    assert_eq!(reply(&mut worker, 0, applied(0)), []);
    assert_eq!(reply(&mut worker, 1, applied(0))[0], send_residuals(0, ResidualVersion::Current));
    assert_eq!(feedback_for(&mut worker, admitted(resume_at(1, 1))), [], "it has been told");
    for (event, expected) in [
        (restored(resume_at(0, 0), true), Undone),
        (restored(resume_at(0, 0), false), Reset),
        (restored(resume_at(1, 1), false), Reset),
    ] {
        let mut worker = joined();
        assert_eq!(feedback_for(&mut worker, event.clone()), [expected], "{event:?}");
        let again = Event::Admitted { lineage: Lineage(1), next: worker.next, from_replicas: false };
        assert_eq!(feedback_for(&mut worker, again), [], "it has been told");
    }
}

/// A surviving primary retains its held pushes, which its standby never received.
#[test]
fn push_held_by_replicas_completes_when_parameters_arrive() {
    let again = |lineage, sequence| {
        let next = resume_at(sequence, sequence);
        Event::Admitted { lineage: Lineage(lineage), next, from_replicas: true }
    };
    for joins_before in [false, true] {
        let mut worker = ready_worker();
        handle(&mut worker, PUSH);
        if joins_before {
            handle(&mut worker, admitted(resume_at(1, 1)));
        }
        for lineage in [1, 2] {
            assert_eq!(feedback_for(&mut worker, again(lineage, 1)), [], "it may come to nothing yet");
            assert_eq!(
                reply(&mut worker, 0, collect_residuals(0, 0)),
                [send_residuals(0, ResidualVersion::Current)],
                "the checkpoint excludes the push"
            );
        }
        let mut without = worker.clone();
        assert_eq!(feedback_for(&mut without, again(3, 0)), [ResidualFeedback::Undone]);
        assert_eq!(feedback_for(&mut worker, Event::Reply { shard: 0, reply: parameters_reply(1, 1) }), []);
        assert_eq!(
            feedback_for(&mut worker, Event::Reply { shard: 1, reply: parameters_reply(1, 1) }),
            [ResidualFeedback::Committed]
        );
    }
    // Without a pull, the push completes immediately.
    let mut worker = ready_worker();
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    let mut out = Vec::new();
    worker.handle(again(1, 1), &mut out);
    assert_eq!(
        out,
        [Effect::Feedback(ResidualFeedback::Committed), Effect::PushCompleted(PushResult::Applied)]
    );
}

#[test]
fn push_for_past_step_is_not_resent() {
    let mut worker = ready_worker();
    handle(&mut worker, PUSH);
    let sent = handle(&mut worker, admitted(resume_at(0, 4)));
    assert_eq!(sent[0], Effect::PushCompleted(PushResult::Unused));
    let pull = Pull { step: Step(4), cached_version: None };
    assert_eq!(sent[1], Effect::Send { shard: 0, push: None, pull: Some(pull) });
}

#[test]
fn push_from_old_lineage_is_not_resent() {
    for ack_policy in [AckPolicy::Settled, AckPolicy::Held] {
        let mut worker = ready_worker();
        worker.ack_policy = ack_policy;
        worker.next = resume_at(7, 7);
        handle(&mut worker, PUSH);
        let sent = handle(&mut worker, restored(resume_at(3, 3), false));
        assert_eq!(sent[0], Effect::PushCompleted(PushResult::Unused));
        let pull = Pull { step: Step(3), cached_version: None };
        assert_eq!(sent[1], Effect::Send { shard: 0, push: None, pull: Some(pull) });
        assert_eq!((sent.len(), worker.step()), (3, Step(3)));
    }
}

#[test]
fn push_computed_in_old_lineage_is_void() {
    let mut worker = ready_worker();
    assert!(handle(&mut worker, restored(resume_at(3, 3), true)).is_empty());
    for _ in 0..2 {
        assert_eq!(feedback_for(&mut worker.clone(), PUSH), [ResidualFeedback::Undone]);
        let sent = handle(&mut worker, Event::Push { work: WORK, pull: false });
        assert_eq!(sent, [Effect::PushCompleted(PushResult::Unused)]);
        assert!(!worker.is_busy());
    }
    let sent = handle(&mut worker, PUSH);
    let pull = Some(Pull { step: Step(3), cached_version: None });
    let pulls = [0, 1].map(|shard| Effect::Send { shard, push: None, pull });
    assert_eq!((&sent[0], &sent[1..]), (&Effect::PushCompleted(PushResult::Unused), &pulls[..]));
    assert!(reply(&mut worker, 0, parameters_reply(3, 3)).is_empty());
    assert_eq!(reply(&mut worker, 1, parameters_reply(3, 3)), [Effect::Ready { step: Step(3) }]);
    for effect in handle(&mut worker, PUSH) {
        let Effect::Send { push: Some(push), .. } = effect else { panic!("{effect:?}") };
        assert_eq!(push.sequence, Sequence(3));
    }
}

#[test]
fn a_worker_that_rejoins_before_its_push_sends_it_only_for_the_same_step() {
    for step in [0, 5] {
        let mut worker = ready_worker();
        handle(&mut worker, admitted(resume_at(0, 0)));
        handle(&mut worker, admitted(resume_at(0, step)));
        let effects = handle(&mut worker, PUSH);
        let Some(Effect::Send { push, pull: Some(pull), .. }) = effects.last() else { panic!("{effects:?}") };
        assert_eq!((push.is_some(), pull.step), if step == 0 { (true, Step(1)) } else { (false, Step(5)) });
    }
}

#[test]
fn one_finished_shard_ends_training() {
    let mut worker = ready_worker();
    handle(&mut worker, PUSH);
    reply(&mut worker, 0, applied(0));
    reply(&mut worker, 0, Reply::Finished);
    reply(&mut worker, 1, applied(0));
    assert_eq!(reply(&mut worker, 1, parameters_reply(1, 1)), [Effect::Finished]);
}

#[test]
fn feedback_names_shards_that_did_not_apply_push() {
    let late = |sequence| {
        let outcome = Outcome::Late { step: Step(1) };
        Reply::Settled { sequence: Sequence(sequence), outcome }
    };
    let mut worker = ready_worker();
    handle(&mut worker, PUSH);
    assert_eq!(feedback_for(&mut worker, Event::Reply { shard: 0, reply: applied(0) }), []);
    let unused = ResidualFeedback::Unused { shard: 1 };
    assert_eq!(
        feedback_for(&mut worker, Event::Reply { shard: 1, reply: late(0) }),
        [unused, ResidualFeedback::Committed]
    );
    assert_eq!(feedback_for(&mut worker, Event::Reply { shard: 1, reply: late(0) }), [], "it has been told");
}

#[test]
fn feedback_after_rejoin_depends_on_resume_point() {
    let pushed = |ack_policy| {
        let mut worker = ready_worker();
        (worker.ack_policy, worker.next) = (ack_policy, resume_at(4, 4));
        handle(&mut worker, PUSH);
        worker
    };
    use ResidualFeedback::{Committed, Reset, Undone, Unused};
    let all_unused = [Unused { shard: 0 }, Unused { shard: 1 }, Committed];
    for (ack_policy, event, expected) in [
        (AckPolicy::Settled, admitted(resume_at(4, 4)), &[][..]),
        (AckPolicy::Settled, admitted(resume_at(4, 9)), &all_unused),
        (AckPolicy::Settled, admitted(resume_at(5, 4)), &[Undone]),
        (AckPolicy::Held, admitted(resume_at(5, 5)), &[Undone]),
        (AckPolicy::Settled, restored(resume_at(3, 3), true), &[Reset]),
        (AckPolicy::Settled, restored(resume_at(4, 4), true), &[Undone]),
        (AckPolicy::Settled, restored(resume_at(5, 5), true), &[]),
        (AckPolicy::Settled, restored(resume_at(4, 4), false), &[Reset]),
        (AckPolicy::HeldInRound, restored(resume_at(4, 4), true), &[Undone]),
        (AckPolicy::HeldInRound, restored(resume_at(3, 3), true), &[Reset]),
    ] {
        assert_eq!(
            feedback_for(&mut pushed(ack_policy), event.clone()),
            expected,
            "{ack_policy:?} {event:?}"
        );
    }
}

/// Returns an admitted worker that has the parameters of two shards for round 0. `clients` lists the clients
/// that each shard expects.
fn worker_in_round(clients: [&[u32]; 2]) -> Worker {
    let mut worker = Worker::new(2, AckPolicy::HeldInRound);
    handle(&mut worker, admitted(resume_at(0, 0)));
    handle(&mut worker, Event::Pull);
    for (shard, clients) in clients.into_iter().enumerate() {
        let clients = clients.iter().copied().map(ClientId).collect();
        reply(&mut worker, shard, Reply::Parameters { step: Step(0), version: Version(0), clients });
    }
    worker
}

#[test]
fn receipts_complete_a_push_within_a_round() {
    let mut worker = worker_in_round([&[5], &[3, 5]]);
    assert_eq!(worker.clients(), [ClientId(3), ClientId(5)]);
    for (client, sequence) in [(3, 0), (5, 1)] {
        let work = Work { client: ClientId(client), ..WORK };
        let sent = handle(&mut worker, Event::Push { work, pull: false });
        let push = Push { sequence: Sequence(sequence), step: Step(0), base: Version(0), work };
        assert_eq!(sent[0], Effect::Send { shard: 0, push: Some(push), pull: None });
        assert!(
            reply(&mut worker, 0, Reply::Held { sequence: Sequence(sequence), has_new_clients: false })
                .is_empty()
        );
        let result =
            reply(&mut worker, 1, Reply::Held { sequence: Sequence(sequence), has_new_clients: false });
        assert_eq!(result, [Effect::PushCompleted(PushResult::Held)]);
    }
    let pull = Pull { step: Step(1), cached_version: Some(Version(0)) };
    assert_eq!(handle(&mut worker, Event::Pull)[1], Effect::Send { shard: 1, push: None, pull: Some(pull) });
    assert!(reply(&mut worker, 0, applied(0)).is_empty(), "later outcomes of held pushes are ignored");
}

#[test]
fn push_is_unused_after_round_closes_or_worker_rejoins() {
    let mut worker = worker_in_round([&[3], &[3]]);
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    reply(&mut worker, 0, Reply::Held { sequence: Sequence(0), has_new_clients: false });
    let late = Reply::Settled { sequence: Sequence(0), outcome: Outcome::Late { step: Step(1) } };
    assert_eq!(reply(&mut worker, 1, late), [Effect::PushCompleted(PushResult::Unused)]);

    let mut worker = worker_in_round([&[3], &[3]]);
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    assert_eq!(handle(&mut worker, admitted(resume_at(1, 0))), [Effect::PushCompleted(PushResult::Unused)]);
    let pull = Pull { step: Step(0), cached_version: Some(Version(0)) };
    assert_eq!(
        handle(&mut worker, Event::Pull)[0],
        Effect::Send { shard: 0, push: None, pull: Some(pull) },
        "the same round is requested again"
    );
}

fn collect_residuals(sequence: u64, step: u64) -> Reply {
    Reply::CollectResiduals { checkpoint: 7, next: resume_at(sequence, step), all: false }
}

fn send_residuals(shard: usize, as_of: ResidualVersion) -> Effect {
    Effect::SendResiduals { shard, checkpoint: 7, as_of, all: false }
}

#[test]
fn residuals_are_sent_as_of_last_checkpointed_push() {
    let mut worker = ready_worker();
    handle(&mut worker, PUSH);
    assert_eq!(
        reply(&mut worker, 0, collect_residuals(0, 0)),
        [send_residuals(0, ResidualVersion::Current)],
        "the push in flight comes after the checkpoint"
    );
    // Shard 0 settles the push before the next checkpoint, while it is still in flight to shard 1.
    reply(&mut worker, 0, applied(0));
    assert_eq!(reply(&mut worker, 0, collect_residuals(1, 1)), [], "the push on its way is part of it");
    assert_eq!(reply(&mut worker, 1, applied(0))[0], send_residuals(0, ResidualVersion::Current));
    assert_eq!(
        reply(&mut worker, 1, collect_residuals(0, 0)),
        [send_residuals(1, ResidualVersion::Unavailable)],
        "a push has settled since the checkpoint"
    );
    // Sequence numbers from the old lineage do not apply in the new one.
    handle(&mut worker, restored(resume_at(0, 0), false));
    assert_eq!(reply(&mut worker, 1, collect_residuals(0, 0)), [send_residuals(1, ResidualVersion::Current)]);
}

#[test]
fn mid_round_checkpoint_gets_pre_round_residuals() {
    let mut worker = worker_in_round([&[3], &[3]]);
    let push = Event::Push { work: Work { client: ClientId(3), ..WORK }, pull: false };
    handle(&mut worker, push);
    assert_eq!(
        reply(&mut worker, 0, collect_residuals(0, 0)),
        [send_residuals(0, ResidualVersion::Before(Step(0)))]
    );
    for shard in [0, 1] {
        reply(&mut worker, shard, Reply::Held { sequence: Sequence(0), has_new_clients: false });
    }
    assert_eq!(
        reply(&mut worker, 1, collect_residuals(0, 0)),
        [send_residuals(1, ResidualVersion::Before(Step(0)))]
    );
    assert_eq!(
        reply(&mut worker, 1, collect_residuals(1, 1)),
        [send_residuals(1, ResidualVersion::Before(Step(1)))]
    );
}

#[test]
fn late_push_residual_goes_to_all_shards_or_none() {
    let late = || Reply::Settled { sequence: Sequence(0), outcome: Outcome::Late { step: Step(1) } };
    let push = || Event::Push { work: Work { client: ClientId(3), ..WORK }, pull: false };

    let mut worker = worker_in_round([&[3], &[3]]);
    handle(&mut worker, push());
    assert_eq!(reply(&mut worker, 0, collect_residuals(0, 1)), [], "the late push is on its way");
    reply(&mut worker, 0, late());
    let effects = reply(&mut worker, 1, late());
    assert!(effects.contains(&send_residuals(0, ResidualVersion::Before(Step(1)))), "{effects:?}");
    assert_eq!(
        reply(&mut worker, 1, collect_residuals(0, 1)),
        [send_residuals(1, ResidualVersion::Before(Step(1)))]
    );

    let mut worker = worker_in_round([&[3], &[3]]);
    assert_eq!(
        reply(&mut worker, 0, collect_residuals(0, 1)),
        [send_residuals(0, ResidualVersion::Before(Step(1)))]
    );
    handle(&mut worker, push());
    reply(&mut worker, 0, late());
    reply(&mut worker, 1, late());
    assert_eq!(
        reply(&mut worker, 1, collect_residuals(0, 1)),
        [send_residuals(1, ResidualVersion::Unavailable)],
        "shard 0 lacks the late push's residual"
    );
}

#[test]
fn finished_worker_pulls_again_in_new_lineage() {
    for from_copies in [false, true] {
        let mut worker = ready_worker();
        handle(&mut worker, Event::Pull);
        reply(&mut worker, 0, Reply::Finished);
        reply(&mut worker, 1, Reply::Finished);
        handle(&mut worker, Event::PullFinal);
        let pull = Some(Pull { step: Step(0), cached_version: None });
        let effects = handle(&mut worker, restored(resume_at(0, 0), from_copies));
        assert_eq!(effects, [0, 1].map(|shard| Effect::Send { shard, push: None, pull }));
    }
}

#[test]
fn repeated_push_retains_its_base_version() {
    let rejoins = [
        (admitted(resume_at(0, 0)), 9),
        (restored(resume_at(0, 0), false), 9),
        (restored(resume_at(0, 0), false), 2),
    ];
    for (rejoin, latest) in rejoins {
        let mut worker = Worker::new(1, AckPolicy::Held);
        handle(&mut worker, admitted(resume_at(0, 0)));
        handle(&mut worker, Event::Pull);
        reply(&mut worker, 0, parameters_reply(0, 3));
        handle(&mut worker, PUSH);
        handle(&mut worker, rejoin);
        assert_eq!(reply(&mut worker, 0, parameters_reply(0, latest)), [Effect::Ready { step: Step(0) }]);
        worker.repeat_push();
        let sent = handle(&mut worker, PUSH);
        let base = Version(latest.min(3));
        assert!(matches!(sent[..], [Effect::Send { push: Some(push), .. }] if push.base == base), "{sent:?}");
    }
}

#[test]
fn push_after_a_failover_between_exchanges_is_seen_not_to_count() {
    let mut worker = Worker::new(1, AckPolicy::HeldInRound);
    handle(&mut worker, admitted(resume_at(2, 2)));
    handle(&mut worker, Event::Pull);
    reply(&mut worker, 0, parameters_reply(2, 2));
    // The shards know only the round of the worker's last push.
    handle(&mut worker, restored(resume_at(2, 1), true));
    let computed_for = worker.pulled_step();
    assert!(handle(&mut worker, PUSH).contains(&Effect::PushCompleted(PushResult::Unused)));
    assert_eq!(reply(&mut worker, 0, parameters_reply(2, 2)), [Effect::Ready { step: computed_for }]);
}
