//! Runs a server other than server 0: joins the coordinator, also after a restore, and serves its shards.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use windlass_checkpoint::{Checkpoint, Damage};
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::plan::{Every, Plan};
use windlass_common::wire::{Begins, Body, Envelope, HEADER_BYTES_MAX, Header, Replicas, Stop, Welcome};
use windlass_process::{Failure, OrExit};
use windlass_transport::{
    Connection, Endpoint, FrameError, FrameReceiver, FrameSender, Priority, Role, bytes_of,
};

use crate::checkpoint::relay;
use crate::checkpoint::writer::{CheckpointWriter, SHARE_HINT};
use crate::connections::accept::{Shared, connection};
use crate::connections::flow_control::open_peer_sockets;
use crate::connections::table_blocks::send_tables;
use crate::coordinator::message::OUTGOING_MAX;
use crate::run::loading::while_loading;
use crate::run::local_shards::{LineageShards as Beginning, LocalShards, result};
use crate::run::process::Lasting;
use crate::runtime::{FAREWELL, Interrupted, METER_EVERY, at_length};
use crate::shard::message::ShardMessage;

/// Pause before joining again.
const AGAIN: Duration = Duration::from_millis(100);

/// How long a server tries to reach the coordinator, and how long it waits for its next message.
#[derive(Clone, Copy)]
pub(crate) struct Waits {
    pub(crate) connect: Duration,
    pub(crate) silence: Duration,
}

/// Others reach this server at `address`, or else at this port of the address that it connects from.
#[derive(Clone, Debug)]
pub(crate) struct Joining {
    pub(crate) address: Option<String>,
    pub(crate) port: u16,
}

/// How a lineage ended for this server.
enum End {
    Stop(Stop),
    /// The coordinator is gone for this reason. It may come back, since the run has checkpoints or standbys,
    /// or was restored before. The server tries to join again for this long.
    Lost(Failure, Duration),
    /// The connection was lost before the coordinator answered. The run may just be changing its lineage.
    NotAnswered(Failure),
}

/// A server that holds shards and joins the coordinator.
struct ShardServer<'a> {
    process: Lasting<'a>,
    id: ServerId,
    coordinator: &'a str,
    joining: Joining,
}

/// Serves until the run has ended.
///
/// # Errors
/// Says why it could not begin or go on.
pub(crate) async fn hold_shards(
    endpoint: &Endpoint,
    (id, host): (ServerId, LocalShards),
    coordinator: &str,
    joining: Joining,
    Waits { connect, silence }: Waits,
    interrupted: Interrupted<'_>,
) -> Result<Stop, Failure> {
    let process = Lasting::new(endpoint, host, silence, interrupted);
    let mut server = ShardServer { process, id, coordinator, joining };
    let mut within = connect;
    // When the coordinator was lost, and why.
    let mut lost: Option<(Instant, Failure)> = None;
    loop {
        match (lineage(&mut server, within).await, &mut lost) {
            (Ok(End::Stop(stop)), _) => return Ok(stop),
            (Ok(End::Lost(why, wait)), _) => {
                tracing::warn!(%why, "rejoining");
                within = wait.max(connect);
                lost = Some((Instant::now(), why));
            }
            (Ok(End::NotAnswered(why)), None) => lost = Some((Instant::now(), why)),
            (Ok(End::NotAnswered(why)), Some((since, _))) if since.elapsed() >= within => return Err(why),
            (Ok(End::NotAnswered(_)), Some(_)) => {}
            (Err(failure), None) => return Err(failure),
            // A coordinator that is being restarted may answer once and be gone again.
            (Err(failure), Some((since, _))) if since.elapsed() < within => {
                tracing::debug!(%failure, "the coordinator is not back");
            }
            (Err(failure), Some(_)) => return Err(failure),
        }
        sleep(AGAIN).await;
    }
}

impl ShardServer<'_> {
    /// The message with which this server joins.
    fn introduction(&self) -> Body {
        let Joining { address, port } = self.joining.clone();
        let json =
            |copy| serde_json::to_string(&copy).expect("what is known of a shard can be written as JSON");
        Body::JoinServer { address, port, copies: self.process.host.copies().into_iter().map(json).collect() }
    }
}

