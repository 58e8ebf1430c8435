//! Feeds events to a shard's core one at a time, and executes the resulting effects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use crossbeam::channel::Receiver;
use tokio::sync::{mpsc, oneshot};
use windlass_common::ids::ShardId;
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{ProfileSource, Report, SettledPushRecord, ShardReport};
use windlass_ps_core::SessionId;
use windlass_ps_core::replica::{DeferredOutput, GateDecision, ReplicationGate};
use windlass_ps_core::shard::{Effect, Event, Reply, Shard};
use windlass_transport::{Connection, Role};

use crate::clock;
use crate::connections::meter::Meters;
use crate::connections::push_payload::Gradient;
use crate::shard::message::{PendingReply, ReplyNote, ShardInput, ShardMessage};
use crate::shard::profiler::{ProfiledWork, Profiler};
use crate::shard::replica_log::NumberedEntry;

/// The maximum number of push records in a batch for the coordinator. A partial batch is sent at the next
/// tick.
const RECORD_BATCH_MAX: usize = 256;
/// The maximum number of log entries that a standby may lag during its initial sync. Beyond that, pushes wait
/// for the standby.
const UNCONFIRMED_ENTRIES_MAX: u64 = 64;

/// The outgoing reply queue of one session.
struct ReplyQueue {
    replies: mpsc::Sender<PendingReply>,
    /// The session's connection, which is closed if the queue overflows.
    connection: Connection,
    /// Whether replies cross a network or an emulated link, and so take time to arrive.
    is_remote: bool,
    /// Releases the withheld tail of a parameter frame that was started before the standby confirmed the
    /// update.
    release_tail: Option<oneshot::Sender<()>>,
}

/// A shard's core, with the sessions, replication state and meters needed to execute its effects.
pub(super) struct ShardExecutor {
    pub(super) shard: Shard<Gradient>,
    /// The shard's input queue.
    pub(super) queue: Receiver<ShardInput>,
    /// The reply queue of each attached session.
    sessions: HashMap<SessionId, ReplyQueue>,
    /// The records of settled pushes that are waiting to be sent to the coordinator as a batch.
    records: Vec<SettledPushRecord>,
    /// The effects that the core has produced and that are not yet executed or deferred.
    effects: Vec<Effect>,
    /// Defers effects until the standby has confirmed the state that they expose.
    gate: ReplicationGate,
    /// The channel for replication log entries, or `None` without a standby.
    standby: Option<mpsc::UnboundedSender<NumberedEntry>>,
    /// Whether links to all workers are emulated.
    has_emulated_links: bool,
    /// Whether the coordinator has to learn of each reply to a worker.
    is_simulated: bool,
    /// Whether workers receive `Reply::Held` receipts. In modes that do not need them, each would wake a
    /// worker unnecessarily.
    sends_receipts: bool,
    /// The number of the log entry whose confirmation puts the standby in sync. Set to `u64::MAX` once that
    /// has been reported.
    in_sync_at_entry: Option<u64>,
    /// The last evaluation point that has been reported.
    evaluation_point: u64,
    /// The counters for traffic and busy time.
    meters: Arc<Meters>,
    profiler: Profiler,
    /// Messages for the coordinator, in order.
    pub(super) outbox: Vec<ShardMessage>,
}

impl ShardExecutor {
    /// Creates an executor and executes `initial_effects`.
    pub(super) fn new(
        (id, plan): (ShardId, &Plan),
        shard: Shard<Gradient>,
        initial_effects: Vec<Effect>,
        queue: Receiver<ShardInput>,
        meters: &Arc<Meters>,
    ) -> Self {
        // All shards have the same rounds, so the timings of shard 0 are representative.
        let has_rounds = id == ShardId(0) && matches!(plan.mode, Mode::Fedavg(_));
        let sends_receipts = shard.needs_receipts();
        let evaluation_point = shard.evaluation_points_after(0).next().map_or(0, |(point, _)| point);
        let mut executor = Self {
            shard,
            queue,
            sessions: HashMap::new(),
            records: Vec::new(),
            effects: initial_effects,
            gate: ReplicationGate::default(),
            standby: None,
            has_emulated_links: plan.emulated_links().has_links(),
            is_simulated: plan.is_simulated(),
            sends_receipts,
            in_sync_at_entry: None,
            evaluation_point,
            meters: Arc::clone(meters),
            profiler: Profiler::new(meters.recorder(ProfileSource::Shard(id), has_rounds)),
            outbox: Vec::new(),
        };
        executor.drain_effects();
        executor
    }

