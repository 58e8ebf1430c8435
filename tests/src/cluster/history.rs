//! Records what one shard was asked and did, in order, and fails on what no history may contain.

use std::collections::BTreeMap;

use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, Sequence, Step, Version, WorkerId,
};
use windlass_common::wire::{Member, Order, Outcome, Record, Report, RowRequest};
use windlass_ps_core::shard::{Effect, Event, Reply};
use windlass_ps_core::{SessionId, Time};

use super::kept::Kept;
use crate::tables::Contents;

/// Answers to this session go nowhere.
const NOBODY: SessionId = SessionId(u64::MAX);

/// Something that a shard was asked or did.
#[derive(Clone, Debug, PartialEq)]
pub enum Entry {
    /// A request has arrived. The entries up to [`Entry::Handled`] follow from it.
    Asked(Asked),
    /// The coordinator has given an order other than `Membership`.
    Ordered(Order),
    /// The set of workers has changed.
    Members {
        /// Workers that are new, or have a new incarnation.
        came: Vec<Member>,
        /// Workers that take part no more.
        went: Vec<WorkerId>,
    },
    /// An observer asks for the values at an evaluation point.
    Observed {
        /// Where the answer goes.
        session: SessionId,
        /// The number of the point.
        point: u64,
    },
    /// A stream has ended, and nothing is answered there any more.
    Ended(SessionId),
    /// A push has been settled.
    Record(Record),
    /// The shard has sent an answer.
    Told {
        /// The session that it goes to.
        session: SessionId,
        /// The answer.
        what: Told,
    },
    /// The state of the shard when it took its part of a checkpoint that is complete by now.
    Image(Box<Kept>),
    /// These workers joined again after the cut at which this history ends, and before the checkpoint had their
    /// residuals.
    RejoinedAfterCut(Vec<WorkerId>),
    /// The shard has taken its part of this checkpoint.
    Taken(u64),
    /// An entry of the replication log was sent to the standby.
    Replicated {
        /// Its number in this lineage.
        number: u64,
        /// Whether it has the whole state of the shard, so that a copy begins with it.
        is_whole: bool,
    },
    /// The shard begins a new lineage.
    Restored {
        /// The new lineage.
        lineage: Lineage,
        /// The state that it begins with, from the checkpoint that is named in it or from a copy; `None` for
        /// the initial values.
        kept: Option<Box<Kept>>,
        /// The source of that state.
        from: Source,
    },
    /// An event has been handled in full.
    Handled {
        /// The time of the event, by the clock of the shard.
        at: Time,
        /// The newest version after it.
        newest: Version,
    },
}

/// The source of the state that a shard begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A checkpoint, or its initial values.
    Checkpoint,
    /// The primary's copy.
    Primary,
    /// The standby's copy.
    Standby,
}

