//! Defines the messages between the processes of a run. See docs/internals/protocol.md for their order.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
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
use crate::blob::bytes_of_floats;
use crate::codec::{Codec, Patch, Precision};
use crate::exit::FailureKind;
use crate::ids::{
    ClientId, Examples, GroupId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ServerId, ShardId,
    Stage, Step, TableId, Version, WorkerId,
};
use crate::records::StepTimeOverruns;

/// The header of a frame: a message, with the run and the worker that it belongs to. A payload follows if the
/// message declares one.
///
/// On control streams, only the certificate identifies the sender, and `run`, `lineage`, `worker` and
/// `incarnation` are ignored. A shard's replies repeat the fields of the stream's `Open` frame.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Header {
    /// The version of the protocol, [`super::PROTOCOL`].
    pub protocol: u16,
    /// The id of the run; 0 until the coordinator has assigned one.
    pub run: RunId,
    /// The lineage (the history of versions since a recovery) that the message belongs to.
    pub lineage: Lineage,
    /// The membership version known to the sender. In a push, this is the version under which the client was
    /// assigned, which is copied into the push's record without validation.
    pub membership: MembershipVersion,
    /// The worker that sends or receives the message. This must match the worker's certificate.
    pub worker: WorkerId,
    /// The incarnation of that worker.
    pub incarnation: Incarnation,
    /// In a simulated run, present on each request that has to wait for its turn.
    pub stamp: Option<super::Stamp>,
    /// The message.
    pub body: Body,
}

