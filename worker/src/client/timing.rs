//! Adds up on what a worker's time goes beside its computing.

use std::time::{Duration, Instant};

use windlass_common::wire::WorkerReport;

/// How long this client encoded, and waited for shards.
#[derive(Debug, Default)]
pub(super) struct ClientTiming {
    pub(super) encode_time: Duration,
    /// How the shard that answered last held the last request.
    pub(super) held_time: HeldTime,
    /// Since the first values were there.
    exchanges: Option<ExchangeTotals>,
}

/// How long a shard held a request for values, to update them and until others had pushed, and when its
/// answer began to come.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeldTime(pub(super) Option<(Duration, Instant)>);

impl HeldTime {
    /// What the shard says, whose answer begins now.
    pub(super) fn ending_now(held_us: u64) -> Self {
        Self(Some((Duration::from_micros(held_us), Instant::now())))
    }

    /// This one, or the other where there is none.
    pub(super) fn or(self, other: Self) -> Self {
        Self(self.0.or(other.0))
    }

    /// As much of it as lies after that moment.
    pub(crate) fn since(self, started: Instant) -> Duration {
        self.0.map_or(Duration::ZERO, |(held, until)| held.min(until.saturating_duration_since(started)))
    }
}

#[derive(Debug, Default)]
struct ExchangeTotals {
    total: Duration,
    held: Duration,
}

impl ClientTiming {
    /// Shards have answered what was asked then, when so much had been encoded. The first values do not
    /// count: everybody waits for the run to begin.
    pub(super) fn record_exchange(&mut self, started: Instant, encoded: Duration) {
        let elapsed = started.elapsed().saturating_sub(self.encode_time - encoded);
        if let Some(exchanges) = &mut self.exchanges {
            exchanges.total += elapsed;
            exchanges.held += self.held_time.since(started).min(elapsed);
        } else {
            self.exchanges = Some(ExchangeTotals::default());
        }
    }

    /// What a worker has measured of itself, and this. Of exchanges that went on behind its computing only
    /// the worker knows how long it waited for them.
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
        // Whoever began to wait when the answer was coming waited for the wire.
        assert_eq!(hold.since(until + ms(1)), Duration::ZERO);
        assert_eq!(HeldTime::default().since(until), Duration::ZERO);
    }
}
