//! Observes a run's status, and fetches its parameters at evaluation points.
//!
//! `Observer` connects to a run without training in it. `StatusStream` receives status updates from the
//! coordinator and sends it control requests, such as a request for a checkpoint. `SnapshotReader` assembles
//! the model from the snapshots of all shards, and skips an evaluation point unless every shard has it. Every
//! wait times out if the peer stops responding.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::watch;
use windlass_common::embedding::Lookup;
use windlass_common::ids::{Examples, ServerId, ShardId, Step, WorkerId};
use windlass_common::plan::{Codecs, Plan, PlanError};
use windlass_common::slice_map::{SliceBuffer, SliceMap};
use windlass_common::wire::{Body, Envelope, Phase, Profile, PullReply, Status, StopReason};
use windlass_transport::{Connection, Endpoint, Identity, Limits, Role};

use crate::client::control_stream::{COORDINATOR, ControlStream, CoordinatorMessage, summarize};
use crate::client::shard_replies::ShardReplies;
use crate::client::shard_stream::ShardStream;
use crate::client::{ClientError, Timeouts};

/// Observes a run without taking part in it.
#[derive(Debug)]
pub struct Observer;

/// A stream of status updates from a run's coordinator, which also carries control requests.
#[derive(Debug)]
pub struct StatusStream {
    /// The control stream to the coordinator.
    session: ControlStream,
    /// Whether the status of the completed run has been returned.
    has_final_status: bool,
    /// Keeps the local QUIC endpoint alive for as long as the stream is in use.
    _endpoint: Endpoint,
}

/// An update that an observer receives about a run.
#[derive(Clone, Debug, PartialEq)]
pub enum StatusEvent {
    /// The run's current status.
    Status(Box<Status>),
    /// The run has ended. This is the last event.
    Stopped(StopReason),
}

/// Fetches the model's parameters at evaluation points.
#[derive(Debug)]
pub struct SnapshotReader {
    /// The header fields sent with every request, such as the run ID and lineage.
    envelope: Envelope,
    parameter_count: usize,
    /// Where each shard's slices lie in the flat parameter buffer.
    slice_map: SliceMap,
    shard_streams: Vec<ShardStream>,
    /// The coordinator's latest message, watched so that a pull fails if the coordinator times out.
    coordinator_messages: watch::Receiver<CoordinatorMessage>,
    /// Keeps the server connections open for as long as the reader is in use.
    _connections: Vec<Connection>,
}

/// The result of requesting the snapshot of an evaluation point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotResult {
    /// The parameters were fetched. In sync mode, all shards had applied the same examples, so `examples_min`
    /// equals `examples_max`. In async and ssp, each shard provides the latest parameters that it had when it
    /// passed the point.
    Values {
        /// The step that the parameters are for, on the shard that is furthest ahead.
        step: Step,
        /// The smallest number of examples that any shard had applied.
        examples_min: Examples,
        /// The largest number of examples that any shard had applied.
        examples_max: Examples,
        /// The smallest number of pushes that any shard had settled.
        pushes_min: u64,
        /// The latest update time among the shards' snapshots, in microseconds since the Unix epoch, by the
        /// clock of that shard's server.
        at_us: u64,
    },
    /// The snapshot has been discarded, or will never exist.
    Skipped {
        /// The next evaluation point to request, or `None` if there will be no more.
        next: Option<u64>,
    },
}

impl Observer {
    /// Connects to a run. Resolves when all planned servers have joined, or when the coordinator ends the run
    /// because the plan's join timeout has expired.
    ///
    /// # Errors
    /// If the coordinator or a server cannot be reached within `timeout`, stops responding, or rejects this
    /// observer.
    pub async fn connect(
        coordinator: &str,
        identity: &Identity,
        timeout: Duration,
    ) -> Result<(StatusStream, SnapshotReader), ClientError> {
        Self::connect_with(coordinator, identity, timeout, Timeouts::default()).await
    }

