//! Checks that one shard answers pulls with parameters that the mode allows, and without needless delay.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ClientId, Incarnation, Lineage, Sequence, Step, Version, WorkerId};
use windlass_common::plan::{Goal, Membership, Mode, Plan, StaleGradientPolicy};
use windlass_common::wire::{ClientTask, Outcome, SettledPushRecord, ShardCommand};
use windlass_ps_core::SessionId;

use crate::audit::DeferredRequests;
use crate::cluster::{History, HistoryEntry, RecordedImage, RestoreSource, ShardAnswer};

/// The state that determines how a shard must answer pulls, reconstructed from its history.
#[derive(Default)]
struct PullChecker {
    /// Whether the shard has received the command to start training.
    is_started: bool,
    /// Whether the shard has received `Conclude`, after which it may send the final parameters.
    is_concluded: bool,
    /// The open step or round, which equals the number closed so far.
    open_step: u64,
    latest_version: Version,
    /// The number of examples in the updates that the shard has applied.
    examples: u64,
    /// The assignments of clients to workers in the open round.
    tasks: Vec<ClientTask>,
    /// The tasks that were added to the open round after it began, and have not been announced to their
    /// workers yet.
    unannounced_tasks: BTreeSet<ClientTask>,
    /// The pushes that the shard has accepted but not yet settled.
    held: BTreeSet<(WorkerId, Sequence, ClientId)>,
    /// The incarnation of each worker that is currently a member.
    incarnations: BTreeMap<WorkerId, Incarnation>,
    /// Whether the coordinator has named missing workers that all pulls wait for.
    is_awaiting_workers: bool,
    /// The workers that have finished training.
    done: BTreeSet<WorkerId>,
    /// The session and requested step of each worker's unanswered pull.
    parked: BTreeMap<WorkerId, (SessionId, Step)>,
    /// The requests that wait while the shard is paused for a checkpoint.
    deferred: DeferredRequests,
    lineage: Lineage,
    /// The push in the request that is being handled.
    current_push: Option<(WorkerId, Sequence, ClientId)>,
}

/// Verifies one shard's answers to pulls.
///
/// # Panics
/// If a pull gets the wrong answer, or waits needlessly.
pub(super) fn verify(plan: &Plan, shard: usize, history: &History) {
    let mut state = PullChecker::default();
    let shard = format!("shard {shard}");
    for entry in history.entries() {
        state.deferred.observe(entry);
        match entry {
            HistoryEntry::Image(_)
            | HistoryEntry::RejoinedAfterCut(_)
            | HistoryEntry::CheckpointTaken(_)
            | HistoryEntry::Replicated { .. } => {}
            HistoryEntry::Restored { lineage, image, from } => {
                state.handle_restore(*lineage, image.as_deref(), *from)
            }
            HistoryEntry::Request(asked) => {
                state.current_push = asked.push.map(|(sequence, _, client)| (asked.worker, sequence, client));
                let is_current_member = state.incarnations.get(&asked.worker) == Some(&asked.incarnation)
                    && asked.lineage == state.lineage;
                if let Some(step) = asked.pull.filter(|_| is_current_member) {
                    state.parked.insert(asked.worker, (asked.session, step));
                }
            }
            HistoryEntry::Command(command) => state.handle_command(command),
            HistoryEntry::MembershipChanged { joined, departed } => {
                for member in joined {
                    state.incarnations.insert(member.worker, member.incarnation);
                    state.parked.remove(&member.worker);
                }
                state.incarnations.retain(|worker, _| !departed.contains(worker));
                if plan.cluster.membership != Membership::Fixed {
                    state.parked.retain(|worker, _| !departed.contains(worker));
                }
            }
            HistoryEntry::SnapshotRequest { .. } => {}
            HistoryEntry::SessionClosed(session) => {
                state.parked.retain(|_, (parked_session, _)| parked_session != session)
            }
            HistoryEntry::Record(record) => state.handle_record(plan, record),
            HistoryEntry::Answer { session, answer } => {
                state.handle_answer(plan, &shard, history, *session, answer)
            }
            HistoryEntry::Handled { latest, .. } => {
                state.latest_version = *latest;
                if has_one_version_per_step(plan) {
                    state.open_step = latest.0;
                }
                state.current_push = None;
                state.assert_no_needless_waits(plan, &shard);
            }
        }
    }
}

