//! The worker's protocol state machine, which orders pulls and pushes and decides what to repeat after a
//! reconnect.
//!
//! [`Worker`] consumes events and produces effects, with one request in flight at a time. It holds no
//! parameters or gradients, opens no socket and reads no clock: the caller performs all I/O. `Encoder`
//! compresses pushes, and `collective` implements collective calls.
//!
//! With two gradients in flight, the caller computes the next gradient during a push, using two parameter
//! buffers. It computes on the buffer that [`Worker::latest_buffer`] returns at the start, and receives into
//! [`Worker::incoming_buffer`]. Once all replies have arrived, [`Worker::has_pipelined_gradient`] reports
//! whether that gradient is valid for the next push. If not, the caller recomputes it on the latest
//! parameters.
//!
//! The parameters returned with push k are then used for step k + 2. The pull specifies that step, so the SSP
//! staleness bound holds just as with one gradient in flight. If the reply to push k carries V(k + 1), then
//! g0 and g1 are computed on V0, g2 on V1, and g3 on V2. The base of a push is the version that was latest
//! when the previous push was made.

pub mod collective;
pub mod device;
mod encoder;
mod event;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use windlass_common::ids::{ClientId, Lineage, Sequence, Step, Version};
use windlass_common::wire::{Outcome, ResumePoint};

pub use encoder::{DevicePush, Encoder, Payload};
pub use event::{
    AckPolicy, Effect, Event, Pull, Push, PushResult, Reply, ResidualFeedback, ResidualVersion, Work,
};

/// The effects that end a push as if it had never been made.
const PUSH_UNDONE: [Effect; 2] =
    [Effect::Feedback(ResidualFeedback::Undone), Effect::PushCompleted(PushResult::Unused)];

/// A push that not all shards have acknowledged yet.
#[derive(Clone, Copy, Debug)]
struct InFlightPush {
    sequence: Sequence,
    step: Step,
    /// The client, example count and loss that the push reports.
    work: Work,
}

/// A shard's request for the worker's residuals, to be saved in a checkpoint.
#[derive(Clone, Copy, Debug)]
struct ResidualRequest {
    /// The number of the checkpoint that the residuals are for.
    checkpoint: u64,
    /// The first push that the checkpoint excludes.
    next: ResumePoint,
    /// Whether the shard wants every residual, including those unchanged since the last export.
    all: bool,
}

/// The worker's protocol state for one shard: parameter versions and outstanding replies.
#[derive(Clone, Debug, Default)]
struct ShardLink {
    /// The version of this shard's parameters in each of the two buffers.
    cached_versions: [Option<Version>; 2],
    /// The version that the next gradient is computed on, if it is computed while the previous push is in
    /// flight.
    pipelined_base: Option<Version>,
    /// The version that the gradient in flight was computed on.
    base: Version,
    /// The most recently pulled version, even if it belongs to an earlier lineage.
    last_pulled: Version,
    /// The step that the most recently pulled parameters are for.
    step: Step,
    awaits_ack: bool,
    awaits_parameters: bool,
    push_result: Option<PushResult>,
    /// Whether a resent push is void on this shard because the worker had left.
    is_void: bool,
    /// The shard's pending request for residuals.
    residual_request: Option<ResidualRequest>,
    /// The clients that this shard expects the worker to train.
    clients: Vec<ClientId>,
}

/// Tracks the residuals exported for a mid-round checkpoint, so that all shards receive a consistent version.
#[derive(Clone, Copy, Debug)]
struct RoundResidualExport {
    /// The number of the checkpoint that the residuals were exported for.
    checkpoint: u64,
    /// The first step whose pushes are all excluded from the checkpoint.
    first_excluded_step: Step,
    /// Whether a late push for an earlier step has completed since the export, which therefore lacks that
    /// push's residual.
    is_outdated: bool,
}

