//! Renders the results of training runs as reports and dashboard pages.
//!
//! A [`Comparison`] holds the results of several training modes. `terminal`, `html`, `latex`, `csv` and `json`
//! render it, and `caveats` finds problems that could distort it. The cost to reach a target follows
//! McMahan et al. (2017). The `live` module renders the dashboard from a `LiveRun`.
//!
//! This crate performs no I/O: its renderers take data and return strings.

mod bandwidth;
mod causes;
mod caveats;
mod csv_export;
mod data;
pub mod format;
mod html;
mod latex;
pub mod layout;
pub mod live;
mod metric;
mod narrative;
mod overlap;
mod overview;
mod privacy;
mod ranking;
mod series;
mod settings;
mod sites;
mod statistics;
mod sweep;
mod table;
mod tables;
mod target;
mod terminal;
mod verdict;

pub use causes::{Cause, largest_causes};
pub use caveats::{BUDGET_TOLERANCE, caveats, inheritance_warning};
pub use csv_export::{clients_csv, csv, csv_row, curves_csv, sweep_csv};
pub use data::{
    Baseline, ClientContribution, Comparison, Cost, EvaluationSet, LearningCurvePoint, LearningRateChoice,
    LearningRateSearch, ModeResult, Outcome, RunResult, Setting, SettingKind, Sweep,
};
pub use html::{html, is_figure, svg_figures};
pub use latex::latex;
pub use metric::{describe_metric, format_metric, is_accuracy_or_loss, metric_label};
pub use sites::{SiteResult, sites_csv};
pub use statistics::{TargetCrossing, confidence_interval, find_crossing};
pub use terminal::terminal;

/// Serializes the comparison and its `verdict` as JSON that can be read back into a [`Comparison`].
///
/// JSON cannot represent NaN or infinity, so a diverged loss is written as `null` and read back as NaN.
pub fn json(comparison: &Comparison) -> String {
    #[derive(serde::Serialize)]
    struct Report<'a> {
        verdict: Vec<String>,
        #[serde(flatten)]
        comparison: &'a Comparison,
    }
    serde_json::to_string_pretty(&Report { verdict: verdict::verdict(comparison), comparison })
        .expect("the keys are strings, and writing to memory cannot fail")
}

#[cfg(test)]
#[path = "../examples/sample/comparison.rs"]
mod sample;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_round_trips_after_divergence() {
        let mut comparison = sample::comparison(3, 2);
        let same: Comparison = serde_json::from_str(&json(&comparison)).unwrap();
        assert!(json(&same) == json(&comparison), "the comparison changed in a JSON round trip");
        comparison.modes[0].runs[0].curve[1].loss = f64::NAN;
        comparison.modes[0].runs[0].best_accuracy = f64::INFINITY;
        let same: Comparison = serde_json::from_str(&json(&comparison)).unwrap();
        assert!(same.modes[0].runs[0].curve[1].loss.is_nan());
        assert!(same.modes[0].runs[0].best_accuracy.is_nan());
    }

    /// The terminal report and the HTML page, with runs of whitespace collapsed.
    fn rendered(comparison: &Comparison) -> [String; 2] {
        [terminal(comparison, 200), html(comparison)]
            .map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn warnings_begin_the_page_end_the_terminal_report_and_are_stored_in_json() {
        let mut comparison = sample::comparison(2, 2);
        let mut stored = serde_json::to_value(&comparison).unwrap();
        stored.as_object_mut().unwrap().remove("warnings");
        assert!(serde_json::from_value::<Comparison>(stored).unwrap().warnings.is_empty());
        assert!(rendered(&comparison).iter().all(|text| !text.contains("arning:")));

        let warning = "12 steps took longer than --step-time";
        comparison.warnings.push(warning.into());
        let [text, page] = rendered(&comparison);
        assert!(text.ends_with(warning), "{text}");
        assert!(page.find(warning).unwrap() < page.find("Cost to reach").unwrap(), "{page}");
        assert_eq!(serde_json::from_str::<Comparison>(&json(&comparison)).unwrap().warnings, [warning]);
    }

    #[test]
    fn the_best_evaluation_is_a_final_result_only_if_it_is_not_of_the_test_set() {
        for (evaluated_on, is_shown) in [(EvaluationSet::Test, false), (EvaluationSet::Validation, true)] {
            let mut comparison = Comparison { evaluated_on, ..sample::comparison(2, 2) };
            for run in comparison.modes.iter_mut().flat_map(|mode| &mut mode.runs) {
                run.outcome = Outcome::Completed;
            }
            assert_eq!(html(&comparison).contains(">best accuracy<"), is_shown);
        }
    }

    #[test]
    fn a_script_that_reports_only_a_loss_shows_no_accuracy_and_no_placeholders() {
        // With a single evaluation of equal loss, the vertical axis has no range.
        for evaluations in [1, 49] {
            let mut comparison = Comparison {
                command: "windlass compare -- python train.py".into(),
                rate_choice: LearningRateChoice::Script,
                data: String::new(),
                train_examples: 1,
                target: None,
                budget_examples: None,
                baselines: Vec::new(),
                ..sample::comparison(8, 2)
            };
            for mode in &mut comparison.modes {
                (mode.rate, mode.rate_was_chosen) = (f64::NAN, false);
                for run in &mut mode.runs {
                    run.curve.truncate(evaluations);
                    run.curve[0].loss = 2.5;
                    run.curve.iter_mut().for_each(|point| point.accuracy = f64::NAN);
                    run.client_contributions.iter_mut().for_each(|client| client.accuracy = None);
                    (run.at_target, run.at_end) = (None, run.curve.last().map(Cost::from));
                    run.best_accuracy = f64::NAN;
                }
            }
            comparison.modes[0].runs[0].outcome = Outcome::TimedOut { after_s: 5 };
            for text in rendered(&comparison) {
                assert!(text.contains("final loss"), "{text}");
                for word in ["ccuracy", " acc", "erplexity", "NaN", "epoch", "1 training example", "reached"]
                {
                    assert!(!text.contains(word), "{word}: {text}");
                }
            }
        }
    }

    #[test]
    fn a_mode_whose_runs_all_failed_is_reported_in_every_format() {
        for (failed_modes, target) in [(1, Some(0.97)), (1, None), (3, Some(0.97)), (3, None)] {
            let mut comparison = Comparison { target, ..sample::comparison(3, 2) };
            for run in comparison.modes.iter_mut().take(failed_modes).flat_map(|mode| &mut mode.runs) {
                run.outcome = Outcome::Failed { reason: "worker 1 crashed".into() };
                (run.at_target, run.at_end, run.curve, run.idle_share) = (None, None, vec![], vec![]);
                (run.best_accuracy, run.staleness_mean, run.staleness_p95) = (f64::NAN, f64::NAN, f64::NAN);
            }
            for text in rendered(&comparison) {
                assert!(
                    text.contains("No run of sync completed (seed 1 failed: worker 1 crashed)."),
                    "{text}"
                );
                assert_eq!(text.matches("No run of ").count(), failed_modes);
                assert!(!text.contains("NaN"), "{text}");
            }
            assert_eq!(csv(&comparison).matches("worker 1 crashed").count(), 2 * failed_modes);
            serde_json::from_str::<Comparison>(&json(&comparison)).unwrap();
        }
    }
}
