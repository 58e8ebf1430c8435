//! Makes a comparison report from run directories, for `compare` and `report` alike.

mod datasets;
mod estimate;
mod learning;
mod result;
pub mod settings;
mod sites;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use windlass_common::plan::{Partition, Plan};
use windlass_common::records::Summary;
use windlass_process::{Failure, Outcome, shell};
use windlass_report::format::{join_list, percent, with_commas};
use windlass_report::{
    Baseline, Comparison, EvaluationSet, LearningRateChoice, LearningRateSearch, ModeResult,
    Outcome as RunStatus, RunResult, Setting, SettingKind, Sweep, caveats,
};

use crate::evaluation::dataset::is_built_in;
use crate::evaluation::family::RunData;
use crate::evaluation::warnings::{majority_fraction, unreported_metric};
use crate::record::RunRecord;
use crate::run_dir::{INITIAL_FILE, is_script_plan, script_name};
use datasets::Datasets;

pub use estimate::describe_estimate;

/// The settings that describe emulated conditions.
const EMULATED: [&str; 8] = [
    "step-time",
    "slow-workers",
    "slow-factor",
    "slow-pattern",
    "client-dropout",
    "link-rate",
    "server-link-rate",
    "link-latency",
];
/// The name of the row of the single worker. No other row can have it, because of its spaces.
pub const SINGLE_WORKER: &str = "one worker alone";
/// The settings that the single worker need not share with the modes.
const OF_SEVERAL_WORKERS: [&str; 18] = [
    "client-dropout",
    "replicas",
    "server-nodes",
    "simulate",
    "workers",
    "servers",
    "shards-per-server",
    "shared memory",
    "examples per epoch",
    "partition",
    "slow-workers",
    "slow-factor",
    "slow-pattern",
    "link-rate",
    "server-link-rate",
    "link-latency",
    "push-codec",
    "pull-codec",
];
/// Above this fraction of stolen CPU time, timings are unreliable.
const STOLEN_MAX: f64 = 0.05;

/// The runs of a report, and what their directories cannot tell.
#[derive(Debug, Default)]
pub struct ReportInput {
    /// The version of Windlass that makes the report.
    pub version: &'static str,
    /// At least one of their runs is recorded, and all have the same ranking metric.
    pub rows: Vec<Row>,
    /// Whether it is an error if no run has reported that metric.
    pub requires_metric: bool,
    pub target: Option<f64>,
    pub sweep: Option<Sweep>,
    /// The search for learning rates, if there was one.
    pub search: Option<LearningRateChoice>,
    pub baselines: Vec<Baseline>,
    pub warnings: Vec<String>,
    /// The files through which any run, including a trial, may have started from another.
    pub shared_files: Option<String>,
    /// A local copy of the data.
    pub data: Option<PathBuf>,
}

/// Runs that differ only in their seed.
#[derive(Debug, Default)]
pub struct Row {
    pub name: String,
    /// Whether the name is from `NAME=MODE`.
    pub is_named: bool,
    pub sweep_value: Option<String>,
    /// Whether the learning rate was chosen for this mode, by hand or by `tuning`.
    pub has_own_lr: bool,
    pub tuning: Option<LearningRateSearch>,
    /// Whether this is the single worker that the modes are measured against.
    pub is_baseline: bool,
    pub runs: Vec<Run>,
}

#[derive(Debug)]
pub enum Run {
    Recorded(Box<RunRecord>),
    NotStarted { seed: u64, status: RunStatus },
}

impl Run {
    pub fn record(&self) -> Option<&RunRecord> {
        if let Self::Recorded(record) = self { Some(record) } else { None }
    }

    pub fn record_mut(&mut self) -> Option<&mut RunRecord> {
        if let Self::Recorded(record) = self { Some(record) } else { None }
    }
}

impl Row {
    /// Saves what a later report needs to know about this row in the directory of one of its runs.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn annotate(&self, run: &RunRecord) -> Outcome<()> {
        if (self.is_named || self.name == SINGLE_WORKER) && run.row_name().as_ref() != Some(&self.name) {
            run.save_row_name(&self.name)?;
        }
        self.tuning.iter().try_for_each(|tuning| run.save_tuning(tuning))
    }

    /// Gives the rows of studies the names that their runs have in the table of sites.
    pub fn name_after_study_runs(rows: &mut [Self]) {
        let is_of_study = |record: &&RunRecord| record.plan.study.is_some();
        let name = sites::naming(rows.iter().flat_map(Self::records).filter(is_of_study));
        for row in rows {
            let names = Vec::from_iter(row.records().filter(is_of_study).map(name));
            if !names.is_empty() {
                row.name = names.join(", ");
            }
        }
    }

    pub fn records(&self) -> impl Iterator<Item = &RunRecord> {
        self.runs.iter().filter_map(Run::record)
    }
}

