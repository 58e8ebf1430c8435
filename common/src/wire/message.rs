//! Lists every message between the processes of a run; docs/internals/protocol.md shows their order.

// What the archive macros derive (archived twins, resolvers) cannot carry docs or Debug of its own.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use super::collective::{CallId, Chunk, ChunkResult, NodeSum};
use super::moments::Moments;
use super::profile::Profile;
use super::reject::Reject;
use super::replica::{LogEntry, Replicas};
use super::rows::{RowGradients, RowRequest, TableBlock, TableStatus};
use super::script::{ControlRequest, ControlResponse, PublicationId, StageInfo, WorkCounts};
use super::status::{Status, Traffic};
use crate::codec::Codec;
use crate::exit::FailureKind;
use crate::ids::{
    ClientId, Examples, GroupId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ServerId, ShardId,
    Stage, Step, TableId, Version, WorkerId,
};
use crate::records::StepTimeOverruns;

/// The header of a frame: a message, with the run and the worker that it belongs to. A payload follows if the
/// message announces one.
///
/// On control streams the certificate alone says which process is speaking. Run, lineage, worker and
/// incarnation are ignored there. A shard answers with the fields of the stream's `Open`.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Header {
    /// The version of the protocol, [`super::PROTOCOL`].
    pub protocol: u16,
    /// The run; 0 before the coordinator has named it.
    pub run: RunId,
    /// The history of the run that the message belongs to.
    pub lineage: Lineage,
    /// The membership version that the sender knows. In a push it is the one under which the client was
    /// assigned; it goes into the push's record, and nothing checks it.
    pub membership: MembershipVersion,
    /// The worker that the message is from or for. Its certificate must say the same.
    pub worker: WorkerId,
    /// The incarnation of that worker.
    pub incarnation: Incarnation,
    /// The message.
    pub body: Body,
}

