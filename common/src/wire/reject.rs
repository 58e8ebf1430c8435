//! Lists the reasons for which a request is refused, and what the sender does then.
//!
//! The client joins again after `LeaseExpired` and `Stalled`. After `WrongLineage`, `NotAdmitted` and
//! `StaleIncarnation` it waits 2 s for the coordinator to say why, and joins again if no other reason comes.
//! Any other refusal ends its work. A refused request has had no effect, with one exception: a push counts
//! even if the *pull* that came with it is refused.

#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ServerId, ShardId, Step, WorkerId,
};

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, thiserror::Error)]
pub enum Reject {
    /// Another run is served here. Join that one, or give up.
    #[error("the request belongs to run {found}, but this is run {expected}")]
    WrongRun { expected: RunId, found: RunId },
    /// The request belongs to another history of the run. Join again.
    #[error("the request belongs to lineage {found}, but the run is in lineage {expected}")]
    WrongLineage { expected: Lineage, found: Lineage },
    /// The header names another worker than the certificate, which is a fault of the program. The stream
    /// ends.
    #[error("the request claims to be from {claimed}, but the certificate is for {certified}")]
    WrongIdentity { certified: String, claimed: String },
    /// This role may not send this message here, which is a fault of the program.
    #[error("{role} is not allowed to send this message")]
    NotAllowed { role: String },
    /// The plan has no such worker: the identity is one too many. Give up.
    #[error("{worker} is not in the plan")]
    UnknownWorker { worker: WorkerId },
    /// The plan has no such server: the identity is one too many. Give up.
    #[error("server {server} is not in the plan, which has {servers} servers")]
    UnknownServer { server: u32, servers: u32 },
    /// The shard is on another server. Compare the plans.
    #[error("{shard} is not on this server")]
    UnknownShard { shard: ShardId },
    /// The worker is no member, or its incarnation was never issued. Join.
    #[error("{worker} has not been admitted in membership version {membership}")]
    NotAdmitted { worker: WorkerId, membership: MembershipVersion },
    /// The worker was silent for its lease. Join again.
    #[error("{worker} was evicted after {silent_s} s without a heartbeat")]
    LeaseExpired { worker: WorkerId, silent_s: u64 },
    /// Others waited for the worker, and it made no step. Join again.
    #[error("{worker} was evicted after blocking other workers for {stalled_s} s without completing a step")]
    Stalled { worker: WorkerId, stalled_s: u64 },
    /// A later incarnation of the worker has joined. Give up.
    #[error("incarnation {found} of {worker} has been replaced by incarnation {current}")]
    StaleIncarnation { worker: WorkerId, found: Incarnation, current: Incarnation },
    /// A push is missing before this one. Send that one first.
    #[error("push {found} is out of order: expected push {expected}")]
    SequenceGap { expected: Sequence, found: Sequence },
    /// The push is older than the outcomes that are remembered. It was settled long ago, so nothing is to be
    /// done.
    #[error("the outcome of push {found} has expired: the oldest stored outcome is for push {oldest}")]
    OutcomeExpired { found: Sequence, oldest: Sequence },
    /// In sync and fedavg the push is for a later step than the open one. Otherwise it is not for the
    /// worker's next step. Pull, and push for the step of the answer.
    #[error("the push is for step {found}, but step {open} is open")]
    StepNotOpen { open: Step, found: Step },
    /// The push was computed on a version that this shard has not made. Pull again.
    #[error("the push was computed on version {found}, but the latest version is {latest}")]
    UnknownVersion { latest: u64, found: u64 },
    /// In fedasync, the push was computed on another version than this shard sent the worker last. Pull
    /// again.
    #[error("the push was computed on version {found}, but this worker last pulled version {last_pulled}")]
    WrongBaseVersion { last_pulled: u64, found: u64 },
    /// The shard does not own this slice. Compare the plans.
    #[error("slice {slice} is not on {shard}")]
    UnknownSlice { shard: ShardId, slice: u32 },
    /// The slice has another length here. Compare the plans.
    #[error("slice {slice} has {expected} elements, but the request has {found}")]
    WrongLength { slice: u32, expected: u64, found: u64 },
    /// The push lacks slices of the shard, or has some twice. Compare the plans.
    #[error(
        "the push has {found} slices, but must have each of the {expected} slices of {shard} exactly once"
    )]
    Incomplete { shard: ShardId, expected: u64, found: u64 },
    /// In fedavg, this client is not asked of this worker in the open round. Train those of
    /// `Values::clients`.
    #[error("{client} of {worker} is not in the cohort of round {step}")]
    NotInCohort { client: ClientId, worker: WorkerId, step: Step },
    /// The push names a client in a mode in which workers push for themselves. Name the worker's own number.
    #[error("the push is for {client}, but in this mode {worker} can only push for itself")]
    WrongClient { client: ClientId, worker: WorkerId },
    /// The payload is longer or shorter than its slices. Compare the plans.
    #[error("the payload has {found} bytes, expected {expected}")]
    WrongPayload { expected: u64, found: u64 },
    /// The same, for codecs that leave the length open. Compare the plans.
    #[error("the payload has {found} bytes, expected {min} to {max}")]
    PayloadRange { min: u64, max: u64, found: u64 },
    /// The plan has another codec. Compare the plans. After a pull the stream ends.
    #[error("the message uses codec {found}, but this run uses {expected}")]
    WrongCodec { expected: String, found: String },
    /// The codec writes no such payload, which is a fault of the program.
    #[error("the payload cannot be decoded: {reason}")]
    Undecodable { reason: String },
    /// A push counts at least one example.
    #[error("the push has no examples")]
    NoExamples,
    /// A push counts at most 2^24 examples, since larger numbers are not exact in f32.
    #[error("the push has {found} examples, over the limit of {limit}")]
    TooManyExamples { found: u32, limit: u32 },
    /// The push reports too many computed examples.
    #[error("the push reports {found} computed examples, over the limit of {limit}")]
    WrongWork { found: u64, limit: u64 },
    /// The push came before all planned processes had joined. Pull first.
    #[error("step 0 cannot start until all processes have joined")]
    NotStarted,
    /// A second push for the open step came under another number. Wait for the outcome of the first.
    #[error("{worker} has already pushed for step {step}")]
    AlreadyPushed { worker: WorkerId, step: Step },
    /// A push came while one that many numbers before it is still held. Pull between pushes: values come when
    /// there is room.
    #[error("{worker} cannot push again until the oldest of its last {limit} pushes is settled")]
    TooManyHeld { worker: WorkerId, limit: u64 },
    /// Try again later.
    #[error("the limit of {limit} connected observers is reached")]
    TooManyObservers { limit: u32 },
    /// The server cannot be left without shards now, or never.
    #[error("{server} cannot be drained: {reason}")]
    CannotDrain { server: ServerId, reason: String },
    /// The header cannot be read. The program has a fault or is of another version. The stream ends.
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
    /// A call breaks a limit, or is not possible at this point of the run.
    #[error("{reason}")]
    InvalidCall { reason: String },
    /// Ids or row gradients do not fit the shard's embedding tables.
    #[error("{reason}")]
    InvalidRows { reason: String },
    /// The organizer has removed the site from the study. Give up.
    #[error("this site has been revoked")]
    Revoked,
    /// The run takes nothing more. Leave.
    #[error("the run has ended")]
    Ended,
}

fn names(workers: &[WorkerId]) -> String {
    Vec::from_iter(workers.iter().map(ToString::to_string)).join(", ")
}
