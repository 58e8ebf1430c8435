//! Tracks the requests that a shard defers while it takes a checkpoint.

use std::collections::BTreeMap;

use windlass_common::ids::{Incarnation, Lineage, Sequence, WorkerId};
use windlass_common::wire::ShardCommand;
use windlass_ps_core::SessionId;

use crate::cluster::{HistoryEntry, ShardAnswer};

/// The requests that arrived while the shard was paused and are still unanswered.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    is_paused: bool,
    /// The deferred pushes by sender. The key includes the incarnation, because a rejoined worker may send a
    /// request before the shard notices that its old session has closed.
    requests: BTreeMap<(WorkerId, Lineage, Incarnation), (SessionId, Sequence)>,
}

impl DeferredRequests {
    /// Updates the deferred requests with the next entry of a history.
    pub(crate) fn observe(&mut self, entry: &HistoryEntry) {
        match entry {
            HistoryEntry::Command(ShardCommand::Pause { .. }) => self.is_paused = true,
            HistoryEntry::Command(ShardCommand::CancelCheckpoint { .. })
            | HistoryEntry::CheckpointTaken(_) => self.is_paused = false,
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

    /// Returns whether this worker has a deferred request on this session.
    pub(crate) fn contains(&self, worker: WorkerId, session: SessionId) -> bool {
        self.requests
            .iter()
            .any(|((sender, ..), (request_session, _))| (*sender, *request_session) == (worker, session))
    }
}
