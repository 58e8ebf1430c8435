//! Draws the page of a run's workers.

use super::breakdown::{StackSegment, StackedBarChart};
use super::data::{LiveRun, LiveSpan, LiveWorker};
use super::markup::{
    Cell, Section, TooltipSeries, color_class, filled_path, legend, note, plot_area, run_url, table,
    with_tooltips,
};
use super::view::View;
use crate::format::{Unit, compact_number, format_value, pluralize, time_unit};
use crate::html::axis::{Axis, Scale};
use crate::html::canvas::{Canvas, Drawing, Figure, TextAnchor, axis_below, rectangle_path, text};

/// The maximum number of workers in the timeline.
const TIMELINE_ROWS_MAX: usize = 16;

/// The phases of a worker's step, as shown in the timeline and the step time chart.
const ACTIVITIES: [StackSegment; 5] = [
    ("pull", "pull", |times| times.pull_s),
    ("compute", "compute", |times| times.compute_s),
    ("encode", "encode", |times| times.encode_s),
    ("push", "push", |times| times.push_s),
    ("wait", "wait", |times| times.wait_s),
];

pub(super) fn sections(run: &LiveRun, view: &View) -> Vec<Section> {
    let caption =
        "Wait is the time a request spent at a shard, waiting for the update and for other workers.";
    let mean = StackedBarChart {
        title: if run.shows_steps() { "Mean step time" } else { "Mean time per update" },
        x_label: "worker",
        caption,
        segments: &ACTIVITIES,
        is_per_push: true,
    };
    vec![
        Section::new("timeline", timeline(run)),
        Section::new(
            "steps",
            mean.html(run.workers.iter().map(|worker| (worker.worker.into(), worker.times))),
        ),
        Section::new("workers", worker_table(run, view)),
    ]
}

/// Returns the workers with the likely stragglers first: those that currently block others, then silent or
/// dead ones, then those that wait least.
pub(super) fn stragglers_first(run: &LiveRun) -> Vec<&LiveWorker> {
    let mut workers = Vec::from_iter(&run.workers);
    workers.sort_by_key(|worker| {
        // Round the waiting fraction down to steps of 5%, so that similar workers keep their order.
        let waits = (20.0 * worker.times.wait_s / worker.times.total_s()) as u32;
        (std::cmp::Reverse(worker.holds_up), !is_lost(worker), worker.times.pushes == 0, waits)
    });
    workers
}

fn is_lost(worker: &LiveWorker) -> bool {
    matches!(worker.state.as_str(), "silent" | "dead")
}

/// Returns the CSS color class for a worker's state.
pub(super) fn health_class(worker: &LiveWorker) -> &'static str {
    match worker.state.as_str() {
        "active" if worker.waits.is_empty() => "good",
        "active" => "waits",
        _ if is_lost(worker) => "bad",
        _ => "away",
    }
}

/// Describes what a worker is waiting for and how many workers it blocks. Empty if neither applies.
pub(super) fn describe_blocking(worker: &LiveWorker) -> String {
    let waits = (!worker.waits.is_empty()).then(|| format!("waiting for {}", worker.waits));
    let holds = (worker.holds_up > 0).then(|| format!("blocking {}", pluralize(worker.holds_up, "worker")));
    Vec::from_iter(waits.into_iter().chain(holds)).join("; ")
}