/// Returns whether every step produces a version. That holds in sync mode with fixed membership, where no
/// worker leaves permanently and so no step is abandoned.
fn has_one_version_per_step(plan: &Plan) -> bool {
    matches!(plan.mode, Mode::Sync { .. }) && plan.cluster.membership == Membership::Fixed
}

impl PullChecker {
    /// Handles a restore, after which there are no parked pulls and no members.
    fn handle_restore(&mut self, lineage: Lineage, image: Option<&RecordedImage>, from: RestoreSource) {
        let state = image.map(|image| &image.state);
        let done = std::mem::take(&mut self.done);
        *self = Self {
            lineage,
            done: if from == RestoreSource::Checkpoint { BTreeSet::new() } else { done },
            open_step: self.open_step,
            is_concluded: self.is_concluded && from != RestoreSource::Checkpoint,
            latest_version: state.map_or(Version(0), |state| state.version),
            examples: state.map_or(0, |state| state.examples.0),
            ..Self::default()
        };
    }

    fn handle_command(&mut self, command: &ShardCommand) {
        match command {
            ShardCommand::Start => self.is_started = true,
            ShardCommand::Await { workers } => self.is_awaiting_workers = !workers.is_empty(),
            ShardCommand::Done { worker } => drop(self.done.insert(*worker)),
            ShardCommand::Open { tasks, .. } => {
                let is_new = |t: &&ClientTask| !self.tasks.is_empty() && !self.tasks.contains(t);
                self.unannounced_tasks.extend(tasks.iter().filter(is_new));
                self.tasks.clone_from(tasks);
            }
            ShardCommand::Close { step, .. } if step.0 == self.open_step => {
                self.open_step += 1;
                self.tasks.clear();
                self.unannounced_tasks.clear();
            }
            ShardCommand::Conclude => self.is_concluded = true,
            ShardCommand::Close { .. }
            | ShardCommand::Fold { .. }
            | ShardCommand::Membership { .. }
            | ShardCommand::Settle { .. }
            | ShardCommand::Finalize
            | ShardCommand::Logged { .. }
            | ShardCommand::Pause { .. }
            | ShardCommand::Cut { .. }
            | ShardCommand::CancelCheckpoint { .. } => {}
            other => unreachable!("only scripts cause {other:?}"),
        }
    }

    fn handle_record(&mut self, plan: &Plan, record: &SettledPushRecord) {
        self.held.retain(|(worker, sequence, _)| (*worker, *sequence) != (record.worker, record.sequence));
        self.examples = self.examples.max(record.examples_applied.0);
        if let Outcome::Applied { version, .. } = record.outcome {
            self.latest_version = version;
            if has_one_version_per_step(plan) {
                assert_eq!(
                    record.step.0 + 1,
                    version.0,
                    "each step must produce exactly one version: {record:?}"
                );
                self.open_step = version.0;
            }
        }
    }

    fn handle_answer(
        &mut self,
        plan: &Plan,
        shard: &str,
        history: &History,
        session: SessionId,
        answer: &ShardAnswer,
    ) {
        // The `snapshots` module checks answers to observers.
        let Some(worker) = history.worker_of(session) else { return };
        match answer {
            ShardAnswer::Held(sequence) => {
                if let Some(pushed) = self.current_push.filter(|p| (p.0, p.1) == (worker, *sequence)) {
                    self.held.insert(pushed);
                }
            }
            ShardAnswer::Parameters { step, version, clients } => {
                let asked = self
                    .parked
                    .get(&worker)
                    .filter(|(parked_session, _)| *parked_session == session)
                    .map(|(_, step)| *step);
                assert!(asked.is_some(), "{shard} sent {worker} parameters that it did not request");
                let asked = asked.unwrap_or_default();
                assert!(self.is_started, "{shard} sent {worker} parameters before training started");
                self.check_sent_parameters(plan, shard, worker, (asked, *step, *version), clients);
                self.unannounced_tasks.retain(|task| task.worker != worker);
                self.parked.remove(&worker);
            }
            ShardAnswer::Finished => {
                let has_end = self.is_finished(plan) || self.done.contains(&worker);
                assert!(has_end, "{shard} sent {worker} Finished before training ended");
                assert!(self.is_started, "{shard} sent {worker} Finished before training started");
                self.parked.retain(|_, (parked_session, _)| *parked_session != session);
            }
            ShardAnswer::Rejected => self.parked.retain(|_, (parked_session, _)| *parked_session != session),
            ShardAnswer::Settled(..)
            | ShardAnswer::Waiting(_)
            | ShardAnswer::NoSnapshot(_)
            | ShardAnswer::NotReached => {}
        }
    }

