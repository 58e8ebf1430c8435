//! Tests the messages that a worker sends when it must pull from a shard again, or rejoin as a new
//! incarnation.

use std::future::Future;
use std::time::Duration;

use windlass_common::ids::{Incarnation, Lineage, Sequence, ShardId, Step, Version};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::wire::{Body, Header, Outcome, Pull, Push, Reject, ResumePoint, StopReason, WaitReason};
use windlass_transport::{Connection, Endpoint, Limits};
use windlass_worker::client::{Client, ClientError, Next, PushResult, Timeouts};

use crate::scripted::{ScriptedRun, ServerStream, WORKER, settled_late};

const TEST_TIMEOUT: Duration = Duration::from_secs(40);

/// The server's connections and streams for one incarnation of a worker.
struct WorkerSession {
    /// Keeps the worker's connections open until the session is dropped.
    _connections: Vec<Connection>,
    /// The coordinator's end of the control stream.
    control: ServerStream,
    /// The server's end of each shard's stream, indexed by shard.
    shards: [ServerStream; 2],
}

/// Accepts a worker's join, and welcomes it with the given lineage, incarnation and resume point.
async fn welcome(
    scene: &ScriptedRun,
    endpoint: &Endpoint,
    (lineage, incarnation): (u32, u32),
    next: ResumePoint,
) -> (Connection, ServerStream) {
    let connection = endpoint.accept().await.unwrap().finish().await.unwrap();
    let (mut control, first) = ServerStream::accept(&connection).await.unwrap();
    assert!(matches!(first.body, Body::JoinWorker { .. }), "{first:?}");
    (control.lineage, control.incarnation) = (lineage, incarnation);
    control.send(scene.welcome(next)).await;
    (connection, control)
}

/// Accepts the shard streams that an admitted worker opens on the given connections.
async fn accept_shard_streams(
    control: ServerStream,
    connections: Vec<Connection>,
    connection_indices: [usize; 2],
) -> WorkerSession {
    let mut shards = [None, None];
    for of in connection_indices {
        let (mut stream, first) = ServerStream::accept(&connections[of]).await.unwrap();
        let Body::Open { shard } = first.body else { panic!("{first:?}") };
        let of = (control.lineage, control.incarnation);
        assert_eq!((first.lineage, first.incarnation), (Lineage(of.0), Incarnation(of.1)));
        (stream.lineage, stream.incarnation) = of;
        shards[shard.0 as usize] = Some(stream);
    }
    WorkerSession { _connections: connections, control, shards: shards.map(Option::unwrap) }
}

/// Admits a worker with the given incarnation and resume point, and accepts its shard streams.
async fn admit(
    scene: &ScriptedRun,
    endpoint: &Endpoint,
    incarnation: u32,
    next: ResumePoint,
) -> WorkerSession {
    let (connection, control) = welcome(scene, endpoint, (0, incarnation), next).await;
    accept_shard_streams(control, vec![connection], [0, 0]).await
}

impl WorkerSession {
    /// Sends one shard's pull reply, with every parameter set to `value`.
    async fn send_parameters(&mut self, scene: &ScriptedRun, shard: usize, step: u64, value: f32) {
        let (body, payload) = scene.pull_reply(ShardId(shard as u32), step, step, value);
        self.shards[shard].send_with_payload(body, payload).await;
    }

    /// Answers an incarnation's first pull, which must have no cached version, with the parameters for
    /// `step`.
    async fn answer_first_pull(&mut self, scene: &ScriptedRun, step: u64, value: f32) {
        for shard in 0..2 {
            let request = self.shards[shard].next_message().await;
            assert_eq!(pull_position(&request.body), (step, None));
            self.send_parameters(scene, shard, step, value).await;
        }
    }

    /// Asserts that the next message on both shard streams is the given push from the given incarnation.
    async fn expect_push(&mut self, incarnation: u32, sequence: u64, step: u64, base: u64) {
        for stream in &mut self.shards {
            let Header { body: Body::Push { push, .. }, incarnation: of, .. } = stream.next_message().await
            else {
                panic!("expected a push")
            };
            let Push { sequence: s, step: t, base_version: b, .. } = push;
            assert_eq!((of, s, t), (Incarnation(incarnation), Sequence(sequence), Step(step)));
            assert_eq!(b, Version(base));
        }
    }

