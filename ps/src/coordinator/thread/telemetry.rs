//! Publishes a run's telemetry to observers, the event log and the final status file.
//!
//! Telemetry bypasses the coordinator core, so that no decision depends on whether the run is being observed.

use std::fmt::Display;
use std::time::{Duration, Instant};

use tracing::field::{DisplayValue, display};
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::records::{CurvePoint, Event, Summary};
use windlass_common::wire::{Body, Profile, ServerMeter, Status};
use windlass_ps_core::SessionId;
use windlass_transport::Role;

use super::{ControlSession, CoordinatorThread};
use crate::clock;
use crate::coordinator::evaluation_points::ShardArrival;
use crate::coordinator::profiles::LastStatus;

/// The least time between two lines of progress on standard error.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl CoordinatorThread {
    /// Sends a keepalive to servers and workers, or a sample request if an observer has subscribed to
    /// profiles. The coordinator thread sends it itself, because the message must prove that this thread is
    /// alive.
    pub(super) fn send_keepalive(&mut self) {
        let is_watched = self.sessions.values().any(|session| session.wants_profiles);
        if is_watched {
            self.meters.sample();
            self.profiles.on_sample_requested(Instant::now());
        }
        let body = if is_watched { Body::Sample } else { Body::Alive };
        self.broadcast(&body, |session| {
            matches!(session.connection.peer(), Role::Worker(_) | Role::Server(_))
        });
    }

    /// Collects the local profiles, and publishes profiles and logs a curve point when they are due.
    pub(super) fn tick_telemetry(&mut self) {
        self.record_profiles(self.meters.profiles());
        if let Some(profiles) = self.profiles.take_due(Instant::now()) {
            self.broadcast(&Body::Profiles(profiles), |session| session.wants_profiles);
        }
        if self.gate.is_none() && self.curve.is_due(clock::now()) {
            self.log_curve_point();
        }
    }

    pub(super) fn record_profiles(&mut self, profiles: Vec<Profile>) {
        for mut profile in profiles {
            if !profile.rounds.is_empty() {
                let (source, rounds) = (profile.source, std::mem::take(&mut profile.rounds));
                self.log_event(Event::Times { source, rounds });
            }
            self.profiles.add(profile);
        }
    }

    /// Saves the run's final status. A failure is only logged, because the run's result does not depend on
    /// this file.
    pub(super) fn end_telemetry(&mut self) {
        self.meters.sample();
        self.record_profiles(self.meters.profiles());
        if self.curve.has_new_pushes() {
            self.log_curve_point();
        }
        let last = LastStatus { status: self.status(), profiles: self.profiles.all() };
        if let Err(error) = self.directory.write_status(&last) {
            tracing::warn!(%error, "could not save the final status");
        }
    }

    /// Records that a shard has reached an evaluation point. Once all shards have, logs the run's cost up to
    /// that point.
    pub(super) fn log_evaluation_point(
        &mut self,
        shard: ShardId,
        point: u64,
        at_us: u64,
        meter: ServerMeter,
    ) {
        let (server, examples_wasted) = (self.core.primary(shard), self.tally.wasted_examples());
        let arrival = ShardArrival { point, shard, server, at_us, meter, examples_wasted };
        if let Some(line) =
            self.evaluation_points.add(arrival, self.plan.cluster.shards(), &self.tally.measured)
        {
            self.log.write(&line);
        }
    }

    /// Begins a reading of the servers' traffic if one is due, and logs one that is complete.
    pub(super) fn advance_traffic_reading(&mut self) {
        let now = Instant::now();
        if self.traffic.due(now).is_some_and(|due| due <= now) {
            let others =
                (1..self.plan.cluster.servers).filter_map(|server| self.core.session_of(ServerId(server)));
            let others =
                Vec::from_iter(others.filter(|id| self.sessions.get(id).is_some_and(|it| it.is_admitted)));
            others.iter().for_each(|&session| self.send(session, Body::ReadTraffic));
            self.traffic.begin(now, clock::now().0, &self.meters.total(), others);
        }
        if let Some(line) = self.traffic.take_complete(&self.tally.measured) {
            self.log.write(&line);
        }
    }

    fn status(&self) -> Status {
        let mut status = self.core.status();
        self.tally.measured.complete(&mut status);
        status
    }

    pub(super) fn log_curve_point(&mut self) {
        let status = self.status();
        let point = self.curve.take_point(self.log_time(), &self.plan, &status);
        if self.last_progress.is_none_or(|last| last.elapsed() >= PROGRESS_INTERVAL) {
            self.last_progress = Some(Instant::now());
            let position = match (status.rounds_target, status.examples_target.0) {
                // A script decides itself how long it trains.
                (0, 0) => format!("{} examples", status.examples.0),
                (0, target) => format!("{} of {target} examples", status.examples.0),
                (target, _) => format!("{} of {target} rounds", status.rounds),
            };
            tracing::info!(steps = status.steps, loss = decimal(status.loss, 4), "trained {position}");
        }
        let (rate, examples_wasted) =
            (self.profiles.learning_rate().or(point.rate), self.tally.wasted_examples());
        self.log_event(Event::Progress(CurvePoint { rate, examples_wasted, ..point }));
    }

    pub(super) fn broadcast(&mut self, body: &Body, is_recipient: impl Fn(&ControlSession) -> bool) {
        let sessions =
            self.sessions.iter().filter(|(_, session)| session.is_admitted && is_recipient(session));
        for session in sessions.map(|(id, _)| *id).collect::<Vec<SessionId>>() {
            self.send(session, body.clone());
        }
    }
}

/// Prints the main figures of a run's summary on standard error.
pub(super) fn log_summary(summary: &Summary) {
    tracing::info!(
        steps = summary.steps,
        examples = summary.examples,
        loss = decimal(summary.train_loss, 4),
        seconds = decimal(Some(summary.training_s), 1),
        examples_per_s = decimal(Some(summary.examples_per_s), 0),
        staleness = decimal(summary.staleness_mean, 2),
        megabytes = decimal(Some((summary.wire_bytes_up + summary.wire_bytes_down) as f64 / 1e6), 1),
        "summary of {} in {}",
        summary.name,
        summary.mode
    );
}

/// A field of a log line, which is omitted if the value is unknown.
fn decimal(value: Option<impl Display>, digits: usize) -> Option<DisplayValue<String>> {
    value.map(|value| display(format!("{value:.digits$}")))
}
