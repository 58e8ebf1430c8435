//! Keeps a standby equal to its primary: what the primary may show, and what the standby accepts.
//!
//! The primary sends its standby a numbered log of everything that changes the shard. Once the standby has
//! the whole state, the effects of the primary wait until the standby has confirmed the entries before them
//! ([`ReplicationGate`]). The standby applies the same entries in the same order, and refuses those of another lineage
//! ([`Standby`]). A new lineage begins before a standby is promoted. So the former primary can show nothing
//! any more: it is fenced off.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use windlass_common::embedding::Tables;
use windlass_common::ids::{Lineage, RunId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{LogEntry, Report};

use crate::shard::{Effect, ReplicationError, Reply, Shard, WAITING_NOTICE_INTERVAL_S};
use crate::store::PushedGradient;
use crate::{SessionId, Time};

/// What a gate does with an effect.
#[derive(Debug)]
pub enum GateDecision {
    /// It may be carried out.
    Proceed(Effect),
    /// The values may be sent, except for their end, which waits. No worker uses values without their end.
    /// Later replies to this session follow behind it.
    SendAllButTail(SessionId, Reply),
    /// It waits.
    Defer,
}

/// Something that has waited at a gate, and waits no longer.
#[derive(Debug)]
pub enum DeferredOutput {
    /// It may be carried out.
    Effect(Effect),
    /// The end of the values that this session was sent may follow.
    ReplyTail(SessionId),
}

/// Holds the effects of a primary back, in order, until its standby has confirmed the log entries before
/// them.
#[derive(Debug, Default)]
pub struct ReplicationGate {
    /// The numbers of the last entry that was sent, and of the last that was confirmed.
    last_sent: u64,
    last_confirmed: u64,
    is_closed: bool,
    deferred: VecDeque<(u64, DeferredOutput)>,
    /// Effects that wait for each session, and that no values may overtake.
    blocked_sessions: BTreeMap<SessionId, u32>,
    /// When keep-alives were last sent.
    last_keep_alive_at: Time,
}

impl ReplicationGate {
    /// Numbers the next log entry.
    pub fn next_entry_number(&mut self) -> u64 {
        self.last_sent += 1;
        self.last_sent
    }

    /// The number of the last log entry.
    pub fn last_sent(&self) -> u64 {
        self.last_sent
    }

    /// The standby has the whole state, except for entries on their way. From now on effects wait for it.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Whether effects wait for the standby.
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Log entries that have not been confirmed.
    pub fn unconfirmed_count(&self) -> u64 {
        self.last_sent - self.last_confirmed
    }

    /// Number of effects that wait.
    pub fn deferred_count(&self) -> usize {
        self.deferred.len()
    }

    /// Whether the standby is still receiving the first entry. That holds the whole state, and can take minutes.
    fn is_syncing(&self) -> bool {
        self.last_confirmed == 0
    }

    /// Sends keep-alives to the sessions whose replies wait for the standby to be filled.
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

    /// Decides whether an effect may be carried out or begun, or waits. Values are begun only for sessions
    /// that `may_begin` names. That pays where they take time on a network, and not only on a processor.
    pub fn submit(&mut self, effect: Effect, may_send_early: impl FnOnce(SessionId) -> bool) -> GateDecision {
        let awaits_confirmation = self.is_closed && self.last_confirmed < self.last_sent;
        if !awaits_confirmation || !exposes_state(&effect) {
            return GateDecision::Proceed(effect);
        }
        match effect {
            // No keep-alive could follow an unfinished frame.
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

    /// The standby has confirmed the entries up to this number. What waited for these is released.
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

/// The session whose values must not overtake this effect. A worker takes acknowledgements and values in any
/// order. Every other reply says how to take what follows it.
fn session_blocked_by(effect: &Effect) -> Option<SessionId> {
    match effect {
        Effect::Reply { reply: Reply::Held { .. } | Reply::Settled { .. }, .. } => None,
        Effect::Reply { session, .. } => Some(*session),
        _ => None,
    }
}

/// Whether an effect lets others see what the shard has done.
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

/// Why a standby refuses a log entry.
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

/// A copy of another server's shard.
#[derive(Debug)]
pub struct Standby<B> {
    run: RunId,
    lineage: Lineage,
    id: ShardId,
    shard: Option<Shard<B>>,
    last_confirmed: u64,
    is_synced: bool,
}

impl<B: PushedGradient> Standby<B> {
    /// A standby that has no state yet.
    pub fn new(run: RunId, lineage: Lineage, id: ShardId) -> Self {
        Self { run, lineage, id, shard: None, last_confirmed: 0, is_synced: false }
    }

    /// The lineage of the standby and of its primary.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Applies a log entry with its floats and the tables that came ahead of it, and returns the number to confirm.
    ///
    /// # Errors
    /// If the entry is of another lineage, if one before it is missing, or if the copy is not equal to its
    /// primary. The standby is of no use then.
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

    /// The shard, if it is known to hold everything that its primary has shown.
    pub fn synced_shard(&self) -> Option<&Shard<B>> {
        self.shard.as_ref().filter(|_| self.is_synced)
    }

    /// The same by value, to promote the standby.
    pub fn into_synced_shard(self) -> Option<Shard<B>> {
        self.shard.filter(|_| self.is_synced)
    }
}

#[cfg(test)]
mod tests;