/// Takes part in one lineage, to its end.
async fn lineage(server: &mut ShardServer<'_>, within: Duration) -> Result<End, Failure> {
    let address = server.coordinator;
    let introduction = server.introduction();
    let (process, id) = (&mut server.process, server.id);
    let silence = process.silence;
    let connecting = process.endpoint.connect_to(address, Role::Server(ServerId(0)), within);
    let connection = tokio::select! {
        connection = connecting => connection.or_exit(Exit::Network)?,
        () = &mut process.interrupted => {
            return Ok(End::Stop(Stop::failed(format!("{id} was interrupted"))));
        }
    };
    let silent = || {
        let silence = silence.as_secs_f64();
        anyhow::anyhow!("the coordinator at {address} has not responded for {silence} s")
    };
    // If the run is changing its lineage, the coordinator closes the connection, and the server joins again.
    // If the coordinator is silent, the server gives up.
    let introduced = tokio::select! {
        introduced = introduce(&connection, introduction, silence) => introduced,
        () = &mut process.interrupted => {
            return Ok(End::Stop(Stop::failed(format!("{id} was interrupted"))));
        }
    };
    let Some(introduced) = introduced else { return Err(silent()).or_exit(Exit::Network) };
    let (mut sender, mut receiver, answer) = match introduced {
        Ok(introduced) => introduced,
        Err(lost) => return Ok(End::NotAnswered(lost)),
    };
    let mut buffer = AlignedVec::new();
    let (envelope, plan, welcome) = match answer {
        Header { run, lineage, membership, worker, incarnation, body: Body::Welcome(welcome), .. } => {
            let plan = Plan::parse(&welcome.plan).or_exit(Exit::Input)?;
            if plan.hash() != welcome.plan_hash {
                let reason = anyhow::anyhow!(
                    "this server and the coordinator interpret the plan differently; hint: install the same \
                     version of Windlass on all nodes"
                );
                return Err(reason).or_exit(Exit::Run);
            }
            (Envelope { run, lineage, membership, worker, incarnation }, plan, welcome)
        }
        Header { body: Body::Refused(reason), .. } => return Err(reason).or_exit(Exit::Run),
        Header { body: Body::Stop(stop), .. } => return Ok(End::Stop(stop)),
        other => return Err(unexpected(&other)).or_exit(Exit::Run),
    };

    let goes_back = plan.checkpoints.every != Every::Never
        || plan.cluster.replicas > 0
        || plan.restarts_together()
        || welcome.begins != Begins::Anew;
    let stall_timeout = Duration::from_secs(plan.cluster.stall_deadline_s);
    let store = relay::open(&welcome.checkpoints, id, &connection, stall_timeout).or_exit(Exit::Input)?;
    if let Begins::Checkpoint(number) = welcome.begins
        && let Err(Damage::Missing { .. }) = at_length(|| Checkpoint::open(&store, number))
    {
        // Server 0 has read it, so a restart would not help, and the others would wait for this server in vain.
        let reason = format!("{id} cannot see checkpoint {number} in {}; {SHARE_HINT}", store.place());
        let abort = Body::Abort { reason: reason.clone(), kind: Default::default() };
        if send(&mut sender, envelope, &mut buffer, abort, Vec::new()).await.is_ok()
            && sender.finish().is_ok()
        {
            let _ = sender.received(FAREWELL).await;
        }
        return Err(Failure::new(Exit::Input, reason));
    }
    let begins = Beginning {
        plan: &plan,
        envelope,
        placement: placement(&plan, &welcome),
        begins: &welcome.begins,
        store: &store,
    };
    open_peer_sockets(process.endpoint, &plan);
    let checkpoint_writer =
        CheckpointWriter::start(Arc::clone(&store), &plan, begins.of(id).len()).or_exit(Exit::System)?;
    let (outgoing, queue) = mpsc::channel(OUTGOING_MAX);
    let tell = |shard: ShardId| {
        let (outgoing, checkpoint_writer) = (outgoing.clone(), checkpoint_writer.clone());
        // The threads of shards and of the checkpoint writer are no tasks of the runtime, so they may block.
        move |message| match message {
            ShardMessage::Image { checkpoint, image } => {
                let outgoing = outgoing.clone();
                let done = Box::new(move |report| {
                    let _ = outgoing.blocking_send((shard, ShardMessage::Report(report)));
                });
                checkpoint_writer.part(checkpoint, shard, image, done);
            }
            message => {
                let _ = outgoing.blocking_send((shard, message));
            }
        }
    };
    // If the coordinator is gone, the loop below finds out.
    let report_loading =
        async || drop(send(&mut sender, envelope, &mut buffer, Body::Starting, Vec::new()).await);
    let served =
        match while_loading(process.endpoint, &plan, report_loading, || process.host.start(&begins, tell)) {
            // The checkpoint may have been on its way from server 0.
            Err(failure) if connection.is_closed() => {
                return Ok(End::Lost(failure, Duration::from_secs(plan.cluster.rejoin_deadline_s)));
            }
            served => served?,
        };
    let mut addresses = Vec::from_iter(welcome.servers.iter().map(|address| connection.relocate(address)));
    if let Some(first) = addresses.first_mut().filter(|first| first.is_empty()) {
        // Server 0 may listen on all addresses, and knows none by which others reach it. This server does.
        address.clone_into(first);
    }
    process.host.replicate(&served, &addresses, (process.endpoint, envelope), silence)?;
    let shared = process.shared(&plan, envelope, None);
    let _ = shared.served.set(served);
    let (shut_down, shutting_down) = oneshot::channel();
    let mut writer = tokio::spawn(report(sender, queue, Arc::clone(&shared), shutting_down));
    // Taken when this server is told to end.
    let mut shut_down = Some(shut_down);
    let mut is_written = true;
    // Each message of the coordinator resets this.
    let mut heard = std::pin::pin!(sleep(silence));
    // After this server was told to end, the coordinator has this long to end the run.
    let mut ending = std::pin::pin!(sleep(Duration::MAX));

    let failed = |reason: String| End::Stop(Stop::failed(reason));
    // A coordinator that is gone may come back.
    let lost = |reason: String| match goes_back {
        true => {
            let why = Failure::of(Exit::Run, anyhow::anyhow!(reason));
            End::Lost(why, Duration::from_secs(plan.cluster.rejoin_deadline_s))
        }
        false => failed(reason),
    };
    let end = loop {
        tokio::select! {
            () = &mut process.interrupted, if shut_down.is_some() => {
                ending.as_mut().reset(Instant::now() + Duration::from_secs(plan.final_checkpoint_timeout_s()));
                if let Some(shut_down) = shut_down.take() {
                    let _ = shut_down.send(());
                }
            }
            incoming = process.endpoint.accept() => match incoming {
                Some(incoming) => {
                    incoming.spawn(|incoming| self::connection(incoming, Arc::clone(&shared)));
                }
                None => break failed(format!("the socket of {id} was closed")),
            },
            () = &mut ending, if shut_down.is_none() => {
                break failed(format!("{id} was interrupted"));
            }
            () = &mut heard => break lost(silent().to_string()),
            written = &mut writer, if is_written => {
                is_written = false;
                if let Ok(Some(not_taken)) = written {
                    break lost(format!("the coordinator at {address}: {not_taken}"));
                }
            }
            message = next(&mut receiver, &mut buffer) => match message {
                Ok(Header { body: Body::Alive, .. }) => heard.as_mut().reset(Instant::now() + silence),
                Ok(Header { body: Body::Sample, .. }) => {
                    heard.as_mut().reset(Instant::now() + silence);
                    shared.meters.sample();
                }
                Ok(Header { body: Body::Order { shard, order }, .. }) => {
                    heard.as_mut().reset(Instant::now() + silence);
                    if let Some((_, link)) = shared.shards().iter().find(|(id, _)| *id == shard) {
                        link.order(order);
                    }
                }
                Ok(Header { body: Body::Stop(stop), .. }) => break End::Stop(stop),
                Ok(Header { body: Body::Refused(reason), .. }) => break failed(reason.to_string()),
                Ok(other) => return Err(unexpected(&other)).or_exit(Exit::Run),
                Err(gone) => break lost(format!("lost the connection to the coordinator at {address}: {}", gone.error)),
            },
        }
    };
    let end = match end {
        End::Lost(why, _) if shut_down.is_none() => failed(why.to_string()),
        end => end,
    };
    writer.abort();
    if is_written {
        // A shard's thread that wants to report something finds the channel closed, and ends.
        let _ = writer.await;
    }
    drop(outgoing);
    process.stop(&shared, matches!(end, End::Stop(Stop::Completed))).await;
    if let End::Lost(..) = end {
        shared.connections.close("lost the connection to the coordinator");
    }
    Ok(end)
}