/// A protocol message.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Body {
    // To the coordinator, on the control stream.
    /// A worker asks to join the run. `process` is its process id, which its launcher can use to report its
    /// exit ([`Body::Exited`]). If `is_loading` is set, training does not start until the worker sends
    /// [`Body::Loaded`].
    JoinWorker { process: u32, is_loading: bool },
    /// A worker has loaded its data, and is ready to train.
    Loaded,
    /// A process is still starting. A launcher sends this with a worker's identity: the worker is alive and
    /// loading its model and data for as long as the stream is open. A server sends this while it is still
    /// reading its shards.
    Starting,
    /// A server asks to join the run. It is reachable at `address` if given, and otherwise at `port` on the
    /// host that it connects from. `copies` describes, in JSON, the shards that it retains from an earlier
    /// lineage of the run.
    JoinServer { address: Option<String>, port: u16, copies: Vec<String> },
    /// An observer requests the plan and the addresses of all servers, followed by periodic status updates.
    Observe,
    /// Like `Observe`, but without the addresses, so that the reply does not have to wait for missing
    /// servers.
    Watch,
    /// Like [`Body::Watch`], but also requests [`Body::Profiles`] every 2 s.
    WatchProfiles,
    /// The feature statistics of a data owner, in reply to [`Body::DescribeData`].
    DataMoments(Moments),
    /// A worker reports that it is alive, with its current step, the number of local steps taken between
    /// pushes, and its measured traffic. Sent four times per lease period, at least every 2 s, and in reply
    /// to [`Body::Sample`] and [`Body::Ping`]. `overruns` covers the emulated steps since the previous heartbeat.
    Heartbeat {
        step: Step,
        local_steps: u64,
        traffic: Traffic,
        profile: Box<Profile>,
        overruns: StepTimeOverruns,
    },
    /// Named metrics from a worker's script, after `step` steps or rounds and local steps on `local_examples`. A new
    /// value replaces the previous one of the same name.
    Metrics { step: Step, local_examples: u64, metrics: Vec<(String, f64)> },
    /// A notice from a rank of a process group.
    Rank(super::RankNotice),
    /// A worker has finished training. It sends no further pushes, pulls the final parameters from the
    /// shards, and then leaves.
    Done,
    /// A worker leaves, either after finishing or early, and reports its measurements. If `finished` is
    /// false, this ends a run with fixed membership.
    Leave(WorkerReport),
    /// A worker or server aborts the run. The message is ignored unless it comes from the sender's latest
    /// incarnation.
    Abort { reason: String, kind: Option<FailureKind> },
    /// A server process has been asked to terminate. The coordinator ends the run, after a final checkpoint
    /// if checkpointing is enabled.
    ShutDown,
    /// A client of this worker has dropped out of a round, which need not wait for it.
    Dropped { client: ClientId, step: Step },
    /// Like [`Body::Dropped`], for a client whose update contains NaN or infinity.
    NonFinite { client: ClientId, step: Step },
    /// A worker's request. The coordinator replies with a [`Body::Answer`] of the same number.
    Ask { number: u64, question: ControlRequest },
    /// An observer requests an early end to training: the open round becomes the last, or the workers are
    /// asked to stop.
    Conclude,
    /// An observer requests a checkpoint. The outcome is reported in the status.
    Checkpoint,
    /// An observer requests that all shards be moved off a server.
    Drain { server: ServerId },
    /// The observer that launched a worker reports the exit status of its process. If this is the process
    /// that most recently joined as that worker, the worker is immediately considered dead.
    Exited { worker: WorkerId, process: u32, exit_status: String },
    /// A shard of another server reports to the coordinator.
    Report { shard: ShardId, report: Report },
    /// A server's cumulative counters since it started.
    ServerReport(ServerMeter),
    /// An observer asks the coordinator to log the traffic so far, or the coordinator asks a server for its part.
    ReadTraffic,
    /// A server's reply to [`Body::ReadTraffic`].
    TrafficRead(ServerMeter),
    /// The profiles of a server's shards and standbys. The coordinator also uses this message to send the
    /// profiles of the whole run to an observer.
    Profiles(Vec<Profile>),

    // From the coordinator, on the control stream.
    /// The recipient has been admitted to the run. The message contains the plan and the addresses of all
    /// servers.
    Welcome(Welcome),
    /// From this membership version on, these clients are assigned to the worker.
    AssignClients { clients: Vec<ClientId> },
    /// Requests feature statistics, because the plan still lacks the feature scale pooled over all data
    /// owners. The worker sends the statistics of its own data, and rejoins when the connection closes.
    DescribeData { plan: String },
    /// The run cannot start yet. `missing` describes what it is waiting for.
    NotReady { missing: String },
    /// A command from the coordinator to a shard on another server.
    Command { shard: ShardId, command: ShardCommand },
    /// The coordinator's heartbeat. Sent every 2 s to participating servers and workers, which might
    /// otherwise receive no message for a long time.
    Alive,
    /// Like [`Body::Alive`], but also requests the latest spans in the next profile. Sent while an observer
    /// is watching.
    Sample,
    /// Asks a worker for an immediate heartbeat.
    Ping,
    /// The run will end after a final checkpoint. Workers that are asked to terminate stay until then.
    Ending,
    /// The answer to a worker's [`Body::Ask`].
    Answer { number: u64, answer: Result<ControlResponse, Reject> },
    /// An observer has asked the workers to stop training and finish normally.
    Stopping,
    /// The run has ended, and every process leaves.
    Stop(StopReason),
    /// The status of the run.
    Status(Box<Status>),
    /// The coordinator has rejected the request.
    ControlRejected(Reject),

    // Between a site and the registry of its study.
    /// A request to a study's registry, or its response.
    Registry(super::RegistryMessage),

    // To a shard, on a dedicated stream.
    /// The first frame of the stream. It names the shard that the stream is for.
    Open { shard: ShardId },
    /// A gradient, whose payload follows. If `pull` is set, the message also requests the parameters for the
    /// next step.
    Push { push: Push, pull: Option<Pull> },
    /// Takes the place of `Push` under secure aggregation. It lists no slices and has no payload. For shard 0, `norm`
    /// is the update's norm, rounded up to a power of two.
    WithheldPush { push: Push, pull: Option<Pull>, norm: f64 },
    /// Requests the parameters for a step.
    Pull(Pull),
    /// Requests the parameters at an evaluation point.
    PullSnapshot { point: u64 },
    /// Asks for rows as they were at an evaluation point that has been reached.
    LookupSnapshot { point: u64, request: RowRequest },
    /// The residual of a client, for a checkpoint. The payload holds every slice of the shard in order, as
    /// f32.
    Residual { checkpoint: u64, client: ClientId, payload_bytes: u64 },
    /// All residuals for this checkpoint have been sent. If `has_advanced` is set, the worker no longer has
    /// the requested residuals, because a later push has already counted.
    ResidualsSent { checkpoint: u64, has_advanced: bool },
    /// Replaces the slices that pulls on this stream omit for as long as they are unchanged. From now on, pushes
    /// on this stream may omit slices that are zero.
    Constants(super::Constants),

    // Between a worker and a shard, on a stream for collectives, publications and fetches.
    /// The first frame of the stream. It names the shard that the stream is for.
    OpenCalls { shard: ShardId },
    /// A chunk of a collective call; its payload follows.
    Chunk(Box<Chunk>),
    /// The first frame of a stream to the server on a worker's own node, which adds up a group's chunks for a shard of
    /// another server. That server is reached from the node at `address`.
    OpenSums { shard: ShardId, group: GroupId, address: String },
    /// A chunk on an `OpenSums` stream, with a list of all workers of the node that contribute to it. Its
    /// payload follows.
    Summand { chunk: Box<Chunk>, members: Vec<WorkerId> },
    /// The sum of a node's chunks, sent from the node's server to the shard. Its payload follows.
    NodeSum(NodeSum),
    /// The result of a chunk; its payload follows.
    ChunkResult(Box<ChunkResult>),
    /// A collective call has failed in the same way for all members.
    CallFailed { call: CallId, reason: Reject },
    /// The shard's part of a publication, which takes effect with [`ShardCommand::Assign`]. The payload holds
    /// every slice of the shard, as f32 or [in its own precision](PayloadSlice::encode_exactly). If `state_bytes` is set, the shard's part of a script state of that
    /// size follows. The slices at the ascending positions `omitted` are not sent, and keep their parameters.
    Upload { number: u64, omitted: Vec<u32>, state_bytes: Option<u64>, payload_bytes: u64 },
    /// The shard has received the upload. Only the counts of shard 0 are current.
    Uploaded { counts: WorkCounts },
    /// Asks for the shard's parameters, state or both, as soon as the run has started.
    Fetch(super::Fetch),
    /// The reply to `Fetch`, with the same payload layout as [`Body::Upload`], in the codecs of the request.
    Fetched { publication: PublicationId, omitted: Vec<u32>, state_bytes: u64, payload_bytes: u64 },
    /// Requests the embedding rows that the worker needs for this step.
    Lookup { step: Step, request: RowRequest },
    /// The answer to a lookup. The payload holds the rows as f32.
    Rows { payload_bytes: u64 },
    /// Asks for the shard's whole part of an embedding table.
    FetchTable { table: TableId },
    /// All blocks of the requested embedding table have been sent.
    TableSent,
    /// A piece of a shard's embedding table. It belongs to the next upload, log entry, final report or
    /// [`Body::TableSent`] on its stream.
    TableBlock { shard: ShardId, table: TableId, block: TableBlock },

    /// The first frame of a stream on which a server reads or writes one checkpoint file through server 0.
    OpenStore,
    /// The first frame of a stream on which a site takes part in one attempt at secure aggregation, with the update
    /// of this push.
    OpenSecureSum { step: Step, sequence: Sequence },
    /// Begins an attempt among `cohort` sites. `weight` is the recipient's fraction of their total weight.
    SecureTerms { cohort: u32, quorum: u32, weight: f64 },
    /// The payload is the attempt's next message, as `windlass-secure-sum` defines it.
    SecureStep { payload_bytes: u64 },

    // Between the primary of a shard and its standby, on a dedicated stream.
    /// The first frame of the stream: the shard, and the number of this replication log within the lineage.
    Replicate { shard: ShardId, stream: u64 },
    /// An entry of the replication log, with its number. A payload may follow.
    LogEntry { number: u64, log_entry: LogEntry },
    /// The standby has applied every entry up to this number.
    Confirmed { number: u64 },

    // From a shard.
    /// The push has arrived, and is held until its step closes. In sync mode, the worker retains the
    /// gradient. In round-based and buffered modes, the worker may free the gradient, and recomputes it if it
    /// has to rejoin before the push is settled. With `has_new_clients`, the worker should pull its list of
    /// clients again.
    Held { sequence: Sequence, step: Step, has_new_clients: bool },
    /// Acknowledges a push with its final outcome. The worker may free the gradient.
    Settled { sequence: Sequence, outcome: Outcome },
    /// The reply to a pull. The parameters follow as the payload.
    Parameters(PullReply),
    /// Requests a worker's residuals for a checkpoint. The checkpoint includes the worker's pushes before
    /// `next`, and none from round `next.step` or later. The worker sends its residuals as of that point. If
    /// `all` is set, it includes those that it has already sent.
    CollectResiduals { checkpoint: u64, next: ResumePoint, all: bool },
    /// Restores a client's residual to a worker incarnation that may not have it. The payload holds every
    /// slice of the shard in order, as f32.
    RestoreResidual { client: ClientId, payload_bytes: u64 },
    /// Training has reached its goal, and no work remains. `held_us` has the same meaning as in
    /// [`PullReply`].
    Finished { examples: Examples, held_us: u64 },
    /// The pull cannot be answered yet, for the reason in `wait`.
    Waiting { step: Step, wait: WaitReason },
    /// The evaluation point has not been reached. `position` is the shard's progress, in examples or rounds.
    NotReached { point: u64, position: u64 },
    /// The request was rejected and had no effect.
    Rejected { sequence: Option<Sequence>, reason: Reject },
    /// The snapshot has been discarded, or will never exist. `next` is the next evaluation point that has a
    /// snapshot.
    NoSnapshot { next: Option<u64> },
}