impl RunRecord {
    /// The run's settings, as the report lists them.
    pub fn settings(&self) -> Vec<Setting> {
        let mut summary = self.summary.clone().unwrap_or_default();
        if self.plan.study.is_some() && self.summary.is_some() {
            let digest = windlass_checkpoint::file_digest(&self.directory.join(INITIAL_FILE)).ok();
            summary.launcher.init_from = digest.map(|digest| format!("{INITIAL_FILE} (#{digest:.8})"));
        }
        let mut settings =
            settings::of_run(&self.plan, &summary, self.history().script.initial_model.as_ref());
        settings.retain(|setting| setting.name != "evaluate-every" || !self.has_own_metrics());
        settings
    }
}

/// Evaluates what is left to evaluate, and assembles the report.
///
/// # Errors
/// If `input.data` is not the data of any run, a required metric is missing, or only some runs are simulated.
pub fn assemble(mut input: ReportInput) -> Outcome<Comparison> {
    estimate::check_same_clock(input.rows.iter().flat_map(Row::records))?;
    let mut datasets = Datasets::new(input.data.take());
    let mut comparison = describe(&input, &mut datasets);
    RunRecord::agree_on_percent(records_mut(&mut input.rows).collect());
    let mut with_sites =
        Vec::from_iter(records_mut(&mut input.rows).filter(|record| record.plan.study.is_some()));
    input.warnings.extend(sites::use_common_sites(&mut with_sites));
    input.warnings.extend(with_sites.iter().filter_map(|record| sites::rejection_warning(record)));
    comparison.sites = sites::results(&with_sites);
    for row in &mut input.rows {
        let runs = row.runs.iter_mut().map(|run| run_result(run, input.target, &mut datasets));
        let runs = runs.map(|run| if row.is_baseline { run.without_traffic() } else { run }).collect();
        let is_skewed = row.records().next().is_some_and(|record| is_skewed(&record.plan, &mut datasets));
        comparison.modes.push(ModeResult { runs, is_skewed, ..mode_result(row) });
    }
    datasets.finish()?;
    if input.rows.iter().any(|row| row.is_named) {
        list_modes(&mut comparison.modes, &input.rows);
    }
    let evaluations = input.rows.iter().flat_map(Row::records).flat_map(RunRecord::metrics);
    let of_sites = comparison.sites.iter().map(|site| &site.metrics);
    let problem = unreported_metric(&comparison.metric, evaluations.chain(of_sites));
    if let Some(problem) = problem.filter(|_| input.requires_metric) {
        return Err(Failure::usage(format!("the runs cannot be compared by `--metric`: {problem}"))
            .with_hint("choose a metric that they have recorded"));
    }
    if comparison.target.is_none() {
        comparison.metric = comparison.shown_metric();
        if comparison.sites.is_empty() {
            comparison.choose_target();
        }
    }
    let modes = &comparison.modes;
    comparison.seeds =
        Vec::from_iter(BTreeSet::from_iter(modes.iter().flat_map(|mode| &mode.runs).map(|run| run.seed)));
    comparison.rate_choice = input.search.clone().unwrap_or_else(|| untuned_choice(modes));
    comparison.machine = shared(modes, "machine").unwrap_or_default().to_owned();
    comparison.budget_examples = comparison.budget_examples.filter(|_| shared(modes, "budget").is_some());
    let sources = input.rows.iter().flat_map(Row::records).filter_map(|record| record.source.as_ref());
    comparison.metric_sources =
        Vec::from_iter(BTreeSet::from_iter(sources.map(|source| source.description.clone())));
    let compared = without_baseline_differences(&comparison, &input.rows);
    comparison.title = title(&compared);
    comparison.heterogeneity = emulation(&compared.modes);
    if input.rows.iter().flat_map(Row::records).all(|record| record.plan.study.is_some()) {
        sites::describe_study(&mut comparison);
    }
    comparison.warnings = timing_warnings(&input);
    comparison.warnings.extend(same_data_warning(&input));
    comparison.warnings.extend(caveats(&compared));
    comparison.warnings.extend(input.warnings);
    Ok(Comparison { baselines: input.baselines, ..comparison })
}

