//! Resolves the length of a comparison to one number of examples, and one interval between evaluations.

use windlass_common::plan::{Fedavg, Goal, Mode, Plan};
use windlass_process::remark_once;
use windlass_runs::work::{examples_in_epochs, examples_in_rounds, rounds_for};

use crate::ui::format::pluralize;

/// By default, models are evaluated this often per epoch, within limits for the whole run.
pub(super) const EVALUATIONS_PER_EPOCH: u64 = 10;
const EVALUATIONS_MIN: u64 = 20;
const EVALUATIONS_MAX: u64 = 200;

/// What every run of a comparison trains on, and when it is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget {
    pub(crate) examples: u64,
    /// The rounds of FedAvg, if `--rounds` sets them.
    rounds: Option<u64>,
    /// Examples between evaluations.
    evaluate_every: u64,
    evaluate_early: bool,
}

/// The flag that sets the evaluation interval.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EvaluateEvery {
    Default,
    Examples(u64),
    Rounds(u64),
}

impl Budget {
    /// The budget for the epochs of a complete plan, or for these `rounds`. If the plan is FedAvg's, the budget and
    /// any longer interval are whole numbers of its rounds.
    pub(crate) fn new(plan: &Plan, rounds: Option<u64>, interval: EvaluateEvery) -> Self {
        let (examples, per_round) = match &plan.mode {
            Mode::Fedavg(fedavg) => {
                let rounds = rounds.unwrap_or_else(|| rounds_for(plan, fedavg, examples_in_epochs(plan)));
                let examples = examples_in_rounds(plan, fedavg, rounds).max(1);
                (examples, examples as f64 / rounds as f64)
            }
            _ => (examples_in_epochs(plan), 1.0),
        };
        let wanted = match interval {
            EvaluateEvery::Default => (plan.data.train_examples / EVALUATIONS_PER_EPOCH)
                .clamp(examples / EVALUATIONS_MAX, examples / EVALUATIONS_MIN)
                as f64,
            EvaluateEvery::Examples(every) => {
                warn_if_never_evaluated(Some(every), Goal::Examples(examples));
                every as f64
            }
            EvaluateEvery::Rounds(every) => {
                warn_if_never_evaluated(
                    Some(every),
                    Goal::Rounds((examples as f64 / per_round).round() as u64),
                );
                every as f64 * per_round
            }
        };
        let evaluate_early = matches!(interval, EvaluateEvery::Default);
        // FedAvg has no models between two rounds, so the other modes may be evaluated more often.
        let interval = if wanted > per_round { (wanted / per_round).round() * per_round } else { wanted };
        Self { examples, rounds, evaluate_every: (interval as u64).clamp(1, i64::MAX as u64), evaluate_early }
    }

    /// Sets the length and the evaluation interval of a plan whose data is known.
    pub(super) fn apply(self, plan: &mut Plan) {
        plan.training.passes = self.examples as f64 / plan.data.train_examples as f64;
        (plan.training.evaluate_every, plan.training.evaluate_early) =
            (self.evaluate_every, self.evaluate_early);
        if let Mode::Fedavg(fedavg) = &plan.mode {
            // With clients of unequal size, or dropouts, this depends on the seed.
            let rounds = self.rounds.unwrap_or_else(|| rounds_for(plan, fedavg, self.examples));
            let interval = self.evaluate_every as f64 * rounds as f64 / self.examples as f64;
            plan.training.evaluate_every = (interval.round() as u64).clamp(1, i64::MAX as u64);
            plan.mode = Mode::Fedavg(Fedavg { rounds, ..fedavg.clone() });
        }
    }
}

/// Warns if `--evaluate-every` exceeds `length`, the rounds or examples of the run.
pub(crate) fn warn_if_never_evaluated(evaluate_every: Option<u64>, length: Goal) {
    let unit = if let Goal::Rounds(_) = length { "round" } else { "example" };
    if let Some(every) = evaluate_every.filter(|&every| every > length.total()) {
        remark_once(&format!(
            "warning: `--evaluate-every {every}` counts {unit}s, and the run has only {}, so no model is \
             evaluated during training [rare-evaluation]\n\
             hint: pass a smaller number of {unit}s",
            pluralize(length.total(), unit)
        ));
    }
}
