//! Compares a run's throughput with the limit that its CPUs or emulated links set.

use windlass_common::plan::Plan;
use windlass_common::records::{Summary, ThroughputLimit};
use windlass_limit::{CachedCosts, cache_path, has_limit, links_pushes_per_s, load_costs};
use windlass_runs::evaluation::dataset::is_built_in;
use windlass_runs::evaluation::scorer::all_cores;

/// Whether `windlass bench machine` can measure a limit for this plan.
pub(crate) fn is_measurable(plan: &Plan) -> bool {
    has_limit(plan) && is_built_in(&plan.model.name)
}

/// The lower of the two limits of a finished run, as far as they are known.
pub(super) fn of_run(plan: &Plan, summary: &Summary) -> Option<ThroughputLimit> {
    let limit = |pushes_per_s| ThroughputLimit {
        pushes_per_s,
        share: summary.pushes_per_s / pushes_per_s,
        cores: None,
        costs: None,
        measured_us: None,
    };
    let per_push = |bytes: u64| bytes as f64 / summary.pushes as f64;
    let of_links =
        links_pushes_per_s(plan, per_push(summary.wire_bytes_up), per_push(summary.wire_bytes_down));
    let of_cpus = cache_path()
        .filter(|_| summary.launcher.hosts.is_empty())
        .and_then(|file| load_costs(&file, plan, all_cores()))
        .map(|CachedCosts { costs, cores, at_us }| ThroughputLimit {
            cores: Some(cores),
            costs: Some(costs),
            measured_us: Some(at_us),
            ..limit(costs.pushes_per_s(cores))
        });
    let both = of_links.map(limit).into_iter().chain(of_cpus);
    both.min_by(|a, b| a.pushes_per_s.total_cmp(&b.pushes_per_s)).filter(|limit| limit.share.is_finite())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn slow_links_limit_the_throughput() {
        let mut plan = plan_of_model("softmax", 1, 1);
        plan.heterogeneity.link_rate = Some("800kbit".parse().unwrap());
        let summary = Summary {
            pushes: 10,
            pushes_per_s: 50.0,
            wire_bytes_up: 10_000,
            wire_bytes_down: 1000,
            ..Summary::default()
        };
        let limit = of_run(&plan, &summary).unwrap();
        // Two links of 100,000 bytes/s each, and 1,000 bytes per push.
        assert_eq!((limit.pushes_per_s, limit.share, limit.cores), (200.0, 0.25, None));
    }
}
