//! Lists everything that can happen to a worker, and everything it can ask for.

use windlass_common::ids::{ClientId, Lineage, Sequence, Step, Version};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Outcome, Reject, ResumePoint};

/// What can happen to a worker.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The coordinator has admitted it, for the first time or again.
    Admitted {
        /// The lineage of the run. If it has changed, the run has gone back to a checkpoint, or goes on with
        /// the copies of its shards. What the worker had belongs to the lineage before.
        lineage: Lineage,
        /// The push and the step that it goes on with.
        next: ResumePoint,
        /// Whether this lineage began with copies, so that nothing has gone back. Then the residuals are
        /// still valid.
        from_replicas: bool,
    },
    /// Values are wanted for the next step, which is computed on them.
    Pull,
    /// This worker has done its part, and the values are wanted when all have. If it was told that the training is
    /// over, and the run goes back before that, it is told the step to go on with instead.
    PullFinal,
    /// A gradient is ready. It was computed on the values at hand or, with two in flight, while the push
    /// before it was on its way. From now on another one may be computed on the newest values.
    Push {
        /// What it was computed from.
        work: Work,
        /// Whether the values for the next step are wanted as well.
        pull: bool,
    },
    /// A shard has answered.
    Reply {
        /// The number of the shard.
        shard: usize,
        /// Its answer.
        reply: Reply,
    },
}

/// What a shard can answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A receipt: the push has arrived. The gradient must be kept.
    Held {
        /// The push.
        sequence: Sequence,
    },
    /// An acknowledgement: what became of the push.
    Settled {
        /// The push.
        sequence: Sequence,
        /// What became of it.
        outcome: Outcome,
    },
    /// All values have come.
    Parameters {
        /// The step that they are for.
        step: Step,
        /// Their version on that shard.
        version: Version,
        /// The clients that the shard still wants to be trained on them.
        clients: Vec<ClientId>,
    },
    /// A checkpoint has been cut, and the shard wants the residuals as of then. It asks before it says
    /// anything later.
    CollectResiduals {
        /// The checkpoint.
        checkpoint: u64,
        /// The first push that is not in it. Pushes of a round are not in it from the step on that is named
        /// here.
        next: ResumePoint,
        /// Whether residuals that were given before are wanted again.
        all: bool,
    },
    /// The training has all its examples.
    Finished,
    /// The request had no effect.
    Rejected(Reject),
}

/// What a worker asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send this to a shard.
    Send {
        /// The number of the shard.
        shard: usize,
        /// The push, if this shard's part of the gradient is to be sent.
        push: Option<Push>,
        /// The pull, if values are wanted.
        pull: Option<Pull>,
    },
    /// The values of every shard are at hand, and the next push can be made.
    Ready {
        /// The step of that push.
        step: Step,
    },
    /// Tell the encoder what has become of the push.
    Feedback(ResidualFeedback),
    /// Give a shard its part of the residuals, for a checkpoint.
    SendResiduals {
        /// The number of the shard.
        shard: usize,
        /// The checkpoint.
        checkpoint: u64,
        /// The moment that the residuals are of.
        as_of: ResidualVersion,
        /// Whether residuals that the shard has been given before, and that have not changed since, are
        /// wanted too.
        all: bool,
    },
    /// Every shard has taken the push: the gradient may be freed. Without a pull, the request is done.
    PushCompleted(PushResult),
    /// The training has all its examples.
    Finished,
    /// The worker cannot go on.
    Failed(Reject),
}

/// The moment whose residuals a worker gives for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResidualVersion {
    /// The present.
    Current,
    /// The moment before all pushes of a round from this step on.
    Before(Step),
    /// A moment before later pushes. The worker no longer has the residuals of then.
    Unavailable,
}

/// What a push does to the residual of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResidualFeedback {
    /// The push is late or void on this shard: the residual gets all that was sent to it.
    Unused {
        /// The number of the shard.
        shard: usize,
    },
    /// The push is settled everywhere, or values have come that it is in. Where a receipt is enough, it is
    /// held everywhere. What it left out goes into the client's next push.
    Committed,
    /// The push is as if it had never been made, and the client's next one is computed anew. A new
    /// incarnation began while the push was on its way, or the run went on where it was.
    Undone,
    /// All residuals belong to a lineage that has ended. The run has gone back to a checkpoint or, with
    /// standbys, to before pushes that had been taken. Shards then restore the residuals of the checkpoint.
    Reset,
}

/// What a gradient was computed from.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Work {
    /// The client whose data it was computed on. A worker that trains on the union of its clients' data gives
    /// its own number.
    pub client: ClientId,
    /// What it counts in a mean: the size of the batch, or the number of the client's examples.
    pub examples: u32,
    /// Examples whose gradients were computed, counted with repetition.
    pub work: u64,
    /// Mean loss over those.
    pub loss: f32,
}

/// What has become of a push when its request is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushResult {
    /// At least one shard has applied it.
    Applied,
    /// Every shard holds it until its step is closed. If a new incarnation begins before that, it is computed
    /// again.
    Held,
    /// It changes nothing: its step was closed without it, or it is void.
    Unused,
}

/// What a push waits for before the next may be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckPolicy {
    /// Every shard's acknowledgement.
    Settled,
    /// Every shard's receipt: a push may be held while its worker goes on to its next step.
    Held,
    /// Every shard's receipt. A worker makes several pushes for the same step, one for each of its clients.
    HeldInRound,
}

impl AckPolicy {
    /// What a push waits for in this run.
    pub fn from_plan(plan: &Plan) -> Self {
        match plan.mode {
            Mode::Fedavg(_) => Self::HeldInRound,
            Mode::Fedbuff { .. } | Mode::Softsync { .. } => Self::Held,
            Mode::Sync { .. } | Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => {
                Self::Settled
            }
        }
    }
}

/// The numbers of a push to one shard.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Push {
    /// The running number of this worker's pushes.
    pub sequence: Sequence,
    /// The step that it is for.
    pub step: Step,
    /// The version of that shard's values that it was computed on.
    pub base: Version,
    /// What it was computed from.
    pub work: Work,
}

/// The numbers of a pull from one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The step that will use the values.
    pub step: Step,
    /// The version at hand. `None` asks for all values.
    pub cached_version: Option<Version>,
}