/// The maximum number of metrics per worker. Their number and the length of their names in bytes are limited
/// because every status includes all of them.
pub const METRICS_MAX: usize = 32;
/// The maximum length of a metric's name, in bytes.
const METRIC_NAME_MAX: usize = 64;

/// Checks a script's metrics against the limits.
///
/// # Errors
/// If there are too many metrics, or a name is too long.
pub fn check_metrics(metrics: &[(String, f64)]) -> Result<(), String> {
    if metrics.len() > METRICS_MAX {
        return Err(format!("too many metrics: {}, and the limit is {METRICS_MAX}", metrics.len()));
    }
    match metrics.iter().find(|(name, _)| name.len() > METRIC_NAME_MAX) {
        Some((name, _)) => Err(format!("the metric name {name:?} is longer than {METRIC_NAME_MAX} bytes")),
        None => Ok(()),
    }
}

/// Describes a slice in a payload by its index in the run's placement and its number of elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PayloadSlice {
    /// The slice's index in `Placement::slices`.
    pub slice: u32,
    /// The number of elements in the slice.
    pub elements: u64,
    /// Whether the slice is sent as float32, whatever the codec of its payload.
    pub is_exact: bool,
    /// The type of the slice's tensor.
    pub precision: Precision,
}

impl PayloadSlice {
    /// Describes a slice that is sent in the codec of its payload.
    pub const fn new(slice: u32, elements: u64) -> Self {
        Self { slice, elements, is_exact: false, precision: Precision::Float32 }
    }

