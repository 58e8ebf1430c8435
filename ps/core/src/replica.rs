//! Keeps a standby equal to its primary: what the primary may show, and what the standby accepts.
//!
//! The primary sends its standby a numbered log of everything that changes the shard. Once the standby has
//! the whole state, the effects of the primary wait until the standby has confirmed the entries before them
//! ([`Gate`]). The standby applies the same entries in the same order, and refuses those of another lineage
//! ([`Standby`]). A new lineage begins before a standby is promoted. So the former primary can show nothing
//! any more: it is fenced off.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use windlass_common::embedding::Tables;
use windlass_common::ids::{Lineage, RunId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{LogEntry, Report};

use crate::shard::{Effect, ReplicationError, Reply, Shard, WAITING_NOTICE_S};
use crate::store::PushedGradient;
use crate::{SessionId, Time};

/// What a gate does with an effect.
#[derive(Debug)]
pub enum Passed {
    /// It may be carried out.
    Now(Effect),
    /// The values may be sent, except for their end, which waits. No worker uses values without their end.
    /// Later replies to this session follow behind it.
    Begun(SessionId, Reply),
    /// It waits.
    Waits,
}

/// Something that has waited at a gate, and waits no longer.
#[derive(Debug)]
pub enum Released {
    /// It may be carried out.
    Effect(Effect),
    /// The end of the values that this session was sent may follow.
    End(SessionId),
}

/// Holds the effects of a primary back, in order, until its standby has confirmed the log entries before
/// them.
#[derive(Debug, Default)]
pub struct Gate {
    /// The numbers of the last entry that was sent, and of the last that was confirmed.
    told: u64,
    confirmed: u64,
    is_closed: bool,
    waiting: VecDeque<(u64, Released)>,
    /// Effects that wait for each session, and that no values may overtake.
    barred: BTreeMap<SessionId, u32>,
    /// When keep-alives were last sent.
    notified: Time,
}

impl Gate {
    /// Numbers the next log entry.
    pub fn number(&mut self) -> u64 {
        self.told += 1;
        self.told
    }

    /// The number of the last log entry.
    pub fn told(&self) -> u64 {
        self.told
    }

    /// The standby has the whole state, except for entries on their way. From now on effects wait for it.
    pub fn shut(&mut self) {
        self.is_closed = true;
    }

    /// Whether effects wait for the standby.
    pub fn is_shut(&self) -> bool {
        self.is_closed
    }

    /// Log entries that have not been confirmed.
    pub fn unconfirmed(&self) -> u64 {
        self.told - self.confirmed
    }

    /// Number of effects that wait.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the standby is still receiving the first entry. That holds the whole state, and can take minutes.
    fn is_filling(&self) -> bool {
        self.confirmed == 0
    }

    /// Sends keep-alives to the sessions whose replies wait for the standby to be filled.
    pub fn tick(&mut self, now: Time, out: &mut Vec<Effect>) {
        if !self.is_filling() || now.seconds_since(self.notified) < WAITING_NOTICE_S {
            return;
        }
        self.notified = now;
        let sessions = BTreeSet::from_iter(self.waiting.iter().filter_map(|(_, released)| match released {
            Released::Effect(Effect::Reply { session, .. }) => Some(*session),
            _ => None,
        }));
        out.extend(sessions.into_iter().map(|session| Effect::Reply { session, reply: Reply::Alive }));
    }

    /// Decides whether an effect may be carried out or begun, or waits. Values are begun only for sessions
    /// that `may_begin` names. That pays where they take time on a network, and not only on a processor.
    pub fn pass(&mut self, effect: Effect, may_begin: impl FnOnce(SessionId) -> bool) -> Passed {
        let is_told_later = self.is_closed && self.confirmed < self.told;
        if !is_told_later || !shows(&effect) {
            return Passed::Now(effect);
        }
        match effect {
            // No keep-alive could follow an unfinished frame.
            Effect::Reply { session, reply: reply @ Reply::Values { .. } }
                if !self.is_filling() && !self.barred.contains_key(&session) && may_begin(session) =>
            {
                *self.barred.entry(session).or_default() += 1;
                self.waiting.push_back((self.told, Released::End(session)));
                Passed::Begun(session, reply)
            }
            effect => {
                if let Some(session) = bars(&effect) {
                    *self.barred.entry(session).or_default() += 1;
                }
                self.waiting.push_back((self.told, Released::Effect(effect)));
                Passed::Waits
            }
        }
    }

    /// The standby has confirmed the entries up to this number. What waited for these is released.
    pub fn confirmed(&mut self, number: u64, out: &mut Vec<Released>) {
        self.confirmed = self.confirmed.max(number.min(self.told));
        while let Some((_, released)) = self.waiting.pop_front_if(|(needed, _)| *needed <= self.confirmed) {
            let session = match &released {
                Released::End(session) => Some(*session),
                Released::Effect(effect) => bars(effect),
            };
            if let Some(session) = session
                && let Some(count) = self.barred.get_mut(&session)
            {
                *count -= 1;
                if *count == 0 {
                    self.barred.remove(&session);
                }
            }
            out.push(released);
        }
    }
}

/// The session whose values must not overtake this effect. A worker takes acknowledgements and values in any
/// order. Every other reply says how to take what follows it.
fn bars(effect: &Effect) -> Option<SessionId> {
    match effect {
        Effect::Reply { reply: Reply::Held { .. } | Reply::Settled { .. }, .. } => None,
        Effect::Reply { session, .. } => Some(*session),
        _ => None,
    }
}

/// Whether an effect lets others see what the shard has done.
fn shows(effect: &Effect) -> bool {
    !matches!(
        effect,
        Effect::Replicate
            | Effect::Report(Report::Shard(_))
            | Effect::Reply { reply: Reply::Waiting { .. } | Reply::NotReached { .. } | Reply::Alive, .. }
    )
}

/// Why a standby refuses a log entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Refused {
    #[error("{shard} is in lineage {current}, so entries from lineage {found} are rejected")]
    Lineage { shard: ShardId, current: Lineage, found: Lineage },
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
    confirmed: u64,
    is_full: bool,
}

