//! Checks that a shard server does not wait forever for a coordinator that is connected but unresponsive.
#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::exit::Exit;
use windlass_common::ids::{RunId, ServerId, ShardId};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{
    Clients, Cluster, Data, FORMAT, Heterogeneity, LEASE_S, Membership, Mode, Model, Plan, STALL_TIMEOUT_S,
    StalenessScaling, Training,
};
use windlass_common::schedule::{Schedule, ScheduleShape};
use windlass_common::wire::{
    Body, Envelope, HEADER_BYTES_MAX, Header, InitialState, ResumePoint, ShardCommand, Welcome,
};
use windlass_ps::{ServerOptions, ServerRole, serve, serve_with_idle_timeout};
use windlass_transport::{
    Endpoint, FrameReceiver, FrameSender, Identity, Limits, Priority, Role, RunAuthority,
};

/// How long the server under test waits for an unresponsive coordinator.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(100);

fn plan() -> Plan {
    Plan {
        format: FORMAT,
        metric: None,
        aggregation: Default::default(),
        aggregator: Default::default(),
        study: None,
        topology: Default::default(),
        name: "scripted".into(),
        seed: 1,
        mode: Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 },
        cluster: Cluster {
            servers: 2,
            dedicated: false,
            shards_per_server: 1,
            replicas: 0,
            workers: 1,
            membership: Membership::Fixed,
            join_deadline_s: 30,
            rejoin_deadline_s: 30,
            lease_s: LEASE_S,
            stall_deadline_s: STALL_TIMEOUT_S,
        },
        clients: Clients::one_per_worker(1),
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
        model: Model::new("own", vec![Variable::new("w", &[100_000], Initializer::Zeros)]),
    }
}

/// The test's end of a control stream. In most tests it acts as the coordinator.
struct ControlStream {
    sender: FrameSender,
    receiver: FrameReceiver,
    /// A reusable buffer for received frame headers.
    buffer: AlignedVec<16>,
}

impl ControlStream {
    async fn receive(&mut self) -> Option<Body> {
        let bytes = self.receiver.header(HEADER_BYTES_MAX, &mut self.buffer).await.ok()??;
        Some(Header::decode(bytes).unwrap().body)
    }

    async fn send(&mut self, body: Body) {
        let mut bytes = AlignedVec::new();
        // A server that joins for the first time knows no run.
        let run = if let Body::JoinServer { .. } = body { RunId::default() } else { RunId(7) };
        Envelope { run, ..Envelope::default() }.header(body).encode(&mut bytes).unwrap();
        let _ = self.sender.send(&bytes, []).await;
    }

    async fn welcome(&mut self) {
        let (plan, plan_hash) = (plan().to_text(), plan().hash());
        let (servers, next, clients) = (Vec::new(), ResumePoint::default(), Vec::new());
        let checkpoints = "checkpoints".to_owned();
        self.send(Body::Welcome(Welcome {
            validates_only: false,
            stage: Default::default(),
            plan,
            plan_hash,
            servers,
            next,
            clients,
            checkpoints,
            placement: Vec::new(),
            initial_state: InitialState::Fresh,
        }))
        .await;
    }
}

/// Runs a shard server against a mock coordinator that follows `script`, and interrupts it when `interrupted`
/// resolves. Returns the server's exit code and error message.
async fn run_with_mock_coordinator<F: Future<Output = ()>>(
    limits: Limits,
    script: impl FnOnce(ControlStream) -> F,
    interrupted: impl Future<Output = ()> + Send,
) -> (Exit, String) {
    let authority = RunAuthority::new("scripted").unwrap();
    let issue = |number| -> Identity { authority.issue(Role::Server(ServerId(number))).unwrap() };
    let loopback: SocketAddr = ([127, 0, 0, 1], 0).into();
    let endpoint = Endpoint::bind(loopback, &issue(0), &limits).unwrap();
    let options = ServerOptions {
        identity: issue(1),
        listen: loopback,
        advertise: None,
        role: ServerRole::Shards { coordinator: endpoint.local_address().unwrap().to_string() },
        connect_timeout: Duration::from_secs(20),
        apply_threads: 1,
    };
    let coordinate = async {
        let connection = endpoint.accept().await.unwrap().finish().await.unwrap();
        let (sender, receiver) = connection.accept_stream().await.unwrap();
        let mut coordinator = ControlStream { sender, receiver, buffer: AlignedVec::new() };
        assert!(matches!(coordinator.receive().await, Some(Body::JoinServer { .. })));
        script(coordinator).await;
        pending::<()>().await;
    };
    let bound = Duration::from_secs(30);
    tokio::select! {
        () = coordinate => unreachable!(),
        served = tokio::time::timeout(bound, serve_with_idle_timeout(options, IDLE_TIMEOUT, |_| {}, interrupted)) => {
            let failure = served.expect("the server exits before the timeout").unwrap_err();
            (failure.exit, failure.to_string())
        }
    }
}

