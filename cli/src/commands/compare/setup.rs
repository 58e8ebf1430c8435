//! Turns the flags of `windlass compare` into experiments.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use windlass_common::exit::Exit;
use windlass_common::metric::Metric;
use windlass_common::plan::StepTime;
use windlass_hosts::Cluster;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_report::Outcome as RunStatus;
use windlass_report::Sweep;
use windlass_runs::record::MetricChoice;
use windlass_runs::reporting::SINGLE_WORKER;
use windlass_runs::run_dir::script_files::Collection;
use windlass_runs::run_dir::{self, PLAN_FILE, RUNS, TRIALS, script_name};

use super::conditions::Conditions;
use super::experiment::Experiment;
use crate::args::{CompareFlags, Flag, Given, ModeSpec};
use crate::commands::step_time::Measurement;
use crate::config::built_in_name;
use crate::launcher::check_target_range;
use crate::launcher::signals::Interrupts;
use crate::ui::report::REPORT_FILE;

/// The value of the single worker in a sweep over workers.
const ONE: &str = "1";
const LOCK_FILE: &str = ".lock";
/// The directory of the run that measures the step time.
const MEASUREMENT: &str = "step-time/run";

/// The checked settings of a comparison.
pub(super) struct Setup {
    pub(super) flags: CompareFlags,
    pub(super) out: PathBuf,
    /// The ranking metric of all runs.
    pub(super) metric: Metric,
    /// One for each value of `--vary`, or else a single one.
    pub(super) groups: Vec<Group>,
    /// The modes of each group, followed by its single worker. A sweep over workers has only one of those, at the end.
    pub(super) candidates: Vec<Candidate>,
    cluster: Option<Arc<Cluster>>,
}

/// The modes that run under the same conditions.
pub(super) struct Group {
    pub(super) sweep_value: Option<String>,
    pub(super) conditions: Conditions,
    /// The size of a built-in model's training set, and the number of its clients.
    pub(super) examples: u64,
    pub(super) clients: u32,
}

impl Group {
    /// The budget of a built-in model in epochs, and 1 for a script.
    pub(super) fn epochs(&self) -> f64 {
        self.conditions.budget.map_or(1.0, |budget| budget.examples as f64 / self.examples as f64)
    }

    fn single_worker(&self) -> Conditions {
        match self.conditions.workload.script() {
            Some(_) => self.conditions.single_worker(),
            None => self.conditions.pooled(self.clients),
        }
    }
}

/// A mode or the single worker in one group, which still needs a learning rate and a seed.
pub(super) struct Candidate {
    pub(super) name: String,
    /// The index of its group.
    pub(super) group: usize,
    pub(super) conditions: Conditions,
    pub(super) mode: ModeSpec,
    pub(super) is_tuned: bool,
    pub(super) is_baseline: bool,
    pub(super) sweep_value: Option<String>,
    /// The flag of `--vary` and its value, unless the same runs serve for all values.
    varied: Option<(Flag, String)>,
}

impl Candidate {
    /// The candidate in messages.
    pub(super) fn label(&self, lr: Option<f64>) -> String {
        let times = if self.conditions.has_own_lr() { " factor" } else { "" };
        let lr = lr.map(|lr| format!(" at lr{times} {lr}")).unwrap_or_default();
        let varied =
            self.varied.as_ref().map(|(flag, value)| format!(", {flag}={value}")).unwrap_or_default();
        format!("{}{lr}{varied}", self.name)
    }

    /// The directory of one run, within that of the comparison.
    fn directory(&self, lr: Option<f64>, seed: u64) -> PathBuf {
        let name = if self.is_baseline { "alone" } else { &self.name };
        let lr = lr
            .filter(|_| !self.is_baseline || self.is_tuned || self.conditions.workload.script().is_none())
            .map(|lr| format!("-{lr}"))
            .unwrap_or_default();
        let varied = self.varied.as_ref().map(|(flag, value)| format!("-{flag}-{value}")).unwrap_or_default();
        PathBuf::from(RUNS).join(file_name(&format!("{name}{lr}-{seed}{varied}")))
    }
}