/// A message.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Body {
    // To the coordinator, on the control stream.
    /// A worker asks to take part. `process` is its process id, with which the program that started it can
    /// report its end ([`Body::Exited`]). With `is_loading`, training does not start before its [`Body::Loaded`].
    JoinWorker { process: u32, is_loading: bool },
    /// A worker has loaded its data, and is ready to train.
    Loaded,
    /// From a launcher, with a worker's identity: that worker's process is alive, and is loading its model and data
    /// for as long as this stream is open. From a server: it is still reading its shards.
    Starting,
    /// A server offers itself. Others reach it at `address`, or else at this port of the address that it
    /// connects from. `copies` describes in JSON the shards that it has from an earlier lineage of the run.
    JoinServer { address: Option<String>, port: u16, copies: Vec<String> },
    /// An observer asks for the plan and the addresses of all servers, and then for a status every so often.
    Observe,
    /// The same without the addresses, so that the answer need not wait for servers that are missing.
    Watch,
    /// As [`Body::Watch`], and asks for [`Body::Profiles`] every other second.
    WatchProfiles,
    /// The sums over an owner's features that [`Body::DescribeData`] asks for.
    DataMoments(Moments),
    /// A worker is alive, is at this step, has made so many by itself between pushes, and has measured this
    /// traffic. Sent four times in each lease, at least every 2 s, and in answer to
    /// [`Body::Sample`]. `overruns` covers the emulated steps since the previous heartbeat.
    Heartbeat {
        step: Step,
        local_steps: u64,
        traffic: Traffic,
        profile: Box<Profile>,
        overruns: StepTimeOverruns,
    },
    /// What the script of a worker measures: numbers by name. Later ones replace those of the same name.
    Metrics { metrics: Vec<(String, f64)> },
    /// A notice from a rank of a process group.
    Rank(super::RankNotice),
    /// A worker has done its part. It makes no further push, asks the shards for the result, and leaves when it
    /// has that.
    Done,
    /// A worker has finished, or leaves before the end. The report says what it measured. With `finished`
    /// false this ends a run with fixed membership.
    Leave(WorkerReport),
    /// A worker or a server ends the run for this reason. Only its newest incarnation is heard.
    Abort { reason: String, kind: Option<FailureKind> },
    /// The process of a server is told to end. The coordinator ends the run, after a last checkpoint if it
    /// keeps any.
    ShutDown,
    /// A client of this worker has dropped out of a round, which need not wait for it.
    Dropped { client: ClientId, step: Step },
    /// As [`Body::Dropped`], because the client's update contains NaN or infinity.
    NonFinite { client: ClientId, step: Step },
    /// A worker's request. The coordinator replies with a [`Body::Answer`] of the same number.
    Ask { number: u64, question: ControlRequest },
    /// An observer wants training to end early: the open round is the last, or the workers are told to stop.
    Conclude,
    /// An observer asks for a checkpoint. Its outcome is in the status.
    Checkpoint,
    /// An observer asks that a server be left without shards.
    Drain { server: ServerId },
    /// An observer that started a worker's process reports that the process has ended, and how. The worker
    /// counts as dead at once, if this is the process that joined last.
    Exited { worker: WorkerId, process: u32, exit_status: String },
    /// A shard of another server reports to the coordinator.
    Report { shard: ShardId, report: Report },
    /// The counts of a server since its start.
    ServerReport(ServerMeter),
    /// The profiles of a server's shards and standbys. From the coordinator to an observer: those of the whole run.
    Profiles(Vec<Profile>),

    // From the coordinator, on the control stream.
    /// The sender takes part. The answer has the plan and the addresses of all servers.
    Welcome(Welcome),
    /// From this membership version on, these clients are assigned to the worker.
    AssignClients { clients: Vec<ClientId> },
    /// The plan is complete only with the scale of all owners' features. The worker sends the sums over its own
    /// data, and joins again when the connection ends.
    DescribeData { plan: String },
    /// The run cannot begin yet, because something is missing.
    NotReady { missing: String },
    /// An order of the coordinator for a shard of another server.
    Order { shard: ShardId, order: ShardCommand },
    /// The coordinator is alive. Sent every other second to servers and workers that take part, since there
    /// may be no other message for them for long.
    Alive,
    /// As [`Body::Alive`], while somebody watches: the next profile is to have the newest spans.
    Sample,
    /// The run is about to end, after a last checkpoint. Workers that are told to end stay until then.
    Ending,
    /// The answer to a worker's [`Body::Ask`].
    Answer { number: u64, answer: Result<ControlResponse, Reject> },
    /// An observer has asked the workers to stop training and finish normally.
    Stopping,
    /// The run has ended, and every process leaves.
    Stop(StopReason),
    /// The status of the run.
    Status(Box<Status>),
    /// The request is refused.
    ControlRejected(Reject),

    // Between a site and the registry of its study.
    /// A request, or its response.
    Registry(super::RegistryMessage),

    // To a shard, on a stream of its own.
    /// The first frame of the stream. It names the shard that the stream is for.
    Open { shard: ShardId },
    /// A gradient; its payload follows. With `pull` it also asks for the values for the next step.
    Push { push: Push, pull: Option<Pull> },
    /// Asks for the values for a step.
    Pull(Pull),
    /// Asks for the values at an evaluation point.
    PullSnapshot { point: u64 },
    /// Asks for rows as they were at an evaluation point that has been reached.
    LookupSnapshot { point: u64, request: RowRequest },
    /// The residual of a client, for a checkpoint. The payload holds every slice of the shard in order, as
    /// f32.
    Residual { checkpoint: u64, client: ClientId, payload_bytes: u64 },
    /// All residuals for this checkpoint have been sent. With `has_advanced` the worker no longer has them,
    /// since a later push has counted.
    ResidualsSent { checkpoint: u64, has_advanced: bool },

    // Between a worker and a shard, on a stream for collectives, publications and fetches.
    /// The first frame of the stream. It names the shard that the stream is for.
    OpenCalls { shard: ShardId },
    /// A chunk of a collective call; its payload follows.
    Chunk(Box<Chunk>),
    /// The first frame of a stream to the server on a worker's own node, which adds up a group's chunks for a shard of
    /// another server. That server is reached from the node at `address`.
    OpenSums { shard: ShardId, group: GroupId, address: String },
    /// A chunk on such a stream, with all workers of the node that send it. Its payload follows.
    Summand { chunk: Box<Chunk>, members: Vec<WorkerId> },
    /// Their sum, from the node's server to the shard. Its payload follows.
    NodeSum(NodeSum),
    /// The result of a chunk; its payload follows.
    ChunkResult(Box<ChunkResult>),
    /// The call has failed, for every member alike.
    CallFailed { call: CallId, reason: Reject },
    /// The shard's part of a publication, which takes effect with [`Order::Assign`]. The payload holds every slice
    /// of the shard as f32, and then the shard's part of a state of `state_bytes`, if there is one.
    Upload { number: u64, state_bytes: Option<u64>, payload_bytes: u64 },
    /// The shard has the upload. Only the counts of shard 0 are current.
    Uploaded { counts: WorkCounts },
    /// Asks for the shard's parameters, state or both, as soon as the run has started.
    Fetch(super::Fetch),
    /// The answer to that, with a payload like that of [`Body::Upload`].
    Fetched { publication: PublicationId, state_bytes: u64, payload_bytes: u64 },
    /// Asks for the rows that the worker computes this step on.
    Lookup { step: Step, request: RowRequest },
    /// The answer to a lookup. The payload holds the rows as f32.
    Rows { payload_bytes: u64 },
    /// Asks for the shard's whole part of an embedding table.
    FetchTable { table: TableId },
    /// All blocks of that table have been sent.
    TableSent,
    /// A piece of a shard's embedding table. It belongs to the next upload, log entry, final report or
    /// [`Body::TableSent`] on its stream.
    TableBlock { shard: ShardId, table: TableId, block: TableBlock },

    /// The first frame of a stream on which a server reads or writes one checkpoint file through server 0.
    OpenStore,

    // From the primary of a shard to its standby, on a stream of its own, and back.
    /// The first frame of the stream: the shard, and the number of this replication log within the lineage.
    Replicate { shard: ShardId, stream: u64 },
    /// An entry of the replication log, with its number. A payload may follow.
    LogEntry { number: u64, log_entry: LogEntry },
    /// The standby has applied every entry up to this number.
    Confirmed { number: u64 },

    // From a shard.
    /// A receipt: the push has arrived and is held for its step. In sync the worker keeps the gradient. In
    /// rounds and buffers it may free the gradient, and computes it again if it has to join again before the
    /// push is settled.
    Held { sequence: Sequence, step: Step },
    /// An acknowledgement, with the outcome of the push. The worker may free the gradient.
    Settled { sequence: Sequence, outcome: Outcome },
    /// Values; their payload follows.
    Parameters(PullReply),
    /// Asks for residuals: the checkpoint holds this worker's pushes before `next`, and none of a round from
    /// its step on. The worker sends its residuals as they were then, with `all` also those that it has sent
    /// before.
    CollectResiduals { checkpoint: u64, next: ResumePoint, all: bool },
    /// Gives the residual of a client back to an incarnation of a worker that may not know it. The payload
    /// holds every slice of the shard in order, as f32.
    RestoreResidual { client: ClientId, payload_bytes: u64 },
    /// The training has reached its goal, and there is nothing more to do. `held_us` is as in [`Values`].
    Finished { examples: Examples, held_us: u64 },
    /// The pull is parked. `wait` says what it waits for.
    Waiting { step: Step, wait: WaitReason },
    /// The evaluation point has not been reached. `position` is that of the shard, in examples or rounds.
    NotReached { point: u64, position: u64 },
    /// The request has been refused and has had no effect.
    Rejected { sequence: Option<Sequence>, reason: Reject },
    /// The snapshot is gone, or will never exist. `next` is the next one that there is.
    NoSnapshot { next: Option<u64> },
}

