//! Lists everything that can happen to a shard, and everything it can ask for.

use windlass_common::blob::Blob;
use windlass_common::embedding::Tables;
use windlass_common::ids::{
    ClientId, Examples, Incarnation, Lineage, MembershipVersion, RunId, Sequence, Step, TableId, Version,
    WorkerId,
};
use windlass_common::wire::{
    CallId, Chunk, ChunkResult, Envelope, Fetch, NodeSum, Outcome, PublicationId, Pull, Push, Reject, Report,
    ResumePoint, RowRequest, SettledPushRecord, ShardCommand, WaitReason, WorkCounts,
};

use crate::SessionId;
use crate::residuals::Residual;
use crate::shard::{ScriptState, ShardImage, Upload};
use crate::store::{SharedSlice, Snapshot};

/// What can happen to a shard. `B` holds the gradient of a push.
#[derive(Debug)]
pub enum Event<B> {
    /// A worker asks for something.
    Request(Request<B>),
    /// A worker sends a residual for a checkpoint.
    Residuals(ResidualsMessage),
    /// A worker takes part in a collective call, publishes, fetches or looks up rows.
    Script(ScriptRequest),
    /// An observer asks for the values at an evaluation point.
    PullSnapshot {
        /// Where the answer goes.
        session: SessionId,
        /// The number of the evaluation point.
        point: u64,
    },
    /// An observer asks for rows as they were at an evaluation point.
    LookupSnapshot {
        /// Where the answer goes.
        session: SessionId,
        /// The number of the evaluation point.
        point: u64,
        /// The ids.
        request: RowRequest,
    },
    /// A stream has ended, and no answer can be sent there any more.
    SessionClosed {
        /// The stream.
        session: SessionId,
    },
    /// The coordinator gives an order.
    Order(ShardCommand),
    /// Time has passed; sent about once a second.
    Tick,
}

/// A worker's request.
#[derive(Debug)]
pub struct Request<B> {
    /// Where the answer goes.
    pub session: SessionId,
    /// The run that the worker takes part in.
    pub run: RunId,
    /// The lineage that the worker knows.
    pub lineage: Lineage,
    /// The worker, as its certificate says.
    pub worker: WorkerId,
    /// The membership version under which the client was assigned.
    pub membership: MembershipVersion,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// A push and its gradient: the shard's slices end to end.
    pub push: Option<(Push, B)>,
    /// The values it asks for.
    pub pull: Option<Pull>,
}

/// A worker's request that involves no push or pull.
#[derive(Clone, Debug)]
pub struct ScriptRequest {
    /// Where the answer goes.
    pub session: SessionId,
    /// The worker, as its certificate says, with its run, lineage and incarnation.
    pub from: Envelope,
    /// What it asks for.
    pub kind: ScriptRequestKind,
}

/// What a [`ScriptRequest`] asks for.
#[derive(Clone, Debug)]
pub enum ScriptRequestKind {
    /// A chunk of a collective call, with its payload.
    Chunk(Box<Chunk>, Blob),
    /// The sum of a node's chunks, which its server sends in the name of the first worker.
    NodeSum(NodeSum, Blob),
    /// The shard's part of a publication.
    Upload(Upload),
    /// The current parameters and the script's state.
    Fetch(Fetch),
    /// The rows that the worker computes this step on.
    Lookup(Step, RowRequest),
    /// The shard's whole part of an embedding table.
    FetchTable(TableId),
}

/// A part of a worker's residuals for a checkpoint.
#[derive(Clone, Debug)]
pub struct ResidualsMessage {
    /// The stream on which the worker was asked.
    pub session: SessionId,
    /// The run that the worker takes part in.
    pub run: RunId,
    /// The lineage that the worker knows.
    pub lineage: Lineage,
    /// The worker, as its certificate says.
    pub worker: WorkerId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The checkpoint.
    pub checkpoint: u64,
    /// The part.
    pub part: ResidualsPart,
}

/// A part of a worker's residuals.
#[derive(Clone, Debug)]
pub enum ResidualsPart {
    /// The residual of a client.
    Residual {
        /// The client.
        client: ClientId,
        /// The residual, with a value for each of the shard's.
        residual: Residual,
    },
    /// Another piece of a residual has arrived.
    InProgress,
    /// All residuals have been sent.
    Complete,
    /// The worker no longer has the residuals as they were then.
    Overwritten,
}

