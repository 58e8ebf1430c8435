//! Draws the federated rounds of a run.

use super::breakdown::{StackSegment, StackedBarChart};
use super::chart::{ChartLine, LineChart};
use super::curves::saved_models_section;
use super::data::{CohortMember, LiveRound, LiveRun};
use super::markup::{Cell, Section, mode_color, table};
use super::view::View;
use crate::format::{Unit, count_tick, format_value, time_unit};

/// The number of recent rounds in the time breakdown charts. `ROWS_MAX` is the number in the cohort table.
const COLUMNS_MAX: usize = 40;
/// The maximum number of recent rounds in the cohort table.
const ROWS_MAX: usize = 10;

/// The activities in the stacked bars of client time per round.
const CLIENT_SEGMENTS: [StackSegment; 4] = [
    ("pull", "download", |times| times.pull_s),
    ("compute", "training", |times| times.compute_s),
    ("push", "upload", |times| times.encode_s + times.push_s),
    ("wait", "waiting", |times| times.wait_s),
];

/// The activities in the stacked bars of server time per round.
const SERVER_SEGMENTS: [StackSegment; 3] = [
    ("wait", "waiting for the first update", |times| times.wait_s),
    ("push", "collecting the remaining updates", |times| times.push_s),
    ("update", "aggregating", |times| times.update_s),
];

pub(super) fn sections(run: &LiveRun) -> Vec<Section> {
    // Workers report every two seconds, so the times of the latest rounds are still incomplete.
    let is_reported =
        |round: &&LiveRound| round.seconds.is_some() && round.client_times.pushes >= round.used.max(1);
    let reported = Vec::from_iter(run.rounds.iter().filter(is_reported));
    let reported = &reported[reported.len().saturating_sub(COLUMNS_MAX)..];
    let caption =
        "Mean over clients. Clients hosted by the same worker share that worker's download and waiting time.";
    let clients = StackedBarChart {
        title: "Client time per round",
        x_label: "round",
        caption,
        segments: &CLIENT_SEGMENTS,
        is_per_push: true,
    };
    let clients = match reported {
        // Without rounds, each worker runs at its own pace, so show one bar per worker.
        [] => StackedBarChart { x_label: "worker", ..clients }
            .html(run.workers.iter().map(|w| (w.worker.into(), w.times))),
        _ => clients.html(reported.iter().map(|round| (run.round_number(round.round), round.client_times))),
    };
    let caption = "From the start of a round until shard 0 has the new model.";
    let servers = StackedBarChart {
        title: "Server time per round",
        x_label: "round",
        caption,
        segments: &SERVER_SEGMENTS,
        is_per_push: false,
    };
    vec![
        Section::new("client-times", clients),
        Section::new(
            "server-times",
            servers.html(reported.iter().map(|round| (run.round_number(round.round), round.server_times))),
        ),
        Section::new("round-times", duration_chart(run)),
        saved_models_section(run, super::Tab::Rounds),
        Section::new("cohorts", cohort_table(run)),
    ]
}

fn duration_chart(run: &LiveRun) -> String {
    let mut points = Vec::from_iter(
        run.rounds.iter().filter_map(|round| Some((run.round_number(round.round) as f64, round.seconds?))),
    );
    let Some(&(first, _)) = points.first() else { return String::new() };
    let mut sorted = Vec::from_iter(points.iter().map(|(_, seconds)| *seconds));
    sorted.sort_by(f64::total_cmp);
    // The percentiles use the nearest-rank method.
    let [median, p95] = [50, 95].map(|percent| sorted[(sorted.len() * percent).div_ceil(100) - 1]);
    let (unit_s, unit) = time_unit(p95);
    points.iter_mut().for_each(|(_, seconds)| *seconds /= unit_s);
    let [median, p95] = [median, p95].map(|seconds| format_value(Unit::Duration, seconds));
    let caption = &format!("Over these {} rounds: median {median}, 95th percentile {p95}.", sorted.len());
    let view = &View { from: Some(first), ..View::default() };
    let chart = LineChart {
        title: "Round duration",
        includes_zero: true,
        y_max: None,
        x_axis: ("round", count_tick),
        y_label: unit.trim(),
        caption,
        marks: &[],
        view,
    };
    chart.html(vec![ChartLine { name: "time".into(), color: mode_color(run), points }])
}

fn cohort_table(run: &LiveRun) -> String {
    let member = |member: &CohortMember| {
        let client = run.clients.get(member.client as usize);
        let name = client.map_or_else(|| member.client.to_string(), |client| client.name.clone());
        match member.weight {
            Some(weight) => format!("{name} ({})", format_value(Unit::Fraction, weight)),
            None => format!("{name} ({})", member.outcome),
        }
    };
    let rows = run.rounds.iter().rev().take(ROWS_MAX).map(|round| {
        let more = round.asked.saturating_sub(round.cohort.len() as u64);
        let members = round.cohort.iter().map(member).chain((more > 0).then(|| format!("and {more} more")));
        [
            ("round", Cell::count(Some(run.round_number(round.round)))),
            ("time", Cell::number(Unit::Duration, round.seconds)),
            ("selected", Cell::count(Some(round.asked))),
            ("aggregated", Cell::count(Some(round.used))),
            ("late", Cell::count(Some(round.late))),
            ("lost", Cell::count(Some(round.lost))),
            ("clients (weight)", Cell::text(&Vec::from_iter(members).join(", "))),
        ]
    });
    table("Recent cohorts", rows, "A client counts as lost if it dropped out or sent no update.")
}