    /// Acknowledges the push on both shards, and sends the updated parameters.
    async fn apply(&mut self, scene: &ScriptedRun, sequence: u64, next: u64, value: f32) {
        for shard in 0..2 {
            let outcome = Outcome::Applied { version: Version(next), staleness: 0 };
            self.shards[shard].send(Body::Settled { sequence: Sequence(sequence), outcome }).await;
            self.send_parameters(scene, shard, next, value).await;
        }
    }
}

fn pull_position(body: &Body) -> (u64, Option<u64>) {
    let Body::Pull(Pull { step, cached_version, .. }) = body else { panic!("{body:?}") };
    (step.0, cached_version.map(|v| v.0))
}

fn resume_at(sequence: u64, step: u64) -> ResumePoint {
    ResumePoint { sequence: Sequence(sequence), step: Step(step) }
}

fn lease_expired() -> Body {
    Body::ControlRejected(Reject::LeaseExpired { worker: WORKER, silent_s: 10 })
}

fn stale_incarnation(found: u32, current: u32) -> Body {
    let (found, current) = (Incarnation(found), Incarnation(current));
    let reason = Reject::StaleIncarnation { worker: WORKER, found, current };
    Body::Rejected { sequence: Some(Sequence(0)), reason }
}

/// Joins the run and pulls the parameters for step 0.
async fn join_and_pull(scene: &ScriptedRun) -> (Client, AlignedFloats) {
    let mut client = Client::join(scene.join_options(Timeouts::default())).await.unwrap();
    let mut parameters = client.values();
    assert_eq!(client.pull(&mut parameters).await.unwrap(), Next::Step(Step(0)));
    (client, parameters)
}

async fn push_pull(client: &mut Client, parameters: &mut [f32]) -> Result<Next, ClientError> {
    let (gradient, work) = (client.gradient(), client.batch(1, 0.5));
    client.push_pull(gradient, work, parameters).await
}

/// Runs the server and the worker to completion. The server's result, which holds its connections, stays
/// alive until the worker is done.
async fn run_both<T>(server: impl Future<Output = T>, worker: impl Future<Output = ()>) {
    let both = async { tokio::join!(server, worker) };
    tokio::time::timeout(TEST_TIMEOUT, both).await.expect("the test must end in time");
}

fn shard_parameters(scene: &ScriptedRun, shard: u32, parameters: &[f32]) -> Vec<f32> {
    let placement = scene.plan.placement().unwrap();
    let slices = placement.slices().iter().filter(|s| s.shard == ShardId(shard));
    slices.flat_map(|s| parameters[s.start as usize..][..s.len as usize].to_vec()).collect()
}

#[tokio::test]
async fn only_the_lagging_shard_is_pulled_again() {
    let (scene, endpoint) = ScriptedRun::new(2, Limits::default());
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
        session.answer_first_pull(&scene, 0, 1.0).await;
        session.expect_push(1, 0, 0, 0).await;
        session.shards[0].send(settled_late(Sequence(0), 7)).await;
        session.send_parameters(&scene, 0, 7, 7.0).await;
        session.shards[1]
            .send(Body::Waiting { step: Step(1), wait: WaitReason::Close { step: Step(5) } })
            .await;
        session.shards[1].send(settled_late(Sequence(0), 6)).await;
        session.send_parameters(&scene, 1, 6, 6.0).await;
        let again = session.shards[1].next_message().await;
        assert_eq!(pull_position(&again.body), (7, Some(6)));
        session.shards[1]
            .send(Body::Waiting { step: Step(7), wait: WaitReason::Close { step: Step(6) } })
            .await;
        session.send_parameters(&scene, 1, 7, 8.0).await;
        // The worker did not pull from shard 0 again, so the next message on that stream is the next push.
        session.expect_push(1, 1, 7, 7).await;
        session.apply(&scene, 1, 8, 9.0).await;
        session
    };
    let worker = async {
        let (mut client, mut parameters) = join_and_pull(&scene).await;
        assert_eq!(push_pull(&mut client, &mut parameters).await.unwrap(), Next::Step(Step(7)));
        for (shard, value) in [(0, 7.0), (1, 8.0)] {
            let found = shard_parameters(&scene, shard, &parameters);
            assert!(!found.is_empty() && found.iter().all(|&v| v == value), "shard {shard}");
        }
        assert_eq!(push_pull(&mut client, &mut parameters).await.unwrap(), Next::Step(Step(8)));
        assert!(parameters.iter().all(|&v| v == 9.0));
    };
    run_both(server, worker).await;
}

