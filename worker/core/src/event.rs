//! Defines the inputs and outputs of the worker state machine.
//!
//! The caller passes in an `Event`, such as a shard's `Reply`, and executes each resulting `Effect`. These
//! types carry only metadata, never parameters or gradients. `AckPolicy` determines when a push is complete,
//! and `ResidualFeedback` reports its outcome to the encoder.

use windlass_common::ids::{ClientId, Lineage, Sequence, Step, Version};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Outcome, Reject, ResumePoint};

/// An input to the worker state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The coordinator has admitted the worker after it joined or rejoined.
    Admitted {
        /// The run's lineage. If it has changed, the run has rolled back to a checkpoint or failed over to
        /// shard replicas, and the worker's state belongs to the previous lineage.
        lineage: Lineage,
        /// The push sequence number and step at which the worker resumes.
        next: ResumePoint,
        /// Whether this lineage started from replicas instead of rolling back. If so, the residuals are still
        /// valid.
        from_replicas: bool,
    },
    /// Requests the parameters for computing the next step.
    Pull,
    /// Signals that this worker is done, and requests the final parameters once all workers are. If the
    /// shards had reported the end of training and the run then rolls back to an earlier point, the worker
    /// receives a step to resume from instead.
    PullFinal,
    /// A gradient is ready to push. It was computed on the current parameters or, with two gradients in
    /// flight, during the previous push. The next gradient may now be computed on the latest parameters.
    Push {
        /// The client, example counts and loss of the gradient.
        work: Work,
        /// Whether to also pull the parameters for the next step.
        pull: bool,
    },
    /// A shard has replied.
    Reply {
        /// The index of the shard.
        shard: usize,
        /// The shard's reply.
        reply: Reply,
    },
}

/// A message from a shard to the worker.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A receipt: the push has arrived but is not settled yet. The gradient must be retained.
    Held {
        /// The sequence number of the push.
        sequence: Sequence,
        /// Whether the worker has been given further clients in this round, which it should train in order.
        has_new_clients: bool,
    },
    /// An acknowledgment with the final outcome of a push.
    Settled {
        /// The sequence number of the push.
        sequence: Sequence,
        /// The outcome of the push on this shard.
        outcome: Outcome,
    },
    /// The shard's parameters have been received in full.
    Parameters {
        /// The step that the parameters are for.
        step: Step,
        /// The version of the parameters on that shard.
        version: Version,
        /// The clients that the shard still expects to be trained on these parameters.
        clients: Vec<ClientId>,
    },
    /// Requests the residuals as of a checkpoint's cut. The shard sends this before any reply that follows
    /// the cut.
    CollectResiduals {
        /// The checkpoint number.
        checkpoint: u64,
        /// The first push that the checkpoint excludes. With rounds, it excludes all pushes from this step
        /// onward.
        next: ResumePoint,
        /// Whether to include residuals that the shard has already received.
        all: bool,
    },
    /// Training is complete, because the planned number of examples has been reached.
    Finished,
    /// The shard rejected the request, which had no effect.
    Rejected(Reject),
}

/// An action or notification that the worker state machine returns to its caller.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a push, a pull or both to a shard.
    Send {
        /// The index of the shard.
        shard: usize,
        /// The push, if this shard's part of the gradient is to be sent.
        push: Option<Push>,
        /// The pull, if parameters are requested.
        pull: Option<Pull>,
    },
    /// The parameters of all shards have arrived, so the next push can be made.
    Ready {
        /// The step of the next push.
        step: Step,
    },
    /// Report the outcome of the push to the encoder.
    Feedback(ResidualFeedback),
    /// Send a shard its part of the residuals for a checkpoint.
    SendResiduals {
        /// The index of the shard.
        shard: usize,
        /// The checkpoint number.
        checkpoint: u64,
        /// Which version of the residuals to send.
        as_of: ResidualVersion,
        /// Whether to include residuals that are unchanged since they were last sent to the shard.
        all: bool,
    },
    /// The push is complete on every shard, so the gradient may be freed. Without a pull, this completes the
    /// request.
    PushCompleted(PushResult),
    /// Training is complete, because the planned number of examples has been reached.
    Finished,
    /// A shard rejected a request, and the worker cannot continue.
    Failed(Reject),
}

/// Selects which version of its residuals a worker sends for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResidualVersion {
    /// The current residuals.
    Current,
    /// The residuals from before any push for the given round or a later one.
    Before(Step),
    /// The requested residuals no longer exist, because later pushes have overwritten them.
    Unavailable,
}

/// Specifies how the outcome of a push changes its client's error-feedback residual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResidualFeedback {
    /// The push is late or void on this shard, so everything that was sent to the shard returns to the
    /// residual.
    Unused {
        /// The index of the shard.
        shard: usize,
    },
    /// The push is complete, and its compression error carries over to the client's next push. Either it has
    /// settled on all shards, parameters that include it have arrived, or all shards hold it in a mode where
    /// receipts suffice.
    Committed,
    /// The push is treated as if it had never been made, and the client's next push is recomputed. Either a
    /// new incarnation began while the push was in flight, or the run resumed without rolling back.
    Undone,
    /// All residuals are discarded, because their lineage has ended. The run has rolled back to a checkpoint
    /// or, with standbys, to a point before already completed pushes. The shards then restore the
    /// checkpoint's residuals.
    Reset,
}

/// Describes the training data behind a gradient: its client, example counts and loss.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Work {
    /// The client whose data the gradient was computed on. A worker that trains on the union of its clients'
    /// data uses its own ID.
    pub client: ClientId,
    /// The gradient's weight in a mean: either the batch size or the client's number of examples.
    pub examples: u32,
    /// The number of examples processed, counting repetitions.
    pub work: u64,
    /// The mean loss over the processed examples.
    pub loss: f32,
}

/// The outcome of a completed push, combined over all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushResult {
    /// At least one shard has applied the push.
    Applied,
    /// Every shard holds the push until its step closes. If a new incarnation begins before then, the push is
    /// recomputed.
    Held,
    /// The push has no effect, because its step closed without it or it is void.
    Unused,
}

/// Specifies which replies a worker must receive for a push before it can make the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckPolicy {
    /// Wait until every shard has acknowledged the push with its final outcome.
    #[default]
    Settled,
    /// Wait for every shard's receipt. The shards may still hold the push while the worker continues with its
    /// next step.
    Held,
    /// Wait for every shard's receipt, and stay in the same step. The worker makes one push for each of its
    /// clients in the round.
    HeldInRound,
}

impl AckPolicy {
    /// Returns the policy for the plan's training mode.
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

/// The metadata of a push to one shard.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Push {
    /// The sequence number of the push among this worker's pushes.
    pub sequence: Sequence,
    /// The step that the push is for.
    pub step: Step,
    /// The version of the shard's parameters that the gradient was computed on.
    pub base: Version,
    /// The client, example counts and loss of the gradient.
    pub work: Work,
}

/// A request for one shard's parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The step that will use the parameters.
    pub step: Step,
    /// The version that the worker already has. `None` requests all parameters.
    pub cached_version: Option<Version>,
}
