//! Tests pull replies that are patches or that omit unchanged parameters. A worker applies each reply exactly
//! once or not at all, and requests the right data after a disconnect.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use windlass_common::codec::{Codec, FixedWidthLayout, Patch};
use windlass_common::ids::{Examples, Sequence, ShardId, Step, Version};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::wire::{Body, Outcome, Pull, PullReply, ResumePoint};
use windlass_transport::{Connection, Endpoint, Limits, SparsePayload};
use windlass_worker::client::{Client, ClientError, Next, Timeouts};

use crate::scripted::{PARAMETER_COUNT, ScriptedRun, ServerStream};

const TEST_TIMEOUT: Duration = Duration::from_secs(40);

/// The server's copy of the parameters that it has sent, against which it computes patches. Each of the two
/// shards holds half of the model's only variable.
struct Reference {
    /// The patch format of the plan's pull codec.
    patch: Patch,
    /// The parameters that the worker should have after applying all patches, indexed by shard.
    slices: [Vec<f32>; 2],
}

impl Reference {
    fn new(scene: &ScriptedRun) -> Self {
        let slices = [0, 1].map(|shard| vec![1.0; scene.parts(ShardId(shard))[0].elements as usize]);
        Self { patch: Patch::for_codec(scene.plan.codecs.pull).unwrap(), slices }
    }

    /// Returns a shard's patch for `version`, and applies it to the reference. The target parameters differ
    /// from version to version.
    fn next_patch(&mut self, shard: usize, version: u64) -> Vec<u8> {
        let wanted = |i: usize| ((i as u64 * 7 + version * 13) % 101) as f32;
        let values: Vec<f32> = (0..self.slices[shard].len()).map(wanted).collect();
        let mut bytes = Vec::new();
        self.patch.write(&values, &mut self.slices[shard], &mut bytes);
        bytes
    }

    fn full_payload(&self, shard: usize) -> Vec<u8> {
        self.slices[shard].iter().flat_map(|value| value.to_le_bytes()).collect()
    }

    fn parameters(&self) -> Vec<f32> {
        self.slices.concat()
    }
}

/// The server's connection and streams for one incarnation of a worker.
struct WorkerSession {
    connection: Connection,
    /// Keeps the control stream open, so that the worker's session does not end.
    _control: ServerStream,
    /// The server's end of each shard's stream, indexed by shard.
    shards: Vec<ServerStream>,
}

async fn admit(scene: &ScriptedRun, endpoint: &Endpoint, incarnation: u32, next: u64) -> WorkerSession {
    let connection = endpoint.accept().await.unwrap().finish().await.unwrap();
    let (mut control, first) = ServerStream::accept(&connection).await.unwrap();
    assert!(matches!(first.body, Body::JoinWorker { .. }), "{first:?}");
    control.incarnation = incarnation;
    control.send(scene.welcome(ResumePoint { sequence: Sequence(next), step: Step(next) })).await;
    let mut shards = Vec::new();
    for _ in 0..2 {
        let (mut stream, first) = ServerStream::accept(&connection).await.unwrap();
        let Body::Open { shard } = first.body else { panic!("{first:?}") };
        stream.incarnation = incarnation;
        shards.push((shard, stream));
    }
    shards.sort_by_key(|(shard, _)| *shard);
    WorkerSession {
        connection,
        _control: control,
        shards: shards.into_iter().map(|(_, stream)| stream).collect(),
    }
}

fn pull_reply(scene: &ScriptedRun, shard: usize, version: u64, payload_bytes: usize) -> Body {
    Body::Parameters(PullReply {
        step: Step(version),
        version: Version(version),
        examples: Examples(0),
        pushes: 0,
        updated_at_us: 0,
        held_us: 0,
        clients: Vec::new(),
        codec: scene.plan.codecs.pull,
        parts: scene.parts(ShardId(shard as u32)),
        payload_bytes: payload_bytes as u64,
    })
}

impl WorkerSession {
    async fn send_reply(&mut self, scene: &ScriptedRun, shard: usize, version: u64, payload: Vec<u8>) {
        let body = pull_reply(scene, shard, version, payload.len());
        self.shards[shard].send_with_payload(body, payload.into()).await;
    }

    /// Answers the first pull, which must request the full parameters.
    async fn answer_first_pull(&mut self, scene: &ScriptedRun, reference: &Reference) {
        for shard in 0..2 {
            assert_eq!(self.next_pull_position(shard).await, (0, None));
            self.send_reply(scene, shard, 0, reference.full_payload(shard)).await;
        }
    }

    /// Receives the next pull, and returns its step and cached version.
    async fn next_pull_position(&mut self, shard: usize) -> (u64, Option<u64>) {
        let Pull { step, cached_version, .. } = self.next_pull(shard).await;
        (step.0, cached_version.map(|version| version.0))
    }

    async fn next_pull(&mut self, shard: usize) -> Pull {
        let header = self.shards[shard].next_message().await;
        let (Body::Pull(pull) | Body::Push { pull: Some(pull), .. }) = header.body else {
            panic!("{header:?}")
        };
        pull
    }

