//! Accumulates the parts of a run's summary that are measured, rather than counted from its events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use windlass_common::plan::{CustomRule, Mode, Plan};
use windlass_common::records::{TrafficTotals, UpdateNorms};
use windlass_common::wire::{ServerMeter, Status};

/// The low bits of an f32 norm that the histogram rounds away. That changes it by at most 0.4%.
const ROUNDED_BITS: u32 = 16;

/// The measurements of all launches of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Measurements {
    /// The latest counters of each server process, which counts from zero.
    traffic: BTreeMap<u64, ProcessTraffic>,
    /// The number of updates with each rounded norm. The bits of positive floats have the order of their values.
    norms: BTreeMap<u32, u64>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct ProcessTraffic {
    totals: TrafficTotals,
    pub(super) shared_memory: u64,
    pub(super) node_sums: u64,
}

impl Measurements {
    pub(super) fn add_meter(&mut self, meter: &ServerMeter) {
        let &ServerMeter { process, shared_memory, node_sums, .. } = meter;
        let totals = TrafficTotals {
            payload_bytes_up: meter.payload_up,
            payload_bytes_down: meter.payload_down,
            wire_bytes_up: meter.training_wire_up(),
            wire_bytes_down: meter.wire_down,
        };
        self.traffic.insert(process, ProcessTraffic { totals, shared_memory, node_sums });
    }

    /// The traffic of the whole run, if these are the counters of the servers that have them.
    pub(super) fn totals_with<'a>(&self, meters: impl IntoIterator<Item = &'a ServerMeter>) -> TrafficTotals {
        let mut all = Self { traffic: self.traffic.clone(), ..Self::default() };
        meters.into_iter().for_each(|meter| all.add_meter(meter));
        TrafficTotals {
            payload_bytes_up: all.bytes(|it| it.totals.payload_bytes_up),
            payload_bytes_down: all.bytes(|it| it.totals.payload_bytes_down),
            wire_bytes_up: all.bytes(|it| it.totals.wire_bytes_up),
            wire_bytes_down: all.bytes(|it| it.totals.wire_bytes_down),
        }
    }

    /// Makes a status show the traffic of the whole run. The core knows only that of the current servers.
    pub(super) fn complete(&self, Status { meter, .. }: &mut Status) {
        let totals = self.totals_with([]);
        (meter.payload_up, meter.payload_down) = (totals.payload_bytes_up, totals.payload_bytes_down);
        (meter.wire_up, meter.wire_down, meter.published) = (totals.wire_bytes_up, totals.wire_bytes_down, 0);
    }

    /// The sum of a counter over all processes.
    pub(super) fn bytes(&self, counter: fn(&ProcessTraffic) -> u64) -> u64 {
        self.traffic.values().map(counter).sum()
    }

    /// Records the norms of a round's updates, unless the run must not reveal them or they are only placeholders.
    pub(super) fn add_norms(&mut self, plan: &Plan, norms: &[f64]) {
        let is_of_app = plan.aggregator.rule.as_ref().is_some_and(CustomRule::is_of_app);
        if matches!(plan.mode, Mode::Fedavg(_)) && !plan.aggregator.records_releases() && !is_of_app {
            for norm in norms {
                let bits = (*norm as f32).min(f32::MAX / 2.0).to_bits() + (1 << (ROUNDED_BITS - 1));
                *self.norms.entry(bits >> ROUNDED_BITS).or_default() += 1;
            }
        }
    }

    pub(super) fn update_norms(&self) -> Option<UpdateNorms> {
        let count: u64 = self.norms.values().sum();
        let percentile = |percent: u64| {
            let mut seen = 0;
            self.norms.iter().find_map(|(&bits, &updates)| {
                seen += updates;
                (100 * seen >= percent * count).then(|| f32::from_bits(bits << ROUNDED_BITS))
            })
        };
        Some(UpdateNorms {
            p10: percentile(10)?,
            median: percentile(50)?,
            p90: percentile(90)?,
            max: percentile(100)?,
        })
    }
}
