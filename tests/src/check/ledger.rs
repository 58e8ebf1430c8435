//! Checks the sequence numbers of each worker's pushes on one shard.
//!
//! The shard must accept pushes in order and settle each exactly once. A rejected push must have no effect.

use std::collections::BTreeMap;

use windlass_common::ids::{Incarnation, Lineage, Sequence, WorkerId};
use windlass_common::plan::{Membership, Mode, Plan, StaleGradientPolicy};
use windlass_common::wire::{Member, Outcome, SettledPushRecord, ShardCommand};

use super::images;
use crate::cluster::{History, HistoryEntry, RecordedImage, RecordedRequest, RestoreSource, ShardAnswer};
use crate::sim::FIRST_FORGED_SESSION;

/// Sync mode without backup workers, in which a step's pushes reach the standby only once all have arrived.
const SYNC_WITHOUT_BACKUPS: Mode = Mode::Sync { backup: 0 };

/// The history entries that one event caused. If the event takes a checkpoint, the entries before and after
/// it form separate groups.
#[derive(Default)]
struct EventEntries<'a> {
    /// The worker's request, if the event was one.
    request: Option<&'a RecordedRequest>,
    /// The coordinator's command, if the event was one.
    command: Option<&'a ShardCommand>,
    /// The workers that joined with a new incarnation, and those that left.
    membership_change: Option<(&'a [Member], &'a [WorkerId])>,
    /// The records of the pushes that the event settled.
    records: Vec<&'a SettledPushRecord>,
    /// The shard's replies, each with the ID of the session that it was sent to.
    replies: Vec<(u64, &'a ShardAnswer)>,
    /// Whether these entries follow a checkpoint that was taken during the same event.
    is_after_image: bool,
}

impl EventEntries<'_> {
    /// Returns whether these entries settle, acknowledge or reject the given push.
    fn answers(&self, request: &RecordedRequest, sequence: Sequence) -> bool {
        self.records.iter().any(|r| (r.worker, r.sequence) == (request.worker, sequence))
            || self.replies.iter().any(|(session, reply)| {
                *session == request.session.0
                    && match reply {
                        ShardAnswer::Held(reply) | ShardAnswer::Settled(reply, _) => *reply == sequence,
                        ShardAnswer::Rejected => true,
                        _ => false,
                    }
            })
    }
}

/// The reason that a group of history entries ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GroupEnd {
    /// The event has been handled in full.
    Handled,
    /// A checkpoint is taken.
    Image,
    /// The shard was restored, so the rest of its previous lineage is not part of this history.
    Truncated,
}

/// The checker's record of one worker's membership and pushes.
#[derive(Default)]
pub(super) struct WorkerLedger {
    is_member: bool,
    incarnation: Incarnation,
    /// The sequence number that the shard must accept next from this worker.
    pub(super) next_sequence: u64,
    /// Held pushes, with the incarnations that made them.
    pub(super) held: BTreeMap<u64, Incarnation>,
    /// The number of settled steps, in modes where workers advance independently.
    pub(super) clock: u64,
    /// The outcome of each settled push, by sequence number.
    pub(super) outcomes: BTreeMap<u64, Outcome>,
    /// The shard's count of applied examples when it settled this worker's last push.
    pub(super) examples: u64,
    /// Whether the worker has finished training. Later steps may have closed without it.
    pub(super) was_done: bool,
}

impl WorkerLedger {
    /// The number of pushes that are held after the last settled one.
    pub(super) fn trailing_held_count(&self) -> u64 {
        let settled = self.outcomes.last_key_value().map(|(number, _)| *number);
        self.held.keys().filter(|held| settled.is_none_or(|settled| **held > settled)).count() as u64
    }
}

/// Reconstructs a shard's ledger from its history, and checks the shard's responses against it.
pub(super) struct LedgerChecker<'a> {
    /// The shard's name in assertion messages.
    label: String,
    pub(super) plan: &'a Plan,
    /// Each worker's membership and pushes, as reconstructed so far.
    pub(super) workers: BTreeMap<WorkerId, WorkerLedger>,
    lineage: Lineage,
    /// The checkpoint for which the shard pauses.
    paused_for_checkpoint: Option<u64>,
    /// Requests whose pushes wait until a checkpoint has been taken.
    deferred: BTreeMap<WorkerId, RecordedRequest>,
    /// The shard's state in its latest checkpoint, which a restore from a checkpoint must match.
    image: Option<&'a RecordedImage>,
}