    async fn send_applied(&mut self, shard: usize, sequence: u64) {
        let outcome = Outcome::Applied { version: Version(sequence + 1), staleness: 0 };
        self.shards[shard].send(Body::Settled { sequence: Sequence(sequence), outcome }).await;
    }
}

fn scene() -> (ScriptedRun, Endpoint) {
    let (mut scene, endpoint) = ScriptedRun::new(2, Limits::default());
    scene.plan.codecs.pull = "topk:5%".parse().unwrap();
    (scene, endpoint)
}

async fn join_and_pull(scene: &ScriptedRun) -> (Client, AlignedFloats) {
    let mut client = Client::join(scene.join_options(Timeouts::default())).await.unwrap();
    let mut values = client.values();
    assert_eq!(client.pull(&mut values).await.unwrap(), Next::Step(Step(0)));
    assert!(values.len() as u64 == PARAMETER_COUNT && values.iter().all(|&v| v == 1.0));
    (client, values)
}

async fn push_pull(client: &mut Client, values: &mut [f32]) -> Result<Next, ClientError> {
    let (gradient, work) = (client.gradient(), client.batch(1, 0.5));
    client.push_pull(gradient, work, values).await
}

/// Runs the server and the worker to completion. The server's result, which holds its connections, stays
/// alive until the worker is done.
async fn run_both<T, U>(server: impl Future<Output = T>, worker: impl Future<Output = U>) -> (T, U) {
    let both = async { tokio::join!(server, worker) };
    tokio::time::timeout(TEST_TIMEOUT, both).await.expect("the test must end in time")
}

#[tokio::test]
async fn patches_advance_local_parameters_to_reply_version() {
    let (scene, endpoint) = scene();
    let mut reference = Reference::new(&scene);
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, 0).await;
        session.answer_first_pull(&scene, &reference).await;
        // Advance by one version, and then by three.
        for (sequence, versions) in [(0, 1..2), (1, 2..5)] {
            let last = versions.end - 1;
            for shard in 0..2 {
                let (_, have) = session.next_pull_position(shard).await;
                assert_eq!(have, Some(versions.start - 1));
                session.send_applied(shard, sequence).await;
                let patches: Vec<u8> =
                    versions.clone().flat_map(|v| reference.next_patch(shard, v)).collect();
                session.send_reply(&scene, shard, last, patches).await;
            }
        }
        (session, reference.parameters())
    };
    let worker = async {
        let (mut client, mut values) = join_and_pull(&scene).await;
        assert_eq!(push_pull(&mut client, &mut values).await.unwrap(), Next::Step(Step(1)));
        assert_eq!(push_pull(&mut client, &mut values).await.unwrap(), Next::Step(Step(4)));
        values
    };
    let ((_session, expected), found) = run_both(server, worker).await;
    assert!(*found == *expected, "the values are those of the reference");
    assert!(
        found.contains(&1.0) && found.iter().any(|&v| v != 1.0),
        "some parameters must have changed, but not all"
    );
}

#[tokio::test]
async fn disconnect_during_patch_refetches_only_incomplete_shards() {
    let (scene, endpoint) = scene();
    let mut reference = Reference::new(&scene);
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, 0).await;
        session.answer_first_pull(&scene, &reference).await;
        for shard in 0..2 {
            assert_eq!(session.next_pull_position(shard).await, (1, Some(0)));
            session.send_applied(shard, 0).await;
        }
        let [first, second] = [0, 1].map(|shard| reference.next_patch(shard, 1));
        session.send_reply(&scene, 0, 1, first).await;
        let half = second[..second.len() / 2].to_vec();
        let body = pull_reply(&scene, 1, 1, second.len());
        session.shards[1].send_partial(body, half.into()).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        session.connection.close(0, "broken");
        let mut session = admit(&scene, &endpoint, 2, 1).await;
        assert_eq!(session.next_pull_position(0).await, (1, Some(1)), "the first shard's patch has arrived");
        assert_eq!(session.next_pull_position(1).await, (1, None), "the second shard's patch is incomplete");
        let patch = reference.next_patch(0, 2);
        session.send_reply(&scene, 0, 2, patch).await;
        reference.next_patch(1, 2);
        session.send_reply(&scene, 1, 2, reference.full_payload(1)).await;
        (session, reference.parameters())
    };
    let worker = async {
        let (mut client, mut values) = join_and_pull(&scene).await;
        assert_eq!(push_pull(&mut client, &mut values).await.unwrap(), Next::Step(Step(2)));
        values
    };
    let ((_session, expected), found) = run_both(server, worker).await;
    assert!(*found == *expected, "the values are those of the reference");
}