/// How a worker learns that it has been evicted.
#[derive(Clone, Copy, Debug)]
enum EvictionSource {
    /// The coordinator reports that the lease has expired.
    Coordinator,
    /// A shard rejects the incarnation as stale, and then the coordinator reports the reason.
    ShardThenCoordinator,
    /// A shard rejects the incarnation as stale, and the coordinator never reports the reason.
    ShardOnly,
}

async fn evict_worker(session: &mut WorkerSession, how: EvictionSource) {
    session.shards[0].send(Body::Held { sequence: Sequence(0), step: Step(0), has_new_clients: false }).await;
    match how {
        EvictionSource::Coordinator => session.control.send(lease_expired()).await,
        EvictionSource::ShardThenCoordinator => {
            session.shards[1].send(stale_incarnation(1, 2)).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            session.control.send(lease_expired()).await;
        }
        EvictionSource::ShardOnly => session.shards[1].send(stale_incarnation(1, 2)).await,
    }
}

#[tokio::test]
async fn evicted_worker_rejoins_and_resends_valid_push() {
    for how in [EvictionSource::Coordinator, EvictionSource::ShardThenCoordinator, EvictionSource::ShardOnly]
    {
        let (scene, endpoint) = ScriptedRun::new(2, Limits::default());
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
            session.answer_first_pull(&scene, 0, 1.0).await;
            session.expect_push(1, 0, 0, 0).await;
            evict_worker(&mut session, how).await;
            // One shard lacks the push, so the worker must resume by resending it.
            let mut next = admit(&scene, &endpoint, 2, resume_at(0, 0)).await;
            next.expect_push(2, 0, 0, 0).await;
            next.apply(&scene, 0, 1, 2.0).await;
            next
        };
        let worker = async {
            let (mut client, mut parameters) = join_and_pull(&scene).await;
            assert_eq!(
                push_pull(&mut client, &mut parameters).await.unwrap(),
                Next::Step(Step(1)),
                "{how:?}"
            );
            assert!(parameters.iter().all(|&v| v == 2.0), "{how:?}");
        };
        run_both(server, worker).await;
    }
}

#[tokio::test]
async fn settled_or_outdated_push_is_not_reapplied_after_rejoin() {
    // Each case is a resume point and the outcome that it implies for push 0.
    for (next, taken) in [(resume_at(1, 3), PushResult::Applied), (resume_at(0, 3), PushResult::Unused)] {
        for how in [EvictionSource::Coordinator, EvictionSource::ShardThenCoordinator] {
            let (scene, endpoint) = ScriptedRun::new(2, Limits::default());
            let server = async {
                let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
                session.answer_first_pull(&scene, 0, 1.0).await;
                session.expect_push(1, 0, 0, 0).await;
                evict_worker(&mut session, how).await;
                let mut session = admit(&scene, &endpoint, 2, next).await;
                if taken == PushResult::Applied {
                    // The worker resends the push to learn its outcome.
                    session.expect_push(2, 0, 0, 0).await;
                    for stream in &mut session.shards {
                        let outcome = Outcome::Applied { version: Version(1), staleness: 0 };
                        stream.send(Body::Settled { sequence: Sequence(0), outcome }).await;
                    }
                }
                for shard in 0..2 {
                    // The cached parameters are intact, because no pull was in flight.
                    let request = session.shards[shard].next_message().await;
                    assert_eq!(pull_position(&request.body), (3, Some(0)), "no push precedes this pull");
                    session.send_parameters(&scene, shard, 3, 3.0).await;
                }
                session
            };
            let worker = async {
                let (mut client, mut parameters) = join_and_pull(&scene).await;
                let (gradient, work) = (client.gradient(), client.batch(1, 0.5));
                assert_eq!(client.push(gradient, work).await.unwrap(), taken, "{how:?}");
                assert_eq!(client.pull(&mut parameters).await.unwrap(), Next::Step(Step(3)));
                assert!(parameters.iter().all(|&v| v == 3.0));
            };
            run_both(server, worker).await;
        }
    }
}

