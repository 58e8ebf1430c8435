//! Draws the federated clients of a run.

use super::chart::{ChartLine, LineChart};
use super::data::{LiveClient, LiveRun};
use super::markup::{Cell, Section, mode_color, note, table};
use super::view::View;
use crate::format::{Unit, compact_number};
use crate::html::heatmap;

pub(super) fn sections(run: &LiveRun, view: &View) -> Vec<Section> {
    let counts = Vec::from_iter(run.clients.iter().map(|client| client.class_counts.clone()));
    let classes = heatmap::partition_figure(&counts, &describe_shown_clients(run));
    vec![
        Section::new("classes", classes.map_or_else(String::new, |figure| figure.html(None, None))),
        Section::new("client-accuracy", accuracy_chart(run)),
        Section::new("clients", client_table(run, view)),
    ]
}

fn describe_shown_clients(run: &LiveRun) -> String {
    let count = run.clients.len();
    match run.client_count as usize {
        all if all <= count => format!("all {all} clients"),
        all => format!("the first {count} of {all} clients"),
    }
}

fn accuracy_chart(run: &LiveRun) -> String {
    let mut sorted = Vec::from_iter(run.clients.iter().filter_map(|client| client.accuracy));
    if sorted.is_empty() && run.study.is_none() {
        return note(
            "Runs of a built-in model with --client-holdout show per-client results here when they finish.",
        );
    }
    sorted.sort_by(f64::total_cmp);
    let points =
        (1..).zip(&sorted).map(|(i, share)| (100.0 * f64::from(i) / sorted.len() as f64, 100.0 * share));
    let chart = LineChart {
        title: "Accuracy per client",
        x_axis: ("% of clients, sorted by accuracy", compact_number),
        y_label: "%",
        includes_zero: false,
        y_max: Some(100.0),
        caption: &format!(
            "The final model, evaluated on the held-out examples of {}.",
            describe_shown_clients(run)
        ),
        marks: &[],
        view: &View::default(),
    };
    chart.html(vec![ChartLine { name: "accuracy".into(), color: mode_color(run), points: points.collect() }])
}

fn client_table(run: &LiveRun, view: &View) -> String {
    let (clients, pages) = view.paginate(&run.clients);
    let largest_classes = |client: &LiveClient| {
        let mut classes =
            Vec::from_iter(client.class_counts.iter().zip(&run.classes).filter(|(count, _)| **count > 0));
        classes.sort_by_key(|(count, _)| std::cmp::Reverse(**count));
        Vec::from_iter(classes.iter().take(3).map(|(count, name)| format!("{name} ({count})"))).join(", ")
    };
    let rows = clients.iter().map(|client| {
        [
            ("client", Cell::text(&client.name)),
            ("examples", Cell::count(client.class_counts.iter().copied().reduce(u64::saturating_add))),
            ("aggregated", Cell::count(Some(client.used))),
            ("late", Cell::count(Some(client.late))),
            ("dropped out", Cell::count(Some(client.dropped))),
            ("last loss", Cell::number(Unit::Loss, client.loss)),
            ("accuracy", Cell::optional(Unit::Fraction, client.accuracy)),
            ("largest classes", Cell::text(&largest_classes(client))),
        ]
    });
    table("Clients", rows, &format!("The table lists {}.", describe_shown_clients(run))) + &pages
}
