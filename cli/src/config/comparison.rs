//! Derives every run of a comparison from one set of flags, and rejects the flags that would have no effect.

use serde_json::{Value, json};
use windlass_common::plan::{Partition, Plan};
use windlass_process::{Failure, Outcome};
use windlass_report::format::compact_number;
use windlass_runs::ModeName;
use windlass_runs::evaluation::family::Family;
use windlass_runs::work::{examples_in_epochs, examples_per_update};

use super::budget::{Budget, EvaluateEvery};
use super::data::Planned;
use super::rules::{Scope, rule_of};
use super::run_config::{RunConfig, Workload, workload};
use super::{check_command, family, placeholders};
use crate::args::{self, CompareFlags, Given, LearningRate, ModeSetting, ModeSpec, TrainingFlags, is_listed};
use crate::ui::format::with_commas;

/// The default number of clients, if any mode is federated.
const CLIENTS: u32 = 100;
/// How often a script that declares the size of its data is evaluated.
const SCRIPT_EVALUATIONS_PER_EPOCH: u64 = 10;
/// The factor by which whole updates may change the budget that the user asked for.
const ROUNDING_MAX: f64 = 1.25;
/// The middle of the search for a script's learning rate, between the usual ones of Adam and of SGD.
pub(crate) const SCRIPT_LR: f64 = 0.01;
const PLACEHOLDER_HINT: &str = "put {lr} in the script's arguments, as in `-- python train.py --lr {lr}`";
/// The value of `--vary` that omits the flag.
const DEFAULT: &str = "default";
/// Flags that must have the same value in all modes.
const SHARED: &str = "model data label-column drop-column scale missing decimal classes validation clients partition \
                      categories client-holdout feature-noise epochs rounds evaluate-every seed mode variable \
                      examples metric task test-data categorical user-column item-column rating-column";
/// The flags that a baseline takes besides the shared ones, and those that it takes unless all modes are federated.
const BASELINE: &str = "batch-size compute-threads join-timeout rejoin-timeout lease stall-timeout";
const BASELINE_OPTIMIZER: &str = "optimizer weight-decay schedule warmup row-penalty";
/// The settings that the baseline of a script does not share with the modes.
pub(crate) const OF_SEVERAL_WORKERS: &str = "workers partition slow-workers slow-factor slow-pattern link-rate \
                                             server-link-rate link-latency push-codec pull-codec";

/// The conditions that all modes of a comparison have in common. A sweep has one for each value.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    pub(crate) workload: Workload,
    modes: Vec<ModeSpec>,
    /// The training flags of all modes, with the defaults of a comparison.
    shared: Given,
    own: Vec<ModeSetting>,
    /// The size of the validation set that tunes learning rates, if the user chose it.
    pub(crate) validation: Option<u64>,
    /// `None` for a script, and until [`Self::resolve_budget`] has run.
    pub(crate) budget: Option<Budget>,
}

impl Conditions {
    /// Checks the flags for every mode. `varied` is a flag of `--vary` with one of its values.
    ///
    /// # Errors
    /// Names the first flag that is invalid or would have no effect.
    pub(crate) fn new(flags: &CompareFlags, given: &Given, varied: Option<(&str, &str)>) -> Outcome<Self> {
        check_command("compare", given)?;
        let workload = workload(&flags.training, None)?;
        let mut modes = flags.modes.clone();
        if workload.script().is_some() && !given.has("modes") {
            // Each worker is one client, so the default buffer would wait for all of them, much as fedavg does.
            modes.retain(|mode| mode.name != ModeName::Fedbuff);
        }
        if given.value("model").is_some_and(|name| !Family::of_model(name).can_federate())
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
        let mut shared = given.filter(|flag| flag == "server-lr" || rule_of(flag).is_some());
        if let Some((flag, value)) = varied {
            check_varied(flag, given)?;
            if value != DEFAULT {
                shared.set(flag, value);
            }
        }
        let mut this =
            Self { workload, modes, shared, own: flags.set.clone(), validation: None, budget: None };
        this.check_effects()?;
        varied.into_iter().try_for_each(|(flag, value)| this.check_all_follow(flag, value, flags))?;
        this.add_defaults()?;
        let first = this.config(this.modes[0], this.untuned_lr(this.modes[0])?)?;
        if let Some(model) = first.hashed_model_for_data(&first.draft("any")?) {
            this.shared.set("model", model);
            this.check_effects()?;
        }
        let draft = |&mode: &ModeSpec| this.config(mode, this.untuned_lr(mode)?)?.draft("any");
        let drafts = this.modes.iter().map(draft).collect::<Outcome<Vec<_>>>()?;
        // An aggregator implies one server. The other rows get the same, unless they need more for standbys.
        if drafts.iter().any(|plan| !plan.aggregator.is_none())
            && drafts.iter().all(|plan| plan.cluster.replicas == 0)
        {
            this.shared.set_default("servers", 1);
        }
        Ok(this)
    }