/// A worker's protocol state: its cached parameter versions, its push in flight, and the replies that it
/// awaits.
#[derive(Clone, Debug, Default)]
pub struct Worker {
    /// Whether a push completes once the shards hold it, or only once its outcome is known.
    ack_policy: AckPolicy,
    /// The number of gradients computed while a push is in flight, either 0 or 1.
    lookahead: u64,
    /// Whether the next pull asks the shards for the first step of a training, and so must not look ahead.
    is_step_unknown: bool,
    /// Whether pulls alternate between two buffers.
    has_two_buffers: bool,
    /// The lineage that the worker's state belongs to.
    lineage: Option<Lineage>,
    /// The parameter versions and outstanding replies, indexed by shard.
    links: Vec<ShardLink>,
    /// The index of the buffer with the latest parameters.
    latest_buffer: usize,
    /// The sequence number and step of the next push.
    next: ResumePoint,
    /// The step of the last completed pull. Unlike `next`, it does not change when the worker rejoins.
    pulled_step: Step,
    /// The push that is waiting for acknowledgments, if any.
    in_flight: Option<InFlightPush>,
    /// A push that every shard has received, according to the resume point at the last rejoin. It may only be
    /// held, and is lost if the run fails over to replicas that lack it. Any parameters that arrive include
    /// it.
    held: Option<InFlightPush>,
    /// The sequence number and step of the last push that completed on all shards in this incarnation and
    /// lineage.
    last_completed_push: Option<ResumePoint>,
    /// The first push for the same step as the most recent push.
    round_first_push: ResumePoint,
    /// The latest mid-round checkpoint for which residuals were sent to a shard.
    last_residual_export: Option<RoundResidualExport>,
    /// Where to resume once the outcome of a resent push is known. Some shards may have received that push
    /// before the worker rejoined.
    pending_resume: Option<ResumePoint>,
    /// Whether the current request includes a pull that has not completed yet.
    wants_parameters: bool,
    /// Whether the worker has made its last push and is pulling the final parameters.
    is_done: bool,
    /// Whether the worker has the parameters for the next push's step.
    is_ready: bool,
    /// Whether a shard has clients for this round that the last pull did not list.
    has_new_clients: bool,
    /// Whether the last pulled parameters belong to an earlier lineage, or to a different step than the next
    /// push. A gradient computed on them is dropped.
    has_obsolete_parameters: bool,
    /// Whether the next push repeats the previous gradient, and so must report the same base version.
    is_repeat_push: bool,
    is_training_finished: bool,
}

impl Worker {
    /// Creates a worker that is waiting for admission to a run with the given number of shards.
    pub fn new(shards: usize, ack_policy: AckPolicy) -> Self {
        Self { ack_policy, links: vec![ShardLink::default(); shards], ..Self::default() }
    }

    /// Sets the number of gradients in flight, including the one being computed: 1 (the default) or 2.
    ///
    /// # Panics
    /// If `in_flight` is neither 1 nor 2, or if it is 2 and the policy is not `AckPolicy::Settled`.
    pub fn with_in_flight(self, in_flight: u32) -> Self {
        let is_possible = in_flight == 1 || in_flight == 2 && self.ack_policy == AckPolicy::Settled;
        assert!(
            is_possible,
            "{in_flight} gradients in flight are not supported with ack policy {:?}",
            self.ack_policy
        );
        Self { lookahead: u64::from(in_flight - 1), has_two_buffers: in_flight > 1, ..self }
    }

    /// Has all pulls go to one buffer, because the caller computes on a copy of it, such as a script's model.
    pub fn with_one_buffer(self) -> Self {
        Self { has_two_buffers: false, ..self }
    }

    /// Returns whether the worker has made its last push and is waiting for the final parameters.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the step of the next push. With one gradient in flight, the current parameters are for this
    /// step.
    pub fn step(&self) -> Step {
        self.next.step
    }

    /// Returns the step that the caller is computing for. If the pull after its push returns this step again,
    /// the push did not count. It differs from [`step`](Self::step) if the worker has rejoined since the pull.
    pub fn pulled_step(&self) -> Step {
        self.pulled_step
    }

    /// Returns the version of the worker's latest parameters from the first shard.
    pub fn version(&self) -> Option<Version> {
        self.links.first()?.cached_versions[self.latest_buffer]
    }

    /// Returns the clients to train on the current parameters. Empty if the worker trains on all of its data.
    pub fn clients(&self) -> &[ClientId] {
        // Each shard lacks at least the clients after the last one that it received, so the longest list
        // includes every client that any shard lacks.
        let current = self.links.iter().filter(|l| l.step == self.next.step);
        current.map(|l| l.clients.as_slice()).max_by_key(|clients| clients.len()).unwrap_or_default()
    }

    /// Returns whether [`clients`](Self::clients) is outdated. A pull then lists all that remain in this round.
    pub fn has_new_clients(&self) -> bool {
        self.has_new_clients
    }

    /// Returns the index (0 or 1) of the buffer with the latest parameters. A gradient that starts now is
    /// computed on this buffer, and parameters that arrive in the meantime do not overwrite it. With one
    /// gradient in flight, only buffer 0 exists.
    pub fn latest_buffer(&self) -> usize {
        self.latest_buffer
    }