fn records_mut(rows: &mut [Row]) -> impl Iterator<Item = &mut RunRecord> {
    rows.iter_mut().flat_map(|row| &mut row.runs).filter_map(Run::record_mut)
}

/// Adds the mode to the settings of each row, because a name does not show it.
fn list_modes(results: &mut [ModeResult], rows: &[Row]) {
    for (result, row) in results.iter_mut().zip(rows).filter(|(result, _)| result.setting("mode").is_none()) {
        if let Some(record) = row.records().find(|record| record.summary.is_some()) {
            let value = record.mode().to_string();
            result.settings.insert(0, Setting { name: "mode".into(), value, kind: SettingKind::Derived });
        }
    }
}

/// The comparison as if its baseline had the workers, the partition and the network of the first mode.
fn without_baseline_differences(comparison: &Comparison, rows: &[Row]) -> Comparison {
    let mut compared = comparison.clone();
    let others = || comparison.modes.iter().filter(|mode| !mode.is_baseline && !mode.settings.is_empty());
    let is_expected = |setting: &Setting| OF_SEVERAL_WORKERS.contains(&setting.name.as_str());
    for (mode, row) in compared.modes.iter_mut().zip(rows) {
        let first = others().find(|other| other.sweep_value == mode.sweep_value).or(others().next());
        if let Some(first) = first.filter(|_| row.is_baseline && !mode.settings.is_empty()) {
            mode.settings.retain(|setting| !is_expected(setting));
            mode.settings.extend(first.settings.iter().filter(|setting| is_expected(setting)).cloned());
        }
    }
    compared
}

/// The model, the data and the cluster, as the first run has them.
fn describe(input: &ReportInput, datasets: &mut Datasets) -> Comparison {
    let records = || input.rows.iter().flat_map(Row::records);
    let first =
        records().find(|record| record.summary.is_some()).or(records().next()).expect("a run is recorded");
    let (plan, is_custom) = (&first.plan, !is_built_in(&first.plan.model.name));
    let command = first.summary.iter().flat_map(|summary| &summary.launcher.command).map(OsString::from);
    let command = Vec::from_iter(command);
    let validated =
        records().filter(|record| record.plan.data.validation > 0 || record.plan.study.is_some()).count();
    let evaluated_on = match validated {
        0 => records()
            .find_map(|record| record.source.as_ref())
            .map_or(EvaluationSet::Test, |source| source.set),
        _ if validated == records().count() => EvaluationSet::Validation,
        _ => EvaluationSet::Mixed,
    };
    let scorer = datasets.of(plan).ok();
    let test_examples =
        scorer.map(|scorer| scorer.test().len() as u64).or(plan.hashed().map(|hashed| hashed.test_rows));
    let has_one_partition = records().all(|record| record.plan.clients.partition == plan.clients.partition);
    let table =
        scorer.and_then(|scorer| scorer.split()).map(|split| &split.table).filter(|_| has_one_partition);
    let budget_examples = settings::budget(plan);
    let has_partition = !is_custom || is_script_plan(plan) && plan.clients.partition != Partition::Iid;
    Comparison {
        command: shell::own_command_line(),
        shared_files: input.shared_files.clone().or_else(|| records().find_map(RunRecord::inherited_files)),
        version: input.version.to_owned(),
        model: if is_custom && !command.is_empty() { script_name(&command) } else { plan.model.name.clone() },
        data: if is_custom { String::new() } else { data_name(plan) },
        train_examples: plan.data.train_examples,
        test_examples: test_examples.filter(|_| validated == 0).unwrap_or(0),
        evaluated_on,
        partition: if has_partition { plan.clients.partition.to_string() } else { String::new() },
        clients: plan.clients.count.into(),
        workers: plan.cluster.workers.into(),
        servers: plan.described_servers().into(),
        estimate: describe_estimate(records().map(|record| &record.plan)),
        metric: plan.ranking_metric(),
        target: input.target,
        budget_passes: budget_examples
            .map_or(f64::NAN, |examples| examples as f64 / plan.data.train_examples as f64),
        budget_examples,
        sweep: input.sweep.clone(),
        class_counts: table
            .iter()
            .flat_map(|table| table.rows())
            .map(|row| row.iter().copied().map(u64::from).collect())
            .collect(),
        unused_examples: table.map_or(0, |table| table.unused() as u64),
        ..Comparison::default()
    }
}

