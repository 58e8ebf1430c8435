//! Runs a server other than server 0, which joins the coordinator, serves its shards, and rejoins after each
//! recovery.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use windlass_checkpoint::{Checkpoint, CheckpointError};
use windlass_common::exit::Exit;
use windlass_common::ids::{RunId, ServerId, ShardId};
use windlass_common::plan::{Cadence, Plan};
use windlass_common::wire::{
    Body, Envelope, HEADER_BYTES_MAX, Header, InitialState, Reject, Replicas, StopReason, Welcome,
};
use windlass_process::{Failure, OrExit};
use windlass_transport::{Connection, FrameError, FrameReceiver, FrameSender, Priority, Role};

use crate::checkpoint::relay;
use crate::checkpoint::writer::{CheckpointWriter, SHARED_STORAGE_HINT};
use crate::connections::accept::{ConnectionContext, serve_connection};
use crate::connections::flow_control::enable_network_threads;
use crate::connections::table_blocks::send_tables;
use crate::coordinator::message::QUEUED_OUTGOING_MAX;
use crate::run::loading::while_loading;
use crate::run::local_shards::{LineageSetup, primaries_on};
use crate::run::process::ProcessState;
use crate::runtime::{METER_REPORT_INTERVAL, SHUTDOWN_TIMEOUT, run_blocking};
use crate::shard::message::ShardMessage;
use crate::shard::message::encoded_final_report;

/// The delay before rejoining the coordinator.
const REJOIN_DELAY: Duration = Duration::from_millis(100);
/// How long to try to join while another process has this server's identity. The coordinator needs up to 14 s to
/// notice that a process has died.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(20);

/// A server that holds shards and joins the coordinator.
pub(crate) struct ShardServer<'a> {
    /// The state that outlasts a lineage.
    pub(crate) process: ProcessState<'a>,
    pub(crate) id: ServerId,
    /// The run that this process has joined, or 0 before that. No other run admits it.
    pub(crate) run: RunId,
    /// The address of server 0.
    pub(crate) coordinator: &'a str,
    /// The address at which peers reach this server. Without one, they use `port` on the IP address that the
    /// server connects from.
    pub(crate) advertise: Option<String>,
    pub(crate) port: u16,
}

/// How a lineage ended for this server.
enum LineageOutcome {
    Stop(StopReason),
    /// The coordinator was lost for the given reason, and the server tries to rejoin for the given duration.
    /// The coordinator may return, because the run has checkpoints or standbys, or has been restored before.
    CoordinatorLost(Failure, Duration),
    /// The connection was lost before the coordinator answered. The run may just be changing its lineage.
    JoinUnanswered(Failure),
    /// The coordinator is connected to another process with this identity.
    Duplicate(Failure),
}

/// Runs a shard server until the run ends.
///
/// # Errors
/// If the server cannot start or continue.
pub(crate) async fn run_shard_server(
    mut server: ShardServer<'_>,
    connect_timeout: Duration,
) -> Result<StopReason, Failure> {
    let mut join_timeout = connect_timeout;
    // When the coordinator was lost, and why.
    let mut lost: Option<(Instant, Failure)> = None;
    let mut duplicate_attempts = 0;
    loop {
        match (run_lineage(&mut server, join_timeout).await, &mut lost) {
            (Ok(LineageOutcome::Stop(stop)), _) => return Ok(stop),
            (Ok(LineageOutcome::Duplicate(why)), _) => {
                duplicate_attempts += 1;
                // A restarted server needs only a few attempts, and is not worth a warning.
                if duplicate_attempts == 10 {
                    tracing::warn!(%why, "waiting in case the other process has died");
                }
                if REJOIN_DELAY * duplicate_attempts >= DUPLICATE_TIMEOUT {
                    return Err(why);
                }
            }
            (Ok(LineageOutcome::CoordinatorLost(why, wait)), _) => {
                tracing::warn!(%why, "rejoining");
                join_timeout = wait.max(connect_timeout);
                (lost, duplicate_attempts) = (Some((Instant::now(), why)), 0);
            }
            (Ok(LineageOutcome::JoinUnanswered(why)), None) => lost = Some((Instant::now(), why)),
            (Ok(LineageOutcome::JoinUnanswered(why)), Some((since, _)))
                if since.elapsed() >= join_timeout =>
            {
                return Err(why);
            }
            (Ok(LineageOutcome::JoinUnanswered(_)), Some(_)) => {}
            (Err(failure), None) => return Err(failure),
            // A restarting coordinator may respond once and then disappear again.
            (Err(failure), Some((since, _))) if since.elapsed() < join_timeout => {
                tracing::debug!(%failure, "the coordinator is still unavailable");
            }
            (Err(failure), Some(_)) => return Err(failure),
        }
        sleep(REJOIN_DELAY).await;
    }
}