    pub(crate) fn modes(&self) -> &[ModeSpec] {
        &self.modes
    }

    /// Whether a mode gets its value of this flag from the flags that all modes share.
    pub(crate) fn inherits(&self, mode: ModeSpec, flag: &str) -> bool {
        let is_own = |flag| self.has_own(mode, flag);
        let is_replaced = match flag {
            "lr" if self.takes_local_lr(mode) => is_own("local-lr") || self.shared.has("local-lr"),
            "local-lr" => is_own("lr"),
            _ => false,
        };
        self.applies(mode, flag, self.shared.value(flag)) && !is_own(flag) && !is_replaced
    }

    /// Whether the script takes its learning rate from `--lr`.
    pub(crate) fn has_lr_placeholder(&self) -> bool {
        placeholders::has(self.workload.script().unwrap_or_default(), placeholders::LR)
    }

    /// Whether a mode's learning rate is tuned.
    pub(crate) fn is_tuned(&self, mode: ModeSpec) -> bool {
        self.lr_flag(mode).as_deref() == Some("auto")
    }

    /// The learning rate of a mode's gradient steps, or its default if it is tuned; `None` if a script
    /// sets it.
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(crate) fn untuned_lr(&self, mode: ModeSpec) -> Outcome<Option<f64>> {
        if self.workload.script().is_some() && !self.has_lr_placeholder() {
            return Ok(None);
        }
        let mut flags = self.flags_of(mode);
        flags.remove("local-lr");
        flags.set("lr", self.lr_flag(mode).as_deref().unwrap_or("auto"));
        Ok(Some(match parse(&flags)?.optimization.lr {
            Some(LearningRate::Value(lr)) => lr,
            _ if self.has_lr_placeholder() => SCRIPT_LR,
            _ => {
                let mut defaults =
                    self.flags_of(mode).filter(|flag| !is_listed(flag, "lr local-lr server-lr"));
                Self::select(mode, &mut defaults);
                self.config_of(defaults, None)?.base_lr()?
            }
        }))
    }

    /// Adds the flags that select a mode.
    fn select(mode: ModeSpec, flags: &mut Given) {
        flags.set("mode", mode.name);
        if let (Some(flag), Some(parameter)) = (parameter_flag(mode.name), mode.parameter) {
            flags.set(flag, parameter);
        }
    }

    /// The run of one mode. `lr` is that of its gradient steps, as in [`Self::untuned_lr`].
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(crate) fn config(&self, mode: ModeSpec, lr: Option<f64>) -> Outcome<RunConfig> {
        let mut flags = self.flags_of(mode);
        Self::select(mode, &mut flags);
        let script_lr = lr.filter(|_| self.has_lr_placeholder());
        match lr {
            Some(_) if script_lr.is_some() => flags = flags.filter(|flag| !is_listed(flag, "lr local-lr")),
            Some(lr) if mode.name.is_federated() => {
                flags.remove("lr");
                flags.set("local-lr", lr);
            }
            Some(lr) => flags.set("lr", lr),
            None => {}
        }
        flags.remove("server-lr").into_iter().for_each(|lr| flags.set("lr", lr));
        self.config_of(flags, script_lr)
    }