/// Verifies how one shard sequenced and settled its pushes.
///
/// # Panics
/// If the history violates an invariant of the ledger.
pub(super) fn verify(plan: &Plan, shard: usize, history: &History) {
    let mut ledger = LedgerChecker {
        label: format!("shard {shard}"),
        plan,
        workers: BTreeMap::new(),
        lineage: Lineage(0),
        paused_for_checkpoint: None,
        deferred: BTreeMap::new(),
        image: None,
    };
    let mut group = EventEntries::default();
    let mut is_final = false;
    for entry in history.entries() {
        match entry {
            HistoryEntry::Request(request) => group.request = Some(request),
            HistoryEntry::Command(command) => group.command = Some(command),
            HistoryEntry::MembershipChanged { joined, departed } => {
                group.membership_change = Some((joined, departed))
            }
            HistoryEntry::SessionClosed(session) => {
                ledger.deferred.retain(|_, request| request.session != *session)
            }
            HistoryEntry::SnapshotRequest { .. } => {}
            HistoryEntry::Record(record) => group.records.push(record),
            HistoryEntry::Answer { session, answer } => group.replies.push((session.0, answer)),
            HistoryEntry::Image(image) => {
                ledger.check_group(&std::mem::take(&mut group), GroupEnd::Image);
                images::verify(&ledger.label, &ledger, image);
                ledger.image = Some(image.as_ref());
                group.is_after_image = true;
            }
            HistoryEntry::RejoinedAfterCut(_) => {}
            HistoryEntry::CheckpointTaken(_) => {
                // An `Image` entry precedes this one, unless the checkpoint failed.
                if !group.is_after_image {
                    ledger.check_group(&std::mem::take(&mut group), GroupEnd::Image);
                }
                ledger.paused_for_checkpoint = None;
                group.is_after_image = true;
            }
            HistoryEntry::Replicated { .. } => {}
            HistoryEntry::Restored { lineage, image, from } => {
                ledger.check_group(&std::mem::take(&mut group), GroupEnd::Truncated);
                ledger.handle_restore(*lineage, image.as_deref(), *from);
                is_final = false;
            }
            HistoryEntry::Handled { .. } => {
                let group = std::mem::take(&mut group);
                let label = &ledger.label;
                assert!(
                    !is_final || group.records.is_empty(),
                    "{label} settled a push after it was finalized"
                );
                is_final |= matches!(group.command, Some(ShardCommand::Finalize));
                ledger.check_group(&group, GroupEnd::Handled);
                assert_held_within_limits(&ledger.label, plan, &ledger.workers);
            }
        }
    }
}

