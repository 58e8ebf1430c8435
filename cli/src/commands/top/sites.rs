//! Renders the table of a study's sites.

use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{SiteStatus, Status, WorkerStatus};
use windlass_report::layout::Column;

use super::table::{Line, Severity, table};
use crate::dashboard::site_state;
use crate::ui::format::bytes;
use crate::ui::progress::describe_validation;
use crate::ui::waits::{blockers, elapsed};

/// Returns the heading and the rows, with the sites that need attention first, and the state of each row.
pub(super) fn site_table(status: &Status, plan: &Plan, width: usize) -> (Vec<Line>, Vec<String>) {
    let (blockers, metric) = (blockers(status), plan.ranking_metric());
    let is_missing = |site: &SiteStatus| matches!(site_state(site, status), "offline" | "out of epochs");
    let mut sites = Vec::from_iter(&status.sites);
    sites.sort_by_key(|of| (!is_missing(of), !blockers.contains_key(&of.site.worker)));
    let states = Vec::from_iter(sites.iter().map(|site| site_state(site, status).to_owned()));
    let cells = |cell: &dyn Fn(&SiteStatus) -> Option<String>| {
        Vec::from_iter(sites.iter().map(|site| cell(site).unwrap_or_default())).into_iter()
    };
    let worker_cells = |cell: &dyn Fn(&WorkerStatus) -> Option<String>| {
        cells(&|of| status.workers.iter().find(|worker| worker.worker == of.site.worker).and_then(cell))
    };
    let validation = |site: &SiteStatus| describe_validation(site.validation.as_ref()?, &metric);
    let has_staleness = !matches!(plan.mode, Mode::Fedavg(_));
    let staleness = |w: &WorkerStatus| w.staleness.filter(|_| has_staleness).map(|mean| format!("{mean:.1}"));
    let round_trip = |w: &WorkerStatus| w.round_trip_us.map(|us| format!("{:.1} ms", us as f64 / 1e3));
    let awaited = |w: &WorkerStatus| blockers.get(&w.worker).map(|(_, us)| elapsed(*us));
    let columns = vec![
        Column::left("SITE", 0).of(sites.iter().map(|of| of.site.name.clone())),
        Column::left("STATE", 0).of(states.iter().cloned()),
        Column::left("VALIDATION", 1).of(cells(&validation)),
        Column::right("AWAITED", 1).of(worker_cells(&awaited)),
        Column::right("LAST SEEN", 2).of(worker_cells(&|w| w.silent_us.map(elapsed))),
        Column::right("STALENESS", 2).of(worker_cells(&staleness)),
        Column::right("SENT", 3).of(worker_cells(&|w| Some(bytes(w.bytes_up as f64)))),
        Column::right("RECEIVED", 3).of(worker_cells(&|w| Some(bytes(w.bytes_down as f64)))),
        Column::right("RTT", 3).of(worker_cells(&round_trip)),
    ];
    let severities =
        sites.iter().map(|site| if is_missing(site) { Severity::Warning } else { Severity::Normal });
    (table(columns, &Vec::from_iter(severities), width), states)
}