/// Most metrics of a worker, and the longest name of one in bytes. Each status has all of them.
pub const METRICS_MAX: usize = 32;
const METRIC_NAME_MAX: usize = 64;

/// Checks what a script measures.
///
/// # Errors
/// Says what is too much.
pub fn check_metrics(metrics: &[(String, f64)]) -> Result<(), String> {
    if metrics.len() > METRICS_MAX {
        return Err(format!("too many metrics: {}, and the limit is {METRICS_MAX}", metrics.len()));
    }
    match metrics.iter().find(|(name, _)| name.len() > METRIC_NAME_MAX) {
        Some((name, _)) => Err(format!("the metric name {name:?} is longer than {METRIC_NAME_MAX} bytes")),
        None => Ok(()),
    }
}

/// A slice in a payload: its number in the run's placement, and how many values of it follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PayloadSlice {
    pub slice: u32,
    pub elements: u64,
}

/// The mean gradient of a batch, or a client's pseudo-gradient (start minus end of its local training). Each
/// shard is sent the part that it owns.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Push {
    /// The running number of the worker's pushes.
    pub sequence: Sequence,
    /// The step that the gradient is for. In sync and fedavg it is the run's step, so that a worker of fedavg
    /// pushes several times for one. Otherwise it is the worker's own.
    pub step: Step,
    /// The version of this shard's values that it was computed on. In fedasync it must be the one that this
    /// shard sent the worker last.
    pub base_version: Version,
    /// The client whose data it was computed on. A worker that trains on the union of its clients' data gives
    /// its own number.
    pub client: ClientId,
    /// Its weight: size of the batch, or number of the client's examples.
    pub examples: u32,
    /// Examples whose gradients were computed for it, counted with repetition.
    pub work: u64,
    /// Mean loss over that work, for the log.
    pub loss: f32,
    /// The learning rate with which it is applied, if not that of the plan. A step takes that of its first push.
    pub learning_rate: Option<f32>,
    pub codec: Codec,
    /// The slices in the payload, in this order. Each slice of the shard is there once.
    pub parts: Vec<PayloadSlice>,
    /// The gradients for the shard's rows, in the order of their tables.
    pub rows: Vec<RowGradients>,
    /// Length of the payload.
    pub payload_bytes: u64,
}

