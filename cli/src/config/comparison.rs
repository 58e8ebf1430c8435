//! Derives the settings of each run in a comparison from the common flags.

use serde_json::{Value, json};
use windlass_common::plan::{Every, Partition};
use windlass_common::schedule::Shape;

use super::rules::{RULES, Rule, Scope};
use super::run_config::{RunConfig, Workload, workload};
use crate::args::{Given, LearningRate, ModeName, ModeSpec, OrInf, TrainingFlags};
use crate::error::{Failure, Outcome};

/// Flags that a comparison takes as the parameter of a mode, with an example.
const PARAMETERS: [(&str, &str); 3] = [("staleness", "ssp:4"), ("backup", "sync:1"), ("buffer", "fedbuff:4")];
/// Flags that tune the learning rate, which a script sets itself.
const TUNING: [&str; 3] = ["grid", "grid-epochs", "mode-lrs"];

/// Checks that every flag applies to at least one of the modes, and returns the workload.
///
/// # Errors
/// Names the first flag that would have no effect.
pub(crate) fn check_comparison(
    flags: &TrainingFlags,
    given: &Given,
    modes: &[ModeSpec],
) -> Outcome<Workload> {
    let workload = workload(flags, None)?;
    if given.has("mode") && flags.mode.name != ModeName::Sync {
        return Err(Failure::usage("`--mode` selects the mode of a single run")
            .with_hint("list the modes with `--modes`"));
    }
    if let Some((flag, example)) = PARAMETERS.into_iter().find(|(flag, _)| given.has(flag)) {
        return Err(Failure::usage(format!("`compare` does not take `--{flag}`"))
            .with_hint(format!("add the value to its mode, as in `--modes {example}`")));
    }
    if let Some(flag) = TUNING.into_iter().find(|flag| given.has(flag) && workload.script().is_some()) {
        return Err(Failure::usage(format!("`--{flag}` cannot be used with a script"))
            .with_hint("the script sets its own learning rate"));
    }
    if flags.federated.partition == Partition::Own {
        return Err(Failure::usage("`compare` does not support `--partition own`")
            .with_hint("every mode must train on the same data, so choose another partition"));
    }
    if let Some((_, mode)) = modes.iter().enumerate().find(|(i, mode)| modes[..*i].contains(mode)) {
        return Err(
            Failure::usage(format!("`--modes` lists {mode} twice")).with_hint("repeat runs with `--seeds`")
        );
    }
    for rule in RULES.iter().filter(|rule| given.has(rule.flag)) {
        if !modes.iter().any(|&mode| applies(rule, &workload, mode, given)) {
            let flag = rule.flag;
            modes.iter().try_for_each(|&mode| rule.check_workload(scope(&workload, mode)))?;
            return Err(Failure::usage(format!("`--{flag}` applies to none of the modes in `--modes`"))
                .with_hint("remove the flag, or add a mode that uses it"));
        }
    }
    Ok(workload)
}

fn scope(workload: &Workload, mode: ModeSpec) -> Scope {
    let is_diloco = mode.name == ModeName::Diloco;
    Scope {
        mode: if is_diloco { ModeName::Sync } else { mode.name },
        is_script: workload.script().is_some(),
        has_custom_model: workload.has_custom_model(),
        has_interval: is_diloco,
    }
}

fn applies(rule: &Rule, workload: &Workload, mode: ModeSpec, given: &Given) -> bool {
    let scope = scope(workload, mode);
    // The other modes synchronize in every step, which is what DiLoCo is compared with.
    (rule.flag != "sync-every" || scope.has_interval) && rule.check(scope, given.value(rule.flag)).is_ok()
}

impl RunConfig {
    /// The run of one mode in a comparison. It takes the flags that apply to the mode. `lr` is the learning rate of
    /// a built-in model: that of the clients in federated modes, and of the servers otherwise.
    pub(crate) fn for_comparison(
        workload: &Workload,
        flags: &TrainingFlags,
        given: &Given,
        mode: ModeSpec,
        lr: f64,
    ) -> Self {
        let given = given.filter(|flag| {
            RULES.iter().any(|rule| rule.flag == flag && applies(rule, workload, mode, given))
        });
        let mut settings = flags.clone();
        set_mode(&mut settings, mode);
        let optimization = &mut settings.optimization;
        match (workload.script(), mode.name) {
            (Some(_), ModeName::Diloco) => {}
            (Some(_), _) => {
                (optimization.lr, optimization.schedule, optimization.warmup) = (None, None, None);
                (optimization.optimizer, optimization.weight_decay) = (Default::default(), None);
            }
            (None, name) if name.is_federated() => {
                (optimization.lr, optimization.schedule, optimization.warmup) = (None, None, None);
                settings.federated.local_lr = lr;
            }
            (None, _) => {
                // By default the learning rate is constant, like that of the clients.
                optimization.lr = Some(LearningRate::Value(lr));
                optimization.schedule.get_or_insert(Shape::Constant);
                optimization.warmup.get_or_insert(0.0);
            }
        }
        Self::without_checkpoints(workload.clone(), settings, given)
    }

    /// Identifies the settings of a script's run without starting the script.
    ///
    /// # Errors
    /// If a flag is invalid.
    pub(crate) fn script_key(&self) -> Outcome<Value> {
        let command = self.workload.script().unwrap_or_default().iter().map(|word| word.to_string_lossy());
        // The draft covers the defaults. The flags cover settings that depend on what the script declares.
        Ok(
            json!({ "command": command.collect::<Vec<_>>(), "flags": self.given, "draft": self.draft("any")?.to_text() }),
        )
    }
}

/// Selects the mode, and clears the settings that the plan would otherwise take although the mode does not use them.
fn set_mode(settings: &mut TrainingFlags, ModeSpec { name, parameter }: ModeSpec) {
    let flags = &mut settings.mode;
    flags.name = name;
    match name {
        ModeName::Sync => flags.backup = parameter,
        ModeName::Ssp => flags.staleness = parameter.map(|bound| OrInf(Some(bound.into()))),
        ModeName::Softsync | ModeName::Batchsync | ModeName::Fedbuff => flags.buffer = parameter,
        ModeName::Diloco => {
            flags.sync_every = parameter.map(|steps| Every::Steps(steps.into())).or(flags.sync_every)
        }
        ModeName::Async | ModeName::Fedavg | ModeName::Fedasync => {}
    }
    if name != ModeName::Diloco {
        flags.sync_every = None;
    }
    if name != ModeName::Fedavg {
        settings.federated.rounds = None;
    }
    if !name.is_federated() {
        settings.emulation.client_dropout = 0.0;
        settings.optimization.batch_size.take_if(|OrInf(size)| size.is_none());
    }
}