/// The replica placement. A run without standbys sends none, since the plan determines it.
fn placement(plan: &Plan, welcome: &Welcome) -> Vec<Replicas> {
    match welcome.placement.is_empty() {
        true => plan.cluster.replica_placement(),
        false => welcome.placement.clone(),
    }
}

/// Asks to join, and waits for the answer; `None` if there is none in time.
async fn introduce(
    connection: &Connection,
    joining: Body,
    silence: Duration,
) -> Option<Result<(FrameSender, FrameReceiver, Header), Failure>> {
    let asked = async {
        let (mut sender, mut receiver) =
            connection.open_stream(Priority::High).await.or_exit(Exit::Network)?;
        sender.set_patience(silence);
        receiver.set_patience(silence);
        let mut buffer = AlignedVec::new();
        Envelope::default().header(joining).encode(&mut buffer).or_exit(Exit::Run)?;
        sender.send(&buffer, []).await.or_exit(Exit::Network)?;
        Ok((sender, receiver, buffer))
    };
    let (sender, mut receiver, mut buffer) = match timeout(silence, asked).await.ok()? {
        Ok(asked) => asked,
        Err(lost) => return Some(Err(lost)),
    };
    loop {
        match timeout(silence, next(&mut receiver, &mut buffer)).await.ok()? {
            Ok(Header { body: Body::NotYet { missing }, .. }) => {
                tracing::info!(missing, "waiting for the run to start");
            }
            Ok(answer) => return Some(Ok((sender, receiver, answer))),
            Err(lost) => return Some(Err(lost)),
        }
    }
}

