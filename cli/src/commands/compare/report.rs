//! Assembles the results of a comparison, and writes them in every format.

use std::io::IsTerminal;
use std::path::Path;

use windlass_common::plan::{Heterogeneity, Plan};
use windlass_report::{Baseline, Comparison, ModeResult, RateChoice};

use super::setup::Setup;
use crate::config::{Planned, heterogeneity, script_name};
use crate::error::Outcome;
use crate::evaluation::scorer::{Scorer, all_cores};
use crate::run_dir;
use crate::ui::format::percent;
use crate::ui::{print, shell};

/// The width of the table when standard output is not a terminal.
const WIDTH: usize = 100;

/// What the runs of a comparison have produced.
pub(super) struct Results {
    /// The first run that started. All runs share its model and data.
    pub(super) first: Planned,
    pub(super) modes: Vec<ModeResult>,
    pub(super) baselines: Vec<Baseline>,
    pub(super) warnings: Vec<String>,
}

/// Writes the report files, and prints the table.
pub(super) fn write(setup: &Setup, results: Results, lr_choice: RateChoice) -> Outcome<()> {
    let comparison = comparison(setup, results, lr_choice);
    let files = [
        ("report.html", windlass_report::html(&comparison)),
        ("report.json", windlass_report::json(&comparison)),
        ("report.csv", windlass_report::csv(&comparison)),
        ("curves.csv", windlass_report::curves_csv(&comparison)),
        ("clients.csv", windlass_report::clients_csv(&comparison)),
    ];
    for (name, text) in &files {
        run_dir::write_whole(&setup.out, name, text)?;
    }
    let size = std::io::stdout().is_terminal().then(crossterm::terminal::size).and_then(Result::ok);
    print(&windlass_report::terminal(
        &comparison,
        size.map_or(WIDTH, |(columns, _)| usize::from(columns).max(60)),
    ))?;
    print(&format!("\nSaved in {}: {}\n", shell::path(&setup.out), files.map(|(name, _)| name).join(", ")))
}

fn comparison(setup: &Setup, results: Results, rate_choice: RateChoice) -> Comparison {
    let Results { first: Planned { plan, scorer }, modes, baselines, warnings } = results;
    let table = scorer.as_deref().and_then(Scorer::split).map(|split| &split.table);
    let (model, data, partition, epochs) = match setup.workload.script() {
        Some(command) => (script_name(command), String::new(), String::new(), f64::NAN),
        None => (
            plan.model.name.clone(),
            data_name(&plan),
            plan.clients.partition.to_string(),
            plan.training.passes,
        ),
    };
    let rows = table.into_iter().flat_map(|table| table.rows());
    Comparison {
        title: if data.is_empty() { model.clone() } else { format!("{model} on {data}, {partition}") },
        command: shell::own_command_line(),
        model,
        data,
        train_examples: plan.data.train_examples,
        test_examples: scorer.as_ref().map_or(0, |scorer| scorer.test().len() as u64),
        partition,
        clients: plan.clients.count.into(),
        workers: setup.flags.training.cluster.workers.into(),
        servers: plan.cluster.servers.into(),
        target: setup.flags.target,
        budget_passes: epochs,
        seeds: setup.seeds(),
        // From the flags rather than the first plan, because only federated modes have dropouts.
        heterogeneity: describe_emulation(&heterogeneity(&setup.flags.training)),
        machine: describe_machine(),
        rate_choice,
        modes,
        baselines,
        class_counts: rows.map(|row| row.iter().copied().map(u64::from).collect()).collect(),
        unused_examples: table.map_or(0, |table| table.unused() as u64),
        warnings,
    }
}

fn data_name(plan: &Plan) -> String {
    let name = Path::new(&plan.data.path).file_stem().and_then(|name| name.to_str()).unwrap_or("the data");
    if name == "mnist" { "MNIST".into() } else { name.into() }
}

fn describe_emulation(emulation: &Heterogeneity) -> String {
    let &Heterogeneity { step_time, slow_workers, slow_factor, slow_pattern, dropout, link_rate } = emulation;
    let parts = [
        step_time.map(|time| format!("step time {time}")),
        (slow_workers > 0)
            .then(|| format!("{slow_workers} of the workers {slow_factor} times slower ({slow_pattern})")),
        (dropout > 0.0).then(|| format!("{} of each round's clients drop out", percent(dropout))),
        link_rate.map(|rate| format!("{rate} per worker in each direction")),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

/// The CPU's name where Linux reports it, and its architecture elsewhere.
fn describe_machine() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    format!("{}, {} cores", model.map_or(std::env::consts::ARCH, |(_, name)| name.trim()), all_cores())
}
