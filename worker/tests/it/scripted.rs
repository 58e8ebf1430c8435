//! A mock server that sends only the messages that a test scripts.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use windlass_common::ids::{
    ClientId, Examples, Incarnation, Lineage, RunId, Sequence, ServerId, ShardId, Step, WorkerId,
};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{
    Clients, Cluster, Data, FORMAT, Heterogeneity, LEASE_S, Membership, Mode, Model, Plan, STALL_TIMEOUT_S,
    Training,
};
use windlass_common::schedule::{Schedule, ScheduleShape};
use windlass_common::wire::{
    Body, Codec, Envelope, HEADER_BYTES_MAX, Header, InitialState, Outcome, PayloadSlice, PullReply,
    ResumePoint, Welcome,
};
use windlass_transport::{
    Connection, Endpoint, FrameReceiver, FrameSender, Identity, Limits, Role, RunAuthority, SparsePayload,
};
use windlass_worker::client::{JoinOptions, Timeouts};

/// The number of model parameters. Each shard's part is larger than the smallest stream flow control window.
pub(crate) const PARAMETER_COUNT: u64 = 50_000;
/// The id of the worker under test.
pub(crate) const WORKER: WorkerId = WorkerId(0);
/// An arbitrary run ID that the mock server puts in its message headers.
const RUN: RunId = RunId(7);

/// Returns a sync plan with one backup worker, and one server with `shards` shards.
pub(crate) fn plan(shards: u32) -> Plan {
    Plan {
        format: FORMAT,
        metric: None,
        aggregation: Default::default(),
        aggregator: Default::default(),
        study: None,
        topology: Default::default(),
        name: "scripted".into(),
        seed: 1,
        mode: Mode::Sync { backup: 1 },
        cluster: Cluster {
            servers: 1,
            dedicated: false,
            shards_per_server: shards,
            replicas: 0,
            workers: 2,
            membership: Membership::Fixed,
            join_deadline_s: 30,
            rejoin_deadline_s: 30,
            lease_s: LEASE_S,
            stall_deadline_s: STALL_TIMEOUT_S,
        },
        clients: Clients::one_per_worker(2),
        codecs: Default::default(),
        log: Default::default(),
        heterogeneity: Heterogeneity::default(),
        training: Training {
            batch: 1,
            passes: 1.0,
            compute_threads: 1,
            evaluate_every: 100,
            overlap: true,
            evaluate_early: false,
            balance: false,
            interval: None,
            share: None,
            process_group: None,
        },
        optimizer: "sgd".parse().unwrap(),
        schedule: Schedule { rate: 0.1, warm_up: 0.0, shape: ScheduleShape::Constant },
        checkpoints: Default::default(),
        data: Data {
            path: String::new(),
            label_column: String::new(),
            validation: 0,
            train_examples: 1000,
            fingerprint: String::new(),
            schema: Default::default(),
        },
        model: Model::new("own", vec![Variable::new("weight", &[PARAMETER_COUNT], Initializer::Zeros)]),
    }
}

/// A run whose server messages are scripted by the test.
pub(crate) struct ScriptedRun {
    pub(crate) plan: Plan,
    /// The listening address of the first server, which is the coordinator.
    pub(crate) address: SocketAddr,
    /// The run's certificate authority, which issues the identities of added servers.
    authority: RunAuthority,
    /// The addresses of all servers except the first.
    other_addresses: Vec<SocketAddr>,
    /// The credentials of the first server.
    pub(crate) server: Identity,
    /// The credentials with which the worker under test joins.
    pub(crate) worker: Identity,
    /// The credentials with which an observer connects.
    pub(crate) observer: Identity,
    /// The mock servers' transport limits, such as stream counts and flow control windows.
    pub(crate) limits: Limits,
}

impl ScriptedRun {
    /// Creates a run, with its address and identities, and the listening endpoint of its server.
    pub(crate) fn new(shards: u32, limits: Limits) -> (Self, Endpoint) {
        let authority = RunAuthority::new("scripted").unwrap();
        let issue = |role| authority.issue(role).unwrap();
        let server = issue(Role::Server(ServerId(0)));
        let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), &server, &limits).unwrap();
        let address = endpoint.local_address().unwrap();
        let (worker, observer) = (issue(Role::Worker(WORKER)), issue(Role::Observer));
        let (plan, other_addresses) = (plan(shards), Vec::new());
        (Self { plan, address, authority, other_addresses, server, worker, observer, limits }, endpoint)
    }

    /// Adds a server with the same number of shards, and returns its endpoint.
    pub(crate) fn add_server(&mut self) -> Endpoint {
        let role = Role::Server(ServerId(self.plan.cluster.servers));
        let identity = self.authority.issue(role).unwrap();
        let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), &identity, &self.limits).unwrap();
        self.other_addresses.push(endpoint.local_address().unwrap());
        self.plan.cluster.servers += 1;
        endpoint
    }

    pub(crate) fn join_options(&self, patience: Timeouts) -> JoinOptions {
        JoinOptions {
            coordinator: self.address.to_string(),
            identity: self.worker.clone(),
            connect_deadline: Duration::from_secs(20),
            patience,
        }
    }

    /// Builds a `Welcome` message that admits a peer and has it resume at `next`.
    pub(crate) fn welcome(&self, next: ResumePoint) -> Body {
        Body::Welcome(Welcome {
            validates_only: false,
            stage: Default::default(),
            plan: self.plan.to_text(),
            plan_hash: self.plan.hash(),
            servers: [&self.address]
                .into_iter()
                .chain(&self.other_addresses)
                .map(SocketAddr::to_string)
                .collect(),
            next,
            clients: vec![ClientId(WORKER.0)],
            checkpoints: String::new(),
            placement: Vec::new(),
            initial_state: InitialState::Fresh,
        })
    }

    /// The slices of a shard.
    pub(crate) fn parts(&self, shard: ShardId) -> Vec<PayloadSlice> {
        let placement = self.plan.placement().unwrap();
        let slices = (0..).zip(placement.slices()).filter(|(_, s)| s.shard == shard);
        slices.map(|(slice, s)| PayloadSlice::new(slice, s.len)).collect()
    }

    /// Builds a shard's pull reply with every parameter set to `value`. The reply uses the plan's pull codec
    /// if that is a narrow format, and f32 otherwise.
    pub(crate) fn pull_reply(&self, shard: ShardId, step: u64, version: u64, value: f32) -> (Body, Bytes) {
        let parts = self.parts(shard);
        let codec = Some(self.plan.codecs.pull).filter(|codec| codec.is_narrow()).unwrap_or(Codec::F32);
        let (mut slice, mut payload) = (Vec::new(), Vec::new());
        for part in &parts {
            codec.encode_alone(&vec![value; part.elements as usize], &mut slice);
            payload.extend_from_slice(&slice);
        }
        let values = PullReply {
            step: Step(step),
            version: windlass_common::ids::Version(version),
            examples: Examples(0),
            pushes: 0,
            updated_at_us: 0,
            held_us: 0,
            clients: Vec::new(),
            codec,
            parts,
            payload_bytes: payload.len() as u64,
        };
        (Body::Parameters(values), payload.into())
    }
}

