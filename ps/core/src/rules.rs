//! Defines the two rules that make a mode.
//!
//! One rule says how a push changes the model, and the other when a pull is answered. A new mode is a new
//! pair.

use windlass_common::codec::Patch;
use windlass_common::ids::{Step, WorkerId};
use windlass_common::plan::{
    ClientWeighting, Fedavg, Membership, Mode, Plan, StaleGradientPolicy, StalenessScaling,
};
use windlass_common::wire::{Codec, WaitReason};

use crate::ledger::{Ledger, OUTCOMES_MAX};

/// How a push changes the model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ApplyRule {
    /// One push per member is held. Their weighted mean, in order of rank, makes one optimizer step. Each
    /// shard knows the members and closes the step by itself.
    HoldAll,
    /// As `HoldAll`, but the coordinator closes the step for all shards, since only it knows which workers
    /// take part in it.
    Hold {
        /// The number of slowest pushes that each step leaves out.
        backup: u32,
    },
    /// Each push makes an optimizer step at once.
    Immediate {
        /// What staleness does to the learning rate.
        scaling: StalenessScaling,
        /// The lambda of delay compensation, if a push is corrected for what has changed since the values
        /// that it was computed on.
        compensation: Option<f32>,
    },
    /// Each push is mixed with the newest values at once.
    Mix {
        /// What staleness does to the share of the push.
        scaling: StalenessScaling,
    },
    /// The pushes of clients that the coordinator has asked are held until it closes the round. Their mean,
    /// in order of the clients, makes one optimizer step.
    Round {
        /// The weight of each push in the mean.
        weights: ClientWeighting,
    },
    /// Pushes are held. The first `size` that are complete on every shard make one optimizer step, which the
    /// coordinator decides.
    Buffer {
        /// Pushes that make one step.
        size: u32,
        /// What staleness does to a push.
        scaling: StalenessScaling,
        /// What becomes of a push computed on values that are no longer the newest.
        stale: StaleGradientPolicy,
    },
}

/// When a pull for a step is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseRule {
    /// When the step before has been applied.
    StepApplied,
    /// At once.
    Immediate,
    /// When the slowest clock is at least the step minus `bound` (Ho et al. 2013, section 3).
    SlowestClock {
        /// Steps that a worker may be ahead.
        bound: u64,
    },
    /// When the round is open and a client of the worker is in its cohort.
    InCohort,
}

/// What becomes of the open pushes of a worker that has left or comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejoinRule {
    /// They count. The worker goes on with the first push that some shard lacks, and computes that again. The
    /// gradient has the same bits: its batch follows from the step, and each shard shows the values of the
    /// step before once more.
    ResendMissing,
    /// They have been applied where they arrived, and are void on the shards that lack them. The worker goes
    /// on after the last push that any shard has.
    SkipMissing,
    /// They are void on every shard. The worker numbers new ones after the last push that any shard has. In
    /// fedavg it trains its clients of the open round again, with the same bits: a client's training follows
    /// from plan, seed, client, round and the pulled values.
    Redo,
}

/// What becomes of the open pushes of a worker that has left or comes back in a run of this plan.
pub fn rejoin_rule(plan: &Plan) -> RejoinRule {
    match mode_rules(plan).0 {
        ApplyRule::HoldAll => RejoinRule::ResendMissing,
        ApplyRule::Immediate { .. } | ApplyRule::Mix { .. } => RejoinRule::SkipMissing,
        // If a step may be closed without a push, some shards may have settled the push as late while others
        // lack it. Under its old number it could never be complete again.
        ApplyRule::Hold { .. } | ApplyRule::Round { .. } | ApplyRule::Buffer { .. } => RejoinRule::Redo,
    }
}

/// The two rules of a run's mode.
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

/// The number of pushes of one worker whose outcomes a shard remembers: those that may be held at once, and a
/// few more.
pub fn outcomes_max(plan: &Plan) -> usize {
    let held = match (mode_rules(plan).0, &plan.mode) {
        (ApplyRule::Round { .. }, Mode::Fedavg(fedavg)) => fedavg.asked,
        (ApplyRule::Buffer { size, .. }, _) => size,
        _ => 0,
    };
    held as usize + OUTCOMES_MAX
}

