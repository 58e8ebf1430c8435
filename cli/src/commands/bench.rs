//! Measures this machine's peak training throughput.

use std::time::Instant;

use windlass_common::exit::Exit;
use windlass_limit::{CachedCosts, cache_path, measure, save_costs};
use windlass_process::{Failure, OrExit, Outcome, print, remark, unix_us};
use windlass_runs::evaluation::scorer::all_cores;

use crate::args::{Given, SourceFlags};
use crate::config::RunConfig;
use crate::launcher::limit;
use crate::ui::format::pluralize;

/// Runs `windlass bench machine`: measures the minimum CPU time of a push, and caches it for later runs.
pub(super) fn run(flags: &SourceFlags, given: Given) -> Outcome<()> {
    // Measure with the memory and scheduling settings of servers and workers.
    windlass_process::configure_process();
    let config = RunConfig::new(flags, given)?;
    let unsupported = || {
        Failure::usage("`bench machine` cannot measure a limit for these settings")
            .with_hint("use a built-in classifier, a mode that pushes gradients, and no emulation")
    };
    if config.workload.script().is_some() {
        return Err(unsupported());
    }
    let plan = config.plan(&config.base_name(), None)?.plan;
    if !limit::is_measurable(&plan) {
        return Err(unsupported());
    }
    let (cores, in_words) = (all_cores(), pluralize(all_cores() as u32, "core"));
    remark(&format!("measuring on {in_words}; this takes a few seconds"));
    let costs = measure(&plan, cores).or_exit(Exit::System)?;
    let cached = match cache_path() {
        Some(file) => {
            let measurement = CachedCosts { costs, cores, at_us: unix_us(Instant::now()) };
            save_costs(&file, &plan, measurement)
                .or_fail(Exit::System, format!("could not write {}", file.display()))?;
            format!(
                "cached in {}; runs with these settings now report their throughput against it",
                file.display()
            )
        }
        None => "not cached, because neither HOME nor XDG_CACHE_HOME is set".into(),
    };
    print(&format!(
        "{}, batch size {}, {}, {} up, {} down: minimum CPU time per push\n  gradient          {:.3} ms\n  \
         network           {:.3} ms\n  codecs and update {:.3} ms\nat most {:.1} pushes/s on {in_words}\n{cached}\n",
        plan.model.name,
        plan.training.batch,
        pluralize(plan.cluster.workers, "worker"),
        plan.codecs.push,
        plan.codecs.pull,
        costs.gradient_s * 1e3,
        costs.wire_s * 1e3,
        costs.apply_s * 1e3,
        costs.pushes_per_s(cores),
    ))
}
