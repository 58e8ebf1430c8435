//! Collects the points of a run's training curves.

use windlass_common::records::{CurvePoint, PushRecord};
use windlass_report::live::{LivePoint, RunPosition};

use super::History;

/// If a log has no `progress` events, its pushes are averaged into points at least this many seconds apart.
const POINT_INTERVAL_MIN_S: f64 = 0.25;
/// That interval grows to the elapsed time divided by this number.
const POINT_INTERVAL_DIVISOR: f64 = 200.0;

/// The points that no rollback has undone. Their examples and their bytes never decrease.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Curve {
    /// Each point, with its time in microseconds since 1970.
    pub(crate) points: Vec<(u64, CurvePoint)>,
    /// The bytes in the latest `progress` event, if the log has any.
    last_reading: Option<u64>,
    /// The number of pushes since the last point, and the sums of their loss and their staleness.
    pending: [f64; 3],
}

impl Curve {
    pub(super) fn has_progress_events(&self) -> bool {
        self.last_reading.is_some()
    }

    pub(super) fn add_progress(&mut self, at_us: u64, point: CurvePoint) {
        let previous = self.last_reading.replace(point.wire_bytes).unwrap_or(0);
        self.undo_after(point.examples);
        let before = self.points.last().map_or(0, |(_, last)| last.wire_bytes);
        let wire_bytes = match point.wire_bytes_up {
            Some(_) => point.wire_bytes.max(before),
            None => before + point.wire_bytes.saturating_sub(previous),
        };
        self.points.push((at_us, CurvePoint { wire_bytes, ..point }));
    }

    /// Derives the curve from pushes, because logs of the first release have no `progress` events.
    pub(super) fn add_push(&mut self, at_us: u64, elapsed_s: f64, push: &PushRecord) {
        let [count, loss, staleness] = &mut self.pending;
        *count += 1.0;
        *loss += push.loss.map_or(f64::NAN, f64::from);
        *staleness += push.staleness.unwrap_or(0) as f64;
        self.undo_after(push.examples_applied.0);
        let interval_us = 1e6 * POINT_INTERVAL_MIN_S.max(elapsed_s / POINT_INTERVAL_DIVISOR);
        if self.points.last().is_none_or(|(last_us, _)| at_us >= last_us + interval_us as u64) {
            let [count, sums @ ..] = std::mem::take(&mut self.pending);
            let [loss, staleness] = sums.map(|sum| Some(sum / count).filter(|mean| mean.is_finite()));
            let (steps, examples) = (push.version.unwrap_or_default().0, push.examples_applied.0);
            self.points
                .push((at_us, CurvePoint { steps, examples, loss, staleness, ..CurvePoint::default() }));
        }
    }

    /// Removes the points beyond these examples, and returns the time of the first of them.
    pub(super) fn undo_after(&mut self, examples: u64) -> Option<u64> {
        let valid = self.points.partition_point(|(_, point)| point.examples <= examples);
        self.points.drain(valid..).next().map(|(at_us, _)| at_us)
    }

    /// The number of points up to this time.
    pub(super) fn count_until(&self, at_us: u64) -> usize {
        self.points.partition_point(|point| point.0 <= at_us)
    }
}

impl History {
    /// The run's progress at this time, interpolated between the surrounding points.
    pub fn position(&self, at_us: u64) -> RunPosition {
        let (points, next) = (&self.curve.points, self.curve.count_until(at_us));
        let (from_s, from) =
            points[..next].last().map(|&(at, it)| (self.clock.seconds(at), it)).unwrap_or_default();
        let (to_s, to) = points.get(next).map_or((from_s, from), |&(at, it)| (self.clock.seconds(at), it));
        let at_s = self.clock.seconds(at_us);
        let fraction = if to_s > from_s { (at_s - from_s) / (to_s - from_s) } else { 0.0 };
        let between = |from: u64, to: u64| from + (fraction * (to - from) as f64) as u64;
        RunPosition {
            at_s,
            examples: between(from.examples, to.examples),
            wire_bytes: self.curve.has_progress_events().then(|| between(from.wire_bytes, to.wire_bytes)),
            round: self.round_at(at_us),
        }
    }

    /// The training curves, with the steps per second over at least the last second.
    pub fn live_curve(&self) -> Vec<LivePoint> {
        let mut curve = Vec::<LivePoint>::new();
        for &(at_us, CurvePoint { steps, examples, loss, staleness, rate, .. }) in &self.curve.points {
            let position = RunPosition { examples, ..self.position(at_us) };
            let since = |earlier: &LivePoint| position.at_s - earlier.position.at_s;
            let earlier = curve.iter().rfind(|earlier| since(earlier) >= 1.0);
            let steps_per_s =
                earlier.map(|earlier| steps.saturating_sub(earlier.steps) as f64 / since(earlier));
            curve.push(LivePoint {
                position,
                steps,
                steps_per_s,
                loss,
                staleness,
                rate: rate.map(f64::from),
            });
        }
        curve
    }

    /// The totals at the last point of the curves.
    pub fn totals(&self) -> CurvePoint {
        self.curve.points.last().map(|&(_, point)| point).unwrap_or_default()
    }
}
