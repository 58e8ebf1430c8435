//! Derives every run of a comparison from one set of flags.

mod checks;
mod modes;

use windlass_common::plan::{Cadence, Partition, Plan, StepTime};
use windlass_common::schedule::ScheduleShape;
use windlass_process::{Failure, Outcome};
use windlass_report::format::{compact_number, with_commas};
use windlass_runs::ModeName;
use windlass_runs::evaluation::family::Family;
use windlass_runs::work::{examples_in_epochs, examples_per_update};

use crate::args::{
    CompareFlags, Flag, FlagSet, Given, LearningRate, ModeSetting, ModeSpec, OrInf, TrainingFlags,
};
use crate::config::budget::{Budget, EvaluateEvery};
use crate::config::placeholders::{self, SCRIPT_LR};
use crate::config::rules::{Scope, rule_of};
use crate::config::{Planned, RunConfig, Workload, batch_size, check_command, workload};
use modes::{SHARED, check_modes, check_varied, find_row};

/// The default number of clients, if any mode is federated.
const CLIENTS: u32 = 100;
/// The factor by which whole updates may change the budget that the user asked for.
const ROUNDING_MAX: f64 = 1.25;
/// The flags that a baseline takes besides the shared ones, and those that it takes unless all modes are federated.
#[rustfmt::skip]
const BASELINE: &[Flag] = &[
    Flag::BatchSize, Flag::StepTime, Flag::ComputeThreads, Flag::JoinTimeout, Flag::RejoinTimeout, Flag::Lease, Flag::StallTimeout,
];
#[rustfmt::skip]
const BASELINE_OPTIMIZER: &[Flag] = &[
    Flag::Optimizer, Flag::WeightDecay, Flag::Schedule, Flag::Warmup, Flag::RowPenalty,
];
/// The settings that the baseline of a script does not share with the modes.
#[rustfmt::skip]
const OF_SEVERAL_WORKERS: &[Flag] = &[
    Flag::Workers, Flag::Partition, Flag::SlowWorkers, Flag::SlowFactor, Flag::SlowPattern, Flag::LinkRate,
    Flag::ServerLinkRate, Flag::LinkLatency, Flag::PushCodec, Flag::PullCodec,
];

/// The conditions that all modes of a comparison have in common. A sweep has one for each value.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    pub(crate) workload: Workload,
    modes: Vec<ModeSpec>,
    /// The training flags of all modes, with the defaults of a comparison.
    shared: FlagSet,
    own: Vec<ModeSetting>,
    /// The size of the validation set that tunes learning rates, if the user chose it.
    pub(crate) validation: Option<u64>,
    /// `None` for a script, and until [`Self::resolve_budget`] has run.
    pub(crate) budget: Option<Budget>,
    /// Whether the runs complete a comparison that reads tables by the earlier rules.
    pub(super) legacy_tables: bool,
}

