//! Emulates a link of limited bandwidth by pacing the data that a process sends and receives.
//!
//! All connections of an endpoint share one [`EmulatedLink`], which has one [`Pacer`] per direction, so the
//! limit applies per process rather than per peer. A sender passes each piece of a frame to quinn when the
//! link would have carried it, and a reader gets each piece when the link would have delivered it. Data is
//! only delayed, never modified.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use windlass_common::plan::{LinkLatency, LinkRate};

use crate::role::Role;

/// The maximum number of bytes reserved at a time on a rate-limited link, so that streams take turns and each
/// wait is short.
pub(crate) const PIECE_BYTES: usize = 16 * 1024;
/// The transmission time of each slice in which a sender writes a piece, although a slice is never smaller
/// than a packet. Slicing lets the receiver's link carry the start of a piece while the sender's link carries
/// its end, as on a real network.
const SLICE_DURATION: Duration = Duration::from_millis(1);
/// The lower bound on the size into which paced writes are split, which is about one packet.
const SLICE_BYTES_MIN: usize = 1200;
/// The maximum idle time that a link may make up for with a burst. Timers fire up to 1 ms late, or later on a
/// busy machine. Without bursts, that time would be lost on every piece, and a fast link would fall short of
/// its rate.
const BURST_DURATION: Duration = Duration::from_millis(2);

/// The emulated link of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct EmulatedLink {
    /// The pacer for outgoing data.
    pub(crate) up: Pacer,
    /// The pacer for incoming data.
    pub(crate) down: Pacer,
    /// The delay added to all incoming data, or 0 for none.
    latency_us: AtomicU64,
    /// Whether the endpoint is a server's, in which case only workers' traffic is delayed.
    is_server: bool,
}

impl EmulatedLink {
    pub(crate) fn shared(own: Role) -> Arc<Self> {
        Arc::new(Self { is_server: matches!(own, Role::Server(_)), ..Self::default() })
    }

    /// Returns the link to use for this peer. A server's emulated link carries only the workers' traffic, so
    /// that evaluation does not slow down training.
    pub(crate) fn for_peer(self: Arc<Self>, peer: Role) -> Arc<Self> {
        if self.is_server && !matches!(peer, Role::Worker(_)) { Arc::default() } else { self }
    }

    pub(crate) fn set_latency(&self, latency: Option<LinkLatency>) {
        self.latency_us.store(latency.map_or(0, |LinkLatency(us)| us), Ordering::Relaxed);
    }

    pub(crate) fn latency(&self) -> Duration {
        Duration::from_micros(self.latency_us.load(Ordering::Relaxed))
    }

    pub(crate) fn set_rate(&self, rate: Option<LinkRate>) {
        self.up.set_rate(rate);
        self.down.set_rate(rate);
    }
}

/// The rate limiter for one direction of a link: a token bucket that holds up to [`BURST_DURATION`] worth of
/// bytes, and allows reservations in advance.
///
/// The state is the time at which the link will have carried all reserved bytes. Each caller advances that
/// time and waits until its own bytes have been carried, so callers are served in order of arrival.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// The bandwidth, or 0 for unlimited.
    bits_per_s: AtomicU64,
    /// When the link will have carried all reserved bytes, in nanoseconds since `origin`.
    free_at_ns: AtomicU64,
    /// When the pacer was created, which is time zero for `free_at_ns`.
    origin: Instant,
}

impl Default for Pacer {
    fn default() -> Self {
        Self { bits_per_s: AtomicU64::new(0), free_at_ns: AtomicU64::new(0), origin: Instant::now() }
    }
}

impl Pacer {
    fn set_rate(&self, rate: Option<LinkRate>) {
        // 0 is not a valid link rate, and must not be mistaken for unlimited here.
        let bits_per_s = rate.map_or(0, |LinkRate(bits_per_s)| bits_per_s.max(1));
        self.bits_per_s.store(bits_per_s, Ordering::Relaxed);
    }

    pub(crate) fn has_rate(&self) -> bool {
        self.bits_per_s.load(Ordering::Relaxed) != 0
    }

    /// How many of `bytes` may be transferred at once, which is all of them on an unlimited link.
    pub(crate) fn piece_bytes(&self, bytes: usize) -> usize {
        if self.has_rate() { bytes.min(PIECE_BYTES) } else { bytes }
    }

