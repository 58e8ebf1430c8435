//! Tests that no call of the client, the observer or the training loop waits forever for an unresponsive
//! peer.

use std::collections::BTreeSet;
use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use windlass_common::embedding::{Lookup, RowOptimizer, TableSpec};
use windlass_common::ids::{ClientId, ServerId, ShardId, Step, TableId, WorkerId};
use windlass_common::optimizer::Sgd;
use windlass_common::wire::{
    Body, Header, Phase, ResumePoint, ServerMeter, Status, WaitReason, WorkerReport,
};
use windlass_transport::quic_config::{self, quinn};
use windlass_transport::{Connection, Limits};
use windlass_worker::client::{BlockingClient, Client, ClientError, JoinOptions, OverlappedPush, Timeouts};
use windlass_worker::data::SiteDataOptions;
use windlass_worker::models::Model;
use windlass_worker::observer::{Observer, SnapshotReader, StatusStream};
use windlass_worker::training::{TrainingOptions, train_and_fetch, train_as_site, train_with};

use crate::scripted::{ScriptedRun, ServerStream, frame_bytes};

/// Shortened client timeouts, whose durations appear in the expected error messages.
const TIMEOUTS: Timeouts = Timeouts {
    silence: Duration::from_millis(2_000),
    status: Duration::from_millis(1_600),
    farewell: Duration::from_millis(900),
    leave: Duration::from_millis(900),
};
/// The time limit for one case, which covers all of its timeouts even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The interval at which an otherwise idle mock peer sends heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The smallest allowed flow control window of a stream, in bytes.
const STREAM_WINDOW_BYTES: u64 = 65_536;

/// The error that a worker reports when the coordinator sends nothing.
const COORDINATOR_SILENT: &str = "the coordinator has not responded for 2 s";
/// The error that an observer reports when the coordinator sends no status.
const STATUS_SILENT: &str = "the coordinator has not responded for 1.6 s";
/// The error that a worker reports when the coordinator stops reading its messages.
const COORDINATOR_NOT_READING: &str = "the coordinator has not read any data for 2 s";
/// The error that an observer reports when the coordinator stops reading its requests.
const STATUS_NOT_READING: &str = "the coordinator has not read any data for 1.6 s";
/// The error that a worker reports when the coordinator does not read its leave or abort message.
const FAREWELL_NOT_READING: &str = "the coordinator has not read any data for 0.9 s";
/// The error that `Observer::watch` reports when the coordinator does not answer within 1 s.
const WATCH_TIMED_OUT: &str = "the coordinator has not responded for 1 s";
/// The error that a worker or observer reports when a shard stops responding.
const SHARD_SILENT: &str = "shard 0 has not responded for 2 s";
/// The error that a worker reports when a shard stops reading its push.
const SHARD_NOT_READING: &str = "shard 0 has not read any data for 2 s";

/// The mock coordinator's behavior after it reads the first message on the control stream. It reads no
/// further messages.
#[derive(Clone, Copy, Debug, PartialEq)]
enum MockCoordinator {
    Mute,
    /// Reports once that a worker is missing.
    NotYet,
    /// Sends the first bytes of a frame.
    PartialFrame,
    /// Admits the peer, sends one heartbeat (or one status to an observer), and then stops responding.
    Welcome,
    /// Admits the peer, and then sends heartbeats forever.
    Heartbeats,
}

/// The mock shard's behavior after it reads the first message on its stream.
#[derive(Clone, Copy, Debug, PartialEq)]
enum MockShard {
    Mute,
    /// Sends half of the requested parameters.
    PartialReply,
    /// Answers pulls, and acknowledges pushes as held but never settles them.
    Holds,
    /// Reports forever that the request is still waiting.
    Waits,
}

use MockCoordinator::{Heartbeats, Mute, NotYet, PartialFrame, Welcome};

/// Starts a run whose server has the given coordinator and shard behaviors.
fn start_mock(coordinator: MockCoordinator, shard: MockShard) -> Arc<ScriptedRun> {
    start_mock_with_limits(
        coordinator,
        shard,
        Limits { stream_window: STREAM_WINDOW_BYTES, ..Limits::default() },
    )
}