fn unexpected(header: &Header) -> anyhow::Error {
    let body = format!("{:?}", header.body);
    anyhow::anyhow!(
        "the coordinator sent an unexpected message: {}",
        body.chars().take(80).collect::<String>()
    )
}

async fn next(receiver: &mut FrameReceiver, buffer: &mut AlignedVec<16>) -> Result<Header, Failure> {
    let bytes = receiver.header(HEADER_BYTES_MAX, buffer).await.or_exit(Exit::Run)?;
    let bytes = bytes.context("it closed the control stream").or_exit(Exit::Run)?;
    Header::decode(bytes).or_exit(Exit::Run)
}

/// Sends the reports of this server's shards to the coordinator, until the stream ends. Returns an error only
/// if the coordinator is connected and takes no messages. The reading side reports all others.
async fn report(
    mut sender: FrameSender,
    mut queue: mpsc::Receiver<(ShardId, ShardMessage)>,
    shared: Arc<Shared>,
    mut shutting_down: oneshot::Receiver<()>,
) -> Option<FrameError> {
    let mut buffer = AlignedVec::new();
    let mut every = tokio::time::interval(METER_EVERY);
    let mut may_shut_down = true;
    loop {
        let message = tokio::select! {
            message = queue.recv() => match message {
                Some(message) => Some(message),
                None => return None,
            },
            _ = every.tick() => None,
            told = &mut shutting_down, if may_shut_down => {
                may_shut_down = false;
                if told.is_err() {
                    continue;
                }
                let told = send(&mut sender, shared.envelope, &mut buffer, Body::ShutDown, Vec::new());
                if let Err(error) = told.await {
                    return not_taken(error);
                }
                continue;
            }
        };
        let mut bodies = Vec::new();
        if let Some((_, ShardMessage::Final { .. })) = message {
            shared.meters.sample();
        }
        if !matches!(message, Some((_, ShardMessage::Report(_)))) {
            bodies.push((Body::ServerReport(shared.meters.total()), Vec::new()));
            // One by one, since those of many shards would not fit into a message.
            let profiles = shared.meters.profiles().into_iter();
            bodies.extend(profiles.map(|profile| (Body::Profiles(vec![profile]), Vec::new())));
        }
        match message {
            Some((shard, ShardMessage::Report(report))) => {
                bodies.push((Body::Report { shard, report }, Vec::new()))
            }
            Some((shard, ShardMessage::Final { snapshot, tables, partial })) => {
                if let Err(error) = send_tables(&mut sender, shared.envelope, shard, &tables).await {
                    return not_taken(error);
                }
                let (report, values) = result(&snapshot, partial);
                bodies.push((Body::Report { shard, report }, values.into_iter().map(bytes_of).collect()));
            }
            // The checkpoint writer has taken the images, and only server 0 exports.
            Some((_, ShardMessage::Image { .. } | ShardMessage::Export { .. })) | None => {}
        }
        for (body, payload) in bodies {
            if let Err(error) = send(&mut sender, shared.envelope, &mut buffer, body, payload).await {
                tracing::debug!(%error, "the control stream has ended");
                return not_taken(error);
            }
        }
    }
}

fn not_taken(error: anyhow::Error) -> Option<FrameError> {
    error.downcast().ok().filter(|error| matches!(error, FrameError::NotTaken { .. }))
}

async fn send(
    sender: &mut FrameSender,
    envelope: Envelope,
    buffer: &mut AlignedVec<16>,
    body: Body,
    payload: Vec<Bytes>,
) -> anyhow::Result<()> {
    envelope.header(body).encode(buffer)?;
    Ok(sender.send(buffer, payload).await?)
}
