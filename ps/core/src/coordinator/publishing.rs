//! Publishes a worker's uploaded parameters by commanding all shards to assign them.
//!
//! The command is delayed while shards are capturing a checkpoint, so a checkpoint includes a publication on
//! either all shards or none. The worker's `PendingPublish` is answered once a flush confirms that every
//! shard has executed the command.

use windlass_common::ids::WorkerId;
use windlass_common::wire::{ControlResponse, PublicationId, ShardCommand, WorkCounts};

use super::{Coordinator, Effect};

/// A worker's unanswered request to publish the parameters that it has uploaded.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingPublish {
    /// The request number, which the response repeats.
    pub(super) request: u64,
    /// The sequence number of the worker's upload to publish.
    pub(super) upload: u64,
    /// Whether the upload includes the script's state.
    pub(super) has_state: bool,
    /// In an averaging run, the steps, examples and records that the parameters include.
    pub(super) counts: WorkCounts,
    /// The number of the flush that follows the `Assign` command, once that command has been sent.
    pub(super) flush: Option<u64>,
}

impl Coordinator {
    /// Sends the commands for pending publications, and answers the requests that every shard has completed.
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
        self.broadcast_command(&ShardCommand::Assign { worker, upload, publication, counts }, out);
        let flush = self.flush(out);
        if has_state {
            self.record_restart_point(counts, flush);
        }
        flush
    }
}
