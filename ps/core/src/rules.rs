//! Defines each training mode as a pair of rules.
//!
//! `ApplyRule` determines how a push changes the model, and `ReleaseRule` determines when a pull is answered.
//! `mode_rules` maps a plan to its pair, so adding a mode means adding a pair. `RejoinRule` follows from the
//! apply rule, and determines what happens to the unfinished pushes of a worker that leaves or rejoins.
//!
//! The modes include backup workers (Chen et al., 2016), stale synchronous parallel (Ho et al., 2013), delay
//! compensation (Zheng et al., 2017), and the federated modes fedavg (McMahan et al., 2017), fedasync (Xie et
//! al., 2019) and fedbuff (Nguyen et al., 2022).

use windlass_common::codec::Patch;
use windlass_common::ids::Step;
use windlass_common::plan::{
    ClientWeighting, Fedavg, Membership, Mode, Plan, StaleGradientPolicy, StalenessScaling,
};
use windlass_common::wire::{Codec, WaitReason};

use crate::ledger::{Ledger, OUTCOMES_MAX};

/// How a push changes the model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ApplyRule {
    /// The shard holds one push per member, and takes one optimizer step with their weighted mean, reduced in
    /// rank order. Each shard knows the members, and closes the step without the coordinator.
    HoldAll,
    /// Like `HoldAll`, but the coordinator closes the step on all shards, because only the coordinator knows
    /// which workers take part in the step.
    Hold {
        /// The number of slowest pushes that each step drops.
        backup: u32,
    },
    /// Each push is applied immediately, as its own optimizer step.
    Immediate {
        /// How staleness scales the learning rate.
        scaling: StalenessScaling,
        /// The lambda of delay compensation, if enabled. Delay compensation corrects a gradient for the
        /// change in the parameters since the version that it was computed on.
        compensation: Option<f32>,
    },
    /// Each push is immediately mixed into the latest parameters.
    Mix {
        /// How staleness scales the mixing weight of a push.
        scaling: StalenessScaling,
    },
    /// Pushes from the selected clients are held until the coordinator closes the round. Their mean, reduced
    /// in client order, forms one optimizer step.
    Round {
        /// The weight of each push in the mean.
        weights: ClientWeighting,
    },
    /// Pushes are held in a buffer. The coordinator selects the first `size` pushes that have reached every
    /// shard, and these form one optimizer step.
    Buffer {
        /// The number of pushes per step.
        size: u32,
        /// How staleness scales a push.
        scaling: StalenessScaling,
        /// The handling of a push that was computed on outdated parameters.
        stale: StaleGradientPolicy,
    },
}

/// When a pull for a step is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseRule {
    /// A pull is answered once the previous step has been applied.
    StepApplied,
    /// A pull is answered immediately.
    Immediate,
    /// A pull is answered once the slowest worker's clock is at least the requested step minus `bound` (Ho et
    /// al. 2013, section 3).
    SlowestClock {
        /// The number of steps by which a worker may be ahead of the slowest worker.
        bound: u64,
    },
    /// A pull is answered once the round is open and one of the worker's clients is in its cohort.
    InCohort,
}

/// The handling of a worker's unfinished pushes when it leaves or rejoins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejoinRule {
    /// The pushes count. The worker resumes at the first push that some shard lacks, and recomputes it. The
    /// gradient is bitwise identical, because the step determines the batch, and each shard serves the
    /// previous step's parameters again.
    ResendMissing,
    /// The pushes stay applied on the shards that received them, and are void on the others. The worker
    /// resumes after the last push that any shard has.
    SkipMissing,
    /// The pushes are void on every shard, unless they are in a round's running sum. The worker's sequence
    /// numbers continue after the last push that any shard has.
    ///
    /// In fedavg, the worker retrains its clients for the open round. The results are bitwise identical,
    /// because a client's training depends only on the plan, seed, client, round and pulled parameters.
    Redo,
}