    /// The codec of this slice in a payload of `codec`.
    pub fn codec(self, codec: Codec) -> Codec {
        if self.is_exact { Codec::F32 } else { codec.for_precision(self.precision) }
    }

    /// The format of this slice in a pull that is sent as `patch`.
    pub fn patch(self, patch: Patch) -> Patch {
        if self.is_exact { Patch::EXACT } else { patch }
    }

    /// Encodes pieces of slices with [`Codec::Native`], if that saves bytes and changes no element.
    pub fn encode_exactly(pieces: &[(Self, &[f32])]) -> Option<Vec<u8>> {
        const BLOCK_ELEMENTS: usize = 1 << 12;
        pieces.iter().find(|(part, _)| part.codec(Codec::Native) != Codec::F32)?;
        let (mut payload, mut encoded, mut decoded) = (Vec::new(), Vec::new(), [0.0; BLOCK_ELEMENTS]);
        for (part, elements) in pieces {
            for block in elements.chunks(BLOCK_ELEMENTS) {
                let (codec, decoded) = (part.codec(Codec::Native), &mut decoded[..block.len()]);
                codec.encode_alone(block, &mut encoded);
                codec
                    .decode(&encoded, decoded)
                    .ok()
                    .filter(|()| bytes_of_floats(decoded) == bytes_of_floats(block))?;
                payload.extend_from_slice(&encoded);
            }
        }
        Some(payload)
    }

    /// The codec of these slices, which are f32 or the result of [`Self::encode_exactly`], in a payload of `bytes` that ends
    /// with `other_bytes`.
    ///
    /// # Errors
    /// If the payload has neither length.
    pub fn exact_codec(parts: &[Self], other_bytes: u64, bytes: u64) -> Result<Codec, Reject> {
        let length = |codec| Self::payload_bytes(parts, codec).0 + other_bytes;
        let codec = [Codec::F32, Codec::Native].into_iter().find(|&codec| length(codec) == bytes);
        codec.ok_or(Reject::WrongPayload { expected: length(Codec::F32), found: bytes })
    }

    /// The minimum and maximum size in bytes of a payload of `codec` with these slices.
    pub fn payload_bytes(parts: &[Self], codec: Codec) -> (u64, u64) {
        let sizes = parts.iter().map(|part| part.codec(codec).payload_bytes([part.elements]));
        sizes.fold((0, 0), |(min, max), size| (min.saturating_add(size.0), max.saturating_add(size.1)))
    }
}