impl ShardServer<'_> {
    /// The message with which this server joins.
    fn join_request(&self) -> Header {
        let (address, port) = (self.advertise.clone(), self.port);
        let json = |copy| serde_json::to_string(&copy).expect("replica information is serializable as JSON");
        let copies = self.process.local_shards.replicas().into_iter().map(json).collect();
        Envelope { run: self.run, ..Envelope::default() }.header(Body::JoinServer { address, port, copies })
    }
}

/// Joins the coordinator and serves one lineage until it ends.
async fn run_lineage(
    server: &mut ShardServer<'_>,
    join_timeout: Duration,
) -> Result<LineageOutcome, Failure> {
    let address = server.coordinator;
    let join_request = server.join_request();
    let (process, id) = (&mut server.process, server.id);
    let idle_timeout = process.idle_timeout;
    let connecting = process.endpoint.connect_to(address, Role::Server(ServerId(0)), join_timeout);
    let connection = tokio::select! {
        connection = connecting => connection.or_exit(Exit::Network)?,
        () = &mut process.interrupted => {
            return Ok(LineageOutcome::Stop(StopReason::failed(format!("{id} was interrupted"))));
        }
    };
    let timeout_error = || {
        let idle_timeout = idle_timeout.as_secs_f64();
        anyhow::anyhow!("the coordinator at {address} has not responded for {idle_timeout} s")
    };
    // If the run is changing its lineage, the coordinator closes the connection, and the server joins again.
    // If the coordinator is silent, the server gives up.
    let joined = tokio::select! {
        joined = join_coordinator(&connection, join_request, idle_timeout) => joined,
        () = &mut process.interrupted => {
            return Ok(LineageOutcome::Stop(StopReason::failed(format!("{id} was interrupted"))));
        }
    };
    let Some(joined) = joined else { return Err(timeout_error()).or_exit(Exit::Network) };
    let (mut sender, mut receiver, answer) = match joined {
        Ok(joined) => joined,
        Err(lost) => return Ok(LineageOutcome::JoinUnanswered(lost)),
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
        Header { body: Body::ControlRejected(reason @ Reject::DuplicateServer { .. }), .. } => {
            return Ok(LineageOutcome::Duplicate(Failure::of(Exit::Run, anyhow::Error::new(reason))));
        }
        Header { body: Body::ControlRejected(Reject::WrongRun { .. }), .. } => {
            let reason = "a different run is now at the coordinator's address";
            return Ok(LineageOutcome::Stop(StopReason::failed(reason)));
        }
        Header { body: Body::ControlRejected(reason), .. } => return Err(reason).or_exit(Exit::Run),
        Header { body: Body::Stop(stop), .. } => return Ok(LineageOutcome::Stop(stop)),
        other => return Err(unexpected(&other)).or_exit(Exit::Run),
    };
    server.run = envelope.run;

    let is_recoverable = plan.checkpoints.every != Cadence::Never
        || plan.cluster.replicas > 0
        || plan.restarts_together()
        || welcome.initial_state != InitialState::Fresh;
    let stall_timeout = Duration::from_secs(plan.cluster.stall_deadline_s);
    let store = relay::open(&welcome.checkpoints, id, &connection, stall_timeout).or_exit(Exit::Input)?;
    if let InitialState::Checkpoint(number) = welcome.initial_state
        && let Err(CheckpointError::Missing { .. }) = run_blocking(|| Checkpoint::open(&store, number))
    {
        // Abort the run. Server 0 has read the checkpoint, so a restart would not help, and the other
        // processes would wait for this server in vain.
        let reason =
            format!("{id} cannot see checkpoint {number} in {}; {SHARED_STORAGE_HINT}", store.place());
        let abort = Body::Abort { reason: reason.clone(), kind: Default::default() };
        if send(&mut sender, envelope, &mut buffer, abort, Vec::new()).await.is_ok()
            && sender.finish().is_ok()
        {
            let _ = sender.received(SHUTDOWN_TIMEOUT).await;
        }
        return Err(Failure::new(Exit::Input, reason));
    }
    let placement = placement(&plan, &welcome);
    enable_network_threads(process.endpoint, &plan).or_exit(Exit::Usage)?;
    let checkpoint_writer =
        CheckpointWriter::start(Arc::clone(&store), &plan, primaries_on(&placement, id).count())
            .or_exit(Exit::System)?;
    let setup = LineageSetup {
        plan: &plan,
        envelope,
        placement,
        initial_state: &welcome.initial_state,
        store: &store,
        checkpoint_writer: &checkpoint_writer,
    };
    let (outgoing, queue) = mpsc::channel(QUEUED_OUTGOING_MAX);
    // The shard threads and the checkpoint writer run outside the async runtime, so they may block.
    let report = move |shard, message| drop(outgoing.blocking_send((shard, message)));
    // Send errors are ignored here, because the loop below detects a lost coordinator.
    let report_loading =
        async || drop(send(&mut sender, envelope, &mut buffer, Body::Starting, Vec::new()).await);
    let served = match while_loading(process.endpoint, &plan, report_loading, || {
        process.local_shards.start(&setup, &report)
    }) {
        // Loading may have failed because the checkpoint was being relayed from server 0.
        Err(failure) if connection.is_closed() => {
            return Ok(LineageOutcome::CoordinatorLost(
                failure,
                Duration::from_secs(plan.cluster.rejoin_deadline_s),
            ));
        }
        served => served?,
    };
    let mut addresses =
        Vec::from_iter(welcome.servers.iter().map(|address| connection.translate_address(address)));
    if let Some(first) = addresses.first_mut().filter(|first| first.is_empty()) {
        // Server 0 may listen on a wildcard address and not know how others reach it. Use the address that
        // this server connected to.
        address.clone_into(first);
    }
    process.local_shards.start_replication(
        &served,
        &addresses,
        (process.endpoint, envelope),
        idle_timeout,
    )?;
    let shared = process.connection_context(&plan, envelope, None);
    let _ = shared.served.set(served);
    // The coordinator waits for each reading of the traffic, so this holds at most that and `ShutDown`.
    let (notify, notices) = mpsc::unbounded_channel();
    let mut writer = tokio::spawn(send_reports(sender, queue, Arc::clone(&shared), notices));
    let mut is_interrupted = false;
    let mut is_writer_running = true;
    // Every message from the coordinator resets this timer.
    let mut idle_timer = std::pin::pin!(sleep(idle_timeout));
    // After an interrupt, this timer limits how long the coordinator may take to end the run.
    let mut shutdown_timer = std::pin::pin!(sleep(Duration::MAX));

    let failed = |reason: String| LineageOutcome::Stop(StopReason::failed(reason));
    // A lost coordinator may return if the run is recoverable.
    let lost = |reason: String| match is_recoverable {
        true => {
            let why = Failure::of(Exit::Run, anyhow::anyhow!(reason));
            LineageOutcome::CoordinatorLost(why, Duration::from_secs(plan.cluster.rejoin_deadline_s))
        }
        false => failed(reason),
    };
    let end = loop {
        tokio::select! {
            () = &mut process.interrupted, if !is_interrupted => {
                shutdown_timer.as_mut().reset(Instant::now() + Duration::from_secs(plan.final_checkpoint_timeout_s()));
                is_interrupted = true;
                let _ = notify.send(Body::ShutDown);
            }
            incoming = process.endpoint.accept() => match incoming {
                Some(incoming) => {
                    incoming.spawn(|incoming| self::serve_connection(incoming, Arc::clone(&shared)));
                }
                None => break failed(format!("the socket of {id} was closed")),
            },
            () = &mut shutdown_timer, if is_interrupted => {
                break failed(format!("{id} was interrupted"));
            }
            () = &mut idle_timer => break lost(timeout_error().to_string()),
            written = &mut writer, if is_writer_running => {
                is_writer_running = false;
                if let Ok(Some(write_error)) = written {
                    break lost(format!("the coordinator at {address}: {write_error}"));
                }
            }
            message = read_header(&mut receiver, &mut buffer) => match message {
                Ok(Header { body: Body::Alive, .. }) => idle_timer.as_mut().reset(Instant::now() + idle_timeout),
                Ok(Header { body: Body::ReadTraffic, .. }) => _ = notify.send(Body::TrafficRead(shared.meters.total())),
                Ok(Header { body: Body::Sample, .. }) => {
                    idle_timer.as_mut().reset(Instant::now() + idle_timeout);
                    shared.meters.sample();
                }
                Ok(Header { body: Body::Command { shard, command }, .. }) => {
                    idle_timer.as_mut().reset(Instant::now() + idle_timeout);
                    if let Some(link) = shared.shard(shard) {
                        link.send_command(command);
                    }
                }
                Ok(Header { body: Body::Stop(stop), .. }) => break LineageOutcome::Stop(stop),
                Ok(Header { body: Body::ControlRejected(reason), .. }) => break failed(reason.to_string()),
                Ok(other) => return Err(unexpected(&other)).or_exit(Exit::Run),
                Err(gone) => break lost(format!("lost the connection to the coordinator at {address}: {}", gone.error)),
            },
        }
    };
    let end = match end {
        LineageOutcome::CoordinatorLost(why, _) if is_interrupted => failed(why.to_string()),
        end => end,
    };
    writer.abort();
    if is_writer_running {
        // Wait until the channel is closed, so that a shard thread that is sending a report unblocks and can
        // exit.
        let _ = writer.await;
    }
    process.stop_shards(&shared, matches!(end, LineageOutcome::Stop(StopReason::Completed))).await;
    if let LineageOutcome::CoordinatorLost(..) = end {
        shared.connections.close("lost the connection to the coordinator");
    }
    Ok(end)
}

