//! Lists everything that can happen to the coordinator, and everything it can ask for.

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, MembershipVersion, ServerId, ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::records::LineagePlacement;
use windlass_common::wire::{
    Body, ClientTask, CohortEntry, ControlRequest, Member, RankNotice, Report, ServerMeter, ShardCommand,
    Site, StopReason, Traffic, Validation, WorkerReport,
};

use super::checkpoints::CheckpointParts;
use super::replica_placement::ReplicaInfo;
use crate::SessionId;

/// What can happen to the coordinator.
#[derive(Debug)]
pub enum Event {
    /// The sites that have enrolled in a study, at the start and whenever they change.
    Roster(Vec<Site>),
    /// A federation has already waited for its sites while it pooled their feature statistics, and this many came.
    StatisticsPooled {
        /// The number of sites.
        sites: usize,
    },
    /// A combiner has received a model from the server above.
    InstallModel(Box<super::GlobalModel>),
    /// A server offers its shards.
    ServerJoined {
        /// Its control stream.
        session: SessionId,
        /// The server, as its certificate says.
        server: ServerId,
        /// The address at which workers reach it.
        address: String,
        /// The copies of shards that it has from earlier lineages of the run.
        copies: Vec<ReplicaInfo>,
    },
    /// A worker asks to take part.
    WorkerJoined {
        /// Its control stream.
        session: SessionId,
        /// The worker, as its certificate says.
        worker: WorkerId,
        /// Its process id, by its own account.
        process: u32,
        /// Whether it has yet to load its data.
        is_loading: bool,
    },
    /// The launcher of a worker reports that its process is loading, for as long as this session lasts.
    WorkerStarting {
        /// The launcher's control stream.
        session: SessionId,
        /// The worker.
        worker: WorkerId,
    },
    /// A worker has loaded its data.
    WorkerLoaded {
        /// Its control stream.
        session: SessionId,
    },
    /// An observer wants to be told where the shards are, and then to be sent the status of the run.
    ObserverJoined {
        /// Its control stream.
        session: SessionId,
    },
    /// An observer wants to be sent the status of the run, also while servers are missing.
    WatcherJoined {
        /// Its control stream.
        session: SessionId,
    },
    /// A worker is alive.
    Heartbeat {
        /// Its control stream.
        session: SessionId,
        /// The step that it is at.
        step: Step,
        /// Steps that it has made by itself between pushes.
        local_steps: u64,
        /// What it has measured on its connections.
        traffic: Traffic,
    },
    /// A server is still reading its shards from a checkpoint.
    ServerLoading,
    /// Another piece of a shard's result has arrived.
    ResultArriving,
    /// The script of a worker has measured something.
    Metrics {
        /// Its control stream.
        session: SessionId,
        /// Numbers by name.
        metrics: Vec<(String, f64)>,
    },
    /// The process of a worker has ended.
    WorkerExited {
        /// The control stream of the observer that started it.
        session: SessionId,
        /// The worker.
        worker: WorkerId,
        /// Its process id.
        process: u32,
        /// How it ended, in words.
        exit_reason: String,
    },
    /// A rank of a process group has sent a notice.
    RankNotice {
        /// Its control stream.
        session: SessionId,
        /// What it reports.
        notice: RankNotice,
    },
    /// A worker has done its part, and waits for the result.
    WorkerDone {
        /// Its control stream.
        session: SessionId,
    },
    /// A worker waits at a barrier, publishes or posts.
    WorkerRequest {
        /// Its control stream.
        session: SessionId,
        /// The number of the request, for its answer.
        number: u64,
        /// The request.
        question: ControlRequest,
    },
    /// A worker has left of its own will.
    WorkerLeft {
        /// Its control stream.
        session: SessionId,
        /// Its measurements.
        report: WorkerReport,
    },
    /// A worker has closed its connection because it cannot take part, for example with data that does not fit
    /// the plan. [`Event::SessionLost`] follows, as for every session.
    WorkerWithdrew {
        /// Its session.
        session: SessionId,
        /// Its reason.
        reason: String,
    },
    /// A control stream has ended.
    SessionLost {
        /// The stream.
        session: SessionId,
        /// Why it ended, in words.
        reason: String,
        /// Whether it ended because nothing was heard. Otherwise the other side or an error has ended it.
        is_timeout: bool,
    },
    /// A worker or the coordinator's own process ends the run.
    Abort {
        /// Its control stream; `None` for the coordinator's own process.
        session: Option<SessionId>,
        /// The reason, in words.
        reason: String,
        /// The kind of failure, if it is one that programs treat specially.
        kind: Option<FailureKind>,
    },
    /// The process of the coordinator is to end.
    ShutDown {
        /// The reason, in words.
        reason: String,
    },
    /// The process of another server is to end.
    ServerShutDown {
        /// Its control stream.
        session: SessionId,
        /// The server.
        server: ServerId,
    },
    /// An observer wants a checkpoint now.
    CheckpointRequested {
        /// Its control stream.
        session: SessionId,
    },
    /// An observer wants a server to have no shards any more.
    Drain {
        /// Its control stream.
        session: SessionId,
        /// The server.
        server: ServerId,
    },
    /// The manifest of a checkpoint is in the store, or could not be written.
    CheckpointSaved {
        /// Its number.
        number: u64,
        /// Why it could not be written.
        result: Result<(), String>,
    },
    /// A client has dropped out of a round.
    ClientDropped {
        /// The control stream of its worker.
        session: SessionId,
        /// The client.
        client: ClientId,
        /// The round.
        step: Step,
    },
    /// A client has dropped out of a round, because its update contains NaN or infinity.
    NonFiniteUpdate {
        /// The control stream of its worker.
        session: SessionId,
        /// The client.
        client: ClientId,
        /// The round.
        step: Step,
    },
    /// An observer wants training to end early.
    EarlyStopRequested {
        /// Its control stream.
        session: SessionId,
    },
    /// A report of a shard has come. The values of a result stay with the shell.
    Report {
        /// The shard.
        shard: ShardId,
        /// The report.
        report: Report,
    },
    /// A server has sent its counts.
    ServerMetrics {
        /// The server.
        server: ServerId,
        /// The counts since its start.
        meter: ServerMeter,
    },
    /// Where the shards are is written down, or could not be. Answers [`Effect::SavePlacement`] at once.
    PlacementSaved(Result<LineagePlacement, String>),
    /// The result is on disk, or could not be written.
    ResultSaved(Result<(), String>),
    /// A log of the run cannot be written, for this reason, or can be again: then it is empty.
    LogWriteError(String),
    /// Time has passed; sent several times a second.
    Tick,
}