fn start_mock_with_limits(
    coordinator: MockCoordinator,
    shard: MockShard,
    limits: Limits,
) -> Arc<ScriptedRun> {
    let (scene, endpoint) = ScriptedRun::new(1, limits);
    let scene = Arc::new(scene);
    let playing = Arc::clone(&scene);
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let connection = incoming.finish().await.unwrap();
            tokio::spawn(serve_streams(Arc::clone(&playing), connection, coordinator, shard));
        }
    });
    scene
}

async fn serve_streams(
    scene: Arc<ScriptedRun>,
    connection: Connection,
    coordinator: MockCoordinator,
    shard: MockShard,
) {
    while let Some((stream, first)) = ServerStream::accept(&connection).await {
        let scene = Arc::clone(&scene);
        match first.body {
            Body::Open { .. } => tokio::spawn(simulate_shard(scene, stream, shard)),
            _ => tokio::spawn(simulate_coordinator(scene, stream, first, coordinator)),
        };
    }
}

async fn simulate_coordinator(
    scene: Arc<ScriptedRun>,
    mut stream: ServerStream,
    first: Header,
    behavior: MockCoordinator,
) {
    let heartbeat = match first.body {
        Body::Observe => Body::Status(Box::new(status())),
        _ => Body::Alive,
    };
    match behavior {
        Mute | PartialFrame => {}
        NotYet => stream.send(Body::NotReady { missing: "worker 1".into() }).await,
        Welcome | Heartbeats => {
            stream.send(scene.welcome(ResumePoint::default())).await;
            stream.send(heartbeat.clone()).await;
        }
    }
    if behavior != Heartbeats {
        pending::<()>().await;
    }
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        stream.send(heartbeat.clone()).await;
    }
}

fn status() -> Status {
    Status {
        sites: Vec::new(),
        study: None,
        rejected_updates: 0,
        phase: Phase::Training,
        membership: Default::default(),
        examples: Default::default(),
        examples_target: Default::default(),
        rounds: 0,
        rounds_target: 0,
        steps: 0,
        pushes: 0,
        loss: None,
        first_applied_us: None,
        metrics: Vec::new(),
        meter: ServerMeter::default(),
        workers: Vec::new(),
        shards: Vec::new(),
        blocked: Vec::new(),
        placement: Vec::new(),
        checkpoints: Default::default(),
        repeats: false,
        unwritten: String::new(),
        waiting: String::new(),
        advice: Vec::new(),
        tables: Vec::new(),
    }
}

async fn simulate_shard(scene: Arc<ScriptedRun>, mut stream: ServerStream, behavior: MockShard) {
    let whole = || scene.pull_reply(ShardId(0), 0, 0, 1.0);
    while let Some(asked) = stream.receive().await {
        match (behavior, asked.body) {
            (MockShard::PartialReply, _) => {
                let (body, payload) = whole();
                stream.send_with_payload(body, payload.slice(..payload.len() / 2)).await;
            }
            (MockShard::Holds, Body::Pull(_)) => {
                let (body, payload) = whole();
                stream.send_with_payload(body, payload).await;
            }
            (MockShard::Holds, Body::Push { push, .. }) => {
                stream
                    .send(Body::Held { sequence: push.sequence, step: push.step, has_new_clients: false })
                    .await;
            }
            (MockShard::Waits, asked) => loop {
                let word = match asked {
                    Body::PullSnapshot { point } => Body::NotReached { point, position: 0 },
                    _ => Body::Waiting { step: Step(0), wait: WaitReason::Start },
                };
                stream.send(word).await;
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            },
            _ => {}
        }
    }
}

/// Starts a server that completes the handshake, and then sends only the first bytes of a frame on the first
/// stream.
async fn start_partial_frame_server(scene: &ScriptedRun) -> quinn::Endpoint {
    let endpoint = quic_config::endpoint(([127, 0, 0, 1], 0).into(), &scene.server, &scene.limits)
        .expect("a port is free");
    let accepting = endpoint.clone();
    tokio::spawn(async move {
        let connection = accepting.accept().await.unwrap().await.unwrap();
        connection.open_uni().await.unwrap().finish().unwrap();
        let (mut send, _receive) = connection.accept_bi().await.unwrap();
        send.write_all(b"WNDL\x01").await.unwrap();
        pending::<()>().await;
    });
    endpoint
}

