//! Implements primary-standby replication: which outputs the primary may release, and which log entries the
//! standby accepts.
//!
//! The primary sends its standby a numbered log of every change to the shard. Once the standby has the full
//! state, [`ReplicationGate`] delays each of the primary's effects until the standby has confirmed the log
//! entries that precede it.
//!
//! [`Standby`] applies the same entries in the same order, and rejects entries from another lineage. A new
//! lineage starts before a standby is promoted. This fences off the former primary, which can no longer get
//! the confirmations that it needs to expose any new state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use windlass_common::embedding::Tables;
use windlass_common::ids::{Lineage, RunId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{LogEntry, Report};

use crate::shard::{Effect, ReplicationError, Reply, Shard, WAITING_NOTICE_INTERVAL_S};
use crate::store::PushedGradient;
use crate::{SessionId, Time};

/// The replication gate's decision on whether an effect may be executed now.
#[derive(Debug)]
pub enum GateDecision {
    /// The effect may be executed immediately.
    Proceed(Effect),
    /// The parameters may be sent, but the tail of the message must wait for confirmation. A worker never
    /// uses parameters until the tail arrives. Later replies on this session are queued behind the tail.
    SendAllButTail(SessionId, Reply),
    /// The gate retains the effect until the standby confirms the preceding log entries.
    Defer,
}

/// An output that the replication gate delays, and releases after the standby's confirmation.
#[derive(Debug)]
pub enum DeferredOutput {
    /// The effect may now be executed.
    Effect(Effect),
    /// The tail of the parameters that were partially sent on this session may now be sent.
    ReplyTail(SessionId),
}

/// Delays a primary's effects, in order, until its standby has confirmed the log entries that precede them.
#[derive(Debug, Default)]
pub struct ReplicationGate {
    /// The number of the last log entry sent. `last_confirmed` is the last one that the standby has
    /// confirmed.
    last_sent: u64,
    /// The number of the last log entry that the standby has confirmed.
    last_confirmed: u64,
    /// Whether effects must wait for the standby's confirmation.
    is_closed: bool,
    /// The delayed outputs in order, each with the number of the log entry that it waits for.
    deferred: VecDeque<(u64, DeferredOutput)>,
    /// For each session, the number of deferred outputs that a parameter reply must not overtake.
    blocked_sessions: BTreeMap<SessionId, u32>,
    /// When keep-alives were last sent.
    last_keep_alive_at: Time,
}

impl ReplicationGate {
    /// Allocates the number of the next log entry.
    pub fn next_entry_number(&mut self) -> u64 {
        self.last_sent += 1;
        self.last_sent
    }

    /// The number of the last log entry.
    pub fn last_sent(&self) -> u64 {
        self.last_sent
    }

    /// Starts delaying effects until they are confirmed. Call this once the standby has the full state, apart
    /// from entries in flight.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Whether effects must wait for the standby's confirmation.
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// The number of log entries that have been sent but not confirmed.
    pub fn unconfirmed_count(&self) -> u64 {
        self.last_sent - self.last_confirmed
    }

    /// The number of outputs that are waiting for confirmation.
    pub fn deferred_count(&self) -> usize {
        self.deferred.len()
    }

    /// Whether the standby is still receiving the first log entry, which contains the full state and can take
    /// minutes.
    fn is_syncing(&self) -> bool {
        self.last_confirmed == 0
    }

    /// Sends keep-alives to the sessions whose replies are waiting for the standby's initial sync.
    pub fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        if !self.is_syncing() || now.seconds_since(self.last_keep_alive_at) < WAITING_NOTICE_INTERVAL_S {
            return;
        }
        self.last_keep_alive_at = now;
        let sessions = BTreeSet::from_iter(self.deferred.iter().filter_map(|(_, released)| match released {
            DeferredOutput::Effect(Effect::Reply { session, .. }) => Some(*session),
            _ => None,
        }));
        out.extend(sessions.into_iter().map(|session| Effect::Reply { session, reply: Reply::KeepAlive }));
    }

    /// Decides whether an effect may be executed, may be partially sent, or must wait.
    ///
    /// Parameters are sent early only on sessions for which `may_send_early` returns true. Sending early
    /// helps when the transfer takes network time, not just CPU time.
    pub fn submit(&mut self, effect: Effect, may_send_early: impl FnOnce(SessionId) -> bool) -> GateDecision {
        let awaits_confirmation = self.is_closed && self.last_confirmed < self.last_sent;
        if !awaits_confirmation || !exposes_state(&effect) {
            return GateDecision::Proceed(effect);
        }
        match effect {
            // Nothing is sent early during the initial sync, because a keep-alive cannot follow an unfinished
            // frame.
            Effect::Reply { session, reply: reply @ Reply::Parameters { .. } }
                if !self.is_syncing()
                    && !self.blocked_sessions.contains_key(&session)
                    && may_send_early(session) =>
            {
                *self.blocked_sessions.entry(session).or_default() += 1;
                self.deferred.push_back((self.last_sent, DeferredOutput::ReplyTail(session)));
                GateDecision::SendAllButTail(session, reply)
            }
            effect => {
                if let Some(session) = session_blocked_by(&effect) {
                    *self.blocked_sessions.entry(session).or_default() += 1;
                }
                self.deferred.push_back((self.last_sent, DeferredOutput::Effect(effect)));
                GateDecision::Defer
            }
        }
    }

    /// Records that the standby has confirmed all entries up to `number`, and appends the outputs that this
    /// releases to `out`.
    pub fn confirm(&mut self, number: u64, out: &mut Vec<DeferredOutput>) {
        self.last_confirmed = self.last_confirmed.max(number.min(self.last_sent));
        while let Some((_, released)) =
            self.deferred.pop_front_if(|(needed, _)| *needed <= self.last_confirmed)
        {
            let session = match &released {
                DeferredOutput::ReplyTail(session) => Some(*session),
                DeferredOutput::Effect(effect) => session_blocked_by(effect),
            };
            if let Some(session) = session
                && let Some(count) = self.blocked_sessions.get_mut(&session)
            {
                *count -= 1;
                if *count == 0 {
                    self.blocked_sessions.remove(&session);
                }
            }
            out.push(released);
        }
    }
}