/// A request for values. At most one pull per worker is parked; another one replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Pull {
    /// The step that will use the values, or [`Step::RESULT`]. With two gradients in flight the pull with the
    /// push for step k names k + 2, and a worker's first pull the step after its first.
    pub step: Step,
    /// The version that the worker has. Slices that are unchanged since then are not sent.
    pub cached_version: Option<Version>,
    /// The slices asked for; empty means every slice of the shard.
    pub slices: Vec<u32>,
    pub codec: Codec,
    /// Whether the payload goes into the memory that still holds that version. Then unchanged values within a
    /// slice are not sent either.
    pub in_place: bool,
}

impl Pull {
    /// In place of a slice, for a pull that only waits: its answer has no parameters.
    pub const NO_SLICE: u32 = u32::MAX;
}

/// Values of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PullReply {
    /// The step that they are for. It may be later than the one asked for, if the worker was left behind. In
    /// a snapshot it is the open step, and 0 in modes in which shards have no common steps.
    pub step: Step,
    /// Their version on this shard.
    pub version: Version,
    /// Examples applied to them.
    pub examples: Examples,
    /// Pushes settled before them.
    pub pushes: u64,
    /// When they were made, in microseconds since 1970 by the clock of the shard's server.
    pub updated_at_us: u64,
    /// Microseconds from the arrival of the worker's request to this answer: the update, and waiting for
    /// others.
    pub held_us: u64,
    /// In a federated round, the clients of the asking worker whose pushes this shard lacks; empty otherwise.
    pub clients: Vec<ClientId>,
    /// The codec of the payload. It is f32 for an observer.
    pub codec: Codec,
    /// The slices in the payload, in this order.
    pub parts: Vec<PayloadSlice>,
    /// Length of the payload.
    pub payload_bytes: u64,
}

/// The outcome of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It has changed the model.
    Applied { version: Version, staleness: u64 },
    /// Its step was closed without it. `step` is the one that is open now.
    Late { step: Step },
    /// It never counts, because its worker was settled without it.
    Void,
    /// It never counts, because it is not finite or its norm is too large.
    Rejected,
}

