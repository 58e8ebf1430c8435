//! Orders the shards to assign what a worker has uploaded, at a moment that no checkpoint straddles.

use windlass_common::ids::WorkerId;
use windlass_common::wire::{ControlResponse, PublicationId, ShardCommand, WorkCounts};

use super::{Coordinator, Effect};

/// A worker's request to publish.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingPublish {
    /// The number of the request, for its answer.
    pub(super) request: u64,
    pub(super) upload: u64,
    pub(super) has_state: bool,
    pub(super) counts: WorkCounts,
    /// The flush that follows its order, once it has been ordered.
    pub(super) flush: Option<u64>,
}

impl Coordinator {
    /// Orders the publications that are waiting, and answers those that every shard has assigned.
    pub(super) fn advance_publications(&mut self, out: &mut Vec<Effect>) {
        let publishers = self.workers.iter().filter_map(|(&id, worker)| Some((id, worker.pending_publish?)));
        for (id, publishing) in Vec::from_iter(publishers) {
            let next = match publishing.flush {
                None if self.is_cutting() => Some(publishing),
                None => Some(PendingPublish {
                    flush: Some(self.order_assignment(id, publishing, out)),
                    ..publishing
                }),
                Some(flush) if self.flushes.is_done(flush) => {
                    self.send_answer(id, publishing.request, Ok(ControlResponse::Published), out);
                    None
                }
                Some(_) => Some(publishing),
            };
            self.workers.entry(id).and_modify(|worker| worker.pending_publish = next);
        }
    }

    fn order_assignment(
        &mut self,
        worker: WorkerId,
        publishing: PendingPublish,
        out: &mut Vec<Effect>,
    ) -> u64 {
        let PendingPublish { upload, has_state, counts, .. } = publishing;
        self.publication_count += 1;
        let publication = PublicationId { lineage: self.lineage, number: self.publication_count };
        self.broadcast_order(&ShardCommand::Assign { worker, upload, publication, counts }, out);
        let flush = self.flush(out);
        if has_state {
            self.record_restart_point(counts, flush);
        }
        flush
    }
}