/// A future that runs a test case and yields its error or success message.
type OutcomeFuture = Pin<Box<dyn Future<Output = String> + Send>>;

/// A test case: the API calls that it covers, a description of the unresponsive peer, the expected message,
/// and a future that produces the actual message.
struct Case {
    /// The names of the public functions that this case covers, such as `Client::pull`.
    calls: &'static [&'static str],
    /// How the mock peer misbehaves, for the test's output.
    description: &'static str,
    /// The text that the message from `outcome` must start with.
    expected_message: &'static str,
    /// Runs the case and yields the actual error or success message.
    outcome: OutcomeFuture,
}

fn case(
    calls: &'static [&'static str],
    description: &'static str,
    expected_message: &'static str,
    ended: impl Future<Output = String> + Send + 'static,
) -> Case {
    Case { calls, description, expected_message, outcome: Box::pin(ended) }
}

fn outcome_message<T>(result: Result<T, ClientError>) -> String {
    result.err().map_or_else(|| "it went well".into(), |error| error.to_string())
}

async fn join_client(scene: &ScriptedRun) -> Client {
    Client::join(scene.join_options(TIMEOUTS)).await.expect("an admitted worker can join")
}

async fn join_and_pull(scene: &ScriptedRun) -> Client {
    let mut client = join_client(scene).await;
    let mut values = client.values();
    client.pull(&mut values).await.expect("a pull from a responsive shard succeeds");
    assert!(values.iter().all(|&v| v == 1.0));
    client
}

async fn connect_observer(scene: &ScriptedRun) -> (StatusStream, SnapshotReader) {
    let (address, timeout) = (scene.address.to_string(), Duration::from_secs(20));
    let connected = Observer::connect_with(&address, &scene.observer, timeout, TIMEOUTS).await;
    connected.expect("an admitted observer can connect")
}

/// Returns how many copies of a message fit in the flow control window after the join message, if the peer
/// never reads.
fn messages_per_window(body: Body) -> usize {
    let first = frame_bytes(Body::JoinWorker { process: 1, is_loading: false });
    (STREAM_WINDOW_BYTES as usize - first) / frame_bytes(body)
}

/// Joins with a blocking client, and runs `calls` on a thread that may block.
async fn with_blocking_client(
    scene: Arc<ScriptedRun>,
    calls: impl FnOnce(BlockingClient) -> Result<(), ClientError> + Send + 'static,
) -> String {
    let wait = move || {
        outcome_message(BlockingClient::join(scene.join_options(TIMEOUTS), pending()).and_then(calls))
    };
    tokio::task::spawn_blocking(wait).await.unwrap()
}

fn options(scene: &ScriptedRun) -> TrainingOptions {
    TrainingOptions { join: scene.join_options(TIMEOUTS), data: None }
}

fn no_model(_: &windlass_common::plan::Plan) -> anyhow::Result<Box<dyn Model>> {
    anyhow::bail!("nobody is admitted")
}