    /// Returns the index of the buffer that receives pulled parameters.
    pub fn incoming_buffer(&self) -> usize {
        if self.has_two_buffers { 1 - self.latest_buffer } else { self.latest_buffer }
    }

    /// Returns whether the gradient computed during the last push is valid for the next push. If there is no
    /// such gradient, or it belongs to another step or lineage, the next one must be computed on the current
    /// parameters.
    pub fn has_pipelined_gradient(&self) -> bool {
        self.links.iter().all(|link| link.pipelined_base.is_some())
    }

    /// Discards the gradient that was computed ahead. The next push is computed on the latest parameters
    /// instead.
    pub fn discard_pipelined_gradient(&mut self) {
        self.links.iter_mut().for_each(|link| link.pipelined_base = None);
    }

    /// Records that the next push resends the previous gradient, even though there has been a pull in
    /// between.
    pub fn repeat_push(&mut self) {
        self.is_repeat_push = self.ack_policy == AckPolicy::Held;
    }

    /// Records that the parameters have been replaced. The next pull requests the current round again.
    pub fn invalidate(&mut self) {
        self.is_ready = false;
    }

    /// Records that the buffers no longer hold the pulled parameters.
    pub fn clear_cached_versions(&mut self) {
        self.links.iter_mut().for_each(|link| link.cached_versions = [None; 2]);
    }

    /// Starts another training phase. The next pull learns the phase's first step from the shards.
    pub fn begin_training(&mut self) {
        (self.is_ready, self.is_training_finished, self.next.step) = (false, false, Step(0));
        (self.last_completed_push, self.last_residual_export, self.held) = (None, None, None);
        self.is_step_unknown = true;
        self.discard_pipelined_gradient();
    }

    /// Returns whether the worker is waiting for a reply from this shard.
    pub fn awaits(&self, shard: usize) -> bool {
        let link = &self.links[shard];
        link.awaits_ack || link.awaits_parameters
    }

    /// Returns whether the worker is waiting for a reply from any shard.
    pub fn is_busy(&self) -> bool {
        (0..self.links.len()).any(|shard| self.awaits(shard))
    }

