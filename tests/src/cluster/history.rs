//! Records what one shard was asked and did, in order, and fails on what no history may contain.

use std::collections::BTreeMap;

use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, Sequence, Step, Version, WorkerId,
};
use windlass_common::wire::{Member, Outcome, Report, RowRequest, SettledPushRecord, ShardCommand};
use windlass_ps_core::shard::{Effect, Event, Reply};
use windlass_ps_core::{SessionId, Time};

use super::recorded_image::RecordedImage;
use crate::tables::TableContents;

/// Answers to this session go nowhere.
const NO_SESSION: SessionId = SessionId(u64::MAX);

/// Something that a shard was asked or did.
#[derive(Clone, Debug, PartialEq)]
pub enum HistoryEntry {
    /// A request has arrived. The entries up to [`HistoryEntry::Handled`] follow from it.
    Request(RecordedRequest),
    /// The coordinator has given an order other than `Membership`.
    Order(ShardCommand),
    /// The set of workers has changed.
    MembershipChanged {
        /// Workers that are new, or have a new incarnation.
        joined: Vec<Member>,
        /// Workers that take part no more.
        departed: Vec<WorkerId>,
    },
    /// An observer asks for the values at an evaluation point.
    SnapshotRequest {
        /// Where the answer goes.
        session: SessionId,
        /// The number of the point.
        point: u64,
    },
    /// A stream has ended, and nothing is answered there any more.
    SessionClosed(SessionId),
    /// A push has been settled.
    Record(SettledPushRecord),
    /// The shard has sent an answer.
    Answer {
        /// The session that it goes to.
        session: SessionId,
        /// The answer.
        answer: ShardAnswer,
    },
    /// The state of the shard when it took its part of a checkpoint that is complete by now.
    Image(Box<RecordedImage>),
    /// These workers joined again after the cut at which this history ends, and before the checkpoint had their
    /// residuals.
    RejoinedAfterCut(Vec<WorkerId>),
    /// The shard has taken its part of this checkpoint.
    CheckpointTaken(u64),
    /// An entry of the replication log was sent to the standby.
    Replicated {
        /// Its number in this lineage.
        number: u64,
        /// Whether it has the whole state of the shard, so that a copy begins with it.
        is_full_state: bool,
    },
    /// The shard begins a new lineage.
    Restored {
        /// The new lineage.
        lineage: Lineage,
        /// The state that it begins with, from the checkpoint that is named in it or from a copy; `None` for
        /// the initial values.
        image: Option<Box<RecordedImage>>,
        /// The source of that state.
        from: RestoreSource,
    },
    /// An event has been handled in full.
    Handled {
        /// The time of the event, by the clock of the shard.
        at: Time,
        /// The newest version after it.
        latest: Version,
    },
}

/// The source of the state that a shard begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreSource {
    /// A checkpoint, or its initial values.
    Checkpoint,
    /// The primary's copy.
    Primary,
    /// The standby's copy.
    Standby,
}

/// A worker's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedRequest {
    /// Where the answer goes.
    pub session: SessionId,
    /// The lineage that it names.
    pub lineage: Lineage,
    /// The worker.
    pub worker: WorkerId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The push: its number, its step and its client.
    pub push: Option<(Sequence, Step, ClientId)>,
    /// The step that values are wanted for.
    pub pull: Option<Step>,
}

/// An answer of a shard.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardAnswer {
    /// A push is held.
    Held(Sequence),
    /// A push is settled.
    Settled(Sequence, Outcome),
    /// Values.
    Parameters {
        /// The step they are for.
        step: Step,
        /// Their version.
        version: Version,
        /// The clients that the worker is to train.
        clients: Vec<ClientId>,
    },
    /// There is nothing more to do.
    Finished,
    /// A pull is parked.
    Waiting(Step),
    /// The request had no effect.
    Rejected,
    /// There is no such snapshot. The next one that there is.
    NoSnapshot(Option<u64>),
    /// The evaluation point has not been reached.
    NotReached,
}

/// A shard's answer to a lookup.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RecordedLookup {
    /// The version that the rows must be of.
    pub(crate) version: Version,
    pub(crate) request: RowRequest,
    pub(crate) rows: Vec<f32>,
}

