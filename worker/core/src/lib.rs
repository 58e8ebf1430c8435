//! Decides in which order a worker pulls and pushes, and what it repeats after it was cut off.
//!
//! [`Worker`] takes events and gives effects. It holds no values and no gradients, opens no socket and reads
//! no clock: whoever drives it moves the bytes.
//!
//! With two gradients in flight whoever drives it computes the next one while a push is on its way and is
//! answered. It has two buffers of values: it computes on the one that [`Worker::latest_buffer`] names when it
//! begins, and puts what comes into the one that [`Worker::incoming_buffer`] names. When the answer is complete,
//! [`Worker::has_pipelined_gradient`] says whether what it has computed meanwhile is the gradient of the next push; if not,
//! it is thrown away, and the next is computed on the newest values.
//!
//! The values that come with push k are for the gradient of step k + 2, and the pull names that step: so the
//! bound of ssp holds for every gradient as with one in flight. With values V0, V1, ..., of which V(k + 1) comes
//! with the answer to push k, g0 and g1 are computed on V0, g2 on V1, g3 on V2. A push names as its base what
//! was newest when the push before it was made.

pub mod collective;
mod encoder;
mod event;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use windlass_common::ids::{ClientId, Lineage, Sequence, Step, Version};
use windlass_common::wire::{Outcome, ResumePoint};

pub use encoder::{Encoder, Payload};
pub use event::{
    AckPolicy, Effect, Event, Pull, Push, PushResult, Reply, ResidualFeedback, ResidualVersion, Work,
};

/// One gradient that is not acknowledged everywhere.
#[derive(Clone, Copy, Debug)]
struct InFlightPush {
    sequence: Sequence,
    step: Step,
    work: Work,
}

/// A checkpoint for which a shard wants what has been left out.
#[derive(Clone, Copy, Debug)]
struct ResidualRequest {
    checkpoint: u64,
    /// The first push that is not in it.
    next: ResumePoint,
    all: bool,
}

#[derive(Clone, Debug, Default)]
struct ShardLink {
    /// The versions of this shard's values that the buffers hold.
    cached_versions: [Option<Version>; 2],
    /// The version that the next gradient is computed on, if that is done while the one before is in flight.
    pipelined_base: Option<Version>,
    /// The version that the gradient in flight was computed on.
    base: Version,
    /// The version of the last pull, even if it is of an earlier lineage.
    last_pulled: Version,
    /// The step that the last values are for.
    step: Step,
    awaits_ack: bool,
    awaits_parameters: bool,
    push_result: Option<PushResult>,
    /// Whether the push that was sent again is void there, since this worker had left.
    is_void: bool,
    /// A checkpoint for which something is to be given.
    residual_request: Option<ResidualRequest>,
    /// Who is to be trained, by this shard's account.
    clients: Vec<ClientId>,
}

/// What has to be the same in the residuals that each shard is given for a checkpoint in a round.
#[derive(Clone, Copy, Debug)]
struct RoundResidualExport {
    checkpoint: u64,
    /// The first step of which no push is in the checkpoint.
    first_excluded_step: Step,
    /// Whether a late push of an earlier step has been taken since. Its residual is not in what was given.
    is_outdated: bool,
}

/// A worker: what it has, what it has sent, and what it waits for.
#[derive(Clone, Debug)]
pub struct Worker {
    ack_policy: AckPolicy,
    /// Gradients that are computed while one is on its way: 0 or 1.
    lookahead: u64,
    /// The history that what it has is of.
    lineage: Option<Lineage>,
    links: Vec<ShardLink>,
    /// The buffer with the newest values at hand.
    latest_buffer: usize,
    /// The next push.
    next: ResumePoint,
    in_flight: Option<InFlightPush>,
    /// A push that every shard has, by what was said when the worker joined again. It may only be held, and
    /// comes to nothing where the run goes on from copies without it; values that come are made with it.
    held: Option<InFlightPush>,
    /// The last push of this life and history that every shard has taken, and its step.
    last_completed_push: Option<ResumePoint>,
    /// The first push that was made for the step of the last.
    round_first_push: ResumePoint,
    /// The last checkpoint in a round for which a shard was given residuals.
    last_residual_export: Option<RoundResidualExport>,
    /// Where to go on when it is known what has become of a push that some shard may have had when this worker
    /// joined again.
    pending_resume: Option<ResumePoint>,
    wants_parameters: bool,
    /// Whether they are to be the result: this worker makes no further push.
    is_done: bool,
    /// Whether the values at hand are those for the next push's step.
    is_ready: bool,
    /// Whether the values that were pulled last are of an earlier lineage or of another step than the next push.
    /// What is computed on them is dropped.
    has_obsolete_parameters: bool,
    /// Whether the next push has the gradient of the last one, and must be as stale as that.
    is_repeat_push: bool,
    is_training_finished: bool,
}