    /// Connects like [`connect`](Self::connect), with custom timeouts for connected peers that stop
    /// responding.
    ///
    /// # Errors
    /// In the same cases as [`connect`](Self::connect).
    pub async fn connect_with(
        coordinator: &str,
        identity: &Identity,
        timeout: Duration,
        timeouts: Timeouts,
    ) -> Result<(StatusStream, SnapshotReader), ClientError> {
        let (endpoint, session) = join(coordinator, identity, Body::Observe, timeout, timeouts).await?;
        let layout = session.plan.layout().map_err(PlanError::from)?;
        let placement = session.plan.placement()?;
        let shards = placement.shards();
        let (connections, shard_connections) = session.connect_to_servers(&endpoint, shards, timeout).await?;
        let shard_streams = (0..).map(ShardId).zip(&shard_connections);
        let shard_streams = shard_streams.map(|(shard, connection)| {
            ShardStream::open(connection, shard, session.envelope, Codecs::default(), timeouts.silence)
        });
        let shard_streams = try_join_all(shard_streams).await?;
        let envelope = session.envelope;
        let slice_map = SliceMap::new(&layout, &placement);
        let parameter_count = layout.total() as usize;
        let coordinator_messages = session.latest_message.clone();
        let snapshots = SnapshotReader {
            envelope,
            parameter_count,
            slice_map,
            shard_streams,
            coordinator_messages,
            _connections: connections,
        };
        Ok((StatusStream { session, has_final_status: false, _endpoint: endpoint }, snapshots))
    }

    /// Connects only to the coordinator, so that a run can be observed even if its other servers are
    /// unresponsive or missing.
    ///
    /// # Errors
    /// If the coordinator cannot be reached or does not respond within `timeout`, or rejects this observer.
    pub async fn watch(
        coordinator: &str,
        identity: &Identity,
        timeout: Duration,
    ) -> Result<StatusStream, ClientError> {
        Self::watch_with_request(Body::Watch, coordinator, identity, timeout).await
    }

    /// Connects like [`watch`](Self::watch), and asks workers and servers to report
    /// [profiles](StatusStream::profiles) while the stream is open.
    ///
    /// # Errors
    /// In the same cases as [`watch`](Self::watch).
    pub async fn watch_profiles(
        coordinator: &str,
        identity: &Identity,
        timeout: Duration,
    ) -> Result<StatusStream, ClientError> {
        Self::watch_with_request(Body::WatchProfiles, coordinator, identity, timeout).await
    }

    async fn watch_with_request(
        request: Body,
        coordinator: &str,
        identity: &Identity,
        timeout: Duration,
    ) -> Result<StatusStream, ClientError> {
        // The connection attempt has the same timeout and a more informative error, so let it expire one
        // second earlier.
        let join_timeout = timeout.saturating_add(Duration::from_secs(1));
        let joining = join(coordinator, identity, request, timeout, Timeouts::default());
        let joined = tokio::time::timeout(join_timeout, joining).await;
        let (endpoint, session) = joined.map_err(|_| ClientError::silent(COORDINATOR, timeout))??;
        Ok(StatusStream { session, has_final_status: false, _endpoint: endpoint })
    }
}

impl StatusStream {
    /// Ends training early. A federated run ends after the current round. Workers that run a script, and
    /// workers in a run without rounds, are asked to stop; see
    /// [`RunWatch::is_stopping`](crate::client::RunWatch::is_stopping).
    ///
    /// # Errors
    /// If the connection to the coordinator is lost, or sending times out.
    pub async fn conclude(&mut self) -> Result<(), ClientError> {
        self.session.notify(Body::Conclude).await
    }

    /// Has the coordinator log the run's traffic so far.
    ///
    /// # Errors
    /// If the connection to the coordinator is lost, or sending times out.
    pub async fn read_traffic(&mut self) -> Result<(), ClientError> {
        self.session.notify(Body::ReadTraffic).await
    }

    /// Requests an immediate checkpoint. A later status shows the outcome, as either a newer checkpoint or an
    /// additional failure.
    ///
    /// # Errors
    /// If the connection to the coordinator is lost, or sending times out.
    pub async fn checkpoint(&mut self) -> Result<(), ClientError> {
        self.session.notify(Body::Checkpoint).await
    }

    /// Requests that all shards be moved off a server. A later status shows the outcome.
    ///
    /// # Errors
    /// If the connection to the coordinator is lost, or sending times out.
    pub async fn drain(&mut self, server: ServerId) -> Result<(), ClientError> {
        self.session.notify(Body::Drain { server }).await
    }