impl Conditions {
    /// Checks the flags for every mode. `varied` is a flag of `--vary` with one of its values.
    ///
    /// # Errors
    /// Names the first flag that is invalid or would have no effect.
    pub(crate) fn new(
        flags: &CompareFlags,
        given: &Given,
        varied: Option<(Flag, &FlagSet)>,
    ) -> Outcome<Self> {
        check_command("compare", given)?;
        let workload = workload(&flags.training, None)?;
        let mut modes = flags.modes.clone();
        if workload.script().is_some() && !given.has("modes") {
            // Each worker is one client, so the default buffer would wait for all of them, much as fedavg does.
            modes.retain(|mode| mode.name != ModeName::Fedbuff);
        }
        if flags.training.data.model.as_deref().is_some_and(|name| !Family::of_model(name).can_federate())
            && !given.has("modes")
        {
            modes.retain(|mode| !mode.name.is_federated());
        }
        if workload.script().is_none() && modes.iter().any(|mode| mode.name == ModeName::Diloco) {
            return Err(Failure::usage("diloco requires a script")
                .with_hint("add `-- python train.py`, or compare fedavg, which also takes local steps"));
        }
        check_modes(&modes, &flags.set)?;
        for (row, _) in &flags.mode_lrs {
            find_row(&modes, row, "mode-lrs")?;
        }
        let mut shared = FlagSet::typed(&flags.training, flags.server_lr, given);
        if let Some((flag, value)) = varied {
            check_varied(flag, &shared)?;
            shared.extend(value, |_| true);
        }
        let mut this = Self {
            workload,
            modes,
            shared,
            own: flags.set.clone(),
            validation: None,
            budget: None,
            legacy_tables: false,
        };
        this.check_effects()?;
        varied.into_iter().try_for_each(|(flag, value)| this.check_all_follow(flag, value, flags))?;
        this.add_defaults()?;
        let first = this.untuned_config(this.modes[0])?;
        if let Some(model) = first.hashed_model_for_data(&first.draft("any")?) {
            this.shared.set(Flag::Model, model, |it, name| it.data.model = Some(name.into()));
            this.check_effects()?;
        }
        let draft = |&mode: &ModeSpec| this.untuned_config(mode)?.draft("any");
        let drafts = this.modes.iter().map(draft).collect::<Outcome<Vec<_>>>()?;
        // An aggregator implies one server. The other rows get the same, unless they need more for standbys.
        if drafts.iter().any(|plan| !plan.aggregator.is_none())
            && drafts.iter().all(|plan| plan.cluster.replicas == 0)
            && !this.shared.has(Flag::Servers)
        {
            this.shared.set(Flag::Servers, 1, |it, count| it.cluster.servers = Some(count));
        }
        Ok(this)
    }

    pub(crate) fn modes(&self) -> &[ModeSpec] {
        &self.modes
    }

    /// Gives the modes this step time, unless they share one.
    pub(crate) fn set_default_step_time(&mut self, step_time: StepTime) {
        if !self.shared.has(Flag::StepTime) {
            self.shared.set(Flag::StepTime, step_time, |it, time| it.emulation.step_time = Some(time));
        }
    }

    /// Whether a mode gets its value of this flag from the flags that all modes share.
    pub(crate) fn inherits(&self, mode: ModeSpec, flag: Flag) -> bool {
        let is_own = |flag| self.has_own(mode, flag);
        let is_replaced = match flag {
            Flag::Lr if self.takes_local_lr(mode) => is_own(Flag::LocalLr) || self.shared.has(Flag::LocalLr),
            Flag::LocalLr => is_own(Flag::Lr),
            _ => false,
        };
        self.applies(mode, flag, &self.shared) && !is_own(flag) && !is_replaced
    }

    /// Whether these conditions and `other` give all their modes the same value of a flag.
    pub(crate) fn agrees_on(&self, other: &Self, flag: Flag) -> bool {
        self.shared.text(flag) == other.shared.text(flag) && self.budget == other.budget
    }

    /// Whether the script takes its learning rate from `--lr`.
    pub(crate) fn has_lr_placeholder(&self) -> bool {
        placeholders::has(self.workload.script().unwrap_or_default(), placeholders::LR)
    }

    /// Whether the script sets its own learning rates, so that a search tries factors for them.
    pub(crate) fn has_own_lr(&self) -> bool {
        self.workload.script().is_some() && !self.has_lr_placeholder()
    }

    /// Whether a mode's learning rate is tuned.
    pub(crate) fn is_tuned(&self, mode: ModeSpec) -> bool {
        self.lr_flag(mode) == Some(LearningRate::Auto)
    }

    /// The learning rate of a mode's gradient steps, or its default if it is tuned; `None` if a script
    /// sets it.
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(crate) fn untuned_lr(&self, mode: ModeSpec) -> Outcome<Option<f64>> {
        if self.has_own_lr() {
            return Ok(None);
        }
        match self.lr_flag(mode) {
            Some(LearningRate::Value(lr)) => Ok(Some(lr)),
            _ if self.has_lr_placeholder() => Ok(Some(SCRIPT_LR)),
            _ => {
                let flags = self.flags_of(mode).filter(|flag| !is_lr(flag) && flag != Flag::ServerLr);
                self.config_of(mode, flags, None)?.base_lr().map(Some)
            }
        }
    }