impl Worker {
    /// A worker of a run with this many shards; it waits to be admitted.
    pub fn new(shards: usize, ack_policy: AckPolicy) -> Self {
        Self {
            ack_policy,
            lookahead: 0,
            lineage: None,
            latest_buffer: 0,
            links: vec![ShardLink::default(); shards],
            next: ResumePoint::default(),
            in_flight: None,
            held: None,
            last_completed_push: None,
            round_first_push: ResumePoint::default(),
            last_residual_export: None,
            pending_resume: None,
            wants_parameters: false,
            is_done: false,
            is_ready: false,
            has_obsolete_parameters: false,
            is_repeat_push: false,
            is_training_finished: false,
        }
    }

    /// The same worker with so many gradients in flight, of which one is computed: 1, as it is without this,
    /// or 2.
    ///
    /// # Panics
    /// If it is another number, or 2 where a receipt is enough to go on.
    pub fn with_in_flight(self, in_flight: u32) -> Self {
        let is_possible = in_flight == 1 || in_flight == 2 && self.ack_policy == AckPolicy::Settled;
        assert!(
            is_possible,
            "{in_flight} gradients in flight where a push waits until {:?}",
            self.ack_policy
        );
        Self { lookahead: u64::from(in_flight - 1), ..self }
    }

    /// Whether it makes no further push, and waits for the result.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// The step of the next push. With one gradient in flight the values at hand are for that.
    pub fn step(&self) -> Step {
        self.next.step
    }

    /// The version of the newest values at hand on the first shard.
    pub fn version(&self) -> Option<Version> {
        self.links.first()?.cached_versions[self.latest_buffer]
    }

    /// Who is to be trained on the values at hand; empty where the worker trains on all that it has.
    pub fn clients(&self) -> &[ClientId] {
        // A shard lacks at least what comes after that which it has: the longest list has all that some shard
        // lacks.
        let current = self.links.iter().filter(|l| l.step == self.next.step);
        current.map(|l| l.clients.as_slice()).max_by_key(|clients| clients.len()).unwrap_or_default()
    }

    /// The buffer, 0 or 1, with the newest values at hand: a gradient that is begun now is computed on these,
    /// and what comes meanwhile does not touch them. With one gradient in flight there is only buffer 0.
    pub fn latest_buffer(&self) -> usize {
        self.latest_buffer
    }

    /// The buffer into which values come.
    pub fn incoming_buffer(&self) -> usize {
        if self.lookahead == 0 { self.latest_buffer } else { 1 - self.latest_buffer }
    }

    /// Whether the gradient that is or was computed while the last push was on its way is that of the next
    /// push. Otherwise there is none, or it is of another step or history: the next is computed on the values
    /// at hand.
    pub fn has_pipelined_gradient(&self) -> bool {
        self.links.iter().all(|link| link.pipelined_base.is_some())
    }

    /// A gradient that was computed ahead is not that of the next push after all: that is computed on the
    /// newest values.
    pub fn discard_pipelined_gradient(&mut self) {
        self.links.iter_mut().for_each(|link| link.pipelined_base = None);
    }

    /// Notes that the next push sends the last gradient again, although a pull lies between them.
    pub fn repeat_push(&mut self) {
        self.is_repeat_push = self.ack_policy == AckPolicy::Held;
    }

    /// Notes that the parameters have been replaced. The next pull asks for the current round again.
    pub fn invalidate(&mut self) {
        self.is_ready = false;
    }

    /// Notes that the buffers no longer hold what was pulled.
    pub fn clear_cached_versions(&mut self) {
        self.links.iter_mut().for_each(|link| link.cached_versions = [None; 2]);
    }

