//! Reads from a run's event log when it trained, and what it had cost at each evaluation point.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use windlass_common::ids::WorkerId;
use windlass_common::records::{EvaluationPoint, Event, EventLine, InitialModel, Milestone, TrafficTotals};
use windlass_common::wire::Presence;
use windlass_ps::is_push_event;

use super::logged::{Calls, Logged};
use crate::run_dir::EVENTS_FILE;
use crate::run_dir::tail::Tail;

/// The parts of an event log that a report uses. Times are microseconds since 1970.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    pub(super) started_us: Option<u64>,
    /// From the last activity before each stop or recovery to the start after it.
    pauses: Vec<(u64, u64)>,
    /// The time and the cost of each evaluation point. After a rollback, the later one counts.
    points: BTreeMap<u64, (u64, EvaluationPoint)>,
    /// The time of the last sign of training, or the line about a push if that came later.
    last_activity_us: u64,
    last_push: String,
    has_stepped: bool,
    /// When each worker of a script was ready for its first step.
    pub(super) ready_us: Vec<u64>,
    pub(super) initial_model: Option<InitialModel>,
    /// When rank 0 last got the result of a training.
    pub(super) finished_us: Option<u64>,
    /// The steps in which rank 0 has waited in the script's own collectives, and all its steps.
    pub(super) coupled_steps: (u64, u64),
    /// Whether rank 0 has computed during its exchanges, if it has reported that.
    pub(super) overlaps: Option<bool>,
    /// When the run last stopped or rolled back before it started again.
    pub(super) restarted_us: u64,
    stopped_us: u64,
    /// The readings of the servers' counters, in order.
    traffic: Vec<(u64, TrafficTotals)>,
    pub(super) calls: Calls,
    /// The rounds that the model has had so far, and those that rollbacks have discarded.
    rounds: u64,
    pub(super) rounds_undone: u64,
    /// The sites of a study that were enrolled to train at some time.
    pub(super) trainers: BTreeSet<WorkerId>,
    /// The number of each worker's updates that were rejected.
    pub(super) rejections: BTreeMap<WorkerId, u64>,
}

impl Timeline {
    /// A log that is missing or unreadable gives an empty timeline.
    pub(super) fn read(run: &Path) -> Self {
        Tail::read(run.join(EVENTS_FILE), Self::add)
    }

    fn add(&mut self, text: &str) {
        // Nearly all lines are about pushes, so they are parsed only if a pause follows.
        if is_push_event(text.as_bytes()) {
            self.has_stepped = self.has_stepped || EventLine::is_applied(text);
            return text.clone_into(&mut self.last_push);
        }
        let Some(EventLine { at_us, event }) = EventLine::parse(text) else { return };
        let is_activity = matches!(event, Event::Started | Event::EvaluationPoint(_) | Event::Progress(_));
        match event {
            // The servers start again when a torchrun script defines its model, before any step.
            Event::Started if self.started_us.is_some() && self.has_stepped => {
                let push_us = EventLine::parse(&self.last_push).map_or(0, |push| push.at_us);
                self.pauses.push((self.last_activity_us.max(push_us).min(at_us), at_us));
                self.restarted_us = self.stopped_us;
            }
            Event::Started => self.started_us = Some(at_us),
            Event::EvaluationPoint(point) => _ = self.points.insert(point.point, (at_us, point)),
            Event::Progress(_) => self.has_stepped = true,
            Event::RolledBack { .. } | Event::Ended { .. } => self.stopped_us = at_us,
            Event::Opened(round) => {
                self.rounds_undone += self.rounds.saturating_sub(round.step.0);
                self.rounds = round.step.0;
            }
            Event::Closed(round) => self.rounds = round.step.0 + 1,
            Event::Traffic(totals) => self.traffic.push((at_us, totals)),
            Event::Milestone { milestone, .. } => self.reach(at_us, milestone),
            Event::Metrics { worker, step, metrics } => {
                self.calls.add(worker, Logged { at_us, step: Some(step.0), metrics });
            }
            Event::Sites { sites } => {
                let trainers =
                    sites.iter().filter(|site| site.trains() && site.presence != Presence::Invited);
                self.trainers.extend(trainers.map(|site| site.worker));
            }
            Event::Rejection { worker, .. } => *self.rejections.entry(worker).or_default() += 1,
            _ => {}
        }
        if is_activity {
            self.last_activity_us = at_us;
        }
    }

    fn reach(&mut self, at_us: u64, milestone: Milestone) {
        match milestone {
            Milestone::Ready { model } => {
                self.ready_us.push(at_us);
                self.initial_model = self.initial_model.take().or(model);
            }
            Milestone::Validated { .. } | Milestone::IdenticalBatches => {}
            Milestone::Finished { steps, coupled_steps, overlaps } => {
                self.overlaps = overlaps;
                (self.finished_us, self.coupled_steps) = (Some(at_us), (coupled_steps, steps))
            }
        }
    }

    /// The first reading of the traffic at or after this time.
    pub(super) fn traffic_at(&self, at_us: u64) -> Option<TrafficTotals> {
        self.traffic.get(self.traffic.partition_point(|reading| reading.0 < at_us)).map(|reading| reading.1)
    }

    /// Whether the run was resumed, or recovered from a lost server. Servers then count their bytes from zero.
    pub(super) fn has_pauses(&self) -> bool {
        !self.pauses.is_empty()
    }

    pub(super) fn point(&self, point: u64) -> Option<(u64, EvaluationPoint)> {
        self.points.get(&point).copied()
    }

    /// The seconds of training between two times.
    pub(super) fn seconds(&self, from_us: u64, to_us: u64) -> f64 {
        let within = |&(from, to): &(u64, u64)| to.min(to_us).saturating_sub(from.max(from_us));
        to_us.saturating_sub(from_us).saturating_sub(self.pauses.iter().map(within).sum()) as f64 / 1e6
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Step;
    use windlass_common::records::{CurvePoint, PushRecord, RoundRecord};

    use super::*;

    #[test]
    fn only_a_round_that_had_closed_is_lost() {
        let mut timeline = Timeline::default();
        let round = |step| RoundRecord::new(Step(step), std::iter::empty());
        let complete = |step| [Event::Opened(round(step)), Event::Closed(round(step))];
        let events =
            (0..5).chain(3..6).flat_map(complete).chain([6, 6].map(|step| Event::Opened(round(step))));
        events
            .for_each(|event| timeline.add(&serde_json::to_string(&EventLine { at_us: 0, event }).unwrap()));
        assert_eq!(timeline.rounds_undone, 2);
    }

    #[test]
    fn the_time_between_a_stop_and_a_resume_does_not_count() {
        let mut timeline = Timeline::default();
        for (second, event) in [
            (10, Event::Started),
            (11, Event::Progress(CurvePoint::default())),
            (13, Event::Applied(PushRecord::default())),
            (14, Event::Ended { reason: "interrupted".into() }),
            (100, Event::Started),
        ] {
            timeline.add(&serde_json::to_string(&EventLine { at_us: second * 1_000_000, event }).unwrap());
        }
        assert!(timeline.has_pauses());
        assert_eq!(
            [12, 13, 102].map(|second| timeline.seconds(10_000_000, second * 1_000_000)),
            [2.0, 3.0, 5.0]
        );
    }
}