    /// The conditions of one worker that trains a built-in model on the pooled data of `clients` clients, without
    /// emulation or compression.
    pub(crate) fn pooled(&self, clients: u32) -> Self {
        let is_federated = self.modes.iter().all(|mode| mode.name.is_federated());
        let takes = |flag: &str| {
            is_listed(flag, SHARED)
                || is_listed(flag, BASELINE)
                || !is_federated && is_listed(flag, BASELINE_OPTIMIZER)
        };
        let mut shared = self.shared.filter(|flag| takes(flag) || flag == "lr");
        if let (true, Some(lr)) = (is_federated, self.shared.value("local-lr")) {
            shared.set("lr", lr);
        }
        if !self.has_clients_by_column() {
            shared.set("clients", clients);
        }
        shared.set("workers", 1);
        shared.set("servers", 1);
        Self { shared, own: Vec::new(), ..self.clone() }
    }

    /// The conditions of one worker that runs a script on all the data. Its steps are emulated like those of the modes,
    /// but it is no straggler, and needs no network.
    pub(crate) fn single_worker(&self) -> Self {
        let mut shared = self.shared.filter(|flag| !is_listed(flag, OF_SEVERAL_WORKERS));
        shared.set("workers", 1);
        Self { shared, own: Vec::new(), ..self.clone() }
    }

    /// Loads the data of a built-in model and sets the budget. Returns the plan that it is derived from.
    ///
    /// # Errors
    /// If the data is invalid, or the updates of a mode are too large for all modes to have this budget.
    pub(crate) fn resolve_budget(&mut self) -> Outcome<Planned> {
        let fedavg = self.modes.iter().find(|mode| mode.name == ModeName::Fedavg);
        let mode = *fedavg.unwrap_or(&self.modes[0]);
        let config = self.config(mode, self.untuned_lr(mode)?)?;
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
        for &mode in self.modes.iter().filter(|&&mode| self.flags_of(mode).has("dp-clip")) {
            self.config(mode, self.untuned_lr(mode)?)?.plan("any", None)?;
        }
        Ok(planned)
    }

