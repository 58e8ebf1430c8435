//! Injects faults into a simulated run, and detects deadlocks.

use std::fmt::Write as _;

use windlass_common::ids::WorkerId;
use windlass_ps_core::{Time, coordinator, shard};

use super::config::{JOIN_TIMEOUT_S, REJOIN_TIMEOUT_S};
use super::driver::{Driver, DriverState};
use super::links::{Link, Message, Node};
use super::{Cluster, DELIVERY_TIME_US, WorkerSlot};

impl Cluster<'_> {
    pub(super) fn inject_due_faults(&mut self) {
        let deliveries = self.deliveries;
        for kill in self.kills.extract_if(.., |kill| kill.at_delivery <= deliveries).collect::<Vec<_>>() {
            self.kill(kill.worker);
            if let Some(after) = kill.restart_after_deliveries {
                self.restarts.push((deliveries + after, kill.worker));
            }
        }
        for fault in
            self.disconnects.extract_if(.., |fault| fault.at_delivery <= deliveries).collect::<Vec<_>>()
        {
            self.disconnect(fault.worker);
            if let Some(after) = fault.restart_after_deliveries {
                self.restarts.push((deliveries + after, fault.worker));
            }
        }
        for (_, worker) in self.restarts.extract_if(.., |(at, _)| *at <= deliveries).collect::<Vec<_>>() {
            // Two consecutive faults may schedule two restarts of the same worker.
            if self.worker_slots[&worker].driver.is_none() {
                self.start_worker(worker);
            }
        }
    }

    /// Kills a worker, unless it has already finished.
    pub(super) fn kill(&mut self, worker: WorkerId) {
        let Some(slot) = self.worker_slots.get_mut(&worker) else { return };
        if slot.driver.take_if(|driver| driver.state != DriverState::Done).is_some() {
            self.deaths += 1;
            self.close_links(worker);
        }
    }

    /// Closes every connection of a worker that is training. The worker keeps its state.
    fn disconnect(&mut self, worker: WorkerId) {
        let Some(slot) = self.worker_slots.get_mut(&worker) else { return };
        let is_silent = self.config.silent_workers.contains(&worker);
        let is_training = |driver: &mut Driver| driver.state == DriverState::Training && !is_silent;
        if let Some(driver) = slot.driver.take_if(is_training) {
            slot.disconnected_driver = Some(driver);
            self.connection_losses += 1;
            self.close_links(worker);
        }
    }

    /// Closes a worker's links. Some messages that it already sent still arrive, but it receives no more.
    fn close_links(&mut self, worker: WorkerId) {
        let slot = &self.worker_slots[&worker];
        let (node, control) = (Node::Worker(worker, slot.process_number), slot.session);
        self.links.disconnect(node);
        for link in self.links.outgoing(node) {
            let ended = match link.to {
                Node::Shard(_) => {
                    let answers = Link { from: link.to, to: node };
                    let session = self.sessions.iter().find(|(_, l)| **l == answers).map(|(s, _)| *s);
                    Message::Shard(shard::Event::SessionClosed {
                        session: session.expect("a link to a shard has a session"),
                    })
                }
                _ => Message::Coordinator(coordinator::Event::SessionLost {
                    session: control,
                    reason: "it is gone".into(),
                    is_timeout: false,
                }),
            };
            self.links.send(link, ended);
        }
    }

    /// Advances the simulation to the next scheduled restart, round deadline or timeout when no messages are
    /// in flight.
    pub(super) fn advance_when_idle(&mut self) {
        let restart = self.restarts.iter().map(|(at, _)| (*at).max(self.deliveries)).min();
        let restart = restart.map(|at| (at, Time(self.now.0 + (at - self.deliveries) * DELIVERY_TIME_US)));
        if let Some(deadline) = self.coordinator.deadline()
            && restart.is_none_or(|(_, at)| deadline <= at)
        {
            self.now = self.now.max(deadline);
            self.deliver_to_coordinator(coordinator::Event::Tick);
            let next = self.coordinator.deadline();
            assert!(
                next != Some(deadline),
                "a round is still open after its deadline: {}",
                self.describe_waits()
            );
            return;
        }
        if let Some((deliveries, now)) = restart {
            (self.deliveries, self.now) = (deliveries, now);
            return;
        }
        let done = |slot: &WorkerSlot| slot.driver.as_ref().is_none_or(|d| d.state == DriverState::Done);
        let others_done = self
            .worker_slots
            .iter()
            .all(|(worker, slot)| self.config.silent_workers.contains(worker) || done(slot));
        let silent: Vec<WorkerId> =
            self.config.silent_workers.iter().copied().filter(|w| !done(&self.worker_slots[w])).collect();
        if others_done && !silent.is_empty() {
            // The launcher would kill a hung process.
            silent.into_iter().for_each(|worker| self.kill(worker));
            return;
        }
        self.now = self.now.plus_seconds(JOIN_TIMEOUT_S.max(REJOIN_TIMEOUT_S) + 1);
        self.deliver_to_coordinator(coordinator::Event::Tick);
        assert!(
            self.stop.is_some(),
            "deadlock: no messages are in flight and no timeout fired: {}",
            self.describe_waits()
        );
    }

    pub(super) fn describe_waits(&mut self) -> String {
        let mut text = String::new();
        for (worker, slot) in &self.worker_slots {
            let state = slot.driver.as_ref().map_or_else(|| "is dead".into(), Driver::describe_wait);
            let _ = write!(text, "{worker} {state}; ");
        }
        let now = self.now.plus_seconds(100);
        for (id, shard) in self.shards.iter_mut().enumerate() {
            let mut effects = Vec::new();
            shard.handle(now, shard::Event::Tick, &mut effects);
            for effect in effects {
                if let shard::Effect::Reply { session, reply: shard::Reply::Waiting { step, wait } } = effect
                {
                    let _ = write!(
                        text,
                        "shard {id} has parked {:?} for step {step}: {wait:?}; ",
                        self.sessions[&session].to
                    );
                }
            }
        }
        let status = self.coordinator.status();
        let _ = write!(text, "the coordinator is {:?}, {}", status.phase, status.waiting);
        text
    }
}
