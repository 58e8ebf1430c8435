//! Implements `windlass report`, which arranges existing runs in the rows of a report.

use std::fs;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::metric::Metric;
use windlass_common::plan::LinkRate;
use windlass_process::{Failure, OrExit, Outcome, shell};
use windlass_report::{Setting, SettingKind, Sweep};
use windlass_runs::evaluation::dataset::is_built_in;
use windlass_runs::evaluation::family::Family;
use windlass_runs::record::RunRecord;
use windlass_runs::reporting::{self, ReportInput, Row, Run, SINGLE_WORKER};
use windlass_runs::run_dir::{PLAN_FILE, RUNS};
use windlass_study::ROSTER_FILE;

use super::compare::experiment::is_left_over;
use crate::args::ReportFlags;
use crate::launcher::check_target_range;

/// The value of a swept setting in the runs that do not have it.
const UNSET: &str = "default";
const UNCHECKED_SCRIPT: &str = "Windlass cannot tell whether the data or the modules that your program loads have \
                                changed between these runs. [missing-records]";
const MIXED_METRICS: &str = "The runs were ranked by different metrics, so this report uses the accuracy, or \
                             else the loss. Choose a metric with `--metric`. [missing-metric]";

/// Writes the report of these runs. They are only read.
pub(super) fn run(flags: ReportFlags) -> Outcome<()> {
    let mut records = Vec::new();
    for directory in run_directories(&flags.runs)? {
        let record = RunRecord::read(&directory)?;
        records.push((record.settings(), record));
    }
    let sweep =
        flags.vary.as_deref().map(|flag| sweep(flag.trim_start_matches("--"), &records)).transpose()?;
    if flags.data.is_some()
        && let Some((_, record)) =
            records.iter().find(|(_, record)| !Family::of_plan(&record.plan).is_in_memory())
    {
        let message = format!("`--data` cannot be used with runs of `--model {}`", record.plan.model.name);
        return Err(Failure::usage(message).with_hint("remove it; the report compares the recorded metrics"));
    }
    if let Some(sweep) = &sweep {
        repeat_single_worker(&mut records, sweep)?;
    }
    let requires_metric = flags.metric.is_some();
    let metric = flags.metric.or_else(|| shared_metric(&records));
    let mut warnings = Vec::from_iter(metric.is_none().then(|| MIXED_METRICS.to_owned()));
    let metric = metric.unwrap_or_default();
    check_target_range(flags.target, &metric)?;
    records.iter_mut().for_each(|(_, record)| record.rank_by(&metric));
    let has_script = records.iter().any(|(_, record)| !is_built_in(&record.plan.model.name));
    let rows = rows(records, sweep.as_ref());
    warnings.extend((has_script && rows.len() > 1).then(|| UNCHECKED_SCRIPT.to_owned()));
    let input = ReportInput {
        version: crate::args::VERSION,
        rows,
        sweep,
        warnings,
        requires_metric,
        target: flags.target,
        data: flags.data,
        ..ReportInput::default()
    };
    crate::ui::report::write(&reporting::assemble(input)?, &flags.out)
}

/// The ranking metric of the runs, if they all have the same.
fn shared_metric(records: &[(Vec<Setting>, RunRecord)]) -> Option<Metric> {
    let mut metrics = records.iter().map(|(_, record)| record.plan.ranking_metric());
    metrics.next().filter(|first| metrics.all(|other| other == *first))
}

/// Replaces each study or directory of runs by its runs. A run that is named twice counts once.
fn run_directories(paths: &[PathBuf]) -> Outcome<Vec<PathBuf>> {
    let is_run = |path: &Path| path.join(PLAN_FILE).is_file();
    let children = |path: &Path| {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        let mut runs = Vec::from_iter(
            entries.map(|entry| entry.path()).filter(|child| is_run(child) && !is_left_over(child)),
        );
        runs.sort();
        runs
    };
    let (mut directories, mut seen) = (Vec::new(), std::collections::BTreeSet::new());
    for path in paths {
        let found = if path.join(ROSTER_FILE).exists() {
            [Vec::from_iter(is_run(path).then(|| path.clone())), children(&path.join(RUNS))].concat()
        } else if is_run(path) {
            vec![path.clone()]
        } else {
            [children(path), children(&path.join(RUNS))].concat()
        };
        if found.is_empty() {
            let message = format!("{} is neither a run directory nor a directory of runs", shell::path(path));
            return Err(
                Failure::new(Exit::Input, message).with_hint(format!("a run directory has a {PLAN_FILE}"))
            );
        }
        for directory in found {
            let real = directory
                .canonicalize()
                .or_fail(Exit::Input, format!("could not read {}", directory.display()))?;
            if seen.insert(real) {
                directories.push(directory);
            }
        }
    }
    Ok(directories)
}

fn value<'a>(settings: &'a [Setting], name: &str) -> &'a str {
    settings.iter().find(|setting| setting.name == name).map_or(UNSET, |setting| &setting.value)
}