fn worker_table(run: &LiveRun, view: &View) -> String {
    let (workers, pages) = view.paginate(&run.workers);
    let rows = workers.iter().map(|worker| {
        [
            ("worker", Cell::with_dot(&color_class(worker.worker), &worker.worker.to_string())),
            ("site", Cell::optional_text(run.site_name(worker.worker))),
            ("state", Cell::with_dot(health_class(worker), &worker.state)),
            ("clock", Cell::count(worker.clock).only_if(run.shows_steps())),
            ("staleness", Cell::number(Unit::Plain, worker.staleness).only_if(run.shows_staleness())),
            ("steps/s", Cell::number(Unit::Count, worker.steps_per_s).only_if(run.shows_steps())),
            ("sent", Cell::bytes(worker.bytes_up)),
            ("received", Cell::bytes(worker.bytes_down)),
            ("round trip", Cell::optional(Unit::Duration, worker.round_trip_s)),
            ("packet loss", Cell::optional(Unit::Fraction, worker.packet_loss)),
            ("idle", Cell::number(Unit::Fraction, worker.idle_share)),
            ("clients", Cell::count(worker.clients).only_if(run.study.is_none())),
            ("details", Cell::text(&describe_blocking(worker))),
        ]
    });
    let clock = if run.shows_steps() { "Clock is the number of completed steps. " } else { "" };
    table("Workers", rows, &format!("{clock}Idle is the fraction of time not spent computing.")) + &pages
}

fn timeline(run: &LiveRun) -> String {
    let mut workers = stragglers_first(run);
    workers.retain(|worker| !worker.spans.is_empty() || worker.holds_up > 0);
    workers.truncate(TIMELINE_ROWS_MAX);
    let end = |span: &LiveSpan| span.at_s + span.seconds;
    let Some(seconds) = workers.iter().flat_map(|worker| &worker.spans).map(end).reduce(f64::max) else {
        return note("No worker has reported a timeline.");
    };
    let (unit_s, unit) = time_unit(seconds);
    let name = |worker: &LiveWorker| format!("worker {}", worker.worker);
    let draw = |canvas: &Canvas| {
        let (left, top, pitch) = (98.0, 8.0, (204.0 / workers.len() as f64).clamp(18.0, 44.0));
        let bottom = top + pitch * workers.len() as f64;
        let x = Axis::new(Scale::Linear, 0.0, seconds / unit_s, left, canvas.width - 20.0);
        let mut body = axis_below(
            &x,
            canvas.wide_or_narrow(7, 4),
            compact_number,
            top,
            bottom,
            &format!("time ({})", unit.trim()),
        );
        for (row, worker) in workers.iter().enumerate() {
            let middle = top + pitch * (row as f64 + 0.5);
            body += &filled_path(&color_class(worker.worker), &rectangle_path(0.0, middle - 4.0, 8.0, 8.0));
            body += &text(13.0, middle + 4.0, TextAnchor::Start, "", &name(worker));
            let bar = |span: &LiveSpan| {
                let (from, to) = (x.position_px(span.at_s / unit_s), x.position_px(end(span) / unit_s));
                rectangle_path(from, middle - pitch * 0.35, to - from, pitch * 0.7)
            };
            for (class, ..) in ACTIVITIES {
                let spans = worker.spans.iter().filter(|span| span.activity == class);
                body += &filled_path(class, &spans.map(bar).collect::<String>());
            }
        }
        Drawing { height: bottom + 46.0, body: body + &plot_area(&x, top, bottom) }
    };
    let tooltip_text = |span: &LiveSpan| {
        let (activity, duration) = (&span.activity, format_value(Unit::Duration, span.seconds));
        let step = if run.shows_steps() { format!(", step {}", span.step) } else { String::new() };
        ((span.at_s / unit_s) as f32, format!("{activity} {duration}{step}"))
    };
    let readout = |worker: &&LiveWorker| TooltipSeries {
        name: name(worker),
        texts: worker.spans.iter().map(tooltip_text).collect(),
    };
    let caption = format!(
        "The most recent activity of {} of {} workers, with stragglers first.",
        workers.len(),
        run.workers.len()
    );
    let figure =
        Figure::new("Timeline", legend(ACTIVITIES.map(|(class, name, _)| (class, name))), caption, draw);
    format!(
        "{}<p class=\"note\"><a href=\"{}/trace.json\" download>Download the full trace</a> of all workers, shards and \
         standbys to open it in Perfetto.</p>",
        with_tooltips(&figure, &workers.iter().map(readout).collect::<Vec<_>>()),
        run_url(super::Tab::Workers.root(), run)
    )
}