/// What a parked pull waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(tag = "for", rename_all = "lowercase")]
pub enum WaitReason {
    /// The planned servers and workers have not all joined.
    Start,
    /// The step before has not been applied, because the pushes of these workers are missing.
    Pushes { step: Step, missing: Vec<WorkerId> },
    /// The step is complete here, and the coordinator has not closed it yet.
    Close { step: Step },
    /// None of the worker's clients is in the cohort of the open round.
    Cohort { step: Step },
    /// The slowest worker is too far behind.
    Slowest { worker: WorkerId, clock: Step, needed: Step },
    /// There is no result yet, because these workers still train.
    Result { training: Vec<WorkerId> },
    /// A collective call with this tag lacks the contributions of these workers.
    Call { tag: String, missing: Vec<WorkerId> },
}

impl WaitReason {
    /// The workers that are waited for.
    pub fn workers(&self) -> &[WorkerId] {
        match self {
            Self::Pushes { missing, .. }
            | Self::Call { missing, .. }
            | Self::Result { training: missing } => missing,
            Self::Slowest { worker, .. } => std::slice::from_ref(worker),
            Self::Start | Self::Close { .. } | Self::Cohort { .. } => &[],
        }
    }
}

/// An order of the coordinator for a shard.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCommand {
    /// The workers that take part from now on, by rank, and those that have left. Pushes of earlier
    /// incarnations are refused.
    Membership { membership: MembershipVersion, members: Vec<Member>, departed: Vec<Member> },
    /// A worker that came back continues at `next`, or one that has left had come as far. With `void_missing`
    /// the shard records as void what it lacks below `next`, and takes `next.step` for the worker's clock if
    /// that is larger.
    Settle { worker: WorkerId, incarnation: Incarnation, next: ResumePoint, void_missing: bool },
    /// A worker makes no further push, in this incarnation or a later one, so that nobody waits for it.
    Done { worker: WorkerId },
    /// All planned processes are there: step 0 may begin.
    Start,
    /// A federated round is open for these clients. Sent again when they are assigned to other workers.
    Open { step: Step, tasks: Vec<ClientTask> },
    /// The step is closed with these pushes, the same on every shard. With none it is abandoned, and the
    /// values stay. Other held pushes are late; in softsync and fedbuff they stay held for a later step.
    /// Ignored unless the step is open.
    Close { step: Step, cohort: Vec<CohortEntry> },
    /// A held push is settled as [`Outcome::Rejected`].
    Reject { entry: CohortEntry },
    /// In a study: the shard passes its parameters to the program that hosts it.
    Export,
    /// In a combiner: this round is next, and starts from these slices. `state` is the script's whole state.
    Install { step: Step, slices: Vec<Vec<f32>>, state: Vec<u8> },
    /// The training is over: no further round is opened, and whoever asks for the result has it.
    Conclude,
    /// All workers have left: the values now are the result.
    Finalize,
    /// This many of the shard's records are in the log of the run.
    Logged { records: u64 },
    /// A checkpoint is about to be cut. No further push is applied until it is known which pushes belong to
    /// it.
    Pause { checkpoint: u64 },
    /// The checkpoint holds each worker's pushes before these, and is taken when the shard has settled them.
    /// Of a worker that is not named it holds the pushes that have been settled.
    Cut { checkpoint: u64, before: Vec<(WorkerId, Sequence)> },
    /// The checkpoint is not taken, and the shard goes on.
    CancelCheckpoint { checkpoint: u64 },
    /// As [`Order::Done`], for a worker that waits at a barrier. Checkpoints no longer need its residuals.
    Finished { worker: WorkerId },
    /// A worker makes no further call in a group that needs all its members.
    LeftGroups { worker: WorkerId },
    /// To shard 0 of an averaging run: a rank of a process group has taken a step.
    CountWork { worker: WorkerId, work: super::CallWork },
    /// The run enters this stage, in which no worker is done yet.
    EnterStage { stage: Stage },
    /// A worker's upload replaces the parameters, and the script's state if it has one.
    Assign { worker: WorkerId, upload: u64, publication: PublicationId, counts: WorkCounts },
    /// Asks for [`Report::Flushed`].
    Flush { number: u64 },
    /// To shard 0 of an averaging run: a checkpoint is wanted. It reports [`Report::RestartPoint`].
    RequestCheckpoint,
    /// In an averaging run: training has continued past the restart point, so no further checkpoint will hold it.
    DropRestartPoint,
    /// To shard 0 of an averaging run: training is to stop.
    RequestStop,
}

