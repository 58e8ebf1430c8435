//! Tests workers that stream their pushes or compute ahead.
//!
//! Even if the connection breaks during an exchange, or shards switch to other parameters, a worker never
//! mixes versions, pushes each gradient once, and reports the version that the gradient was computed on.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use windlass_common::ids::{Examples, Incarnation, Sequence, ShardId, Step, Version};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::placement::Slice;
use windlass_common::plan::{Mode, StalenessScaling};
use windlass_common::wire::{Body, Outcome, PayloadSlice, Pull, ResumePoint};
use windlass_transport::{Connection, Endpoint, Limits};
use windlass_worker::client::Timeouts;
use windlass_worker::models::{Batch, EvalMetrics, InputShape, LayerHooks, Model};
use windlass_worker::training::{TrainingOptions, train_with};

use crate::scripted::{ScriptedRun, ServerStream};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of parameters in the front layer. `TOTAL_LEN` covers both layers.
const FRONT_LEN: usize = 20_000;
/// The number of parameters in both layers of the test model.
const TOTAL_LEN: usize = 50_000;
/// The duration of each of the four phases of a gradient computation. Together they are long enough to enable
/// streaming.
const PHASE_TIME: Duration = Duration::from_millis(4);

/// A model that computes layer by layer, and whose gradient equals the parameters that it was given.
#[derive(Debug)]
struct LayeredEchoModel;

impl Model for LayeredEchoModel {
    fn variables(&self) -> Vec<Variable> {
        let layer = |name, values: usize| Variable::new(name, &[values as u64], Initializer::Zeros);
        vec![layer("front", FRONT_LEN), layer("back", TOTAL_LEN - FRONT_LEN)]
    }

    fn input(&self) -> InputShape {
        InputShape { features: 1, classes: 2 }
    }

    fn gradient(&mut self, _: &[f32], _: Batch<'_>, _: &mut [f32]) -> f32 {
        panic!("the training loop computes layer by layer")
    }

    fn gradient_with(&mut self, passes: &mut dyn LayerHooks, _: Batch<'_>) -> Option<f32> {
        let front = passes.values(0..FRONT_LEN, 0.0)?.to_vec();
        std::thread::sleep(PHASE_TIME);
        let all = passes.values(0..TOTAL_LEN, 0.2)?.to_vec();
        assert!(front == all[..FRONT_LEN], "parameters changed after the model had read them");
        let back = passes.values(FRONT_LEN + 640..TOTAL_LEN, 0.2)?;
        assert!(back == &all[FRONT_LEN + 640..], "the parameters must match the requested range");
        std::thread::sleep(PHASE_TIME);
        passes.loss(0.5, 0.4)?;
        std::thread::sleep(PHASE_TIME);
        passes.room(FRONT_LEN..TOTAL_LEN, false).1.copy_from_slice(&all[FRONT_LEN..]);
        passes.made(FRONT_LEN, 0.7);
        std::thread::sleep(PHASE_TIME);
        passes.room(0..FRONT_LEN, false).1.copy_from_slice(&front);
        passes.made(0, 1.0);
        Some(0.5)
    }

    fn score(&mut self, _: &[f32], _: Batch<'_>) -> EvalMetrics {
        EvalMetrics::default()
    }
}

fn scene(shards: u32) -> (ScriptedRun, Endpoint) {
    let (mut scene, endpoint) = ScriptedRun::new(shards, Limits::default());
    scene.plan.model.variables = LayeredEchoModel.variables();
    scene.plan.data.label_column = "label".into();
    (scene, endpoint)
}

/// A model whose gradient equals the parameters that it was given. It counts newly allocated gradient
/// buffers.
#[derive(Debug)]
struct WholeEchoModel(Arc<AtomicU32>);

impl Model for WholeEchoModel {
    fn variables(&self) -> Vec<Variable> {
        LayeredEchoModel.variables()
    }

    fn input(&self) -> InputShape {
        LayeredEchoModel.input()
    }

    fn gradient(&mut self, values: &[f32], _: Batch<'_>, gradient: &mut [f32]) -> f32 {
        // A reused buffer still holds its previous gradient, and no gradient element in this test is 0.
        let is_new = gradient.iter().all(|&value| value == 0.0);
        self.0.fetch_add(is_new.into(), Ordering::Relaxed);
        gradient.copy_from_slice(values);
        0.5
    }