impl Setup {
    /// Checks the flags and the data for every run, so that no mistake shows only after the first ones. This loads
    /// the data of a built-in model.
    pub(super) fn new(flags: CompareFlags, given: &Given) -> Outcome<Self> {
        if flags.vary.as_ref().is_some_and(|vary| vary.flag == Flag::Metric) {
            return Err(Failure::usage("`--vary` cannot sweep `--metric`")
                .with_hint("rank finished runs by another metric with `windlass report --metric`"));
        }
        let varied = match &flags.vary {
            Some(vary) => {
                let values =
                    vary.values.iter().filter(|(text, _)| text != ONE || !sweeps_from_one_worker(&flags));
                Vec::from_iter(values.map(|(text, value)| Some((text.clone(), (vary.flag, value)))))
            }
            None => vec![None],
        };
        if varied.is_empty() {
            return Err(Failure::usage("`--vary workers=1` leaves nothing to compare")
                .with_hint("add more values, as in workers=1,2,4"));
        }
        let mut groups = Vec::new();
        for (sweep_value, varied) in varied.into_iter().map(Option::unzip) {
            let conditions = Conditions::new(&flags, given, varied)?;
            groups.push(Group { sweep_value, conditions, examples: 0, clients: 0 });
        }
        check_tuning(&flags, given, &groups)?;
        check_script_flags(&flags, given)?;
        let training = &flags.training;
        let mut name = match groups[0].conditions.workload.script() {
            Some(command) => format!("compare-{}", script_name(command)),
            None => format!("compare-{}-{}", built_in_name(training), training.federated.partition),
        };
        name.extend(flags.vary.iter().map(|vary| format!("-by-{}", vary.flag)));
        let out = flags.out.clone().unwrap_or_else(|| PathBuf::from(RUNS).join(file_name(&name)));
        let legacy_tables = is_unfinished_with_legacy_tables(&out, training.data.path.as_deref());
        let mut metric = flags.training.optimization.metric.clone();
        for group in groups.iter_mut().filter(|group| group.conditions.workload.script().is_none()) {
            group.conditions.legacy_tables = legacy_tables;
            let planned = group.conditions.resolve_budget()?;
            let scorer = planned.data.as_ref().and_then(|data| data.in_memory());
            group.examples =
                scorer.map_or(planned.plan.data.train_examples, |scorer| scorer.train().len() as u64);
            group.clients = planned.plan.clients.count;
            let own = planned.plan.ranking_metric();
            if let Some(other) = metric.replace(own.clone()).filter(|other| *other != own) {
                let message = format!("the values of `--vary` have different metrics: {other} and {own}");
                return Err(Failure::usage(message).with_hint("choose one with `--metric`"));
            }
        }
        let metric = metric.unwrap_or_default();
        check_target_range(flags.target, &metric)?;
        let candidates = candidates(&flags, &groups);
        Ok(Self { flags, out, candidates, metric, groups, cluster: None })
    }

    /// Moves all runs to these hosts, after checking that each fits.
    pub(super) fn place_on(&mut self, cluster: &Arc<Cluster>) -> Outcome<()> {
        for Group { conditions, .. } in &self.groups {
            for &mode in conditions.modes() {
                let mut config = conditions.untuned_config(mode)?;
                config.nodes = cluster.nodes();
                cluster.check(config.settings.cluster.workers, config.servers_max())?;
            }
        }
        if self.flags.out.is_none() {
            self.out.as_mut_os_string().push(file_name(&format!("-on-{}", cluster.own_name())));
        }
        self.cluster = Some(Arc::clone(cluster));
        Ok(())
    }

    /// Measures the step time of a simulated comparison, unless every row has one. The measurement is reused like any other
    /// run, so that the runs that depend on it are too.
    ///
    /// # Errors
    /// If the measurement fails, or on an interruption.
    pub(super) async fn measure_step_time(
        &self,
        interrupts: &mut Interrupts,
    ) -> Outcome<Option<Measurement>> {
        for candidate in &self.candidates {
            let lr = candidate.conditions.untuned_lr(candidate.mode)?;
            let mut experiment = self.experiment(candidate, lr, self.seeds()[0])?;
            if !experiment.config.lacks_step_time() {
                continue;
            }
            (experiment.config, experiment.directory) =
                (experiment.config.for_measurement(), self.out.join(MEASUREMENT));
            let ended = experiment.run(interrupts).await?;
            let failure = if let RunStatus::Failed { reason } | RunStatus::Diverged { reason } = ended.status
            {
                Some(reason)
            } else {
                None
            };
            let measurement = Measurement::read(&ended.directory, failure)?;
            measurement.show();
            return Ok(Some(measurement));
        }
        Ok(None)
    }

