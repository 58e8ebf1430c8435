//! Chooses the flags that address the largest cause of lost time in a comparison.

use windlass_common::plan::{Mode, Plan, StepTime};
use windlass_report::format::compact_number;
use windlass_report::{Cause, Comparison, ModeResult, Outcome as RunStatus, largest_causes};
use windlass_runs::reporting::Row;

use super::setup::Setup;
use crate::args::Flag;

/// A suggestion divides a number of steps or a batch size by this.
const DIVISOR: u64 = 4;
/// More frequent rounds are suggested only if the network takes less than this fraction of the time.
const NETWORK_FRACTION_MAX: f64 = 0.1;

/// What a report does not contain about a row.
pub(super) struct Facts {
    plan: Plan,
    /// Whether its workers have waited at the ends of epochs that `--balance` applies to.
    could_balance: bool,
}

impl Facts {
    pub(super) fn of(row: &Row) -> Option<Self> {
        let record = row.records().next()?;
        Some(Self { plan: record.plan.clone(), could_balance: record.avoidable_wait_s() > 0.0 })
    }
}

/// The flags to add to the command, for the largest cause that has any. `facts` has an entry for each row.
pub(super) fn next_step(setup: &Setup, comparison: &Comparison, facts: &[Option<Facts>]) -> Option<String> {
    if comparison.shared_files.is_some() {
        return None;
    }
    let remedy = |(index, cause): (usize, Cause)| {
        Subject { setup, comparison, row: &comparison.modes[index], facts: facts[index].as_ref()? }
            .remedy(cause)
    };
    longer_budget(setup, comparison).or_else(|| largest_causes(comparison).into_iter().find_map(remedy))
}

/// Doubles the budget of a built-in model, if every run was still short of the target at its end.
fn longer_budget(setup: &Setup, comparison: &Comparison) -> Option<String> {
    let mut runs = comparison.modes.iter().flat_map(|mode| &mode.runs);
    let is_too_short =
        runs.all(|it| it.at_target.is_none() && it.outcome == RunStatus::Completed && !it.learned_nothing);
    comparison.target.filter(|_| is_too_short && !setup.is_script() && comparison.sweep.is_none())?;
    Some(match setup.flags.training.federated.rounds {
        Some(rounds) => format!("--rounds {}", 2 * rounds),
        None => format!("--epochs {}", compact_number(2.0 * setup.groups[0].epochs())),
    })
}

/// A row that could be improved.
struct Subject<'a> {
    setup: &'a Setup,
    comparison: &'a Comparison,
    row: &'a ModeResult,
    facts: &'a Facts,
}