/// The values that a setting takes in these runs. Numbers are in ascending order, before any others.
fn sweep(flag: &str, records: &[(Vec<Setting>, RunRecord)]) -> Outcome<Sweep> {
    let values_of = |name: &str| {
        let mut values: Vec<String> = Vec::new();
        let swept = records.iter().filter(|(_, record)| name == "workers" || !is_single_worker(record));
        for value in swept.map(|(settings, _)| value(settings, name)) {
            if !values.iter().any(|known| known == value) {
                values.push(value.to_owned());
            }
        }
        values
    };
    let mut values = values_of(flag);
    if values.len() < 2 {
        let settings = records.iter().flat_map(|(settings, _)| settings);
        let names =
            settings.filter(|it| it.kind != SettingKind::Derived).map(|setting| setting.name.as_str());
        let names = std::collections::BTreeSet::from_iter(names);
        let differing = Vec::from_iter(names.into_iter().filter(|name| values_of(name).len() > 1));
        let failure = Failure::usage(format!("the runs do not differ in `{flag}`"));
        return Err(if differing.is_empty() {
            failure
        } else {
            failure.with_hint(format!("they differ in {}", differing.join(", ")))
        });
    }
    let number = |value: &str| {
        value.parse().ok().or(value.parse().ok().map(|LinkRate(bits)| bits as f64)).unwrap_or(f64::INFINITY)
    };
    values.sort_by(|a, b| number(a).total_cmp(&number(b)));
    Ok(Sweep { flag: flag.to_owned(), values })
}

fn is_single_worker(record: &RunRecord) -> bool {
    record.row_name().as_deref() == Some(SINGLE_WORKER)
}

/// Lists the runs of the single worker at every value of a setting that does not apply to it, such as the link rate.
fn repeat_single_worker(records: &mut Vec<(Vec<Setting>, RunRecord)>, sweep: &Sweep) -> Outcome<()> {
    let alone = records.iter().filter(|(_, record)| is_single_worker(record));
    let values =
        std::collections::BTreeSet::from_iter(alone.map(|(settings, _)| value(settings, &sweep.flag)));
    if sweep.flag == "workers" || values.len() > 1 {
        return Ok(());
    }
    for (mut settings, record) in
        Vec::from_iter(records.extract_if(.., |(_, record)| is_single_worker(record)))
    {
        settings.retain(|setting| setting.name != sweep.flag);
        for value in &sweep.values {
            let swept =
                Setting { name: sweep.flag.clone(), value: value.clone(), kind: SettingKind::Derived };
            records.push(([settings.clone(), vec![swept]].concat(), RunRecord::read(&record.directory)?));
        }
    }
    Ok(())
}

/// Runs with the same name, mode and settings share a row, unless they have the same seed too: then they differ
/// in something that was not recorded, such as their cluster.
fn rows(records: Vec<(Vec<Setting>, RunRecord)>, sweep: Option<&Sweep>) -> Vec<Row> {
    let mut rows: Vec<(Vec<Setting>, Row)> = Vec::new();
    for (settings, record) in records {
        let (row_name, mode, is_baseline) = (record.row_name(), record.mode(), is_single_worker(&record));
        let (is_named, name) =
            (row_name.is_some() && !is_baseline, row_name.unwrap_or_else(|| mode.to_string()));
        let sweep_value = sweep.map(|sweep| value(&settings, &sweep.flag).to_owned());
        let index = rows.iter().position(|(of_row, row)| {
            (&row.name, &row.sweep_value) == (&name, &sweep_value)
                && are_repeats(of_row, &settings)
                && row.records().all(|other| other.mode() == mode && other.plan.seed != record.plan.seed)
        });
        let index = index.unwrap_or_else(|| {
            let tuning = record.tuning();
            let row = Row {
                name,
                is_named,
                sweep_value,
                has_own_lr: tuning.is_some(),
                tuning,
                is_baseline,
                runs: Vec::new(),
            };
            rows.push((settings, row));
            rows.len() - 1
        });
        let (_, row) = &mut rows[index];
        row.runs.push(Run::Recorded(Box::new(record)));
    }
    let mut rows = Vec::from_iter(rows.into_iter().map(|(_, row)| row));
    if sweep.is_none() {
        Row::name_after_study_runs(&mut rows);
    }
    rows.sort_by_key(|row| row.is_baseline);
    rows.sort_by_key(|row| sweep?.values.iter().position(|value| Some(value) == row.sweep_value.as_ref()));
    rows
}

/// Whether two runs have the same settings. With dropouts or clients of unequal size, the seed decides how many examples
/// FedAvg's rounds have, so either of the two may be the same.
fn are_repeats(one: &[Setting], other: &[Setting]) -> bool {
    let is_chosen = |setting: &&Setting| !matches!(setting.kind, SettingKind::Derived | SettingKind::Budget);
    let is_same = |name| value(one, name) == value(other, name);
    one.iter().filter(is_chosen).eq(other.iter().filter(is_chosen))
        && is_same("hash of the rule")
        && (is_same("budget") || is_same("rounds") && value(one, "rounds") != UNSET)
}