impl LedgerChecker<'_> {
    fn check_group(&mut self, group: &EventEntries<'_>, end: GroupEnd) {
        if let Some((came, went)) = group.membership_change {
            for worker in went {
                self.workers.entry(*worker).or_default().is_member = false;
            }
            for member in came {
                let worker = self.workers.entry(member.worker).or_default();
                worker.is_member = true;
                worker.incarnation = worker.incarnation.max(member.incarnation);
            }
        }
        match group.command {
            Some(ShardCommand::Pause { checkpoint }) => self.paused_for_checkpoint = Some(*checkpoint),
            Some(ShardCommand::CancelCheckpoint { checkpoint })
                if self.paused_for_checkpoint == Some(*checkpoint) =>
            {
                self.paused_for_checkpoint = None
            }
            Some(ShardCommand::Done { worker }) => self.workers.entry(*worker).or_default().was_done = true,
            Some(ShardCommand::Settle { worker, void_missing: true, next, .. }) => {
                let worker = self.workers.entry(*worker).or_default();
                worker.clock = worker.clock.max(next.step.0);
            }
            _ => {}
        }
        let mut pushed = Vec::new();
        if let Some(request) = group.request
            && !self.handle_request(request, group, &mut pushed)
        {
            return;
        }
        let resumes_deferred = group.is_after_image
            || matches!(
                group.command,
                Some(ShardCommand::Cut { .. } | ShardCommand::CancelCheckpoint { .. })
            );
        for request in self.deferred.values().filter(|_| resumes_deferred).copied().collect::<Vec<_>>() {
            let sequence = request.push.map(|(sequence, ..)| sequence).unwrap_or_default();
            if group.answers(&request, sequence) {
                self.deferred.remove(&request.worker);
                if self.is_from_current_member(&request) {
                    self.handle_push(&request, sequence, group, &mut pushed);
                } else {
                    let own = |r: &&&SettledPushRecord| (r.worker, r.sequence) == (request.worker, sequence);
                    assert_eq!(
                        group.records.iter().find(own),
                        None,
                        "{} accepted {request:?}, which is not from a current member",
                        self.label
                    );
                }
            }
        }
        self.handle_records(group, pushed, end);
        let waits = self
            .deferred
            .values()
            .next()
            .filter(|_| end == GroupEnd::Handled && self.paused_for_checkpoint.is_none());
        assert_eq!(waits, None, "{} still defers a request although it is not paused", self.label);
    }

    fn is_from_current_member(&self, request: &RecordedRequest) -> bool {
        let worker = self.workers.get(&request.worker);
        request.lineage == self.lineage
            && worker.is_some_and(|worker| worker.is_member && worker.incarnation == request.incarnation)
    }

    /// Handles a request. Returns whether it may have an effect.
    fn handle_request(
        &mut self,
        request: &RecordedRequest,
        group: &EventEntries<'_>,
        pushed: &mut Vec<(WorkerId, u64)>,
    ) -> bool {
        if request.session.0 >= FIRST_FORGED_SESSION || !self.is_from_current_member(request) {
            let is_rejected = matches!(group.replies.as_slice(), [(session, ShardAnswer::Rejected)] if *session == request.session.0);
            assert!(
                is_rejected && group.records.is_empty(),
                "{} must reject {request:?} without effect, but replied {:?}",
                self.label,
                group.replies
            );
            return false;
        }
        let Some((sequence, ..)) = request.push else { return true };
        let is_next = sequence.0 == self.workers.entry(request.worker).or_default().next_sequence;
        if self.paused_for_checkpoint.is_some() && is_next && !group.answers(request, sequence) {
            let first = self.deferred.entry(request.worker).or_insert(*request);
            if first.incarnation != request.incarnation {
                *first = *request;
            }
        } else {
            self.handle_push(request, sequence, group, pushed);
        }
        true
    }

    fn handle_push(
        &mut self,
        request: &RecordedRequest,
        sequence: Sequence,
        group: &EventEntries<'_>,
        pushed: &mut Vec<(WorkerId, u64)>,
    ) {
        let worker = self.workers.entry(request.worker).or_default();
        pushed.extend(check_push_response(&self.label, worker, request, sequence, group));
    }

    fn handle_records(&mut self, group: &EventEntries<'_>, mut pushed: Vec<(WorkerId, u64)>, end: GroupEnd) {
        let what = &self.label;
        for record in &group.records {
            let worker = self.workers.entry(record.worker).or_default();
            let number = record.sequence.0;
            let is_void = record.outcome == Outcome::Void;
            worker.outcomes.insert(number, record.outcome);
            worker.examples = worker.examples.max(record.examples_applied.0);
            worker.clock = worker.clock.max(record.step.0 + 1);
            if let Some(incarnation) = worker.held.remove(&number) {
                assert_eq!(
                    incarnation, record.incarnation,
                    "{what} settled a held push with the wrong incarnation: {record:?}"
                );
                let is_redone = group.membership_change.is_some() || end == GroupEnd::Truncated;
                assert!(!is_void || is_redone, "{what} makes a held push void for no reason: {record:?}");
            } else if let Some(at) = pushed.iter().position(|p| *p == (record.worker, number)) {
                pushed.remove(at);
                worker.next_sequence += 1;
            } else {
                let is_settling = matches!(
                    group.command,
                    Some(ShardCommand::Settle { worker, void_missing: true, next, .. })
                        if *worker == record.worker && record.sequence < next.sequence
                );
                assert!(is_settling && is_void, "{what} settles a push that it does not have: {record:?}");
                assert_eq!(
                    number, worker.next_sequence,
                    "{what} skipped a push of {}: {record:?}",
                    record.worker
                );
                worker.next_sequence += 1;
            }
        }
        let left = pushed.first();
        assert_eq!(
            left, None,
            "{what} accepted a push, but neither held nor settled it: {:?}",
            group.replies
        );
    }

    /// Handles a restore: the shard returns to the state of the checkpoint or replica, and has no members
    /// yet.
    fn handle_restore(&mut self, lineage: Lineage, image: Option<&RecordedImage>, from: RestoreSource) {
        assert!(
            lineage > self.lineage,
            "{} resumed in lineage {lineage}, which is not later than {}",
            self.label,
            self.lineage
        );
        self.lineage = lineage;
        match from {
            RestoreSource::Checkpoint => self.assert_matches_checkpoint(image),
            RestoreSource::Primary | RestoreSource::Standby => {
                images::verify(&self.label, self, image.expect("a restore from a replica has an image"));
            }
        }
        self.paused_for_checkpoint = None;
        self.deferred.clear();
        for worker in self.workers.values_mut() {
            worker.is_member = false;
            let retains_held_pushes = from == RestoreSource::Primary
                || from == RestoreSource::Standby && self.plan.mode != SYNC_WITHOUT_BACKUPS;
            if retains_held_pushes {
                continue;
            }
            // The trailing held pushes are redone with the same sequence numbers. The others have been
            // recorded as void.
            worker.next_sequence -= worker.held.len() as u64;
            worker.held.clear();
        }
    }

    /// Checks that a restored shard has the state in its checkpoint, except that no worker is a member.
    fn assert_matches_checkpoint(&self, restored: Option<&RecordedImage>) {
        let Some(restored) = restored else { return };
        let mut image = self.image.expect("the restored checkpoint is in the history").clone();
        image.state.workers.iter_mut().for_each(|row| row.member = false);
        assert_eq!(
            *restored, image,
            "{} was restored to a state that differs from its checkpoint",
            self.label
        );
    }
}