/// The mean gradient of a batch, or a client's pseudo-gradient (the parameters before local training minus
/// those after it). Each shard receives the part that it owns.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Push {
    /// The sequence number of the push among those of its worker.
    pub sequence: Sequence,
    /// The step that the gradient is for. In sync and fedavg, this is the run's global step, so a fedavg
    /// worker can push several times for the same step. In other modes, it is the worker's own step.
    pub step: Step,
    /// The version of this shard's parameters that the gradient was computed on. In fedasync, this must be
    /// the version that the shard most recently sent to the worker.
    pub base_version: Version,
    /// The client whose data the gradient was computed on. A worker that trains on the union of its clients'
    /// data uses its own id.
    pub client: ClientId,
    /// The weight of the push: the batch size, or the number of the client's examples.
    pub examples: u32,
    /// The number of examples processed for the push, counting repetitions.
    pub work: u64,
    /// The mean loss over the processed examples, for logging.
    pub loss: f32,
    /// For a custom aggregation rule, the metrics that the worker has logged since its previous push.
    pub metrics: Vec<(String, f64)>,
    /// A learning rate that overrides the plan's. A step uses the learning rate of its first push.
    pub learning_rate: Option<f32>,
    pub codec: Codec,
    /// The slices in payload order. Each slice of the shard appears exactly once, but see [`Body::Constants`].
    pub parts: Vec<PayloadSlice>,
    /// The gradients for the shard's rows, in the order of their tables.
    pub rows: Vec<RowGradients>,
    /// Length of the payload.
    pub payload_bytes: u64,
}

/// A request for parameters. At most one pull per worker is parked, and a new pull replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Pull {
    /// The step that will use the parameters, or [`Step::RESULT`]. With two gradients in flight, the pull
    /// that accompanies the push for step k requests step k + 2, and a worker's first pull requests the step
    /// after its first step.
    pub step: Step,
    /// The version that the worker has. Slices that are unchanged since then are not sent.
    pub cached_version: Option<Version>,
    /// The requested slices; empty means every slice of the shard.
    pub slices: Vec<u32>,
    /// The encoding in which the worker wants to receive the parameters.
    pub codec: Codec,
    /// Whether the payload is read into a buffer that still holds `cached_version`. If so, unchanged
    /// parameters within a slice are also omitted.
    pub in_place: bool,
}

impl Pull {
    /// A placeholder slice index for a pull that only waits. The reply contains no parameters.
    pub const NO_SLICE: u32 = u32::MAX;
}

/// Describes the parameters that a shard sends in reply to a pull.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PullReply {
    /// The step that the parameters are for, which may be later than requested if the worker has fallen
    /// behind. In a snapshot, this is the open step, or 0 in modes in which shards have no common steps.
    pub step: Step,
    /// The version of the parameters on this shard.
    pub version: Version,
    /// The number of examples applied up to this version.
    pub examples: Examples,
    /// The number of pushes settled before this version.
    pub pushes: u64,
    /// When the parameters were last updated, in microseconds since 1970 by the clock of the shard's server.
    pub updated_at_us: u64,
    /// Microseconds from the arrival of the request to this reply, spent on the update and on waiting for
    /// other workers.
    pub held_us: u64,
    /// In a federated round, the requesting worker's clients whose pushes this shard has not received; empty
    /// otherwise.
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
    /// The push has been applied to the model.
    Applied { version: Version, staleness: u64 },
    /// The push's step was closed without it. `step` is the step that is open now.
    Late { step: Step },
    /// The push will never count, because its worker has moved on without it.
    Void,
    /// The push will never count, because it contains NaN or infinity or its norm is too large.
    Rejected,
}

/// The reason why a pull cannot be answered yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(tag = "for", rename_all = "lowercase")]
pub enum WaitReason {
    /// The planned servers and workers have not all joined.
    Start,
    /// Training cannot continue, because the pushes of these workers are missing.
    Pushes { step: Step, missing: Vec<WorkerId> },
    /// The step is complete on this shard, but the coordinator has not closed it yet.
    Close { step: Step },
    /// None of the worker's clients is in the cohort of the open round.
    Cohort { step: Step },
    /// The slowest worker is too far behind.
    Slowest { worker: WorkerId, clock: Step, needed: Step },
    /// The final parameters are not available yet, because these workers are still training.
    Result { training: Vec<WorkerId> },
    /// A collective call with this tag lacks the contributions of these workers.
    Call { tag: String, missing: Vec<WorkerId> },
}

