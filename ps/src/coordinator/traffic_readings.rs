//! Reads the traffic counters of all servers on request, because a script evaluates whenever it likes.

use std::time::Instant;

use windlass_common::records::{Event, EventLine};
use windlass_common::wire::ServerMeter;
use windlass_ps_core::SessionId;

use super::measurements::Measurements;

/// The time since the first reading, divided by this number, is the shortest interval between two. A script that logs
/// in every step thus causes a few thousand readings in total, each of which is at most 0.5% late.
const SPACING_DIVISOR: u32 = 200;

/// Schedules the readings, of which one is in progress at a time.
#[derive(Debug, Default)]
pub(super) struct TrafficReadings {
    is_requested: bool,
    /// The time of the first reading, and the earliest time for the next one.
    times: Option<(Instant, Instant)>,
    open: Option<Reading>,
}

#[derive(Debug)]
struct Reading {
    at_us: u64,
    meters: Vec<ServerMeter>,
    /// The servers that have not replied yet.
    missing: Vec<SessionId>,
}

impl TrafficReadings {
    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    /// When the next reading should begin, if one is wanted and none is in progress.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        (self.is_requested && self.open.is_none()).then(|| self.times.map_or(now, |(_, next)| next))
    }

    /// Begins a reading with the counters of this server. The caller asks the `others`.
    pub(super) fn begin(&mut self, now: Instant, at_us: u64, own: &ServerMeter, others: Vec<SessionId>) {
        let first = self.times.map_or(now, |(first, _)| first);
        *self = Self {
            is_requested: false,
            times: Some((first, now + (now - first) / SPACING_DIVISOR)),
            open: Some(Reading { at_us, meters: vec![*own], missing: others }),
        };
    }

    pub(super) fn add(&mut self, server: SessionId, meter: &ServerMeter) {
        if let Some(reading) = self.open.as_mut().filter(|reading| reading.missing.contains(&server)) {
            reading.missing.retain(|&other| other != server);
            reading.meters.push(*meter);
        }
    }

    /// Starts the reading again if it waits for this session.
    pub(super) fn on_session_lost(&mut self, session: SessionId) {
        self.is_requested |= self.open.take_if(|reading| reading.missing.contains(&session)).is_some();
    }

    /// Returns the line for the event log once all servers have replied.
    pub(super) fn take_complete(&mut self, measured: &Measurements) -> Option<EventLine> {
        let Reading { at_us, meters, .. } = self.open.take_if(|reading| reading.missing.is_empty())?;
        Some(EventLine { at_us, event: Event::Traffic(measured.totals_with(&meters)) })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use windlass_common::records::TrafficTotals;

    use super::*;

    #[test]
    fn each_server_counts_once_and_a_lost_one_blocks_nothing() {
        let (mut readings, now) = (TrafficReadings::default(), Instant::now());
        let meter = ServerMeter { wire_down: 5, ..ServerMeter::default() };
        readings.begin(now, 7, &meter, vec![SessionId(1), SessionId(2)]);
        readings.on_session_lost(SessionId(2));
        assert_eq!((readings.take_complete(&Measurements::default()), readings.due(now)), (None, Some(now)));
        readings.begin(now, 8, &meter, vec![SessionId(1)]);
        (0..2).for_each(|_| readings.add(SessionId(1), &ServerMeter { process: 1, ..meter }));
        let event = Event::Traffic(TrafficTotals { wire_bytes_down: 10, ..TrafficTotals::default() });
        assert_eq!(readings.take_complete(&Measurements::default()), Some(EventLine { at_us: 8, event }));
    }

    #[test]
    fn a_day_of_requests_causes_few_readings() {
        let (mut readings, start, mut count) = (TrafficReadings::default(), Instant::now(), 0);
        for now in (0..86_400).map(|seconds| start + Duration::from_secs(seconds)) {
            readings.request();
            if readings.due(now).is_some_and(|due| due <= now) {
                readings.begin(now, 0, &ServerMeter::default(), Vec::new());
            }
            count += readings.take_complete(&Measurements::default()).iter().count();
        }
        assert!((1_000..1_500).contains(&count), "{count}");
    }
}