fn assert_timed_out((exit, message): (Exit, String), expected: Exit) {
    assert!(message.starts_with("the coordinator at 127.0.0.1:"), "{message}");
    assert!(message.ends_with(" has not responded for 1.5 s"), "{message}");
    assert_eq!(exit, expected);
}

#[tokio::test]
async fn unanswered_join_times_out() {
    let mute = |coordinator| async move {
        let _kept: ControlStream = coordinator;
        pending::<()>().await;
    };
    assert_timed_out(run_with_mock_coordinator(Limits::default(), mute, pending()).await, Exit::Network);
}

#[tokio::test]
async fn coordinator_times_out_only_after_keepalives_stop() {
    let started = std::time::Instant::now();
    let falls_silent = |mut coordinator: ControlStream| async move {
        coordinator.welcome().await;
        for _ in 0..30 {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            coordinator.send(Body::Alive).await;
        }
        // Stop sending, but keep reading.
        while coordinator.receive().await.is_some() {}
    };
    assert_timed_out(run_with_mock_coordinator(Limits::default(), falls_silent, pending()).await, Exit::Run);
    assert!(started.elapsed() > IDLE_TIMEOUT * 2);
}

#[tokio::test]
async fn coordinator_that_stops_reading_times_out() {
    let deaf = |mut coordinator: ControlStream| async move {
        coordinator.welcome().await;
        // The final parameters do not fit in the stream's flow control window.
        coordinator.send(Body::Command { shard: ShardId(1), command: ShardCommand::Finalize }).await;
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            coordinator.send(Body::Alive).await;
        }
    };
    let limits = Limits { stream_window: 65_536, ..Limits::default() };
    let (exit, message) = run_with_mock_coordinator(limits, deaf, pending()).await;
    assert!(message.ends_with(": the peer has not read any data for 1.5 s"), "{message}");
    assert_eq!(exit, Exit::Run);
}

#[tokio::test]
async fn interrupted_shard_server_exits_despite_keepalives() {
    let keepalives_only = |mut coordinator: ControlStream| async move {
        coordinator.welcome().await;
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            coordinator.send(Body::Alive).await;
        }
    };
    let soon = tokio::time::sleep(Duration::from_millis(500));
    let (_, message) = run_with_mock_coordinator(Limits::default(), keepalives_only, soon).await;
    assert_eq!(message, "server 1 was interrupted");
}

/// Returns the first `count` messages that server 1 receives when it is the only process to join a run of
/// this plan.
async fn first_messages_after_join(plan: Plan, count: usize) -> Vec<Body> {
    let authority = RunAuthority::new("scripted").unwrap();
    let issue = |number| -> Identity { authority.issue(Role::Server(ServerId(number))).unwrap() };
    let run_directory = tempfile::tempdir().unwrap();
    let options = ServerOptions {
        identity: issue(0),
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        role: ServerRole::Coordinator {
            plan: Box::new(plan),
            run_directory: run_directory.path().into(),
            resume: false,
            checkpoints: None,
            aggregator: None,
        },
        connect_timeout: Duration::from_secs(20),
        apply_threads: 1,
    };
    let (address_sender, address) = tokio::sync::oneshot::channel();
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let interrupted = async { drop(ended.await) };
    let mut server =
        std::pin::pin!(serve(options, |address| address_sender.send(address).unwrap(), interrupted));
    let shard_server = async {
        let limits = Limits::default();
        let endpoint = Endpoint::client(&issue(1), &limits).unwrap();
        let peer = Role::Server(ServerId(0));
        let connection =
            endpoint.connect(address.await.unwrap(), peer, limits.handshake_timeout).await.unwrap();
        let (sender, receiver) = connection.open_stream(Priority::High).await.unwrap();
        let mut control = ControlStream { sender, receiver, buffer: AlignedVec::new() };
        control.send(Body::JoinServer { address: None, port: 1, copies: Vec::new() }).await;
        let mut received = Vec::new();
        for _ in 0..count {
            received.push(control.receive().await.unwrap());
        }
        received
    };
    let received = tokio::select! {
        served = &mut server => panic!("{served:?}"),
        received = tokio::time::timeout(Duration::from_secs(20), shard_server) => received.expect("the coordinator sends messages before the timeout"),
    };
    end.send(()).unwrap();
    let served = tokio::time::timeout(Duration::from_secs(20), server)
        .await
        .expect("the server exits when interrupted");
    assert!(served.is_err(), "the run cannot complete without workers");
    received
}

#[tokio::test]
async fn idle_coordinator_sends_keepalives() {
    // The coordinator is waiting for workers, so it has nothing else to send.
    let received = first_messages_after_join(plan(), 3).await;
    assert!(matches!(received[..], [Body::Welcome(_), Body::Alive, Body::Alive]), "{received:?}");
}

#[tokio::test]
async fn waiting_server_learns_which_peers_are_missing() {
    let mut plan = plan();
    (plan.cluster.servers, plan.cluster.replicas) = (3, 1);
    let not_yet = Body::NotReady { missing: "server 2, worker 0".into() };
    assert_eq!(first_messages_after_join(plan, 2).await, [not_yet.clone(), not_yet]);
}
