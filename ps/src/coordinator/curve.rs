//! Computes the points of a run's training curves, which remain in the event log after compaction removes
//! push events.

use windlass_common::ids::Step;
use windlass_common::plan::Plan;
use windlass_common::records::CurvePoint;
use windlass_common::wire::{Outcome, SettledPushRecord, Status};
use windlass_ps_core::Time;

/// The elapsed time divided by this number is the minimum interval between curve points. That yields 1,700
/// points in a day and 2,900 in a year.
const POINT_SPACING_DIVISOR: u64 = 200;

/// Accumulates the loss and staleness of the pushes that shard 0 has applied since the last curve point.
#[derive(Debug, Default)]
pub(super) struct CurveAccumulator {
    /// The time of the first point, and the earliest time for the next one.
    times: Option<(Time, Time)>,
    /// The number of pushes applied since the last point, excluding those without examples.
    pushes: u64,
    /// The number of pushes with a known loss. Scripts report NaN when the loss is unknown.
    pushes_with_loss: u64,
    loss_sum: f64,
    staleness_sum: f64,
}

impl CurveAccumulator {
    pub(super) fn add(&mut self, record: &SettledPushRecord) {
        if let (Outcome::Applied { staleness, .. }, 1..) = (record.outcome, record.examples) {
            self.pushes += 1;
            if !record.loss.is_nan() {
                self.pushes_with_loss += 1;
                self.loss_sum += f64::from(record.loss);
            }
            self.staleness_sum += staleness as f64;
        }
    }

    /// Whether anything was applied since the last point.
    pub(super) fn has_new_pushes(&self) -> bool {
        self.pushes > 0
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.has_new_pushes() && self.times.is_none_or(|(_, next)| next.0 <= now.0)
    }

    /// Returns the next curve point and resets the sums. The point has the plan's learning rate, and
    /// `examples_wasted` is left at zero.
    pub(super) fn take_point(&mut self, now: Time, plan: &Plan, status: &Status) -> CurvePoint {
        let first = self.times.map_or(now, |(first, _)| first);
        let times = Some((first, Time(now.0 + (now.0 - first.0) / POINT_SPACING_DIVISOR)));
        let sums = std::mem::replace(self, Self { times, ..Self::default() });
        let mean = |sum: f64, count: u64| Some(sum / count as f64).filter(|mean| mean.is_finite());
        let goal = plan.goal();
        CurvePoint {
            steps: status.steps,
            examples: status.examples.0,
            examples_wasted: 0,
            wire_bytes: status.meter.wire_up + status.meter.wire_down,
            wire_bytes_up: Some(status.meter.wire_up),
            loss: mean(sums.loss_sum, sums.pushes_with_loss),
            staleness: mean(sums.staleness_sum, sums.pushes),
            rate: Some(plan.schedule.rate(goal.position(Step(status.rounds), status.examples), goal.total())),
        }
    }
}