    /// Passes an event to the core and executes its effects.
    pub(super) fn handle_event(&mut self, event: Event<Gradient>) {
        let started = Instant::now();
        if let Event::SessionClosed { session } = event {
            self.sessions.remove(&session);
        }
        let (now, work) = (clock::now(), ProfiledWork::from_event(&event));
        self.shard.handle(now, event, &mut self.effects);
        if let Some(work) = work {
            self.profiler.record(work, now, clock::now());
        }
        // Read the traffic counters before sending the replies, because those belong to the next step.
        let reached = self.new_evaluation_points();
        self.drain_effects();
        if !reached.is_empty() {
            self.flush_records();
            self.outbox.extend(reached.into_iter().rev().map(ShardMessage::Report));
        }
        let is_far_behind = self.gate.unconfirmed_count() > UNCONFIRMED_ENTRIES_MAX;
        if is_far_behind && self.standby.is_some() && !self.gate.is_closed() {
            self.close_gate();
        }
        self.meters.add_busy_time(started.elapsed());
    }

    /// Reports of the evaluation points that the shard has just reached, newest first.
    fn new_evaluation_points(&mut self) -> Vec<Report> {
        let (mut reports, last) = (Vec::new(), self.evaluation_point);
        for (point, at) in self.shard.evaluation_points_after(last) {
            self.evaluation_point = self.evaluation_point.max(point);
            reports.push(Report::EvaluationPoint { point, at_us: at.0, meter: self.meters.total() });
        }
        reports
    }

    /// Lets the shard check its timeouts, and flushes the accumulated push records.
    pub(super) fn tick(&mut self) {
        self.shard.handle(clock::now(), Event::Tick, &mut self.effects);
        self.gate.tick(clock::now(), &mut self.effects);
        self.drain_effects();
        self.flush_records();
    }

    /// Handles an input. Returns false if the shard should stop.
    pub(super) fn handle_input(&mut self, input: ShardInput) -> bool {
        match input {
            ShardInput::Attach { session, replies, connection } => {
                let is_remote = self.has_emulated_links || !connection.is_local();
                self.sessions
                    .insert(session, ReplyQueue { replies, connection, is_remote, release_tail: None });
            }
            ShardInput::Event(event, _permit) => self.handle_event(event),
            // A shard that has lost an in-sync standby waits for the coordinator's decision.
            ShardInput::Replicate(..) if self.gate.is_closed() => {}
            ShardInput::Replicate(entry_sender) => {
                self.gate = ReplicationGate::default();
                self.standby = Some(entry_sender);
                self.shard.begin_replication(&mut self.effects);
                self.drain_effects();
            }
            ShardInput::Confirmed(number) => self.handle_confirmation(number),
            ShardInput::StandbyLost(why) => self.handle_standby_lost(why),
            ShardInput::Wake => {}
            ShardInput::Stop => return false,
        }
        true
    }

