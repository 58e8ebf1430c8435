//! Hands events to one shard in turn, and carries out the effects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use crossbeam::channel::Receiver;
use tokio::sync::{mpsc, oneshot};
use windlass_common::wire::{Record, Report, ShardReport};
use windlass_ps_core::SessionId;
use windlass_ps_core::replica::{Gate, Passed, Released};
use windlass_ps_core::shard::{Effect, Event, Reply, Shard};
use windlass_transport::Connection;

use crate::clock;
use crate::connections::meter::Meters;
use crate::connections::push_payload::Gradient;
use crate::shard::message::{Input, PendingReply, ShardMessage};
use crate::shard::profiler::{Profiled, Profiler};
use crate::shard::replica_log::NumberedEntry;

/// Records go to the coordinator when there are this many, or at the next tick.
const RECORDS_MAX: usize = 256;
/// Entries that a standby may be behind while it is being filled. Beyond that, workers that push wait for it.
const UNCONFIRMED_MAX: u64 = 64;

/// A session that the shard can answer.
struct ReplyQueue {
    answers: mpsc::Sender<PendingReply>,
    connection: Connection,
    /// Whether answers travel over a network or an emulated link, and so take time.
    is_far: bool,
    /// Releases the end of the values that the session is sent before their standby has confirmed them.
    end: Option<oneshot::Sender<()>>,
}

/// A shard, and what its process knows beside it.
pub(super) struct ShardExecutor {
    pub(super) shard: Shard<Gradient>,
    /// The queue of inputs, of which only the length is read here.
    queue: Receiver<Input>,
    sessions: HashMap<SessionId, ReplyQueue>,
    records: Vec<Record>,
    effects: Vec<Effect>,
    /// Holds effects back until the standby has confirmed what they show.
    gate: Gate,
    standby: Option<mpsc::UnboundedSender<NumberedEntry>>,
    /// Whether links to all workers are emulated.
    has_links: bool,
    /// Whether workers are sent receipts. Where these do not matter, each would wake a worker for nothing.
    sends_receipts: bool,
    /// The standby is complete when it has confirmed the entry with this number. `u64::MAX` once that is
    /// reported.
    full_at: Option<u64>,
    /// The last evaluation point that has been reported.
    evaluation_point: u64,
    meters: Arc<Meters>,
    profiler: Profiler,
    /// Messages for the coordinator, in order.
    pub(super) outbox: Vec<ShardMessage>,
}

impl ShardExecutor {
    /// An executor that first carries out the effects in `early`.
    pub(super) fn new(
        shard: Shard<Gradient>,
        early: Vec<Effect>,
        queue: Receiver<Input>,
        (meters, has_links): (Arc<Meters>, bool),
        profiler: Profiler,
    ) -> Self {
        let sends_receipts = shard.receipts_matter();
        let evaluation_point = shard.evaluation_points_after(0).next().map_or(0, |(point, _)| point);
        let mut desk = Self {
            shard,
            queue,
            sessions: HashMap::new(),
            records: Vec::new(),
            effects: early,
            gate: Gate::default(),
            standby: None,
            has_links,
            sends_receipts,
            full_at: None,
            evaluation_point,
            meters,
            profiler,
            outbox: Vec::new(),
        };
        desk.act();
        desk
    }