    fn score(&mut self, _: &[f32], _: Batch<'_>) -> EvalMetrics {
        EvalMetrics::default()
    }
}

/// Trains until the server reports that the run is finished.
async fn run_worker(scene: &ScriptedRun) {
    run_worker_with(scene, LayeredEchoModel).await;
}

async fn run_worker_with(scene: &ScriptedRun, model: impl Model + 'static) {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data.csv");
    let rows: String = (0..40).map(|i| format!("{i},{}\n", i % 2)).collect();
    std::fs::write(&data, format!("feature,label\n{rows}")).unwrap();
    let join = scene.join_options(Timeouts::default());
    let options = TrainingOptions { join, data: Some(data) };
    let train = move || train_with(options, pending(), |_| Ok(Box::new(model)));
    tokio::task::spawn_blocking(train).await.unwrap().unwrap();
}

/// The server's connection and streams for one incarnation of the worker.
struct WorkerSession {
    connection: Connection,
    /// Keeps the control stream open, so that the worker's session does not end.
    _control: ServerStream,
    /// The server's end of each shard's stream, indexed by shard.
    shards: Vec<ServerStream>,
}

fn resume_at(sequence: u64, step: u64) -> ResumePoint {
    ResumePoint { sequence: Sequence(sequence), step: Step(step) }
}

async fn admit(
    scene: &ScriptedRun,
    endpoint: &Endpoint,
    incarnation: u32,
    next: ResumePoint,
) -> WorkerSession {
    let connection = endpoint.accept().await.unwrap().finish().await.unwrap();
    let (mut control, first) = ServerStream::accept(&connection).await.unwrap();
    assert!(matches!(first.body, Body::JoinWorker { .. }), "{first:?}");
    control.incarnation = incarnation;
    control.send(scene.welcome(next)).await;
    let mut shards = Vec::new();
    for _ in 0..scene.plan.cluster.shards() {
        let (mut stream, first) = ServerStream::accept(&connection).await.unwrap();
        let Body::Open { shard } = first.body else { panic!("{first:?}") };
        stream.incarnation = incarnation;
        shards.push((shard, stream));
    }
    shards.sort_by_key(|(shard, _)| *shard);
    let shards = shards.into_iter().map(|(_, stream)| stream).collect();
    WorkerSession { connection, _control: control, shards }
}

impl WorkerSession {
    async fn expect_pull(&mut self, shard: usize, expected: (u64, Option<u64>)) {
        let (header, _) = self.shards[shard].receive_with_payload().await.unwrap();
        let Body::Pull(Pull { step, cached_version, .. }) = header.body else { panic!("{header:?}") };
        assert_eq!((step.0, cached_version.map(|version| version.0)), expected);
    }

    async fn send_parameters(&mut self, scene: &ScriptedRun, shard: usize, step: u64, value: f32) {
        let (body, payload) = scene.pull_reply(ShardId(shard as u32), step, step, value);
        self.shards[shard].send_with_payload(body, payload).await;
    }

    /// Sends only the parameters of the front layer and half of the back layer.
    async fn send_partial_parameters(&mut self, scene: &ScriptedRun, shard: usize, step: u64, value: f32) {
        let (body, payload) = scene.pull_reply(ShardId(shard as u32), step, step, value);
        let bytes = payload.len() * (FRONT_LEN + TOTAL_LEN) / 2 / TOTAL_LEN;
        self.shards[shard].send_partial(body, payload.slice(..bytes)).await;
    }

    /// Asserts that the next message is the given push, computed on parameters that all equal `value`. With
    /// `in_parts`, the last layers must come first.
    async fn expect_push(
        &mut self,
        scene: &ScriptedRun,
        shard: usize,
        (sequence, step, base): (u64, u64, u64),
        value: f32,
        in_parts: bool,
    ) {
        let (header, payload) = self.shards[shard].receive_with_payload().await.unwrap();
        let Body::Push { push, pull } = header.body else { panic!("{header:?}") };
        assert_eq!(header.incarnation, Incarnation(self.shards[shard].incarnation));
        assert_eq!((push.sequence, push.step), (Sequence(sequence), Step(step)));
        assert_eq!((push.base_version, push.loss), (Version(base), 0.5));
        assert_eq!(pull.map(|pull| pull.step), Some(Step(step + 1)));
        let mut parts: Vec<PayloadSlice> = scene.parts(ShardId(shard as u32));
        if in_parts {
            parts.reverse();
        }
        assert_eq!(push.parts, parts);
        let values = payload.as_chunks().0.iter().copied().map(f32::from_le_bytes);
        let others: Vec<f32> = values.filter(|&found| found != value).take(5).collect();
        assert!(others.is_empty(), "push {sequence} was computed on {others:?}, expected only {value}");
    }