    /// Checks that the mode allows this step, version and list of clients as the answer to a pull.
    fn check_sent_parameters(
        &self,
        plan: &Plan,
        shard: &str,
        worker: WorkerId,
        (asked, step, version): (Step, Step, Version),
        clients: &[ClientId],
    ) {
        if asked == Step::RESULT {
            assert!(
                self.is_concluded,
                "{shard} sent {worker} the final parameters while others were still training"
            );
            assert_eq!(
                version, self.latest_version,
                "{shard} sent {worker} an outdated version as the final parameters"
            );
            return;
        }
        let context =
            format!("{shard} gives {worker}, who asks for step {asked}, version {version} for step {step}");
        assert!(!self.is_awaiting_workers, "{context}, when a worker is missing");
        match &plan.mode {
            Mode::Sync { .. } if !has_one_version_per_step(plan) => {
                assert!(
                    step.0 == self.open_step && step >= asked,
                    "{context}, when step {} is open",
                    self.open_step
                );
                assert_eq!(
                    version, self.latest_version,
                    "{context}, when {} is the newest",
                    self.latest_version
                );
            }
            Mode::Sync { .. } => {
                assert_eq!(step.0, version.0, "{context}: the version does not match the step");
                let is_again = step == asked && step.0 + 1 == self.open_step;
                assert!(
                    step.0 == self.open_step || is_again,
                    "{context}, when step {} is open",
                    self.open_step
                );
                assert!(step >= asked, "{context}: too old");
            }
            Mode::Fedavg(_) => {
                assert_eq!(step.0, self.open_step, "{context}, when another round is open");
                assert_eq!(
                    version, self.latest_version,
                    "{context}, when {} is the newest",
                    self.latest_version
                );
                assert_eq!(clients, self.remaining_clients(worker), "{context}, to train the wrong clients");
            }
            _ => {
                assert_eq!(step, asked, "{context}");
                assert_eq!(
                    version, self.latest_version,
                    "{context}, when {} is the newest",
                    self.latest_version
                );
                assert!(clients.is_empty(), "{context}, to train {clients:?}");
            }
        }
    }

    fn remaining_clients(&self, worker: WorkerId) -> Vec<ClientId> {
        let lacks = |t: &&ClientTask| {
            t.worker == worker && !self.held.iter().any(|(w, _, client)| (*w, *client) == (worker, t.client))
        };
        let mut clients: Vec<ClientId> = self.tasks.iter().filter(lacks).map(|t| t.client).collect();
        clients.sort_unstable();
        clients
    }

    fn is_finished(&self, plan: &Plan) -> bool {
        self.is_concluded
            || match plan.goal() {
                Goal::Examples(total) => self.examples >= total,
                Goal::Rounds(total) => self.open_step >= total,
            }
    }

    fn assert_no_needless_waits(&self, plan: &Plan, shard: &str) {
        if !self.is_started {
            return;
        }
        let held_of = |worker: WorkerId| self.held.iter().filter(|(w, ..)| *w == worker).count();
        for (&worker, &(session, step)) in &self.parked {
            if self.deferred.contains(worker, session) {
                continue;
            }
            let must_wait = match &plan.mode {
                _ if step == Step::RESULT => !self.is_concluded,
                _ if self.is_finished(plan) => false,
                _ if self.is_awaiting_workers => true,
                Mode::Sync { .. } => step.0 > self.open_step,
                Mode::Async { .. } | Mode::Ssp { staleness: None, .. } | Mode::Fedasync { .. } => false,
                // `assert_staleness_bound` checks these waits.
                Mode::Ssp { .. } => true,
                Mode::Softsync { buffer, stale: StaleGradientPolicy::Kept, .. }
                | Mode::Fedbuff { buffer, .. } => held_of(worker) >= *buffer as usize,
                Mode::Softsync { buffer, stale: StaleGradientPolicy::Late, .. } => {
                    held_of(worker) > *buffer as usize
                }
                Mode::Fedavg(_) if step.0 > self.open_step => {
                    !self.unannounced_tasks.iter().any(|t| t.worker == worker)
                }
                Mode::Fedavg(_) => self.remaining_clients(worker).is_empty(),
            };
            assert!(must_wait, "{worker} waits needlessly for step {step} on {shard}");
        }
    }
}