/// Returns the rule for the unfinished pushes of a worker that leaves or rejoins a run with this plan.
pub fn rejoin_rule(plan: &Plan) -> RejoinRule {
    match mode_rules(plan).0 {
        ApplyRule::HoldAll => RejoinRule::ResendMissing,
        ApplyRule::Immediate { .. } | ApplyRule::Mix { .. } => RejoinRule::SkipMissing,
        // If a step can close without a push, some shards may have settled that push as late while others
        // never received it. It could then never become complete under its old sequence number.
        ApplyRule::Hold { .. } | ApplyRule::Round { .. } | ApplyRule::Buffer { .. } => RejoinRule::Redo,
    }
}

/// Returns the apply rule and the release rule for the plan's mode.
pub fn mode_rules(plan: &Plan) -> (ApplyRule, ReleaseRule) {
    match &plan.mode {
        Mode::Sync { backup: 0 } if plan.cluster.membership == Membership::Fixed => {
            (ApplyRule::HoldAll, ReleaseRule::StepApplied)
        }
        &Mode::Sync { backup } => (ApplyRule::Hold { backup }, ReleaseRule::StepApplied),
        &Mode::Async { scaling, .. } | &Mode::Ssp { staleness: None, scaling, .. } => {
            (ApplyRule::Immediate { scaling, compensation: plan.mode.compensation() }, ReleaseRule::Immediate)
        }
        &Mode::Ssp { staleness: Some(bound), scaling, .. } => {
            let compensation = plan.mode.compensation();
            (ApplyRule::Immediate { scaling, compensation }, ReleaseRule::SlowestClock { bound })
        }
        &Mode::Softsync { buffer, scaling, stale } => {
            (ApplyRule::Buffer { size: buffer, scaling, stale }, ReleaseRule::Immediate)
        }
        &Mode::Fedbuff { buffer, scaling, .. } => (
            ApplyRule::Buffer { size: buffer, scaling, stale: StaleGradientPolicy::Kept },
            ReleaseRule::Immediate,
        ),
        &Mode::Fedasync { scaling, .. } => (ApplyRule::Mix { scaling }, ReleaseRule::Immediate),
        Mode::Fedavg(Fedavg { weights, .. }) => {
            (ApplyRule::Round { weights: *weights }, ReleaseRule::InCohort)
        }
    }
}

/// The number of push outcomes that a shard retains per worker: one for each push that may be held at the
/// same time, plus a few more.
pub fn outcomes_max(plan: &Plan) -> usize {
    let held = match (mode_rules(plan).0, &plan.mode) {
        (ApplyRule::Round { .. }, Mode::Fedavg(fedavg)) => {
            plan.private_sampling().map_or(fedavg.asked, |privacy| privacy.cohort_max())
        }
        (ApplyRule::Buffer { size, .. }, _) => size,
        _ => 0,
    };
    held as usize + OUTCOMES_MAX
}

/// The maximum number of older parameter versions that a shard retains for future pushes: one for each
/// gradient that a worker has in flight. This is 0 in modes that do not need the parameters that a push was
/// computed on.
pub fn retained_versions_max(plan: &Plan) -> usize {
    let per_worker = if mode_rules(plan).0.needs_base_snapshots() { plan.mode.in_flight() } else { 0 };
    per_worker as usize * plan.cluster.workers_max() as usize
}

impl ApplyRule {
    /// Whether a push in this codec is decoded block by block during the update. This requires that the push
    /// is applied on arrival, and that each of its elements is read only once.
    pub fn decodes_during_update(self, codec: Codec) -> bool {
        self.applies_on_arrival() && codec.is_narrow()
    }

    /// Whether a push is applied as it is, on arrival.
    pub fn applies_on_arrival(self) -> bool {
        matches!(self, Self::Immediate { compensation: None, .. })
    }

    /// Whether the update also encodes the new parameters in this pull codec. Retained versions never change
    /// in place, regardless of their readers, so in f32 they are sent directly.
    pub fn encodes_during_update(self, codec: Codec) -> bool {
        let is_retained = self == Self::HoldAll || self.needs_base_snapshots();
        Patch::for_codec(codec).is_none() && !(codec == Codec::F32 && is_retained)
    }

