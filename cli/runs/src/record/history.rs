//! Folds the lines of `events.jsonl` into what has happened in a run.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::records::{EvaluationPoint, Event, EventLine, InitialModel, Milestone, TrafficTotals};
use windlass_common::wire::Presence;
use windlass_ps::is_push_event;

use super::clock::Clock;
use super::curve::Curve;
use super::logged::{Calls, Logged};
use super::markers::{self, Markers};
use super::rounds::Rounds;
use super::steps::Steps;
use super::validations::Validations;
use super::worker_validations::WorkerValidations;

/// The state after the lines that have been read. Times are microseconds since 1970.
#[derive(Debug, Default, PartialEq)]
pub struct History {
    pub(crate) clock: Clock,
    pub(crate) curve: Curve,
    /// The rounds and the clients of a federated run.
    pub rounds: Rounds,
    /// What the sites of a study have reported while it trained.
    pub validations: Validations,
    pub(super) worker_validations: WorkerValidations,
    pub(super) calls: Calls,
    pub(super) steps: Steps,
    pub(super) markers: Markers,
    pub(super) rollbacks: Vec<Rollback>,
    /// When the run has ended and why, unless it has been resumed since.
    pub(super) end: Option<(u64, String)>,
    /// When training stopped, if the log has explained that since the latest start.
    stopped_us: Option<u64>,
    /// When training last stopped before it started again.
    pub(super) restarted_us: u64,
    /// The latest line about a push that was not parsed.
    skipped_push: String,
    /// The time and the cost of each evaluation point. After a rollback, the later one counts.
    pub(crate) points: BTreeMap<u64, (u64, EvaluationPoint)>,
    /// The readings of the servers' counters, in order.
    traffic: Vec<(u64, TrafficTotals)>,
    /// When each round of a study closed, and the number of closed rounds then.
    closed_rounds: Vec<(u64, u64)>,
    pub(crate) script: ScriptMilestones,
    /// The sites of a study that were enrolled to train at some time.
    pub(crate) trainers: BTreeSet<WorkerId>,
    /// The number of each worker's updates that were rejected.
    pub(crate) rejections: BTreeMap<WorkerId, u64>,
}

/// A return to an earlier model, which had been trained on `examples`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Rollback {
    pub(super) examples: u64,
    /// The time of the first step that it has undone.
    pub(super) from_us: u64,
    pub(super) at_us: u64,
}

/// What only a script can tell about its run.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ScriptMilestones {
    pub(crate) was_ready: bool,
    pub(crate) initial_model: Option<InitialModel>,
    /// The versions of Python and the frameworks, on all workers.
    pub(crate) software: BTreeSet<String>,
    /// When rank 0 last got the result of a training.
    pub(super) finished_us: Option<u64>,
    /// The steps in which rank 0 has waited in the script's own collectives, and all its steps.
    pub(crate) coupled_steps: (u64, u64),
    /// Whether rank 0 has computed during its exchanges, if it has reported that.
    pub(crate) overlaps: Option<bool>,
    pub(super) has_identical_batches: bool,
    /// The seconds that all workers have waited at the ends of epochs which `--balance` could have divided by speed.
    pub(super) avoidable_wait_s: f64,
}

impl History {
    /// Adds a line of the log, and returns it unless it is invalid or was not worth parsing.
    pub(super) fn add_text(&mut self, text: &str, plan: &Plan) -> Option<EventLine> {
        // Nearly all lines are about pushes, and skipping them reads a long log 30 times faster.
        let needs_pushes = plan.training.share.is_some()
            || plan.mode.local().is_some()
            || crate::run_dir::is_script_plan(plan)
            || !self.clock.has_stepped()
            || !self.curve.has_progress_events();
        if !needs_pushes && is_push_event(text.as_bytes()) {
            text.clone_into(&mut self.skipped_push);
            return None;
        }
        EventLine::parse(text).inspect(|line| self.add(line, plan))
    }

    fn add(&mut self, line: &EventLine, plan: &Plan) {
        let &EventLine { at_us, ref event } = line;
        // Every shard logs every push. Those of shard 0 represent the run.
        if matches!(event, Event::Applied(push) | Event::Late(push) | Event::Rejected(push) if push.shard != ShardId(0))
        {
            return;
        }
        self.rounds.add(line, &plan.mode);
        self.validations.add(event);
        match event {
            Event::Started => self.start(at_us),
            Event::Restored { .. } | Event::WentOn { .. } => return self.recover(line),
            Event::RolledBack { .. } | Event::Interrupted { .. } => self.stopped_us = Some(at_us),
            // A launcher adds a second line if it knows a better reason than server 0.
            Event::Ended { reason } => {
                self.end = Some((*self.stopped_us.get_or_insert(at_us), reason.clone()));
            }
            Event::Applied(push) => {
                self.clock.add_activity(at_us, true);
                self.steps.add(plan, at_us, push);
                if !self.curve.has_progress_events() {
                    self.curve.add_push(at_us, self.clock.seconds(at_us), push);
                }
            }
            Event::Progress(point) => {
                self.clock.add_activity(at_us, true);
                if !self.curve.has_progress_events() && !self.clock.has_pauses() {
                    // The points that were derived from the first pushes are not needed after all.
                    self.curve.points.clear();
                }
                self.curve.add_progress(at_us, *point);
            }
            Event::EvaluationPoint(point) => {
                self.clock.add_activity(at_us, false);
                self.points.insert(point.point, (at_us, *point));
            }
            Event::Traffic(totals) => self.traffic.push((at_us, *totals)),
            Event::Milestone { worker, milestone } => self.reach(at_us, *worker, milestone),
            &Event::Metrics { worker, step, local_examples, ref metrics } => {
                let metrics = metrics.clone().into_iter().collect();
                self.calls.add(worker, Logged { at_us, step: Some(step.0), local_examples, metrics });
            }
            Event::Validation { worker, validation } if plan.study.is_none() => {
                self.worker_validations.add(at_us, *worker, validation);
            }
            Event::Sites { sites } => {
                let trainers =
                    sites.iter().filter(|site| site.trains() && site.presence != Presence::Invited);
                self.trainers.extend(trainers.map(|site| site.worker));
            }
            Event::Closed(round) | Event::Abandoned(round) if plan.study.is_some() => {
                self.closed_rounds.push((at_us, round.step.0 + 1));
            }
            Event::Rejection { worker, .. } => *self.rejections.entry(*worker).or_default() += 1,
            _ => {}
        }
        self.markers.add(at_us, event, &self.validations.names);
    }