    /// Reports the exit status of a worker's process, so that the run need not wait for the worker's lease to
    /// expire. This is intended for the launcher of that process.
    ///
    /// # Errors
    /// If the connection to the coordinator is lost, or sending times out.
    pub async fn exited(
        &mut self,
        worker: WorkerId,
        process: u32,
        exit_status: String,
    ) -> Result<(), ClientError> {
        self.session.notify(Body::Exited { worker, process, exit_status }).await
    }

    /// The run's configuration.
    pub fn plan(&self) -> &Plan {
        &self.session.plan
    }

    /// Returns the profiles of all workers, shards and standbys, if new ones have arrived since the last
    /// call. Profiles arrive every two seconds.
    pub fn profiles(&mut self) -> Option<Vec<Profile>> {
        self.session.sampling.profiles.lock().take()
    }

    /// Waits for the next status update. Updates arrive about five times per second. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// If the connection to the coordinator is lost, or the coordinator sends nothing for
    /// [`Timeouts::status`].
    pub async fn next(&mut self) -> Result<StatusEvent, ClientError> {
        loop {
            let changed = self.session.latest_message.changed().await;
            let message = self.session.latest_message.borrow_and_update().clone();
            match message {
                CoordinatorMessage::Status(status) => {
                    self.has_final_status = status.phase == Phase::Done;
                    return Ok(StatusEvent::Status(status));
                }
                // Any other status may be skipped, but this one has the run's results.
                CoordinatorMessage::Stop(_, Some(last))
                    if last.phase == Phase::Done && !self.has_final_status =>
                {
                    self.has_final_status = true;
                    self.session.latest_message.mark_changed();
                    return Ok(StatusEvent::Status(last));
                }
                CoordinatorMessage::Stop(stop, _) => return Ok(StatusEvent::Stopped(stop)),
                CoordinatorMessage::Evicted(reason) => return Err(ClientError::GivenUp(reason)),
                CoordinatorMessage::TimedOut(after) => return Err(ClientError::silent(COORDINATOR, after)),
                CoordinatorMessage::Lost(why) => return Err(ClientError::Gone(why)),
                CoordinatorMessage::Nothing if changed.is_err() => {
                    return Err(ClientError::Gone("it closed the stream".into()));
                }
                CoordinatorMessage::Nothing => {}
            }
        }
    }
}

impl SnapshotReader {
    /// Waits until the run reaches evaluation point `point`, and fetches all of the model's parameters in
    /// layout order.
    ///
    /// The wait has no overall timeout, because each shard reports its progress every two seconds. This
    /// method is not cancel safe: the reader is unusable after a cancellation or an error.
    ///
    /// # Errors
    /// If the run ends first, the connection to a server is lost, a server sends nothing for
    /// [`Timeouts::silence`], or the coordinator sends nothing for [`Timeouts::status`].
    pub async fn pull(
        &mut self,
        point: u64,
        parameters: &mut Vec<f32>,
    ) -> Result<SnapshotResult, ClientError> {
        parameters.resize(self.parameter_count, 0.0);
        let destinations = self.slice_map.split(parameters);
        let envelope = self.envelope;
        let pulls =
            self.shard_streams.iter_mut().zip(destinations).map(|(link, mut destinations)| async move {
                let (requests, replies) = link.split();
                requests.send(envelope, Body::PullSnapshot { point }, Vec::new()).await?;
                receive_snapshot(replies, &mut destinations).await
            });
        let pulled = tokio::select! {
            pulled = try_join_all(pulls) => pulled?,
            // Shards may keep responding even though the coordinator, which closes their steps, has stopped
            // responding.
            error = wait_for_coordinator_timeout(&mut self.coordinator_messages) => return Err(error),
        };
        // The shard that has dropped the most points determines the next point to request.
        if let Some(next) = pulled.iter().filter_map(|reply| reply.as_ref().err().copied()).max() {
            return Ok(SnapshotResult::Skipped { next });
        }
        let replies = || pulled.iter().flatten();
        Ok(SnapshotResult::Values {
            step: replies().map(|reply| reply.step).max().unwrap_or_default(),
            examples_min: replies().map(|reply| reply.examples).min().unwrap_or_default(),
            examples_max: replies().map(|reply| reply.examples).max().unwrap_or_default(),
            pushes_min: replies().map(|reply| reply.pushes).min().unwrap_or_default(),
            at_us: replies().map(|reply| reply.updated_at_us).max().unwrap_or_default(),
        })
    }