    /// Handles one event.
    pub(super) fn handle(&mut self, event: Event<Gradient>) {
        let begun = Instant::now();
        if let Event::Closed { session } = event {
            self.sessions.remove(&session);
        }
        let (now, work) = (clock::now(), Profiled::event(&event));
        self.shard.handle(now, event, &mut self.effects);
        if let Some(work) = work {
            self.profiler.record(work, now, clock::now());
        }
        // The bytes are read first, because the replies belong to the next step.
        let reached = self.new_evaluation_points();
        self.act();
        if !reached.is_empty() {
            self.tell_records();
            self.outbox.extend(reached.into_iter().rev().map(ShardMessage::Report));
        }
        let is_far_behind = self.gate.unconfirmed() > UNCONFIRMED_MAX;
        if is_far_behind && self.standby.is_some() && !self.gate.is_shut() {
            self.shut();
        }
        self.meters.worked(begun.elapsed());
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

    /// Lets the shard check its time limits, and passes on the records that have gathered.
    pub(super) fn tick(&mut self) {
        self.shard.handle(clock::now(), Event::Tick, &mut self.effects);
        self.gate.tick(clock::now(), &mut self.effects);
        self.act();
        self.tell_records();
    }

    /// Takes an input; false if it is the last.
    pub(super) fn take(&mut self, input: Input) -> bool {
        match input {
            Input::Attach { session, answers, connection } => {
                let is_far = self.has_links || !connection.is_local();
                self.sessions.insert(session, ReplyQueue { answers, connection, is_far, end: None });
            }
            Input::Event(event, _place) => self.handle(event),
            // A shard that has lost a complete standby waits for the coordinator's decision.
            Input::Replicate(..) if self.gate.is_shut() => {}
            Input::Replicate(tell) => {
                self.gate = Gate::default();
                self.standby = Some(tell);
                self.shard.begin_replication(&mut self.effects);
                self.act();
            }
            Input::Confirmed(number) => self.confirmed(number),
            Input::StandbyGone(why) => self.standby_gone(why),
            Input::Wake => {}
            Input::Stop => return false,
        }
        true
    }

    fn act(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            let sessions = &self.sessions;
            let is_far = |to| sessions.get(&to).is_some_and(|addressee: &ReplyQueue| addressee.is_far);
            match self.gate.pass(effect, is_far) {
                Passed::Now(effect) => self.carry_out(effect),
                Passed::Begun(session, reply) => {
                    let (end, ends) = oneshot::channel();
                    self.answer(session, PendingReply { reply, ends: Some(ends) });
                    if let Some(addressee) = self.sessions.get_mut(&session) {
                        addressee.end = Some(end);
                    }
                }
                Passed::Waits => {}
            }
        }
        self.effects = effects;
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Replicate => self.replicate(),
            Effect::Reply { reply: Reply::Held { .. }, .. } if !self.sends_receipts => {}
            Effect::Reply { session, reply } => self.answer(session, reply.into()),
            Effect::Record(record) => {
                self.records.push(record);
                if self.records.len() >= RECORDS_MAX {
                    self.tell_records();
                }
            }
            Effect::Report(Report::Shard(report)) => {
                let queue = u32::try_from(self.queue.len()).unwrap_or(u32::MAX);
                self.outbox.push(ShardMessage::Report(Report::Shard(ShardReport { queue, ..report })));
            }
            Effect::Report(report) => {
                // These reports cover every record so far, so the records go first.
                if let Report::Taken { .. } | Report::Flushed { .. } | Report::RestartPoint { .. } = report {
                    self.tell_records();
                }
                self.outbox.push(ShardMessage::Report(report));
            }
            Effect::Image { checkpoint, image } => {
                self.outbox.push(ShardMessage::Image { checkpoint, image });
            }
            Effect::Export { what, pieces } => self.outbox.push(ShardMessage::Export { what, pieces }),
            Effect::Final { snapshot, tables, partial } => {
                self.tell_records();
                self.outbox.push(ShardMessage::Final { snapshot, tables, partial });
            }
        }
    }

    fn replicate(&mut self) {
        let number = self.gate.number();
        let Some((log_entry, floats)) = self.shard.next_entry() else { return };
        if let Some(standby) = &self.standby {
            // If the receiver is gone, the task that had it reports the loss.
            let _ = standby.send(NumberedEntry { number, log_entry, floats });
        }
    }

    fn confirmed(&mut self, number: u64) {
        let mut shown = Vec::new();
        self.gate.confirmed(number, &mut shown);
        for released in shown {
            match released {
                Released::Effect(effect) => self.carry_out(effect),
                Released::End(session) => {
                    let end = self.sessions.get_mut(&session).and_then(|addressee| addressee.end.take());
                    // If the stream has ended, nothing waits for this.
                    let _ = end.map(|end| end.send(()));
                }
            }
        }
        match self.full_at {
            // The whole state came first and took long. The entries on their way will not.
            None if self.standby.is_some() => self.shut(),
            Some(full) if number >= full => {
                self.full_at = Some(u64::MAX);
                self.outbox.push(ShardMessage::Report(Report::Replicated));
            }
            _ => {}
        }
    }

    /// From here on, effects wait until the standby has confirmed what they show.
    fn shut(&mut self) {
        self.shard.all_logged(&mut self.effects);
        self.act();
        self.gate.shut();
        self.full_at = Some(self.gate.told());
    }

    fn standby_gone(&mut self, why: String) {
        let was_fed = self.standby.take().is_some();
        if !self.gate.is_shut() {
            self.shard.end_replication();
            self.outbox.push(ShardMessage::Report(Report::NotReplicated { why }));
        } else if was_fed {
            // Nothing is shown any more until the coordinator has decided.
            self.outbox.push(ShardMessage::Report(Report::StandbyLost { why }));
        }
    }

    fn answer(&mut self, session: SessionId, answer: PendingReply) {
        let Some(ReplyQueue { answers, connection, .. }) = self.sessions.get(&session) else { return };
        if let Err(error) = answers.try_send(answer) {
            // A peer that does not read its answers is cut off, not waited for. It can connect and ask again.
            tracing::warn!(peer = %connection.peer(), %error, "closing a connection whose peer is not reading responses");
            connection.close(1, "responses were not read");
            self.sessions.remove(&session);
        }
    }

    fn tell_records(&mut self) {
        if !self.records.is_empty() {
            // About as many will gather until the next tick.
            let next = Vec::with_capacity(self.records.len());
            let records = std::mem::replace(&mut self.records, next);
            self.outbox.push(ShardMessage::Report(Report::Records(records)));
        }
    }
}