impl WaitReason {
    /// The workers that are blocking the request.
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

/// A command from the coordinator to a shard.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Sets the current members, in rank order, and the workers that have left. Pushes from earlier
    /// incarnations are rejected.
    Membership { membership: MembershipVersion, members: Vec<Member>, departed: Vec<Member> },
    /// Sets `next` as the point at which a rejoined worker resumes, or that a departed worker had reached. If
    /// `void_missing` is set, the shard records all missing pushes before `next` as void, and advances the
    /// worker's clock to `next.step` if the clock is behind.
    Settle { worker: WorkerId, incarnation: Incarnation, next: ResumePoint, void_missing: bool },
    /// A worker will send no further pushes, in this or any later incarnation, so other workers must not wait
    /// for it.
    Done { worker: WorkerId },
    /// All planned processes have joined, so step 0 may begin.
    Start,
    /// Training must not continue without these workers, so pulls wait until the list is empty.
    Await { workers: Vec<WorkerId> },
    /// A federated round is open for these clients. Sent again when they are assigned to other workers.
    Open { step: Step, tasks: Vec<ClientTask> },
    /// Adds these held pushes to the round's running sum, which frees their memory. They count even if their
    /// workers restart. The sum continues with a client of `next_worker`, for which the other workers wait if
    /// they are too far ahead.
    Fold { step: Step, pushes: Vec<CohortEntry>, next_worker: Option<WorkerId> },
    /// Closes the step with these pushes, which are the same on every shard. An empty cohort abandons the
    /// step and leaves the parameters unchanged. Other held pushes become late, except in softsync and
    /// fedbuff, where they remain held for a later step. The command is ignored unless the step is open.
    Close { step: Step, cohort: Vec<CohortEntry> },
    /// The shard passes these held pushes to the aggregator, and continues to hold them.
    ExportRound { cohort: Vec<CohortEntry> },
    /// Like `Close`, but the step uses this part of the aggregator's pseudo-gradient.
    CloseWith { step: Step, cohort: Vec<CohortEntry>, gradient: Vec<f32> },
    /// A held push is settled as [`Outcome::Rejected`].
    Reject { entry: CohortEntry },
    /// In a study: the shard passes its parameters to the program that hosts it.
    Export,
    /// In a combiner: this round is next, and starts from these slices. `state` is the script's whole state.
    Install { step: Step, slices: Vec<Vec<f32>>, state: Vec<u8> },
    /// Ends training. No further round is opened, and requests for the final parameters are answered.
    Conclude,
    /// All workers have left, so the current parameters are final.
    Finalize,
    /// Confirms how many of the shard's push records are in the run's event log.
    Logged { records: u64 },
    /// Pauses the shard for a checkpoint. No further push is applied until the shard knows which pushes the
    /// checkpoint includes.
    Pause { checkpoint: u64 },
    /// Specifies that the checkpoint includes each worker's pushes below its sequence number in `before`. The
    /// shard takes the checkpoint once it has settled those pushes. For an unlisted worker, the checkpoint
    /// includes the pushes that have been settled.
    Cut { checkpoint: u64, before: Vec<(WorkerId, Sequence)> },
    /// Cancels the checkpoint, and the shard resumes.
    CancelCheckpoint { checkpoint: u64 },
    /// Like [`ShardCommand::Done`], for a worker that is waiting at a barrier. Checkpoints no longer need its
    /// residuals.
    Finished { worker: WorkerId },
    /// Undoes [`ShardCommand::Finished`] for a site that returns to its study.
    Returned { worker: WorkerId },
    /// A worker makes no further call in a group that needs all its members.
    LeftGroups { worker: WorkerId },
    /// To shard 0 of an averaging run: a rank of a process group has taken a step.
    CountWork { worker: WorkerId, steps: Step, work: super::CallWork },
    /// The run enters this stage, in which no worker is done yet.
    EnterStage { stage: Stage },
    /// A worker's upload replaces the parameters, and the script's state if it has one.
    Assign { worker: WorkerId, upload: u64, publication: PublicationId, counts: WorkCounts },
    /// Asks for [`Report::Flushed`].
    Flush { number: u64 },
    /// Requests a checkpoint from shard 0 of an averaging run, which responds with [`Report::RestartPoint`].
    RequestCheckpoint,
    /// In an averaging run: training has continued past the restart point, so no further checkpoint will hold it.
    DropRestartPoint,
    /// Asks shard 0 of an averaging run to signal the workers to stop training.
    RequestStop,
}