/// A worker's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asked {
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
pub enum Told {
    /// A push is held.
    Held(Sequence),
    /// A push is settled.
    Settled(Sequence, Outcome),
    /// Values.
    Values {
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
pub(crate) struct LookedUp {
    /// The version that the rows must be of.
    pub(crate) version: Version,
    pub(crate) request: RowRequest,
    pub(crate) rows: Vec<f32>,
}

/// The history of one shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The lookups that were answered in this lineage.
    pub(crate) lookups: Vec<LookedUp>,
    /// The shard's last version, and its part of each embedding table.
    pub(crate) final_tables: Option<(Version, Vec<Contents>)>,
    lineage: Lineage,
    entries: Vec<Entry>,
    /// Entries of the replication log that were sent in this lineage.
    replicated: u64,
    outcomes: BTreeMap<(WorkerId, Sequence), Outcome>,
    /// The workers that take part, and their incarnations.
    members: BTreeMap<WorkerId, Incarnation>,
    /// The worker of each session.
    sessions: BTreeMap<SessionId, WorkerId>,
    /// For each checkpoint that is not complete, the place of the shard's part in the entries.
    taken: BTreeMap<u64, usize>,
    /// For each complete checkpoint, the workers that joined while its residuals were collected.
    rejoined: BTreeMap<(Lineage, u64), Vec<WorkerId>>,
}

impl History {
    /// Records the beginning of an event.
    pub(crate) fn begin<B>(&mut self, event: &Event<B>) {
        match event {
            Event::Request(request) => {
                self.sessions.insert(request.session, request.worker);
                self.entries.push(Entry::Asked(Asked {
                    session: request.session,
                    lineage: request.lineage,
                    worker: request.worker,
                    incarnation: request.incarnation,
                    push: request.push.as_ref().map(|(p, _)| (p.sequence, p.step, p.client)),
                    pull: request.pull.as_ref().map(|p| p.step),
                }));
            }
            Event::Order(Order::Membership { members, .. }) => {
                let now: BTreeMap<_, _> = members.iter().map(|m| (m.worker, m.incarnation)).collect();
                let before = std::mem::replace(&mut self.members, now);
                let is_new = |m: &&Member| before.get(&m.worker) != Some(&m.incarnation);
                let came = members.iter().filter(is_new).copied().collect();
                let went = before.into_keys().filter(|w| !self.members.contains_key(w)).collect();
                self.entries.push(Entry::Members { came, went });
            }
            Event::Order(order) => self.entries.push(Entry::Ordered(order.clone())),
            Event::Closed { session } => self.entries.push(Entry::Ended(*session)),
            Event::PullSnapshot { session, point } => {
                self.entries.push(Entry::Observed { session: *session, point: *point });
            }
            Event::LookupSnapshot { .. } | Event::ResidualsSent(_) | Event::Script(_) | Event::Tick => {}
        }
    }

    /// Records the effects of the event. An acknowledgement must follow the record of its outcome.
    ///
    /// # Panics
    /// If a push is settled twice, or acknowledged otherwise than it was settled.
    pub(crate) fn end(&mut self, at: Time, effects: &[Effect], newest: Version) {
        for effect in effects {
            match effect {
                Effect::Record(record) => self.settle(record),
                // These pushes were held before the lineage, and their sessions are gone.
                Effect::Reply { session, .. } if *session == NOBODY => {}
                Effect::Reply {
                    reply: Reply::CollectResiduals { .. } | Reply::RestoreResidual { .. },
                    ..
                } => {}
                Effect::Reply { session, reply } => {
                    let what = told(reply);
                    if let Told::Settled(sequence, outcome) = what {
                        self.acknowledge(*session, sequence, outcome, newest);
                    }
                    self.entries.push(Entry::Told { session: *session, what });
                }
                Effect::Image { checkpoint, image } => {
                    let kept = Entry::Image(Box::new(Kept::of((self.lineage, *checkpoint), image)));
                    let cut = self.taken.remove(checkpoint).unwrap_or(self.entries.len());
                    let came = self.entries[cut..].iter().flat_map(|entry| match entry {
                        Entry::Members { came, .. } => came.as_slice(),
                        _ => &[],
                    });
                    self.rejoined.insert((self.lineage, *checkpoint), came.map(|m| m.worker).collect());
                    self.entries.insert(cut, kept);
                }
                Effect::Report(Report::Taken { checkpoint }) => {
                    self.taken = BTreeMap::from([(*checkpoint, self.entries.len())]);
                    self.entries.push(Entry::Taken(*checkpoint));
                }
                Effect::Replicate => {
                    self.replicated += 1;
                    self.entries.push(Entry::Replicated { number: self.replicated, is_whole: false });
                }
                Effect::Final { tables, .. } => self.final_tables = Some((newest, Contents::all_of(tables))),
                Effect::Report(_) | Effect::Export { .. } => {}
            }
        }
        self.entries.push(Entry::Handled { at, newest });
    }