    fn check_rounding(&self, with_data: &Plan, wanted: u64, budget: Budget) -> Outcome<()> {
        // FedAvg comes first, because the others get the budget that its rounds result in.
        let mut modes = self.modes.clone();
        modes.sort_by_key(|mode| mode.name != ModeName::Fedavg);
        for (index, mode) in modes.into_iter().enumerate() {
            let mut plan = self.config(mode, self.untuned_lr(mode)?)?.draft("any")?;
            plan.data.train_examples = with_data.data.train_examples;
            let update = examples_per_update(&plan);
            let (wanted, trained) = match mode.name {
                ModeName::Fedavg if index == 0 => (wanted, budget.examples),
                // Every row of FedAvg runs these rounds. If their sizes differ, the report warns.
                ModeName::Fedavg if self.shared.has("rounds") => continue,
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

    fn config_of(&self, flags: Given, script_lr: Option<f64>) -> Outcome<RunConfig> {
        let mut workload = self.workload.clone();
        let script_lr = workload.fill_lr(script_lr);
        let command = workload.script().unwrap_or_default().to_vec();
        let settings = TrainingFlags { command, ..parse(&flags)? };
        let mut config = RunConfig::without_checkpoints(workload, settings, flags);
        config.script_lr = script_lr;
        (config.budget, config.evaluations_per_epoch) = (self.budget, SCRIPT_EVALUATIONS_PER_EPOCH);
        config.is_compared = true;
        Ok(config)
    }

    /// The shared flags that a mode inherits, and its own.
    fn flags_of(&self, mode: ModeSpec) -> Given {
        let mut flags = self.shared.filter(|flag| self.inherits(mode, flag));
        self.own
            .iter()
            .filter(|own| mode.is_called(&own.row))
            .for_each(|own| flags.set(&own.flag, &own.value));
        flags
    }

    /// What the user typed for the learning rate of a mode's gradient steps.
    fn lr_flag(&self, mode: ModeSpec) -> Option<String> {
        let mut flags = self.flags_of(mode);
        flags.remove("local-lr").filter(|_| mode.name.is_federated()).or(flags.remove("lr"))
    }

    fn has_own(&self, mode: ModeSpec, flag: &str) -> bool {
        self.own.iter().any(|own| mode.is_called(&own.row) && own.flag == flag)
    }

    fn has_only_rounds(&self) -> bool {
        self.modes.iter().all(|mode| mode.name == ModeName::Fedavg)
    }

    /// Whether `--set` turns on differential privacy for other rows, but not for this one.
    fn is_nonprivate_reference(&self, mode: ModeSpec) -> bool {
        !self.shared.has("dp-clip")
            && self.modes.iter().any(|&other| self.has_own(other, "dp-clip"))
            && !self.own.iter().any(|own| mode.is_called(&own.row) && own.flag.starts_with("dp-"))
    }

    fn trains_clients(&self, mode: ModeSpec) -> bool {
        mode.name.is_federated() && self.workload.script().is_none()
    }

    fn takes_local_lr(&self, mode: ModeSpec) -> bool {
        self.trains_clients(mode) || mode.name.is_federated() && self.has_lr_placeholder()
    }

    /// The family of the built-in model, if a flag or the data has named one.
    pub(crate) fn family(&self) -> Option<Family> {
        self.shared.value("model").map(Family::of_model)
    }

    fn has_clients_by_column(&self) -> bool {
        self.shared
            .value("partition")
            .and_then(|text| text.parse::<Partition>().ok())
            .is_some_and(|it| it.group_column().is_some())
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

    fn applies(&self, mode: ModeSpec, flag: &str, value: Option<&str>) -> bool {
        let is_script = self.workload.script().is_some();
        match flag {
            _ if mode.parameter.is_some() && parameter_flag(mode.name) == Some(flag) => false,
            "server-lr" => {
                mode.name.is_federated() || mode.name == ModeName::Diloco && self.has_lr_placeholder()
            }
            "lr" if self.has_lr_placeholder() => true,
            "local-lr" => self.takes_local_lr(mode),
            // In a federated mode, this is the clients' learning rate, which a script sets itself.
            "lr" if is_script && mode.name.is_federated() => false,
            // It counts examples, and a script's rounds have no known size, so each of them is evaluated.
            "evaluate-every" if is_script && mode.name == ModeName::Fedavg => self.has_only_rounds(),
            "batch-size" if value == Some("inf") => self.trains_clients(mode),
            // The other modes synchronize in every step, which is what local steps are compared with.
            "sync-every" if mode.name != ModeName::Diloco && !self.has_own(mode, flag) => {
                is_script
                    && mode.name.is_federated()
                    && self.modes.iter().all(|other| other.name != ModeName::Diloco)
            }
            "dp-epsilon" | "dp-noise" | "dp-delta" if self.is_nonprivate_reference(mode) => false,
            _ => rule_of(flag).is_some_and(|rule| rule.check(self.scope(mode), value).is_ok()),
        }
    }

    /// The error for a flag that does not apply to the workload, if that is the reason why it has no effect.
    fn check_workload(&self, flag: &str) -> Outcome<()> {
        if flag == "lr" && self.has_lr_placeholder() {
            return Ok(());
        }
        if flag == "lr" && self.workload.script().is_some() {
            return Err(Failure::usage("`--lr` cannot be used with a script that does not receive it")
                .with_hint(format!(
                    "{PLACEHOLDER_HINT}; `--server-lr` sets the servers' learning rate in federated modes"
                )));
        }
        self.modes
            .iter()
            .try_for_each(|&mode| rule_of(flag).map_or(Ok(()), |rule| rule.check_workload(self.scope(mode))))
    }

    fn check_effects(&self) -> Outcome<()> {
        if let Some(flag) =
            self.shared.flags().find(|flag| !self.modes.iter().any(|&mode| self.inherits(mode, flag)))
        {
            self.check_workload(flag)?;
            let value = self.shared.value(flag);
            return Err(match self.modes.iter().any(|&mode| self.applies(mode, flag, value)) {
                false => Failure::usage(format!("`--{flag}` applies to none of the modes in `--modes`"))
                    .with_hint("remove the flag, or add a mode that uses it"),
                true if flag == "lr" => {
                    Failure::usage("`--lr` has no effect, because every mode has its own learning rate")
                        .with_hint(
                            "remove it; `--server-lr` sets the servers' learning rate in federated modes",
                        )
                }
                true => Failure::usage(format!(
                    "`--{flag}` has no effect, because `--set` replaces it in every mode"
                )),
            });
        }
        for ModeSetting { row, flag, value } in &self.own {
            let mode = find_row(&self.modes, row, "set")?;
            if !self.applies(mode, flag, Some(value)) {
                self.check_workload(flag)?;
                return Err(Failure::usage(format!(
                    "`--set` gives {mode} `--{flag}`, which does not apply to it"
                )));
            }
        }
        self.modes.iter().try_for_each(|&mode| self.check_mode(mode))
    }

    /// Rejects a mode's own value for the swept flag, because its rows would be labeled with values it never had.
    fn check_all_follow(&self, flag: &str, value: &str, flags: &CompareFlags) -> Outcome<()> {
        let has_own = |mode: ModeSpec| {
            let has_own_lr = flags.mode_lrs.iter().any(|(row, _)| mode.is_called(row));
            self.applies(mode, flag, Some(value))
                && (!self.inherits(mode, flag) || has_own_lr && is_listed(flag, "lr local-lr"))
        };
        match self.modes.iter().find(|&&mode| value != DEFAULT && has_own(mode)) {
            Some(mode) => {
                Err(Failure::usage(format!("`--vary` sweeps `--{flag}`, but {mode} has its own value"))
                    .with_hint(format!("remove that setting, or remove {mode} from `--modes`")))
            }
            None => Ok(()),
        }
    }

    /// Checks the flags that depend on others.
    fn check_mode(&self, mode: ModeSpec) -> Outcome<()> {
        let (flags, is_script) = (self.flags_of(mode), self.workload.script().is_some());
        let is_mixed = self.modes.iter().any(|other| !other.name.is_federated());
        let has_stragglers = self.modes.iter().any(|&other| self.flags_of(other).has("slow-workers"));
        if let Some(flag) =
            ["slow-factor", "slow-pattern"].into_iter().find(|flag| flags.has(flag) && !has_stragglers)
        {
            return Err(Failure::usage(format!("`--{flag}` requires `--slow-workers`")));
        }
        if flags.has("dp-clip") && self.is_tuned(mode) {
            return Err(Failure::usage(format!(
                "`--dp-clip` does not cover the trials of `--lr auto` for {mode}"
            ))
            .with_hint(format!("give it a fixed learning rate, as in `--set {mode}:lr=0.1`")));
        }
        if flags.has("lr") && flags.has("local-lr") {
            return Err(Failure::usage(format!("`--set` gives {mode} both `--lr` and `--local-lr`"))
                .with_hint("both are the clients' learning rate; the servers' is `--server-lr`"));
        }
        if is_script && self.is_tuned(mode) && !self.has_lr_placeholder() {
            return Err(Failure::usage("`--lr auto` cannot be used with a script that does not receive it")
                .with_hint(PLACEHOLDER_HINT));
        }
        if self.has_lr_placeholder() && self.lr_flag(mode).is_none() {
            return Err(Failure::usage(format!(
                "the script's arguments have {{lr}}, but {mode} has no `--lr`"
            ))
            .with_hint("pass `--lr auto`, or a learning rate"));
        }
        if is_script && self.shared.has("rounds") && mode.name != ModeName::Fedavg {
            return Err(Failure::usage(format!(
                "`--rounds` cannot limit a script in {mode}, so the budgets would differ"
            ))
            .with_hint("set the length of training in the script, or compare only fedavg"));
        }
        let has_interval = self.shared.has("evaluate-every");
        if is_script && mode.name == ModeName::Fedavg && has_interval && !self.has_only_rounds() && !is_mixed
        {
            return Err(Failure::usage(
                "`--evaluate-every` counts examples, but a script's fedavg rounds have no known size",
            )
            .with_hint("omit it, or compare fedavg on its own"));
        }
        let optimizer = parse(&self.shared.filter(|flag| flag == "optimizer"))?.optimization.optimizer.name();
        let shares_lr = self.shared.has("lr") && self.inherits(mode, "lr") && !self.is_tuned(mode);
        if self.trains_clients(mode) && is_mixed && shares_lr && optimizer != "sgd" {
            return Err(Failure::usage(format!(
                "`--lr` would be the learning rate of {optimizer}, and of sgd on the clients of {mode}"
            ))
            .with_hint("give the clients their own with `--local-lr`"));
        }
        Ok(())
    }

    fn add_defaults(&mut self) -> Outcome<()> {
        let flags =
            parse(&self.shared.filter(|flag| ["partition", "workers", "validation"].contains(&flag)))?;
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
        if self.modes.iter().any(|mode| mode.name.is_federated()) && !self.has_clients_by_column() {
            // Federated modes sample from the clients. The other modes train on the union of the same partitions.
            self.shared.set_default("clients", CLIENTS.max(flags.cluster.workers));
        }
        if self.modes.iter().any(|mode| !mode.name.is_federated()) {
            self.shared.set_default("batch-size", family::batch_size(self.family().unwrap_or_default()));
        }
        // The learning rate is constant, like that of the clients.
        self.shared.set_default("schedule", "constant");
        self.shared.set_default("warmup", 0);
        if self.modes.iter().any(|&mode| self.is_tuned(mode)) {
            // Only the search holds these examples out. The reported runs are evaluated on the test set.
            self.validation = self.shared.remove("validation").map(|_| flags.data.validation);
        }
        match self.validation {
            Some(0) => Err(Failure::usage("`--lr auto` requires a `--validation` above 0")
                .with_hint("the test set never chooses a setting")),
            _ => Ok(()),
        }
    }
}

impl RunConfig {
    /// Identifies the settings of a script's run without starting the script.
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(crate) fn script_key(&self) -> Outcome<Value> {
        let command = self.workload.script().unwrap_or_default().iter().map(|word| word.to_string_lossy());
        // The draft covers the defaults. The flags cover settings that depend on what the script declares.
        // The metric does not affect training, so it can be corrected afterward.
        let (command, draft) =
            (command.collect::<Vec<_>>(), Plan { metric: None, ..self.draft("any")? }.to_text());
        let flags = self.given.filter(|flag| !is_listed(flag, "seed metric"));
        Ok(
            json!({ "command": command, "flags": flags, "draft": draft, "client_updates": self.client_updates }),
        )
    }
}

fn parse(flags: &Given) -> Outcome<TrainingFlags> {
    args::training_flags(flags).map_err(Failure::usage)
}

/// The flag that the parameter of a mode stands for.
fn parameter_flag(mode: ModeName) -> Option<&'static str> {
    match mode {
        ModeName::Sync => Some("backup"),
        ModeName::Ssp => Some("staleness"),
        ModeName::Softsync | ModeName::Batchsync | ModeName::Fedbuff => Some("buffer"),
        ModeName::Diloco => Some("sync-every"),
        ModeName::Async | ModeName::Fedavg | ModeName::Fedasync => None,
    }
}

fn check_modes(modes: &[ModeSpec], own: &[ModeSetting]) -> Outcome<()> {
    for (index, mode) in modes.iter().enumerate() {
        if modes[..index].iter().any(|earlier| earlier.is_called(&mode.to_string())) {
            return Err(Failure::usage(format!("`--modes` lists {mode} twice")).with_hint(format!(
                "repeat runs with `--seeds`, or give each row its own name, as in `other={}`",
                mode.name
            )));
        }
    }
    for (index, ModeSetting { row, flag, .. }) in own.iter().enumerate() {
        let mode = find_row(modes, row, "set")?;
        if is_listed(flag, SHARED) {
            return Err(Failure::usage(format!("`--set` cannot change `--{flag}`, which all modes share")));
        }
        if own[..index].iter().any(|earlier| mode.is_called(&earlier.row) && earlier.flag == *flag) {
            return Err(Failure::usage(format!("`--set` gives {mode} `--{flag}` twice")));
        }
    }
    Ok(())
}

/// The row that a value of `--flag` refers to.
fn find_row(modes: &[ModeSpec], row: &str, flag: &str) -> Outcome<ModeSpec> {
    modes.iter().copied().find(|mode| mode.is_called(row)).ok_or_else(|| {
        let rows = Vec::from_iter(modes.iter().map(ToString::to_string)).join(", ");
        Failure::usage(format!("`--{flag}` names {row}, which is not in `--modes`"))
            .with_hint(format!("the rows are called {rows}"))
    })
}

fn check_varied(flag: &str, given: &Given) -> Outcome<()> {
    match flag {
        "mode" | "seed" => {
            Err(Failure::usage(format!("`--vary` cannot sweep `--{flag}`"))
                .with_hint(format!("use `--{flag}s`")))
        }
        _ if given.has(flag) => Err(Failure::usage(format!("`--vary` and `--{flag}` set the same flag"))
            .with_hint("use only one of them")),
        _ => Ok(()),
    }
}