    /// Gives every row without a step time this one.
    pub(super) fn set_step_time(&mut self, step_time: StepTime) {
        let of_groups = self.groups.iter_mut().map(|group| &mut group.conditions);
        let all = of_groups.chain(self.candidates.iter_mut().map(|candidate| &mut candidate.conditions));
        all.for_each(|conditions| conditions.set_default_step_time(step_time));
    }

    pub(super) fn seeds(&self) -> Vec<u64> {
        (0..self.flags.seeds)
            .map(|n| self.flags.training.optimization.seed.saturating_add(n.into()))
            .collect()
    }

    pub(super) fn sweep(&self) -> Option<Sweep> {
        let vary = self.flags.vary.as_ref()?;
        let mut values = Vec::from_iter(vary.values.iter().map(|(text, _)| text.clone()));
        let unlisted =
            self.candidates.iter().filter_map(|it| it.sweep_value.clone()).find(|it| !values.contains(it));
        values.splice(..0, unlisted);
        Some(Sweep { flag: vary.flag.to_string(), values })
    }

    pub(super) fn is_script(&self) -> bool {
        self.groups[0].conditions.workload.script().is_some()
    }

    /// The length of a trial, in the unit of [`Group::epochs`].
    pub(super) fn trial_epochs(&self, group: &Group) -> f64 {
        self.flags.grid_epochs.unwrap_or((group.epochs() / 4.0).max(group.epochs().min(1.0)))
    }

    /// Keeps other comparisons out of the output directory, until the file is dropped.
    pub(super) fn lock(&self) -> Outcome<File> {
        run_dir::create(&self.out)?;
        let path = self.out.join(LOCK_FILE);
        let file =
            File::create(&path).or_fail(Exit::System, format!("could not write {}", path.display()))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                Err(Failure::usage(format!("another comparison is running in {}", self.out.display()))
                    .with_hint("wait for it, or choose another directory with `--out`"))
            }
            // Some network file systems have no locks.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
        }
    }

    pub(super) fn collection(&self) -> Collection {
        Collection { out: self.out.clone(), paths: self.flags.collect.clone() }
    }

    /// One run of a candidate.
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(super) fn experiment(
        &self,
        candidate: &Candidate,
        lr: Option<f64>,
        seed: u64,
    ) -> Outcome<Experiment> {
        let mut config = candidate.conditions.config(candidate.mode, lr)?;
        config.settings.optimization.seed = seed;
        config.is_alone = candidate.is_baseline && self.is_script();
        config.nodes = self.cluster.iter().flat_map(|cluster| cluster.nodes()).collect();
        Ok(Experiment {
            directory: self.out.join(candidate.directory(lr, seed)),
            adopted_as: None,
            metric: self.is_script().then(|| MetricChoice {
                metric: self.flags.training.optimization.metric.clone(),
                pattern: self.flags.metric_pattern.as_ref().map(|pattern| pattern.as_str().to_owned()),
            }),
            reuses_reported: self.flags.reuse,
            config,
            stop_at: None,
            time_limit: self.flags.time_limit,
            collection: self.collection(),
            cluster: self.cluster.clone(),
        })
    }
}

/// Whether an earlier version has begun a comparison on this table. The remaining runs need the same test rows.
fn is_unfinished_with_legacy_tables(out: &Path, data: Option<&Path>) -> bool {
    let runs =
        [RUNS, TRIALS].into_iter().flat_map(|part| std::fs::read_dir(out.join(part))).flatten().flatten();
    let mut plans = runs.flat_map(|run| run_dir::read_plan(&run.path().join(PLAN_FILE)));
    !out.join(REPORT_FILE).exists()
        && plans.any(|plan| {
            plan.has_legacy_tables() && plan.trains_on_rows() && data == Some(plan.data.path.as_ref())
        })
}

/// Whether this sweeps the workers, and a single worker can train on all the data. A script in federated modes may have
/// only clients.
fn sweeps_from_one_worker(flags: &CompareFlags) -> bool {
    flags.vary.as_ref().is_some_and(|vary| vary.flag == Flag::Workers)
        && (flags.training.command.is_empty() || flags.modes.iter().any(|mode| !mode.name.is_federated()))
}