/// The history of one shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The lookups that were answered in this lineage.
    pub(crate) lookups: Vec<RecordedLookup>,
    /// The shard's last version, and its part of each embedding table.
    pub(crate) final_tables: Option<(Version, Vec<TableContents>)>,
    lineage: Lineage,
    entries: Vec<HistoryEntry>,
    /// Entries of the replication log that were sent in this lineage.
    replicated_count: u64,
    outcomes: BTreeMap<(WorkerId, Sequence), Outcome>,
    /// The workers that take part, and their incarnations.
    members: BTreeMap<WorkerId, Incarnation>,
    /// The worker of each session.
    sessions: BTreeMap<SessionId, WorkerId>,
    /// For each checkpoint that is not complete, the place of the shard's part in the entries.
    pending_cut_indices: BTreeMap<u64, usize>,
    /// For each complete checkpoint, the workers that joined while its residuals were collected.
    rejoined: BTreeMap<(Lineage, u64), Vec<WorkerId>>,
}

impl History {
    /// Records the beginning of an event.
    pub(crate) fn begin_event<B>(&mut self, event: &Event<B>) {
        match event {
            Event::Request(request) => {
                self.sessions.insert(request.session, request.worker);
                self.entries.push(HistoryEntry::Request(RecordedRequest {
                    session: request.session,
                    lineage: request.lineage,
                    worker: request.worker,
                    incarnation: request.incarnation,
                    push: request.push.as_ref().map(|(p, _)| (p.sequence, p.step, p.client)),
                    pull: request.pull.as_ref().map(|p| p.step),
                }));
            }
            Event::Order(ShardCommand::Membership { members, .. }) => {
                let now: BTreeMap<_, _> = members.iter().map(|m| (m.worker, m.incarnation)).collect();
                let before = std::mem::replace(&mut self.members, now);
                let is_new = |m: &&Member| before.get(&m.worker) != Some(&m.incarnation);
                let joined = members.iter().filter(is_new).copied().collect();
                let departed = before.into_keys().filter(|w| !self.members.contains_key(w)).collect();
                self.entries.push(HistoryEntry::MembershipChanged { joined, departed });
            }
            Event::Order(order) => self.entries.push(HistoryEntry::Order(order.clone())),
            Event::SessionClosed { session } => self.entries.push(HistoryEntry::SessionClosed(*session)),
            Event::PullSnapshot { session, point } => {
                self.entries.push(HistoryEntry::SnapshotRequest { session: *session, point: *point });
            }
            Event::LookupSnapshot { .. } | Event::Residuals(_) | Event::Script(_) | Event::Tick => {}
        }
    }

    /// Records the effects of the event. An acknowledgement must follow the record of its outcome.
    ///
    /// # Panics
    /// If a push is settled twice, or acknowledged otherwise than it was settled.
    pub(crate) fn end_event(&mut self, at: Time, effects: &[Effect], latest: Version) {
        for effect in effects {
            match effect {
                Effect::Record(record) => self.settle(record),
                // These pushes were held before the lineage, and their sessions are gone.
                Effect::Reply { session, .. } if *session == NO_SESSION => {}
                Effect::Reply {
                    reply: Reply::CollectResiduals { .. } | Reply::RestoreResidual { .. },
                    ..
                } => {}
                Effect::Reply { session, reply } => {
                    let answer = summarize_reply(reply);
                    if let ShardAnswer::Settled(sequence, outcome) = answer {
                        self.check_acknowledgment(*session, sequence, outcome, latest);
                    }
                    self.entries.push(HistoryEntry::Answer { session: *session, answer });
                }
                Effect::SaveImage { checkpoint, image } => {
                    let image_entry = HistoryEntry::Image(Box::new(RecordedImage::from_image(
                        (self.lineage, *checkpoint),
                        image,
                    )));
                    let cut = self.pending_cut_indices.remove(checkpoint).unwrap_or(self.entries.len());
                    let joined = self.entries[cut..].iter().flat_map(|entry| match entry {
                        HistoryEntry::MembershipChanged { joined, .. } => joined.as_slice(),
                        _ => &[],
                    });
                    self.rejoined.insert((self.lineage, *checkpoint), joined.map(|m| m.worker).collect());
                    self.entries.insert(cut, image_entry);
                }
                Effect::Report(Report::CheckpointTaken { checkpoint }) => {
                    self.pending_cut_indices = BTreeMap::from([(*checkpoint, self.entries.len())]);
                    self.entries.push(HistoryEntry::CheckpointTaken(*checkpoint));
                }
                Effect::Replicate => {
                    self.replicated_count += 1;
                    self.entries.push(HistoryEntry::Replicated {
                        number: self.replicated_count,
                        is_full_state: false,
                    });
                }
                Effect::FinalResult { tables, .. } => {
                    self.final_tables = Some((latest, TableContents::from_tables(tables)))
                }
                Effect::Report(_) | Effect::Export { .. } => {}
            }
        }
        self.entries.push(HistoryEntry::Handled { at, latest });
    }