/// Whether the labels of the average client differ much from those of all clients. The labels of a script are unknown,
/// so its partition decides.
fn is_skewed(plan: &Plan, datasets: &mut Datasets) -> bool {
    /// The total variation distance from which a distribution of labels counts as different.
    const DISTANCE_MIN: f64 = 0.2;
    let partition = &plan.clients.partition;
    if plan.clients.count == 1
        || matches!(partition, Partition::Iid | Partition::Lognormal { .. } | Partition::Own)
    {
        return false;
    }
    let Some(split) = datasets.of(plan).ok().and_then(|scorer| scorer.split()) else { return true };
    let sizes = split.table.sizes();
    let total = sizes.iter().sum::<u64>() as f64;
    let misplaced = |class: usize| {
        let counts = || split.table.rows().map(move |row| f64::from(row[class]));
        let fraction = counts().sum::<f64>() / total;
        counts().zip(&sizes).map(|(count, &size)| (count - fraction * size as f64).abs()).sum::<f64>()
    };
    (0..split.table.classes()).map(misplaced).sum::<f64>() / (2.0 * total) >= DISTANCE_MIN
}

fn run_result(run: &mut Run, target: Option<f64>, datasets: &mut Datasets) -> RunResult {
    match run {
        Run::Recorded(record) => {
            let scorer = datasets.of(&record.plan);
            record.evaluate_final_model(scorer);
            record.result(target, scorer.ok().map(|scorer| majority_fraction(&scorer.label_counts())))
        }
        Run::NotStarted { seed, status } => RunResult {
            seed: *seed,
            outcome: status.clone(),
            best_accuracy: f64::NAN,
            examples_per_s: f64::NAN,
            staleness_mean: f64::NAN,
            staleness_p95: f64::NAN,
            ..RunResult::default()
        },
    }
}

/// A row without its runs. Its settings are those of its first run that has a summary.
fn mode_result(row: &Row) -> ModeResult {
    let plan = row.records().next().map(|record| &record.plan);
    let ended = row.records().find_map(|record| Some((record, record.summary.as_ref()?)));
    let sizes = ended.and_then(|(record, summary)| settings::batch_sizes(&record.plan, summary));
    let script_lr = ended.and_then(|(_, summary)| summary.launcher.script_lr);
    let lr = |plan: &Plan| plan.mode.local().map_or(plan.schedule.rate, |local| local.rate);
    ModeResult {
        name: row.name.clone(),
        is_baseline: row.is_baseline,
        clients: plan
            .filter(|plan| plan.mode.local().is_some() && plan.study.is_none())
            .map(|plan| plan.clients.count.into()),
        rate: script_lr.or(plan.filter(|plan| !is_script_plan(plan)).map(lr)).unwrap_or(f64::NAN),
        rate_factor: ended.and_then(|(_, summary)| summary.launcher.lr_factor),
        rate_was_chosen: row.has_own_lr,
        tuning: row.tuning.clone(),
        sweep_value: row.sweep_value.clone(),
        batch_size: sizes.map(|(batch, _)| batch),
        effective_batch_size: sizes.map(|(_, effective)| effective),
        workers: plan.map_or(0, |plan| plan.cluster.workers.into()),
        servers: plan.map_or(0, |plan| plan.described_servers().into()),
        cores: ended
            .filter(|(record, _)| !record.plan.is_simulated())
            .and_then(|(_, summary)| summary.launcher.machine.as_ref())
            .map(|machine| machine.cores.into()),
        settings: ended.map(|(record, _)| record.settings()).unwrap_or_default(),
        ..ModeResult::default()
    }
}

/// The value of a setting, if all rows that have settings agree on it.
fn shared<'a>(modes: &'a [ModeResult], name: &str) -> Option<&'a str> {
    let mut values = modes.iter().filter(|mode| !mode.settings.is_empty()).map(|mode| mode.setting(name));
    let first = values.next()??;
    values.all(|value| value == Some(first)).then_some(first)
}

