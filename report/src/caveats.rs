//! Finds what could make a reader draw the wrong conclusion from a comparison.

use std::collections::BTreeSet;

use crate::data::{Comparison, Measure, RateChoice, RunResult, SettingKind};
use crate::format::{counted, grouped, listed, short};
use crate::series::{Series, series};
use crate::settings::{names, spreads};
use crate::sweep::parts;

/// Rows whose numbers of examples differ by more than this factor did not have the same budget.
pub const BUDGET_TOLERANCE: f64 = 1.05;
/// The settings that not every run records.
const OPTIONAL_RECORDS: [&str; 3] = ["machine", "command", "script hash"];
/// Settings that a user may give each mode, but that can matter more than the mode.
const DECISIVE: [&str; 3] = ["optimizer", "push-codec", "pull-codec"];

/// The warnings that follow from the rows of a comparison, most serious first.
pub fn caveats(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    let rows = Rows { comparison, all: &all };
    let mut warnings = unequal_conditions(comparison);
    warnings.extend(rows.unequal_work());
    warnings.extend(rows.unequal_seeds());
    warnings.extend(rows.wasted_runs());
    warnings.extend(rows.learning_rates());
    warnings.extend(rows.targets());
    warnings.extend(rows.diluted_skew());
    warnings.extend(rows.traffic());
    warnings.extend(rows.crowded_machine());
    warnings.extend(rows.missing_records());
    warnings
}

/// Differences among rows that are ranked against each other, which in a sweep are those with the same value.
fn unequal_conditions(comparison: &Comparison) -> Vec<String> {
    let mut warnings: Vec<String> = Vec::new();
    for (_, part) in parts(comparison) {
        let all = series(&part);
        let (unrecorded, differing): (Vec<_>, Vec<_>) = spreads(&all)
            .into_iter()
            .filter(|spread| !spread.is_shared)
            .partition(|spread| OPTIONAL_RECORDS.contains(&spread.name) && spread.values.len() == 1);
        let mut found = Vec::new();
        for (kind, problem) in [
            (SettingKind::Data, "do not use the same data"),
            (SettingKind::Model, "do not train the same model"),
            (SettingKind::Budget, "do not have the same budget"),
            (SettingKind::Cluster, "did not run under the same conditions"),
        ] {
            let of_kind = differing.iter().filter(|spread| spread.kind == kind);
            let names = Vec::from_iter(of_kind.map(|spread| spread.name));
            if !names.is_empty() {
                found.push(format!("The rows {problem}: they differ in {}.", listed(&names)));
            }
        }
        if let Some(batch) =
            differing.iter().find(|spread| spread.name == "batch-size" && spread.values.len() > 1)
        {
            let emulated = match all.iter().any(|one| one.mode.setting("step-time").is_some()) {
                true => {
                    " An emulated step takes equally long for any batch size, which favors larger batches."
                }
                false => "",
            };
            let sizes = batch.describe(&part, &all);
            found.push(format!("The batch sizes differ ({sizes}), which can decide the ranking.{emulated}"));
        }
        for spread in differing.iter().filter(|spread| DECISIVE.contains(&spread.name)) {
            let values = spread.describe(&part, &all);
            found.push(format!(
                "The rows differ in {} ({values}), which can decide the ranking.",
                spread.name
            ));
        }
        if !unrecorded.is_empty() {
            let names = listed(&Vec::from_iter(unrecorded.iter().map(|spread| spread.name)));
            found.push(format!("Only some rows recorded their {names}, so the others may differ from them."));
        }
        found.retain(|warning| !warnings.contains(warning));
        warnings.extend(found);
    }
    warnings
}

struct Rows<'a> {
    comparison: &'a Comparison,
    all: &'a [Series<'a>],
}

