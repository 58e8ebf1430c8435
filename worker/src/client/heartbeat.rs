//! Tells the coordinator that a worker is alive, and what it has measured.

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

/// A worker says at least this often that it lives, and four times in each lease.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Where the content of a worker's heartbeats comes from, and when they are due.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    connections: Vec<Connection>,
    local_steps: Arc<AtomicU64>,
    timeline: Arc<Timeline>,
    interval: Duration,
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

    /// Waits until the next one is due, or the coordinator asks for a sample.
    pub(super) async fn wait_until_due(&mut self, sample_requested: &Notify) {
        // Samples are asked for about as often. Their answers take the place of heartbeats, so that watching a run
        // adds no messages.
        let delay = if self.was_sample_requested { self.interval * 5 / 4 } else { self.interval };
        self.was_sample_requested = timeout(delay, sample_requested.notified()).await.is_ok();
        if self.was_sample_requested {
            self.timeline.sample(Instant::now());
        }
    }

    /// The message of a worker that is at this step.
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