    /// The run of one mode. `lr` is that of its gradient steps, as in [`Self::untuned_lr`], or the factor for a
    /// script's own.
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(crate) fn config(&self, mode: ModeSpec, lr: Option<f64>) -> Outcome<RunConfig> {
        let mut flags = self.flags_of(mode);
        let script_lr = lr.filter(|_| self.has_lr_placeholder());
        match lr {
            _ if self.has_own_lr() => flags = flags.filter(|flag| flag != Flag::Lr || !self.is_tuned(mode)),
            Some(_) if script_lr.is_some() => flags = flags.filter(|flag| !is_lr(flag)),
            Some(lr) if mode.name.is_federated() => {
                flags = flags.filter(|flag| flag != Flag::Lr);
                flags.set(Flag::LocalLr, lr, |it, lr| it.federated.local_lr = lr);
            }
            Some(lr) => set_lr(&mut flags, lr),
            None => {}
        }
        flags.server_lr.into_iter().for_each(|lr| set_lr(&mut flags, lr));
        let mut config = self.config_of(mode, flags.filter(|flag| flag != Flag::ServerLr), script_lr)?;
        config.lr_factor = lr.filter(|_| self.has_own_lr());
        Ok(config)
    }

    /// [`Self::config`] with the learning rate of [`Self::untuned_lr`].
    pub(crate) fn untuned_config(&self, mode: ModeSpec) -> Outcome<RunConfig> {
        self.config(mode, self.untuned_lr(mode)?)
    }

    /// The conditions of one worker that trains a built-in model on the pooled data of `clients` clients. Its
    /// steps are emulated like those of the modes.
    pub(crate) fn pooled(&self, clients: u32) -> Self {
        let is_federated = self.modes.iter().all(|mode| mode.name.is_federated());
        let optimizer = if is_federated { &[] } else { BASELINE_OPTIMIZER };
        let mut shared =
            self.shared.filter(|flag| [SHARED, BASELINE, optimizer, &[Flag::Lr]].concat().contains(&flag));
        if is_federated && self.shared.has(Flag::LocalLr) {
            set_lr(&mut shared, self.shared.values.federated.local_lr);
        }
        if !self.has_clients_by_column() {
            shared.set(Flag::Clients, clients, |it, count| it.federated.clients = Some(count));
        }
        shared.set(Flag::Workers, 1, |it, count| it.cluster.workers = count);
        shared.set(Flag::Servers, 1, |it, count| it.cluster.servers = Some(count));
        Self { shared, own: Vec::new(), ..self.clone() }
    }

    /// The conditions of one worker that runs a script on all the data. Its steps are emulated like those of the modes,
    /// but it is no straggler, and needs no network.
    pub(crate) fn single_worker(&self) -> Self {
        let mut shared = self.shared.filter(|flag| !OF_SEVERAL_WORKERS.contains(&flag));
        shared.set(Flag::Workers, 1, |it, count| it.cluster.workers = count);
        Self { shared, own: Vec::new(), ..self.clone() }
    }

