//! Tests which parameters each of two gradients in flight is computed on, and when a pipelined gradient is
//! discarded.

use super::*;

/// Returns a worker with two shards and two gradients in flight. It has joined and has pulled version 0 for
/// steps 0 and 1.
fn pipelined_worker() -> Worker {
    let mut worker = Worker::new(2, AckPolicy::Settled).with_in_flight(2);
    handle(&mut worker, admitted(resume_at(0, 0)));
    let pull = Some(Pull { step: Step(1), cached_version: None });
    let sent = handle(&mut worker, Event::Pull);
    assert_eq!(sent[1], Effect::Send { shard: 1, push: None, pull });
    deliver_parameters(&mut worker, [parameters_reply(1, 0), parameters_reply(1, 0)], 0);
    assert!(!worker.has_pipelined_gradient(), "nothing has been computed yet");
    worker
}

/// Returns the base version of a push that goes to both shards, the step of its pull, and the cached version
/// that the pull reports to each shard.
fn summarize_push(sent: &[Effect]) -> (u64, u64, [Option<u64>; 2]) {
    let numbers = |effect: &Effect| match effect {
        Effect::Send { push: Some(push), pull: Some(pull), .. } => {
            (push.base.0, pull.step.0, pull.cached_version)
        }
        other => panic!("{other:?}"),
    };
    let [one, other] = [numbers(&sent[0]), numbers(&sent[1])];
    assert_eq!((one.0, one.1), (other.0, other.1));
    (one.0, one.1, [one.2, other.2].map(|have| have.map(|version| version.0)))
}

fn push(worker: &mut Worker) -> (u64, u64, [Option<u64>; 2]) {
    summarize_push(&handle(worker, PUSH))
}

/// Delivers the parameters of both shards. Asserts that the next push is then for `step` and that the two
/// buffers have been swapped.
fn deliver_parameters(worker: &mut Worker, values: [Reply; 2], step: u64) {
    let incoming = worker.incoming_buffer();
    assert_ne!(incoming, worker.latest_buffer());
    let mut last = Vec::new();
    for (shard, values) in values.into_iter().enumerate() {
        assert_eq!(worker.incoming_buffer(), incoming, "replies do not overwrite the buffer in use");
        last = reply(worker, shard, values);
    }
    assert_eq!(last, [Effect::Ready { step: Step(step) }]);
    assert_eq!((worker.latest_buffer(), worker.step()), (incoming, Step(step)));
}

fn acknowledge(worker: &mut Worker, sequence: u64) {
    for shard in 0..2 {
        reply(worker, shard, applied(sequence));
    }
}

/// Returns a worker that has sent pushes 0 to 2 and awaits the reply to push 2. Push 3 is being computed on
/// version 2.
fn worker_with_push_in_flight() -> Worker {
    let mut worker = pipelined_worker();
    for (sequence, sent) in [(0, (0, 2, [None; 2])), (1, (0, 3, [Some(0); 2])), (2, (1, 4, [Some(1); 2]))] {
        assert_eq!(push(&mut worker), sent);
        assert!(worker.has_pipelined_gradient() && worker.is_busy());
        if sequence < 2 {
            acknowledge(&mut worker, sequence);
            let step = sequence + 2;
            deliver_parameters(
                &mut worker,
                [parameters_reply(step, sequence + 1), parameters_reply(step, sequence + 1)],
                step - 1,
            );
        }
    }
    worker
}

#[test]
fn gradient_uses_parameters_from_two_pushes_earlier() {
    let mut worker = worker_with_push_in_flight();
    acknowledge(&mut worker, 2);
    deliver_parameters(&mut worker, [parameters_reply(4, 3), parameters_reply(4, 4)], 3);
    assert!(worker.has_pipelined_gradient());
    assert_eq!(push(&mut worker), (2, 5, [Some(2); 2]));
    acknowledge(&mut worker, 3);
    deliver_parameters(&mut worker, [parameters_reply(5, 5), parameters_reply(5, 5)], 4);
    let bases: Vec<u64> = handle(&mut worker, PUSH)
        .into_iter()
        .filter_map(|effect| match effect {
            Effect::Send { push, .. } => push.map(|push| push.base.0),
            _ => None,
        })
        .collect();
    assert_eq!(bases, [3, 4], "each shard has its own version");
}

#[test]
fn disconnect_invalidates_only_incoming_buffer() {
    let mut worker = worker_with_push_in_flight();
    reply(&mut worker, 0, applied(2));
    reply(&mut worker, 0, parameters_reply(4, 3));
    let sent = handle(&mut worker, admitted(resume_at(2, 2)));
    assert_eq!(summarize_push(&sent), (1, 4, [Some(3), None]), "the push is resent with its original base");
    acknowledge(&mut worker, 2);
    deliver_parameters(&mut worker, [parameters_reply(4, 3), parameters_reply(4, 3)], 3);
    assert!(worker.has_pipelined_gradient());
    assert_eq!(push(&mut worker), (2, 5, [Some(2); 2]), "the other buffer is still valid");
}

