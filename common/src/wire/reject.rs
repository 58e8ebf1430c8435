//! Defines the reasons for rejecting a request, and how the sender should react to each.
//!
//! The client rejoins after `LeaseExpired` and `Stalled`. After `WrongLineage`, `NotAdmitted` and
//! `StaleIncarnation`, it waits 2 s for the coordinator to report the cause, and rejoins if no other reason
//! arrives. Any other rejection is fatal for the client. A rejected request has no effect, with one
//! exception: a push counts even if the *pull* that accompanies it is rejected.

#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ServerId, ShardId, Step, WorkerId,
};

/// The reason why a request was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, thiserror::Error)]
pub enum Reject {
    /// The server belongs to a different run. Give up.
    #[error("the request belongs to run {found}, but this is run {expected}")]
    WrongRun { expected: RunId, found: RunId },
    /// The request belongs to a different lineage of the run. Rejoin.
    #[error("the request belongs to lineage {found}, but the run is in lineage {expected}")]
    WrongLineage { expected: Lineage, found: Lineage },
    /// The worker in the header does not match the certificate, which is a bug in the sender. The stream is
    /// closed.
    #[error("the request claims to be from {claimed}, but the certificate is for {certified}")]
    WrongIdentity { certified: String, claimed: String },
    /// The sender's role may not send this message here, which is a bug in the sender.
    #[error("{role} is not allowed to send this message")]
    NotAllowed { role: String },
    /// The identity is for a worker beyond those in the plan. Give up.
    #[error("{worker} is not in the plan")]
    UnknownWorker { worker: WorkerId },
    /// The identity is for a server beyond those in the plan. Give up.
    #[error("server {server} is not in the plan, which has {servers} servers")]
    UnknownServer { server: u32, servers: u32 },
    /// Another process with the same identity is connected. It may have died unnoticed, so try again until
    /// its connection would have timed out.
    #[error("{server} is already running at {address}; hint: start each server only once")]
    DuplicateServer { server: ServerId, address: String },
    /// The shard is on another server. Check that the plans match.
    #[error("{shard} is not on this server")]
    UnknownShard { shard: ShardId },
    /// The worker is not a member, or its incarnation was never issued. Join first.
    #[error("{worker} has not been admitted in membership version {membership}")]
    NotAdmitted { worker: WorkerId, membership: MembershipVersion },
    /// The worker sent no heartbeat for a whole lease period. Rejoin.
    #[error("{worker} was evicted after {silent_s} s without a heartbeat")]
    LeaseExpired { worker: WorkerId, silent_s: u64 },
    /// The worker blocked other workers without completing a step. Rejoin.
    #[error("{worker} was evicted after blocking other workers for {stalled_s} s without completing a step")]
    Stalled { worker: WorkerId, stalled_s: u64 },
    /// A later incarnation of the worker has joined. Give up.
    #[error("incarnation {found} of {worker} has been replaced by incarnation {current}")]
    StaleIncarnation { worker: WorkerId, found: Incarnation, current: Incarnation },
    /// An earlier push is missing. Send the missing push first.
    #[error("push {found} is out of order: expected push {expected}")]
    SequenceGap { expected: Sequence, found: Sequence },
    /// The push is older than the oldest stored outcome. It was settled long ago, so no action is needed.
    #[error("the outcome of push {found} has expired: the oldest stored outcome is for push {oldest}")]
    OutcomeExpired { found: Sequence, oldest: Sequence },
    /// The push is for the wrong step: one after the open step in sync and fedavg, or any but the worker's
    /// next step in other modes. Pull, and then push for the step in the reply.
    #[error("the push is for step {found}, but step {open} is open")]
    StepNotOpen { open: Step, found: Step },
    /// The push was computed on a version that this shard has not produced. Pull again.
    #[error("the push was computed on version {found}, but the latest version is {latest}")]
    UnknownVersion { latest: u64, found: u64 },
    /// In fedasync, the push was not computed on the version that this shard most recently sent to the
    /// worker. Pull again.
    #[error("the push was computed on version {found}, but this worker last pulled version {last_pulled}")]
    WrongBaseVersion { last_pulled: u64, found: u64 },
    /// The shard does not own this slice. Check that the plans match.
    #[error("slice {slice} is not on {shard}")]
    UnknownSlice { shard: ShardId, slice: u32 },
    /// The slice has a different length on the shard. Check that the plans match.
    #[error("slice {slice} has {expected} elements, but the request has {found}")]
    WrongLength { slice: u32, expected: u64, found: u64 },
    /// The push omits or duplicates some of the shard's slices. Check that the plans match.
    #[error(
        "the push has {found} slices, but must have each of the {expected} slices of {shard} exactly once"
    )]
    Incomplete { shard: ShardId, expected: u64, found: u64 },
    /// In fedavg, the open round does not assign this client to this worker. Train the clients in
    /// `PullReply::clients`.
    #[error("{client} of {worker} is not in the cohort of round {step}")]
    NotInCohort { client: ClientId, worker: WorkerId, step: Step },
    /// The push specifies a client in a mode in which workers push only for themselves. Use the worker's own
    /// id.
    #[error("the push is for {client}, but in this mode {worker} can only push for itself")]
    WrongClient { client: ClientId, worker: WorkerId },
    /// The payload length does not match the slices. Check that the plans match.
    #[error("the payload has {found} bytes, expected {expected}")]
    WrongPayload { expected: u64, found: u64 },
    /// The payload length is out of range for a variable-length codec. Check that the plans match.
    #[error("the payload has {found} bytes, expected {min} to {max}")]
    PayloadRange { min: u64, max: u64, found: u64 },
    /// The plan specifies a different codec. Check that the plans match. If the request was a pull, the
    /// stream is closed.
    #[error("the message uses codec {found}, but this run uses {expected}")]
    WrongCodec { expected: String, found: String },
    /// The payload is not a valid output of the codec, which is a bug in the sender.
    #[error("the payload cannot be decoded: {reason}")]
    Undecodable { reason: String },
    /// A push must cover at least one example.
    #[error("the push has no examples")]
    NoExamples,
    /// A push may cover at most 2^24 examples, since larger counts are not exact in f32.
    #[error("the push has {found} examples, over the limit of {limit}")]
    TooManyExamples { found: u32, limit: u32 },
    /// The push reports too many computed examples.
    #[error("the push reports {found} computed examples, over the limit of {limit}")]
    WrongWork { found: u64, limit: u64 },
    /// The push arrived before all planned processes had joined. Pull first.
    #[error("step 0 cannot start until all processes have joined")]
    NotStarted,
    /// A second push for the open step arrived with a different sequence number. Wait for the outcome of the
    /// first.
    #[error("{worker} has already pushed for step {step}")]
    AlreadyPushed { worker: WorkerId, step: Step },
    /// A push arrived while the push `limit` sequence numbers before it was still held. Pull between pushes,
    /// since the parameters are sent once there is room for another push.
    #[error("{worker} cannot push again until the oldest of its last {limit} pushes is settled")]
    TooManyHeld { worker: WorkerId, limit: u64 },
    /// The limit on connected observers has been reached. Try again later.
    #[error("the limit of {limit} connected observers is reached")]
    TooManyObservers { limit: u32 },
    /// The shards cannot be moved off this server, either at the moment or at all.
    #[error("{server} cannot be drained: {reason}")]
    CannotDrain { server: ServerId, reason: String },
    /// The header cannot be decoded, because the sender has a bug or a different version. The stream is
    /// closed.
    #[error("malformed message: {reason}")]
    Malformed { reason: String },
    /// Two members of a group have made different calls. Each call is described by a phrase.
    #[error(
        "{first} is {first_call}, but {second} is {second_call}; hint: every worker must make the same \
         collective calls in the same order"
    )]
    CallMismatch { first: WorkerId, first_call: String, second: WorkerId, second_call: String },
    /// A collective call or a barrier waits for a worker that will never reach it.
    #[error("{worker} has left the run or moved on, while other workers wait for it {waiting}")]
    Absent { worker: WorkerId, waiting: String },
    /// A member of the group has rejoined in this stage, so its calls no longer pair up with the others'.
    #[error("{worker} has restarted or reconnected, so it is out of step with the workers that are {tag}")]
    OutOfStep { worker: WorkerId, tag: String },
    /// A collective call has waited for these members for longer than its timeout.
    #[error("timed out after {} s while {tag}: still waiting for {}", *.after_us as f64 / 1e6, names(.missing))]
    TimedOut { missing: Vec<WorkerId>, tag: String, after_us: u64 },
    /// A call exceeds a limit, or is not possible at this point of the run.
    #[error("{reason}")]
    InvalidCall { reason: String },
    /// Ids or row gradients do not fit the shard's embedding tables.
    #[error("{reason}")]
    InvalidRows { reason: String },
    /// The organizer has removed the site from the study. Give up.
    #[error("this site has been revoked")]
    Revoked,
    /// The run accepts no further requests. Leave the run.
    #[error("the run has ended")]
    Ended,
}

fn names(workers: &[WorkerId]) -> String {
    Vec::from_iter(workers.iter().map(ToString::to_string)).join(", ")
}