/// Checks the shard's response to a push from a current member. Returns the push if it must be settled within
/// the same event.
fn check_push_response(
    what: &str,
    worker: &mut WorkerLedger,
    request: &RecordedRequest,
    sequence: Sequence,
    group: &EventEntries<'_>,
) -> Option<(WorkerId, u64)> {
    let replies =
        group.replies.iter().filter(|(session, _)| *session == request.session.0).map(|(_, reply)| *reply);
    let is_rejected = replies.clone().any(|reply| *reply == ShardAnswer::Rejected);
    let is_held = replies.clone().any(|reply| *reply == ShardAnswer::Held(sequence));
    let is_settled =
        replies.clone().any(|reply| matches!(reply, ShardAnswer::Settled(s, _) if *s == sequence));
    let own = group.records.iter().any(|r| (r.worker, r.sequence) == (request.worker, sequence));
    if sequence.0 > worker.next_sequence {
        assert!(
            is_rejected && !own,
            "{what} must reject {request:?}, because push {} is next",
            worker.next_sequence
        );
        return None;
    }
    if sequence.0 < worker.next_sequence {
        if let Some(incarnation) = worker.held.get_mut(&sequence.0) {
            assert!(is_held, "{what} must report {request:?} as held, but replied {:?}", group.replies);
            // The shard holds the copy that arrived first, so the record has that copy's incarnation.
            let _ = incarnation;
        } else {
            assert!(
                (is_settled || is_rejected) && !own,
                "{what} must report the outcome of {request:?}, but replied {:?}",
                group.replies
            );
        }
        return None;
    }
    // An invalid pull is detected only after its push has been accepted, so a rejection may concern just the
    // pull.
    if is_rejected && !is_held && !own {
        return None;
    }
    if is_held {
        worker.held.insert(sequence.0, request.incarnation);
        worker.next_sequence += 1;
        return None;
    }
    Some((request.worker, sequence.0))
}
/// Checks that the held pushes are within the limits of the plan.
fn assert_held_within_limits(what: &str, plan: &Plan, workers: &BTreeMap<WorkerId, WorkerLedger>) {
    let (per_worker_max, total_max) = match &plan.mode {
        Mode::Sync { .. } => (1, plan.cluster.workers_max()),
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => (0, 0),
        // A client that is assigned to another worker may for a moment have two held pushes, one from each
        // worker.
        Mode::Fedavg(fedavg) if plan.cluster.membership != Membership::Fixed => {
            (fedavg.asked, 2 * fedavg.asked)
        }
        Mode::Fedavg(fedavg) => (fedavg.asked, fedavg.asked),
        Mode::Softsync { buffer, stale: StaleGradientPolicy::Kept, .. } | Mode::Fedbuff { buffer, .. } => {
            (*buffer, u32::MAX)
        }
        Mode::Softsync { buffer, stale: StaleGradientPolicy::Late, .. } => (*buffer + 1, u32::MAX),
    };
    let mut sum = 0;
    for (id, worker) in workers {
        let held = worker.held.len();
        assert!(
            held <= per_worker_max as usize,
            "{what} holds {held} pushes of {id}, and at most {per_worker_max} are possible"
        );
        sum += held;
    }
    assert!(sum <= total_max as usize, "{what} holds {sum} pushes, and at most {total_max} are possible");
}