/// A worker in the run's membership, with its incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Member {
    pub worker: WorkerId,
    /// The number that distinguishes this start of the worker from its other restarts.
    pub incarnation: Incarnation,
}

/// A client that takes part in a round, and the worker that it is assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct ClientTask {
    pub client: ClientId,
    pub worker: WorkerId,
}

/// Identifies a held push. Every reduction follows the ordering of this type, which sorts by client
/// regardless of which worker computed the push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CohortEntry {
    pub client: ClientId,
    pub worker: WorkerId,
    /// The sequence number of the push among those of its worker.
    pub sequence: Sequence,
}

/// The point at which a worker resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct ResumePoint {
    /// The sequence number of the worker's next push.
    pub sequence: Sequence,
    /// The step of the worker's next push.
    pub step: Step,
}

/// A report from a shard to the coordinator.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum Report {
    /// The shard has admitted this incarnation. `next` is the next push that the shard expects from the
    /// worker, and `slowest` is the lowest clock among the other members.
    Admitted { worker: WorkerId, incarnation: Incarnation, next: ResumePoint, slowest: Option<Step> },
    /// The shard has settled the pushes of a rejoined or departed worker. `void` is the number that became
    /// void as a result.
    Settled { worker: WorkerId, incarnation: Incarnation, void: u64 },
    /// The shard has fully received a push for the open step. In federated modes, `squared_norm` is this
    /// shard's part of the push's squared norm, excluding running statistics. The norm is finite only if
    /// every element is.
    Arrived { entry: CohortEntry, incarnation: Incarnation, step: Step, squared_norm: f64 },
    /// The records of pushes since the last such report, in order.
    Records(Vec<SettledPushRecord>),
    /// The state of the shard, sent about once a second.
    Shard(ShardReport),
    /// The shard reached an evaluation point at `at_us`. `meter` holds its server's byte counts at that time.
    EvaluationPoint { point: u64, at_us: u64, meter: ServerMeter },
    /// The shard has stopped applying pushes. `next` lists each worker's first push that this shard has not
    /// settled.
    Paused { checkpoint: u64, next: Vec<(WorkerId, Sequence)> },
    /// The shard has taken the checkpoint and resumed.
    CheckpointTaken { checkpoint: u64 },
    /// The result of saving the shard's part of the checkpoint: a JSON description of the part, or an error
    /// message.
    CheckpointSaved { checkpoint: u64, part: Result<String, String> },
    /// The shard has executed every command before this [`ShardCommand::Flush`], and has sent all reports up
    /// to that point.
    Flushed { number: u64 },
    /// Shard 0 of an averaging run has a new publication with state, or a checkpoint was requested and the
    /// last publication is still current. If `is_requested` is set, the publication should become a
    /// checkpoint.
    RestartPoint { is_requested: bool },
    /// The shard's standby is now fully in sync.
    Replicated,
    /// Copying the shard to its standby failed, and will be retried.
    ReplicationFailed { reason: String },
    /// A standby that was in sync has been lost, or its state has diverged. `reason` specifies which.
    StandbyLost { reason: String },
    /// The final parameters. The payload holds every slice of the shard in order, as in [`Body::Upload`].
    Final { version: Version, examples: Examples, partial: u64, payload_bytes: u64 },
}

/// A shard's periodic status report.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct ShardReport {
    /// The latest version of the shard's parameters.
    pub version: Version,
    /// The first step that has not been applied.
    pub open_step: Step,
    /// The number of requests queued for the shard's thread.
    pub queue_length: u32,
    /// Pushes held for a step.
    pub held: u32,
    /// The memory used by parameters, optimizer state, embedding tables, held pushes and dense snapshots, in
    /// bytes.
    pub bytes: u64,
    /// The size of the shard's part of each embedding table.
    pub tables: Vec<TableStatus>,
    /// The number of pulls that cannot be answered yet.
    pub parked: u32,
    /// The first several parked pulls, each with its worker, its step and the reason for the wait.
    pub blocked: Vec<(WorkerId, Step, WaitReason)>,
}