    /// The history until the shard took its part of this checkpoint; empty if there is none.
    ///
    /// # Panics
    /// If the shard has taken no such part.
    pub(crate) fn up_to(&self, checkpoint: Option<(Lineage, u64)>) -> Self {
        let Some(checkpoint) = checkpoint else { return Self::default() };
        let is_it = |entry: &Entry| matches!(entry, Entry::Image(kept) if kept.checkpoint == checkpoint);
        let at = self.entries.iter().position(is_it).expect("a shard goes on from what it has taken");
        let mut history = self.cut_at(at + 1);
        if let Some(workers) = self.rejoined.get(&checkpoint).filter(|workers| !workers.is_empty()) {
            history.entries.insert(at, Entry::RejoinedAfterCut(workers.clone()));
        }
        history
    }

    /// The shard is restored to its state at the end of this history. A held push is void if a later push of
    /// its worker is settled, and otherwise counts as never taken.
    pub(crate) fn restore(&mut self, lineage: Lineage, kept: Option<Kept>) {
        let mut held = self.held();
        let is_before =
            |of: &Asked, r: &Record| r.worker == of.worker && of.push.is_some_and(|p| p.0 < r.sequence);
        held.retain(|of| self.records().any(|r| is_before(of, r)));
        let examples_applied = self.records().map(|r| r.examples_applied).max().unwrap_or_default();
        for asked in held {
            let Some((sequence, step, client)) = asked.push else { continue };
            self.settle(&Record {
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
        self.begin_lineage(lineage, kept, Source::Checkpoint);
    }

    fn begin_lineage(&mut self, lineage: Lineage, kept: Option<Kept>, from: Source) {
        (self.lineage, self.replicated) = (lineage, 0);
        self.members.clear();
        self.entries.push(Entry::Restored { lineage, kept: kept.map(Box::new), from });
    }

    /// The shard goes on with a copy of its state at the end of this history.
    pub(crate) fn go_on(&mut self, kept: Kept, from: Source) {
        self.begin_lineage(kept.checkpoint.0, Some(kept), from);
    }

    /// Records entries of the replication log that follow from no event: the whole state, or the mark that
    /// the standby is complete.
    pub(crate) fn replicate(&mut self, told: usize, is_whole: bool) {
        for _ in 0..told {
            self.replicated += 1;
            self.entries.push(Entry::Replicated { number: self.replicated, is_whole });
        }
    }

    /// The number of entries of the replication log that were sent in this lineage.
    pub(crate) fn logged(&self) -> u64 {
        self.replicated
    }

    /// The history of a copy that has applied this many entries of the replication log in this lineage;
    /// `None` is all of it.
    pub(crate) fn done_by_copy(&self, told: Option<u64>) -> Self {
        let begins =
            self.entries.iter().rposition(|entry| matches!(entry, Entry::Restored { .. })).unwrap_or(0);
        let is_next = |entry: &Entry| matches!((entry, told), (Entry::Replicated { number, .. }, Some(told)) if *number > told);
        let next = self.entries[begins..].iter().position(is_next);
        let mut end = next.map_or(self.entries.len(), |next| begins + next);
        // An event of which the copy has applied nothing is no part of its history.
        let begins = |entry: &Entry| {
            matches!(
                entry,
                Entry::Asked(_)
                    | Entry::Ordered(_)
                    | Entry::Members { .. }
                    | Entry::Observed { .. }
                    | Entry::Ended(_)
            )
        };
        let handled = |entry: &Entry| matches!(entry, Entry::Handled { .. });
        let whole = self.entries[..end].iter().rposition(handled).map_or(0, |at| at + 1);
        let whole = self.entries[whole..end].iter().rposition(begins).map_or(end, |at| whole + at);
        let is_change = |entry: &Entry| {
            matches!(entry, Entry::Replicated { .. } | Entry::Record(_) | Entry::Restored { .. })
        };
        if !self.entries[whole..end].iter().any(is_change) {
            end = whole;
        }
        self.cut_at(end)
    }

    fn cut_at(&self, end: usize) -> Self {
        let entries = self.entries[..end].to_vec();
        let mut history = Self { entries, sessions: self.sessions.clone(), ..Self::default() };
        let outcomes = history.records().map(|r| ((r.worker, r.sequence), r.outcome)).collect();
        history.outcomes = outcomes;
        history
    }

    /// The requests whose pushes are held at the end.
    fn held(&self) -> Vec<Asked> {
        let (mut asked, mut held) = (BTreeMap::new(), BTreeMap::new());
        for entry in &self.entries {
            match entry {
                Entry::Asked(this) => {
                    asked.insert(this.session, *this);
                }
                Entry::Told { session, what: Told::Held(sequence) } => {
                    if let Some(this) =
                        asked.get(session).filter(|a| a.push.is_some_and(|p| p.0 == *sequence))
                    {
                        held.entry((this.worker, *sequence)).or_insert(*this);
                    }
                }
                Entry::Record(record) => {
                    held.remove(&(record.worker, record.sequence));
                }
                _ => {}
            }
        }
        held.into_values().collect()
    }

    fn settle(&mut self, record: &Record) {
        let push = (record.worker, record.sequence);
        let before = self.outcomes.insert(push, record.outcome);
        assert_eq!(
            before, None,
            "{} sequence {} is settled twice: {record:?}",
            record.worker, record.sequence
        );
        self.entries.push(Entry::Record(*record));
    }

    fn acknowledge(&self, session: SessionId, sequence: Sequence, outcome: Outcome, newest: Version) {
        let worker = self.sessions.get(&session).expect("who is told has asked");
        let recorded = self.outcomes.get(&(*worker, sequence));
        assert_eq!(recorded, Some(&outcome), "{worker} is told that its push {sequence} is {outcome:?}");
        if let Outcome::Applied { version, .. } = outcome {
            assert!(version <= newest, "{worker} is told of version {version} before it exists");
        }
    }

    /// All entries.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The worker of a session, if the session has had a request.
    pub fn worker_of(&self, session: SessionId) -> Option<WorkerId> {
        self.sessions.get(&session).copied()
    }

    /// The pushes that were settled, in order.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Record(record) => Some(record),
            _ => None,
        })
    }