/// What a shard asks for.
#[derive(Debug)]
pub enum Effect {
    /// Pass this to the program that hosts the study.
    Export {
        /// What it is.
        kind: super::ExportKind,
        /// The shard's slices, end to end.
        pieces: Vec<SharedSlice>,
    },
    /// Send an answer to a worker or an observer.
    Reply {
        /// The stream that it goes to.
        session: SessionId,
        /// The answer.
        reply: Reply,
    },
    /// Send a report to the coordinator.
    Report(Report),
    /// Send the standby what [`next_log_entry`](super::Shard::next_log_entry) gives, before anything that comes after
    /// this is shown.
    Replicate,
    /// Write a record to the log of the run.
    Record(SettledPushRecord),
    /// Write the shard's part of a checkpoint, and tell the coordinator whether it is written.
    SaveImage {
        /// The number of the checkpoint.
        checkpoint: u64,
        /// The shard's part.
        image: Box<ShardImage>,
    },
    /// Deliver the result to the coordinator: the values after all workers have left.
    FinalResult {
        /// The values.
        snapshot: Snapshot,
        /// The embedding tables.
        tables: Tables,
        /// Pushes that count on other shards and not on this one.
        partial: u64,
    },
}

/// An answer to a worker or an observer.
#[derive(Debug)]
pub enum Reply {
    /// A receipt: the push is held.
    Held {
        /// The push.
        sequence: Sequence,
        /// The step it is held for.
        step: Step,
    },
    /// An acknowledgement: the push is settled.
    Settled {
        /// The push.
        sequence: Sequence,
        /// The outcome of the push.
        outcome: Outcome,
    },
    /// Values: the slices asked for that have changed in `snapshot` since `have`.
    Parameters {
        /// The step they are for.
        step: Step,
        /// The values.
        snapshot: Snapshot,
        /// The version that the asker has.
        have: Option<Version>,
        /// The slices asked for; empty for all.
        slices: Vec<u32>,
        /// In a federated round, the clients that the worker is to train.
        clients: Vec<ClientId>,
        /// Whether the asker still has that version in the memory that the payload goes into.
        in_place: bool,
    },
    /// Asks for residuals: a checkpoint has been cut, and holds the worker's pushes before `next` and none of
    /// a round from its step on.
    CollectResiduals {
        /// The checkpoint.
        checkpoint: u64,
        /// The first push that is not in the checkpoint.
        next: ResumePoint,
        /// Whether residuals that the worker has sent before are wanted again.
        all: bool,
    },
    /// The residuals of these clients, for an incarnation that may not know them.
    RestoreResidual {
        /// The residuals by client.
        residuals: Vec<(ClientId, Residual)>,
    },
    /// The training has reached its goal.
    Finished {
        /// The examples applied.
        examples: Examples,
    },
    /// The pull is parked.
    Waiting {
        /// The step it asked for.
        step: Step,
        /// What it waits for.
        wait: WaitReason,
    },
    /// The request is refused and has had no effect.
    Rejected {
        /// The number of the push, if there was one.
        sequence: Option<Sequence>,
        /// Why it is refused.
        reason: Reject,
    },
    /// The result of a chunk of a collective call.
    ChunkResult {
        /// Its description.
        result: Box<ChunkResult>,
        /// The pieces of its payload.
        payload: Vec<Blob>,
    },
    /// A collective call has failed.
    CallFailed {
        /// The call.
        call: CallId,
        /// Why it has failed.
        reason: Reject,
    },
    /// A call or a fetch is still waiting.
    KeepAlive,
    /// The shard has an upload.
    Uploaded {
        /// The work that it has counted, in an averaging run.
        counts: WorkCounts,
    },
    /// The answer to a fetch.
    Fetched {
        /// The last publication.
        publication: PublicationId,
        /// The shard's parameters.
        slices: Vec<SharedSlice>,
        /// Its part of the script's state.
        state: ScriptState,
    },
    /// The rows that were looked up, end to end.
    Rows(Vec<f32>),
    /// A snapshot of the table that was asked for.
    Table(Tables),
    /// The evaluation point has not been reached.
    SnapshotPending {
        /// Its number.
        point: u64,
        /// The position of the shard, in examples or rounds.
        position: u64,
    },
    /// The snapshot is gone, or will never exist.
    NoSnapshot {
        /// The next one there is.
        next: Option<u64>,
    },
}