    /// Starts a further training. The next pull learns its first step from the shards.
    pub fn begin_training(&mut self) {
        (self.is_ready, self.is_training_finished, self.next.step) = (false, false, Step(0));
        (self.last_completed_push, self.last_residual_export, self.held) = (None, None, None);
    }

    /// Whether the shard still owes an answer.
    pub fn awaits(&self, shard: usize) -> bool {
        let link = &self.links[shard];
        link.awaits_ack || link.awaits_parameters
    }

    /// Whether any shard still owes an answer.
    pub fn is_busy(&self) -> bool {
        (0..self.links.len()).any(|shard| self.awaits(shard))
    }

    /// Takes in what has happened and adds what is to be done to `out`.
    ///
    /// # Panics
    /// If values or a push are asked for while an earlier request is not done, or a push before the first
    /// values.
    pub fn handle(&mut self, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Admitted { lineage, next, from_replicas } => match self.lineage.replace(lineage) {
                Some(before) if before != lineage => self.handle_new_lineage(next, from_replicas, out),
                _ => self.handle_admission(next, out),
            },
            Event::Pull => {
                assert!(!self.is_busy(), "one request is in flight at a time");
                self.wants_parameters = true;
                self.discard_pipelined_gradient();
                // In a round, who asks again has no further client to train in this one.
                let is_done = self.ack_policy == AckPolicy::HeldInRound && self.is_ready;
                let step = if is_done { self.next.step.next() } else { self.next.step };
                self.pull_from_all(step, out);
            }
            Event::PullFinal => {
                assert!(!self.is_busy(), "one request is in flight at a time");
                (self.wants_parameters, self.is_done) = (true, true);
                self.discard_pipelined_gradient();
                self.pull_from_all(self.next.step, out);
            }
            Event::Push { work, pull } => {
                assert!(!self.is_busy(), "one request is in flight at a time");
                let ResumePoint { sequence, step } = self.next;
                let repeats = std::mem::take(&mut self.is_repeat_push);
                if self.has_obsolete_parameters {
                    self.links.iter_mut().for_each(|link| link.base = link.last_pulled);
                    out.extend([
                        Effect::Feedback(ResidualFeedback::Undone),
                        Effect::PushCompleted(PushResult::Unused),
                    ]);
                    self.wants_parameters = pull;
                    if pull {
                        self.pull_from_all(step, out);
                    }
                    return;
                }
                if self.round_first_push.step != step {
                    self.round_first_push = self.next;
                }
                self.wants_parameters = pull;
                self.in_flight = Some(InFlightPush { sequence, step, work });
                let compute_buffer = self.latest_buffer;
                for link in &mut self.links {
                    let latest = link.cached_versions[compute_buffer]
                        .expect("a gradient is computed on values that were pulled");
                    // A rollback may have lost the version that a repeated gradient was computed on.
                    link.base =
                        if repeats { link.base.min(latest) } else { link.pipelined_base.unwrap_or(latest) };
                    link.pipelined_base = (self.lookahead > 0).then_some(latest);
                }
                self.send_push(out);
            }
            Event::Reply { shard, reply } => self.handle_reply(shard, reply, out),
        }
    }

    fn handle_admission(&mut self, next: ResumePoint, out: &mut Vec<Effect>) {
        let (busy, incoming) = (self.is_busy(), self.incoming_buffer());
        for link in &mut self.links {
            if link.awaits_parameters {
                // What was on its way may have come in part: what is in that buffer is of no one version.
                link.cached_versions[incoming] = None;
            }
            (link.awaits_ack, link.awaits_parameters) = (false, false);
            link.residual_request = None;
        }
        self.is_ready = false;
        if self.ack_policy != AckPolicy::Settled {
            // Whatever the shards held of this worker is void, and so is what was on its way: it is computed
            // again.
            self.next = next;
            if self.in_flight.take().is_some() {
                out.push(Effect::Feedback(ResidualFeedback::Undone));
                out.push(Effect::PushCompleted(PushResult::Unused));
            }
            if busy && self.wants_parameters {
                self.pull_from_all(next.step, out);
            }
            return;
        }
        if self.held.is_some_and(|held| held.sequence >= next.sequence) {
            self.held = None;
            out.extend([
                Effect::Feedback(ResidualFeedback::Undone),
                Effect::PushCompleted(PushResult::Unused),
            ]);
        }
        let still_counts = |p: &InFlightPush| p.sequence >= next.sequence && p.step >= next.step;
        if self.in_flight.as_ref().is_some_and(still_counts) {
            // Some shard lacks it and it still counts: it is sent again to all, who know it by its number.
            self.send_push(out);
            return;
        }
        let computed = self.in_flight.map_or(self.next.step, |pushed| pushed.step.next());
        if computed != next.step {
            self.discard_pipelined_gradient();
            // A worker that rejoins between a pull and its push, as in a lookup, has the values of the wrong step.
            self.has_obsolete_parameters |= !busy && self.version().is_some();
        }
        self.next = next;
        if let Some(pushed) = self.in_flight.take() {
            if pushed.sequence < next.sequence && next.step <= pushed.step {
                // It was held when this worker was cut off, and is void: its step is made again.
                out.extend([
                    Effect::Feedback(ResidualFeedback::Undone),
                    Effect::PushCompleted(PushResult::Unused),
                ]);
            } else if pushed.sequence < next.sequence {
                // It may have been applied or be void, and not the same on every shard. Each answers with that.
                (self.in_flight, self.pending_resume) = (Some(pushed), Some(next));
                self.send_push(out);
                return;
            } else {
                // The others are beyond its step.
                let all = 0..self.links.len();
                out.extend(all.map(|shard| Effect::Feedback(ResidualFeedback::Unused { shard })));
                self.complete_push(pushed, PushResult::Unused, out);
            }
        }
        if busy && self.wants_parameters {
            self.pull_from_all(next.step, out);
        }
    }

    /// What is left out of this push goes into the next one.
    fn complete_push(&mut self, pushed: InFlightPush, result: PushResult, out: &mut Vec<Effect>) {
        self.last_completed_push = Some(ResumePoint { sequence: pushed.sequence, step: pushed.step });
        if let Some(export) = &mut self.last_residual_export {
            export.is_outdated |= pushed.step < export.first_excluded_step;
        }
        out.push(Effect::Feedback(ResidualFeedback::Committed));
        self.send_due_residuals(out);
        out.push(Effect::PushCompleted(result));
    }

    fn complete_held_push(&mut self, out: &mut Vec<Effect>) {
        if let Some(held) = self.held.take() {
            self.complete_push(held, PushResult::Applied, out);
        }
    }

    fn handle_new_lineage(&mut self, next: ResumePoint, from_replicas: bool, out: &mut Vec<Effect>) {
        let busy = self.is_busy();
        for link in &mut self.links {
            (link.awaits_ack, link.awaits_parameters) = (false, false);
            (link.cached_versions, link.pipelined_base) = ([None; 2], None);
            (link.push_result, link.residual_request) = (None, None);
        }
        (self.last_completed_push, self.last_residual_export, self.pending_resume) = (None, None, None);
        // Who was told of an end is needed again if the run has gone back before that. Copies may be of a
        // lineage that went back while this worker was away, so that only the shards can tell.
        self.is_done &= !self.is_training_finished;
        (self.is_ready, self.has_obsolete_parameters, self.is_training_finished) = (false, true, false);
        let last = std::mem::replace(&mut self.next, next);
        let pushed = self.in_flight.take().or(self.held.take());
        let has_arrived = pushed.is_some_and(|pushed| pushed.sequence < next.sequence);
        if from_replicas && self.ack_policy == AckPolicy::Settled && has_arrived {
            // Primaries that go on may only hold this push. A standby that is promoted next does not.
            self.held = pushed;
            if !self.wants_parameters {
                self.complete_held_push(out);
            }
        } else {
            // Pushes for a round that is not over are made again, and the encoder remembers what was before
            // them.
            let is_same_round =
                self.ack_policy == AckPolicy::HeldInRound && next.sequence >= self.round_first_push.sequence;
            let feedback = match next.sequence.cmp(&pushed.map_or(last.sequence, |pushed| pushed.sequence)) {
                // A push with the same number may be of another history. Shards tell what had been left out.
                _ if !from_replicas => ResidualFeedback::Reset,
                Ordering::Less if is_same_round => ResidualFeedback::Undone,
                Ordering::Less => ResidualFeedback::Reset,
                Ordering::Equal => ResidualFeedback::Undone,
                Ordering::Greater => ResidualFeedback::Committed,
            };
            if feedback == ResidualFeedback::Reset {
                self.round_first_push = next;
            }
            out.push(Effect::Feedback(feedback));
            if pushed.is_some() {
                out.push(Effect::PushCompleted(PushResult::Unused));
            }
        }
        if busy && self.wants_parameters {
            self.pull_from_all(next.step, out);
        }
    }

    fn send_push(&mut self, out: &mut Vec<Effect>) {
        let InFlightPush { sequence, step, work } = self.in_flight.expect("there is a push to send");
        let next = self.pending_resume.map_or(step.next(), |next| next.step);
        let (wanted, incoming) = (self.pull_step_for(next), self.incoming_buffer());
        for (shard, link) in self.links.iter_mut().enumerate() {
            link.awaits_ack = true;
            link.awaits_parameters = self.wants_parameters;
            (link.push_result, link.is_void) = (None, false);
            let push = Some(Push { sequence, step, base: link.base, work });
            let pull = self
                .wants_parameters
                .then_some(Pull { step: wanted, cached_version: link.cached_versions[incoming] });
            out.push(Effect::Send { shard, push, pull });
        }
    }

    /// The step that uses the values which are there when the push for `step` is next. What is computed ahead
    /// is not yet computed on them by then.
    fn pull_step_for(&self, step: Step) -> Step {
        Step(step.0 + self.lookahead)
    }

    fn pull_from_all(&mut self, next: Step, out: &mut Vec<Effect>) {
        (self.is_ready, self.has_obsolete_parameters) = (false, false);
        let step = if self.is_done { Step::RESULT } else { self.pull_step_for(next) };
        let incoming = self.incoming_buffer();
        for (shard, link) in self.links.iter_mut().enumerate() {
            link.awaits_parameters = true;
            let pull = Some(Pull { step, cached_version: link.cached_versions[incoming] });
            out.push(Effect::Send { shard, push: None, pull });
        }
    }

    fn handle_reply(&mut self, shard: usize, reply: Reply, out: &mut Vec<Effect>) {
        let (expected, incoming) = (self.in_flight.map(|p| p.sequence), self.incoming_buffer());
        let link = &mut self.links[shard];
        match reply {
            Reply::Held { sequence } => {
                if self.ack_policy == AckPolicy::Settled || !link.awaits_ack || expected != Some(sequence) {
                    return;
                }
                link.awaits_ack = false;
                link.push_result = Some(PushResult::Held);
                self.complete_push_if_acknowledged(out);
            }
            Reply::Settled { sequence, outcome } => {
                if !link.awaits_ack || expected != Some(sequence) {
                    return;
                }
                link.awaits_ack = false;
                let is_applied = matches!(outcome, Outcome::Applied { .. });
                link.is_void = self.pending_resume.is_some() && outcome == Outcome::Void;
                if !is_applied && !link.is_void {
                    out.push(Effect::Feedback(ResidualFeedback::Unused { shard }));
                }
                link.push_result = Some(if is_applied { PushResult::Applied } else { PushResult::Unused });
                self.complete_push_if_acknowledged(out);
            }
            Reply::Parameters { step, version, clients } => {
                link.awaits_parameters = false;
                link.cached_versions[incoming] = Some(version);
                (link.step, link.last_pulled) = (step, version);
                link.clients = clients;
            }
            Reply::CollectResiduals { checkpoint, next, all } => {
                link.residual_request = Some(ResidualRequest { checkpoint, next, all });
                self.send_due_residuals(out);
                return;
            }
            Reply::Finished => {
                link.awaits_parameters = false;
                self.is_training_finished = true;
            }
            Reply::Rejected(reason) => {
                out.push(Effect::Failed(reason));
                return;
            }
        }
        if self.wants_parameters && !self.is_busy() {
            self.handle_all_replied(out);
        }
    }

    fn complete_push_if_acknowledged(&mut self, out: &mut Vec<Effect>) {
        if self.links.iter().any(|l| l.awaits_ack) {
            return;
        }
        let pushed = self.in_flight.take().expect("what is taken was in flight");
        if self.links.iter().all(|l| l.is_void) {
            self.next = self.pending_resume.take().expect("only what was sent again is told to be void");
            out.extend([
                Effect::Feedback(ResidualFeedback::Undone),
                Effect::PushCompleted(PushResult::Unused),
            ]);
            return;
        }
        let void = (0..self.links.len()).filter(|&shard| self.links[shard].is_void);
        out.extend(void.map(|shard| Effect::Feedback(ResidualFeedback::Unused { shard })));
        let is_same_step = self.ack_policy == AckPolicy::HeldInRound;
        let step = if is_same_step { pushed.step } else { pushed.step.next() };
        self.next =
            self.pending_resume.take().unwrap_or(ResumePoint { sequence: pushed.sequence.next(), step });
        let any_shard_has = |result| self.links.iter().any(|l| l.push_result == Some(result));
        let result = match (any_shard_has(PushResult::Applied), any_shard_has(PushResult::Unused)) {
            (true, _) => PushResult::Applied,
            (false, true) => PushResult::Unused,
            (false, false) => PushResult::Held,
        };
        self.complete_push(pushed, result, out);
    }

    /// Gives what is asked for as soon as no push is in flight whose settling is part of it.
    fn send_due_residuals(&mut self, out: &mut Vec<Effect>) {
        for (shard, link) in self.links.iter_mut().enumerate() {
            let Some(ResidualRequest { checkpoint, next, all }) = link.residual_request else { continue };
            let pushed = self.in_flight.or(self.held);
            // A late push counts nowhere, and its residual is given to every shard or to none.
            let is_late =
                |pushed: InFlightPush| self.ack_policy == AckPolicy::HeldInRound && pushed.step < next.step;
            let is_in_checkpoint =
                pushed.is_some_and(|pushed| pushed.sequence < next.sequence || is_late(pushed));
            let as_of = match (self.ack_policy, self.last_completed_push) {
                // What is held may come to nothing, and what it has sent is gone then whichever push is
                // named.
                (AckPolicy::Held, _) => ResidualVersion::Current,
                _ if is_in_checkpoint => continue,
                (AckPolicy::Settled, Some(result)) if result.sequence >= next.sequence => {
                    ResidualVersion::Unavailable
                }
                (AckPolicy::Settled, _) => ResidualVersion::Current,
                (AckPolicy::HeldInRound, Some(result)) if result.step > next.step => {
                    ResidualVersion::Unavailable
                }
                (AckPolicy::HeldInRound, _) => {
                    let now = RoundResidualExport {
                        checkpoint,
                        first_excluded_step: next.step,
                        is_outdated: false,
                    };
                    let export = self
                        .last_residual_export
                        .take_if(|export| export.checkpoint == checkpoint)
                        .unwrap_or(now);
                    self.last_residual_export = Some(export);
                    if export.is_outdated {
                        ResidualVersion::Unavailable
                    } else {
                        ResidualVersion::Before(next.step)
                    }
                }
            };
            link.residual_request = None;
            out.push(Effect::SendResiduals { shard, checkpoint, as_of, all });
        }
    }

    /// Every shard has answered. Where one closed a step that another had not yet closed, their values are
    /// for different steps: those behind are asked again.
    fn handle_all_replied(&mut self, out: &mut Vec<Effect>) {
        if self.is_training_finished || self.is_done {
            self.complete_held_push(out);
            self.wants_parameters = false;
            self.discard_pipelined_gradient();
            out.push(Effect::Finished);
            return;
        }
        let (step, incoming) =
            (self.links.iter().map(|l| l.step).max().unwrap_or_default(), self.incoming_buffer());
        for (shard, link) in self.links.iter_mut().enumerate().filter(|(_, l)| l.step < step) {
            link.awaits_parameters = true;
            let pull = Some(Pull { step, cached_version: link.cached_versions[incoming] });
            out.push(Effect::Send { shard, push: None, pull });
        }
        if !self.is_busy() {
            self.complete_held_push(out);
            self.wants_parameters = false;
            self.next.step = Step(step.0.saturating_sub(self.lookahead));
            (self.is_ready, self.latest_buffer) = (true, incoming);
            out.push(Effect::Ready { step: self.next.step });
        }
    }
}
