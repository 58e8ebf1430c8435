//! Decides whether the shards sum the pushes of a round while it is open, and how many they hold meanwhile.

use super::{AggregationRule, Fedavg, Mode, Plan};

/// The size of the pushes that are folded with one command. Small models would otherwise double their messages.
const FOLD_BATCH_BYTES: u64 = 4 << 20;
/// The number of pushes that are folded with one command at most, whatever their size.
const FOLD_BATCH_MAX: u64 = 64;
/// The size of the pushes that may wait to be folded, on all shards together.
const UNFOLDED_BYTES: u64 = 64 << 20;
/// The number of pushes per worker that may wait to be folded, whatever their size.
const UNFOLDED_PER_WORKER: u64 = 4;

/// How the pushes of a round are added to a running sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Folding {
    /// The number of pushes that the coordinator waits for before it folds them. It is at least two, because
    /// the mean of a single push is that push, without rounding.
    pub batch: usize,
    /// The number of pushes that may wait to be folded, before the workers that are ahead must wait too.
    pub unfolded_max: usize,
}

impl Folding {
    /// Returns `None` if the shards hold every push until its round closes. That is necessary for any rule
    /// but the mean, and for a biased codec, whose residuals a worker that restarts must compute again.
    pub fn of(plan: &Plan) -> Option<Self> {
        let Mode::Fedavg(fedavg) = &plan.mode else { return None };
        let is_mean = plan.aggregation.rule == AggregationRule::Mean
            && plan.aggregation.norm_max.is_none()
            && plan.aggregator.is_none();
        let has_one_push_per_worker = plan.has_own_clients() || plan.study.is_some();
        if !is_mean || has_one_push_per_worker || plan.codecs.push.is_biased() {
            return None;
        }
        let bytes = (4 * plan.layout().ok()?.total()).max(1);
        let batch = (FOLD_BATCH_BYTES / bytes).min(u64::from(fedavg.asked) / 4).clamp(2, FOLD_BATCH_MAX);
        let unfolded_min = UNFOLDED_PER_WORKER * u64::from(plan.cluster.workers_max());
        Some(Self {
            batch: batch as usize,
            unfolded_max: (UNFOLDED_BYTES / bytes).max(unfolded_min) as usize,
        })
    }
}

impl Plan {
    /// The number of pushes, or of sums of the same size, that the shards may hold during a round.
    pub fn round_pushes_max(&self, fedavg: &Fedavg) -> u32 {
        // A worker that gets too far ahead is stopped after one more push.
        let held =
            |folding: Folding| (1 + folding.batch + folding.unfolded_max) as u32 + self.cluster.workers_max();
        Folding::of(self)
            .filter(|_| fedavg.awaits_all(fedavg.asked as usize))
            .map_or(u32::MAX, held)
            .min(fedavg.asked)
    }
}

impl Fedavg {
    /// Whether a round with this many selected clients waits for all of them.
    pub fn awaits_all(&self, selected: usize) -> bool {
        self.deadline_ms.is_none() && self.cohort as usize >= selected
    }
}