    fn start(&mut self, at_us: u64) {
        if let Some(push) = EventLine::parse(&std::mem::take(&mut self.skipped_push)) {
            self.clock.add_activity(push.at_us.min(at_us), true);
        }
        if self.rollbacks.last().is_some_and(|last| last.examples == 0) {
            self.clock.forget_before(at_us);
        }
        self.clock.start(at_us);
        self.steps.has_restarted = true;
        (self.stopped_us, self.end) = (None, None);
    }

    /// Handles the first line after a rollback, a failover or a resume.
    fn recover(&mut self, &EventLine { at_us, ref event }: &EventLine) {
        // A script's run starts from a checkpoint with the initial parameters, which is not a recovery.
        if self.stopped_us.is_none() && !self.clock.has_stepped() {
            return;
        }
        if let Some((ended_us, reason)) = self.end.take() {
            markers::of_end(&reason)
                .into_iter()
                .for_each(|(kind, what)| self.markers.push(ended_us, kind, what));
        } else if self.stopped_us.is_none() {
            let what = "server 0 or the whole run was killed".into();
            self.markers.push(self.clock.last_activity_us(), "failure", what);
        }
        self.markers.add(at_us, event, &self.validations.names);
        self.restarted_us = *self.stopped_us.get_or_insert(at_us);
        let examples = match *event {
            Event::Restored { checkpoint: None, .. } => 0,
            Event::Restored { examples: Some(examples), .. } => examples,
            // A failover undoes nothing. With earlier versions, only the later lines show what a rollback has undone.
            _ => return self.rollbacks.push(Rollback { examples: u64::MAX, from_us: at_us, at_us }),
        };
        let undone = [self.curve.undo_after(examples), self.steps.undo_after(examples)];
        self.rollbacks.push(Rollback {
            examples,
            from_us: undone.into_iter().flatten().fold(at_us, u64::min),
            at_us,
        });
    }

    fn reach(&mut self, at_us: u64, worker: WorkerId, milestone: &Milestone) {
        let script = &mut self.script;
        match milestone {
            Milestone::Ready { model, software } => {
                script.software.extend(software.iter().cloned());
                self.clock.add_ready(at_us);
                script.was_ready = true;
                script.initial_model = script.initial_model.take().or_else(|| model.clone());
            }
            &Milestone::Finished { steps, coupled_steps, overlaps } => {
                script.finished_us = Some(at_us);
                (script.coupled_steps, script.overlaps) = ((coupled_steps, steps), overlaps);
            }
            &Milestone::Validated { step, local_examples, examples, pooled, ref metrics } => {
                let examples = (!pooled).then_some(examples);
                self.calls.add_validation(worker, (at_us, step, local_examples), examples, metrics);
            }
            &Milestone::Waited { step, version, seconds, could_balance } => {
                script.avoidable_wait_s += if could_balance { seconds } else { 0.0 };
                if worker == WorkerId(0) {
                    self.steps.add_pull(step, at_us, version);
                }
            }
            Milestone::IdenticalBatches => script.has_identical_batches = true,
        }
    }

    /// Whether a rollback has undone the model that the run had at this time.
    pub(super) fn is_undone(&self, at_us: u64) -> bool {
        self.rollbacks.iter().any(|rollback| (rollback.from_us..rollback.at_us).contains(&at_us))
    }

    /// The number of rounds that a study had closed at this time.
    pub fn round_at(&self, at_us: u64) -> Option<u64> {
        let closed = &self.closed_rounds[..self.closed_rounds.partition_point(|&(at, _)| at <= at_us)];
        (!self.validations.names.is_empty()).then(|| closed.last().map_or(0, |&(_, round)| round))
    }

    /// The first reading of the traffic at or after this time.
    pub(crate) fn traffic_at(&self, at_us: u64) -> Option<TrafficTotals> {
        self.traffic.get(self.traffic.partition_point(|reading| reading.0 < at_us)).map(|reading| reading.1)
    }

    /// Whether the readings of the traffic cover the whole run. Earlier versions counted from 0 after each pause.
    pub(crate) fn has_total_traffic(&self) -> bool {
        let has_totals = self.curve.points.iter().all(|(_, point)| point.wire_bytes_up.is_some());
        has_totals || !self.clock.has_pauses()
    }
}
