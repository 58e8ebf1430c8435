//! Runs the shard and the coordinator of a simulated run on one thread, in the order that its clock decides.

use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::records::{Event as LoggedEvent, Milestone, Simulated};
use windlass_common::wire::{Body, ControlRequest, ControlResponse, Stamp, WorkerReport};
use windlass_ps_core::Time;
use windlass_ps_core::coordinator::Event;
use windlass_ps_core::shard::Event as ShardEvent;

use super::CoordinatorThread;
use crate::clock;
use crate::connections::push_payload::Gradient;
use crate::coordinator::gate::HeldInput;
use crate::coordinator::message::CoordinatorInput;

/// A run that measures the step time ends after steps of this total duration.
const MEASURED_US_MIN: u64 = 1_000_000;

impl CoordinatorThread {
    /// The time for the event log.
    pub(super) fn log_time(&self) -> Time {
        self.gate.as_ref().map_or_else(clock::now, |gate| gate.now())
    }

    /// Holds a request of a simulated run. Only the later chunks of a call have no stamp.
    pub(super) fn hold(&mut self, worker: WorkerId, stamp: Option<Stamp>, input: HeldInput) {
        match (self.gate.as_mut(), stamp, input) {
            (Some(gate), Some(stamp), input) => gate.hold(worker, stamp, input),
            (Some(gate), None, HeldInput::Shard(event, _)) => self.shard_events.extend(gate.follow(event)),
            _ => {}
        }
    }

    /// Returns an event that is due at once. The news of a worker's exit follows its last notices instead.
    pub(super) fn order_membership(&mut self, event: Event) -> Option<Event> {
        let Some(gate) = &mut self.gate else { return Some(event) };
        let worker = match event {
            Event::WorkerJoined { worker, .. } if gate.clock.is_closed(worker) => {
                let reason =
                    format!("{worker} has lost its connection, so the simulated clock cannot continue");
                return Some(Event::Abort { session: None, reason, kind: None });
            }
            Event::WorkerJoined { session, worker, .. } => gate.workers.insert(session, worker).and(None),
            Event::WorkerExited { worker, .. } => Some(worker),
            Event::SessionLost { session, .. } => gate.workers.remove(&session),
            _ => None,
        };
        let Some(worker) = worker else { return Some(event) };
        match gate.clock.close(worker, HeldInput::Control(event)) {
            Err(HeldInput::Control(event)) => Some(event),
            _ => None,
        }
    }

    /// Handles every request that is due, each to its end before the next.
    pub(super) fn advance_simulation(&mut self) {
        while self.gate.is_some() && self.end_sender.is_some() && self.local_shards.contains_key(&ShardId(0))
        {
            if let Some(event) = self.shard_events.pop_front() {
                self.run_shard(event);
                continue;
            }
            if self.curve.is_due(self.log_time()) {
                self.log_curve_point();
                self.log_simulated_traffic();
            }
            let gate = self.gate.as_mut().filter(|_| !self.aggregator.is_busy);
            match gate.and_then(|gate| gate.release()) {
                Some((_, HeldInput::Shard(event, _), followers)) => {
                    self.shard_events.extend([event].into_iter().chain(followers));
                }
                Some((worker, HeldInput::Control(event), _)) => self.handle_released(worker, event),
                None => break,
            }
        }
    }

    fn run_shard(&mut self, event: ShardEvent<Gradient>) {
        let messages = self.local_shards[&ShardId(0)].handle_now(self.log_time(), event);
        self.tally.measured.add_meter(&self.meter());
        messages
            .into_iter()
            .for_each(|message| self.handle_input(CoordinatorInput::from_shard(ShardId(0), message)));
    }

    /// Answers the questions about the clock, and passes everything else on to the core.
    fn handle_released(&mut self, worker: WorkerId, event: Event) {
        let Some(gate) = &mut self.gate else { return };
        let (session, number, answer) = match event {
            Event::WorkerRequest { session, number, question: ControlRequest::HasReplyArrived } => {
                (session, number, ControlResponse::ReplyArrived(gate.clock.has_background_reply(worker)))
            }
            Event::WorkerRequest { session, number, question: ControlRequest::Reached(mut milestone) } => {
                match &mut milestone {
                    Milestone::Ready { .. } if self.logged.is_empty() => gate.catch_up(clock::now()),
                    Milestone::Waited { seconds, .. } => *seconds = gate.take_epoch_wait_s(worker),
                    _ => {}
                }
                self.log_event(LoggedEvent::Milestone { worker, milestone });
                self.log_simulated_traffic();
                (session, number, ControlResponse::RecordedAt(self.log_time().0))
            }
            event => {
                if let Event::WorkerRequest { question, .. } = &event
                    && let ControlRequest::EndEpoch { epoch, has_pulled: false } = *question
                {
                    gate.note_epoch_end(worker, epoch);
                }
                return self.handle_peer_event(event);
            }
        };
        self.send(session, Body::Answer { number, answer: Ok(answer) });
    }

    /// Logs the traffic so far, soon in a real run and at once in a simulated one.
    pub(super) fn request_traffic_reading(&mut self) {
        if self.gate.is_some() { self.log_simulated_traffic() } else { self.traffic.request() }
    }

    fn log_simulated_traffic(&mut self) {
        self.log_event(LoggedEvent::Traffic(self.tally.measured.totals_with([&self.meter()])));
    }

    /// The workers' reports, with the times of the simulated clock if there is one, and what else that has found.
    pub(super) fn worker_reports(&self) -> (Vec<(WorkerId, WorkerReport)>, Option<Simulated>) {
        let Some(gate) = &self.gate else { return (self.core.worker_reports().collect(), None) };
        let reports = self.plan.cluster.worker_ids().map(|id| (id, gate.clock.report(id))).collect();
        (reports, Some(Simulated { time_factors: gate.clock.time_factors(&self.plan) }))
    }

    /// Ends a run that only measures the step time, once it has enough steps.
    pub(super) fn end_if_measured(&mut self) {
        let timed = self.tally.step_time;
        let has_all_steps = self.plan.measured_steps_max().is_some_and(|most| timed.steps >= most);
        if has_all_steps || self.plan.measures_step_time() && timed.lost_us >= MEASURED_US_MIN {
            let reason = "the step time has been measured".into();
            self.handle_event(Event::Abort { session: None, reason, kind: None });
        }
    }
}
