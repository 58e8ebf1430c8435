//! Injects duplicate requests, invalid requests that shards must reject, and observer requests.

use windlass_common::ids::{Incarnation, Lineage, RunId, Sequence, ServerId, ShardId, WorkerId};
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{self, Request};

use super::network::{DOWN, ProcessId};
use super::{FIRST_FORGED_SESSION, FIRST_STRAY_SESSION, SimEvent, World};
use crate::cluster::PushContents;

impl World<'_> {
    /// Delivers a worker's request to a shard. Occasionally also duplicates the request, or follows it with
    /// an invalid one.
    pub(super) fn handle_worker_request(
        &mut self,
        server: ServerId,
        shard: ShardId,
        request: Request<PushContents>,
    ) {
        if self.net.random_below(1_000_000) < self.config.probe_ppm {
            // Also send an observer's request for an evaluation point that has been reached or soon will be.
            let session = self.new_stray_session(FIRST_STRAY_SESSION);
            let Some(local) = self.local_shard(server, shard) else { return };
            let snapshot = local.shard.snapshot();
            let position = self.plan.goal().position(snapshot.step, snapshot.examples);
            let point = self.net.random_below(position / self.config.evaluation_interval + 3);
            self.handle_shard_event(server, shard, shard::Event::PullSnapshot { session, point });
            self.evaluate_rows(server, shard, point);
        }
        let mut copy = None;
        let is_pausing = self.local_shard(server, shard).is_some_and(|local| local.is_pausing);
        let Request { session, run, lineage, membership, worker, incarnation, .. } = request;
        if let Some((push, gradient)) = &request.push {
            // Inject more faults while a shard pauses for a checkpoint, because more can go wrong then.
            let multiplier = if is_pausing { 5 } else { 1 };
            let duplicated = self.net.random_below(1_000_000) < self.config.duplicate_push_ppm * multiplier;
            let probed = self.net.random_below(1_000_000) < self.config.probe_ppm * multiplier;
            if duplicated || probed {
                let push = Some((push.clone(), gradient.clone()));
                copy = Some(Request {
                    session,
                    run,
                    lineage,
                    membership,
                    worker,
                    incarnation,
                    push,
                    pull: None,
                });
            }
            if probed && let Some(copy) = copy.take() {
                self.handle_shard_event(server, shard, shard::Event::Request(request));
                self.send_invalid_request(server, shard, copy);
                return;
            }
        }
        self.handle_shard_event(server, shard, shard::Event::Request(request));
        if let Some(copy) = copy {
            let delay_max_us = if is_pausing { 5_000 } else { 2_000_000 };
            let at = self.now + 1 + self.net.random_below(delay_max_us);
            self.queue.push(at, SimEvent::DuplicateRequest(server, shard, Box::new(copy)));
        }
    }

    pub(super) fn handle_duplicate_request(
        &mut self,
        server: ServerId,
        shard: ShardId,
        request: Request<PushContents>,
    ) {
        let process_id = ProcessId::Server(server);
        if self.is_running(process_id) {
            self.counts.add("duplicates", 1);
            let number = request.push.as_ref().map(|(p, _)| p.sequence);
            self.log.note(self.now, || format!("{} sends push {number:?} to {shard} again", request.worker));
            let is_connected = {
                let session = &self.net.streams[request.session.0 as usize];
                session.connection.is_some_and(|c| self.net.connections[c].ends[DOWN].is_open())
            };
            // No reply is delivered to a superseded worker, or to one that has abandoned the request.
            let is_current = self.coordinator.incarnation(request.worker) == request.incarnation;
            if request.lineage != self.shard_servers[server.index()].lineage {
                // The request belongs to an earlier lineage.
                self.counts.add("late copies", 1);
                let session = self.new_stray_session(FIRST_FORGED_SESSION);
                self.handle_shard_event(server, shard, shard::Event::Request(Request { session, ..request }));
                return;
            }
            let is_recent = number.is_some_and(|n| self.is_recent_push(request.worker, n));
            let session = match is_connected && is_current && is_recent {
                true => request.session,
                false => self.new_stray_session(FIRST_STRAY_SESSION),
            };
            if session != request.session && is_current {
                return;
            }
            self.handle_shard_event(server, shard, shard::Event::Request(Request { session, ..request }));
        }
    }

    fn is_recent_push(&self, worker: WorkerId, number: Sequence) -> bool {
        self.worker_slots[worker.index()].last_push.is_some_and(|last| last.0 <= number.0 + 4)
    }

    fn new_stray_session(&mut self, first: u64) -> SessionId {
        self.stray_session_count += 1;
        SessionId(first + self.stray_session_count)
    }

    /// Sends a request that must have no effect.
    fn send_invalid_request(&mut self, server: ServerId, shard: ShardId, mut request: Request<PushContents>) {
        let process_id = ProcessId::Server(server);
        if !self.is_running(process_id) {
            return;
        }
        self.counts.add("probes", 1);
        request.session = self.new_stray_session(FIRST_FORGED_SESSION);
        let which = self.net.random_below(4);
        match which {
            0 => {
                let more = 2 + self.net.random_below(3);
                if let Some((push, _)) = &mut request.push {
                    push.sequence.0 += more;
                }
            }
            1 => request.incarnation = Incarnation(request.incarnation.0 - 1),
            2 => request.run = RunId(request.run.0 + 1),
            _ => request.lineage = Lineage(request.lineage.0 + 1),
        }
        self.handle_shard_event(server, shard, shard::Event::Request(request));
    }
}