fn client_cases() -> Vec<Case> {
    vec![
        case(&["Client::join"], "nobody answers the handshake", "could not reach server-0 at", async {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let scene = start_mock(Mute, MockShard::Mute);
            let join = JoinOptions {
                coordinator: socket.local_addr().unwrap().to_string(),
                connect_deadline: Duration::from_secs(1),
                ..scene.join_options(TIMEOUTS)
            };
            outcome_message(Client::join(join).await)
        }),
        case(&["Client::join"], "a coordinator that is mute", COORDINATOR_SILENT, async {
            outcome_message(Client::join(start_mock(Mute, MockShard::Mute).join_options(TIMEOUTS)).await)
        }),
        case(&["Client::join_before_loading"], "a coordinator that is mute", COORDINATOR_SILENT, async {
            outcome_message(
                Client::join_before_loading(start_mock(Mute, MockShard::Mute).join_options(TIMEOUTS)).await,
            )
        }),
        case(&["Client::join"], "half a frame", COORDINATOR_SILENT, async {
            let scene = start_mock(PartialFrame, MockShard::Mute);
            let endpoint = start_partial_frame_server(&scene).await;
            let coordinator = endpoint.local_addr().unwrap().to_string();
            outcome_message(Client::join(JoinOptions { coordinator, ..scene.join_options(TIMEOUTS) }).await)
        }),
        case(&["Client::join"], "one NotYet and no other", COORDINATOR_SILENT, async {
            outcome_message(Client::join(start_mock(NotYet, MockShard::Mute).join_options(TIMEOUTS)).await)
        }),
        case(&["Client::join"], "no place for a second stream", SHARD_SILENT, async {
            let scene = start_mock_with_limits(
                Heartbeats,
                MockShard::Mute,
                Limits { streams: 1, ..Limits::default() },
            );
            outcome_message(Client::join(scene.join_options(TIMEOUTS)).await)
        }),
        case(&["Client::pull"], "a shard that is mute", SHARD_SILENT, async {
            let scene = start_mock(Heartbeats, MockShard::Mute);
            let mut client = join_client(&scene).await;
            let mut values = client.values();
            outcome_message(client.pull(&mut values).await)
        }),
        case(&["Client::pull"], "half of the values", SHARD_SILENT, async {
            let scene = start_mock(Heartbeats, MockShard::PartialReply);
            let mut client = join_client(&scene).await;
            let mut values = client.values();
            outcome_message(client.pull(&mut values).await)
        }),
        case(
            &["Client::pull"],
            "a shard that waits for a coordinator that is mute",
            COORDINATOR_SILENT,
            async {
                let scene = start_mock(Welcome, MockShard::Waits);
                let mut client = join_client(&scene).await;
                let mut values = client.values();
                outcome_message(client.pull(&mut values).await)
            },
        ),
        case(&["Client::push"], "a receipt and nothing more", SHARD_SILENT, async {
            let scene = start_mock(Heartbeats, MockShard::Holds);
            let mut client = join_and_pull(&scene).await;
            let (gradient, work) = (client.gradient(), client.batch(1, 0.0));
            outcome_message(client.push(gradient, work).await)
        }),
        case(&["Client::push_pull"], "a receipt and nothing more", SHARD_SILENT, async {
            let scene = start_mock(Heartbeats, MockShard::Holds);
            let mut client = join_and_pull(&scene).await;
            let (gradient, work, mut values) = (client.gradient(), client.batch(1, 0.0), client.values());
            outcome_message(client.push_pull(gradient, work, &mut values).await)
        }),
        case(&["Client::result"], "a shard that is mute", SHARD_SILENT, async {
            let mut client = join_client(&start_mock(Heartbeats, MockShard::Mute)).await;
            let mut values = client.values();
            outcome_message(client.result(&mut values).await)
        }),
        case(&["Client::wait_for_all"], "a shard that is mute", SHARD_SILENT, async {
            outcome_message(join_client(&start_mock(Heartbeats, MockShard::Mute)).await.wait_for_all().await)
        }),
        case(&["Client::drop_out"], "a coordinator that reads nothing", COORDINATOR_NOT_READING, async {
            let mut client = join_client(&start_mock(Heartbeats, MockShard::Mute)).await;
            loop {
                if let Err(error) = client.drop_out(ClientId(0)).await {
                    return error.to_string();
                }
            }
        }),
        case(
            &["Client::drop_non_finite"],
            "a coordinator that reads nothing",
            COORDINATOR_NOT_READING,
            async {
                let mut client = join_client(&start_mock(Heartbeats, MockShard::Mute)).await;
                loop {
                    if let Err(error) = client.drop_non_finite(ClientId(0)).await {
                        return error.to_string();
                    }
                }
            },
        ),
        case(&["Client::log"], "a coordinator that reads nothing", COORDINATOR_NOT_READING, async {
            let mut client = join_client(&start_mock(Heartbeats, MockShard::Mute)).await;
            loop {
                if let Err(error) = client.log(vec![("loss".into(), 0.0)]).await {
                    return error.to_string();
                }
            }
        }),
        case(&["Client::leave"], "a coordinator that reads nothing", FAREWELL_NOT_READING, async {
            let mut client = join_client(&start_mock(Heartbeats, MockShard::Mute)).await;
            for _ in 0..messages_per_window(Body::Dropped { client: ClientId(0), step: Step(0) }) {
                client.drop_out(ClientId(0)).await.unwrap();
            }
            outcome_message(client.leave(WorkerReport::default()).await)
        }),
        case(
            &["Client::abort", "Client::abort_as"],
            "a coordinator that reads nothing",
            FAREWELL_NOT_READING,
            async {
                let client = join_client(&start_mock(Heartbeats, MockShard::Mute)).await;
                outcome_message(client.abort("x".repeat(2 * STREAM_WINDOW_BYTES as usize)).await)
            },
        ),
        case(&["Client::close"], "a coordinator that reads nothing", "it went well", async {
            join_client(&start_mock(Heartbeats, MockShard::Mute)).await.close().await;
            outcome_message(Ok(()))
        }),
    ]
}

