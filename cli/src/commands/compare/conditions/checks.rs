//! Rejects the flags of a comparison that would have no effect, or that would make its rows unequal.

use windlass_process::{Failure, Outcome};
use windlass_runs::ModeName;

use super::modes::find_row;
use super::{Conditions, is_lr};
use crate::args::{CompareFlags, Flag, FlagSet, ModeSetting, ModeSpec};
use crate::config::placeholders::PLACEHOLDER_HINT;
use crate::config::rules::rule_of;

impl Conditions {
    /// The error for a flag that does not apply to the workload, if that is the reason why it has no effect.
    fn check_workload(&self, flag: Flag) -> Outcome<()> {
        if flag == Flag::Lr && self.has_lr_placeholder() {
            return Ok(());
        }
        if flag == Flag::Lr && self.workload.script().is_some() {
            return Err(Failure::usage("`--lr` cannot be used with a script that does not receive it")
                .with_hint(format!(
                    "pass `--lr auto`, or {PLACEHOLDER_HINT}; `--server-lr` sets the servers' learning rate in federated modes"
                )));
        }
        self.modes
            .iter()
            .try_for_each(|&mode| rule_of(flag).map_or(Ok(()), |rule| rule.check_workload(self.scope(mode))))
    }

    pub(super) fn check_effects(&self) -> Outcome<()> {
        if let Some(flag) =
            self.shared.flags().find(|&flag| !self.modes.iter().any(|&mode| self.inherits(mode, flag)))
        {
            self.check_workload(flag)?;
            return Err(match self.modes.iter().any(|&mode| self.applies(mode, flag, &self.shared)) {
                false => Failure::usage(format!("`--{flag}` applies to none of the modes in `--modes`"))
                    .with_hint("remove the flag, or add a mode that uses it"),
                true if flag == Flag::Lr => {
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
        for &ModeSetting { ref row, flag, ref value } in &self.own {
            let mode = find_row(&self.modes, row, "set")?;
            if !self.applies(mode, flag, value) {
                self.check_workload(flag)?;
                return Err(Failure::usage(format!(
                    "`--set` gives {mode} `--{flag}`, which does not apply to it"
                )));
            }
        }
        self.modes.iter().try_for_each(|&mode| self.check_mode(mode))
    }

    /// Rejects a mode's own value for the swept flag, because its rows would be labeled with values it never had.
    pub(super) fn check_all_follow(&self, flag: Flag, value: &FlagSet, flags: &CompareFlags) -> Outcome<()> {
        let has_own = |mode: ModeSpec| {
            let has_own_lr = flags.mode_lrs.iter().any(|(row, _)| mode.is_called(row));
            self.applies(mode, flag, value) && (!self.inherits(mode, flag) || has_own_lr && is_lr(flag))
        };
        match self.modes.iter().find(|&&mode| value.has(flag) && has_own(mode)) {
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
        let has_stragglers = self.modes.iter().any(|&other| self.flags_of(other).has(Flag::SlowWorkers));
        if let Some(flag) =
            [Flag::SlowFactor, Flag::SlowPattern].into_iter().find(|&flag| flags.has(flag) && !has_stragglers)
        {
            return Err(Failure::usage(format!("`--{flag}` requires `--slow-workers`")));
        }
        if flags.has(Flag::DpClip) && self.is_tuned(mode) {
            return Err(Failure::usage(format!(
                "`--dp-clip` does not cover the trials of `--lr auto` for {mode}"
            ))
            .with_hint(format!("give it a fixed learning rate, as in `--set {mode}:lr=0.1`")));
        }
        if flags.has(Flag::Lr) && flags.has(Flag::LocalLr) {
            return Err(Failure::usage(format!("`--set` gives {mode} both `--lr` and `--local-lr`"))
                .with_hint("both are the clients' learning rate; the servers' is `--server-lr`"));
        }
        if self.has_lr_placeholder() && self.lr_flag(mode).is_none() {
            return Err(Failure::usage(format!(
                "the script's arguments have {{lr}}, but {mode} has no `--lr`"
            ))
            .with_hint("pass `--lr auto`, or a learning rate"));
        }
        if is_script && self.shared.has(Flag::Rounds) && mode.name != ModeName::Fedavg {
            return Err(Failure::usage(format!(
                "`--rounds` cannot limit a script in {mode}, so the budgets would differ"
            ))
            .with_hint("set the length of training in the script, or compare only fedavg"));
        }
        let has_interval = self.shared.has(Flag::EvaluateEvery);
        if is_script && mode.name == ModeName::Fedavg && has_interval && !self.has_only_rounds() && !is_mixed
        {
            return Err(Failure::usage(
                "`--evaluate-every` counts examples, but a script's fedavg rounds have no known size",
            )
            .with_hint("omit it, or compare fedavg on its own"));
        }
        let optimizer = self.shared.values.optimization.optimizer.name();
        let shares_lr = self.shared.has(Flag::Lr) && self.inherits(mode, Flag::Lr) && !self.is_tuned(mode);
        if self.trains_clients(mode) && is_mixed && shares_lr && optimizer != "sgd" {
            return Err(Failure::usage(format!(
                "`--lr` would be the learning rate of {optimizer}, and of sgd on the clients of {mode}"
            ))
            .with_hint("give the clients their own with `--local-lr`"));
        }
        Ok(())
    }
}