impl<B: PushedGradient> Standby<B> {
    /// A standby that has no state yet.
    pub fn new(run: RunId, lineage: Lineage, id: ShardId) -> Self {
        Self { run, lineage, id, shard: None, confirmed: 0, is_full: false }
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
    pub fn take(
        &mut self,
        plan: &Plan,
        lineage: Lineage,
        number: u64,
        entry: LogEntry,
        floats: B,
        tables: Tables,
    ) -> Result<u64, Refused> {
        if lineage != self.lineage {
            return Err(Refused::Lineage { shard: self.id, current: self.lineage, found: lineage });
        }
        let expected = self.confirmed + 1;
        if number != expected && !matches!(entry, LogEntry::Whole(_)) {
            return Err(Refused::Gap { expected, found: number });
        }
        match (entry, &mut self.shard) {
            (LogEntry::Whole(whole), _) => {
                self.is_full = false;
                let of = (self.run, self.lineage, self.id);
                self.shard = Some(Shard::copied(plan, of, *whole, floats.floats(), tables)?);
            }
            (LogEntry::Full, Some(_)) => self.is_full = true,
            (entry, Some(shard)) => {
                if let Err(error) = shard.follow(entry, floats, tables) {
                    (self.shard, self.is_full) = (None, false);
                    return Err(error.into());
                }
            }
            (_, None) => return Err(ReplicationError::Empty.into()),
        }
        self.confirmed = number;
        Ok(number)
    }

    /// The shard, if it is known to hold everything that its primary has shown.
    pub fn full(&self) -> Option<&Shard<B>> {
        self.shard.as_ref().filter(|_| self.is_full)
    }

    /// The same by value, to promote the standby.
    pub fn into_full(self) -> Option<Shard<B>> {
        self.shard.filter(|_| self.is_full)
    }
}

#[cfg(test)]
mod tests;