/// The server's end of a stream.
pub(crate) struct ServerStream {
    pub(crate) sender: FrameSender,
    pub(crate) receiver: FrameReceiver,
    /// Scratch space for receiving message headers.
    buffer: AlignedVec<16>,
    /// The incarnation that the server puts in its message headers, together with `lineage`.
    pub(crate) incarnation: u32,
    /// The lineage number that the server puts in its message headers.
    pub(crate) lineage: u32,
}

impl ServerStream {
    /// Accepts the next stream of a connection, and reads its first message.
    pub(crate) async fn accept(connection: &Connection) -> Option<(Self, Header)> {
        let (sender, receiver) = connection.accept_stream().await.ok()?;
        let mut stream = Self { sender, receiver, buffer: AlignedVec::new(), incarnation: 0, lineage: 0 };
        let first = stream.receive().await?;
        Some((stream, first))
    }

    /// Receives the next header, and skips its payload.
    pub(crate) async fn receive(&mut self) -> Option<Header> {
        let bytes = self.receiver.header(HEADER_BYTES_MAX, &mut self.buffer).await.ok()??;
        let header = Header::decode(bytes).unwrap();
        self.receiver.skip_payload(header.body.payload_bytes() as usize).await.ok()?;
        Some(header)
    }

    /// Receives the next header and its payload.
    pub(crate) async fn receive_with_payload(&mut self) -> Option<(Header, Vec<u8>)> {
        let bytes = self.receiver.header(HEADER_BYTES_MAX, &mut self.buffer).await.ok()??;
        let header = Header::decode(bytes).unwrap();
        let mut payload = vec![0; header.body.payload_bytes() as usize];
        self.receiver.payload(&mut payload).await.ok()?;
        Some((header, payload))
    }

    /// Receives the next message that is not a heartbeat.
    pub(crate) async fn next_message(&mut self) -> Header {
        loop {
            let header = self.receive().await.expect("expected a message from the client");
            if !matches!(header.body, Body::Heartbeat { .. }) {
                return header;
            }
        }
    }

    pub(crate) async fn send(&mut self, body: Body) {
        self.send_with_payload(body, Bytes::new()).await;
    }

    /// Sends a message with a payload. Errors are ignored, because a test may expect the client to have
    /// disconnected.
    pub(crate) async fn send_with_payload(&mut self, body: Body, payload: Bytes) {
        let bytes = self.encode_header(body);
        let _ = self.sender.send(&bytes, [payload]).await;
    }

    /// Sends a message whose payload has omitted ranges.
    pub(crate) async fn send_sparse(&mut self, body: Body, payload: SparsePayload) {
        let bytes = self.encode_header(body);
        self.sender.send_changes(&bytes, payload).await.unwrap();
    }

    /// Sends a header and only the beginning of its payload.
    pub(crate) async fn send_partial(&mut self, body: Body, payload: Bytes) {
        let bytes = self.encode_header(body);
        self.sender.begin(&bytes, []).await.unwrap();
        self.sender.chunk(payload).await.unwrap();
    }

    fn encode_header(&self, body: Body) -> AlignedVec {
        let (incarnation, lineage) = (Incarnation(self.incarnation), Lineage(self.lineage));
        let envelope = Envelope { run: RUN, worker: WORKER, incarnation, lineage, ..Envelope::default() };
        let mut bytes = AlignedVec::new();
        envelope.header(body).encode(&mut bytes).unwrap();
        bytes
    }
}

/// Returns the size in bytes of a frame with this body and no payload.
pub(crate) fn frame_bytes(body: Body) -> usize {
    let mut bytes = AlignedVec::new();
    Envelope::default().header(body).encode(&mut bytes).unwrap();
    windlass_transport::PREFIX_BYTES + bytes.len()
}

pub(crate) fn settled_late(sequence: Sequence, step: u64) -> Body {
    Body::Settled { sequence, outcome: Outcome::Late { step: Step(step) } }
}