/// Most versions besides the newest that a shard keeps for pushes that are yet to come: one for each gradient
/// that a worker has in flight. 0 in modes that apply a push without the values that it was computed on.
pub fn retained_versions_max(plan: &Plan) -> usize {
    let per_worker = if mode_rules(plan).0.needs_base_snapshots() { plan.mode.in_flight() } else { 0 };
    per_worker as usize * plan.cluster.workers_max() as usize
}

impl ApplyRule {
    /// Whether a push in this codec is decoded while it is applied, a block at a time. That is so if it is
    /// applied as soon as it comes, and each of its values is needed only once.
    pub fn decodes_during_update(self, codec: Codec) -> bool {
        let needs_values_once = matches!(self, Self::Immediate { compensation: None, .. });
        needs_values_once && codec.is_narrow()
    }

    /// Whether values for workers are encoded in this codec as they are made. Versions that are kept never
    /// change in place, whoever reads them, so in f32 they are sent as they are.
    pub fn encodes_during_update(self, codec: Codec) -> bool {
        let is_retained = self == Self::HoldAll || self.needs_base_snapshots();
        Patch::for_codec(codec).is_none() && !(codec == Codec::F32 && is_retained)
    }

    /// Whether a push is applied with the values that it was computed on.
    pub fn needs_base_snapshots(self) -> bool {
        matches!(self, Self::Mix { .. } | Self::Immediate { compensation: Some(_), .. })
    }

    /// Most pushes of one worker that may be held in modes in which nobody waits for others. A worker that
    /// has as many gets its next values when some of them have left the buffer. It has filled the buffer by
    /// itself then, and only the coordinator's order is missing. Without a limit, a worker that is faster
    /// than that order would fill the shard's memory.
    pub fn held_max(self) -> Option<usize> {
        match self {
            Self::Buffer { size, stale: StaleGradientPolicy::Kept, .. } => Some(size as usize),
            // A push may be late on one shard and held on another, where it waits in vain until the next
            // step. So there is room for one more, which can be complete.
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
    /// What a pull for `step` has to wait for; `None` if it may be answered. `open` is the first step that
    /// has not been applied. `has_task` says whether a client of the worker is wanted for it, and `missing`
    /// which workers have not pushed.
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
            // A worker that was done with the round may have been assigned clients of one that has left.
            Self::InCohort if has_task() => None,
            Self::InCohort if step > open => Some(missing()),
            Self::InCohort => Some(WaitReason::Cohort { step: open }),
        }
    }
}

/// The learning rate for a push of this staleness. Inverse divides, which rounds once. The others multiply by
/// their factor.
pub fn scaled_learning_rate(scaling: StalenessScaling, learning_rate: f32, staleness: u64) -> f32 {
    match scaling {
        StalenessScaling::None => learning_rate,
        StalenessScaling::Inverse => learning_rate / staleness.max(1) as f32,
        StalenessScaling::Polynomial { .. } | StalenessScaling::Hinge { .. } => {
            learning_rate * scaling.factor(staleness)
        }
    }
}

/// What a pull waits for: the pushes of these workers, or the order to close the step if there are none.
pub fn wait_for_pushes(expected: impl Iterator<Item = WorkerId>, step: Step) -> WaitReason {
    let missing: Vec<WorkerId> = expected.collect();
    match missing.is_empty() {
        true => WaitReason::Close { step },
        false => WaitReason::Pushes { step, missing },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staleness_scales_learning_rate() {
        let rate = |text: &str, staleness| scaled_learning_rate(text.parse().unwrap(), 0.1, staleness);
        assert_eq!([0, 1, 3].map(|staleness| rate("none", staleness)), [0.1; 3]);
        // Divided, which rounds once: 0.1 times a rounded 1 / 5 is another number.
        assert_eq!(
            [0, 1, 3, 5].map(|staleness| rate("inverse", staleness)),
            [0.1, 0.1, 0.1 / 3.0, 0.1 / 5.0]
        );
        assert_ne!(0.1_f32 * (1.0 / 5.0), 0.1 / 5.0);
        assert_eq!([0, 3].map(|staleness| rate("polynomial", staleness)), [0.1, 0.05]);
        assert_eq!([0, 4, 5].map(|staleness| rate("hinge:10:4", staleness)), [0.1, 0.1, 0.1 * (1.0 / 11.0)]);
    }
}
