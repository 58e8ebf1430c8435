//! Defines the coordinator's inputs (`Event`) and the actions that it requests from the shell (`Effect`).

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, Lineage, MembershipVersion, ServerId, ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::records::LineagePlacement;
use windlass_common::wire::{
    Body, ClientTask, CohortEntry, ControlRequest, Member, RankNotice, Reject, Report, ServerMeter,
    ShardCommand, Site, StopReason, Traffic, Validation, WorkerReport,
};

use super::checkpoints::CheckpointParts;
use super::replica_placement::ReplicaInfo;
use crate::SessionId;

/// An input to the coordinator.
#[derive(Debug)]
pub enum Event {
    /// The sites that have enrolled in a study, at the start and whenever they change.
    Roster(Vec<Site>),
    /// A federation has pooled its sites' feature statistics, and has therefore already waited for the sites
    /// to join.
    StatisticsPooled {
        /// The number of sites that took part.
        sites: usize,
    },
    /// A combiner has received a model from its upstream server.
    InstallModel(Box<super::GlobalModel>),
    /// The aggregator has answered an [`Effect::Aggregate`].
    Aggregated {
        /// The lineage in which it was asked.
        lineage: Lineage,
        /// An error fails the run, which can then be resumed.
        result: Result<super::Aggregated, String>,
    },
    /// The clients of the next round under differential privacy, in order.
    Sampled(Vec<ClientId>),
    /// The privacy budget allows no further round. This comes before training, or while the aggregator finishes a round.
    BudgetSpent,
    /// A server has connected and is available to host shards.
    ServerJoined {
        /// The server's control stream.
        session: SessionId,
        /// The server's identity, taken from its certificate.
        server: ServerId,
        /// The address at which workers reach the server.
        address: String,
        /// The shard replicas that the server holds from earlier lineages of the run.
        copies: Vec<ReplicaInfo>,
    },
    /// A worker asks to join the run.
    WorkerJoined {
        /// The worker's control stream.
        session: SessionId,
        /// The worker's identity, taken from its certificate.
        worker: WorkerId,
        /// The process ID that the worker reports.
        process: u32,
        /// Whether the worker has yet to load its data.
        is_loading: bool,
    },
    /// A launcher reports that a worker's process is loading. The report holds for as long as this session
    /// stays open.
    WorkerStarting {
        /// The launcher's control stream.
        session: SessionId,
        /// The worker.
        worker: WorkerId,
    },
    /// A worker has loaded its data.
    WorkerLoaded {
        /// The worker's control stream.
        session: SessionId,
    },
    /// An observer requests the shard placement, followed by status updates.
    ObserverJoined {
        /// The observer's control stream.
        session: SessionId,
    },
    /// An observer requests status updates, even while servers are missing.
    WatcherJoined {
        /// The observer's control stream.
        session: SessionId,
    },
    /// A worker has sent a heartbeat.
    Heartbeat {
        /// The worker's control stream.
        session: SessionId,
        /// The worker's current step.
        step: Step,
        /// The number of local steps that the worker has taken between pushes.
        local_steps: u64,
        /// The traffic that the worker has measured on its connections.
        traffic: Traffic,
    },
    /// A server is still reading its shards from a checkpoint.
    ServerLoading,
    /// Another piece of a shard's final parameters has arrived.
    ResultArriving,
    /// A worker's script has reported metrics.
    Metrics {
        /// The worker's control stream.
        session: SessionId,
        /// The steps or rounds that the worker has completed.
        step: Step,
        /// The examples of its local steps since then.
        local_examples: u64,
        /// The name and value of each metric.
        metrics: Vec<(String, f64)>,
    },
    /// A worker's process has exited.
    WorkerExited {
        /// The control stream of the observer that launched the process.
        session: SessionId,
        /// The worker.
        worker: WorkerId,
        /// The worker's process ID.
        process: u32,
        /// A human-readable description of how the process exited.
        exit_reason: String,
    },
    /// A rank of a process group has sent a notice.
    RankNotice {
        /// The rank's control stream.
        session: SessionId,
        /// The notice.
        notice: RankNotice,
    },
    /// A worker has finished training, and is waiting for the final parameters.
    WorkerDone {
        /// The worker's control stream.
        session: SessionId,
    },
    /// A worker has sent a control request, for example to wait at a barrier, publish parameters or post a
    /// value.
    WorkerRequest {
        /// The worker's control stream.
        session: SessionId,
        /// The request number, which the response repeats.
        number: u64,
        /// The request.
        question: ControlRequest,
    },
    /// A worker has left voluntarily.
    WorkerLeft {
        /// The worker's control stream.
        session: SessionId,
        /// The worker's final measurements.
        report: WorkerReport,
    },
    /// A worker has closed its connection because it cannot take part, for example because its data does not
    /// match the plan. [`Event::SessionLost`] follows, as it does for every session.
    WorkerWithdrew {
        /// The worker's control stream.
        session: SessionId,
        /// The reason that the worker gave.
        reason: String,
    },
    /// A control stream has ended.
    SessionLost {
        /// The stream.
        session: SessionId,
        /// A human-readable description of why the stream ended.
        reason: String,
        /// Whether the stream timed out, as opposed to being closed by the peer or by an error.
        is_timeout: bool,
    },
    /// A worker or the coordinator's own process aborts the run.
    Abort {
        /// The sender's control stream, or `None` for the coordinator's own process.
        session: Option<SessionId>,
        /// A human-readable reason.
        reason: String,
        /// The kind of failure, if it is one that programs treat specially.
        kind: Option<FailureKind>,
    },
    /// The coordinator's process has been asked to shut down.
    ShutDown {
        /// A human-readable reason.
        reason: String,
    },
    /// Another server's process has been asked to shut down.
    ServerShutDown {
        /// The server's control stream.
        session: SessionId,
        /// The server.
        server: ServerId,
    },
    /// An observer requests an immediate checkpoint.
    CheckpointRequested {
        /// The observer's control stream.
        session: SessionId,
    },
    /// An observer requests that all shards be moved off a server.
    Drain {
        /// The observer's control stream.
        session: SessionId,
        /// The server to drain.
        server: ServerId,
    },
    /// An attempt to write a checkpoint's manifest to the store has finished.
    CheckpointSaved {
        /// The checkpoint number.
        number: u64,
        /// Success, or the reason why the manifest could not be written.
        result: Result<(), String>,
    },
    /// A client has dropped out of a round.
    ClientDropped {
        /// The control stream of the client's worker.
        session: SessionId,
        /// The client.
        client: ClientId,
        /// The round.
        step: Step,
    },
    /// A client has dropped out of a round, because its update contains NaN or infinity.
    NonFiniteUpdate {
        /// The control stream of the client's worker.
        session: SessionId,
        /// The client.
        client: ClientId,
        /// The round.
        step: Step,
    },
    /// An observer requests that training stop early.
    EarlyStopRequested {
        /// The observer's control stream.
        session: SessionId,
    },
    /// A shard has sent a report. If it comes with final parameters, the shell retains them.
    Report {
        /// The shard.
        shard: ShardId,
        /// The report.
        report: Report,
    },
    /// A server has reported its counters.
    ServerMetrics {
        /// The server.
        server: ServerId,
        /// The totals since the server started.
        meter: ServerMeter,
    },
    /// An attempt to save the shard placement has finished. The shell sends this immediately in response to
    /// [`Effect::SavePlacement`].
    PlacementSaved(Result<LineagePlacement, String>),
    /// An attempt to write the final model to disk has finished.
    ResultSaved(Result<(), String>),
    /// One of the run's logs cannot be written, for the given reason. An empty string means that writing
    /// works again.
    LogWriteError(String),
    /// Time has passed; sent several times a second.
    Tick,
}