    /// The number of bytes that the link carries in [`SLICE_DURATION`], but at least one packet.
    pub(crate) fn slice_bytes(&self) -> usize {
        let bits = self.bits_per_s.load(Ordering::Relaxed) as f64 * SLICE_DURATION.as_secs_f64();
        (bits as usize / 8).max(SLICE_BYTES_MIN)
    }

    /// The time that the link takes to carry `bytes`, which must be no more than one piece.
    pub(crate) fn duration(&self, bytes: usize) -> Duration {
        let bits_per_s = self.bits_per_s.load(Ordering::Relaxed);
        Duration::from_nanos((bytes as u64 * 8_000_000_000).checked_div(bits_per_s).unwrap_or(0))
    }

    /// Reserves the link for `bytes`, and returns the time until which the caller must wait, or `None` if no
    /// wait is needed. If the wait is canceled, the reservation remains and still delays the next caller.
    pub(crate) fn reserve(&self, bytes: usize) -> Option<Instant> {
        let bits_per_s = self.bits_per_s.load(Ordering::Relaxed);
        if bits_per_s == 0 {
            return None;
        }
        let now = nanoseconds(self.origin.elapsed());
        let done_at_ns = self.reserve_at(now, bytes, bits_per_s);
        (done_at_ns > now).then(|| self.origin + Duration::from_nanos(done_at_ns))
    }

    /// Reserves the link for `bytes`, and returns when the link will have carried all reserved bytes.
    fn reserve_at(&self, now: u64, bytes: usize, bits_per_s: u64) -> u64 {
        let duration_ns = u128::from(bytes as u64) * 8 * 1_000_000_000 / u128::from(bits_per_s);
        let duration_ns = u64::try_from(duration_ns).unwrap_or(u64::MAX);
        let since = now.saturating_sub(nanoseconds(BURST_DURATION));
        let after = |free_at: u64| free_at.max(since).saturating_add(duration_ns);
        // This atomic does not guard any other data, so relaxed ordering is enough.
        after(self.free_at_ns.update(Ordering::Relaxed, Ordering::Relaxed, after))
    }
}

/// Converts a duration to nanoseconds, saturating at 584 years.
fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const RATE: u64 = 100_000_000;

    #[test]
    fn unlimited_link_neither_waits_nor_splits() {
        let pacer = Pacer::default();
        assert!(!pacer.has_rate());
        assert_eq!((pacer.reserve(1 << 30), pacer.piece_bytes(1 << 30)), (None, 1 << 30));
        pacer.set_rate(Some(LinkRate(RATE)));
        assert_eq!((pacer.piece_bytes(1 << 30), pacer.piece_bytes(10)), (PIECE_BYTES, 10));
        assert!(pacer.reserve(1 << 20).is_some());
        pacer.set_rate(None);
        assert_eq!(pacer.reserve(1 << 30), None);
    }

    #[test]
    fn transfer_time_is_independent_of_piece_size() {
        for piece in [1, 1_000, 12_500, 1_250_000] {
            let pacer = Pacer::default();
            let last = (0..1_250_000 / piece).map(|_| pacer.reserve_at(0, piece, RATE)).last();
            assert_eq!(last, Some(100 * MS), "in pieces of {piece}");
        }
    }

    #[test]
    fn reservations_are_served_in_order() {
        let pacer = Pacer::default();
        let taken: Vec<u64> = (0..4).map(|_| pacer.reserve_at(0, 12_500, RATE)).collect();
        assert_eq!(taken, [MS, 2 * MS, 3 * MS, 4 * MS]);
    }

    #[test]
    fn idle_link_bursts_at_most_two_milliseconds() {
        let pacer = Pacer::default();
        assert_eq!(pacer.reserve_at(50 * MS, 12_500, RATE), 49 * MS); // no wait
        assert_eq!(pacer.reserve_at(50 * MS, 12_500, RATE), 50 * MS);
        assert_eq!(pacer.reserve_at(50 * MS, 12_500, RATE), 51 * MS); // the burst is used up
        // A caller that wakes up 1.5 ms late loses no bandwidth.
        assert_eq!(pacer.reserve_at(52 * MS + MS / 2, 12_500, RATE), 52 * MS);
        assert_eq!(pacer.reserve_at(1_000 * MS, 25_000, RATE), 1_000 * MS);
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        let pacer = Pacer::default();
        pacer.set_rate(Some(LinkRate(0)));
        assert!(pacer.has_rate());
        assert_eq!(pacer.reserve_at(0, usize::MAX, 1), u64::MAX);
        assert_eq!(pacer.reserve_at(0, usize::MAX, 1), u64::MAX);
    }
}
