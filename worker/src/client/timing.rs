//! Accumulates the time that a worker spends on encoding and communication.

use std::time::{Duration, Instant};

use windlass_common::wire::WorkerReport;

/// The total time that a client has spent encoding and waiting for shards.
#[derive(Debug, Default)]
pub(super) struct ClientTiming {
    pub(super) encode_time: Duration,
    /// How long the last shard to reply held the most recent request.
    pub(super) held_time: HeldTime,
    /// The exchange times since the first parameters arrived, or `None` before then.
    exchanges: Option<ExchangeTotals>,
}

/// How long a shard held a pull while it waited for other pushes and updated the parameters, and when its
/// reply started to arrive.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeldTime(pub(super) Option<(Duration, Instant)>);

impl HeldTime {
    /// Records the held time reported by a shard whose reply is starting to arrive now.
    pub(super) fn ending_now(held_us: u64) -> Self {
        Self(Some((Duration::from_micros(held_us), Instant::now())))
    }

    /// Returns `self` if it holds a measurement, and `other` otherwise.
    pub(super) fn or(self, other: Self) -> Self {
        Self(self.0.or(other.0))
    }

    /// The part of the held time that falls after `started`.
    pub(crate) fn since(self, started: Instant) -> Duration {
        self.0.map_or(Duration::ZERO, |(held, until)| held.min(until.saturating_duration_since(started)))
    }
}

/// The cumulative time that a client has spent waiting for requests to the shards.
#[derive(Debug, Default)]
struct ExchangeTotals {
    /// The time spent in exchanges, excluding encoding.
    total: Duration,
    /// The part of `total` during which a shard held the request before replying.
    held: Duration,
}

impl ClientTiming {
    /// Records a finished exchange, excluding its encoding time. The exchange began at `started`, when
    /// `encode_time` was `encoded`. The first exchange is not counted, because it includes the wait for the
    /// run to start.
    pub(super) fn record_exchange(&mut self, started: Instant, encoded: Duration) {
        let elapsed = started.elapsed().saturating_sub(self.encode_time - encoded);
        if let Some(exchanges) = &mut self.exchanges {
            exchanges.total += elapsed;
            exchanges.held += self.held_time.since(started).min(elapsed);
        } else {
            self.exchanges = Some(ExchangeTotals::default());
        }
    }

    /// Adds these totals to the worker's own measurements. The worker measures background exchanges itself,
    /// because only it knows how long it waited for them.
    pub(super) fn add_to_report(&self, report: WorkerReport) -> WorkerReport {
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let (total, held) = self.exchanges.as_ref().map(|e| (e.total, e.held)).unwrap_or_default();
        WorkerReport {
            encode_us: report.encode_us + us(self.encode_time),
            exchange_us: report.exchange_us + us(total),
            held_us: report.held_us + us(held),
            ..report
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_time_counts_only_after_the_wait_starts() {
        let ms = Duration::from_millis;
        let until = Instant::now() + ms(100);
        let hold = HeldTime(Some((ms(30), until)));
        assert_eq!(hold.since(until - ms(50)), ms(30));
        assert_eq!(hold.since(until - ms(10)), ms(10));
        // A wait that starts after the reply has begun to arrive is spent entirely on the transfer.
        assert_eq!(hold.since(until + ms(1)), Duration::ZERO);
        assert_eq!(HeldTime::default().since(until), Duration::ZERO);
    }
}