fn blocking_client_cases() -> Vec<Case> {
    vec![
        case(&["BlockingClient::join"], "a coordinator that is mute", COORDINATOR_SILENT, async {
            with_blocking_client(start_mock(Mute, MockShard::Mute), |_| Ok(())).await
        }),
        case(&["BlockingClient::pull"], "a shard that is mute", SHARD_SILENT, async {
            let pull = |mut client: BlockingClient| client.pull(&mut client.values()).map(drop);
            with_blocking_client(start_mock(Heartbeats, MockShard::Mute), pull).await
        }),
        case(&["BlockingClient::push"], "a receipt and nothing more", SHARD_SILENT, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Holds), |mut client| {
                client.pull(&mut client.values())?;
                let (gradient, work) = (client.gradient(), client.batch(1, 0.0));
                client.push(gradient, work).map(drop)
            })
            .await
        }),
        case(&["BlockingClient::push_pull"], "a receipt and nothing more", SHARD_SILENT, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Holds), |mut client| {
                let mut values = client.values();
                client.pull(&mut values)?;
                let (gradient, work) = (client.gradient(), client.batch(1, 0.0));
                client.push_pull(gradient, work, &mut values).map(drop)
            })
            .await
        }),
        case(&["BlockingClient::push_pull_surely"], "a receipt and nothing more", SHARD_SILENT, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Holds), |mut client| {
                let mut values = client.values();
                client.pull(&mut values)?;
                let (gradient, work) = (values.to_vec(), client.batch(1, 0.0));
                client.push_pull_surely(&[&gradient], (work, None), &mut values).map(drop)
            })
            .await
        }),
        case(&["BlockingClient::push_pull_shared"], "a receipt and nothing more", SHARD_SILENT, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Holds), |mut client| {
                let mut values = client.values();
                client.pull(&mut values)?;
                let gradient = windlass_transport::bytes_of(std::sync::Arc::new(values.to_vec()));
                let work = client.batch(1, 0.0);
                client.push_pull_shared(&[gradient], (work, None), &mut values).map(drop)
            })
            .await
        }),
        case(&["OverlappedPush::end"], "a receipt and nothing more", SHARD_SILENT, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Holds), |mut client| {
                let mut values = client.values();
                client.pull(&mut values)?;
                let (gradient, work) = (values.to_vec(), client.batch(1, 0.0));
                OverlappedPush::begin(&mut client, work, None)?
                    .end(&mut client, &gradient, &mut values)
                    .map(drop)
            })
            .await
        }),
        case(&["BlockingClient::result"], "a shard that is mute", SHARD_SILENT, async {
            let result = |mut client: BlockingClient| client.result(&mut client.values()).map(drop);
            with_blocking_client(start_mock(Heartbeats, MockShard::Mute), result).await
        }),
        case(&["BlockingClient::wait_for_all"], "a shard that is mute", SHARD_SILENT, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Mute), |mut client| client.wait_for_all())
                .await
        }),
        case(
            &["BlockingClient::drop_out"],
            "a coordinator that reads nothing",
            COORDINATOR_NOT_READING,
            async {
                with_blocking_client(start_mock(Heartbeats, MockShard::Mute), |mut client| {
                    loop {
                        client.drop_out(ClientId(0))?;
                    }
                })
                .await
            },
        ),
        case(
            &["BlockingClient::drop_non_finite"],
            "a coordinator that reads nothing",
            COORDINATOR_NOT_READING,
            async {
                with_blocking_client(start_mock(Heartbeats, MockShard::Mute), |mut client| {
                    loop {
                        client.drop_non_finite(ClientId(0))?;
                    }
                })
                .await
            },
        ),
        case(
            &["BlockingClient::report_validation"],
            "a coordinator that is mute",
            COORDINATOR_SILENT,
            async {
                with_blocking_client(start_mock(Welcome, MockShard::Mute), |mut client| {
                    client.report_validation(1, Vec::new(), false)
                })
                .await
            },
        ),
        case(&["BlockingClient::log"], "a coordinator that reads nothing", COORDINATOR_NOT_READING, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Mute), |mut client| {
                loop {
                    client.log(vec![("loss".into(), 0.0)])?;
                }
            })
            .await
        }),
        case(&["BlockingClient::leave"], "a coordinator that reads nothing", FAREWELL_NOT_READING, async {
            with_blocking_client(start_mock(Heartbeats, MockShard::Mute), |mut client| {
                for _ in 0..messages_per_window(Body::Dropped { client: ClientId(0), step: Step(0) }) {
                    client.drop_out(ClientId(0))?;
                }
                client.leave(WorkerReport::default())
            })
            .await
        }),
        case(
            &["BlockingClient::abort", "BlockingClient::abort_as"],
            "a coordinator that reads nothing",
            FAREWELL_NOT_READING,
            async {
                let abort =
                    |client: BlockingClient| client.abort("x".repeat(2 * STREAM_WINDOW_BYTES as usize));
                with_blocking_client(start_mock(Heartbeats, MockShard::Mute), abort).await
            },
        ),
        case(&["BlockingClient::close"], "a coordinator that reads nothing", "it went well", async {
            let close = |client: BlockingClient| {
                client.close();
                Ok(())
            };
            with_blocking_client(start_mock(Heartbeats, MockShard::Mute), close).await
        }),
        case(&["train_as_site"], "a coordinator that is mute", COORDINATOR_SILENT, async {
            let scene = start_mock(Mute, MockShard::Mute);
            let site = SiteDataOptions::default();
            let wait = move || train_as_site(options(&scene), &site, pending()).unwrap_err().to_string();
            tokio::task::spawn_blocking(wait).await.unwrap()
        }),
        case(&["train_and_fetch"], "a coordinator that is mute", COORDINATOR_SILENT, async {
            let scene = start_mock(Mute, MockShard::Mute);
            let wait = move || train_and_fetch(options(&scene), pending()).unwrap_err().to_string();
            tokio::task::spawn_blocking(wait).await.unwrap()
        }),
        case(&["train_with"], "a coordinator that is mute", COORDINATOR_SILENT, async {
            let scene = start_mock(NotYet, MockShard::Mute);
            let wait = move || train_with(options(&scene), pending(), no_model).unwrap_err().to_string();
            tokio::task::spawn_blocking(wait).await.unwrap()
        }),
    ]
}