    /// Loads the data of a built-in model and sets the budget. Returns the plan that it is derived from.
    ///
    /// # Errors
    /// If the data is invalid, or the updates of a mode are too large for all modes to have this budget.
    pub(crate) fn resolve_budget(&mut self) -> Outcome<Planned> {
        let fedavg = self.modes.iter().find(|mode| mode.name == ModeName::Fedavg);
        let mode = *fedavg.unwrap_or(&self.modes[0]);
        let config = self.untuned_config(mode)?;
        let planned = config.plan("any", None)?;
        let interval = match config.settings.optimization.evaluate_every {
            None => EvaluateEvery::Default,
            Some(rounds) if self.has_only_rounds() => EvaluateEvery::Rounds(rounds),
            Some(examples) => EvaluateEvery::Examples(examples),
        };
        let rounds = config.settings.federated.rounds;
        let budget = Budget::new(&planned.plan, rounds, interval);
        if self.modes.len() > 1 {
            let wanted = if rounds.is_some() { budget.examples } else { examples_in_epochs(&planned.plan) };
            self.check_rounding(&planned.plan, wanted, budget)?;
        }
        self.budget = Some(budget);
        // Whether a row can be private depends on the data's scaling and on its rounds, which a draft lacks.
        for &mode in self.modes.iter().filter(|&&mode| self.flags_of(mode).has(Flag::DpClip)) {
            self.untuned_config(mode)?.plan("any", None)?;
        }
        Ok(planned)
    }

    fn check_rounding(&self, with_data: &Plan, wanted: u64, budget: Budget) -> Outcome<()> {
        // FedAvg comes first, because the others get the budget that its rounds result in.
        let mut modes = self.modes.clone();
        modes.sort_by_key(|mode| mode.name != ModeName::Fedavg);
        for (index, mode) in modes.into_iter().enumerate() {
            let mut plan = self.untuned_config(mode)?.draft("any")?;
            plan.data.train_examples = with_data.data.train_examples;
            let update = examples_per_update(&plan);
            let (wanted, trained) = match mode.name {
                ModeName::Fedavg if index == 0 => (wanted, budget.examples),
                // Every row of FedAvg runs these rounds. If their sizes differ, the report warns.
                ModeName::Fedavg if self.shared.has(Flag::Rounds) => continue,
                ModeName::Fedavg => {
                    let rounds = (budget.examples.saturating_add(update / 2) / update).max(1);
                    (budget.examples, rounds.saturating_mul(update))
                }
                _ => (budget.examples, budget.examples.div_ceil(update).saturating_mul(update)),
            };
            if wanted.max(trained) as f64 > wanted.min(trained) as f64 * ROUNDING_MAX {
                let epochs = compact_number(update as f64 / plan.data.train_examples as f64);
                let (wanted, update) = (with_commas(wanted), with_commas(update));
                let message = format!(
                    "the modes cannot share a budget of {wanted} examples, because one update of {mode} has {update}"
                );
                return Err(
                    Failure::usage(message).with_hint(format!("train for a multiple of {epochs} epochs"))
                );
            }
        }
        Ok(())
    }

    fn config_of(&self, mode: ModeSpec, mut flags: FlagSet, script_lr: Option<f64>) -> Outcome<RunConfig> {
        flags.set(Flag::Mode, mode.name, |it, name| it.mode.name = name);
        if let Some(((flag, assign), parameter)) = parameter_flag(mode.name).zip(mode.parameter) {
            flags.set(flag, parameter, assign);
        }
        if let Some((one, other)) = flags.conflict() {
            return Err(Failure::usage(format!(
                "`--{one}` cannot be used with `--{other}`, but {mode} has both"
            )));
        }
        let mut workload = self.workload.clone();
        let script_lr = workload.fill_lr(script_lr);
        let (given, command) = (flags.given(), workload.script().unwrap_or_default().to_vec());
        let mut config =
            RunConfig::without_checkpoints(workload, TrainingFlags { command, ..flags.values }, given);
        config.script_lr = script_lr;
        config.budget = self.budget;
        (config.is_compared, config.legacy_tables) = (true, self.legacy_tables);
        Ok(config)
    }

    /// The shared flags that a mode inherits, and its own.
    fn flags_of(&self, mode: ModeSpec) -> FlagSet {
        let mut flags = self.shared.filter(|flag| self.inherits(mode, flag));
        self.own_of(mode).for_each(|own| flags.extend(&own.value, |_| true));
        flags
    }