fn untuned_choice(modes: &[ModeResult]) -> LearningRateChoice {
    let mut rates = modes.iter().filter(|mode| !mode.rate.is_nan()).map(|mode| mode.rate);
    match rates.next() {
        None => LearningRateChoice::Script,
        Some(rate) if rates.all(|other| other == rate) => LearningRateChoice::Common { rate },
        Some(_) => LearningRateChoice::PerMode,
    }
}

fn emulation(modes: &[ModeResult]) -> String {
    let describe = |name: &&str| match shared(modes, name) {
        Some(value) => Some(format!("{name} {value}")),
        None => modes
            .iter()
            .any(|mode| mode.setting(name).is_some())
            .then(|| format!("{name} (differs between rows)")),
    };
    Vec::from_iter(EMULATED.iter().filter_map(describe)).join(", ")
}

/// Names as much of the model, the data and the partition as the rows share.
fn title(comparison: &Comparison) -> String {
    let Comparison { model, data, partition, modes, .. } = comparison;
    let is_shared = |name| modes.iter().all(|mode| mode.settings.is_empty()) || shared(modes, name).is_some();
    let models = BTreeSet::from_iter(modes.iter().filter_map(|mode| mode.setting("model")));
    let mut title = if models.len() < 2 { model.clone() } else { "Several models".to_owned() };
    if !data.is_empty() && is_shared("data") {
        title.push_str(&format!(" on {data}"));
    }
    if !partition.is_empty() && is_shared("partition") {
        title.push_str(&format!(", {partition}"));
    }
    comparison.sweep.iter().fold(title, |title, sweep| format!("{title}, by {}", sweep.flag))
}

fn data_name(plan: &Plan) -> String {
    let name = Path::new(&plan.data.path).file_stem().and_then(|name| name.to_str()).unwrap_or("the data");
    if name == "mnist" { "MNIST".into() } else { name.into() }
}

/// A warning if steps took so much longer than `--step-time` that the run's timings are misleading.
pub fn overrun_warning(summary: &Summary) -> Option<String> {
    let overruns = summary.step_time_distortion()?;
    let count = match overruns.overruns {
        0 => String::new(),
        count => format!(" ({} of {} overran it)", with_commas(count), with_commas(overruns.steps)),
    };
    Some(format!(
        "steps took {:.0}% longer than --step-time specifies{count}, so the timings reflect this machine; \
         raise --step-time or use fewer workers",
        overruns.extra_fraction() * 100.0
    ))
}

/// What has distorted the times: overruns, other virtual machines, and restarted workers.
fn timing_warnings(input: &ReportInput) -> Vec<String> {
    let stolen = |summary: &Summary| {
        let fraction = summary.launcher.stolen_cpu_share.filter(|&fraction| fraction > STOLEN_MAX)?;
        Some(format!("other virtual machines took {} of the CPU time", percent(fraction)))
    };
    let restarted = |summary: &Summary| {
        summary
            .launcher
            .restarts
            .iter()
            .any(|&count| count > 0)
            .then(|| "a worker died and was restarted".to_owned())
    };
    let name = |row: &Row| match input.sweep.as_ref().zip(row.sweep_value.as_ref()) {
        Some((sweep, value)) => format!("{} at {}={value}", row.name, sweep.flag),
        None => row.name.clone(),
    };
    let warn = |problem: fn(&Summary) -> Option<String>| {
        let first_in = |row: &Row| {
            row.records().find_map(|run| Some((name(row), run.plan.seed, problem(run.summary.as_ref()?)?)))
        };
        let found = Vec::from_iter(input.rows.iter().filter_map(first_in));
        let ((name, seed, text), others) = found.split_first()?;
        let others = match Vec::from_iter(others.iter().map(|(name, ..)| name)) {
            names if names.is_empty() => String::new(),
            names => format!(" This also happened in {}.", join_list(&names)),
        };
        Some(format!("{name}, seed {seed}: {text}.{others} [distorted-timing]"))
    };
    [overrun_warning, stolen, restarted].into_iter().filter_map(warn).collect()
}

fn same_data_warning(input: &ReportInput) -> Option<String> {
    let row = input.rows.iter().find(|row| row.records().any(RunRecord::has_identical_batches))?;
    Some(format!(
        "In {}, all workers appear to train on the same data, so no mode can gain from them. Read the data \
         with a DataLoader, or partition it with `windlass.shard()`. [identical-batches]",
        row.name
    ))
}
