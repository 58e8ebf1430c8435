//! Decides when training starts: once enough workers have joined, and the connected workers have loaded their
//! data.
//!
//! `Startup` holds the timers. Joining is limited by the join timeout, which restarts while a process is
//! known to be loading. Loading is limited by the stall timeout. A federation with a quorum starts without
//! the sites that miss these timeouts.

use std::collections::BTreeMap;

use windlass_common::ids::WorkerId;
use windlass_common::wire::{Body, Phase, ShardCommand, WorkerState};

use super::{Coordinator, Effect, STARTUP_NOTICE_INTERVAL_S, explain};
use crate::{SessionId, Time};

/// The timers of a run that is waiting for its processes to join and load their data.
#[derive(Debug)]
pub(super) struct Startup {
    /// When the join timeout last started or restarted.
    started_at: Time,
    /// The time at which enough workers had joined. Set only while some of them are still loading their data.
    loading_since: Option<Time>,
    /// The workers whose processes are loading and have not joined yet, each with the session that reported
    /// this and the time of the report.
    starting_workers: BTreeMap<WorkerId, (SessionId, Time)>,
    /// The last time that the waiting processes were notified of which processes are missing.
    notified_at: Time,
}

impl Startup {
    pub(super) fn new(now: Time) -> Self {
        Self { started_at: now, loading_since: None, starting_workers: BTreeMap::new(), notified_at: now }
    }

    /// When the join timeout began.
    pub(super) fn started_at(&self) -> Time {
        self.started_at
    }

    pub(super) fn is_loading(&self) -> bool {
        self.loading_since.is_some()
    }

    pub(super) fn on_worker_joined(&mut self, id: WorkerId) {
        self.starting_workers.remove(&id);
    }

    pub(super) fn on_reporter_lost(&mut self, session: SessionId) {
        self.starting_workers.retain(|_, (reporter, _)| *reporter != session);
    }
}

impl Coordinator {
    /// The connected workers that are still loading their data.
    pub(super) fn loading_workers(&self) -> impl Iterator<Item = WorkerId> {
        self.workers.iter().filter(|(_, w)| w.is_active() && w.is_loading).map(|(&id, _)| id)
    }

    pub(super) fn on_worker_starting(&mut self, now: Time, session: SessionId, id: WorkerId) {
        if self.workers.contains_key(&id) {
            self.startup.starting_workers.insert(id, (session, now));
        }
    }

    /// Restarts the join timeout while a server loads a checkpoint. The server stops reporting this after the
    /// stall timeout.
    pub(super) fn on_server_loading(&mut self, now: Time) {
        if self.phase == Phase::Gathering {
            self.startup.started_at = now;
        }
    }

    /// Restarts the join and rejoin timeouts while a worker's process is loading, up to the stall timeout.
    pub(super) fn extend_join_timeouts(&mut self, now: Time, out: &mut Vec<Effect>) {
        let timeout = self.plan.cluster.stall_deadline_s;
        let overdue = self
            .startup
            .starting_workers
            .extract_if(.., |_, (_, since)| now >= since.plus_seconds(timeout))
            .min();
        if let (Some((id, _)), Phase::Gathering, false) = (overdue, self.phase, self.plan.is_federation()) {
            return self.fail(load_timeout_message(id, timeout), out);
        }
        for &id in self.startup.starting_workers.keys() {
            self.startup.started_at = now;
            self.workers.entry(id).and_modify(|worker| worker.last_loading_at = now);
        }
    }

    pub(super) fn on_worker_loaded(&mut self, now: Time, session: SessionId, out: &mut Vec<Effect>) {
        let Some(id) = self.worker_for_session(session) else { return };
        self.workers.entry(id).and_modify(|worker| worker.is_loading = false);
        if self.phase == Phase::Gathering {
            self.start_if_ready(now, out);
        }
    }