    /// Looks up embedding rows as they were at an evaluation point that has been [pulled](Self::pull).
    /// Returns `None` if a shard has since dropped that point, which cannot happen before the next pull.
    /// This method is not cancel safe.
    ///
    /// # Errors
    /// If the connection to a server is lost, or a server sends nothing for [`Timeouts::silence`].
    pub async fn lookup(
        &mut self,
        point: u64,
        lookup: &Lookup,
    ) -> Result<Option<Vec<Vec<f32>>>, ClientError> {
        let envelope = self.envelope;
        let shard_lookups = (0..).map(ShardId).zip(&mut self.shard_streams).map(|(shard, link)| async move {
            let ((requests, replies), mut rows) = (link.split(), Vec::new());
            for (request, floats) in lookup.requests(shard) {
                let body = Body::LookupSnapshot { point, request: request.clone() };
                requests.send(envelope, body, Vec::new()).await?;
                match replies.next().await? {
                    Body::Rows { payload_bytes } if payload_bytes == 4 * *floats as u64 => {}
                    Body::NoSnapshot { .. } => return Ok(None),
                    Body::Rejected { reason, .. } => return Err(ClientError::Rejected(reason)),
                    other => return Err(ClientError::protocol(shard, summarize(&other))),
                }
                let start = rows.len();
                rows.resize(start + floats, 0.0);
                replies.receive_rows(&mut rows[start..]).await?;
            }
            Ok(Some(rows))
        });
        let replies: Option<Vec<_>> = try_join_all(shard_lookups).await?.into_iter().collect();
        Ok(replies.map(|replies| lookup.assemble(&replies)))
    }
}

async fn join(
    coordinator: &str,
    identity: &Identity,
    joining: Body,
    timeout: Duration,
    timeouts: Timeouts,
) -> Result<(Endpoint, ControlStream), ClientError> {
    if !matches!(identity.role(), Role::Observer | Role::Viewer(_)) {
        return Err(ClientError::WrongRole { expected: "an observer", found: identity.role() });
    }
    let endpoint = Endpoint::client(identity, &Limits::default())?;
    let watch = Arc::default();
    let session = ControlStream::join(&endpoint, coordinator, joining, timeout, timeouts, &watch).await?;
    Ok((endpoint, session))
}

/// Resolves when the coordinator times out while it is still connected.
async fn wait_for_coordinator_timeout(messages: &mut watch::Receiver<CoordinatorMessage>) -> ClientError {
    let last = messages
        .wait_for(|messages| matches!(messages, CoordinatorMessage::TimedOut(_)))
        .await
        .map(|messages| messages.clone());
    match last {
        Ok(CoordinatorMessage::TimedOut(after)) => ClientError::silent(COORDINATOR, after),
        // The coordinator has stopped for another reason, and the servers stop with it.
        _ => std::future::pending().await,
    }
}

/// A shard's reply header or, if it lacks the snapshot, the next evaluation point to request, if any.
type ShardSnapshotReply = Result<PullReply, Option<u64>>;

async fn receive_snapshot(
    replies: &mut ShardReplies,
    destinations: &mut [SliceBuffer<'_>],
) -> Result<ShardSnapshotReply, ClientError> {
    loop {
        match replies.next().await? {
            Body::Parameters(values) => {
                replies.receive(&values, (destinations, &mut []), true).await?;
                return Ok(Ok(values));
            }
            Body::NoSnapshot { next } => return Ok(Err(next)),
            Body::NotReached { point, position } => {
                tracing::debug!(point, position, "waiting for an evaluation point");
            }
            Body::Rejected { reason, .. } | Body::ControlRejected(reason) => {
                return Err(ClientError::Rejected(reason));
            }
            other => return Err(ClientError::protocol("a shard", summarize(&other))),
        }
    }
}