    async fn settle(&mut self, shard: usize, sequence: u64) {
        let outcome = Outcome::Applied { version: Version(sequence + 1), staleness: 0 };
        self.shards[shard].send(Body::Settled { sequence: Sequence(sequence), outcome }).await;
    }

    /// Runs two steps. The second push is streamed, and is left unanswered.
    async fn run_first_two_steps(&mut self, scene: &ScriptedRun) {
        for shard in 0..self.shards.len() {
            self.expect_pull(shard, (0, None)).await;
            self.send_parameters(scene, shard, 0, 1.0).await;
        }
        for shard in 0..self.shards.len() {
            self.expect_push(scene, shard, (0, 0, 0), 1.0, false).await;
            self.settle(shard, 0).await;
            self.send_parameters(scene, shard, 1, 2.0).await;
        }
        for shard in 0..self.shards.len() {
            self.expect_push(scene, shard, (1, 1, 1), 2.0, true).await;
        }
    }

    async fn finish(&mut self, sequence: u64) {
        for shard in 0..self.shards.len() {
            self.settle(shard, sequence).await;
            self.shards[shard].send(Body::Finished { examples: Examples(9), held_us: 0 }).await;
        }
        // Wait for the worker to disconnect.
        self.connection.closed().await;
    }
}

/// Runs the server and the worker to completion.
async fn run_both(server: impl Future<Output = ()>, worker: impl Future<Output = ()>) {
    let both = async { tokio::join!(server, worker) };
    tokio::time::timeout(TEST_TIMEOUT, both).await.expect("the test must end in time");
}

#[tokio::test]
async fn overlapped_steps_each_use_their_own_parameters() {
    // In the last two cases, the parameters stay in their wire format until the model needs them.
    for (shards, pull) in [(1, "f32"), (2, "f32"), (1, "bf16"), (2, "f16")] {
        let (mut scene, endpoint) = scene(shards);
        scene.plan.codecs.pull = pull.parse().unwrap();
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
            session.run_first_two_steps(&scene).await;
            for step in 2..5 {
                for shard in 0..shards as usize {
                    session.settle(shard, step - 1).await;
                    session.send_parameters(&scene, shard, step, step as f32 + 1.0).await;
                }
                for shard in 0..shards as usize {
                    session.expect_push(&scene, shard, (step, step, step), step as f32 + 1.0, true).await;
                }
            }
            session.finish(4).await;
        };
        run_both(server, run_worker(&scene)).await;
    }
}

#[tokio::test]
async fn disconnect_during_pull_never_mixes_versions() {
    let (scene, endpoint) = scene(1);
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
        session.run_first_two_steps(&scene).await;
        session.settle(0, 1).await;
        session.send_partial_parameters(&scene, 0, 2, 3.0).await;
        // Let the worker start computing on the front layer, then break the connection.
        tokio::time::sleep(PHASE_TIME * 10).await;
        session.connection.close(0, "broken");
        let mut session = admit(&scene, &endpoint, 2, resume_at(2, 2)).await;
        session.expect_pull(0, (2, None)).await;
        session.send_parameters(&scene, 0, 2, 7.0).await;
        // The gradient is recomputed once all parameters have arrived. It is streamed because of its long
        // compute time.
        session.expect_push(&scene, 0, (2, 2, 2), 7.0, true).await;
        session.finish(2).await;
    };
    run_both(server, run_worker(&scene)).await;
}

