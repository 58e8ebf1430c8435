//! Turns the flags of `windlass compare` into experiments.

use std::fmt;
use std::path::PathBuf;

use crate::args::{CompareFlags, Given, LearningRate, ModeName, ModeSpec};
use crate::config::{RunConfig, Workload, check_comparison, script_name};
use crate::error::{Failure, Outcome};
use crate::launcher::experiment::Experiment;
use crate::run_dir::RUNS;

/// The default learning rate of all modes.
const LR: f64 = 0.1;
/// The default number of clients, if any mode is federated.
const CLIENTS: u32 = 100;
const EVALUATIONS_PER_EPOCH: u64 = 10;

/// The checked settings of a comparison.
pub(super) struct Setup {
    /// The flags, with the defaults that depend on the workload and the modes filled in.
    pub(super) flags: CompareFlags,
    given: Given,
    pub(super) workload: Workload,
    pub(super) out: PathBuf,
    /// The learning rate at which every mode runs.
    pub(super) common_lr: f64,
}

/// A row of the report: a mode at a learning rate, run once with each seed.
#[derive(Clone, Copy)]
pub(super) struct Row {
    pub(super) mode: ModeSpec,
    pub(super) lr: f64,
    pub(super) kind: RowKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowKind {
    CommonLr,
    /// The learning rate is from `--lr auto` or `--mode-lrs`.
    TunedLr,
    /// The baseline of a script.
    SingleWorker,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind == RowKind::SingleWorker { f.write_str("one worker alone") } else { self.mode.fmt(f) }
    }
}

impl Setup {
    /// Checks the flags for every mode, so that no mistake shows only after the first runs.
    pub(super) fn new(mut flags: CompareFlags, given: Given) -> Outcome<Self> {
        let is_script = !flags.training.command.is_empty();
        if is_script && !given.has("modes") {
            // Few scripts are written for federated clients.
            flags.modes.retain(|mode| !mode.name.is_federated());
        }
        let workload = check_comparison(&flags.training, &given, &flags.modes)?;
        if let Some((mode, _)) = flags.mode_lrs.iter().find(|(mode, _)| !flags.modes.contains(mode)) {
            return Err(Failure::usage(format!("`--mode-lrs` names {mode}, which is not in `--modes`")));
        }
        flags.grid.sort_by(f64::total_cmp);
        flags.grid.dedup();
        let training = &mut flags.training;
        if !is_script && flags.modes.iter().any(|mode| mode.name.is_federated()) {
            // Federated modes sample from the clients. The other modes train on the union of the same partitions.
            training.federated.clients.get_or_insert(CLIENTS.max(training.cluster.workers));
        }
        let name = match workload.script() {
            Some(command) => format!("compare-{}", script_name(command)),
            None => format!("compare-{}-{}", training.data.model, training.federated.partition),
        };
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        let common_lr = if let Some(LearningRate::Value(lr)) = training.optimization.lr { lr } else { LR };
        let out = flags.out.clone().unwrap_or_else(|| PathBuf::from(RUNS).join(name));
        let setup = Self { flags, given, workload, out, common_lr };
        for row in setup.common_rows() {
            setup.experiment(row, setup.seeds()[0]).config.draft("any")?;
        }
        Ok(setup)
    }

    pub(super) fn seeds(&self) -> Vec<u64> {
        (0..self.flags.seeds)
            .map(|n| self.flags.training.optimization.seed.saturating_add(n.into()))
            .collect()
    }

    /// Each mode at the common learning rate.
    pub(super) fn common_rows(&self) -> Vec<Row> {
        self.flags
            .modes
            .iter()
            .map(|&mode| Row { mode, lr: self.common_lr, kind: RowKind::CommonLr })
            .collect()
    }

    /// The baseline of a script, if there is to be one.
    pub(super) fn single_worker_row(&self) -> Option<Row> {
        let is_wanted = self.workload.script().is_some()
            && !self.flags.no_baselines
            && self.flags.training.cluster.workers > 1;
        let mode = ModeSpec { name: ModeName::Sync, parameter: None };
        is_wanted.then_some(Row { mode, lr: self.common_lr, kind: RowKind::SingleWorker })
    }

    /// The run of a row with one seed.
    pub(super) fn experiment(&self, row: Row, seed: u64) -> Experiment {
        let mut config =
            RunConfig::for_comparison(&self.workload, &self.flags.training, &self.given, row.mode, row.lr);
        (config.settings.optimization.seed, config.evaluations_per_epoch) = (seed, EVALUATIONS_PER_EPOCH);
        let name = if row.kind == RowKind::SingleWorker {
            (config.settings.cluster.workers, config.settings.emulation.slow_workers) = (1, 0);
            format!("alone-{seed}")
        } else {
            format!("{}-{}-{seed}", row.mode.to_string().replace(':', "-"), row.lr)
        };
        Experiment {
            directory: self.out.join("runs").join(name),
            config,
            stop_at: None,
            time_limit: self.flags.time_limit,
        }
    }
}
