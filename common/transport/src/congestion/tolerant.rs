//! Keeps CUBIC from slowing down because of random packet loss.
//!
//! CUBIC reduces its window on every loss, so a random loss rate of 0.1% limits it to a few Mbit/s on a long
//! path. `LossTolerantCubic` still behaves like CUBIC on a congested path, but makes two changes:
//!
//! - Like TCP Veno (Fu and Liew 2003), it reports a loss to CUBIC only if there is another sign of
//!   congestion: queueing delay, or more loss than chance explains.
//! - Like Compound TCP (Tan et al. 2006), it adds an extra window, which grows quickly while there is almost
//!   no queue, stays constant while the queue is short, and shrinks when the queue is long.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// The highest queueing delay threshold for treating a loss as congestion, as a fraction of the minimum
/// round-trip time. At this delay, the window still fills the path after CUBIC has multiplied it by 0.7.
const QUEUE_DELAY_RATIO_MAX: f64 = 1.0 / 0.7 - 1.0;
/// The lowest queueing delay threshold, for paths with shallow buffers. Smaller delays are indistinguishable
/// from jitter.
const QUEUE_DELAY_RATIO_MIN: f64 = 1.0 / 16.0;
/// The highest packet loss rate that is attributed to chance rather than congestion.
const RANDOM_LOSS_MAX: f64 = 0.02;
/// The number of acknowledged bytes that grow or shrink the extra window by one byte.
const EXTRA_WINDOW_DIVISOR: u64 = 8;

/// Creates a `LossTolerantCubic` congestion controller for each connection.
pub(super) struct Factory(pub(super) Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let rounds = Default::default();
        let path = PathState {
            mtu,
            queue_delay_ratio: 0.0,
            peak_queue_delay_ratio: 0.0,
            has_overflowed: false,
            round_started_at: now,
            rounds,
        };
        Box::new(LossTolerantCubic { cubic: Arc::clone(&self.0).build(now, mtu), extra_window: 0, path })
    }
}

/// A CUBIC congestion controller that ignores packet loss without other signs of congestion.
struct LossTolerantCubic {
    /// The standard CUBIC controller, which sees only the losses that are attributed to congestion.
    cubic: Box<dyn Controller>,
    /// The delay-based window that is added to CUBIC's, in bytes.
    extra_window: u64,
    /// The queueing delay and packet loss measured on the network path.
    path: PathState,
}

/// The signs of congestion on a path.
#[derive(Clone, Copy)]
struct PathState {
    mtu: u16,
    /// The current queueing delay. Like the peak delay, it is a fraction of the minimum round-trip time.
    queue_delay_ratio: f64,
    /// The highest queueing delay so far, as a fraction of the minimum round-trip time.
    peak_queue_delay_ratio: f64,
    /// Whether a buffer on the path has overflowed, in which case `peak_queue_delay_ratio` reflects its size.
    has_overflowed: bool,
    /// When the current round trip began; it ends once a packet sent after this is acknowledged.
    round_started_at: Instant,
    /// The byte counts of the current and the previous round trip.
    rounds: [RoundTripBytes; 2],
}

/// The bytes that were acknowledged or declared lost in one round trip.
#[derive(Clone, Copy, Default)]
struct RoundTripBytes {
    acknowledged: u64,
    lost: u64,
}

impl PathState {
    fn record_ack(&mut self, now: Instant, sent: Instant, bytes: u64, rtt: &RttEstimator) {
        if sent > self.round_started_at {
            (self.round_started_at, self.rounds) = (now, [RoundTripBytes::default(), self.rounds[0]]);
        }
        self.rounds[0].acknowledged += bytes;
        self.queue_delay_ratio = rtt.get().div_duration_f64(rtt.min().max(Duration::from_micros(1))) - 1.0;
        self.peak_queue_delay_ratio = self.peak_queue_delay_ratio.max(self.queue_delay_ratio);
    }

    /// Records a loss, and returns whether recent losses exceed what chance explains.
    fn record_loss(&mut self, bytes: u64, window: u64) -> bool {
        self.rounds[0].lost += bytes;
        let packets = |bytes: u64| bytes as f64 / f64::from(self.mtu);
        let lost = packets(self.rounds.iter().map(|round| round.lost).sum());
        let sent = self.rounds.iter().map(|round| round.acknowledged + round.lost).sum::<u64>();
        let by_chance = RANDOM_LOSS_MAX * packets(sent.max(window));
        // The number of random losses has a Poisson distribution, and this is three standard deviations above its mean.
        let is_overflow = lost > by_chance + 3.0 * by_chance.sqrt();
        self.has_overflowed |= is_overflow;
        is_overflow
    }

    /// The queueing delay ratio above which the path is considered congested. The threshold is lower for a
    /// shallow buffer, because other flows through that buffer would otherwise starve.
    fn queue_limit(&self) -> f64 {
        if self.has_overflowed {
            (0.75 * self.peak_queue_delay_ratio).clamp(QUEUE_DELAY_RATIO_MIN, QUEUE_DELAY_RATIO_MAX)
        } else {
            QUEUE_DELAY_RATIO_MAX
        }
    }
}

impl Controller for LossTolerantCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.path.record_ack(now, sent, bytes, rtt);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        if self.path.queue_delay_ratio > self.path.queue_limit() {
            self.extra_window = self.extra_window.saturating_sub(bytes / EXTRA_WINDOW_DIVISOR);
        } else if !app_limited && self.path.queue_delay_ratio <= self.path.queue_limit() / 2.0 {
            self.extra_window += bytes / EXTRA_WINDOW_DIVISOR;
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // An event without a loss is an explicit congestion notification from a router.
        let is_certain = self.path.record_loss(lost_bytes, self.window()) || is_persistent || lost_bytes == 0;
        if is_certain {
            self.extra_window = if is_persistent { 0 } else { self.extra_window / 2 };
        }
        if is_certain || self.path.queue_delay_ratio > self.path.queue_limit() {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.path.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window() + self.extra_window
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), ..*self })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