fn candidates(flags: &CompareFlags, groups: &[Group]) -> Vec<Candidate> {
    let (mut all, swept) = (Vec::new(), flags.vary.as_ref().map(|vary| vary.flag));
    let alone = Vec::from_iter(groups.iter().map(Group::single_worker));
    let candidate = |group: usize, conditions: &Conditions, mode: ModeSpec| {
        let sweep_value = groups[group].sweep_value.clone();
        let varied = swept.filter(|&flag| flag == Flag::Rounds || conditions.inherits(mode, flag));
        let (name, conditions, varied) =
            (mode.to_string(), conditions.clone(), varied.zip(sweep_value.clone()));
        let is_tuned = conditions.is_tuned(mode);
        Candidate { name, group, conditions, mode, is_tuned, is_baseline: false, sweep_value, varied }
    };
    let single_worker = |group: usize| {
        let (conditions, mut it) =
            (&groups[group].conditions, candidate(group, &alone[group], ModeSpec::SYNC));
        it.varied.take_if(|(flag, _)| alone.iter().all(|other| other.agrees_on(&alone[group], *flag)));
        let is_tuned = conditions.modes().iter().any(|&mode| conditions.is_tuned(mode));
        Candidate { name: SINGLE_WORKER.to_owned(), is_tuned, is_baseline: true, ..it }
    };
    for (index, Group { conditions, .. }) in groups.iter().enumerate() {
        all.extend(conditions.modes().iter().map(|&mode| candidate(index, conditions, mode)));
        let has_any =
            |is_federated| conditions.modes().iter().any(|mode| mode.name.is_federated() == is_federated);
        let differs = has_any(false) && flags.training.cluster.workers > 1
            || has_any(true) && conditions.workload.script().is_none();
        if differs && !flags.no_baselines && swept != Some(Flag::Workers) {
            all.push(single_worker(index));
        }
    }
    let lists_one = flags.vary.iter().flat_map(|vary| &vary.values).any(|(text, _)| text == ONE);
    if sweeps_from_one_worker(flags) && (lists_one || !flags.no_baselines) {
        all.push(Candidate { sweep_value: Some(ONE.to_owned()), varied: None, ..single_worker(0) });
    }
    all
}

fn file_name(text: &str) -> String {
    text.chars().take(120).map(|c| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' }).collect()
}

fn check_tuning(flags: &CompareFlags, given: &Given, groups: &[Group]) -> Outcome<()> {
    let first = &groups[0].conditions;
    let typed = ["grid", "grid-epochs", "mode-lrs"].into_iter().filter(|flag| given.has(flag));
    let is_tuned = groups
        .iter()
        .any(|group| group.conditions.modes().iter().any(|&mode| group.conditions.is_tuned(mode)));
    for flag in typed {
        if first.workload.script().is_some() && flag == "grid-epochs" {
            return Err(Failure::usage("`--grid-epochs` cannot be used with a script")
                .with_hint("each trial runs the whole script"));
        }
        if first.has_own_lr() && flag == "mode-lrs" {
            return Err(Failure::usage(format!("`--{flag}` cannot be used with a script"))
                .with_hint("the script sets its own learning rate, unless its arguments have {lr}"));
        }
        if flag != "mode-lrs" && !is_tuned {
            return Err(Failure::usage(format!("`--{flag}` requires `--lr auto`")));
        }
    }
    if flags.grid_epochs.is_some_and(|epochs| !(epochs > 0.0 && epochs.is_finite())) {
        return Err(Failure::usage("`--grid-epochs` must be above 0"));
    }
    Ok(())
}

fn check_script_flags(flags: &CompareFlags, given: &Given) -> Outcome<()> {
    if flags.training.command.is_empty()
        && let Some(flag) = ["metric-pattern", "collect", "reuse"].into_iter().find(|flag| given.has(flag))
    {
        return Err(
            Failure::usage(format!("`--{flag}` requires a script")).with_hint("add its command after `--`")
        );
    }
    if flags.metric_pattern.as_ref().is_some_and(|pattern| !pattern.has_names()) && !given.has("metric") {
        return Err(Failure::usage("`--metric-pattern` requires `--metric`, which says what the number is")
            .with_hint(
                r"add `--metric loss` or `--metric accuracy`, or name the group, as in '(?<loss>\S+)'",
            ));
    }
    Ok(())
}
