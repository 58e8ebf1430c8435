//! Follows the requests that a shard has set aside while a checkpoint is taken.

use std::collections::BTreeMap;

use windlass_common::ids::{Incarnation, Lineage, Sequence, WorkerId};
use windlass_common::wire::ShardCommand;
use windlass_ps_core::SessionId;

use crate::cluster::{HistoryEntry, ShardAnswer};

/// Requests that came while the shard paused and have not been answered since.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    is_paused: bool,
    /// A worker that has joined again may ask before the shard has noticed the end of its old session.
    requests: BTreeMap<(WorkerId, Lineage, Incarnation), (SessionId, Sequence)>,
}

impl DeferredRequests {
    /// Follows the next entry of a history.
    pub(crate) fn observe(&mut self, entry: &HistoryEntry) {
        match entry {
            HistoryEntry::Order(ShardCommand::Pause { .. }) => self.is_paused = true,
            HistoryEntry::Order(ShardCommand::CancelCheckpoint { .. }) | HistoryEntry::CheckpointTaken(_) => {
                self.is_paused = false
            }
            HistoryEntry::Restored { .. } => *self = Self::default(),
            HistoryEntry::Request(request) if self.is_paused => {
                if let Some((sequence, ..)) = request.push {
                    let sender = (request.worker, request.lineage, request.incarnation);
                    self.requests.entry(sender).or_insert((request.session, sequence));
                }
            }
            HistoryEntry::Record(record) => {
                self.requests.retain(|(worker, ..), (_, sequence)| {
                    (*worker, *sequence) != (record.worker, record.sequence)
                });
            }
            HistoryEntry::Answer { session, answer } => {
                let is_answer = |sequence: Sequence| match answer {
                    ShardAnswer::Held(answered) | ShardAnswer::Settled(answered, _) => *answered == sequence,
                    ShardAnswer::Rejected => true,
                    _ => false,
                };
                self.requests.retain(|_, (request_session, sequence)| {
                    request_session != session || !is_answer(*sequence)
                });
            }
            HistoryEntry::SessionClosed(session) => {
                self.requests.retain(|_, (request_session, _)| request_session != session)
            }
            _ => {}
        }
    }

    /// Whether the request of this worker that came over this session waits.
    pub(crate) fn contains(&self, worker: WorkerId, session: SessionId) -> bool {
        self.requests
            .iter()
            .any(|((sender, ..), (request_session, _))| (*sender, *request_session) == (worker, session))
    }
}