#[tokio::test]
async fn disconnect_during_push_resends_it_whole() {
    // The shards lack the push in the first case, and have it in the second. The worker learns its outcome
    // from their replies.
    for next in [resume_at(1, 1), resume_at(2, 2)] {
        let (scene, endpoint) = scene(2);
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
            for shard in 0..2 {
                session.expect_pull(shard, (0, None)).await;
                session.send_parameters(&scene, shard, 0, 1.0).await;
            }
            for shard in 0..2 {
                session.expect_push(&scene, shard, (0, 0, 0), 1.0, false).await;
                session.settle(shard, 0).await;
                session.send_parameters(&scene, shard, 1, 2.0).await;
            }
            // Wait for the start of the push. The back layer is sent before the front layer's gradient has
            // been computed.
            let mut header = rkyv::util::AlignedVec::new();
            session.shards[0].receiver.header(1 << 20, &mut header).await.unwrap().unwrap();
            session.connection.close(0, "broken");
            let mut session = admit(&scene, &endpoint, 2, next).await;
            for shard in 0..2 {
                session.expect_push(&scene, shard, (1, 1, 1), 2.0, false).await;
            }
            for shard in 0..2 {
                session.settle(shard, 1).await;
                session.send_parameters(&scene, shard, 2, 3.0).await;
            }
            for shard in 0..2 {
                session.expect_push(&scene, shard, (2, 2, 2), 3.0, true).await;
            }
            session.finish(2).await;
        };
        run_both(server, run_worker(&scene)).await;
    }
}

#[tokio::test]
async fn step_mismatch_between_shards_recomputes_gradient() {
    let (scene, endpoint) = scene(2);
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
        session.run_first_two_steps(&scene).await;
        // Shard 0 has closed a step that shard 1 has not.
        session.settle(1, 1).await;
        session.send_parameters(&scene, 1, 6, 6.0).await;
        tokio::time::sleep(PHASE_TIME * 5).await;
        session.settle(0, 1).await;
        session.send_parameters(&scene, 0, 7, 8.0).await;
        session.expect_pull(1, (7, Some(6))).await;
        session.send_parameters(&scene, 1, 7, 8.0).await;
        for shard in 0..2 {
            session.expect_push(&scene, shard, (2, 7, 7), 8.0, true).await;
        }
        session.finish(2).await;
    };
    run_both(server, run_worker(&scene)).await;
}

/// Each gradient is computed on the parameters from before the previous step, into the buffer that is not
/// being sent.
#[tokio::test]
async fn two_in_flight_reuse_parameter_and_gradient_buffers() {
    const PUSHES: u64 = 20;
    let (mut scene, endpoint) = scene(1);
    scene.plan.mode = Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 2 };
    let server = async {
        let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
        session.expect_pull(0, (1, None)).await;
        session.send_parameters(&scene, 0, 1, 1.0).await;
        for step in 0..PUSHES {
            let (header, payload) = session.shards[0].receive_with_payload().await.unwrap();
            let Body::Push { push, pull } = header.body else { panic!("{header:?}") };
            let used = step.max(1);
            assert_eq!(
                (push.sequence, push.step, push.base_version),
                (Sequence(step), Step(step), Version(used))
            );
            // The parameters are received into the other buffer, which holds the version from two pulls ago.
            let pull = pull.map(|pull| (pull.step.0, pull.cached_version.map(|version| version.0)));
            assert_eq!(pull, Some((step + 2, (step > 0).then_some(step))));
            assert!(
                payload.as_chunks().0.iter().all(|&value| value == (used as f32).to_le_bytes()),
                "push {step}"
            );
            if step + 1 < PUSHES {
                session.settle(0, step).await;
                session.send_parameters(&scene, 0, step + 2, step as f32 + 2.0).await;
            }
        }
        session.finish(PUSHES - 1).await;
    };
    let new = Arc::new(AtomicU32::new(0));
    run_both(server, run_worker_with(&scene, WholeEchoModel(Arc::clone(&new)))).await;
    let new = new.load(Ordering::Relaxed);
    assert!((2..=5).contains(&new), "{new} buffers for {PUSHES} gradients");
}

/// A model that computes its gradient in blocks, and takes at least the given duration. Each gradient element
/// encodes its own index. When the parameters equal 2, the gradient is accumulated over two halves of the
/// batch.
#[derive(Debug)]
struct BlockwiseModel(Duration);