    fn drain_effects(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            let sessions = &self.sessions;
            let is_remote = |to| sessions.get(&to).is_some_and(|queue: &ReplyQueue| queue.is_remote);
            match self.gate.submit(effect, is_remote) {
                GateDecision::Proceed(effect) => self.execute_effect(effect),
                GateDecision::SendAllButTail(session, reply) => {
                    let (release_tail, ends) = oneshot::channel();
                    self.send_reply(session, PendingReply { tail_released: Some(ends), ..reply.into() });
                    if let Some(queue) = self.sessions.get_mut(&session) {
                        queue.release_tail = Some(release_tail);
                    }
                }
                GateDecision::Defer => {}
            }
        }
        self.effects = effects;
    }

    fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Replicate => self.send_log_entry(),
            Effect::Reply { reply: Reply::Held { .. }, .. } if !self.sends_receipts => {}
            Effect::Reply { session, reply } => self.send_reply(session, reply.into()),
            Effect::Record(record) => {
                self.records.push(record);
                if self.records.len() >= RECORD_BATCH_MAX {
                    self.flush_records();
                }
            }
            Effect::Report(Report::Shard(report)) => {
                let queue_length = u32::try_from(self.queue.len()).unwrap_or(u32::MAX);
                self.outbox.push(ShardMessage::Report(Report::Shard(ShardReport { queue_length, ..report })));
            }
            Effect::Report(report) => {
                // These reports cover every record so far, so the records go first.
                if let Report::CheckpointTaken { .. } | Report::Flushed { .. } | Report::RestartPoint { .. } =
                    report
                {
                    self.flush_records();
                }
                self.outbox.push(ShardMessage::Report(report));
            }
            Effect::SaveImage { checkpoint, image } => {
                self.outbox.push(ShardMessage::Image { checkpoint, image });
            }
            Effect::Export { kind, pieces } => self.outbox.push(ShardMessage::Export { what: kind, pieces }),
            Effect::ExportRound { cohort } => {
                self.outbox.push(ShardMessage::RoundPart(self.shard.round_part(&cohort)))
            }
            Effect::FinalResult { snapshot, tables, partial } => {
                self.flush_records();
                self.outbox.push(ShardMessage::Final { snapshot, tables, partial });
            }
        }
    }

    fn send_log_entry(&mut self) {
        let number = self.gate.next_entry_number();
        let Some((log_entry, floats)) = self.shard.next_log_entry() else { return };
        if let Some(standby) = &self.standby {
            // If the receiver was dropped, the replication task reports the loss.
            let _ = standby.send(NumberedEntry { number, log_entry, floats });
        }
    }

    fn handle_confirmation(&mut self, number: u64) {
        let mut releases = Vec::new();
        self.gate.confirm(number, &mut releases);
        for released in releases {
            match released {
                DeferredOutput::Effect(effect) => self.execute_effect(effect),
                DeferredOutput::ReplyTail(session) => {
                    let release_tail =
                        self.sessions.get_mut(&session).and_then(|queue| queue.release_tail.take());
                    // Sending fails harmlessly if the stream has ended.
                    let _ = release_tail.map(|release_tail| release_tail.send(()));
                }
            }
        }
        match self.in_sync_at_entry {
            // The slow transfer of the full state is done. The entries still in flight are quick, so
            // replication can become synchronous.
            None if self.standby.is_some() => self.close_gate(),
            Some(in_sync_at) if number >= in_sync_at => {
                self.in_sync_at_entry = Some(u64::MAX);
                self.outbox.push(ShardMessage::Report(Report::Replicated));
            }
            _ => {}
        }
    }

    /// Makes replication synchronous: from now on, effects wait until the standby has confirmed the state
    /// that they expose.
    fn close_gate(&mut self) {
        self.shard.log_sync_complete(&mut self.effects);
        self.drain_effects();
        self.gate.close();
        self.in_sync_at_entry = Some(self.gate.last_sent());
    }

    fn handle_standby_lost(&mut self, reason: String) {
        let had_standby = self.standby.take().is_some();
        if !self.gate.is_closed() {
            self.shard.end_replication();
            self.outbox.push(ShardMessage::Report(Report::ReplicationFailed { reason }));
        } else if had_standby {
            // The gate stays closed, so no new state is exposed until the coordinator has decided how to
            // proceed.
            self.outbox.push(ShardMessage::Report(Report::StandbyLost { reason }));
        }
    }

    fn send_reply(&mut self, session: SessionId, mut reply: PendingReply) {
        let Some(ReplyQueue { replies, connection, .. }) = self.sessions.get(&session) else { return };
        if self.is_simulated && matches!(connection.peer(), Role::Worker(_)) {
            let note = ReplyNote::of(&mut reply);
            self.outbox.extend(note.map(|note| ShardMessage::Replied { session, note }));
        }
        if let Err(error) = replies.try_send(reply) {
            // Disconnect a peer that does not read its replies instead of waiting for it. It can reconnect
            // and retry.
            tracing::warn!(peer = %connection.peer(), %error, "closing a connection whose peer is not reading responses");
            connection.close(1, "responses were not read");
            self.sessions.remove(&session);
        }
    }

    pub(super) fn flush_records(&mut self) {
        if !self.records.is_empty() {
            // The next batch will be about the same size.
            let next = Vec::with_capacity(self.records.len());
            let records = std::mem::replace(&mut self.records, next);
            self.outbox.push(ShardMessage::Report(Report::Records(records)));
        }
    }
}