    /// The history until the shard took its part of this checkpoint; empty if there is none.
    ///
    /// # Panics
    /// If the shard has taken no such part.
    pub(crate) fn up_to_checkpoint(&self, checkpoint: Option<(Lineage, u64)>) -> Self {
        let Some(checkpoint) = checkpoint else { return Self::default() };
        let is_match = |entry: &HistoryEntry| matches!(entry, HistoryEntry::Image(image) if image.checkpoint == checkpoint);
        let at = self.entries.iter().position(is_match).expect("a shard goes on from what it has taken");
        let mut history = self.prefix(at + 1);
        if let Some(workers) = self.rejoined.get(&checkpoint).filter(|workers| !workers.is_empty()) {
            history.entries.insert(at, HistoryEntry::RejoinedAfterCut(workers.clone()));
        }
        history
    }

    /// The shard is restored to its state at the end of this history. A held push is void if a later push of
    /// its worker is settled, and otherwise counts as never taken.
    pub(crate) fn restore(&mut self, lineage: Lineage, image: Option<RecordedImage>) {
        let mut held = self.held_requests();
        let is_before = |request: &RecordedRequest, r: &SettledPushRecord| {
            r.worker == request.worker && request.push.is_some_and(|p| p.0 < r.sequence)
        };
        held.retain(|request| self.records().any(|r| is_before(request, r)));
        let examples_applied = self.records().map(|r| r.examples_applied).max().unwrap_or_default();
        for asked in held {
            let Some((sequence, step, client)) = asked.push else { continue };
            self.settle(&SettledPushRecord {
                number: 0,
                at_us: 0,
                membership: MembershipVersion(0),
                worker: asked.worker,
                incarnation: asked.incarnation,
                sequence,
                step,
                base: Version(0),
                client,
                examples: 0,
                work: 0,
                examples_applied,
                loss: 0.0,
                outcome: Outcome::Void,
            });
        }
        self.begin_lineage(lineage, image, RestoreSource::Checkpoint);
    }

    fn begin_lineage(&mut self, lineage: Lineage, image: Option<RecordedImage>, from: RestoreSource) {
        (self.lineage, self.replicated_count) = (lineage, 0);
        self.members.clear();
        self.entries.push(HistoryEntry::Restored { lineage, image: image.map(Box::new), from });
    }

    /// The shard goes on with a copy of its state at the end of this history.
    pub(crate) fn resume_from_replica(&mut self, image: RecordedImage, from: RestoreSource) {
        self.begin_lineage(image.checkpoint.0, Some(image), from);
    }

    /// Records entries of the replication log that follow from no event: the whole state, or the mark that
    /// the standby is complete.
    pub(crate) fn record_replication(&mut self, count: usize, is_full_state: bool) {
        for _ in 0..count {
            self.replicated_count += 1;
            self.entries.push(HistoryEntry::Replicated { number: self.replicated_count, is_full_state });
        }
    }

    /// The number of entries of the replication log that were sent in this lineage.
    pub(crate) fn replicated_count(&self) -> u64 {
        self.replicated_count
    }

    /// The history of a copy that has applied this many entries of the replication log in this lineage;
    /// `None` is all of it.
    pub(crate) fn replica_history(&self, applied_count: Option<u64>) -> Self {
        let begins = self
            .entries
            .iter()
            .rposition(|entry| matches!(entry, HistoryEntry::Restored { .. }))
            .unwrap_or(0);
        let is_next = |entry: &HistoryEntry| matches!((entry, applied_count), (HistoryEntry::Replicated { number, .. }, Some(applied_count)) if *number > applied_count);
        let next = self.entries[begins..].iter().position(is_next);
        let mut end = next.map_or(self.entries.len(), |next| begins + next);
        // An event of which the copy has applied nothing is no part of its history.
        let begins = |entry: &HistoryEntry| {
            matches!(
                entry,
                HistoryEntry::Request(_)
                    | HistoryEntry::Order(_)
                    | HistoryEntry::MembershipChanged { .. }
                    | HistoryEntry::SnapshotRequest { .. }
                    | HistoryEntry::SessionClosed(_)
            )
        };
        let handled = |entry: &HistoryEntry| matches!(entry, HistoryEntry::Handled { .. });
        let whole = self.entries[..end].iter().rposition(handled).map_or(0, |at| at + 1);
        let whole = self.entries[whole..end].iter().rposition(begins).map_or(end, |at| whole + at);
        let is_change = |entry: &HistoryEntry| {
            matches!(
                entry,
                HistoryEntry::Replicated { .. } | HistoryEntry::Record(_) | HistoryEntry::Restored { .. }
            )
        };
        if !self.entries[whole..end].iter().any(is_change) {
            end = whole;
        }
        self.prefix(end)
    }