/// A worker that takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Member {
    pub worker: WorkerId,
    pub incarnation: Incarnation,
}

/// A client that takes part in a round, and the worker that it is assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct ClientTask {
    pub client: ClientId,
    pub worker: WorkerId,
}

/// A push that is held. Every reduction follows this order: by client, whichever worker computed the push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CohortEntry {
    pub client: ClientId,
    pub worker: WorkerId,
    pub sequence: Sequence,
}

/// The point at which a worker continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct ResumePoint {
    /// The number of its next push.
    pub sequence: Sequence,
    /// The step of its next push.
    pub step: Step,
}

/// A report of a shard to the coordinator.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Report {
    /// The shard knows this incarnation. `next` would be the worker's next push to it, and `slowest` is the
    /// lowest clock of the other members.
    Admitted { worker: WorkerId, incarnation: Incarnation, next: ResumePoint, slowest: Option<Step> },
    /// The worker that came back or has left is settled here. This many of its pushes became void by that.
    Settled { worker: WorkerId, incarnation: Incarnation, void: u64 },
    /// A push for the open step has arrived here in full. In federated modes, `squared_norm` is this shard's part of its
    /// squared norm, without running statistics. It is finite only if every element is.
    Arrived { entry: CohortEntry, incarnation: Incarnation, step: Step, squared_norm: f64 },
    /// The records of pushes since the last such report, in order.
    Records(Vec<SettledPushRecord>),
    /// The state of the shard, sent about once a second.
    Shard(ShardReport),
    /// The shard reached an evaluation point at this time, when its server had exchanged these bytes.
    EvaluationPoint { point: u64, at_us: u64, meter: ServerMeter },
    /// No further push is applied. `next` has for each worker the first push that has not been settled here.
    Paused { checkpoint: u64, next: Vec<(WorkerId, Sequence)> },
    /// The checkpoint has been taken, and the shard goes on.
    CheckpointTaken { checkpoint: u64 },
    /// The shard's part of the checkpoint is in the store and described in JSON, or the reason why it is not.
    CheckpointSaved { checkpoint: u64, part: Result<String, String> },
    /// The shard has executed every order before this [`Order::Flush`], and has sent its reports until then.
    Flushed { number: u64 },
    /// Shard 0 of an averaging run has a new publication with state, or a checkpoint is wanted and the last one is
    /// still current. With `is_requested` it is to become a checkpoint.
    RestartPoint { is_requested: bool },
    /// The standby of the shard is complete from now on.
    Replicated,
    /// The standby of the shard could not be filled, which is tried again.
    ReplicationFailed { reason: String },
    /// The standby of the shard was complete and is lost, or its state differs. `reason` says which.
    StandbyLost { reason: String },
    /// The result; its payload follows, every slice of the shard in order.
    Final { version: Version, examples: Examples, partial: u64, payload_bytes: u64 },
}

/// The state of a shard.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct ShardReport {
    /// The newest version of its values.
    pub version: Version,
    /// The first step that has not been applied.
    pub open_step: Step,
    /// Requests that wait for the shard's thread.
    pub queue_length: u32,
    /// Pushes held for a step.
    pub held: u32,
    /// Bytes of its values, optimizer state, embedding tables, held pushes and dense snapshots.
    pub bytes: u64,
    /// Its part of each embedding table.
    pub tables: Vec<TableStatus>,
    /// Pulls that are parked.
    pub parked: u32,
    /// The first of the parked pulls: the worker, the step, and what it waits for.
    pub blocked: Vec<(WorkerId, Step, WaitReason)>,
}

/// The outcome of one push on one shard.
///
/// In the record of a push that is void because the shard never had it, `client` is the worker's number, and
/// counts and loss are 0.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct SettledPushRecord {
    /// The number of this record on its shard; the first is 1.
    pub number: u64,
    /// Microseconds since 1970, by the clock of the shard's server.
    pub at_us: u64,
    /// The membership version under which the client was assigned.
    pub membership: MembershipVersion,
    pub worker: WorkerId,
    pub incarnation: Incarnation,
    pub sequence: Sequence,
    pub step: Step,
    /// The version that the gradient was computed on.
    pub base: Version,
    pub client: ClientId,
    pub examples: u32,
    /// Examples whose gradients were computed for it.
    pub work: u64,
    /// Work applied on the shard, this push included.
    pub examples_applied: Examples,
    pub loss: f32,
    pub outcome: Outcome,
}