/// The outcome of one push on one shard.
///
/// If the push is void because the shard never received it, `client` is the worker's id, and the counts and
/// the loss are 0.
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
    /// The sequence number of the push among those of its worker.
    pub sequence: Sequence,
    pub step: Step,
    /// The version that the gradient was computed on.
    pub base: Version,
    /// The client whose data the gradient was computed on.
    pub client: ClientId,
    /// The weight of the push: the batch size, or the number of the client's examples.
    pub examples: u32,
    /// The number of examples processed for the push.
    pub work: u64,
    /// The total number of examples applied on the shard, including this push.
    pub examples_applied: Examples,
    pub loss: f32,
    /// Whether the push was applied, late, void or rejected.
    pub outcome: Outcome,
}

/// The coordinator's reply to a joining process.
///
/// The receiver parses the plan, serializes it again and compares the hash with `plan_hash`. A mismatch means
/// that the programs are different builds, and the receiver gives up. A process that rejoins in a different
/// lineage discards all of its previous state.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Welcome {
    /// The plan's text.
    pub plan: String,
    /// [`crate::plan::Plan::hash`], as the coordinator computes it.
    pub plan_hash: u64,
    /// The addresses of all servers, in order. The address of an absent server is empty.
    pub servers: Vec<String>,
    /// The replica placement: the servers of each shard.
    pub placement: Vec<Replicas>,
    /// The point at which the worker resumes. For other roles, this is the start of the run.
    pub next: ResumePoint,
    /// The clients that are assigned to the worker; empty for other roles.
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

/// The state that shards start from when a run starts, or resumes in a new lineage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum InitialState {
    /// The initial parameters.
    #[default]
    Fresh,
    /// The checkpoint with this number.
    Checkpoint(u64),
    /// The copies of the shards that servers still hold. `logged` specifies, for each shard, how many of its
    /// push records are in the run's event log.
    Copies { logged: Vec<u64> },
}

/// A worker's report of the work that it did and how it spent its time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct WorkerReport {
    /// Whether the worker was notified that training has reached its goal.
    pub finished: bool,
    /// The number of steps computed. A step is one batch, or one client's local training.
    pub steps: u64,
    /// Examples whose gradients were computed.
    pub work: u64,
    /// The part of `active_us` spent computing, in microseconds.
    pub compute_us: u64,
    /// The part of `active_us` spent encoding or copying pushes while not computing, in microseconds.
    pub encode_us: u64,
    /// The part of `active_us` spent waiting for shards, in microseconds. This includes the network, the
    /// shards' processing and waiting for other workers.
    pub exchange_us: u64,
    /// The part of `exchange_us` during which the last shard to reply held the request, to update parameters
    /// or to wait for other workers, in microseconds.
    pub held_us: u64,
    /// The part of `active_us` spent waiting for other workers in a script's process groups or at the ends of its
    /// epochs, in microseconds. It is not a part of `exchange_us`.
    pub peers_us: u64,
    /// Microseconds from receiving the first parameters to receiving the last acknowledgment.
    pub active_us: u64,
}

/// Counts the bytes that a server has exchanged with workers and observers, and the busy time of its shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ServerMeter {
    /// Identifies the process that has counted, because one that replaces it starts from zero.
    #[serde(skip)]
    pub process: u64,
    /// Gradient bytes received, after compression.
    pub payload_up: u64,
    /// Parameter bytes sent, after compression.
    pub payload_down: u64,
    /// UDP payload bytes received.
    pub wire_up: u64,
    /// UDP payload bytes sent.
    pub wire_down: u64,
    /// Microseconds that the server's shards spent reading pushes, updating parameters and replying.
    #[serde(skip)]
    pub shards_us: u64,
    /// The part of `wire_up` that scripts have uploaded for evaluations, checkpoints and the final model.
    #[serde(skip)]
    pub published: u64,
    /// The part of `wire_up` and `wire_down` that went through shared memory instead of UDP.
    #[serde(skip)]
    pub shared_memory: u64,
    /// The payload bytes of the sums that the server has sent for its node, and of their results.
    #[serde(skip)]
    pub node_sums: u64,
}

impl ServerMeter {
    /// The UDP payload bytes received, excluding `published`.
    pub fn training_wire_up(&self) -> u64 {
        self.wire_up.saturating_sub(self.published)
    }
}

/// Why a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum StopReason {
    /// The run has reached its goal, and the result has been written.
    Completed,
    /// The run could not continue. `reason` is human-readable, and programs should inspect `kind`.
    Failed { reason: String, kind: Option<FailureKind> },
}

impl StopReason {
    /// A failure of no particular kind.
    pub fn failed(reason: impl Into<String>) -> Self {
        Self::Failed { reason: reason.into(), kind: None }
    }
}