/// An action that the coordinator asks the shell to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Have the aggregator finish a round, once every shard has exported it. Answer with [`Event::Aggregated`].
    Aggregate {
        /// The round.
        step: Step,
        /// Its pushes, in client order.
        cohort: Vec<CohortEntry>,
        /// The number of updates that a round needs.
        quorum: usize,
    },
    /// Send a command to a shard.
    Command {
        /// The shard.
        shard: ShardId,
        /// The command.
        command: ShardCommand,
    },
    /// Send a message on a control stream.
    Send {
        /// The stream.
        session: SessionId,
        /// The message.
        body: Body,
    },
    /// Log that a worker has joined, left or been lost.
    WorkerEvent {
        /// The worker.
        worker: WorkerId,
        /// A human-readable description of the event.
        description: String,
    },
    /// Log the metrics that a worker's script has reported.
    Metrics {
        /// The worker.
        worker: WorkerId,
        /// The step that the worker last reported.
        step: Step,
        /// The examples of its local steps since then.
        local_examples: u64,
        /// The name and value of each metric.
        metrics: Vec<(String, f64)>,
    },
    /// Log that an update has been rejected.
    UpdateRejected {
        /// The worker that computed the update.
        worker: WorkerId,
        /// The client that the update belongs to.
        client: ClientId,
        /// The open step or round.
        step: Step,
        /// A human-readable reason.
        reason: String,
    },
    /// Log that the sites of a study have changed.
    SitesChanged(Vec<Site>),
    /// Log that a site has evaluated a global model.
    SiteValidation {
        /// The site.
        worker: WorkerId,
        /// The site's validation metrics.
        validation: Validation,
    },
    /// Log the combined validation metrics of a global model, which are now final.
    ValidationSummary {
        /// The weighted mean of the sites' metrics.
        mean: Validation,
        /// The number of sites that have evaluated the model.
        sites: u32,
        /// Whether those sites include a quorum of the training sites.
        has_quorum: bool,
    },
    /// Report a change in whether a combiner can contribute to its upstream server's rounds.
    Readiness(super::CombinerReadiness),
    /// Log that the set of workers has changed.
    MembersChanged {
        /// The new membership version.
        membership: MembershipVersion,
        /// The workers that take part, in order of rank.
        members: Vec<Member>,
        /// The clients that are assigned to another worker from now on.
        moved: Vec<ClientTask>,
    },
    /// Log that all planned processes have joined and step 0 is starting.
    Started,
    /// Log that a round has opened.
    RoundOpened {
        /// The round.
        step: Step,
        /// The selected clients, and the workers that train them.
        tasks: Vec<ClientTask>,
    },
    /// Log that clients of the open round have been assigned to other workers.
    TasksReassigned {
        /// The round.
        step: Step,
        /// The selected clients, and the workers that train them.
        tasks: Vec<ClientTask>,
    },
    /// Log that a client has dropped out of a round.
    ClientDropped {
        /// The round.
        step: Step,
        /// The client.
        client: ClientId,
    },
    /// Log that a step or round has closed. An empty cohort means that it was abandoned.
    StepClosed {
        /// The step or round.
        step: Step,
        /// The pushes, in the order in which they are reduced.
        cohort: Vec<CohortEntry>,
        /// In federated modes, the norms of their updates.
        norms: Vec<f64>,
    },
    /// The contents of a checkpoint have been decided, and the shards are about to be notified. The shell
    /// uses this for the run's counters.
    CheckpointCut {
        /// The checkpoint number.
        number: u64,
    },
    /// Write a checkpoint's manifest, now that every shard's part is in the store.
    WriteManifest(Box<CheckpointParts>),
    /// Log that a checkpoint has completed or failed.
    Checkpointed {
        /// The checkpoint number.
        number: u64,
        /// The reason for the failure, or `None` on success.
        failure: Option<String>,
    },
    /// Replace this coordinator with one that restarts the run with the given plan. Every process rejoins.
    RestartWithPlan(Box<Plan>),
    /// Replace this coordinator with one that resumes the run in a new lineage. Every process rejoins.
    RollBack {
        /// A human-readable reason.
        reason: String,
        /// Whether the run resumes from the servers' replicas instead of the latest checkpoint.
        is_failover: bool,
    },
    /// Save the replica placement that has just been decided. Processes are notified only after
    /// [`Event::PlacementSaved`].
    SavePlacement(LineagePlacement),
    /// Log that a shard's standby is fully synced.
    StandbySynced {
        /// The shard.
        shard: ShardId,
        /// The server that hosts the standby.
        standby: ServerId,
    },
    /// Write the final model, now that every shard has delivered its part.
    SaveResult,
    /// The run has ended, and every connected process has been notified.
    End(StopReason),
}

impl Effect {
    /// Rejects the request of the process on this control stream.
    pub(super) fn rejection(session: SessionId, reason: Reject) -> Self {
        Self::Send { session, body: Body::ControlRejected(reason) }
    }
}
