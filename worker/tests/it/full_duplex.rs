//! Tests that a worker pushes the buckets of a large model in order, and receives replies while other buckets
//! are still unsent.

use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use futures_util::future::join_all;
use rkyv::util::AlignedVec;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use windlass_common::ids::{Sequence, ShardId, Step, Version};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::wire::{Body, HEADER_BYTES_MAX, Outcome, ResumePoint};
use windlass_transport::{Endpoint, Limits};
use windlass_worker::client::{BlockingClient, Next, OverlappedPush, Timeouts};

use crate::scripted::{ScriptedRun, ServerStream};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const MIB: usize = 1 << 20;

/// Creates a run with one server, which has one shard per model layer.
fn scene(layers: u32, layer_bytes: usize) -> (ScriptedRun, Endpoint) {
    let (mut scene, endpoint) = ScriptedRun::new(layers, Limits::default());
    let layer = |index| Variable::new(format!("layer{index}"), &[layer_bytes as u64 / 4], Initializer::Zeros);
    scene.plan.model.variables = (0..layers).map(layer).collect();
    (scene, endpoint)
}

/// Starts a worker that pulls and then takes one step. The task returns the worker's final parameters.
fn spawn_worker(
    scene: &ScriptedRun,
    step: impl FnOnce(&mut BlockingClient, &[f32], &mut [f32]) -> Next + Send + 'static,
) -> JoinHandle<Vec<f32>> {
    let options = scene.join_options(Timeouts::default());
    spawn_blocking(move || {
        let mut client = BlockingClient::join(options, pending()).unwrap();
        let mut parameters = client.values().to_vec();
        client.pull(&mut parameters).unwrap();
        assert_eq!(step(&mut client, &vec![0.5; parameters.len()], &mut parameters), Next::Step(Step(1)));
        parameters
    })
}

/// Admits the worker and answers its first pull. Returns the control stream and the shard streams.
async fn admit(scene: &ScriptedRun, endpoint: &Endpoint) -> (ServerStream, Vec<ServerStream>) {
    let connection = endpoint.accept().await.unwrap().finish().await.unwrap();
    let (mut control, _) = ServerStream::accept(&connection).await.unwrap();
    control.send(scene.welcome(ResumePoint::default())).await;
    let mut shards = Vec::new();
    for _ in 0..scene.plan.cluster.shards() {
        let (stream, first) = ServerStream::accept(&connection).await.unwrap();
        let Body::Open { shard } = first.body else { panic!("{first:?}") };
        shards.push((shard, stream));
    }
    shards.sort_by_key(|(shard, _)| *shard);
    for (shard, stream) in &mut shards {
        stream.receive().await.unwrap();
        let (body, payload) = scene.pull_reply(*shard, 0, 0, 1.0);
        stream.send_with_payload(body, payload).await;
    }
    (control, shards.into_iter().map(|(_, stream)| stream).collect())
}

/// Replies to a push with parameters that are all 2.
async fn reply(scene: &ScriptedRun, shard: usize, stream: &mut ServerStream) {
    let outcome = Outcome::Applied { version: Version(1), staleness: 0 };
    stream.send(Body::Settled { sequence: Sequence(0), outcome }).await;
    let (body, payload) = scene.pull_reply(ShardId(shard as u32), 1, 1, 2.0);
    stream.send_with_payload(body, payload).await;
}

/// The whole push fits in the connection's flow control windows, so only the stream priorities determine the
/// order of arrival.
#[tokio::test]
async fn the_last_bucket_arrives_before_most_of_the_first() {
    const LAYER_MIB: usize = 15;
    let (scene, endpoint) = scene(2, LAYER_MIB * MIB);
    let worker = spawn_worker(&scene, |client, gradient, parameters| {
        client.push_pull_surely(&[gradient], (client.batch(1, 0.0), None), parameters).unwrap()
    });
    let (_control, mut shards) = timeout(TEST_TIMEOUT, admit(&scene, &endpoint)).await.unwrap();
    let (scene, arrived) = (&scene, &AtomicUsize::new(0));
    let serving = shards.iter_mut().enumerate().map(|(shard, stream)| async move {
        stream.receiver.header(HEADER_BYTES_MAX, &mut AlignedVec::new()).await.unwrap();
        for _ in 0..LAYER_MIB {
            stream.receiver.skip_payload(MIB).await.unwrap();
            arrived.fetch_add(1, Ordering::Relaxed);
        }
        let arrived = arrived.load(Ordering::Relaxed);
        reply(scene, shard, stream).await;
        arrived
    });
    let complete_after_mib = timeout(TEST_TIMEOUT, join_all(serving)).await.unwrap();
    assert!(complete_after_mib[1] < 2 * LAYER_MIB - 4, "{complete_after_mib:?}");
    assert!(worker.await.unwrap().iter().all(|&value| value == 2.0));
}

/// A reply is larger than the worker's window, so the server can finish sending it only if the worker reads it.
#[tokio::test]
async fn a_reply_is_received_before_the_earlier_layers_have_a_gradient() {
    let (scene, endpoint) = scene(2, Limits::default().local_stream_window as usize + MIB);
    let (replied, until_replied) = mpsc::channel();
    let worker = spawn_worker(&scene, move |client, gradient, parameters| {
        let mut push = OverlappedPush::begin(client, client.batch(1, 0.0), None).unwrap();
        push.send_from(1, gradient);
        until_replied.recv_timeout(TEST_TIMEOUT).unwrap();
        push.end(client, gradient, parameters).unwrap()
    });
    let (_control, mut shards) = timeout(TEST_TIMEOUT, admit(&scene, &endpoint)).await.unwrap();
    for (shard, stream) in shards.iter_mut().enumerate().rev() {
        let push = timeout(TEST_TIMEOUT, stream.receive()).await.unwrap().unwrap();
        assert!(matches!(push.body, Body::Push { .. }), "{push:?}");
        timeout(TEST_TIMEOUT, reply(&scene, shard, stream)).await.unwrap();
        let _ = replied.send(());
    }
    assert!(worker.await.unwrap().iter().all(|&value| value == 2.0));
}