/// The session on which parameter replies must not overtake this effect.
///
/// A worker accepts acknowledgments and parameters in any order. Every other reply affects how the worker
/// interprets the replies that follow.
fn session_blocked_by(effect: &Effect) -> Option<SessionId> {
    match effect {
        Effect::Reply { reply: Reply::Held { .. } | Reply::Settled { .. }, .. } => None,
        Effect::Reply { session, .. } => Some(*session),
        _ => None,
    }
}

/// Whether an effect makes changes to the shard's state visible to other processes.
fn exposes_state(effect: &Effect) -> bool {
    !matches!(
        effect,
        Effect::Replicate
            | Effect::Report(Report::Shard(_))
            | Effect::Reply {
                reply: Reply::Waiting { .. } | Reply::SnapshotPending { .. } | Reply::KeepAlive,
                ..
            }
    )
}

/// The reason why a standby rejects a log entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum StandbyError {
    #[error("{shard} is in lineage {current}, so entries from lineage {found} are rejected")]
    WrongLineage { shard: ShardId, current: Lineage, found: Lineage },
    #[error("expected log entry {expected}, received {found}")]
    Gap { expected: u64, found: u64 },
    #[error(transparent)]
    Entry(#[from] ReplicationError),
}

/// A replica of another server's shard, which stays current by replaying the primary's log.
#[derive(Debug)]
pub struct Standby<B> {
    run: RunId,
    lineage: Lineage,
    /// The shard that this standby replicates.
    id: ShardId,
    /// The replica. `None` until the full state arrives, and after an entry fails to replay.
    shard: Option<Shard<B>>,
    /// The number of the last log entry applied.
    last_confirmed: u64,
    /// Whether the replica contains every update that the primary has made visible.
    is_synced: bool,
}

impl<B: PushedGradient> Standby<B> {
    /// Creates a standby that has not received any state yet.
    pub fn new(run: RunId, lineage: Lineage, id: ShardId) -> Self {
        Self { run, lineage, id, shard: None, last_confirmed: 0, is_synced: false }
    }

    /// The lineage of the standby and of its primary.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Applies a log entry with its float payload and any embedding tables that were sent ahead of it.
    /// Returns the entry number to confirm.
    ///
    /// # Errors
    /// If the entry belongs to another lineage, an earlier entry is missing, or the replica differs from its
    /// primary. The standby can then no longer follow this log.
    pub fn apply_entry(
        &mut self,
        plan: &Plan,
        lineage: Lineage,
        number: u64,
        entry: LogEntry,
        floats: B,
        tables: Tables,
    ) -> Result<u64, StandbyError> {
        if lineage != self.lineage {
            return Err(StandbyError::WrongLineage { shard: self.id, current: self.lineage, found: lineage });
        }
        let expected = self.last_confirmed + 1;
        if number != expected && !matches!(entry, LogEntry::FullCopy(_)) {
            return Err(StandbyError::Gap { expected, found: number });
        }
        match (entry, &mut self.shard) {
            (LogEntry::FullCopy(full_state), _) => {
                self.is_synced = false;
                let identity = (self.run, self.lineage, self.id);
                self.shard =
                    Some(Shard::from_full_state(plan, identity, *full_state, floats.floats(), tables)?);
            }
            (LogEntry::InSync, Some(_)) => self.is_synced = true,
            (entry, Some(shard)) => {
                if let Err(error) = shard.replay_entry(entry, floats, tables) {
                    (self.shard, self.is_synced) = (None, false);
                    return Err(error.into());
                }
            }
            (_, None) => return Err(ReplicationError::MissingState.into()),
        }
        self.last_confirmed = number;
        Ok(number)
    }

    /// The replica, if it is known to contain every update that its primary has made visible.
    pub fn synced_shard(&self) -> Option<&Shard<B>> {
        self.shard.as_ref().filter(|_| self.is_synced)
    }

    /// Consumes the standby and returns its replica for promotion, if the replica is synced.
    pub fn into_synced_shard(self) -> Option<Shard<B>> {
        self.shard.filter(|_| self.is_synced)
    }
}

#[cfg(test)]
mod tests;