    /// Handles an event and appends the resulting effects to `out`.
    ///
    /// # Panics
    /// If a pull or push is requested while another request is in flight, or if a push precedes the first
    /// pull.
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
                // With rounds, pulling again means that the worker has no more clients to train in the
                // current round, unless it is asking for its new ones.
                let is_done =
                    self.ack_policy == AckPolicy::HeldInRound && self.is_ready && !self.has_new_clients;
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
                    out.extend(PUSH_UNDONE);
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
                        .expect("parameters are pulled before a gradient is pushed");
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
                // The interrupted pull may have arrived in part, so the buffer may hold a mix of versions.
                link.cached_versions[incoming] = None;
            }
            (link.awaits_ack, link.awaits_parameters) = (false, false);
            link.residual_request = None;
        }
        self.is_ready = false;
        if self.ack_policy != AckPolicy::Settled {
            // This worker's held pushes and its push in flight are all void, so they are recomputed.
            self.next = next;
            if self.in_flight.take().is_some() {
                out.extend(PUSH_UNDONE);
            }
            if busy && self.wants_parameters {
                self.pull_from_all(next.step, out);
            }
            return;
        }
        if self.held.is_some_and(|held| held.sequence >= next.sequence) {
            self.held = None;
            out.extend(PUSH_UNDONE);
        }
        let still_counts = |p: &InFlightPush| p.sequence >= next.sequence && p.step >= next.step;
        if self.in_flight.as_ref().is_some_and(still_counts) {
            // Some shard lacks the push, and it can still be applied. Resend it to all shards, which
            // deduplicate by sequence number.
            self.send_push(out);
            return;
        }
        let computed = self.in_flight.map_or(self.next.step, |pushed| pushed.step.next());
        if computed != next.step {
            self.discard_pipelined_gradient();
            // A worker that rejoins between a pull and its push, such as during a lookup, has the parameters
            // of the wrong step.
            self.has_obsolete_parameters |= !busy && self.version().is_some();
        }
        self.next = next;
        if let Some(pushed) = self.in_flight.take() {
            if pushed.sequence < next.sequence && next.step <= pushed.step {
                // The push was held when the worker disconnected and is now void, so its step is repeated.
                out.extend(PUSH_UNDONE);
            } else if pushed.sequence < next.sequence {
                // The push may be applied on some shards and void on others. Resend it to learn each shard's
                // outcome.
                (self.in_flight, self.pending_resume) = (Some(pushed), Some(next));
                self.send_push(out);
                return;
            } else {
                // The other workers have moved past this push's step.
                let all = 0..self.links.len();
                out.extend(all.map(|shard| Effect::Feedback(ResidualFeedback::Unused { shard })));
                self.complete_push(pushed, PushResult::Unused, out);
            }
        }
        if busy && self.wants_parameters {
            self.pull_from_all(next.step, out);
        }
    }

    /// Completes a push and commits its residual, which carries over to the next push.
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
        // A worker that saw training finish is needed again if the run has rolled back to an earlier point.
        // Even replicas may come from a lineage that rolled back while this worker was disconnected, so only
        // the shards know.
        self.is_done &= !self.is_training_finished;
        (self.is_ready, self.has_obsolete_parameters, self.is_training_finished) = (false, true, false);
        let last = std::mem::replace(&mut self.next, next);
        let pushed = self.in_flight.take().or(self.held.take());
        let has_arrived = pushed.is_some_and(|pushed| pushed.sequence < next.sequence);
        if from_replicas && self.ack_policy == AckPolicy::Settled && has_arrived {
            // Surviving primaries may hold this push without having applied it. A standby that is promoted
            // later would not have it.
            self.held = pushed;
            if !self.wants_parameters {
                self.complete_held_push(out);
            }
        } else {
            // Pushes for a round that is still open are repeated, and the encoder retains the residuals from
            // before them.
            let is_same_round =
                self.ack_policy == AckPolicy::HeldInRound && next.sequence >= self.round_first_push.sequence;
            let feedback = match next.sequence.cmp(&pushed.map_or(last.sequence, |pushed| pushed.sequence)) {
                // The same sequence number may refer to a push of another lineage. The shards restore the
                // residuals.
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

    /// Returns the step to request in the pull that precedes the push for `step`. With pipelining, the
    /// gradient for `step` is already being computed on older parameters, so the new ones are for the
    /// following step.
    fn pull_step_for(&self, step: Step) -> Step {
        Step(step.0 + self.pull_lookahead())
    }

    fn pull_lookahead(&self) -> u64 {
        if self.is_step_unknown { 0 } else { self.lookahead }
    }

    fn pull_from_all(&mut self, next: Step, out: &mut Vec<Effect>) {
        (self.is_ready, self.has_obsolete_parameters, self.has_new_clients) = (false, false, false);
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
            Reply::Held { sequence, has_new_clients } => {
                if self.ack_policy == AckPolicy::Settled || !link.awaits_ack || expected != Some(sequence) {
                    return;
                }
                link.awaits_ack = false;
                link.push_result = Some(PushResult::Held);
                self.has_new_clients |= has_new_clients;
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
        let pushed = self.in_flight.take().expect("an acknowledged push was in flight");
        if self.links.iter().all(|l| l.is_void) {
            self.next = self.pending_resume.take().expect("only a resent push is marked as void");
            out.extend(PUSH_UNDONE);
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

    /// Responds to each residual request as soon as no push that belongs in its checkpoint is still in
    /// flight.
    fn send_due_residuals(&mut self, out: &mut Vec<Effect>) {
        for (shard, link) in self.links.iter_mut().enumerate() {
            let Some(ResidualRequest { checkpoint, next, all }) = link.residual_request else { continue };
            let pushed = self.in_flight.or(self.held);
            // No shard applies a late push, and its residual must be sent to all shards or to none.
            let is_late =
                |pushed: InFlightPush| self.ack_policy == AckPolicy::HeldInRound && pushed.step < next.step;
            let is_in_checkpoint =
                pushed.is_some_and(|pushed| pushed.sequence < next.sequence || is_late(pushed));
            let as_of = match (self.ack_policy, self.last_completed_push) {
                // A held push may become void, in which case its payload is lost regardless of where the
                // checkpoint is cut.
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

    /// Completes a pull once every shard has replied. If one shard had closed a step before another, their
    /// parameters are for different steps, and the lagging shards are pulled again.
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
            self.next.step = Step(step.0.saturating_sub(self.pull_lookahead()));
            self.is_step_unknown = false;
            (self.is_ready, self.latest_buffer, self.pulled_step) = (true, incoming, self.next.step);
            out.push(Effect::Ready { step: self.next.step });
        }
    }
}