    /// Whether applying a push requires the parameters that it was computed on.
    pub fn needs_base_snapshots(self) -> bool {
        matches!(self, Self::Mix { .. } | Self::Immediate { compensation: Some(_), .. })
    }

    /// The maximum number of held pushes per worker, in buffered modes where workers do not wait for each
    /// other.
    ///
    /// A worker at the limit receives its next parameters only after some of its pushes have left the buffer.
    /// At that point it has filled the buffer alone, and only the coordinator's command to close the step is
    /// missing. Without a limit, a worker that outpaces that command would exhaust the shard's memory.
    pub fn held_max(self) -> Option<usize> {
        match self {
            Self::Buffer { size, stale: StaleGradientPolicy::Kept, .. } => Some(size as usize),
            // A push may be late on one shard and held on another, where it occupies a slot until the next
            // step without ever becoming complete. The extra slot leaves room for a push that can become
            // complete.
            Self::Buffer { size, stale: StaleGradientPolicy::Late, .. } => Some(size as usize + 1),
            Self::HoldAll
            | Self::Hold { .. }
            | Self::Immediate { .. }
            | Self::Mix { .. }
            | Self::Round { .. } => None,
        }
    }
}

impl ReleaseRule {
    /// Returns the reason why a pull for `step` must wait, or `None` if it may be answered.
    ///
    /// `open` is the first step that has not been applied. `has_task` returns whether one of the worker's
    /// clients is selected for that step, and `missing` returns which workers have not pushed.
    pub fn wait_reason(
        self,
        step: Step,
        open: Step,
        ledger: &Ledger,
        has_task: impl FnOnce() -> bool,
        missing: impl FnOnce() -> WaitReason,
    ) -> Option<WaitReason> {
        match self {
            Self::Immediate => None,
            Self::StepApplied => (step > open).then(missing),
            Self::SlowestClock { bound } => {
                let needed = Step(step.0.saturating_sub(bound));
                let (worker, clock) = ledger.slowest()?;
                (clock < needed).then_some(WaitReason::Slowest { worker, clock, needed })
            }
            // A worker that had finished the round may since have been assigned the clients of a worker that
            // left.
            Self::InCohort if has_task() => None,
            Self::InCohort if step > open => Some(missing()),
            Self::InCohort => Some(WaitReason::Cohort { step: open }),
        }
    }
}

/// Returns the learning rate for a push with this staleness. Inverse scaling uses a division, so that the
/// result is rounded only once. The other scalings multiply by their factor.
pub fn scaled_learning_rate(scaling: StalenessScaling, learning_rate: f32, staleness: u64) -> f32 {
    match scaling {
        StalenessScaling::None | StalenessScaling::LookAhead => learning_rate,
        StalenessScaling::Inverse => learning_rate / staleness.max(1) as f32,
        StalenessScaling::Polynomial { .. } | StalenessScaling::Hinge { .. } => {
            learning_rate * scaling.factor(staleness)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staleness_scales_learning_rate() {
        let rate = |text: &str, staleness| scaled_learning_rate(text.parse().unwrap(), 0.1, staleness);
        assert_eq!([0, 1, 3].map(|staleness| rate("none", staleness)), [0.1; 3]);
        // Division rounds only once. Multiplying 0.1 by a rounded 1 / 5 gives a different result.
        assert_eq!(
            [0, 1, 3, 5].map(|staleness| rate("inverse", staleness)),
            [0.1, 0.1, 0.1 / 3.0, 0.1 / 5.0]
        );
        assert_ne!(0.1_f32 * (1.0 / 5.0), 0.1 / 5.0);
        assert_eq!([0, 3].map(|staleness| rate("polynomial", staleness)), [0.1, 0.05]);
        assert_eq!([0, 4, 5].map(|staleness| rate("hinge:10:4", staleness)), [0.1, 0.1, 0.1 * (1.0 / 11.0)]);
    }
}