#[tokio::test]
async fn invalid_patch_fails_and_leaves_parameters_unchanged() {
    for (what, expected_message) in [("too many", "bytes of slices"), ("out of order", "are not increasing")]
    {
        let (scene, endpoint) = scene();
        let mut reference = Reference::new(&scene);
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, 0).await;
            session.answer_first_pull(&scene, &reference).await;
            session.next_pull_position(0).await;
            session.send_applied(0, 0).await;
            let mut patch = reference.next_patch(0, 1);
            match what {
                "too many" => patch.extend_from_within(..),
                _ => patch.swap(0, 1),
            }
            session.send_reply(&scene, 0, 1, patch).await;
            session
        };
        let worker = async {
            let (mut client, mut values) = join_and_pull(&scene).await;
            let error = push_pull(&mut client, &mut values).await.unwrap_err();
            (error.to_string(), values)
        };
        let (_session, (error, values)) = run_both(server, worker).await;
        assert!(error.contains(expected_message), "{what}: {error}");
        assert!(values.iter().all(|&v| v == 1.0), "{what}");
    }
}

/// Returns `count` parameters, of which the first `CHANGING_ELEMENTS` depend on `version` and the rest are
/// constant.
fn parameters_at_version(count: usize, version: u64) -> Vec<f32> {
    let mut values = vec![1.0; count];
    values[..CHANGING_ELEMENTS]
        .iter_mut()
        .enumerate()
        .for_each(|(i, value)| *value = (version * 7 + i as u64) as f32);
    values
}

/// The number of parameters that change between versions, which is a whole number of blocks.
const CHANGING_ELEMENTS: usize = 6400;

fn encoded(codec: Codec, count: usize, version: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec.encode_alone(&parameters_at_version(count, version), &mut bytes);
    bytes
}

/// Encodes the parameters with the unchanged ranges omitted. Those ranges are filled with garbage, which the
/// worker must ignore.
fn sparse_payload(codec: Codec, count: usize, version: u64) -> SparsePayload {
    let mut bytes = encoded(codec, count, version);
    let [all, changing] = [count, CHANGING_ELEMENTS].map(|values| codec.pieces(values).unwrap());
    let FixedWidthLayout { header_bytes, element_bytes } = all;
    let gaps =
        [changing.header_bytes..header_bytes, header_bytes + CHANGING_ELEMENTS * element_bytes..bytes.len()];
    gaps.iter().for_each(|gap| bytes[gap.clone()].fill(0xff));
    let mut payload = SparsePayload::default();
    payload.push(&Bytes::from(bytes), gaps.into_iter().filter(|gap| !gap.is_empty()));
    payload
}

#[tokio::test]
async fn omitted_bytes_are_taken_from_previous_version() {
    for codec in ["f32", "bf16", "f16", "int8"].map(|codec| codec.parse::<Codec>().unwrap()) {
        let (mut scene, endpoint) = ScriptedRun::new(2, Limits::default());
        scene.plan.codecs.pull = codec;
        let counts = [0, 1].map(|shard| scene.parts(ShardId(shard))[0].elements as usize);
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, 0).await;
            for (shard, &count) in counts.iter().enumerate() {
                assert!(
                    !session.next_pull(shard).await.in_place,
                    "{codec}: the worker has no parameters yet"
                );
                session.send_reply(&scene, shard, 0, encoded(codec, count, 0)).await;
            }
            for version in [1, 2] {
                for (shard, &count) in counts.iter().enumerate() {
                    let Pull { cached_version, in_place, .. } = session.next_pull(shard).await;
                    assert_eq!((cached_version, in_place), (Some(Version(version - 1)), true), "{codec}");
                    session.send_applied(shard, version - 1).await;
                    let len = encoded(codec, count, version).len();
                    let body = pull_reply(&scene, shard, version, len);
                    let payload = sparse_payload(codec, count, version);
                    session.shards[shard].send_sparse(body, payload).await;
                }
            }
            for shard in 0..2 {
                session.next_pull(shard).await;
            }
            session.connection.close(0, "broken");
            let mut session = admit(&scene, &endpoint, 2, 3).await;
            for (shard, &count) in counts.iter().enumerate() {
                let Pull { in_place, .. } = session.next_pull(shard).await;
                assert!(!in_place, "{codec}: part of the reply may have arrived");
                session.send_applied(shard, 2).await;
                session.send_reply(&scene, shard, 3, encoded(codec, count, 3)).await;
            }
            session
        };
        let worker = async {
            let mut client = Client::join(scene.join_options(Timeouts::default())).await.unwrap();
            let mut values = client.values();
            assert_eq!(client.pull(&mut values).await.unwrap(), Next::Step(Step(0)));
            for version in 0..4 {
                let expected = counts.map(|count| {
                    let mut expected = vec![f32::NAN; count];
                    codec.decode(&encoded(codec, count, version), &mut expected).unwrap();
                    expected
                });
                assert!(*values == expected.concat(), "{codec}, version {version}");
                if version < 3 {
                    assert_eq!(
                        push_pull(&mut client, &mut values).await.unwrap(),
                        Next::Step(Step(version + 1))
                    );
                }
            }
        };
        run_both(server, worker).await;
    }
}