#[test]
fn pipelined_gradient_survives_push_settling_while_disconnected() {
    let mut worker = worker_with_push_in_flight();
    let sent = handle(&mut worker, admitted(resume_at(3, 3)));
    assert_eq!(summarize_push(&sent), (1, 4, [None; 2]), "the push is resent to learn its outcome");
    acknowledge(&mut worker, 2);
    deliver_parameters(&mut worker, [parameters_reply(4, 9), parameters_reply(4, 9)], 3);
    assert!(worker.has_pipelined_gradient());
    assert_eq!(push(&mut worker), (2, 5, [Some(2); 2]));
}

#[test]
fn pipelined_gradient_for_wrong_step_is_discarded() {
    let mut worker = worker_with_push_in_flight();
    let sent = handle(&mut worker, admitted(resume_at(2, 7)));
    assert_eq!(sent[0], Effect::PushCompleted(PushResult::Unused));
    let pull = Some(Pull { step: Step(8), cached_version: None });
    assert_eq!(sent[1], Effect::Send { shard: 0, push: None, pull });
    assert!(!worker.has_pipelined_gradient(), "the computation of the pipelined gradient may stop");
    deliver_parameters(&mut worker, [parameters_reply(8, 9), parameters_reply(8, 9)], 7);
    assert!(!worker.has_pipelined_gradient());
    assert_eq!(push(&mut worker), (9, 9, [Some(2); 2]), "the gradient is computed on the latest parameters");
    acknowledge(&mut worker, 2);
    deliver_parameters(&mut worker, [parameters_reply(9, 10), parameters_reply(9, 10)], 8);
    assert_eq!(push(&mut worker).0, 9, "the next gradient uses the same parameters");
}

#[test]
fn pipelined_gradient_is_discarded_if_step_changes_after_ack() {
    let mut worker = worker_with_push_in_flight();
    acknowledge(&mut worker, 2);
    handle(&mut worker, admitted(resume_at(3, 3)));
    assert!(worker.has_pipelined_gradient());
    handle(&mut worker, admitted(resume_at(3, 4)));
    assert!(!worker.has_pipelined_gradient());
}

#[test]
fn pipelined_gradient_from_old_lineage_is_discarded() {
    let mut worker = worker_with_push_in_flight();
    let sent = handle(&mut worker, restored(resume_at(1, 1), false));
    assert_eq!(sent[0], Effect::PushCompleted(PushResult::Unused));
    let pull = Some(Pull { step: Step(2), cached_version: None });
    assert_eq!(sent[1], Effect::Send { shard: 0, push: None, pull });
    deliver_parameters(&mut worker, [parameters_reply(2, 1), parameters_reply(2, 1)], 1);
    assert!(!worker.has_pipelined_gradient());
    assert_eq!(push(&mut worker), (1, 3, [None; 2]), "neither buffer belongs to the new lineage");
}

#[test]
fn explicit_pull_discards_pipelined_gradient() {
    let mut worker = pipelined_worker();
    handle(&mut worker, Event::Push { work: WORK, pull: false });
    acknowledge(&mut worker, 0);
    assert!(worker.has_pipelined_gradient() && !worker.is_busy());
    let pull = Some(Pull { step: Step(2), cached_version: None });
    assert_eq!(handle(&mut worker, Event::Pull)[0], Effect::Send { shard: 0, push: None, pull });
    deliver_parameters(&mut worker, [parameters_reply(2, 1), parameters_reply(2, 1)], 1);
    assert!(!worker.has_pipelined_gradient());
    assert_eq!(push(&mut worker).0, 1);
}

#[test]
fn pipelined_gradient_is_discarded_when_training_ends() {
    let mut worker = worker_with_push_in_flight();
    acknowledge(&mut worker, 2);
    reply(&mut worker, 0, Reply::Finished);
    assert_eq!(reply(&mut worker, 1, Reply::Finished), [Effect::Finished]);
    assert!(!worker.has_pipelined_gradient());
}

#[test]
fn one_in_flight_uses_one_buffer_without_pipelining() {
    let mut worker = super::ready_worker();
    for sequence in 0..3 {
        assert_eq!(
            (worker.latest_buffer(), worker.incoming_buffer(), worker.has_pipelined_gradient()),
            (0, 0, false)
        );
        assert_eq!(push(&mut worker), (sequence, sequence + 1, [Some(sequence); 2]));
        assert_eq!(
            (worker.latest_buffer(), worker.incoming_buffer(), worker.has_pipelined_gradient()),
            (0, 0, false)
        );
        acknowledge(&mut worker, sequence);
        reply(&mut worker, 0, parameters_reply(sequence + 1, sequence + 1));
        reply(&mut worker, 1, parameters_reply(sequence + 1, sequence + 1));
    }
}

#[test]
#[should_panic(expected = "2 gradients in flight")]
fn held_ack_policy_rejects_pipelining() {
    let _worker = Worker::new(1, AckPolicy::Held).with_in_flight(2);
}