/// Returns the replica placement. Without standbys the coordinator sends none, because the plan determines
/// it.
fn placement(plan: &Plan, welcome: &Welcome) -> Vec<Replicas> {
    match welcome.placement.is_empty() {
        true => plan.cluster.replica_placement(),
        false => welcome.placement.clone(),
    }
}

/// Sends the join request and waits for the response. Returns `None` on timeout.
async fn join_coordinator(
    connection: &Connection,
    join_request: Header,
    idle_timeout: Duration,
) -> Option<Result<(FrameSender, FrameReceiver, Header), Failure>> {
    let requested = async {
        let (mut sender, mut receiver) =
            connection.open_stream(Priority::High).await.or_exit(Exit::Network)?;
        sender.set_stall_timeout(idle_timeout);
        receiver.set_stall_timeout(idle_timeout);
        let mut buffer = AlignedVec::new();
        join_request.encode(&mut buffer).or_exit(Exit::Run)?;
        sender.send(&buffer, []).await.or_exit(Exit::Network)?;
        Ok((sender, receiver, buffer))
    };
    let (sender, mut receiver, mut buffer) = match timeout(idle_timeout, requested).await.ok()? {
        Ok(requested) => requested,
        Err(lost) => return Some(Err(lost)),
    };
    loop {
        match timeout(idle_timeout, read_header(&mut receiver, &mut buffer)).await.ok()? {
            Ok(Header { body: Body::NotReady { missing }, .. }) => {
                tracing::info!(missing, "waiting for the run to start");
            }
            Ok(Header { body: Body::Alive, .. }) => {}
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

async fn read_header(receiver: &mut FrameReceiver, buffer: &mut AlignedVec<16>) -> Result<Header, Failure> {
    let bytes = receiver.header(HEADER_BYTES_MAX, buffer).await.or_exit(Exit::Run)?;
    let bytes = bytes.context("it closed the control stream").or_exit(Exit::Run)?;
    Header::decode(bytes).or_exit(Exit::Run)
}

/// Sends the reports of this server's shards to the coordinator until the stream ends. Returns an error only
/// if the coordinator is connected but has stopped reading. The reading side reports all other errors.
async fn send_reports(
    mut sender: FrameSender,
    mut queue: mpsc::Receiver<(ShardId, ShardMessage)>,
    shared: Arc<ConnectionContext>,
    mut notices: mpsc::UnboundedReceiver<Body>,
) -> Option<FrameError> {
    let mut buffer = AlignedVec::new();
    let mut meter_interval = tokio::time::interval(METER_REPORT_INTERVAL);
    loop {
        let message = tokio::select! {
            message = queue.recv() => match message {
                Some(message) => Some(message),
                None => return None,
            },
            _ = meter_interval.tick() => None,
            Some(notice) = notices.recv() => {
                let notified = send(&mut sender, shared.envelope, &mut buffer, notice, Vec::new());
                if let Err(error) = notified.await {
                    return as_write_timeout(error);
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
            // Send profiles one at a time, because those of many shards would not fit in one message.
            let profiles = shared.meters.profiles().into_iter();
            bodies.extend(profiles.map(|profile| (Body::Profiles(vec![profile]), Vec::new())));
        }
        match message {
            Some((shard, ShardMessage::Report(report))) => {
                bodies.push((Body::Report { shard, report }, Vec::new()))
            }
            Some((shard, ShardMessage::Final { snapshot, tables, partial })) => {
                if let Err(error) = send_tables(&mut sender, shared.envelope, shard, &tables).await {
                    return as_write_timeout(error);
                }
                let (report, payload) = encoded_final_report(&snapshot, partial);
                bodies.push((Body::Report { shard, report }, payload));
            }
            // Images go directly to the checkpoint writer, and only server 0 exports or simulates.
            Some((
                _,
                ShardMessage::Image { .. }
                | ShardMessage::Export { .. }
                | ShardMessage::RoundPart(_)
                | ShardMessage::Replied { .. },
            ))
            | None => {}
        }
        for (body, payload) in bodies {
            if let Err(error) = send(&mut sender, shared.envelope, &mut buffer, body, payload).await {
                tracing::debug!(%error, "the control stream has ended");
                return as_write_timeout(error);
            }
        }
    }
}

fn as_write_timeout(error: anyhow::Error) -> Option<FrameError> {
    error.downcast().ok().filter(|error| matches!(error, FrameError::WriteStalled { .. }))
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
