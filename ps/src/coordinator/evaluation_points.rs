//! Combines shard reports into a run's cumulative traffic and wasted work at each evaluation point.

use std::collections::BTreeMap;

use windlass_common::ids::{ServerId, ShardId};
use windlass_common::records::{EvaluationPoint, Event, EventLine};
use windlass_common::wire::ServerMeter;
use windlass_ps_core::shard::SNAPSHOTS_MAX;

use super::measurements::Measurements;

/// The evaluation points that some shards have reached, but not yet all.
#[derive(Debug, Default)]
pub(super) struct EvaluationPoints(BTreeMap<u64, PendingPoint>);

/// The measurements at an evaluation point that some shards have yet to reach.
#[derive(Debug, Default)]
struct PendingPoint {
    shards_arrived: u32,
    /// The time at which shard 0 reached the point. `examples_wasted` is also from shard 0.
    at_us: u64,
    /// The number of examples processed so far for pushes that were not applied.
    examples_wasted: u64,
    /// Each server's traffic counters when its last shard reached the point.
    meters: BTreeMap<ServerId, ServerMeter>,
}

/// One shard's arrival at an evaluation point.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardArrival {
    /// The number of the evaluation point.
    pub(super) point: u64,
    pub(super) shard: ShardId,
    pub(super) server: ServerId,
    pub(super) at_us: u64,
    /// The server's cumulative traffic counters when the shard reached the point.
    pub(super) meter: ServerMeter,
    /// The number of examples processed so far for pushes that were not applied.
    pub(super) examples_wasted: u64,
}

impl EvaluationPoints {
    /// Returns the line for the event log once all `shards` have reached the point.
    pub(super) fn add(
        &mut self,
        arrival: ShardArrival,
        shards: u32,
        measured: &Measurements,
    ) -> Option<EventLine> {
        // An update can take a shard past a point, which is then never complete.
        if self.0.len() as u64 > SNAPSHOTS_MAX {
            self.0.pop_first();
        }
        let partial = self.0.entry(arrival.point).or_default();
        partial.shards_arrived += 1;
        if arrival.shard == ShardId(0) {
            (partial.at_us, partial.examples_wasted) = (arrival.at_us, arrival.examples_wasted);
        }
        // Reports may arrive out of order, but the counters only grow.
        let meter = partial.meters.entry(arrival.server).or_default();
        if total_bytes(&arrival.meter) > total_bytes(meter) {
            *meter = arrival.meter;
        }
        if partial.shards_arrived < shards {
            return None;
        }
        let PendingPoint { at_us, examples_wasted, meters, .. } = self.0.remove(&arrival.point)?;
        let traffic = measured.totals_with(meters.values());
        let point = EvaluationPoint { point: arrival.point, examples_wasted, traffic };
        Some(EventLine { at_us, event: Event::EvaluationPoint(point) })
    }
}

fn total_bytes(meter: &ServerMeter) -> u64 {
    meter.payload_up + meter.payload_down + meter.wire_up + meter.wire_down
}

#[cfg(test)]
mod tests {
    use windlass_common::records::TrafficTotals;

    use super::*;

    #[test]
    fn each_server_counts_once_with_its_latest_bytes() {
        let mut points = EvaluationPoints::default();
        let mut add = |point, shard: u32, wire_up| {
            let (meter, server) = (
                ServerMeter { process: (shard / 2).into(), wire_up, ..ServerMeter::default() },
                ServerId(shard / 2),
            );
            let (at_us, examples_wasted) = (70 + u64::from(shard), 5 + u64::from(shard));
            points.add(
                ShardArrival { point, shard: ShardId(shard), server, at_us, meter, examples_wasted },
                3,
                &Measurements::default(),
            )
        };
        assert_eq!([add(1, 1, 120), add(1, 0, 100), add(2, 0, 900)], [None, None, None]);
        let point = EvaluationPoint {
            point: 1,
            examples_wasted: 5,
            traffic: TrafficTotals { wire_bytes_up: 127, ..Default::default() },
        };
        assert_eq!(add(1, 2, 7), Some(EventLine { at_us: 70, event: Event::EvaluationPoint(point) }));
    }
}
