//! Simulates the pushes and pulls between a server and its workers, and records a timestamped trace.
//!
//! The server answers each push with an acknowledgment and the parameters. A worker that loses its connection
//! reconnects and resends the push with the same sequence number, and the server applies it only once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::ids::{ClientId, Examples, Sequence, Step, Version, WorkerId};
use windlass_common::wire::{Body, Codec, Envelope, Header, Outcome, PayloadSlice, Pull, PullReply, Push};
use windlass_transport::{
    Connection, ConnectionStats, Endpoint, FrameError, FrameReceiver, FrameSender, Priority, Role, bytes_of,
};

use super::endpoints::{SERVER, WORKERS, address, endpoint, worker};
use super::network::{Conditions, Network, SentDatagram};

/// The number of parameters in the model.
pub(crate) const PARAMETER_COUNT: usize = 20_000;
/// The number of gradients that each worker pushes in a run, excluding retries.
pub(crate) const PUSHES: u64 = 12;
/// A timeout longer than any operation takes in virtual time.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// An event that one process observed, with its virtual time in microseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TraceEvent {
    at_us: u128,
    /// The process that observed the event.
    role: Role,
    description: String,
}

/// The complete record of a simulated run.
#[derive(Debug)]
pub(crate) struct RunTrace {
    /// The connections, pushes and replies that the server and workers observed, in order.
    pub(crate) events: Vec<TraceEvent>,
    /// Every datagram that was sent on the simulated network, including lost ones.
    pub(crate) sent: Vec<SentDatagram>,
    /// The number of datagrams that were delivered out of order.
    pub(crate) reordered: u64,
    /// The final parameters.
    pub(crate) parameters: Vec<f32>,
    /// The worker and sequence number of each push that the server settled, in order.
    pub(crate) settled: Vec<(u32, u64)>,
    /// The number of pushes that arrived again after they had been settled.
    pub(crate) repeated: u64,
    /// The total number of connections that the workers opened.
    pub(crate) connections: u64,
    /// The statistics of each worker's last connection.
    pub(crate) meters: Vec<ConnectionStats>,
    /// The duration of the run in virtual time.
    pub(crate) elapsed: Duration,
}

impl RunTrace {
    /// Returns every event and datagram in order, with times and sizes, for comparing two runs.
    pub(crate) fn transcript(&self) -> (&[TraceEvent], &[SentDatagram]) {
        (&self.events, &self.sent)
    }
}

/// The state that the server and worker tasks of one simulated run share.
struct Shared {
    /// The simulated network, whose virtual clock timestamps the events.
    network: Arc<Network>,
    /// The trace that the server and workers have recorded so far.
    events: Mutex<Vec<TraceEvent>>,
    /// The server's parameters, and its record of the pushes applied to them.
    model: Mutex<Model>,
}

/// The simulated server's parameters, and the state that it needs to apply each push only once.
#[derive(Default)]
struct Model {
    parameters: Vec<f32>,
    /// The next sequence number expected from each worker.
    next: BTreeMap<u32, u64>,
    /// The worker and sequence number of each applied push, in order.
    settled: Vec<(u32, u64)>,
    /// The number of duplicate pushes, which were acknowledged but not applied again.
    repeated: u64,
}

impl Shared {
    fn record(&self, role: Role, description: String) {
        self.events.lock().unwrap().push(TraceEvent { at_us: self.network.now_us(), role, description });
    }
}

/// Returns an integer-valued gradient, so that sums of gradients are bitwise identical in any order.
pub(crate) fn gradient(worker: u32, sequence: u64) -> Vec<f32> {
    (0..PARAMETER_COUNT as u64).map(|i| ((i * 31 + sequence * 7 + u64::from(worker)) % 17) as f32).collect()
}

