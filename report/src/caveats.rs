//! Finds problems that could lead a reader to the wrong conclusion from a comparison.
//!
//! `caveats` returns a warning for each problem, such as unequal settings, budgets or seeds, untuned learning
//! rates, oversubscribed CPUs or missing records. In a sweep, settings are compared only among rows with the
//! same sweep value.

use std::collections::BTreeSet;

use crate::data::{Comparison, LearningRateChoice, RunResult, SettingKind};
use crate::format::{compact_number, join_list, pluralize, with_commas};
use crate::privacy;
use crate::series::{Series, series};
use crate::settings::{collect_settings, row_names};
use crate::sweep::split_by_sweep_value;

/// The largest ratio between two rows' example counts that still counts as the same budget.
pub const BUDGET_TOLERANCE: f64 = 1.05;
/// The settings that not every run records.
const OPTIONAL_SETTINGS: [&str; 4] = ["machine", "model", "command", "script hash"];
/// Settings that a user may give each mode, but that can matter more than the mode.
const CONFOUNDING_SETTINGS: [&str; 3] = ["optimizer", "push-codec", "pull-codec"];

/// Returns the warnings for a comparison, most serious first.
pub fn caveats(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    let rows = CaveatChecker { comparison, all: &all };
    let mut warnings = Vec::from_iter(rows.unequal_starts());
    warnings.extend(unequal_conditions(comparison));
    warnings.extend(privacy::warning(&all));
    warnings.extend(all.iter().filter_map(privacy::lost_rounds));
    warnings.extend(rows.unequal_work());
    warnings.extend(rows.unequal_seeds());
    warnings.extend(rows.ineffective_seeds());
    warnings.extend(rows.early_evaluations());
    warnings.extend(rows.wasted_runs());
    // These suggest flags of `compare`, which does not run studies.
    warnings.extend(rows.learning_rate_warnings().into_iter().filter(|_| comparison.sites.is_empty()));
    warnings.extend(rows.target_warning());
    warnings.extend(rows.diluted_skew());
    warnings.extend(rows.dense_hashed_weights());
    warnings.extend(rows.shared_links());
    warnings.extend(rows.oversubscribed_cpus());
    warnings.extend(rows.missing_records());
    warnings
}

/// The warning about runs that may have started from each other's `files`.
pub fn inheritance_warning(files: &str) -> String {
    format!(
        "Runs with the same seed did not start from the same weights, and these files changed in between: \
         {files}. If the script continues from them, give it `{{run}}` as its output directory, or delete \
         them and pass `--collect PATH`. Otherwise, seed it with `{{seed}}`. [unequal-starts]"
    )
}

/// Warns about differing settings among rows that are ranked against each other. In a sweep, those are the
/// rows with the same sweep value.
fn unequal_conditions(comparison: &Comparison) -> Vec<String> {
    let mut warnings: Vec<String> = Vec::new();
    for (_, part) in split_by_sweep_value(comparison) {
        let all = series(&part);
        let (unrecorded, differing): (Vec<_>, Vec<_>) = collect_settings(&all)
            .into_iter()
            .filter(|setting| !setting.is_shared)
            .partition(|setting| OPTIONAL_SETTINGS.contains(&setting.name) && setting.values.len() == 1);
        let mut found = Vec::new();
        for (kind, problem) in [
            (SettingKind::Data, "do not use the same data"),
            (SettingKind::Model, "do not train the same model"),
            (SettingKind::Budget, "do not have the same budget"),
            (SettingKind::Cluster, "did not run under the same conditions"),
        ] {
            let of_kind = differing.iter().filter(|setting| setting.kind == kind);
            let names = Vec::from_iter(of_kind.map(|setting| setting.name));
            if !names.is_empty() {
                found.push(format!(
                    "The rows {problem}: they differ in {}. [unequal-settings]",
                    join_list(&names)
                ));
            }
        }
        let modes = Vec::from_iter(series(&part).into_iter().filter(|row| !row.mode.is_baseline));
        let differing =
            Vec::from_iter(collect_settings(&modes).into_iter().filter(|setting| !setting.is_shared));
        if let Some(batch) =
            differing.iter().find(|setting| setting.name == "batch-size" && setting.values.len() > 1)
        {
            let emulated = match all.iter().any(|row| row.mode.setting("step-time").is_some()) {
                true => {
                    " An emulated step takes equally long for any batch size, which favors larger batches."
                }
                false => "",
            };
            let sizes = batch.describe(&part, &modes);
            found.push(format!(
                "The batch sizes differ ({sizes}), which can decide the ranking.{emulated} [unequal-settings]"
            ));
        }
        let confounding = differing.iter().filter(|setting| CONFOUNDING_SETTINGS.contains(&setting.name));
        let confounding =
            Vec::from_iter(confounding.map(|it| format!("{} ({})", it.name, it.describe(&part, &modes))));
        if !confounding.is_empty() {
            let settings = join_list(&confounding);
            found.push(format!(
                "The rows differ in {settings}, which can decide the ranking. [unequal-settings]"
            ));
        }
        if !unrecorded.is_empty() {
            let names = join_list(&Vec::from_iter(unrecorded.iter().map(|setting| setting.name)));
            found.push(format!(
                "Only some rows recorded their {names}, so the others may differ from them. [missing-records]"
            ));
        }
        found.retain(|warning| !warnings.contains(warning));
        warnings.extend(found);
    }
    warnings
}

