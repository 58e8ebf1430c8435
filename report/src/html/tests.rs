//! Tests that whole report pages are well-formed, complete and properly escaped.

use super::*;
use crate::data::{LearningCurvePoint, LearningRateSearch, ModeResult, Outcome};
use crate::sample;

/// Asserts that a page is well-formed and self-contained, and has no NaN or infinity in its attributes.
fn assert_valid_page(page: &str) {
    let drawn = page.split_once("<body>").unwrap().1;
    for attribute in drawn.split('"').skip(1).step_by(2) {
        assert!(!attribute.contains("NaN") && !attribute.contains("inf"), "{attribute}");
    }
    for forbidden in ["<script", "http:", "https:", "@import", "url(", "<link", "<img"] {
        assert!(!page.contains(forbidden), "{forbidden}");
    }
    let mut open = Vec::new();
    for tag in drawn.split('<').skip(1) {
        let (inside, _) = tag.split_once('>').expect("every < has its >");
        let name = inside.split([' ', '/']).next().unwrap();
        match inside.strip_prefix('/') {
            Some("body" | "html") => {}
            Some(name) => assert_eq!(open.pop(), Some(name), "closes <{inside}>"),
            None if inside.ends_with('/') => {}
            None => open.push(name),
        }
    }
    assert!(open.is_empty(), "{open:?}");
}

#[test]
fn one_to_twelve_modes_can_be_drawn() {
    for modes in 0..=12 {
        let comparison = sample::comparison(modes, 3);
        let page = html(&comparison);
        assert_valid_page(&page);
        assert!(comparison.modes.iter().all(|mode| page.contains(&mode.name)));
        for title in ["vs. time", "vs. examples processed", "vs. network traffic"] {
            assert_eq!(page.contains(&format!("Accuracy {title}</h3>")), modes > 0, "{title}, {modes} modes");
        }
        assert_eq!(page.matches("<figure>").count(), page.matches("Save as SVG").count());
    }
}

#[test]
fn a_figure_or_table_is_shown_only_if_it_has_something_to_tell() {
    let optional =
        ["Staleness of applied", "Update outcomes", "Late and dropped", "Examples by client", "rate search"];
    let shown = |comparison: &Comparison| optional.map(|title| html(comparison).contains(title));
    let mut comparison = sample::comparison(8, 1);
    let trials = vec![(0.01, Some(0.8)), (0.1, Some(0.9)), (1.0, None)];
    comparison.modes[0].tuning = Some(LearningRateSearch { metric: Metric::default(), trials });
    assert_valid_page(&html(&comparison));
    assert_eq!(shown(&comparison), [true; 5]);
    comparison.modes = [0, 6]
        .map(|row| ModeResult { is_skewed: false, tuning: None, ..comparison.modes[row].clone() })
        .into();
    comparison.modes[1].runs[0]
        .client_contributions
        .iter_mut()
        .for_each(|client| client.aggregated = client.asked);
    assert_eq!(shown(&comparison), [false; 5]);
}

#[test]
fn a_sweep_has_figures_over_its_values_and_curves_for_each() {
    let mut comparison = sample::sweep(&[1, 2, 8], 3);
    comparison.modes[1].runs[0].at_target = None;
    let page = html(&comparison);
    assert_valid_page(&page);
    for title in ["Time to 97% vs. workers", "Where the time goes", "Speedup vs.", "time at workers=8"] {
        assert!(page.contains(title), "{title}");
    }
    assert!(page.contains("no result: async at workers=1."));
    comparison.sweep.as_mut().unwrap().flag = "<script>".into();
    assert_valid_page(&html(&comparison));
    assert!(!html(&comparison).contains("Speedup vs."));
}

#[test]
fn every_text_is_escaped() {
    let mut comparison = sample::comparison(8, 1);
    let evil = "<script>alert('&\"')</script>".to_owned();
    comparison.title.clone_from(&evil);
    comparison.command.clone_from(&evil);
    comparison.model.clone_from(&evil);
    comparison.data.clone_from(&evil);
    comparison.partition.clone_from(&evil);
    comparison.heterogeneity.clone_from(&evil);
    comparison.machine.clone_from(&evil);
    comparison.warnings.push(evil.clone());
    for mode in &mut comparison.modes {
        mode.name.clone_from(&evil);
        mode.runs[0].outcome = Outcome::Failed { reason: evil.clone() };
    }
    for baseline in &mut comparison.baselines {
        baseline.name.clone_from(&evil);
        baseline.note.clone_from(&evil);
    }
    let page = html(&comparison);
    assert_valid_page(&page);
    assert!(page.contains("&lt;script&gt;alert(&#39;&amp;&quot;&#39;)&lt;/script&gt;"));
}

#[test]
fn degenerate_curves_can_be_drawn() {
    let mut comparison = sample::comparison(6, 2);
    let mut runs = comparison.modes.iter_mut().flat_map(|mode| &mut mode.runs);
    let mut next = || runs.next().unwrap();
    next().curve.clear();
    next().curve.truncate(1);
    next().curve.iter_mut().for_each(|point| point.accuracy = f64::NAN);
    next().curve.iter_mut().for_each(|point| point.seconds = f64::INFINITY);
    next().curve = vec![LearningCurvePoint { accuracy: 0.1, ..LearningCurvePoint::default() }; 4];
    let diverged = next();
    diverged.outcome = Outcome::Diverged { reason: "loss is NaN".into() };
    (diverged.at_target, diverged.at_end) = (None, None);
    let odd = next();
    (odd.staleness_mean, odd.staleness_p95, odd.best_accuracy) = (f64::NAN, f64::INFINITY, f64::NAN);
    odd.idle_share = vec![f64::NAN, 0.5];
    assert_valid_page(&html(&comparison));
}

#[test]
fn a_mode_that_cannot_be_drawn_is_named() {
    let mut comparison = sample::comparison(3, 1);
    let run = &mut comparison.modes[1].runs[0];
    run.outcome = Outcome::Failed { reason: "no server came up".into() };
    run.curve.clear();
    let page = html(&comparison);
    assert_valid_page(&page);
    assert_eq!(page.matches("Not shown because there are no evaluations: sync:backup=1.").count(), 3);
    assert_eq!(page.matches("no completed run measured it: sync:backup=1.").count(), 1);
}

#[test]
fn a_page_without_any_result_can_be_drawn() {
    let mut comparison = sample::comparison(2, 1);
    for run in comparison.modes.iter_mut().flat_map(|mode| &mut mode.runs) {
        run.outcome = Outcome::Failed { reason: "no server came up".into() };
        run.curve.clear();
        (run.at_target, run.at_end) = (None, None);
    }
    comparison.baselines.clear();
    comparison.class_counts.clear();
    comparison.target = None;
    let page = html(&comparison);
    assert_valid_page(&page);
    // Each mode is named in the findings and in the table of incomplete runs.
    assert_eq!(page.matches("no server came up").count(), 4);
    assert_eq!(page.matches("<figure>").count(), 0);
}

#[test]
fn many_clients_and_workers_can_be_drawn() {
    let mut comparison = sample::comparison(8, 1);
    comparison.class_counts = vec![vec![3; 100]; 1000];
    for run in comparison.modes.iter_mut().flat_map(|mode| &mut mode.runs) {
        run.idle_share = vec![0.25; 64];
    }
    let page = html(&comparison);
    assert_valid_page(&page);
    assert!(page.len() < 8_000_000, "{} bytes", page.len());
}
