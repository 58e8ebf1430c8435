//! Simulates a worker between replies: it sends requests, computes, and detects lost connections and
//! unresponsive peers.

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::WorkerReport;
use windlass_ps_core::shard::{self, Reply};
use windlass_ps_core::{SessionId, coordinator};

use super::network::{ProcessId, UP};
use super::worker::WorkerPhase;
use super::{SimEvent, World};
use crate::cluster::PushContents;
use crate::cluster::driver::{DriverRequest, DriverState};
use crate::cluster::links::Message;

/// How long a worker waits for a message from an unresponsive peer before it exits.
const REPLY_TIMEOUT_US: u64 = 30_000_000;
/// How long a worker waits for the coordinator to explain why a shard rejected it.
const REJECTION_REASON_TIMEOUT_US: u64 = 2_000_000;
/// How long a leaving worker waits for the acknowledgment of its final message.
const LEAVE_TIMEOUT_US: u64 = 2_000_000;

impl World<'_> {
    pub(super) fn handle_shard_reply(
        &mut self,
        worker: WorkerId,
        shard: ShardId,
        stream: usize,
        reply: Reply,
    ) {
        let now = self.now;
        let slot = &mut self.worker_slots[worker.index()];
        if slot.phase != WorkerPhase::Working || slot.streams.get(shard.index()) != Some(&stream) {
            return;
        }
        slot.shard_received_at[shard.index()] = now;
        let mut driver_requests = Vec::new();
        if let Some(driver) = &mut slot.driver {
            let lineage_history =
                self.lineages.get_mut(&driver.lineage()).expect("every lineage has a history");
            driver.handle_reply(shard, reply, &mut lineage_history.gradients, &mut driver_requests);
            if driver.state == DriverState::Superseded {
                // The coordinator knows the reason for the rejection and is about to send it.
                driver.state = DriverState::Training;
                let (generation, request) = (slot.generation, slot.request_count);
                let at = self.time_after(ProcessId::Worker(worker), REJECTION_REASON_TIMEOUT_US);
                self.queue.push(at, SimEvent::RejectionReasonTimeout { worker, generation, request });
                return;
            }
        }
        self.perform_driver_requests(worker, driver_requests);
    }

    /// Performs the I/O and computation that a worker's driver requests.
    pub(super) fn perform_driver_requests(&mut self, worker: WorkerId, driver_requests: Vec<DriverRequest>) {
        let process_id = ProcessId::Worker(worker);
        let (mut has_sent_request, mut is_broken) = (false, false);
        for driver_request in driver_requests {
            match driver_request {
                DriverRequest::Send(shard, request) => {
                    if let Some((push, _)) = &request.push {
                        self.worker_slot(worker).last_push = Some(push.sequence);
                    }
                    has_sent_request = true;
                    is_broken |= !self.send_to_shard(worker, shard, shard::Event::Request(request));
                }
                DriverRequest::Lookup(shard, lookup) => {
                    has_sent_request = true;
                    is_broken |= !self.send_to_shard(worker, shard, shard::Event::Script(lookup));
                }
                DriverRequest::SendResiduals(shard, given) => {
                    let stream = self.worker_slot(worker).streams[shard.index()];
                    self.counts.add("given for checkpoints", 1);
                    if self.is_open(stream) {
                        self.send(stream, UP, Message::Shard(shard::Event::Residuals(given)));
                    }
                }
                DriverRequest::Compute => {
                    let at = self.now + self.sample_compute_time(worker);
                    let slot = self.worker_slot(worker);
                    slot.rejoins = 0;
                    let generation = slot.generation;
                    self.queue.push(at, SimEvent::Computed { worker, generation });
                }
                DriverRequest::GradientDiscarded => self.counts.add("thrown away", 1),
                DriverRequest::ClientDropped(client, step) => {
                    let control = self.worker_slot(worker).control.filter(|&c| self.is_open(c));
                    let Some(control) = control else {
                        self.exit_process(
                            process_id,
                            "it could not say that a client has gone".into(),
                            false,
                        );
                        return;
                    };
                    self.counts.add("dropped out", 1);
                    let session = SessionId(control as u64);
                    let dropped = coordinator::Event::ClientDropped { session, client, step };
                    self.send(control, UP, Message::Coordinator(dropped));
                }
                DriverRequest::Done => {
                    // A closed control stream needs no handling here, because the request that follows will
                    // fail too.
                    if let Some(control) = self.worker_slot(worker).control.filter(|&c| self.is_open(c)) {
                        self.counts.add("waited for the result", 1);
                        let done = coordinator::Event::WorkerDone { session: SessionId(control as u64) };
                        self.send(control, UP, Message::Coordinator(done));
                    }
                }
                DriverRequest::Leave { steps } => self.leave(worker, true, steps),
                DriverRequest::Abort { reason } => {
                    self.counts.add("diverged", 1);
                    self.send_final_message(worker, |session| coordinator::Event::Abort {
                        session: Some(session),
                        reason,
                        kind: Some(FailureKind::Diverged),
                    });
                }
            }
        }
        if !has_sent_request {
            return;
        }
        self.start_reply_timer(worker);
        if let Some(why) = self.worker_slot(worker).stop_reason.take() {
            self.exit_process(process_id, why, false);
        } else if is_broken
            || self.worker_slot(worker).is_evicted
            || !self.worker_slot(worker).control.is_some_and(|c| self.is_open(c))
        {
            self.schedule_rejoin(worker);
        }
    }

    /// Sends a request to a shard. Returns false if its stream is broken.
    fn send_to_shard(
        &mut self,
        worker: WorkerId,
        shard: ShardId,
        request: shard::Event<PushContents>,
    ) -> bool {
        let stream = self.worker_slot(worker).streams[shard.index()];
        self.worker_slot(worker).shard_received_at[shard.index()] = self.now;
        let is_open = self.is_open(stream);
        if is_open {
            self.send(stream, UP, Message::Shard(request));
        }
        is_open
    }

    fn leave(&mut self, worker: WorkerId, finished: bool, steps: u64) {
        let report = WorkerReport { finished, steps, ..WorkerReport::default() };
        self.send_final_message(worker, |session| coordinator::Event::WorkerLeft { session, report });
    }

    /// Sends a worker's final message. The worker exits once the coordinator has received it.
    fn send_final_message(
        &mut self,
        worker: WorkerId,
        make_event: impl FnOnce(SessionId) -> coordinator::Event,
    ) {
        let process_id = ProcessId::Worker(worker);
        let control = self.worker_slot(worker).control.filter(|&c| self.is_open(c));
        let Some(control) = control else {
            self.exit_process(process_id, "it could not leave in good order".into(), false);
            return;
        };
        let at = self.time_after(process_id, LEAVE_TIMEOUT_US);
        let slot = self.worker_slot(worker);
        slot.phase = WorkerPhase::Leaving;
        let generation = slot.generation;
        self.queue.push(at, SimEvent::LeaveTimeout { worker, generation });
        self.send(control, UP, Message::Coordinator(make_event(SessionId(control as u64))));
    }

    /// Asks a worker to leave. A waiting worker leaves immediately, and a busy worker leaves just before it
    /// would next wait.
    pub(super) fn leave_early(&mut self, worker: WorkerId) {
        let process_id = ProcessId::Worker(worker);
        let slot = self.worker_slot(worker);
        slot.is_leave_requested = true;
        let notices = slot.is_waiting();
        if notices && self.is_running(process_id) && !self.processes[&process_id].is_paused(self.now) {
            self.leave(worker, false, 0);
        }
    }

    pub(super) fn is_open(&self, stream: usize) -> bool {
        let connection = self.net.streams[stream].connection;
        connection.is_some_and(|c| self.net.connections[c].ends[UP].is_open())
    }

    /// Draws the duration of a worker's next computation, in microseconds.
    pub(super) fn sample_compute_time(&mut self, worker: WorkerId) -> u64 {
        let compute = self.config.compute;
        let slot = self.worker_slot(worker);
        slot.computed_steps += 1;
        let key = u64::from(worker.0) << 40 | u64::from(slot.generation) << 24 | slot.computed_steps;
        let slow = compute.straggler.filter(|(slow, _)| *slow == worker).map_or(1, |(_, factor)| factor);
        let mean = (compute.mean_us * slow) as f64;
        if compute.is_exponential {
            let unit = Rng::new(self.config.seed, RngPurpose::Simulation(1 << 60 | key)).unit();
            (-mean * libm::log(unit)).min(20.0 * mean) as u64
        } else {
            mean as u64
        }
    }

    pub(super) fn handle_computed(&mut self, worker: WorkerId, generation: u32) {
        let slot = &mut self.worker_slots[worker.index()];
        if slot.generation != generation
            || !matches!(slot.phase, WorkerPhase::Working) && !slot.is_rejoining()
        {
            return;
        }
        if slot.is_rejoining() {
            let driver = slot.driver.as_mut().expect("a rejoining worker has a driver");
            let (lineage_history, mut driver_requests) =
                (self.lineages.get_mut(&driver.lineage()), Vec::new());
            let lineage_history = lineage_history.expect("every lineage has a history");
            driver.compute(&self.config.problem, &mut lineage_history.gradients, &mut driver_requests);
            assert!(
                driver_requests.is_empty(),
                "{worker} made requests before it had rejoined: {driver_requests:?}"
            );
            return;
        }
        if let Some(reason) = slot.stop_reason.take() {
            self.exit_process(ProcessId::Worker(worker), reason, false);
            return;
        }
        let driver = slot.driver.as_mut().expect("a computing worker has a driver");
        if slot.is_leave_requested {
            self.leave(worker, false, 0);
            return;
        }
        let mut driver_requests = Vec::new();
        let lineage_history = self.lineages.get_mut(&driver.lineage()).expect("every lineage has a history");
        driver.compute(&self.config.problem, &mut lineage_history.gradients, &mut driver_requests);
        self.log.note(self.now, || format!("{worker} has computed {}", driver.steps()));
        self.perform_driver_requests(worker, driver_requests);
    }

    /// Makes a worker exit if it has waited too long for a reply, and otherwise restarts the timer. A timeout
    /// is legitimate only if a process was paused.
    pub(super) fn handle_reply_timeout(&mut self, worker: WorkerId, generation: u32, request: u64) {
        let process_id = ProcessId::Worker(worker);
        let timeout_us = self.processes[&process_id].global_duration(REPLY_TIMEOUT_US) - 1;
        let slot = &self.worker_slots[worker.index()];
        if slot.generation != generation || slot.request_count != request || !self.is_running(process_id) {
            return;
        }
        let last_received_at = match slot.phase {
            WorkerPhase::Joining => slot.control_received_at,
            WorkerPhase::Working => {
                let Some(driver) = &slot.driver else { return };
                let awaited = (0..slot.shard_received_at.len()).filter(|&shard| driver.awaits(shard));
                let Some(last_received_at) = awaited.map(|shard| slot.shard_received_at[shard]).min() else {
                    return;
                };
                last_received_at
            }
            _ => return,
        };
        if self.now >= last_received_at + timeout_us {
            let was_stopped = self.processes.values().any(|p| p.last_pause.1 > last_received_at);
            assert!(was_stopped, "{worker} received no reply for 30 s: {}", self.describe_waits());
            self.counts.add("silent", 1);
            self.exit_process(process_id, "nothing was said for 30 s".into(), false);
            return;
        }
        self.queue
            .push(last_received_at + timeout_us, SimEvent::ReplyTimeout { worker, generation, request });
    }

    /// Starts a worker's reply timeout, which restarts whenever the awaited peer sends a message.
    pub(super) fn start_reply_timer(&mut self, worker: WorkerId) {
        let at = self.time_after(ProcessId::Worker(worker), REPLY_TIMEOUT_US);
        let slot = self.worker_slot(worker);
        slot.request_count += 1;
        let (generation, request) = (slot.generation, slot.request_count);
        self.queue.push(at, SimEvent::ReplyTimeout { worker, generation, request });
    }
}
