//! Builds and schedules a worker's heartbeats, which report its liveness and measurements to the coordinator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::timeout;
use windlass_common::ids::Step;
use windlass_common::plan::Plan;
use windlass_common::wire::{Body, Traffic};
use windlass_transport::Connection;

use super::timeline::Timeline;

/// The longest regular interval between heartbeats. With a short lease, the interval is a quarter of the
/// lease instead.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The data sources and schedule of a worker's heartbeats.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    /// The server connections whose traffic statistics each heartbeat reports.
    connections: Vec<Connection>,
    /// The worker's progress counter, which advances with local steps and pieces of transfers.
    local_steps: Arc<AtomicU64>,
    /// The source of the profile that each heartbeat carries.
    timeline: Arc<Timeline>,
    interval: Duration,
    /// Whether the coordinator triggered the latest heartbeat by requesting a profile sample.
    was_sample_requested: bool,
}

impl Heartbeat {
    pub(super) fn new(
        plan: &Plan,
        connections: &[Connection],
        local_steps: &Arc<AtomicU64>,
        timeline: &Arc<Timeline>,
    ) -> Self {
        Self {
            connections: connections.to_vec(),
            local_steps: Arc::clone(local_steps),
            timeline: Arc::clone(timeline),
            interval: (Duration::from_secs(plan.cluster.lease_s) / 4).min(HEARTBEAT_INTERVAL_MAX),
            was_sample_requested: false,
        }
    }

    /// Waits until the next heartbeat is due, or the coordinator requests one or a profile sample.
    pub(super) async fn wait_until_due(&mut self, pinged: &Notify, sample_requested: &Notify) {
        // Sample requests arrive about once per interval, so wait slightly longer after one. The replies then
        // replace the regular heartbeats, and watching a run adds no messages.
        let delay = if self.was_sample_requested { self.interval * 5 / 4 } else { self.interval };
        self.was_sample_requested = tokio::select! {
            sample = timeout(delay, sample_requested.notified()) => sample.is_ok(),
            () = pinged.notified() => false,
        };
        if self.was_sample_requested {
            self.timeline.sample(Instant::now());
        }
    }

    /// Builds the heartbeat message for a worker at `step`.
    pub(super) fn body(&self, step: Step) -> Body {
        let (local_steps, profile) =
            (self.local_steps.load(Ordering::Relaxed), self.timeline.profile().into());
        let overruns = self.timeline.take_overruns();
        Body::Heartbeat { step, local_steps, traffic: self.traffic(), profile, overruns }
    }

    fn traffic(&self) -> Traffic {
        self.connections.iter().map(Connection::stats).fold(Traffic::default(), |total, meter| Traffic {
            bytes_up: total.bytes_up + meter.wire_sent,
            bytes_down: total.bytes_down + meter.wire_received,
            round_trip_us: total.round_trip_us.max(meter.round_trip.as_micros() as u64),
            packet_loss: total.packet_loss.max(meter.packets_lost as f32 / meter.packets_sent.max(1) as f32),
        })
    }
}