/// Checks the rows of a comparison for problems that need a warning.
struct CaveatChecker<'a> {
    comparison: &'a Comparison,
    /// All rows of the comparison.
    all: &'a [Series<'a>],
}

impl CaveatChecker<'_> {
    /// The names of the rows for which `test` is true; `None` if there are none.
    fn names_matching(&self, test: impl Fn(&Series) -> bool) -> Option<String> {
        let rows: Vec<&Series> = self.all.iter().filter(|row| test(row)).collect();
        (!rows.is_empty()).then(|| join_list(&row_names(self.comparison, &rows, self.all)))
    }

    /// The names of the rows with a run for which `test` is true.
    fn names_with_run(&self, test: impl Fn(&RunResult) -> bool) -> Option<String> {
        self.names_matching(|row| row.runs().iter().any(&test))
    }

    /// Warns if the rows actually processed different numbers of examples, regardless of their planned
    /// budgets.
    fn unequal_work(&self) -> Option<String> {
        let swept = self.comparison.sweep.as_ref().map(|sweep| sweep.flag.as_str());
        let varies_budget = matches!(swept, Some("epochs" | "rounds" | "data"));
        let work = |row: &'_ Series| row.mean_at_end(|cost| cost.gradient_evaluations).map(|mean| mean.value);
        let measured = Vec::from_iter(self.all.iter().filter_map(|row| Some((row, work(row)?))));
        let pairs = measured.iter().flat_map(|least| measured.iter().map(move |most| (least, most)));
        let (least, most) = pairs
            .filter(|(least, most)| !varies_budget || least.0.mode.sweep_value == most.0.mode.sweep_value)
            .filter(|(least, most)| most.1 > least.1 * BUDGET_TOLERANCE)
            .max_by(|a, b| (a.1.1 / a.0.1).total_cmp(&(b.1.1 / b.0.1)))?;
        let describe =
            |(row, examples): &(&Series, f64)| format!("{} in {}", with_commas(*examples as u64), row.label);
        let remedy =
            if least.0.mode.workers < most.0.mode.workers && self.comparison.budget_examples.is_none() {
                " Train for epochs of partitioned data, or divide the steps by the number of workers."
            } else {
                ""
            };
        Some(format!(
            "The rows did not process the same number of examples, from {} to {}, so their final results do not \
             reflect one budget.{remedy} [unequal-work]",
            describe(least),
            describe(most)
        ))
    }

    fn unequal_starts(&self) -> Option<String> {
        if let Some(files) = &self.comparison.shared_files {
            return Some(inheritance_warning(files));
        }
        // Other models, and the digests of other versions, differ anyway.
        let runs =
            self.all.iter().flat_map(|row| row.runs().iter().map(|run| (row.mode.setting("model"), run)));
        let starts = runs.filter_map(|(model, run)| {
            Some(((model, &run.version, run.seed), run.initial_weights.as_ref()?))
        });
        let starts = Vec::from_iter(BTreeSet::from_iter(starts));
        let warning = "Runs with the same seed did not start from the same weights, which adds noise to the \
                       ranking. Seed the script with `{seed}` or `windlass.seed()`, and check that it loads no \
                       result of an earlier run. [unequal-starts]";
        starts.windows(2).any(|pair| pair[0].0 == pair[1].0).then(|| warning.to_owned())
    }

    fn ineffective_seeds(&self) -> Option<String> {
        let rows = self.names_matching(|row| row.has_fixed_weights())?;
        let copies = self.names_matching(|row| row.repeats_one_run());
        let copies = copies.map(|rows| {
            format!(" In {rows}, the results are identical too, so they are one run and have no interval.")
        });
        Some(format!(
            "All seeds started from the same weights in {rows}, so the intervals do not cover \
             initialization.{} If the script fixes its own seed, pass it `{{seed}}`. [ineffective-seeds]",
            copies.unwrap_or_default()
        ))
    }

    fn early_evaluations(&self) -> Option<String> {
        let rows = self.names_matching(|row| row.early_evaluation().is_some())?;
        Some(format!(
            "In {rows}, the last evaluation on rank 0 was not that of the final model, so the report has no final \
             value. Evaluate at the end of each epoch, or evaluate `model.safetensors` in the run directory. \
             [rare-evaluation]"
        ))
    }

    fn unequal_seeds(&self) -> Option<String> {
        let seeds = |row: &Series| BTreeSet::from_iter(row.runs().iter().map(|run| run.seed));
        let all = BTreeSet::from_iter(self.all.iter().flat_map(seeds));
        self.names_matching(|row| seeds(row) != all).map(|rows| {
            format!(
                "The rows do not have the same seeds, which decide the initial model and the data order: \
                 some are missing in {rows}. [unequal-starts]"
            )
        })
    }

    /// Warns about runs that learned nothing, abandoned rounds, and workers that never contributed.
    fn wasted_runs(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.names_with_run(|run| run.learned_nothing).map(|rows| {
            format!(
                "Some runs learned nothing, in {rows}: the final model is no better than the initial one, or than \
                 always predicting the same label. [no-learning]"
            )
        }));
        for row in self.all {
            if let abandoned @ 1.. = row.total(|run| run.rounds_abandoned) {
                let rounds = pluralize(row.total(|run| run.rounds), "round");
                warnings.push(format!(
                    "{} abandoned {abandoned} of {rounds}, which left the model unchanged. [abandoned-rounds]",
                    row.label
                ));
            }
            if let undone @ 1.. = row.total(|run| if run.privacy.is_some() { 0 } else { run.rounds_undone }) {
                warnings.push(format!(
                    "{} lost {} to failures, and continued from an earlier model. [lost-rounds]",
                    row.label,
                    pluralize(undone, "round")
                ));
            }
            if let missing @ 1.. = row.total(|run| run.rounds_missing) {
                let done = row.total(|run| run.rounds);
                warnings.push(format!(
                    "{} ended after {done} of {} planned rounds. [lost-rounds]",
                    row.label,
                    done + missing
                ));
            }
        }
        let absent = |row: &Series| {
            BTreeSet::from_iter(
                row.completed_runs().into_iter().flat_map(|run| run.absent_workers.clone()).flatten(),
            )
        };
        for group in BTreeSet::from_iter(self.all.iter().map(absent)).iter().filter(|group| !group.is_empty())
        {
            let workers = join_list(&Vec::from_iter(group.iter().map(|worker| format!("worker {worker}"))));
            warnings.extend(self.names_matching(|row| absent(row) == *group).map(|rows| {
                format!("In {rows}, {workers} never contributed to the model in some run. [absent-worker]")
            }));
        }
        warnings
    }

    fn learning_rate_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_swept = self.comparison.sweep.as_ref().is_some_and(|sweep| sweep.flag == "lr");
        let could_be_tuned = |row: &Series| row.mode.tuning.is_none() && privacy::spent(row).is_none();
        if self.all.len() > 1 && self.comparison.rate_choice == LearningRateChoice::Script {
            warnings.push(
                "The ranking rests on the script's own learning rate, which Windlass has not tuned for each \
                 mode. To tune it, pass `--lr auto`. [untuned-learning-rate]"
                    .to_owned(),
            );
        } else if let Some(rows) =
            self.names_matching(could_be_tuned).filter(|_| self.all.len() > 1 && !is_swept)
        {
            warnings.push(format!(
                "The ranking rests on untuned learning rates in {rows}, and may change if they are tuned \
                 (see `--lr auto`). [untuned-learning-rate]"
            ));
        }
        let has_server_optimizer =
            |row: &Series| row.mode.setting("server optimizer").is_some_and(|o| o != "sgd");
        warnings.extend(self.names_matching(has_server_optimizer).filter(|_| self.all.len() > 1).map(
            |rows| {
                format!(
                    "The server optimizer's learning rate is untuned in {rows}; set it with `--server-lr`. \
                     [untuned-learning-rate]"
                )
            },
        ));
        for row in self.all {
            let Some(tuning) = &row.mode.tuning else { continue };
            if [tuning.trials.first(), tuning.trials.last()]
                .iter()
                .flatten()
                .any(|trial| trial.0 == row.mode.rate_factor.unwrap_or(row.mode.rate))
            {
                let lr = compact_number(row.mode.rate);
                warnings.push(format!(
                    "The learning rate of {} ({lr}) is at the edge of the searched grid. Continue from it \
                     with `--grid`. [untuned-learning-rate]",
                    row.label
                ));
            }
        }
        warnings
    }

    fn target_warning(&self) -> Option<String> {
        self.comparison.target?;
        if self.comparison.shown_metric() != self.comparison.metric {
            return Some(
                "`--target` is an accuracy, but the runs report only a loss. Add `--metric loss`. \
                 [missing-metric]"
                    .to_owned(),
            );
        }
        self.names_matching(|row| row.has_upper_bound()).filter(|_| !self.comparison.target_is_default).map(|rows| {
let remedy = if self.comparison.metric_sources.is_empty() { "lower `--evaluate-every`" } else { "have the script evaluate more often" };
            format!(
                "The first evaluation was already past the target in {rows}, so that cost is only an upper \
                 bound (≤). Choose a harder `--target`, or {remedy}. [rare-evaluation]"
            )
        })
    }

    /// Warns if the data is less skewed than its partition suggests, because outside the federated modes a
    /// worker pools the data of its clients.
    fn diluted_skew(&self) -> Option<String> {
        let is_diluted = |row: &Series| {
            let clients = row.mode.setting("clients").and_then(|clients| clients.parse::<u64>().ok());
            let is_skewed = row.mode.setting("partition").is_some_and(|partition| partition != "iid");
            is_skewed
                && !row.mode.is_baseline
                && row.mode.setting("server-lr").is_none()
                && clients > Some(row.mode.workers)
        };
        self.names_matching(is_diluted).map(|rows| {
            format!(
                "In {rows}, each worker draws its batches from the pooled data of several clients, which is less \
                 skewed than one client's. For equal skew, set `--clients` to the number of workers. [diluted-skew]"
            )
        })
    }

    fn dense_hashed_weights(&self) -> Vec<String> {
        let sizes = BTreeSet::from_iter(self.all.iter().filter_map(|row| row.mode.setting("hash-bits")));
        let describe = |bits: &str| {
            let rows = self.names_matching(|row| row.mode.setting("hash-bits") == Some(bits))?;
            Some(format!(
                "In {rows}, the weights are a dense variable of 2^{bits} rows (`--hash-bits`) that is sent \
                 whole, which changes the traffic and lets features collide. Modes that are not federated \
                 use an embedding table, and send only the rows of each batch. [hash-collisions]"
            ))
        };
        sizes.into_iter().filter_map(describe).collect()
    }

    fn shared_links(&self) -> Option<String> {
        let shares_link = |row: &Series| row.simulates_clients() && row.mode.setting("link-rate").is_some();
        self.names_matching(shares_link).map(|rows| {
            format!(
                "In {rows}, the clients of a worker share its emulated link and its downloads, so the time differs \
                 from that of separate clients. [distorted-timing]"
            )
        })
    }

    fn oversubscribed_cpus(&self) -> Option<String> {
        let processes = |row: &Series| row.mode.workers + row.mode.servers;
        let is_oversubscribed = |row: &Series| row.mode.cores.is_some_and(|cores| processes(row) > cores);
        let worst = self.all.iter().filter(|row| is_oversubscribed(row)).max_by_key(|row| processes(row))?;
        let rows = if self.all.iter().all(is_oversubscribed) {
            "all rows".to_owned()
        } else {
            self.names_matching(is_oversubscribed)?
        };
        let effect = match self
            .all
            .iter()
            .all(|row| !is_oversubscribed(row) || row.mode.setting("step-time").is_some())
        {
            true => "Steps are emulated, but communication still competes for the cores.",
            false => "Times reflect this contention rather than a cluster; `--simulate` estimates one.",
        };
        let cores = pluralize(worst.mode.cores?, "core");
        Some(format!(
            "Processes outnumber cores in {rows} (up to {} on {cores}). {effect} [too-few-cores]",
            processes(worst)
        ))
    }

    fn missing_records(&self) -> Vec<String> {
        let mut kinds: Vec<&String> =
            self.all.iter().flat_map(|row| row.runs()).flat_map(|run| &run.missing).collect();
        kinds.sort_unstable();
        kinds.dedup();
        let describe = |what: &&String| {
            Some(format!(
                "Missing in {}: {what}. [missing-records]",
                self.names_with_run(|run| run.missing.contains(what))?
            ))
        };
        kinds.iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::LearningRateSearch;
    use crate::sample::{self, set_setting};

    /// Two rows, sync and async, that give no reason for a warning.
    fn fair_comparison() -> Comparison {
        let mut comparison = Comparison { sweep: None, ..sample::sweep(&[4], 2) };
        for mode in &mut comparison.modes {
            mode.tuning = Some(LearningRateSearch {
                metric: Default::default(),
                trials: vec![(0.01, Some(0.8)), (0.1, Some(0.9)), (1.0, None)],
            });
        }
        comparison
    }

    #[test]
    fn each_problem_has_its_warning() {
        assert_eq!(caveats(&fair_comparison()), [""; 0]);
        type Change = fn(&mut crate::ModeResult);
        let cases: [(Change, &str); 21] = [
            (|row| set_setting(row, "hash-bits", "18", SettingKind::Training), "dense variable of 2^18 rows"),
            (|row| set_setting(row, "data", "other", SettingKind::Data), "same data: they differ in data"),
            (
                |row| set_setting(row, "init-from", "best", SettingKind::Model),
                "same model: they differ in init-from",
            ),
            (|row| set_setting(row, "budget", "5", SettingKind::Budget), "same budget"),
            (
                |row| set_setting(row, "workers", "8", SettingKind::Cluster),
                "same conditions: they differ in workers",
            ),
            (|row| set_setting(row, "batch-size", "10", SettingKind::Training), "(64 in sync; 10 in async)"),
            (
                |row| row.runs[0].at_end.as_mut().unwrap().gradient_evaluations = 0.0,
                "from 240,000 in async to 480,000",
            ),
            (
                |row| set_setting(row, "push-codec", "int8", SettingKind::Training),
                "differ in push-codec (int8 in async)",
            ),
            (
                |row| set_setting(row, "machine", "Xeon", SettingKind::Cluster),
                "Only some rows recorded their machine",
            ),
            (|row| row.runs[1].seed = 1, "some are missing in async"),
            (
                |row| row.runs.iter_mut().for_each(|run| run.initial_weights = Some("a".into())),
                "All seeds started from the same weights in async",
            ),
            (
                |row| row.runs[0].at_end.as_mut().unwrap().gradient_evaluations *= 1.12,
                "same number of examples",
            ),
            (|row| row.runs[1].learned_nothing = true, "learned nothing, in async"),
            (
                |row| (row.runs[0].rounds, row.runs[0].rounds_abandoned) = (10, 7),
                "async abandoned 7 of 10 rounds",
            ),
            (|row| row.runs[0].absent_workers = Some(vec![1, 3]), "worker 1 and worker 3 never contributed"),
            (|row| row.tuning = None, "untuned learning rates in async"),
            (|row| row.rate = 0.01, "async (0.01) is at the edge"),
            (|row| set_setting(row, "server optimizer", "adam", SettingKind::Training), "untuned in async"),
            (|row| row.runs[0].target_is_upper_bound = true, "past the target in async"),
            (|row| row.cores = Some(2), "outnumber cores in async (up to 6 on 2 cores)"),
            (|row| row.runs[0].missing.push("traffic".into()), "Missing in async: traffic."),
        ];
        for (change, part) in cases {
            let mut comparison = fair_comparison();
            change(&mut comparison.modes[1]);
            let warnings = caveats(&comparison);
            assert!(warnings.len() == 1 && warnings[0].contains(part), "{part}: {warnings:?}");
        }
    }

    #[test]
    fn warns_when_workers_pool_skewed_clients() {
        let mut comparison = fair_comparison();
        for (clients, count) in [("4", 0), ("100", 1)] {
            for row in &mut comparison.modes {
                set_setting(row, "partition", "shards:2", SettingKind::Data);
                set_setting(row, "clients", clients, SettingKind::Data);
            }
            assert_eq!(caveats(&comparison).len(), count);
        }
    }

    #[test]
    fn warns_when_clients_share_an_emulated_link() {
        let mut comparison = fair_comparison();
        comparison.modes[1].runs[0].curve[0].separate_client_bytes = Some(0);
        assert_eq!(caveats(&comparison), [""; 0]);
        comparison
            .modes
            .iter_mut()
            .for_each(|row| set_setting(row, "link-rate", "1mbit", SettingKind::Cluster));
        assert!(caveats(&comparison)[0].starts_with("In async, the clients of a worker share"));
    }

    #[test]
    fn swept_setting_causes_no_warning() {
        let warnings = caveats(&sample::sweep(&[1, 2], 2));
        assert!(warnings.len() == 1 && warnings[0].contains("rates in sync and async,"), "{warnings:?}");
    }
}
