//! Joins a run by opening the control stream to the coordinator and connecting to every server.
//!
//! A `ControlStream` lasts for one incarnation. One background task reads the coordinator's messages, and
//! another sends a worker's heartbeats. `SessionEnd` lets a request wait for the end of the session without
//! borrowing the stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rkyv::util::AlignedVec;
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use windlass_common::ids::{ClientId, MembershipVersion, ServerId, ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::{
    Body, ControlRequest, ControlResponse, Envelope, HEADER_BYTES_MAX, Header, InitialState, Profile, Reject,
    Status, StopReason, Welcome,
};
use windlass_transport::{Connection, Endpoint, FrameReceiver, FrameSender, Priority, Role, notices};
use windlass_worker_core::Event;

use super::error::ClientError;
use super::heartbeat::Heartbeat;
use super::run_watch::{Departure, RunWatch};
use super::stamps::Stamps;
use super::timeouts::{SIMULATED_SHARD_TIMEOUT, Timeouts};

/// The name of the control stream's peer in error messages.
pub(crate) const COORDINATOR: &str = "the coordinator";
/// The delay between attempts to join.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The latest status received on the control stream, or the reason why the stream ended.
#[derive(Clone, Debug)]
pub(crate) enum CoordinatorMessage {
    Nothing,
    Status(Box<Status>),
    /// The end of the run, with the status that this message has replaced.
    Stop(StopReason, Option<Box<Status>>),
    /// This incarnation was removed from the run. The worker may rejoin as a new incarnation.
    Evicted(Reject),
    /// The coordinator is still connected, but has sent nothing for this duration.
    TimedOut(Duration),
    Lost(String),
}

/// The clients whose data a worker trains on, starting at a membership version.
#[derive(Clone, Debug)]
pub(crate) struct AssignedClients {
    /// The membership version from which this assignment applies.
    pub(crate) membership: MembershipVersion,
    pub(crate) clients: Arc<[ClientId]>,
}

/// The profiling requests and results received from the coordinator.
#[derive(Debug, Default)]
pub(crate) struct ProfileSampling {
    /// Notified when the coordinator asks this worker for a profile sample.
    requested: Notify,
    /// The latest profiles sent to this observer, stored until the observer takes them.
    pub(crate) profiles: parking_lot::Mutex<Option<Vec<Profile>>>,
}

/// A worker's or observer's session with the coordinator, which lasts from one join to the next.
#[derive(Debug)]
pub(crate) struct ControlStream {
    /// The header fields sent with every message, such as the worker ID and lineage.
    pub(crate) envelope: Envelope,
    pub(crate) plan: Plan,
    /// The coordinator's reply to the join, with the server addresses and the point to resume from.
    pub(crate) welcome: Welcome,
    pub(crate) latest_message: watch::Receiver<CoordinatorMessage>,
    /// The latest list of clients whose data the coordinator has assigned to this worker.
    pub(crate) assigned: watch::Receiver<AssignedClients>,
    /// The coordinator's requests for profile samples, and the profiles that it has sent.
    pub(crate) sampling: Arc<ProfileSampling>,
    /// The timeouts that apply to the coordinator.
    pub(crate) timeouts: Timeouts,
    pub(super) stamps: Arc<Stamps>,
    /// The connection that carries this stream.
    pub(super) coordinator: Connection,
    /// The sending half of the stream, shared with the heartbeat task.
    control: Arc<Mutex<FrameSender>>,
    /// The step reported in each heartbeat.
    step: Arc<AtomicU64>,
    heartbeat_task: Option<AbortHandle>,
    /// Notified when the coordinator asks for an immediate heartbeat.
    pinged: Arc<Notify>,
    /// The sequence number of the last request, used to find its response in `answers`.
    last_request_number: u64,
    /// The coordinator's responses, each with the sequence number of its request.
    answers: mpsc::UnboundedReceiver<NumberedAnswer>,
}

/// A request's sequence number, and the coordinator's response or rejection.
type NumberedAnswer = (u64, Result<ControlResponse, Reject>);

/// Waits for the end of a [`ControlStream`] without borrowing it.
#[derive(Debug)]
pub(crate) struct SessionEnd {
    /// The coordinator's latest status, or the reason why the control stream ended.
    latest_message: watch::Receiver<CoordinatorMessage>,
    /// The connection to the coordinator, whose close reason explains a disconnect.
    coordinator: Connection,
    timeouts: Timeouts,
}

impl SessionEnd {
    /// Resolves when the coordinator ends the run, evicts this worker, disconnects, or stays connected but
    /// silent for too long.
    pub(crate) async fn wait(&self) -> ClientError {
        let mut message = self.latest_message.clone();
        let is_last = |t: &CoordinatorMessage| {
            !matches!(t, CoordinatorMessage::Nothing | CoordinatorMessage::Status(_))
        };
        let last = message.wait_for(is_last).await.map(|message| message.clone());
        match last {
            Ok(CoordinatorMessage::Stop(stop, _)) => ClientError::ended(&stop),
            Ok(CoordinatorMessage::Evicted(reason)) => ClientError::GivenUp(reason),
            Ok(CoordinatorMessage::TimedOut(after)) => ClientError::silent(COORDINATOR, after),
            Ok(CoordinatorMessage::Lost(why)) => {
                disconnect_error(&self.coordinator, why, self.timeouts).await
            }
            _ => ClientError::lost(COORDINATOR, self.coordinator.closed().await),
        }
    }
}

/// The channels and shared state to which control stream messages are delivered.
struct Listeners {
    /// Publishes the coordinator's latest status, or the reason why the stream ended.
    message_sender: watch::Sender<CoordinatorMessage>,
    /// Publishes each new list of clients assigned to this worker.
    assignment_sender: watch::Sender<AssignedClients>,
    /// Forwards the coordinator's responses to `ControlStream::request`.
    answers: mpsc::UnboundedSender<NumberedAnswer>,
    /// Wakes the heartbeat task.
    pinged: Arc<Notify>,
    /// The shared state that records when the run is stopping, ending or rolled back.
    run: Arc<RunWatch>,
}

impl ControlStream {
    /// Joins the run by sending `request` to the coordinator at the given address. If the run has not
    /// started, the coordinator reports that every two seconds, until its own join timeout expires. `run` is
    /// kept up to date with the coordinator's messages.
    ///
    /// If the connection is lost while joining, this retries for `time_limit` from the first loss, because
    /// the run may be switching to a new lineage.
    pub(crate) async fn join(
        endpoint: &Endpoint,
        coordinator: &str,
        request: Body,
        time_limit: Duration,
        timeouts: Timeouts,
        run: &Arc<RunWatch>,
    ) -> Result<Self, ClientError> {
        let mut first_lost = None;
        loop {
            let result =
                Self::join_once(endpoint, coordinator, request.clone(), time_limit, timeouts, run).await;
            match result {
                Err(error)
                    if error.is_transient()
                        && first_lost.get_or_insert_with(Instant::now).elapsed() < time_limit =>
                {
                    tracing::debug!(%error, "retrying the join request");
                    sleep(JOIN_RETRY_DELAY).await;
                }
                joined => return joined,
            }
        }
    }

    async fn join_once(
        endpoint: &Endpoint,
        coordinator: &str,
        request: Body,
        time_limit: Duration,
        timeouts: Timeouts,
        run: &Arc<RunWatch>,
    ) -> Result<Self, ClientError> {
        let connection = endpoint.connect_to(coordinator, Role::Server(ServerId(0)), time_limit).await?;
        // An observer receives status updates from the start, so the status timeout applies.
        let silence = if let Body::Observe | Body::Watch | Body::WatchProfiles = request {
            timeouts.status
        } else {
            timeouts.silence
        };
        let (mut control, mut receiver) =
            open_stream(&connection, Priority::High, COORDINATOR, silence).await?;
        let mut buffer = AlignedVec::new();
        let worker = if let Role::Worker(worker) = endpoint.role() { worker } else { WorkerId(0) };
        let initial_envelope = Envelope { run: run.id(), worker, ..Envelope::default() };
        send(&mut control, &mut buffer, initial_envelope.header(request), COORDINATOR).await?;
        let (envelope, welcome) = match receive_welcome(&mut receiver, &mut buffer, silence).await {
            Err(ClientError::Protocol { what, .. }) => {
                return Err(disconnect_error(&connection, what, timeouts).await);
            }
            welcome => welcome?,
        };
        let plan = Plan::parse(&welcome.plan)?;
        if plan.hash() != welcome.plan_hash {
            return Err(ClientError::PlanHash);
        }
        notices::post(notices::PLAN, &welcome.plan);
        let (message_sender, latest_message) = watch::channel(CoordinatorMessage::Nothing);
        let clients = welcome.clients.as_slice().into();
        let (assignment_sender, assigned) =
            watch::channel(AssignedClients { membership: envelope.membership, clients });
        let (sampling, pinged) = (Arc::default(), Arc::default());
        let (answer, answers) = mpsc::unbounded_channel();
        run.set_id(envelope.run);
        run.set_lineage(envelope.lineage);
        run.is_stopping.fetch_or(welcome.stage.is_stopping, Ordering::Relaxed);
        let listeners = Listeners {
            message_sender,
            assignment_sender,
            answers: answer,
            pinged: Arc::clone(&pinged),
            run: Arc::clone(run),
        };
        tokio::spawn(listen(receiver, buffer, silence, Arc::clone(&sampling), listeners));
        let step = Arc::new(AtomicU64::new(welcome.next.step.0));
        let control = Arc::new(Mutex::new(control));
        Ok(Self {
            envelope,
            stamps: Arc::new(Stamps::new(&plan)),
            plan,
            welcome,
            latest_message,
            assigned,
            sampling,
            timeouts: Timeouts { silence, ..timeouts },
            coordinator: connection,
            control,
            step,
            heartbeat_task: None,
            pinged,
            last_request_number: 0,
            answers,
        })
    }

    /// Starts sending heartbeats, which continue until this session is dropped.
    pub(crate) fn start_heartbeats(&mut self, mut heartbeat: Heartbeat) {
        let (control, step, envelope) = (Arc::clone(&self.control), Arc::clone(&self.step), self.envelope);
        let (pinged, sampling) = (Arc::clone(&self.pinged), Arc::clone(&self.sampling));
        let task = tokio::spawn(async move {
            let mut buffer = AlignedVec::new();
            loop {
                heartbeat.wait_until_due(&pinged, &sampling.requested).await;
                let header = envelope.header(heartbeat.body(Step(step.load(Ordering::Relaxed))));
                let sent = send(&mut *control.lock().await, &mut buffer, header, COORDINATOR).await;
                if let Err(error) = sent {
                    // Tasks that wait for the coordinator detect the failure on the receiving side of the
                    // stream.
                    tracing::debug!(%error, "stopped sending heartbeats");
                    return;
                }
            }
        });
        self.heartbeat_task = Some(task.abort_handle());
    }

    /// How long a shard may stay silent.
    pub(super) fn shard_timeout(&self) -> Duration {
        if self.stamps.is_simulated() { SIMULATED_SHARD_TIMEOUT } else { self.timeouts.silence }
    }

    /// Sets the step that the next heartbeat reports.
    pub(crate) fn set_step(&self, step: Step) {
        self.step.store(step.0, Ordering::Relaxed);
    }

    /// Connects to every server that hosts a shard's primary. Returns all connections, including the one to
    /// the coordinator, and the connection to each shard's primary.
    pub(crate) async fn connect_to_servers(
        &self,
        endpoint: &Endpoint,
        shards: u32,
        time_limit: Duration,
    ) -> Result<(Vec<Connection>, Vec<Connection>), ClientError> {
        let primary = |shard: u32| self.primary(ShardId(shard));
        let servers: BTreeSet<ServerId> = (0..shards).map(primary).filter(|s| *s != ServerId(0)).collect();
        let connecting = servers.iter().map(|&server| async move {
            let address = self.welcome.servers.get(server.index()).map_or("", String::as_str);
            let connection = endpoint
                .connect_to(&self.coordinator.translate_address(address), Role::Server(server), time_limit)
                .await?;
            Ok::<_, ClientError>((server, connection))
        });
        let others = futures_util::future::try_join_all(connecting).await?;
        let all = others.into_iter().chain([(ServerId(0), self.coordinator.clone())]);
        let all: BTreeMap<ServerId, Connection> = all.collect();
        // The servers send to the same socket concurrently, so they must share its receive buffer.
        let server_count = all.len() as u32;
        all.values()
            .filter(|c| c.is_local())
            .for_each(|c| c.set_receive_window(c.socket_buffer_bytes() / server_count));
        let shard_connections = (0..shards).map(|shard| all[&primary(shard)].clone()).collect();
        Ok((all.into_values().collect(), shard_connections))
    }

    /// Converts the coordinator's welcome message into the `Admitted` event for the worker core.
    pub(crate) fn admitted_event(&self) -> Event {
        let from_replicas = matches!(self.welcome.initial_state, InitialState::Copies { .. });
        Event::Admitted { lineage: self.envelope.lineage, next: self.welcome.next, from_replicas }
    }

    /// The server that hosts a shard's primary.
    pub(crate) fn primary(&self, shard: ShardId) -> ServerId {
        match self.welcome.placement.get(shard.index()) {
            Some(replicas) => replicas.primary,
            None => self.plan.cluster.server_of(shard),
        }
    }

    pub(crate) fn end_watcher(&self) -> SessionEnd {
        SessionEnd {
            latest_message: self.latest_message.clone(),
            coordinator: self.coordinator.clone(),
            timeouts: self.timeouts,
        }
    }

    /// Waits for the session to end, and returns the reason. See [`SessionEnd::wait`].
    pub(crate) async fn ended(&self) -> ClientError {
        self.end_watcher().wait().await
    }

    /// Sends a request to the coordinator, and waits for the response for as long as the session lasts.
    pub(crate) async fn request(&mut self, question: ControlRequest) -> Result<ControlResponse, ClientError> {
        self.last_request_number += 1;
        let (number, end) = (self.last_request_number, self.end_watcher());
        if let Err(error) = self.notify(Body::Ask { number, question }).await {
            return Err(timeout(self.timeouts.farewell, end.wait()).await.unwrap_or(error));
        }
        loop {
            match self.answers.recv().await {
                Some((answered, answer)) if answered == number => {
                    return answer.map_err(ClientError::Rejected);
                }
                Some(_) => {}
                None => return Err(end.wait().await),
            }
        }
    }

    /// Closes the connection to the coordinator with a reason. The nonzero close code signals that this
    /// worker is withdrawing, so a run that can start without the worker does not wait for it.
    pub(crate) fn withdraw(&self, reason: &str) {
        self.coordinator.close(1, reason);
    }

    /// Closes the connection to the coordinator, which then waits for this worker to join again.
    pub(crate) fn close(&self, reason: &str) {
        self.coordinator.close(0, reason);
    }

    /// Sends the coordinator a message without waiting for a response.
    pub(crate) async fn notify(&mut self, body: Body) -> Result<(), ClientError> {
        let header = self.stamps.header(self.envelope, body);
        // The lock needs a timeout, because a heartbeat that the coordinator is not reading may hold it.
        let silence = self.timeouts.silence;
        let write_timeout = |_| ClientError::NotTaken { who: COORDINATOR.into(), after: silence };
        let mut control = timeout(silence, self.control.lock()).await.map_err(write_timeout)?;
        send(&mut control, &mut AlignedVec::new(), header, COORDINATOR).await
    }

    /// Sends the final messages and waits until the coordinator has received them. Sending and waiting are
    /// each limited to `time_limit`.
    pub(crate) async fn send_final(
        &mut self,
        bodies: Vec<Body>,
        time_limit: Duration,
    ) -> Result<(), ClientError> {
        let sending = timeout(time_limit, async {
            let mut control = self.control.lock().await;
            for body in bodies {
                send(
                    &mut control,
                    &mut AlignedVec::new(),
                    self.stamps.header(self.envelope, body),
                    COORDINATOR,
                )
                .await?;
            }
            control.finish().map_err(|e| ClientError::lost(COORDINATOR, e))?;
            Ok::<_, ClientError>(control)
        });
        let write_timeout = |_| ClientError::NotTaken { who: COORDINATOR.into(), after: time_limit };
        let mut control = sending.await.map_err(write_timeout)??;
        control.received(time_limit).await.map_err(|e| ClientError::lost(COORDINATOR, e))
    }
}

impl Drop for ControlStream {
    fn drop(&mut self) {
        if let Some(task) = &self.heartbeat_task {
            task.abort();
        }
    }
}

/// Builds the message with which a worker asks to join.
pub(super) fn join_request(is_loading: bool) -> Body {
    Body::JoinWorker { process: std::process::id(), is_loading }
}

/// Determines why the coordinator ended the control stream. A stream can end before its connection closes, so
/// this waits for the connection's close reason. The wait is limited, because the connection may never close.
async fn disconnect_error(coordinator: &Connection, reason: String, timeouts: Timeouts) -> ClientError {
    match timeout(timeouts.farewell, coordinator.closed()).await {
        Ok(lost) => ClientError::lost(COORDINATOR, lost),
        Err(_) => ClientError::protocol(COORDINATOR, reason),
    }
}

/// Waits to be admitted.
async fn receive_welcome(
    receiver: &mut FrameReceiver,
    buffer: &mut AlignedVec<16>,
    silence: Duration,
) -> Result<(Envelope, Welcome), ClientError> {
    loop {
        let header = receive_header(receiver, buffer, COORDINATOR, silence).await?;
        let envelope = header.envelope();
        match header.body {
            Body::Welcome(welcome) => return Ok((envelope, welcome)),
            Body::NotReady { missing } => tracing::info!(missing, "waiting for the run to start"),
            Body::DescribeData { plan } => return Err(ClientError::AskedForData { plan }),
            Body::ControlRejected(Reject::WrongRun { .. }) => {
                return Err(ClientError::Ended("a different run is now at the coordinator's address".into()));
            }
            Body::ControlRejected(reason) => return Err(ClientError::Rejected(reason)),
            Body::Stop(stop) => return Err(ClientError::ended(&stop)),
            Body::Status(_) => {}
            other => return Err(ClientError::protocol(COORDINATOR, summarize(&other))),
        }
    }
}

/// Dispatches the messages on the control stream until it ends or times out.
async fn listen(
    mut receiver: FrameReceiver,
    mut buffer: AlignedVec<16>,
    silence: Duration,
    sampling: Arc<ProfileSampling>,
    Listeners { message_sender, assignment_sender, answers, pinged, run }: Listeners,
) {
    loop {
        let message = match receive_header(&mut receiver, &mut buffer, COORDINATOR, silence).await {
            Ok(header) => match header.body {
                Body::Status(status) => CoordinatorMessage::Status(status),
                Body::Stop(stop) => match &*message_sender.borrow() {
                    CoordinatorMessage::Status(last) => CoordinatorMessage::Stop(stop, Some(last.clone())),
                    _ => CoordinatorMessage::Stop(stop, None),
                },
                Body::AssignClients { clients } => {
                    assignment_sender.send_replace(AssignedClients {
                        membership: header.membership,
                        clients: clients.into(),
                    });
                    continue;
                }
                Body::ControlRejected(reason @ (Reject::LeaseExpired { .. } | Reject::Stalled { .. })) => {
                    CoordinatorMessage::Evicted(reason)
                }
                Body::ControlRejected(reason) => {
                    CoordinatorMessage::Stop(StopReason::failed(reason.to_string()), None)
                }
                Body::NotReady { .. } | Body::Alive => continue,
                Body::Ping => {
                    pinged.notify_one();
                    continue;
                }
                Body::Sample => {
                    sampling.requested.notify_one();
                    continue;
                }
                Body::Profiles(profiles) => {
                    *sampling.profiles.lock() = Some(profiles);
                    continue;
                }
                Body::Ending => {
                    run.is_ending.store(true, Ordering::Relaxed);
                    continue;
                }
                Body::Stopping => {
                    run.is_stopping.store(true, Ordering::Relaxed);
                    notices::post(notices::TARGET_REACHED, "");
                    continue;
                }
                Body::Answer { number, answer } => {
                    let _ = answers.send((number, answer));
                    continue;
                }
                other => {
                    CoordinatorMessage::Lost(format!("it sent an unexpected message: {}", summarize(&other)))
                }
            },
            Err(ClientError::Silent { after, .. }) => CoordinatorMessage::TimedOut(after),
            Err(ClientError::Protocol { what, .. }) => CoordinatorMessage::Lost(what),
            Err(error) => CoordinatorMessage::Lost(error.to_string()),
        };
        let last = !matches!(message, CoordinatorMessage::Status(_));
        match message {
            CoordinatorMessage::Stop(..) => run.depart(Departure::Ended),
            _ if last && run.restarts_together.load(Ordering::Relaxed) => run.depart(Departure::RolledBack),
            _ => {}
        }
        // Sending fails if all receivers are gone, in which case there is no reason to keep listening.
        if message_sender.send(message).is_err() || last {
            return;
        }
    }
}

/// Opens a stream on which a partly sent or received frame fails if it makes no progress for `silence`.
pub(crate) async fn open_stream(
    connection: &Connection,
    priority: Priority,
    who: impl ToString,
    silence: Duration,
) -> Result<(FrameSender, FrameReceiver), ClientError> {
    match timeout(silence, connection.open_stream(priority)).await {
        Ok(Ok((mut sender, mut receiver))) => {
            sender.set_stall_timeout(silence);
            receiver.set_stall_timeout(silence);
            Ok((sender, receiver))
        }
        Ok(Err(lost)) => Err(ClientError::lost(who, lost)),
        Err(_) => Err(ClientError::silent(who, silence)),
    }
}

pub(crate) async fn send(
    sender: &mut FrameSender,
    buffer: &mut AlignedVec<16>,
    header: Header,
    who: impl ToString,
) -> Result<(), ClientError> {
    header.encode(buffer).map_err(|e| ClientError::protocol("this process", e))?;
    sender.send(buffer, []).await.map_err(|e| ClientError::lost(who, e))
}

/// Receives the next frame's header. Fails if it does not arrive within `silence`.
pub(crate) async fn receive_header(
    receiver: &mut FrameReceiver,
    buffer: &mut AlignedVec<16>,
    who: impl ToString,
    silence: Duration,
) -> Result<Header, ClientError> {
    match timeout(silence, receiver.header(HEADER_BYTES_MAX, buffer)).await {
        Ok(Ok(Some(bytes))) => Header::decode(bytes).map_err(|e| ClientError::protocol(who, e)),
        Ok(Ok(None)) => Err(ClientError::protocol(who, "it closed the stream")),
        Ok(Err(error)) => Err(ClientError::lost(who, error)),
        Err(_) => Err(ClientError::silent(who, silence)),
    }
}

pub(crate) fn summarize(body: &Body) -> String {
    format!("{body:?}").chars().take(80).collect()
}