    /// Starts training if enough workers are ready. A worker that is lost while the others load their data
    /// does not delay the start: it is treated as if it were lost during training.
    pub(super) fn start_if_ready(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.plan.study.is_some() {
            return self.start_study_if_due(now, out);
        }
        let needed = if self.startup.loading_since.is_some() { 1 } else { self.workers_needed_to_start() };
        if self.workers.values().filter(|w| w.is_ready()).count() < needed {
            return;
        }
        if self.loading_workers().next().is_some() {
            self.startup.loading_since.get_or_insert(now);
            return;
        }
        self.start(now, out);
    }

    pub(super) fn start(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.startup.loading_since = None;
        self.phase = Phase::Training;
        self.step_tracker.begin(&self.ready_workers());
        self.exclude_sites(|worker| worker.state == WorkerState::Expected);
        out.push(Effect::Started);
        let moved = self.reassign_clients();
        if !moved.is_empty() {
            self.broadcast_membership(&moved, out);
            self.send_client_assignments(&moved, None, out);
        }
        if !self.awaits_upstream() {
            self.broadcast_command(&ShardCommand::Start, out);
        }
        self.open_round(now, out);
        // In a resumed run, the workers may have already reported that they are done.
        self.conclude_if_all_done(out);
    }

    /// Enforces the join timeout and sends startup notices while the planned processes join.
    pub(super) fn tick_gathering(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.place_if_possible(now, out);
        if self.has_ended() {
            return;
        }
        let missing = match (explain::missing_processes(self), self.placement.write_error()) {
            (_, Some(error)) => error.to_owned(),
            (missing, None) if missing.is_empty() => "a shard".to_owned(),
            (missing, None) => missing,
        };
        let timeout_s = self.plan.cluster.join_deadline_s;
        if self.plan.study.is_some() {
            self.start_study_if_due(now, out);
        } else if now >= self.startup.started_at.plus_seconds(timeout_s) {
            if self.has_quorum_of(|_, worker| worker.is_ready()) {
                self.startup.loading_since = Some(now);
                return self.start_if_ready(now, out);
            }
            let reason = match self.placement.write_error() {
                Some(error) => format!("training could not start within {timeout_s} s: {error}"),
                None => format!("{missing} did not join within {timeout_s} s"),
            };
            self.fail(reason, out);
            return;
        }
        if self.phase == Phase::Gathering
            && now.seconds_since(self.startup.notified_at) >= STARTUP_NOTICE_INTERVAL_S
        {
            self.startup.notified_at = now;
            // With standbys, servers also wait, because they are welcomed only after the shard placement is
            // saved.
            let waits = self.plan.cluster.replicas > 0 && !self.is_placed();
            let servers = self.servers.values().filter(|_| waits).map(|s| s.session);
            for session in self.workers.values().filter_map(|w| w.session).chain(servers) {
                out.push(Effect::Send { session, body: Body::NotReady { missing: missing.clone() } });
            }
        }
    }

    /// Enforces the timeout for loading data. Loading can take much longer than joining, so the stall timeout
    /// applies.
    pub(super) fn tick_loading(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.start_if_ready(now, out);
        let Some(since) = self.startup.loading_since else { return };
        let timeout = self.plan.cluster.stall_deadline_s;
        let first = self.loading_workers().next();
        match first {
            Some(id) if now >= since.plus_seconds(timeout) => {
                match self.has_quorum_of(|_, worker| worker.is_ready() && !worker.is_loading) {
                    true => self.disconnect_site(
                        now,
                        id,
                        &format!("it did not load its data within {timeout} s"),
                        out,
                    ),
                    false => self.fail(load_timeout_message(id, timeout), out),
                }
            }
            Some(_) => {}
            None if self.workers.values().any(|worker| worker.state == WorkerState::Dead) => {
                self.expire_lost_workers(now, self.plan.cluster.rejoin_deadline_s, out);
            }
            // All workers have left, so the run waits for them to join again.
            None => (self.startup.loading_since, self.startup.started_at) = (None, now),
        }
    }
}

fn load_timeout_message(id: WorkerId, timeout: u64) -> String {
    format!("{id} did not load its data within {timeout} s; hint: raise `--stall-timeout`")
}
