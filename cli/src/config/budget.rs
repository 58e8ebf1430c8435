//! Resolves the length of a comparison to one number of examples, and one interval between evaluations.

use windlass_common::cohort;
use windlass_common::ids::ClientId;
use windlass_common::plan::{Fedavg, Goal, LocalWork, Mode, Plan};
use windlass_worker::federated::{drops_out, planned_work};

use crate::ui::format::pluralize;
use crate::ui::remark_once;

/// The rounds whose examples are counted exactly. Later ones are assumed to have the same mean.
const COUNTED_ROUNDS_MAX: u64 = 1000;
/// By default, models are evaluated this often per epoch, within limits for the whole run.
const EVALUATIONS_PER_EPOCH: u64 = 10;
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
}

/// The flag that sets the evaluation interval.
#[derive(Clone, Copy, Debug)]
pub(super) enum EvaluateEvery {
    Default,
    Examples(u64),
    Rounds(u64),
}

impl Budget {
    /// The budget for the epochs of a complete plan, or for these `rounds`. If the plan is FedAvg's, the budget and
    /// any longer interval are whole numbers of its rounds.
    pub(super) fn new(plan: &Plan, rounds: Option<u64>, interval: EvaluateEvery) -> Self {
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
        // FedAvg has no models between two rounds, so the other modes may be evaluated more often.
        let interval = if wanted > per_round { (wanted / per_round).round() * per_round } else { wanted };
        Self { examples, rounds, evaluate_every: (interval as u64).clamp(1, i64::MAX as u64) }
    }

    /// Sets the length and the evaluation interval of a plan whose data is known.
    pub(super) fn apply(self, plan: &mut Plan) {
        plan.training.passes = self.examples as f64 / plan.data.train_examples as f64;
        plan.training.evaluate_every = self.evaluate_every;
        if let Mode::Fedavg(fedavg) = &plan.mode {
            // With clients of unequal size, or dropouts, this depends on the seed.
            let rounds = self.rounds.unwrap_or_else(|| rounds_for(plan, fedavg, self.examples));
            let interval = self.evaluate_every as f64 * rounds as f64 / self.examples as f64;
            plan.training.evaluate_every = (interval.round() as u64).clamp(1, i64::MAX as u64);
            plan.mode = Mode::Fedavg(Fedavg { rounds, ..fedavg.clone() });
        }
    }
}

/// The examples in the plan's epochs, which FedAvg may override with its rounds.
pub(crate) fn examples_in_epochs(plan: &Plan) -> u64 {
    ((plan.training.passes * plan.data.train_examples as f64).round() as u64).max(1)
}

/// The examples that a plan trains on; `None` if the workers decide that.
pub(crate) fn planned_examples(plan: &Plan) -> Option<u64> {
    match (&plan.mode, plan.goal()) {
        (Mode::Fedavg(fedavg), _) if !plan.clients.sizes.is_empty() => {
            Some(examples_in_rounds(plan, fedavg, fedavg.rounds))
        }
        (_, Goal::Examples(examples)) if !plan.is_open() => Some(examples),
        _ => None,
    }
}

/// The examples in one gradient. A worker or client with less data than a batch uses all of it.
pub(crate) fn batch_size(plan: &Plan) -> u64 {
    let even_share = |owners: u32| plan.data.train_examples.div_ceil(owners.into());
    match plan.mode.local() {
        Some(LocalWork { batch, .. }) => {
            batch.map_or(u64::MAX, u64::from).min(even_share(plan.clients.count))
        }
        None => u64::from(plan.training.batch).min(even_share(plan.cluster.workers)),
    }
}

/// The gradients, or client updates, that one update of the servers averages.
pub(crate) fn pushes_per_update(plan: &Plan) -> u64 {
    u64::from(match &plan.mode {
        Mode::Sync { backup } => plan.cluster.workers - backup,
        Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } => *buffer,
        Mode::Fedavg(fedavg) => fedavg.cohort,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => 1,
    })
}

/// The examples in one update of the servers, for clients of average size.
pub(super) fn examples_per_update(plan: &Plan) -> u64 {
    let per_push = plan.mode.local().map_or(batch_size(plan), |local| {
        let size = plan.data.train_examples.div_ceil(plan.clients.count.into());
        planned_work(&LocalWork { stragglers: 0.0, ..*local }, size, (plan.seed, ClientId(0), 0))
    });
    per_push.saturating_mul(pushes_per_update(plan))
}

/// The examples that the clients of a round train on. Of clients that are asked in excess, only a cohort counts.
fn examples_in_round(plan: &Plan, fedavg: &Fedavg, round: u64) -> f64 {
    let (seed, clients, local) = (plan.seed, &plan.clients, &fedavg.local);
    let mut asked =
        cohort::sample_cohort(&fedavg.sampler, seed, round, clients.count, &clients.sizes, fedavg.asked);
    asked.retain(|&client| !drops_out(local, plan.heterogeneity.dropout, (seed, client, round)));
    let work =
        |&client: &ClientId| planned_work(local, clients.sizes[client.index()].into(), (seed, client, round));
    let counted = f64::from(fedavg.cohort) / asked.len().max(fedavg.cohort as usize) as f64;
    asked.iter().map(|client| work(client) as f64).sum::<f64>() * counted
}

fn examples_in_rounds(plan: &Plan, fedavg: &Fedavg, rounds: u64) -> u64 {
    let counted = rounds.min(COUNTED_ROUNDS_MAX);
    let sum: f64 = (0..counted).map(|round| examples_in_round(plan, fedavg, round)).sum();
    (sum * rounds as f64 / counted as f64).round() as u64
}

/// The number of rounds, at least one, whose examples are closest to these.
fn rounds_for(plan: &Plan, fedavg: &Fedavg, examples: u64) -> u64 {
    let (examples, mut sum) = (examples as f64, 0.0);
    for round in 0..COUNTED_ROUNDS_MAX {
        let next = examples_in_round(plan, fedavg, round);
        if sum + next / 2.0 >= examples {
            return round.max(1);
        }
        sum += next;
    }
    if sum == 0.0 { 1 } else { (examples / sum * COUNTED_ROUNDS_MAX as f64).round() as u64 }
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