/// The coordinator's answer to a process that joins.
///
/// The receiver parses the plan and compares the hash of its own rendering. If they differ, the programs are
/// of different builds, and it gives up. A process that joins again in another lineage drops all that it had.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Welcome {
    /// The plan's text.
    pub plan: String,
    /// [`crate::plan::Plan::hash`], as the coordinator computes it.
    pub plan_hash: u64,
    /// Addresses of all servers, in order; empty for one that is away.
    pub servers: Vec<String>,
    /// The replica placement: the servers of each shard.
    pub placement: Vec<Replicas>,
    /// The point at which a worker continues; for others the beginning.
    pub next: ResumePoint,
    /// The clients that are assigned to the worker; empty for others.
    pub clients: Vec<ClientId>,
    /// For a server, the location of the checkpoints; empty if there are none.
    pub checkpoints: String,
    /// For a server, the state that its shards begin with.
    pub initial_state: InitialState,
    /// The stage of the run.
    pub stage: StageInfo,
    /// Whether the worker is a site that only evaluates the global model.
    pub validates_only: bool,
}

/// The state that shards begin with, when a run begins or goes on in a new lineage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum InitialState {
    /// The initial values.
    #[default]
    Fresh,
    /// The values of this checkpoint.
    Checkpoint(u64),
    /// The copies that servers have. `logged` says of each shard how many of its records are in the log of
    /// the run.
    Copies { logged: Vec<u64> },
}

/// The measurements of a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct WorkerReport {
    /// Whether it was told that the training has reached its goal.
    pub finished: bool,
    /// Steps computed: batches, or local trainings of clients.
    pub steps: u64,
    /// Examples whose gradients were computed.
    pub work: u64,
    /// Microseconds spent computing, from the first values to the last acknowledgement.
    pub compute_us: u64,
    /// Microseconds of that time in which it encoded or copied what it pushed, and computed nothing.
    pub encode_us: u64,
    /// Microseconds of that time in which it waited for shards: for the wire, for their work, and for other
    /// workers.
    pub exchange_us: u64,
    /// Microseconds of those in which the shard that answered last held the request: to update values, and
    /// for other workers.
    pub held_us: u64,
    /// Microseconds from the first values to the last acknowledgement.
    pub active_us: u64,
}

/// Bytes that a server has exchanged with workers and observers, and the time that its shards have worked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ServerMeter {
    /// Gradient bytes received, after the codec.
    pub payload_up: u64,
    /// Value bytes sent, after the codec.
    pub payload_down: u64,
    /// UDP payload bytes received.
    pub wire_up: u64,
    /// UDP payload bytes sent.
    pub wire_down: u64,
    /// Microseconds in which its shards read pushes, updated values and answered.
    #[serde(skip)]
    pub shards_us: u64,
    /// The part of `wire_up` that scripts have uploaded for evaluations, checkpoints and the final model.
    #[serde(skip)]
    pub published: u64,
    /// The part of `wire_up` and `wire_down` that went through shared memory instead of UDP.
    #[serde(skip)]
    pub shared_memory: u64,
    /// The payload bytes of the sums that it has sent for its node, and of their results.
    #[serde(skip)]
    pub node_sums: u64,
}

impl ServerMeter {
    /// The UDP payload bytes received, without the published ones.
    pub fn training_wire_up(&self) -> u64 {
        self.wire_up.saturating_sub(self.published)
    }
}

/// Why a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum StopReason {
    /// It has reached its goal, and the result is written.
    Completed,
    /// It could not go on. `reason` is for people to read; programs look at `kind`.
    Failed { reason: String, kind: Option<FailureKind> },
}

impl StopReason {
    /// A failure of no particular kind.
    pub fn failed(reason: impl Into<String>) -> Self {
        Self::Failed { reason: reason.into(), kind: None }
    }
}
