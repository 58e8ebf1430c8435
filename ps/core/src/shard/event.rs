//! Defines a shard's inputs (`Event`), the actions that it requests from the shell (`Effect`), and its
//! replies (`Reply`).

use windlass_common::blob::Blob;
use windlass_common::codec::Codec;
use windlass_common::embedding::Tables;
use windlass_common::ids::{
    ClientId, Examples, Incarnation, Lineage, MembershipVersion, RunId, Sequence, Step, TableId, Version,
    WorkerId,
};
use windlass_common::wire::{
    CallId, Chunk, ChunkResult, CohortEntry, Envelope, Fetch, NodeSum, Outcome, PublicationId, Pull, Push,
    Reject, Report, ResumePoint, RowRequest, SettledPushRecord, ShardCommand, WaitReason, WorkCounts,
};

use crate::residuals::Residual;
use crate::shard::{ScriptState, ShardImage, Upload};
use crate::store::{SharedSlice, Snapshot};
use crate::{LentElements, SessionId};

/// An input to a shard. `B` is the buffer type that holds the gradient of a push.
#[derive(Debug)]
pub enum Event<B> {
    /// A worker sends a push, a pull or both.
    Request(Request<B>),
    /// A worker sends a residual for a checkpoint.
    Residuals(ResidualsMessage),
    /// A worker takes part in a collective call, publishes, fetches or looks up rows.
    Script(ScriptRequest),
    /// An observer requests the parameters at an evaluation point.
    PullSnapshot {
        /// The stream on which to reply.
        session: SessionId,
        /// The number of the evaluation point.
        point: u64,
    },
    /// An observer requests embedding rows as they were at an evaluation point.
    LookupSnapshot {
        /// The stream on which to reply.
        session: SessionId,
        /// The number of the evaluation point.
        point: u64,
        /// The table and the row IDs to look up.
        request: RowRequest,
    },
    /// A stream has closed, so replies can no longer be sent on it.
    SessionClosed {
        /// The stream.
        session: SessionId,
    },
    /// The coordinator has sent a command.
    Command(ShardCommand),
    /// Time has passed; sent about once a second.
    Tick,
}

/// A worker's request to push a gradient, pull parameters, or both.
#[derive(Debug)]
pub struct Request<B> {
    /// The stream on which to reply.
    pub session: SessionId,
    /// The run that the worker takes part in.
    pub run: RunId,
    /// The lineage that the worker believes to be current.
    pub lineage: Lineage,
    /// The worker's identity, taken from its certificate.
    pub worker: WorkerId,
    /// The membership version under which the client was assigned.
    pub membership: MembershipVersion,
    /// The worker's incarnation.
    pub incarnation: Incarnation,
    /// The push, if any, and its gradient, with the shard's slices concatenated.
    pub push: Option<(Push, B)>,
    /// The request for parameters, if any.
    pub pull: Option<Pull>,
}

/// A worker's request that involves no push or pull.
#[derive(Clone, Debug)]
pub struct ScriptRequest {
    /// The stream on which to reply.
    pub session: SessionId,
    /// The worker's identity, taken from its certificate, with its run, lineage and incarnation.
    pub from: Envelope,
    /// The requested operation.
    pub kind: ScriptRequestKind,
}

/// The payload of a chunk.
#[derive(Clone, Debug)]
pub enum ChunkPayload {
    /// A copy, whose memory the shard may reuse.
    Copied(Blob),
    /// The original, for a chunk that [suits](LentElements::suit) that.
    Lent(LentElements),
}

/// The operation that a [`ScriptRequest`] requests.
#[derive(Clone, Debug)]
pub enum ScriptRequestKind {
    /// A chunk of a collective call, with its payload.
    Chunk(Box<Chunk>, ChunkPayload),
    /// The sum of a node's chunks, which the node's server sends under the identity of the first worker.
    NodeSum(NodeSum, Blob),
    /// An upload of this shard's part of a publication.
    Upload(Upload),
    /// A request for the current parameters and the script's state.
    Fetch(Fetch),
    /// A request for the embedding rows that the worker needs to compute this step.
    Lookup(Step, RowRequest),
    /// A request for this shard's entire part of an embedding table.
    FetchTable(TableId),
}

/// One message of a worker's response to a checkpoint's request for residuals.
#[derive(Clone, Debug)]
pub struct ResidualsMessage {
    /// The stream on which the residuals were requested.
    pub session: SessionId,
    /// The run that the worker takes part in.
    pub run: RunId,
    /// The lineage that the worker believes to be current.
    pub lineage: Lineage,
    /// The worker's identity, taken from its certificate.
    pub worker: WorkerId,
    /// The worker's incarnation.
    pub incarnation: Incarnation,
    /// The checkpoint number.
    pub checkpoint: u64,
    /// The contents of the message.
    pub part: ResidualsPart,
}

/// The contents of a `ResidualsMessage`: a residual, or the status of the transfer.
#[derive(Clone, Debug)]
pub enum ResidualsPart {
    /// The residual of a client.
    Residual {
        /// The client.
        client: ClientId,
        /// The residual, with one element for each of the shard's parameters.
        residual: Residual,
    },
    /// Another piece of a residual has arrived.
    InProgress,
    /// All residuals have been sent.
    Complete,
    /// The worker has already overwritten the residuals that the checkpoint needs.
    Overwritten,
}