    /// What the user typed for the learning rate of a mode's gradient steps.
    fn lr_flag(&self, mode: ModeSpec) -> Option<LearningRate> {
        let flags = self.flags_of(mode);
        let is_local = mode.name.is_federated() && flags.has(Flag::LocalLr);
        is_local
            .then_some(LearningRate::Value(flags.values.federated.local_lr))
            .or(flags.values.optimization.lr)
    }

    /// The values of `--set` for a mode.
    fn own_of(&self, mode: ModeSpec) -> impl Iterator<Item = &ModeSetting> {
        self.own.iter().filter(move |own| mode.is_called(&own.row))
    }

    pub(crate) fn has_shared(&self, flag: Flag) -> bool {
        self.shared.has(flag)
    }

    pub(crate) fn has_own(&self, mode: ModeSpec, flag: Flag) -> bool {
        self.own_of(mode).any(|own| own.flag == flag)
    }

    fn has_only_rounds(&self) -> bool {
        self.modes.iter().all(|mode| mode.name == ModeName::Fedavg)
    }

    /// Whether `--set` turns on differential privacy for other rows, but not for this one.
    fn is_nonprivate_reference(&self, mode: ModeSpec) -> bool {
        let is_of_privacy =
            |flag| matches!(flag, Flag::DpClip | Flag::DpEpsilon | Flag::DpNoise | Flag::DpDelta);
        !self.shared.has(Flag::DpClip)
            && self.modes.iter().any(|&other| self.has_own(other, Flag::DpClip))
            && !self.own_of(mode).any(|own| is_of_privacy(own.flag))
    }

    fn trains_clients(&self, mode: ModeSpec) -> bool {
        mode.name.is_federated() && self.workload.script().is_none()
    }

    fn takes_local_lr(&self, mode: ModeSpec) -> bool {
        self.trains_clients(mode) || mode.name.is_federated() && self.has_lr_placeholder()
    }

    /// The family of the built-in model, if a flag or the data has named one.
    pub(crate) fn family(&self) -> Option<Family> {
        self.shared.values.data.model.as_deref().map(Family::of_model)
    }

    fn has_clients_by_column(&self) -> bool {
        self.shared.values.federated.partition.group_column().is_some()
    }

    fn scope(&self, mode: ModeSpec) -> Scope {
        let is_diloco = mode.name == ModeName::Diloco;
        Scope {
            mode: if is_diloco { ModeName::Sync } else { mode.name },
            is_script: self.workload.script().is_some(),
            has_custom_model: self.workload.has_custom_model(),
            family: self.family(),
            has_lr_placeholder: self.has_lr_placeholder(),
            has_interval: is_diloco,
            in_flight: 1,
        }
    }

    /// Whether a flag has an effect in a mode, with the value that it has in `set`.
    fn applies(&self, mode: ModeSpec, flag: Flag, set: &FlagSet) -> bool {
        let is_script = self.workload.script().is_some();
        match flag {
            _ if mode.parameter.is_some()
                && parameter_flag(mode.name).is_some_and(|(own, _)| own == flag) =>
            {
                false
            }
            Flag::ServerLr => {
                let is_lr_taken = self.has_lr_placeholder() || is_auto(&self.shared);
                mode.name.is_federated() || mode.name == ModeName::Diloco && is_lr_taken
            }
            Flag::Lr if self.has_lr_placeholder() || is_script && is_auto(set) => true,
            Flag::LocalLr => self.takes_local_lr(mode),
            // In a federated mode, this is the clients' learning rate, which a script sets itself.
            Flag::Lr if is_script && mode.name.is_federated() => false,
            // It counts examples, and a script's rounds have no known size, so each of them is evaluated.
            Flag::EvaluateEvery if is_script && mode.name == ModeName::Fedavg => self.has_only_rounds(),
            Flag::BatchSize if matches!(set.values.optimization.batch_size, Some(OrInf(None))) => {
                self.trains_clients(mode)
            }
            // The other modes synchronize in every step, which is what local steps are compared with.
            Flag::SyncEvery if mode.name != ModeName::Diloco && !self.has_own(mode, flag) => {
                is_script
                    && mode.name.is_federated()
                    && self.modes.iter().all(|other| other.name != ModeName::Diloco)
            }
            Flag::DpEpsilon | Flag::DpNoise | Flag::DpDelta if self.is_nonprivate_reference(mode) => false,
            _ => rule_of(flag).is_some_and(|rule| rule.check(self.scope(mode), set.text(flag)).is_ok()),
        }
    }