fn observer_cases() -> Vec<Case> {
    vec![
        case(
            &["Observer::connect", "Observer::connect_with"],
            "a coordinator that is mute",
            STATUS_SILENT,
            async {
                let scene = start_mock(Mute, MockShard::Mute);
                let (address, timeout) = (scene.address.to_string(), Duration::from_secs(20));
                outcome_message(Observer::connect_with(&address, &scene.observer, timeout, TIMEOUTS).await)
            },
        ),
        case(&["Observer::watch"], "a coordinator that is mute", WATCH_TIMED_OUT, async {
            let (scene, timeout) = (start_mock(Mute, MockShard::Mute), Duration::from_secs(1));
            outcome_message(Observer::watch(&scene.address.to_string(), &scene.observer, timeout).await)
        }),
        case(&["Observer::watch_profiles"], "a coordinator that is mute", WATCH_TIMED_OUT, async {
            let (scene, timeout) = (start_mock(Mute, MockShard::Mute), Duration::from_secs(1));
            outcome_message(
                Observer::watch_profiles(&scene.address.to_string(), &scene.observer, timeout).await,
            )
        }),
        case(&["StatusStream::next"], "one status and no other", STATUS_SILENT, async {
            let (mut statuses, _reader) = connect_observer(&start_mock(Welcome, MockShard::Mute)).await;
            loop {
                // Cancel and restart the call repeatedly, as a `select!` loop would.
                if let Ok(Err(error)) = tokio::time::timeout(HEARTBEAT_INTERVAL, statuses.next()).await {
                    return error.to_string();
                }
            }
        }),
        case(&["StatusStream::conclude"], "a coordinator that reads nothing", STATUS_NOT_READING, async {
            let (mut statuses, _reader) = connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
            loop {
                if let Err(error) = statuses.conclude().await {
                    return error.to_string();
                }
            }
        }),
        case(&["StatusStream::checkpoint"], "a coordinator that reads nothing", STATUS_NOT_READING, async {
            let (mut statuses, _reader) = connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
            loop {
                if let Err(error) = statuses.checkpoint().await {
                    return error.to_string();
                }
            }
        }),
        case(&["StatusStream::drain"], "a coordinator that reads nothing", STATUS_NOT_READING, async {
            let (mut statuses, _reader) = connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
            loop {
                if let Err(error) = statuses.drain(ServerId(1)).await {
                    return error.to_string();
                }
            }
        }),
        case(
            &["StatusStream::read_traffic"],
            "a coordinator that reads nothing",
            STATUS_NOT_READING,
            async {
                let (mut statuses, _reader) =
                    connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
                loop {
                    if let Err(error) = statuses.read_traffic().await {
                        return error.to_string();
                    }
                }
            },
        ),
        case(&["StatusStream::exited"], "a coordinator that reads nothing", STATUS_NOT_READING, async {
            let (mut statuses, _reader) = connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
            outcome_message(
                statuses.exited(WorkerId(0), 1, "x".repeat(2 * STREAM_WINDOW_BYTES as usize)).await,
            )
        }),
        case(&["SnapshotReader::pull"], "a shard that is mute", SHARD_SILENT, async {
            let (_statuses, mut reader) = connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
            outcome_message(reader.pull(3, &mut Vec::new()).await)
        }),
        case(&["SnapshotReader::lookup"], "a shard that is mute", SHARD_SILENT, async {
            let (_statuses, mut reader) = connect_observer(&start_mock(Heartbeats, MockShard::Mute)).await;
            let table = TableSpec::new("items", 1, 0.0, RowOptimizer::Sgd(Sgd { weight_decay: 0.0 }));
            outcome_message(reader.lookup(3, &Lookup::new(&[table], 1, &[(TableId(0), &[7])]).unwrap()).await)
        }),
        case(&["SnapshotReader::pull"], "half of the values", SHARD_SILENT, async {
            let (_statuses, mut reader) =
                connect_observer(&start_mock(Heartbeats, MockShard::PartialReply)).await;
            outcome_message(reader.pull(3, &mut Vec::new()).await)
        }),
        case(
            &["SnapshotReader::pull"],
            "a shard that waits for a coordinator that is mute",
            STATUS_SILENT,
            async {
                let (_statuses, mut reader) = connect_observer(&start_mock(Welcome, MockShard::Waits)).await;
                outcome_message(reader.pull(3, &mut Vec::new()).await)
            },
        ),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_times_out_and_names_the_silent_peer() {
    let cases = client_cases().into_iter().chain(blocking_client_cases()).chain(observer_cases());
    let running: Vec<_> = cases
        .map(|Case { calls, description, expected_message, outcome }| {
            tokio::spawn(async move {
                let started = Instant::now();
                let message = tokio::time::timeout(TEST_TIMEOUT, outcome).await;
                let message =
                    message.unwrap_or_else(|_| format!("nothing within {} s", TEST_TIMEOUT.as_secs()));
                println!("{:5} ms  {calls:?}, {description}: {message}", started.elapsed().as_millis());
                let is_right = message.starts_with(expected_message);
                (!is_right)
                    .then(|| format!("{calls:?}, {description}: {message:?} instead of {expected_message:?}"))
            })
        })
        .collect();
    let mut wrong = Vec::new();
    for case in running {
        wrong.extend(case.await.unwrap());
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// A push to a shard that does not read stalls only if the gradient exceeds the flow control windows on both
/// sides.
#[tokio::test]
async fn push_times_out_when_shard_does_not_read() {
    let (scene, endpoint) =
        ScriptedRun::new(1, Limits { stream_window: STREAM_WINDOW_BYTES, ..Limits::default() });
    let serve = async {
        let connection = endpoint.accept().await.unwrap().finish().await.unwrap();
        let (mut control, _) = ServerStream::accept(&connection).await.unwrap();
        control.send(scene.welcome(ResumePoint::default())).await;
        let (mut shard, _) = ServerStream::accept(&connection).await.unwrap();
        shard.next_message().await;
        let (body, payload) = scene.pull_reply(ShardId(0), 0, 0, 1.0);
        shard.send_with_payload(body, payload).await;
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            control.send(Body::Alive).await;
        }
    };
    let push = async {
        let mut client = join_and_pull(&scene).await;
        let (mut gradient, work) = (client.gradient(), client.batch(1, 0.0));
        // Zeros would not be sent.
        gradient.fill(1.0);
        outcome_message(client.push(gradient, work).await)
    };
    tokio::select! {
        () = serve => unreachable!(),
        message = tokio::time::timeout(TEST_TIMEOUT, push) => assert_eq!(message.unwrap(), SHARD_NOT_READING),
    }
}

/// Returns the names of the functions in `source` that may wait. These are the functions whose declarations
/// start with `begin`, except those listed in `non_blocking`.
fn find_waiting_functions(
    default_owner: &str,
    source: &str,
    begin: &str,
    non_blocking: &[&str],
) -> BTreeSet<String> {
    let source = source.split("\n#[cfg(test)]").next().unwrap_or_default();
    let mut owner = default_owner.to_owned();
    let mut found = BTreeSet::new();
    for line in source.lines() {
        if let Some(name) = line.strip_prefix("impl ").and_then(|rest| rest.strip_suffix(" {")) {
            owner = format!("{name}::");
        } else if line == "}" {
            owner = default_owner.to_owned();
        }
        let Some(rest) = line.trim_start().strip_prefix(begin) else { continue };
        let name: String = rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        if !non_blocking.contains(&name.as_str()) {
            found.insert(format!("{owner}{name}"));
        }
    }
    found
}

#[test]
fn each_public_call_that_waits_has_a_case() {
    let getters = [
        "plan",
        "worker",
        "values",
        "gradient",
        "assigned",
        "completed_steps",
        "known_steps",
        "clients",
        "batch",
        "local_steps",
        "local_examples",
        "timeline",
        "validates_only",
        "model_round",
        "applied_rounds",
        "is_disconnected",
        "compute_ahead",
        "has_new_clients",
    ];
    let sources = [
        find_waiting_functions("", include_str!("../../src/client/mod.rs"), "pub async fn ", &[]),
        find_waiting_functions("", include_str!("../../src/client/blocking.rs"), "pub fn ", &getters),
        find_waiting_functions(
            "",
            include_str!("../../src/client/overlapped.rs"),
            "pub fn ",
            &["begin", "send_from", "send_shared_from"],
        ),
        find_waiting_functions("", include_str!("../../src/observer.rs"), "pub async fn ", &[]),
        find_waiting_functions("", include_str!("../../src/training.rs"), "pub fn ", &[]),
    ];
    let declared: BTreeSet<String> = sources.into_iter().flatten().collect();
    let cases = client_cases().into_iter().chain(blocking_client_cases()).chain(observer_cases());
    let covered: BTreeSet<String> = cases.flat_map(|case| case.calls).map(|s| (*s).to_owned()).collect();
    assert_eq!(covered, declared);
}
