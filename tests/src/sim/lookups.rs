//! Passes embedding lookups to shards, and records each reply with the version that its rows must match.

use windlass_common::ids::{ServerId, ShardId, TableId, Version};
use windlass_common::plan::{Membership, Mode};
use windlass_common::wire::RowRequest;
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Effect, Event, Reply, ScriptRequest, ScriptRequestKind};

use super::network::ProcessId;
use super::{FIRST_STRAY_SESSION, World};
use crate::cluster::RecordedLookup;
use crate::problem::RowBatch;

impl World<'_> {
    /// Handles the arrival of a worker's lookup.
    pub(super) fn handle_lookup(&mut self, server: ServerId, id: ShardId, lookup: ScriptRequest) {
        let ScriptRequestKind::Lookup(step, request) = lookup.kind.clone() else {
            panic!("only scripts send {lookup:?}")
        };
        let (now, mut effects) = (self.local_time(ProcessId::Server(server)), Vec::new());
        let Some(local) = self.local_shard(server, id) else { return };
        local.shard.handle(now, Event::Script(lookup), &mut effects);
        let (lineage, latest) = (local.lineage, local.shard.snapshot().version);
        if let [Effect::Reply { reply: Reply::Rows(rows), .. }] = &effects[..] {
            let is_lockstep =
                self.plan.mode == Mode::Sync { backup: 0 } && self.config.membership == Membership::Fixed;
            let is_repeated = is_lockstep && step.0 + 1 == latest.0;
            self.counts.add("lookups of the previous step", is_repeated.into());
            let version = if is_repeated { Version(step.0) } else { latest };
            self.history(lineage, id).lookups.push(RecordedLookup { version, request, rows: rows.clone() });
        }
        let log_position = self.history(lineage, id).replicated_count();
        self.gate_shard_effects(server, id, log_position, effects);
    }

    /// Lets an observer look up all of a shard's ids at an evaluation point. The rows must be of the same version as
    /// the point's dense parameters.
    pub(super) fn evaluate_rows(&mut self, server: ServerId, id: ShardId, point: u64) {
        let (config, now, session) =
            (self.config, self.local_time(ProcessId::Server(server)), SessionId(FIRST_STRAY_SESSION));
        for (table, spec) in (0..).map(TableId).zip(&config.tables) {
            let Some(local) = self.local_shard(server, id) else { return };
            let ids =
                RowBatch::all_ids().into_iter().filter(|&row| spec.shard_of(row, config.shards()) == id);
            let (request, lineage, mut effects) =
                (RowRequest { table, ids: ids.collect() }, local.lineage, Vec::new());
            local.shard.handle(now, Event::PullSnapshot { session, point }, &mut effects);
            local.shard.handle(now, Event::SessionClosed { session }, &mut effects);
            let Some(Effect::Reply { reply: Reply::Parameters { snapshot, .. }, .. }) = effects.pop() else {
                return;
            };
            local.shard.handle(
                now,
                Event::LookupSnapshot { session, point, request: request.clone() },
                &mut effects,
            );
            let Some(Effect::Reply { reply: Reply::Rows(rows), .. }) = effects.pop() else {
                panic!("{id} has the parameters of evaluation point {point}, but not its rows")
            };
            self.counts.add("lookups at evaluation points", 1);
            self.history(lineage, id).lookups.push(RecordedLookup {
                version: snapshot.version,
                request,
                rows,
            });
        }
    }
}