impl Subject<'_> {
    fn remedy(&self, cause: Cause) -> Option<String> {
        let (plan, is_script) = (&self.facts.plan, self.setup.is_script());
        // These restrict the other flags, and their rows are about privacy or robustness instead of speed.
        if !plan.aggregator.is_none() {
            return None;
        }
        let has_random_steps =
            plan.heterogeneity.step_time.is_some_and(|time| !matches!(time, StepTime::Const { .. }));
        match cause {
            Cause::SlowLink if !plan.codecs.compress() && !plan.has_tables() => {
                Some(format!("{} {}", self.set(Flag::PushCodec, "int8")?, self.set(Flag::PullCodec, "int8")?))
            }
            Cause::Stragglers(_) | Cause::Waiting if self.facts.could_balance => {
                self.set(Flag::Balance, true)
            }
            Cause::Stragglers(count) if !is_script => self.backup(count),
            Cause::Waiting if !is_script && has_random_steps => self.backup(1),
            Cause::SkewedData => self.shorter_rounds(),
            Cause::LargeBatch => self.tuning().or_else(|| self.smaller_batch()),
            Cause::MoreExamples => self.tuning(),
            _ => None,
        }
    }

    /// A backup worker's examples are discarded, which only works if the others have similar ones.
    fn backup(&self, count: u32) -> Option<String> {
        let plan = &self.facts.plan;
        let applies = plan.mode == Mode::Sync { backup: 0 } && !self.row.is_skewed && !plan.has_tables();
        let sizes = self.comparison.modes.iter().filter(|other| other.name == self.row.name);
        let workers = sizes.map(|other| other.workers).min()?;
        self.set(Flag::Backup, count).filter(|_| applies && 3 * u64::from(count) <= workers)
    }

    fn shorter_rounds(&self) -> Option<String> {
        let (run, plan) = (self.row.runs.first()?, &self.facts.plan);
        let (split, end) = (run.time_split?, run.at_end.as_ref()?);
        let batch_size =
            self.row.batch_size.or(self.comparison.modes.iter().find_map(|other| other.batch_size))?;
        let steps = (end.gradient_evaluations / end.pushes) as u64 / batch_size.max(1) / DIVISOR;
        let flag = match plan.mode {
            Mode::Fedavg(_) if !self.setup.is_script() => Flag::LocalSteps,
            Mode::Fedavg(_) if plan.training.share.is_some() => Flag::SyncEvery,
            _ => return None,
        };
        // With a fixed number of rounds, shorter ones would cut the budget.
        let is_free = self.setup.flags.training.federated.rounds.is_none()
            && self.row.setting("local-epochs").is_none_or(|epochs| epochs == "1");
        let is_affordable =
            run.at_target.is_none() || split.network_s < NETWORK_FRACTION_MAX * split.total_s();
        self.set(flag, steps).filter(|_| steps > 0 && is_free && is_affordable)
    }

    /// Smaller batches need no fewer steps, and emulated steps do not get shorter. They then help only a row that runs
    /// out of examples.
    fn smaller_batch(&self) -> Option<String> {
        let run = self.row.runs.first()?;
        let is_computing = run.time_split.is_some_and(|split| split.compute_s > split.total_s() / 2.0);
        let would_help =
            run.at_target.is_none() || is_computing && self.facts.plan.heterogeneity.step_time.is_none();
        let size = self.row.batch_size? / DIVISOR;
        self.set(Flag::BatchSize, size).filter(|_| size > 0 && would_help && !self.setup.is_script())
    }

    fn tuning(&self) -> Option<String> {
        let flags = &self.setup.flags;
        let has_own = |flag| flags.set.iter().any(|own| own.flag == flag) || self.is_swept(flag);
        let is_free = ![Flag::Lr, Flag::LocalLr, Flag::DpClip].into_iter().any(has_own);
        // Windlass cannot tune a script that only has clients.
        let is_possible =
            !self.setup.is_script() || self.facts.plan.training.share.is_some() || !self.row.rate.is_nan();
        (self.row.tuning.is_none() && !self.row.rate_was_chosen && is_free && is_possible)
            .then(|| "--lr auto".to_owned())
    }

    /// Returns `None` if the comparison already tries this flag for the row's mode.
    fn set(&self, flag: Flag, value: impl std::fmt::Display) -> Option<String> {
        let conditions = &self.setup.groups[0].conditions;
        let spec = |name: &str| conditions.modes().iter().copied().find(|mode| mode.is_called(name));
        let own = spec(&self.row.name)?;
        let is_variant = |other: &ModeResult| {
            spec(&other.name).is_some_and(|it| it != own && it.name == own.name)
                && other.setting(&flag.to_string()) != self.row.setting(&flag.to_string())
        };
        if self.is_swept(flag)
            || conditions.has_own(own, flag)
            || self.comparison.modes.iter().any(is_variant)
        {
            return None;
        }
        // `--set` must leave a mode to which the user's own flag applies.
        let is_only_user =
            conditions.modes().iter().all(|&other| other == own || !conditions.inherits(other, flag));
        Some(match is_only_user && conditions.has_shared(flag) {
            true => format!("--{flag} {value}"),
            false => format!("--set {own}:{flag}={value}"),
        })
    }

    fn is_swept(&self, flag: Flag) -> bool {
        self.setup.flags.vary.as_ref().is_some_and(|vary| vary.flag == flag)
    }
}