    /// Whether the shard has begun a new lineage.
    pub fn is_restored(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry, Entry::Restored { .. }))
    }

    /// Whether a push was void on this shard at a checkpoint that the shard was restored from.
    pub fn was_void_when_restored(&self, worker: WorkerId, sequence: Sequence) -> bool {
        let is_it = |entry: &Entry| matches!(entry, Entry::Restored { from: Source::Checkpoint, .. });
        let last = self.entries.iter().rposition(is_it);
        let is_this = |entry: &Entry| matches!(entry, Entry::Record(r) if (r.worker, r.sequence, r.outcome) == (worker, sequence, Outcome::Void));
        self.entries[..last.unwrap_or(0)].iter().any(is_this)
    }

    /// The outcome of a push.
    pub fn outcome(&self, worker: WorkerId, sequence: Sequence) -> Option<Outcome> {
        self.outcomes.get(&(worker, sequence)).copied()
    }
}

fn told(reply: &Reply) -> Told {
    match reply {
        Reply::Held { sequence, .. } => Told::Held(*sequence),
        Reply::Settled { sequence, outcome } => Told::Settled(*sequence, *outcome),
        Reply::Values { step, snapshot, clients, .. } => {
            Told::Values { step: *step, version: snapshot.version, clients: clients.clone() }
        }
        Reply::Finished { .. } => Told::Finished,
        Reply::Waiting { step, .. } => Told::Waiting(*step),
        Reply::Rejected { .. } => Told::Rejected,
        Reply::NoSnapshot { next } => Told::NoSnapshot(*next),
        Reply::NotReached { .. } => Told::NotReached,
        Reply::CollectResiduals { .. } | Reply::RestoreResidual { .. } => unreachable!("they are no answers"),
        other => unreachable!("only scripts are sent {other:?}"),
    }
}