/// Returns the gradient element at `index`, which bf16 can represent exactly.
fn gradient_at(index: usize) -> f32 {
    (index % 251) as f32
}

impl Model for BlockwiseModel {
    fn variables(&self) -> Vec<Variable> {
        LayeredEchoModel.variables()
    }

    fn input(&self) -> InputShape {
        LayeredEchoModel.input()
    }

    fn gradient(&mut self, _: &[f32], _: Batch<'_>, _: &mut [f32]) -> f32 {
        panic!("the training loop computes layer by layer")
    }

    fn gradient_with(&mut self, passes: &mut dyn LayerHooks, _: Batch<'_>) -> Option<f32> {
        // The front layer starts at 0, and the back layer at `FRONT_LEN`.
        const CUTS: [usize; 6] = [TOTAL_LEN, FRONT_LEN + 640, FRONT_LEN, 12_800, 64, 0];
        let is_batch_split = passes.values(0..TOTAL_LEN, 0.0)?[0] == 2.0;
        let blocks = || CUTS.windows(2).map(|cut| cut[1]..cut[0]);
        std::thread::sleep(self.0);
        for range in blocks().filter(|_| is_batch_split) {
            passes.room(range, is_batch_split).1.fill(1000.0);
        }
        passes.loss(0.5, 0.4)?;
        for range in blocks() {
            let start = range.start;
            for (index, value) in (start..).zip(passes.room(range, is_batch_split).1) {
                *value =
                    if is_batch_split { *value - 1000.0 + gradient_at(index) } else { gradient_at(index) };
            }
            passes.made(start, 1.0);
        }
        Some(0.5)
    }

    fn score(&mut self, _: &[f32], _: Batch<'_>) -> EvalMetrics {
        EvalMetrics::default()
    }
}

#[tokio::test]
async fn blockwise_gradient_arrives_at_correct_offsets() {
    // A slow gradient is streamed. A fast one is encoded block by block, unless a busy machine slows it down.
    let (short, long) = (Duration::ZERO, PHASE_TIME * 4);
    let cases = [("f32", 2), ("bf16", 1), ("bf16", 2), ("f16", 2)];
    for ((codec, shards), compute_time) in cases.into_iter().flat_map(|case| [(case, short), (case, long)]) {
        let (mut scene, endpoint) = scene(shards);
        scene.plan.codecs.push = codec.parse().unwrap();
        let (layout, placement) = (scene.plan.layout().unwrap(), scene.plan.placement().unwrap());
        let server = async {
            let mut session = admit(&scene, &endpoint, 1, resume_at(0, 0)).await;
            for shard in 0..shards as usize {
                session.expect_pull(shard, (0, None)).await;
                session.send_parameters(&scene, shard, 0, 1.0).await;
            }
            for step in 0..3 {
                for shard in 0..shards {
                    let (header, payload) =
                        session.shards[shard as usize].receive_with_payload().await.unwrap();
                    let Body::Push { push, .. } = header.body else { panic!("{header:?}") };
                    let mut parts = scene.parts(ShardId(shard));
                    if compute_time == long && step > 0 {
                        parts.reverse();
                        assert_eq!(push.parts, parts, "the last layers come first");
                    }
                    let slices: Vec<&Slice> =
                        push.parts.iter().map(|part| &placement.slices()[part.slice as usize]).collect();
                    let lengths = || slices.iter().map(|slice| slice.len as usize);
                    let mut found = vec![f32::NAN; lengths().sum()];
                    scene.plan.codecs.push.decode_payload(lengths(), &payload, &mut found).unwrap();
                    let start = |slice: &Slice| layout.range(slice.variable).start + slice.start as usize;
                    let indices =
                        slices.iter().flat_map(|&slice| start(slice)..start(slice) + slice.len as usize);
                    assert!(
                        indices.map(gradient_at).eq(found),
                        "{codec}, shard {shard} of {shards}, step {step}"
                    );
                }
                for shard in 0..shards as usize {
                    if step < 2 {
                        session.settle(shard, step).await;
                        session.send_parameters(&scene, shard, step + 1, step as f32 + 2.0).await;
                    }
                }
            }
            session.finish(2).await;
        };
        run_both(server, run_worker_with(&scene, BlockwiseModel(compute_time))).await;
    }
}
