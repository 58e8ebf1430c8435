//! Misbehaves toward the server of a study: with forbidden messages, corrupted ones, and idle connections.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Body, Codec, Envelope, HEADER_BYTES_MAX, Header, Pull, Reject};
use windlass_process_tests::messages::{corrupt, one_of_each};
use windlass_process_tests::{Ended, Running, count_of, lines, log, reserve_address, start, until};
use windlass_study::{Invitation, Member, StudyDirectory, Via};
use windlass_tests::seeds::seeds;
use windlass_transport::{
    Connection, Endpoint, FrameReceiver, FrameSender, Identity, Limits, Priority, Role, RunAuthority,
    TransportError,
};

const WITHIN: Duration = Duration::from_secs(120);
const SERVER: Role = Role::Server(ServerId(0));
const SHARD: ShardId = ShardId(0);
const STRANGERS: usize = 1000;

/// What each role may send on each kind of stream, as docs/concepts/security.md describes it.
fn allowed(role: Role, stream: Stream) -> &'static str {
    match (role, stream) {
        (Role::Invite(_), Stream::Registry) => "Enroll",
        (Role::Worker(_), Stream::Registry) => "Enroll Poll Setup FetchModel Evaluated HasModel",
        (Role::Worker(_), Stream::Pooling) => "JoinWorker Starting DataMoments Abort",
        (Role::Worker(_), Stream::Control) => {
            "JoinWorker Loaded Heartbeat Metrics Validated Done Leave Dropped NonFinite Abort Open OpenCalls"
        }
        (Role::Worker(_), Stream::Shard) => "Push Pull Constants",
        (Role::Worker(_), Stream::Calls) => "Fetch",
        (Role::Viewer(_), Stream::Pooling | Stream::Control) => "Watch WatchProfiles",
        (Role::Observer, Stream::Control) => {
            "Watch WatchProfiles Observe Checkpoint Drain Conclude ReadTraffic Exited Open"
        }
        (Role::Observer, Stream::Shard) => "PullSnapshot LookupSnapshot",
        _ => "",
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stream {
    Registry,
    /// The control stream while the feature statistics are being pooled.
    Pooling,
    Control,
    Shard,
    Calls,
}

/// A study of a built-in model, with the sites `own`, `a` and `b` and the viewer `board`.
struct Study {
    server: Running,
    address: SocketAddr,
    directory: TempDir,
}

impl Study {
    fn start(flags: &str) -> Self {
        // The reservation holds the TCP port on 127.0.0.1.
        let address = SocketAddr::from(([127, 0, 0, 2], reserve_address().port()));
        let directory = tempfile::tempdir().unwrap();
        let rows: String = (0..60).map(|row| format!("{},{},c{}\n", row % 2 + 3, row % 7, row % 2)).collect();
        std::fs::write(directory.path().join("data.csv"), format!("x,y,label\n{rows}")).unwrap();
        let command = format!(
            "serve study --model mlp:2-2 --data data.csv --address {address} --listen {address} {flags}"
        );
        let server = start("windlass", &Vec::from_iter(command.split_whitespace()), directory.path());
        let study = Self { server, address, directory };
        until("the study", || study.path("study/serve.json").exists().then_some(()));
        study.windlass("invite study own a b").end(WITHIN).well();
        study.windlass("invite study board --viewer").end(WITHIN).well();
        study
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn windlass(&self, command: &str) -> Running {
        start("windlass", &Vec::from_iter(command.split_whitespace()), self.directory.path())
    }

    fn invitation(&self, name: &str) -> Invitation {
        Invitation::load(&self.path(&format!("{name}.invite"))).unwrap()
    }

    /// Enrolls the site that the test plays itself.
    async fn enroll(&self) -> Identity {
        let mut member =
            Member::open(self.invitation("own"), &self.path("own"), (Via::Udp, false), |_| {}).unwrap();
        member.enroll().await.unwrap();
        Identity::load(&member.identity_file()).unwrap()
    }

    async fn connect(&self, identity: &Identity, stream: Stream) -> Result<Connection, TransportError> {
        let endpoint = Endpoint::client(identity, &Limits::default()).unwrap();
        let endpoint = if stream == Stream::Registry { endpoint.for_registry() } else { endpoint };
        endpoint.connect(self.address, SERVER, WITHIN).await
    }

    /// Sends every forbidden message, and returns the end of the line that the server must log for each.
    async fn send_forbidden(&self, identity: &Identity, stream: Stream) -> Vec<String> {
        let (role, mut expected) = (identity.role(), Vec::new());
        let is_forbidden = |body: &Body| !allowed(role, stream).split(' ').any(|name| name == body.name());
        for body in one_of_each().into_iter().filter(is_forbidden) {
            expected.push(format!("peer={role} kind=\"{}\"", body.name()));
            let connection = self.connect(identity, stream).await.unwrap();
            let (mut sender, mut receiver) = open(&connection, stream).await.unwrap();
            send(&mut sender, &Envelope::default().header(body.clone())).await;
            let response = receive(&mut receiver).await.map(|header| header.body);
            assert!(
                matches!(
                    response,
                    Some(
                        Body::ControlRejected(Reject::NotAllowed { .. })
                            | Body::Rejected { reason: Reject::NotAllowed { .. }, .. }
                    )
                ),
                "{role} sent {} on a {stream:?} stream, and got {response:?}",
                body.name()
            );
            connection.close(0, "");
        }
        expected
    }

    fn rounds(&self) -> usize {
        count_of("closed", &log(&self.path("study")))
    }

    async fn wait_for_rounds(&self, rounds: usize) {
        let waiting = async {
            while self.rounds() < rounds {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(WITHIN, waiting).await.expect("training continues");
    }

    /// Lets two healthy sites complete the study.
    fn complete(self) -> Ended {
        self.windlass("revoke study own").end(WITHIN).well();
        let sites = ["a", "b"].map(|name| self.windlass(&format!("site {name}.invite --data data.csv")));
        drop(sites.map(|site| site.end(WITHIN).well()));
        let ended = self.server.end(WITHIN).well();
        assert!(!ended.stderr.contains("panicked"), "{}", ended.stderr);
        ended
    }
}

async fn open(connection: &Connection, stream: Stream) -> Option<(FrameSender, FrameReceiver)> {
    let (mut sender, receiver) = connection.open_stream(Priority::Normal).await.ok()?;
    let first = match stream {
        Stream::Shard => Body::Open { shard: SHARD },
        Stream::Calls => Body::OpenCalls { shard: SHARD },
        _ => return Some((sender, receiver)),
    };
    send(&mut sender, &Envelope::default().header(first)).await;
    Some((sender, receiver))
}

fn encode(header: &Header) -> Vec<u8> {
    let mut bytes = AlignedVec::new();
    header.encode(&mut bytes).map(|()| bytes.to_vec()).unwrap()
}

/// Sends a message with up to a kilobyte of its payload. The server may already have closed the stream.
async fn send(sender: &mut FrameSender, header: &Header) {
    let payload = Bytes::from(vec![0x3c; header.body.payload_bytes().min(1024) as usize]);
    let _ = sender.send(&encode(header), [payload].into_iter().filter(|bytes| !bytes.is_empty())).await;
}

async fn receive(receiver: &mut FrameReceiver) -> Option<Header> {
    let mut buffer = AlignedVec::new();
    Header::decode(timeout(WITHIN, receiver.header(HEADER_BYTES_MAX, &mut buffer)).await.ok()?.ok()??).ok()
}

fn assert_logged(server: &Ended, mut expected: Vec<String>) {
    let fields = server
        .stderr
        .lines()
        .filter_map(|line| line.split_once("rejected a message that this role may not send "));
    let mut logged = Vec::from_iter(fields.map(|(_, fields)| fields));
    logged.sort_unstable();
    expected.sort_unstable();
    assert_eq!(logged, expected);
    println!("{} forbidden messages were rejected and logged", logged.len());
}

#[tokio::test]
async fn every_forbidden_message_is_rejected_and_logged() {
    let study = Study::start("--sites 3 --rounds 2 --scale none");
    let [invitation, viewer] = ["a", "board"].map(|name| study.invitation(name).identity().unwrap());
    let (site, observer) =
        (study.enroll().await, StudyDirectory::open(&study.path("study")).unwrap().observer().unwrap());
    let streams = [
        (&invitation, &[Stream::Registry][..]),
        (&viewer, &[Stream::Registry, Stream::Control]),
        (&observer, &[Stream::Registry, Stream::Control, Stream::Shard]),
        (&site, &[Stream::Registry, Stream::Control, Stream::Shard, Stream::Calls]),
    ];
    let mut expected = Vec::new();
    for (identity, streams) in streams {
        for &stream in streams {
            expected.extend(study.send_forbidden(identity, stream).await);
        }
    }
    let denied = study.connect(&invitation, Stream::Control).await.unwrap_err().to_string();
    assert!(denied.contains("an invitation may only enroll"), "{denied}");

    let server = study.complete();
    assert_logged(&server, expected);
    assert!(server.stderr.contains("denied a connection"), "{}", server.stderr);
}

#[tokio::test]
async fn forbidden_messages_are_also_rejected_before_the_plan_is_complete() {
    let study = Study::start("--sites 3 --rounds 2");
    let mut expected = study.send_forbidden(&study.enroll().await, Stream::Pooling).await;
    expected
        .extend(study.send_forbidden(&study.invitation("board").identity().unwrap(), Stream::Pooling).await);
    assert_logged(&study.complete(), expected);
}

#[tokio::test]
async fn a_certificate_is_not_enough_without_its_key_in_the_roster() {
    let study = Study::start("--sites 3 --rounds 1 --scale none");
    let key = std::fs::read_to_string(study.path("study/private/authority.key")).unwrap();
    let (authority, site) = (RunAuthority::from_key("study", &key).unwrap(), study.enroll().await.role());
    for role in [site, Role::Invite(1), Role::Viewer(3), Role::Server(ServerId(1))] {
        for stream in [Stream::Registry, Stream::Control] {
            let denied =
                study.connect(&authority.issue(role).unwrap(), stream).await.unwrap_err().to_string();
            assert!(denied.contains("not in the roster"), "{role}: {denied}");
        }
    }
    study.complete();
}

/// A message that a site may send, with arbitrary contents. Half of them keep the session's envelope.
fn corrupted(stream: Stream, role: Role, envelope: Envelope, rng: &mut Rng) -> Header {
    let mut bodies = one_of_each();
    bodies.retain(|body| allowed(role, stream).split(' ').any(|name| name == body.name()));
    let valid = encode(&envelope.header(bodies.swap_remove(rng.below(bodies.len() as u64) as usize)));
    loop {
        let mut bytes = valid.clone();
        corrupt(&mut bytes, rng);
        if let Ok(header) = Header::decode(&bytes) {
            return if rng.below(2) == 0 { envelope.header(header.body) } else { header };
        }
    }
}

/// Joins, and sends a few corrupted messages on each stream.
async fn misbehave(connection: &Connection, role: Role, rng: &mut Rng) -> Option<()> {
    let (mut control, mut responses) = open(connection, Stream::Control).await?;
    send(&mut control, &Envelope::default().header(Body::JoinWorker { process: 1, is_loading: false })).await;
    let envelope = timeout(Duration::from_secs(1), receive(&mut responses)).await.ok()??.envelope();
    let mut kept_open = Vec::new();
    for stream in [Stream::Shard, Stream::Calls, Stream::Registry].repeat(3) {
        let (mut sender, receiver) = open(connection, stream).await?;
        send(&mut sender, &corrupted(stream, role, envelope, rng)).await;
        send(&mut control, &corrupted(Stream::Control, role, envelope, rng)).await;
        kept_open.push((sender, receiver));
        sleep(Duration::from_millis(1)).await;
    }
    Some(())
}

#[tokio::test]
async fn a_site_that_sends_corrupted_messages_cannot_end_the_study() {
    let mut study = Study::start("--sites 2 --quorum 2 --rounds 1000000 --round-deadline 100ms --scale none");
    let _sites = ["a", "b"].map(|name| study.windlass(&format!("site {name}.invite --data data.csv")));
    let site = study.enroll().await;
    study.wait_for_rounds(1).await;
    for seed in seeds(150) {
        assert!(!study.server.has_ended(), "before seed {seed}: {}", study.server.last_words());
        let Ok(Ok(connection)) = timeout(Duration::from_secs(5), study.connect(&site, Stream::Control)).await
        else {
            continue;
        };
        misbehave(&connection, site.role(), &mut Rng::new(seed, RngPurpose::Disturbance)).await;
        connection.close(0, "");
    }
    study.wait_for_rounds(study.rounds() + 3).await;
    let output = study.server.last_words();
    assert!(output.matches("own: joined").count() > 1 && !output.contains("panicked"), "{output}");
}

/// Takes part in a secure round, and answers with a corrupted frame, invalid shares, or not at all.
async fn spoil_secure_round(connection: &Connection, rng: &mut Rng) -> Option<()> {
    let (mut control, mut responses) = open(connection, Stream::Control).await?;
    send(&mut control, &Envelope::default().header(Body::JoinWorker { process: 1, is_loading: false })).await;
    let joined = receive(&mut responses).await?;
    let (envelope, Body::Welcome(welcome)) = (joined.envelope(), joined.body) else { return None };
    let (mut shard, mut replies) = open(connection, Stream::Shard).await?;
    let pull = Pull {
        step: welcome.next.step,
        cached_version: None,
        slices: Vec::new(),
        codec: Codec::F32,
        in_place: false,
    };
    send(&mut shard, &envelope.header(Body::Pull(pull))).await;
    let Body::Parameters(pulled) = receive(&mut replies).await?.body else { return None };
    let (step, sequence) = (pulled.step, welcome.next.sequence);
    let mut push = one_of_each().into_iter().find_map(|body| match body {
        Body::WithheldPush { push, .. } => Some(push),
        _ => None,
    })?;
    (push.step, push.sequence) = (step, sequence);
    send(&mut shard, &envelope.header(Body::WithheldPush { push, pull: None, norm: 0.0 })).await;
    let (mut sender, mut receiver) = open(connection, Stream::Control).await?;
    send(&mut sender, &envelope.header(Body::OpenSecureSum { step, sequence })).await;
    timeout(Duration::from_secs(1), receive(&mut receiver)).await.ok()??;
    for _ in 0..rng.below(4) {
        let mut header = encode(&envelope.header(Body::SecureStep { payload_bytes: 64 }));
        if rng.below(2) == 0 {
            corrupt(&mut header, rng);
        }
        let _ = sender.send(&header, [Bytes::from_iter((0..64).map(|_| rng.bits() as u8))]).await;
    }
    sleep(Duration::from_millis(50)).await;
    Some(())
}

#[tokio::test]
async fn a_site_that_sends_corrupted_messages_cannot_end_a_secure_study() {
    let flags = "--secure-aggregation --sites 3 --rounds 1000000 --round-deadline 1s --scale none";
    let study = Study::start(&format!("{flags} --shards-per-server 1"));
    study.windlass("invite study c").end(WITHIN).well();
    let _sites = ["a", "b", "c"].map(|name| study.windlass(&format!("site {name}.invite --data data.csv")));
    let site = study.enroll().await;
    study.wait_for_rounds(1).await;
    for seed in seeds(20) {
        let connection = study.connect(&site, Stream::Control).await.unwrap();
        spoil_secure_round(&connection, &mut Rng::new(seed, RngPurpose::Disturbance)).await;
        connection.close(0, "");
    }
    study.wait_for_rounds(study.rounds() + 3).await;
    let output = study.server.last_words();
    assert!(output.contains("dropped out of secure aggregation") && !output.contains("panicked"), "{output}");
}

/// A client with a certificate of another run.
fn stranger() -> Endpoint {
    let identity = RunAuthority::new("other").unwrap().issue(Role::Observer).unwrap();
    Endpoint::client(&identity, &Limits::default()).unwrap()
}

/// Relays a QUIC handshake until the server has accepted the connection, and then falls silent.
async fn stall_handshake(client: &Endpoint, relay: &UdpSocket, server: SocketAddr) {
    /// The bits that mark a Retry packet, which asks a client to prove its address (RFC 9000, section 17.2.5).
    const RETRY: u8 = 0b1011_0000;
    let relaying = async {
        let (client, mut packet) = (relay.peek_sender().await.unwrap(), [0; 2000]);
        loop {
            let (length, sender) = relay.recv_from(&mut packet).await.unwrap();
            if sender == server && packet[0] & RETRY != RETRY {
                return;
            }
            relay.send_to(&packet[..length], if sender == server { client } else { server }).await.unwrap();
        }
    };
    tokio::select! {
        ended = client.connect(relay.local_addr().unwrap(), SERVER, WITHIN) => panic!("{ended:?}"),
        () = relaying => {}
    }
}

/// Opens TCP and QUIC connections that never authenticate, and returns their sockets.
async fn open_idle_connections(server: SocketAddr) -> Vec<(TcpStream, UdpSocket)> {
    let (client, mut sockets) = (stranger(), Vec::new());
    for host in (Ipv4Addr::new(127, 1, 0, 1)..).take(STRANGERS) {
        // The relays share the study's reserved port, where no stray packet of another test arrives.
        let relay = UdpSocket::bind((host, server.port())).await.unwrap();
        stall_handshake(&client, &relay, server).await;
        sockets.push((TcpStream::connect(server).await.unwrap(), relay));
    }
    sockets
}

/// Opens TCP connections again a second after the server has closed them. Also begins QUIC handshakes that start
/// over every few seconds, because a relay drops the server's responses.
async fn keep_reconnecting(server: SocketAddr) -> JoinSet<()> {
    let relay = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (address, client, mut tasks) = (relay.local_addr().unwrap(), stranger(), JoinSet::new());
    tasks.spawn(async move {
        let (onward, mut buffer) =
            (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap(), vec![0; 1 << 16]);
        while let Ok(length) = relay.recv(&mut buffer).await {
            let _ = onward.send_to(&buffer[..length], server).await;
        }
    });
    for _ in 0..STRANGERS {
        tasks.spawn(async move {
            while let Ok(mut stream) = TcpStream::connect(server).await {
                let _ = stream.read(&mut [0]).await;
                sleep(Duration::from_secs(1)).await;
            }
        });
        let client = client.clone();
        tasks.spawn(async move { drop(client.connect(address, SERVER, 10 * WITHIN).await) });
        sleep(Duration::from_millis(1)).await;
    }
    tasks
}

/// Checks that rounds continue and that sites can connect under a load, and prints how long the rounds take.
async fn assert_trains_despite<T>(start_load: impl AsyncFnOnce(SocketAddr) -> T, check_load: impl FnOnce(T)) {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let study = Study::start("--sites 2 --rounds 1000000 --scale none");
    let _sites = [("a", "udp"), ("b", "tcp")]
        .map(|(name, via)| study.windlass(&format!("site {name}.invite --data data.csv --via {via}")));
    study.wait_for_rounds(200).await;
    let before = study.rounds();
    let load = start_load(study.address).await;
    let loaded = study.rounds();
    study.wait_for_rounds(loaded + 201).await;
    for via in ["udp", "tcp"] {
        let check = study.windlass(&format!("site own.invite --check --via {via}"));
        tokio::task::spawn_blocking(|| check.end(WITHIN).well()).await.unwrap();
    }
    check_load(load);

    let closed = lines(&study.path("study")).into_iter().filter(|event| event["event"] == "closed");
    let times = Vec::from_iter(closed.map(|event| event["at_us"].as_u64().unwrap()));
    let phases =
        [("before", 0..before), ("while opening", before - 1..loaded + 1), ("after", loaded..loaded + 200)];
    for (phase, rounds) in phases {
        let mut durations = Vec::from_iter(times[rounds].windows(2).map(|pair| pair[1] - pair[0]));
        durations.sort_unstable();
        let (median, total) = (durations[durations.len() / 2], durations.iter().sum::<u64>());
        println!("{phase}: the median round takes {} ms, over {} ms", median as f64 / 1e3, total / 1000);
    }
}

#[tokio::test]
async fn idle_connections_neither_stop_rounds_nor_lock_sites_out() {
    assert_trains_despite(open_idle_connections, drop).await;
}

#[tokio::test]
async fn strangers_that_keep_reconnecting_neither_stop_rounds_nor_lock_sites_out() {
    assert_trains_despite(keep_reconnecting, |mut tasks| assert!(tasks.try_join_next().is_none())).await;
}