    fn prefix(&self, end: usize) -> Self {
        let entries = self.entries[..end].to_vec();
        let mut history = Self { entries, sessions: self.sessions.clone(), ..Self::default() };
        let outcomes = history.records().map(|r| ((r.worker, r.sequence), r.outcome)).collect();
        history.outcomes = outcomes;
        history
    }

    /// The requests whose pushes are held at the end.
    fn held_requests(&self) -> Vec<RecordedRequest> {
        let (mut asked, mut held) = (BTreeMap::new(), BTreeMap::new());
        for entry in &self.entries {
            match entry {
                HistoryEntry::Request(this) => {
                    asked.insert(this.session, *this);
                }
                HistoryEntry::Answer { session, answer: ShardAnswer::Held(sequence) } => {
                    if let Some(this) =
                        asked.get(session).filter(|a| a.push.is_some_and(|p| p.0 == *sequence))
                    {
                        held.entry((this.worker, *sequence)).or_insert(*this);
                    }
                }
                HistoryEntry::Record(record) => {
                    held.remove(&(record.worker, record.sequence));
                }
                _ => {}
            }
        }
        held.into_values().collect()
    }

    fn settle(&mut self, record: &SettledPushRecord) {
        let push = (record.worker, record.sequence);
        let before = self.outcomes.insert(push, record.outcome);
        assert_eq!(
            before, None,
            "{} sequence {} is settled twice: {record:?}",
            record.worker, record.sequence
        );
        self.entries.push(HistoryEntry::Record(*record));
    }

    fn check_acknowledgment(
        &self,
        session: SessionId,
        sequence: Sequence,
        outcome: Outcome,
        latest: Version,
    ) {
        let worker = self.sessions.get(&session).expect("who is told has asked");
        let recorded = self.outcomes.get(&(*worker, sequence));
        assert_eq!(recorded, Some(&outcome), "{worker} is told that its push {sequence} is {outcome:?}");
        if let Outcome::Applied { version, .. } = outcome {
            assert!(version <= latest, "{worker} is told of version {version} before it exists");
        }
    }

    /// All entries.
    pub fn entries(&self) -> &[HistoryEntry] {
        &self.entries
    }

    /// The worker of a session, if the session has had a request.
    pub fn worker_of(&self, session: SessionId) -> Option<WorkerId> {
        self.sessions.get(&session).copied()
    }

    /// The pushes that were settled, in order.
    pub fn records(&self) -> impl Iterator<Item = &SettledPushRecord> {
        self.entries.iter().filter_map(|entry| match entry {
            HistoryEntry::Record(record) => Some(record),
            _ => None,
        })
    }

    /// Whether the shard has begun a new lineage.
    pub fn is_restored(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry, HistoryEntry::Restored { .. }))
    }

    /// Whether a push was void on this shard at a checkpoint that the shard was restored from.
    pub fn was_void_when_restored(&self, worker: WorkerId, sequence: Sequence) -> bool {
        let is_match = |entry: &HistoryEntry| {
            matches!(entry, HistoryEntry::Restored { from: RestoreSource::Checkpoint, .. })
        };
        let last = self.entries.iter().rposition(is_match);
        let is_this = |entry: &HistoryEntry| matches!(entry, HistoryEntry::Record(r) if (r.worker, r.sequence, r.outcome) == (worker, sequence, Outcome::Void));
        self.entries[..last.unwrap_or(0)].iter().any(is_this)
    }

    /// The outcome of a push.
    pub fn outcome(&self, worker: WorkerId, sequence: Sequence) -> Option<Outcome> {
        self.outcomes.get(&(worker, sequence)).copied()
    }
}

fn summarize_reply(reply: &Reply) -> ShardAnswer {
    match reply {
        Reply::Held { sequence, .. } => ShardAnswer::Held(*sequence),
        Reply::Settled { sequence, outcome } => ShardAnswer::Settled(*sequence, *outcome),
        Reply::Parameters { step, snapshot, clients, .. } => {
            ShardAnswer::Parameters { step: *step, version: snapshot.version, clients: clients.clone() }
        }
        Reply::Finished { .. } => ShardAnswer::Finished,
        Reply::Waiting { step, .. } => ShardAnswer::Waiting(*step),
        Reply::Rejected { .. } => ShardAnswer::Rejected,
        Reply::NoSnapshot { next } => ShardAnswer::NoSnapshot(*next),
        Reply::SnapshotPending { .. } => ShardAnswer::NotReached,
        Reply::CollectResiduals { .. } | Reply::RestoreResidual { .. } => unreachable!("they are no answers"),
        other => unreachable!("only scripts are sent {other:?}"),
    }
}