/// An action that a shard asks the shell to perform.
#[derive(Debug)]
pub enum Effect {
    /// Pass a model or a mean update to the program that hosts the study.
    Export {
        /// The kind of data being exported.
        kind: super::ExportKind,
        /// Buffers that, when concatenated, cover the shard's slices in order.
        pieces: Vec<SharedSlice>,
    },
    /// Pass [`Shard::round_part`](super::Shard::round_part) to the aggregator, before the shard handles another event.
    ExportRound {
        /// The pushes to pass.
        cohort: Vec<CohortEntry>,
    },
    /// Send a reply to a worker or an observer.
    Reply {
        /// The stream on which to reply.
        session: SessionId,
        /// The reply.
        reply: Reply,
    },
    /// Send a report to the coordinator.
    Report(Report),
    /// Send the standby the entry that [`next_log_entry`](super::Shard::next_log_entry) returns, before any
    /// later effect becomes visible.
    Replicate,
    /// Write the record of a settled push to the run's log.
    Record(SettledPushRecord),
    /// Write the shard's part of a checkpoint, and report the outcome to the coordinator.
    SaveImage {
        /// The number of the checkpoint.
        checkpoint: u64,
        /// The shard's part.
        image: Box<ShardImage>,
    },
    /// Deliver the final parameters to the coordinator, after all workers have left.
    FinalResult {
        /// The final parameters.
        snapshot: Snapshot,
        /// The embedding tables.
        tables: Tables,
        /// The number of pushes that were applied on other shards but are void on this one.
        partial: u64,
    },
}

/// A shard's reply to a worker or an observer.
#[derive(Debug)]
pub enum Reply {
    /// A receipt for a push that has arrived and is held until its step closes.
    Held {
        /// The sequence number of the push.
        sequence: Sequence,
        /// The step that the push is held for.
        step: Step,
        /// Whether the round's running sum needs clients that were assigned to the worker after its last pull.
        has_new_clients: bool,
    },
    /// An acknowledgment that a push has its final outcome.
    Settled {
        /// The sequence number of the push.
        sequence: Sequence,
        /// The outcome of the push.
        outcome: Outcome,
    },
    /// The parameters for a pull: the requested slices of `snapshot` that have changed since version `have`.
    Parameters {
        /// The step that the parameters are for.
        step: Step,
        /// The shard's parameters.
        snapshot: Snapshot,
        /// The version that the requester has cached.
        have: Option<Version>,
        /// The requested slices. Empty means all slices.
        slices: Vec<u32>,
        /// In a federated round, the clients that the worker must train.
        clients: Vec<ClientId>,
        /// Whether the requester's receive buffer still contains version `have`.
        in_place: bool,
    },
    /// Requests the worker's residuals for a checkpoint. The checkpoint includes the worker's pushes before
    /// `next.sequence`, and no push from round `next.step` or later.
    CollectResiduals {
        /// The checkpoint number.
        checkpoint: u64,
        /// The first push that is not in the checkpoint.
        next: ResumePoint,
        /// Whether the worker must also resend the residuals that it has sent before.
        all: bool,
    },
    /// Restores client residuals to a worker incarnation that may not have them.
    RestoreResidual {
        /// The residuals by client.
        residuals: Vec<(ClientId, Residual)>,
    },
    /// Training has reached its goal.
    Finished {
        /// The number of examples applied.
        examples: Examples,
    },
    /// The pull is parked, because it cannot be answered yet.
    Waiting {
        /// The step that the pull requested.
        step: Step,
        /// The reason for the wait.
        wait: WaitReason,
    },
    /// The request was rejected and had no effect.
    Rejected {
        /// The sequence number of the push, if the request contained one.
        sequence: Option<Sequence>,
        /// The reason for the rejection.
        reason: Reject,
    },
    /// The result of a chunk of a collective call.
    ChunkResult {
        /// The header that describes the result.
        result: Box<ChunkResult>,
        /// The pieces of the result's payload.
        payload: Vec<Blob>,
    },
    /// A collective call has failed.
    CallFailed {
        /// The call.
        call: CallId,
        /// The reason for the failure.
        reason: Reject,
    },
    /// The shard is alive, and a request such as a collective call or a fetch is still pending.
    KeepAlive,
    /// The shard has received an upload.
    Uploaded {
        /// The work that the shard has counted, in an averaging run.
        counts: WorkCounts,
    },
    /// The answer to a fetch.
    Fetched {
        /// The last publication.
        publication: PublicationId,
        /// The shard's parameters. A slice is empty if it matches a constant of the request.
        slices: Vec<SharedSlice>,
        /// The codec in which each slice is to be sent.
        codecs: Vec<Codec>,
        /// The shard's part of the script's state.
        state: ScriptState,
    },
    /// The embedding rows that were looked up, concatenated.
    Rows(Vec<f32>),
    /// A snapshot of the requested embedding table.
    Table(Tables),
    /// The requested evaluation point has not been reached yet.
    SnapshotPending {
        /// The number of the evaluation point.
        point: u64,
        /// The shard's progress so far, in examples or rounds.
        position: u64,
    },
    /// The requested snapshot has been evicted, or will never exist.
    NoSnapshot {
        /// The next evaluation point for which a snapshot is available.
        next: Option<u64>,
    },
}