impl Rows<'_> {
    /// The names of the rows for which `test` is true; `None` if there are none.
    fn named(&self, test: impl Fn(&Series) -> bool) -> Option<String> {
        let rows: Vec<&Series> = self.all.iter().filter(|one| test(one)).collect();
        (!rows.is_empty()).then(|| listed(&names(self.comparison, &rows, self.all)))
    }

    /// The names of the rows with a run for which `test` is true.
    fn with_run(&self, test: impl Fn(&RunResult) -> bool) -> Option<String> {
        self.named(|one| one.runs().iter().any(&test))
    }

    /// What the runs actually processed, whatever their plans said.
    fn unequal_work(&self) -> Option<String> {
        let swept = self.comparison.sweep.as_ref().map(|sweep| sweep.flag.as_str());
        let varies_budget = matches!(swept, Some("epochs" | "rounds" | "data"));
        let work = |one: &'_ Series| one.at_end(|cost| cost.gradient_evaluations).map(|mean| mean.value);
        let measured = Vec::from_iter(self.all.iter().filter_map(|one| Some((one, work(one)?))));
        let pairs = measured.iter().flat_map(|least| measured.iter().map(move |most| (least, most)));
        let (least, most) = pairs
            .filter(|(least, most)| !varies_budget || least.0.mode.sweep_value == most.0.mode.sweep_value)
            .filter(|(least, most)| most.1 > least.1 * BUDGET_TOLERANCE)
            .max_by(|a, b| (a.1.1 / a.0.1).total_cmp(&(b.1.1 / b.0.1)))?;
        let describe =
            |(one, examples): &(&Series, f64)| format!("{} in {}", grouped(*examples as u64), one.label);
        Some(format!(
            "The rows did not process the same number of examples, from {} to {}, so their final results do not \
             reflect one budget.",
            describe(least),
            describe(most)
        ))
    }

    fn unequal_seeds(&self) -> Option<String> {
        let seeds = |one: &Series| BTreeSet::from_iter(one.runs().iter().map(|run| run.seed));
        let all = BTreeSet::from_iter(self.all.iter().flat_map(seeds));
        self.named(|one| seeds(one) != all).map(|rows| {
            format!("The rows do not have the same seeds, which decide the initial model and the data order: some are missing in {rows}.")
        })
    }

    /// Runs, rounds and workers that achieved nothing.
    fn wasted_runs(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.with_run(|run| run.learned_nothing).map(|rows| {
            format!(
                "Some runs learned nothing, in {rows}: the final model is no better than the initial one, or than \
                 always predicting the most common class."
            )
        }));
        for one in self.all {
            let total = |count: fn(&RunResult) -> u64| one.runs().iter().map(count).sum::<u64>();
            if let abandoned @ 1.. = total(|run| run.rounds_abandoned) {
                let rounds = counted(total(|run| run.rounds), "round");
                warnings
                    .push(format!("{} abandoned {abandoned} of {rounds} for lack of a quorum.", one.label));
            }
            let absent = one.completed().into_iter().flat_map(|run| run.absent_workers.iter().flatten());
            let absent = BTreeSet::from_iter(absent);
            if !absent.is_empty() {
                let workers = listed(&Vec::from_iter(absent.iter().map(|worker| format!("worker {worker}"))));
                warnings
                    .push(format!("In {}, {workers} never contributed to the model in some run.", one.label));
            }
        }
        warnings
    }

    fn learning_rates(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_swept = self.comparison.sweep.as_ref().is_some_and(|sweep| sweep.flag == "lr");
        if self.all.len() > 1 && self.comparison.rate_choice == RateChoice::Script {
            warnings.push(
                "The ranking rests on the script's own learning rate, which Windlass has not tuned for each mode. To \
                 tune it, pass `--lr auto`, and `{lr}` as an argument of the script."
                    .to_owned(),
            );
        } else if let Some(rows) =
            self.named(|one| one.mode.tuning.is_none()).filter(|_| self.all.len() > 1 && !is_swept)
        {
            warnings.push(format!(
                "The ranking rests on untuned learning rates in {rows}, and may change if they are tuned (see `--lr auto`)."
            ));
        }
        let has_server_optimizer =
            |one: &Series| one.mode.setting("server optimizer").is_some_and(|o| o != "sgd");
        warnings.extend(self.named(has_server_optimizer).filter(|_| self.all.len() > 1).map(|rows| {
            format!("The server optimizer's learning rate is untuned in {rows}; set it with `--server-lr`.")
        }));
        for one in self.all {
            let Some(tuning) = &one.mode.tuning else { continue };
            if [tuning.trials.first(), tuning.trials.last()]
                .iter()
                .flatten()
                .any(|trial| trial.0 == one.mode.rate)
            {
                let lr = short(one.mode.rate);
                warnings.push(format!(
                    "The learning rate of {} ({lr}) is at the edge of the searched grid.",
                    one.label
                ));
            }
        }
        warnings
    }

    fn targets(&self) -> Option<String> {
        self.comparison.target?;
        if Measure::of(self.comparison) == Measure::Loss {
            return Some("`--target` is an accuracy, but the runs report only a loss.".to_owned());
        }
        self.named(|one| one.has_upper_bound()).map(|rows| {
            format!(
                "The first evaluation was already past the target in {rows}, so that cost is only an upper bound (≤). \
                 Raise `--target` or lower `--evaluate-every`."
            )
        })
    }

    /// Outside the federated modes, a worker mixes the data of its clients.
    fn diluted_skew(&self) -> Option<String> {
        let is_diluted = |one: &Series| {
            let clients = one.mode.setting("clients").and_then(|clients| clients.parse::<u64>().ok());
            let is_skewed = one.mode.setting("partition").is_some_and(|partition| partition != "iid");
            is_skewed && one.mode.setting("server-lr").is_none() && clients > Some(one.mode.workers)
        };
        self.named(is_diluted).map(|rows| {
            format!(
                "In {rows}, each worker draws its batches from the pooled data of several clients, which is less \
                 skewed than one client's. For equal skew, set `--clients` to the number of workers."
            )
        })
    }

    fn traffic(&self) -> Vec<String> {
        let overhead = self.named(|one| one.has_high_overhead()).map(|rows| {
            format!(
                "Much of the traffic in {rows} is protocol overhead, such as handshakes and path MTU probes. For so \
                 little data, compare the payload instead."
            )
        });
        let shares_link = |one: &Series| one.simulates_clients() && one.mode.setting("link-rate").is_some();
        let shared_link = self.named(shares_link).map(|rows| {
            format!(
                "In {rows}, the clients of a worker share its emulated link and its downloads, so the time differs \
                 from that of separate clients."
            )
        });
        overhead.into_iter().chain(shared_link).collect()
    }

    fn crowded_machine(&self) -> Option<String> {
        let processes = |one: &Series| one.mode.workers + one.mode.servers;
        let is_crowded = |one: &Series| one.mode.cores.is_some_and(|cores| processes(one) > cores);
        let worst = self.all.iter().filter(|one| is_crowded(one)).max_by_key(|one| processes(one))?;
        let rows =
            if self.all.iter().all(is_crowded) { "all rows".to_owned() } else { self.named(is_crowded)? };
        let effect =
            match self.all.iter().all(|one| !is_crowded(one) || one.mode.setting("step-time").is_some()) {
                true => "Steps are emulated, but communication still competes for the cores.",
                false => "Times reflect this contention rather than a cluster; `--step-time` emulates one.",
            };
        let cores = counted(worst.mode.cores?, "core");
        Some(format!("Processes outnumber cores in {rows} (up to {} on {cores}). {effect}", processes(worst)))
    }

    fn missing_records(&self) -> Vec<String> {
        let mut kinds: Vec<&String> =
            self.all.iter().flat_map(|one| one.runs()).flat_map(|run| &run.missing).collect();
        kinds.sort_unstable();
        kinds.dedup();
        let describe = |what: &&String| {
            Some(format!("Missing in {}: {what}.", self.with_run(|run| run.missing.contains(what))?))
        };
        kinds.iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Tuning;
    use crate::sample::{self, set};

    /// Two rows, sync and async, that give no reason for a warning.
    fn fair() -> Comparison {
        let mut comparison = Comparison { sweep: None, ..sample::sweep(&[4], 2) };
        for mode in &mut comparison.modes {
            mode.tuning = Some(Tuning { trials: vec![(0.01, Some(0.8)), (0.1, Some(0.9)), (1.0, None)] });
        }
        comparison
    }

    #[test]
    fn each_problem_has_its_warning() {
        assert_eq!(caveats(&fair()), [""; 0]);
        type Change = fn(&mut crate::ModeResult);
        let cases: [(Change, &str); 20] = [
            (|row| set(row, "data", "other", SettingKind::Data), "same data: they differ in data"),
            (|row| set(row, "init-from", "best", SettingKind::Model), "same model: they differ in init-from"),
            (|row| set(row, "budget", "5", SettingKind::Budget), "same budget"),
            (|row| set(row, "workers", "8", SettingKind::Cluster), "same conditions: they differ in workers"),
            (|row| set(row, "batch-size", "10", SettingKind::Training), "(64 in sync; 10 in async)"),
            (
                |row| row.runs[0].at_end.as_mut().unwrap().gradient_evaluations = 0.0,
                "from 240,000 in async to 480,000",
            ),
            (
                |row| set(row, "push-codec", "int8", SettingKind::Training),
                "differ in push-codec (int8 in async)",
            ),
            (
                |row| set(row, "machine", "Xeon", SettingKind::Cluster),
                "Only some rows recorded their machine",
            ),
            (|row| row.runs[1].seed = 1, "some are missing in async"),
            (
                |row| row.runs[0].at_target.as_mut().unwrap().wire_bytes_up *= 9.0,
                "in async is protocol overhead",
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
            (|row| set(row, "server optimizer", "adam", SettingKind::Training), "untuned in async"),
            (|row| row.runs[0].target_is_upper_bound = true, "past the target in async"),
            (|row| row.cores = Some(2), "outnumber cores in async (up to 6 on 2 cores)"),
            (|row| row.runs[0].missing.push("traffic".into()), "Missing in async: traffic."),
        ];
        for (change, part) in cases {
            let mut comparison = fair();
            change(&mut comparison.modes[1]);
            let warnings = caveats(&comparison);
            assert!(warnings.len() == 1 && warnings[0].contains(part), "{part}: {warnings:?}");
        }
    }

    #[test]
    fn workers_that_pool_skewed_clients_are_pointed_out() {
        let mut comparison = fair();
        for (clients, count) in [("4", 0), ("100", 1)] {
            for row in &mut comparison.modes {
                set(row, "partition", "shards:2", SettingKind::Data);
                set(row, "clients", clients, SettingKind::Data);
            }
            assert_eq!(caveats(&comparison).len(), count);
        }
    }

    #[test]
    fn clients_that_share_an_emulated_link_are_pointed_out() {
        let mut comparison = fair();
        comparison.modes[1].runs[0].curve[0].separate_client_bytes = Some(0);
        assert_eq!(caveats(&comparison), [""; 0]);
        comparison.modes.iter_mut().for_each(|row| set(row, "link-rate", "1mbit", SettingKind::Cluster));
        assert!(caveats(&comparison)[0].starts_with("In async, the clients of a worker share"));
    }

    #[test]
    fn the_varied_setting_is_no_inequality() {
        let warnings = caveats(&sample::sweep(&[1, 2], 2));
        assert!(warnings.len() == 1 && warnings[0].contains("rates in sync and async,"), "{warnings:?}");
    }
}