/// Runs all workers' pushes over a network with these conditions. The virtual clock advances only when no
/// task can make progress.
pub(crate) fn run(seed: u64, conditions: &Conditions) -> RunTrace {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let network = Network::start(seed, conditions.clone());
        let model = Model { parameters: vec![0.0; PARAMETER_COUNT], ..Model::default() };
        let shared = Arc::new(Shared {
            network: Arc::clone(&network),
            events: Mutex::default(),
            model: Mutex::new(model),
        });
        let server = endpoint(&network, seed, SERVER);
        tokio::spawn(serve(server.clone(), Arc::clone(&shared)));
        let workers: Vec<_> = (0..WORKERS)
            .map(|number| {
                let endpoint = endpoint(&network, seed, worker(number));
                tokio::spawn(train(endpoint, number, Arc::clone(&shared)))
            })
            .collect();
        let (mut connections, mut meters) = (0, Vec::new());
        for worker in workers {
            let (opened, meter) = tokio::time::timeout(LONG_TIMEOUT, worker).await.unwrap().unwrap();
            connections += opened;
            meters.push(meter);
        }
        server.shutdown(LONG_TIMEOUT).await;
        let elapsed = Duration::from_micros(network.now_us() as u64);
        let model = shared.model.lock().unwrap();
        let events = shared.events.lock().unwrap().clone();
        let (sent, reordered) = (network.sent(), network.reordered());
        let (parameters, settled, repeated) =
            (model.parameters.clone(), model.settled.clone(), model.repeated);
        RunTrace { events, sent, reordered, parameters, settled, repeated, connections, meters, elapsed }
    })
}

fn envelope(worker: u32) -> Envelope {
    Envelope { worker: WorkerId(worker), ..Envelope::default() }
}

fn encoded(worker: u32, body: Body) -> AlignedVec<16> {
    let mut bytes = AlignedVec::new();
    envelope(worker).header(body).encode(&mut bytes).unwrap();
    bytes
}

fn push(worker: u32, sequence: u64) -> Body {
    let step = Step(sequence);
    let push = Push {
        sequence: Sequence(sequence),
        step,
        base_version: Version(sequence),
        client: ClientId(worker),
        examples: 64,
        work: 64,
        loss: 1.0,
        metrics: Vec::new(),
        learning_rate: None,
        codec: Codec::F32,
        parts: vec![PayloadSlice::new(0, PARAMETER_COUNT as u64)],
        payload_bytes: PARAMETER_COUNT as u64 * 4,
        rows: Vec::new(),
    };
    let pull = Pull {
        step: Step(sequence + 1),
        cached_version: None,
        slices: Vec::new(),
        codec: Codec::F32,
        in_place: false,
    };
    Body::Push { push, pull: Some(pull) }
}

/// Reads the next frame's header, or returns `None` at the end of the stream.
async fn next_header(receiver: &mut FrameReceiver) -> Result<Option<Header>, FrameError> {
    let mut buffer = AlignedVec::new();
    Ok(receiver.header(1 << 16, &mut buffer).await?.map(|bytes| Header::decode(bytes).unwrap()))
}

async fn read_floats(receiver: &mut FrameReceiver, payload_bytes: u64) -> Result<Vec<f32>, FrameError> {
    let mut values = vec![0.0_f32; payload_bytes as usize / 4];
    receiver.payload(bytemuck::cast_slice_mut(&mut values)).await?;
    Ok(values)
}

async fn serve(endpoint: Endpoint, shared: Arc<Shared>) {
    while let Some(incoming) = endpoint.accept().await {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let Ok(connection) = incoming.finish().await else { return };
            shared.record(SERVER, format!("{} has connected", connection.peer()));
            while let Ok((sender, receiver)) = connection.accept_stream().await {
                let (peer, shared) = (connection.peer(), Arc::clone(&shared));
                tokio::spawn(async move {
                    let ended = session(sender, receiver, peer, &shared).await;
                    shared.record(SERVER, format!("the session of {peer} has ended: {ended:?}"));
                });
            }
        });
    }
}