    fn add_defaults(&mut self) -> Outcome<()> {
        let flags = self.shared.values.clone();
        let has_only_clients = self.modes.iter().all(|mode| mode.name.is_federated());
        if flags.federated.partition == Partition::Own
            && !(has_only_clients && self.workload.script().is_some())
        {
            return Err(Failure::usage(
                "`compare` supports `--partition own` only for a script in federated modes",
            )
            .with_hint(
                "every mode must train on the same data, so choose another partition, or other `--modes`",
            ));
        }
        if self.workload.script().is_some() {
            return Ok(());
        }
        let mut defaults = FlagSet::default();
        if self.modes.iter().any(|mode| mode.name.is_federated()) && !self.has_clients_by_column() {
            // Federated modes sample from the clients. The other modes train on the union of the same partitions.
            defaults.set(Flag::Clients, CLIENTS.max(flags.cluster.workers), |it, n| {
                it.federated.clients = Some(n)
            });
        }
        if !has_only_clients {
            let size = batch_size(self.family().unwrap_or_default());
            defaults
                .set(Flag::BatchSize, size, |it, size| it.optimization.batch_size = Some(OrInf(Some(size))));
        }
        // The learning rate is constant, like that of the clients.
        defaults
            .set(Flag::Schedule, ScheduleShape::Constant, |it, shape| it.optimization.schedule = Some(shape));
        defaults.set(Flag::Warmup, 0.0, |it, fraction| it.optimization.warmup = Some(fraction));
        // Only the search holds these examples out. The reported runs are evaluated on the test set.
        let is_tuned = self.modes.iter().any(|&mode| self.is_tuned(mode));
        self.validation = (is_tuned && self.shared.has(Flag::Validation)).then_some(flags.data.validation);
        defaults.extend(&self.shared, |flag| !is_tuned || flag != Flag::Validation);
        self.shared = defaults;
        match self.validation {
            Some(0) => Err(Failure::usage("`--lr auto` requires a `--validation` above 0")
                .with_hint("the test set never chooses a setting")),
            _ => Ok(()),
        }
    }
}

/// The flag that the parameter of a mode stands for, and how to assign it.
fn parameter_flag(mode: ModeName) -> Option<(Flag, Assign)> {
    Some(match mode {
        ModeName::Sync => (Flag::Backup, |it, count| it.mode.backup = Some(count)),
        ModeName::Ssp => (Flag::Staleness, |it, bound| it.mode.staleness = Some(OrInf(Some(bound.into())))),
        ModeName::Softsync | ModeName::Batchsync | ModeName::Fedbuff => {
            (Flag::Buffer, |it, size| it.mode.buffer = Some(size))
        }
        ModeName::Diloco => {
            (Flag::SyncEvery, |it, steps| it.mode.sync_every = Some(Cadence::Steps(steps.into())))
        }
        ModeName::Async | ModeName::Fedavg | ModeName::Fedasync => return None,
    })
}

type Assign = fn(&mut TrainingFlags, u32);

/// Whether a flag can be the learning rate of a mode's gradient steps.
fn is_lr(flag: Flag) -> bool {
    matches!(flag, Flag::Lr | Flag::LocalLr)
}

fn is_auto(flags: &FlagSet) -> bool {
    flags.values.optimization.lr == Some(LearningRate::Auto)
}

fn set_lr(flags: &mut FlagSet, lr: f64) {
    flags.set(Flag::Lr, lr, |it, lr| it.optimization.lr = Some(LearningRate::Value(lr)));
}