/// The worker is welcomed into a new lineage, and its connection breaks before it has a stream to every
/// shard.
#[tokio::test]
async fn parameters_of_old_lineage_are_discarded_after_two_join_attempts() {
    let (mut scene, first) = ScriptedRun::new(1, Limits::default());
    let second = scene.add_server();
    let admit = async |lineage, incarnation| {
        let (connection, control) = welcome(&scene, &first, (lineage, incarnation), resume_at(0, 0)).await;
        let other = second.accept().await.unwrap().finish().await.unwrap();
        accept_shard_streams(control, vec![connection, other], [0, 1]).await
    };
    let server = async {
        let mut session = admit(1, 1).await;
        session.answer_first_pull(&scene, 0, 1.0).await;
        session.expect_push(1, 0, 0, 0).await;
        drop(session);
        let broken = welcome(&scene, &first, (2, 2), resume_at(0, 0)).await;
        let other = second.accept().await.unwrap();
        drop(broken);
        // Give the worker time to notice. It waits for the second server's connection before it opens
        // streams.
        tokio::time::sleep(Duration::from_millis(300)).await;
        // The worker may have abandoned this connection, because it has lost the coordinator.
        let _other = other.finish().await;
        let mut session = admit(2, 3).await;
        session.answer_first_pull(&scene, 0, 2.0).await;
        session
    };
    let worker = async {
        let (mut client, mut parameters) = join_and_pull(&scene).await;
        assert_eq!(push_pull(&mut client, &mut parameters).await.unwrap(), Next::Step(Step(0)));
        assert!(parameters.iter().all(|&v| v == 2.0));
    };
    run_both(server, worker).await;
}

#[tokio::test]
async fn ended_run_is_not_rejoined() {
    let (scene, endpoint) = ScriptedRun::new(2, Limits::default());
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
        session.answer_first_pull(&scene, 0, 1.0).await;
        session.expect_push(1, 0, 0, 0).await;
        session.shards[1].send(stale_incarnation(1, 2)).await;
        session.control.send(Body::Stop(StopReason::failed("worker 1 was lost"))).await;
        // The client acknowledges the stop by closing its side of the stream.
        while session.control.receive().await.is_some() {}
    };
    let worker = async {
        let (mut client, mut parameters) = join_and_pull(&scene).await;
        let error = push_pull(&mut client, &mut parameters).await.unwrap_err();
        assert_eq!(error.to_string(), "the run has ended: worker 1 was lost");
        client.close().await;
    };
    run_both(server, worker).await;
}

#[tokio::test]
async fn ending_flag_is_cleared_when_run_resumes() {
    for (lineage, is_ending) in [(0, true), (1, false)] {
        let (scene, endpoint) = ScriptedRun::new(2, Limits::default());
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
            session.answer_first_pull(&scene, 0, 1.0).await;
            session.expect_push(1, 0, 0, 0).await;
            session.control.send(Body::Ending).await;
            evict_worker(&mut session, EvictionSource::Coordinator).await;
            let (connection, control) = welcome(&scene, &endpoint, (lineage, 2), resume_at(0, 0)).await;
            let mut session = accept_shard_streams(control, vec![connection], [0, 0]).await;
            if is_ending {
                session.expect_push(2, 0, 0, 0).await;
                session.apply(&scene, 0, 1, 2.0).await;
            } else {
                session.answer_first_pull(&scene, 0, 2.0).await;
            }
            session
        };
        let worker = async {
            let (mut client, mut parameters) = join_and_pull(&scene).await;
            push_pull(&mut client, &mut parameters).await.unwrap();
            assert_eq!(client.watch().is_ending(), is_ending);
        };
        run_both(server, worker).await;
    }
}