async fn session(
    mut sender: FrameSender,
    mut receiver: FrameReceiver,
    peer: Role,
    shared: &Shared,
) -> Result<(), FrameError> {
    while let Some(header) = next_header(&mut receiver).await? {
        let WorkerId(worker) = header.worker;
        assert_eq!(peer, super::endpoints::worker(worker));
        let payload_bytes = header.body.payload_bytes();
        let Body::Push { push: Push { sequence, .. }, pull: Some(pull) } = header.body else {
            panic!("expected a push with an attached pull")
        };
        let received = read_floats(&mut receiver, payload_bytes).await?;
        assert!(received == gradient(worker, sequence.0), "worker {worker}, push {sequence}");
        shared.record(SERVER, format!("push {sequence} of {peer}, {payload_bytes} bytes"));
        let (version, values) = shared.model.lock().unwrap().apply_push(worker, sequence.0, &received);
        let outcome = Outcome::Applied { version: Version(version), staleness: 0 };
        sender.send(&encoded(worker, Body::Settled { sequence, outcome }), []).await?;
        let answer = PullReply {
            step: pull.step,
            version: Version(version),
            examples: Examples(version * 64),
            pushes: version,
            updated_at_us: 0,
            held_us: 0,
            clients: Vec::new(),
            codec: Codec::F32,
            parts: vec![PayloadSlice::new(0, PARAMETER_COUNT as u64)],
            payload_bytes: PARAMETER_COUNT as u64 * 4,
        };
        sender.send(&encoded(worker, Body::Parameters(answer)), [bytes_of(Arc::new(values))]).await?;
    }
    Ok(())
}

impl Model {
    /// Applies a push unless it is a duplicate. Returns the current version and parameters in either case.
    fn apply_push(&mut self, worker: u32, sequence: u64, gradient: &[f32]) -> (u64, Vec<f32>) {
        let next = self.next.entry(worker).or_default();
        assert!(sequence == *next || sequence + 1 == *next, "push {sequence} where {next} is expected");
        if sequence == *next {
            *next += 1;
            self.settled.push((worker, sequence));
            for (value, gradient) in self.parameters.iter_mut().zip(gradient) {
                *value += gradient;
            }
        } else {
            self.repeated += 1;
        }
        (self.settled.len() as u64, self.parameters.clone())
    }
}

/// A worker's connection to the server, with both halves of its stream.
type Link = (Connection, FrameSender, FrameReceiver);

/// Sends all of a worker's pushes, reconnecting as often as necessary.
async fn train(endpoint: Endpoint, number: u32, shared: Arc<Shared>) -> (u64, ConnectionStats) {
    let role = worker(number);
    let mut link: Option<Link> = None;
    let (mut sequence, mut connections) = (0, 0);
    let mut meter = None;
    while sequence < PUSHES {
        let open = match &mut link {
            Some(open) => open,
            None => {
                let connection = endpoint.connect(address(SERVER), SERVER, LONG_TIMEOUT).await.unwrap();
                connections += 1;
                shared.record(role, "connected".into());
                let Ok((sender, receiver)) = connection.open_stream(Priority::Normal).await else { continue };
                link.insert((connection, sender, receiver))
            }
        };
        match push_pull(open, number, sequence, &shared).await {
            Ok(()) => sequence += 1,
            Err(lost) => {
                shared.record(role, format!("push {sequence} is not acknowledged: {lost}"));
                link = None;
            }
        }
        meter = link.as_ref().map(|(connection, ..)| connection.stats()).or(meter);
    }
    endpoint.shutdown(LONG_TIMEOUT).await;
    (connections, meter.unwrap())
}

async fn push_pull(link: &mut Link, number: u32, sequence: u64, shared: &Shared) -> Result<(), FrameError> {
    let (connection, sender, receiver) = link;
    let payload = bytes_of(Arc::new(gradient(number, sequence)));
    sender.send(&encoded(number, push(number, sequence)), [payload]).await?;
    loop {
        // In this test, a stream ends only when its connection closes.
        let Some(header) = next_header(receiver).await? else { return Err(connection.closed().await.into()) };
        match header.body {
            Body::Settled { sequence: settled, outcome } => {
                assert_eq!(settled, Sequence(sequence));
                shared.record(worker(number), format!("push {sequence}: {outcome:?}"));
            }
            Body::Parameters(values) => {
                let received = read_floats(receiver, values.payload_bytes).await?;
                // The parameters are integers below 2^24, so the sum is exact.
                let sum: u64 = received.iter().map(|value| *value as u64).sum();
                shared.record(
                    worker(number),
                    format!("values {}: {} sum to {sum}", values.version, received.len()),
                );
                return Ok(());
            }
            other => panic!("a server does not send {other:?}"),
        }
    }
}