/// What the coordinator asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send an order to a shard.
    Order {
        /// The shard.
        shard: ShardId,
        /// The order.
        order: ShardCommand,
    },
    /// Send a message on a control stream.
    Send {
        /// The stream.
        session: SessionId,
        /// The message.
        body: Body,
    },
    /// A worker has joined, left or been lost. For the log of the run.
    WorkerEvent {
        /// The worker.
        worker: WorkerId,
        /// What has happened, in words.
        description: String,
    },
    /// The script of a worker has measured something. For the log of the run.
    Metrics {
        /// The worker.
        worker: WorkerId,
        /// The step that it says it is at.
        step: Step,
        /// Numbers by name.
        metrics: Vec<(String, f64)>,
    },
    /// An update has been discarded. For the log of the run.
    UpdateRejected {
        /// The worker that computed it.
        worker: WorkerId,
        /// Its client.
        client: ClientId,
        /// The open step or round.
        step: Step,
        /// The reason, in words.
        reason: String,
    },
    /// The sites of a study have changed. For the log of the run.
    SitesChanged(Vec<Site>),
    /// A site has evaluated a global model. For the log of the run.
    SiteValidation {
        /// The site.
        worker: WorkerId,
        /// Its result.
        validation: Validation,
    },
    /// The results for a global model are final. For the log of the run.
    ValidationSummary {
        /// Their weighted mean.
        mean: Validation,
        /// The number of sites that have evaluated the model.
        sites: u32,
        /// Whether they include a quorum of the sites that train.
        has_quorum: bool,
    },
    /// Whether a combiner can contribute to the rounds above it has changed.
    Readiness(super::CombinerReadiness),
    /// The set of workers has changed. For the log of the run.
    MembersChanged {
        /// The new membership version.
        membership: MembershipVersion,
        /// The workers that take part, in order of rank.
        members: Vec<Member>,
        /// The clients that are assigned to another worker from now on.
        moved: Vec<ClientTask>,
    },
    /// All planned processes are there, and step 0 begins. For the log of the run.
    Started,
    /// A round is open for these clients. For the log of the run.
    RoundOpened {
        /// The round.
        step: Step,
        /// The clients asked, and the workers that train them.
        tasks: Vec<ClientTask>,
    },
    /// Clients of the open round have been assigned to other workers. For the log of the run.
    TasksReassigned {
        /// The round.
        step: Step,
        /// The clients asked, and the workers that train them.
        tasks: Vec<ClientTask>,
    },
    /// A client has dropped out of a round. For the log of the run.
    ClientDropped {
        /// The round.
        step: Step,
        /// The client.
        client: ClientId,
    },
    /// A step or round is closed with these pushes; with none it is abandoned. For the log of the run.
    StepClosed {
        /// The step or round.
        step: Step,
        /// The pushes, in the order of their reduction.
        cohort: Vec<CohortEntry>,
    },
    /// It has been decided what a checkpoint holds, and the shards are about to be told. For the counts of
    /// the run.
    CheckpointCut {
        /// Its number.
        number: u64,
    },
    /// Every shard's part of a checkpoint is in the store: write its manifest.
    WriteManifest(Box<CheckpointParts>),
    /// A checkpoint is complete, or has failed. For the log of the run.
    Checkpointed {
        /// Its number.
        number: u64,
        /// Why it has failed.
        failure: Option<String>,
    },
    /// This coordinator is done, and another one starts the run again with this plan. Every process joins again.
    RestartWithPlan(Box<Plan>),
    /// This coordinator is done, and another one goes on with the run in a new lineage. Every process joins
    /// again.
    RollBack {
        /// The reason, in words.
        reason: String,
        /// Whether the run goes on from the copies on servers, and not from the last checkpoint.
        is_failover: bool,
    },
    /// The replica placement has been decided. Write it down: processes are told after [`Event::PlacementSaved`]
    /// alone.
    SavePlacement(LineagePlacement),
    /// The standby of a shard is complete. For the log of the run.
    StandbySynced {
        /// The shard.
        shard: ShardId,
        /// The server that has the standby.
        standby: ServerId,
    },
    /// Every shard has delivered its part of the result. Write it.
    SaveResult,
    /// The run has ended, and every connected process has been told.
    End(StopReason),
}
