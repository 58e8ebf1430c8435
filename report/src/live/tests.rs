//! Tests the dashboard pages with synthetic runs.

use super::*;

fn html(run: &LiveRun, tab: Tab, view: &View, id: &str) -> String {
    sections(run, tab, view).into_iter().find(|section| section.id == id).unwrap().html
}

fn worker(worker: u32, wait_s: f64) -> LiveWorker {
    LiveWorker {
        worker,
        state: "active".into(),
        times: TimeBreakdown { pushes: 1, compute_s: 1.0, wait_s, ..TimeBreakdown::default() },
        spans: vec![LiveSpan { activity: "compute".into(), seconds: 1.0, ..LiveSpan::default() }],
        ..LiveWorker::default()
    }
}

fn curve() -> Vec<LivePoint> {
    let point = |i: u32| {
        let position = RunPosition {
            at_s: i.into(),
            examples: 64 * u64::from(i),
            wire_bytes: Some(u64::from(i) * 1000),
            round: None,
        };
        LivePoint { position, loss: Some(f64::from(10 - i)), ..LivePoint::default() }
    };
    (0..10).map(point).collect()
}

#[test]
fn user_supplied_names_are_escaped() {
    let text = || "<script>alert(\"x\")</script>\n'".to_owned();
    let slices = vec![LiveSlice { name: text(), values: 1, ..LiveSlice::default() }];
    let run = LiveRun {
        name: text(),
        model: text(),
        error: text(),
        metrics: vec![(text(), 1.0)],
        metric: windlass_common::metric::Metric { name: text(), ..Default::default() },
        evaluations: vec![LiveEvaluation {
            position: curve()[1].position,
            metrics: [(text(), 1.0)].into(),
            ..LiveEvaluation::default()
        }],
        curve: curve(),
        marks: vec![EventMarker { what: text(), ..EventMarker::default() }],
        workers: vec![LiveWorker { waits: text(), ..worker(0, 0.0) }],
        shards: vec![LiveShard { slices, ..LiveShard::default() }],
        rounds: vec![LiveRound { cohort: vec![CohortMember::default()], ..LiveRound::default() }],
        clients: vec![LiveClient { name: text(), class_counts: vec![1], ..LiveClient::default() }],
        classes: vec![text()],
        models: vec![SavedModel { file: text(), metric_value: Some(1.0), ..SavedModel::default() }],
        ..LiveRun::default()
    };
    let view = View::default();
    let pages = Tab::ALL.map(|(tab, ..)| sections(&run, tab, &view));
    for sections in pages.into_iter().chain([overview(&[&run], 0, &view)]) {
        let page = page(&run.name, "./", &sections);
        assert_eq!(page.matches("<script").count(), 1, "{page}");
        assert!(page.contains("&lt;script&gt;") && !page.contains("\"x"), "{page}");
    }
}

#[test]
fn empty_run_has_the_same_sections() {
    let run = LiveRun { curve: curve(), workers: vec![worker(0, 0.0)], ..LiveRun::default() };
    for (tab, ..) in Tab::ALL {
        let ids = |run| Vec::from_iter(sections(run, tab, &View::default()).iter().map(|section| section.id));
        let empty = LiveRun::default();
        assert_eq!(ids(&empty), ids(&run));
    }
}

#[test]
fn view_selects_axis_and_range() {
    let run = LiveRun { curve: curve(), ..LiveRun::default() };
    let loss = |x_axis, from| html(&run, Tab::Run, &View { x_axis, from, ..View::default() }, "loss");
    assert!(loss(XAxis::Examples, None).contains("7 at 192"));
    let closer = loss(XAxis::Bytes, Some(3500.0));
    assert!(closer.contains("6 at 4 kB") && !closer.contains("7 at 3 kB"));
    assert!(loss(XAxis::Time, Some(50.0)).contains("no data in this range"));
}

#[test]
fn stragglers_are_listed_first() {
    let workers =
        vec![worker(0, 3.0), worker(1, 0.0), LiveWorker { holds_up: 2, ..worker(2, 5.0) }, worker(3, 1.0)];
    let timeline =
        html(&LiveRun { workers, ..LiveRun::default() }, Tab::Workers, &View::default(), "timeline");
    assert!([2, 1, 3, 0].map(|n| timeline.find(&format!(">worker {n}<")).unwrap()).is_sorted());
}

#[test]
fn rounds_have_their_median_and_95th_percentile() {
    let round =
        |i: u32| LiveRound { round: i.into(), seconds: Some(f64::from(40 - i)), ..LiveRound::default() };
    let run = LiveRun { rounds: (0..40).map(round).collect(), ..LiveRun::default() };
    assert!(
        html(&run, Tab::Rounds, &View::default(), "round-times")
            .contains("median 20.0 s, 95th percentile 38.0 s")
    );
}

#[test]
fn each_worker_is_on_one_page_of_the_table() {
    let run = LiveRun { workers: (0..120).map(|n| worker(n, 0.0)).collect(), ..LiveRun::default() };
    let page = |page| html(&run, Tab::Workers, &View { page, ..View::default() }, "workers");
    assert_eq!([0, 1, 2, 99].map(|n| page(n).matches(">active<").count()), [50, 50, 20, 20]);
    assert!(page(0).contains("?page=2") && page(2).contains(">119<"));
}

#[test]
fn a_run_that_reports_only_a_loss_shows_no_accuracy() {
    let position = RunPosition { at_s: 1.0, examples: 64, ..RunPosition::default() };
    let pages = |accuracy| {
        let run = LiveRun {
            evaluations: vec![LiveEvaluation {
                position,
                accuracy,
                loss: Some(0.5),
                ..LiveEvaluation::default()
            }],
            models: vec![SavedModel { accuracy, ..SavedModel::default() }],
            clients: vec![LiveClient { accuracy, ..LiveClient::default() }],
            ..LiveRun::default()
        };
        let view = View::default();
        [overview(&[&run], 0, &view), sections(&run, Tab::Run, &view), sections(&run, Tab::Rounds, &view)]
            .map(|sections| String::from_iter(sections.into_iter().map(|section| section.html)))
    };
    for page in pages(None) {
        assert!(page.contains("test loss") && !page.contains("ccuracy") && !page.contains("NaN"), "{page}");
    }
    assert!(pages(Some(0.977)).iter().all(|page| page.contains("97.70%")));
}

#[test]
fn a_constant_accuracy_has_no_axis_beyond_100_percent() {
    for accuracy in [0.9, 1.0] {
        let evaluation = LiveEvaluation {
            position: curve()[1].position,
            accuracy: Some(accuracy),
            ..LiveEvaluation::default()
        };
        let run = LiveRun { evaluations: vec![evaluation], ..LiveRun::default() };
        let chart = html(&run, Tab::Run, &View::default(), "accuracy");
        let ticks = chart.split(['<', '>']).filter_map(|text| text.parse::<u32>().ok());
        assert_eq!(ticks.max(), Some(100));
    }
}
