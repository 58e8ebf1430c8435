//! Counts the examples that a plan trains on.

use windlass_common::cohort;
use windlass_common::ids::ClientId;
use windlass_common::plan::{Fedavg, Goal, LocalWork, Mode, Plan};
use windlass_worker::federated::{drops_out, planned_work};

/// The rounds whose examples are counted exactly. Later ones are assumed to have the same mean.
const COUNTED_ROUNDS_MAX: u64 = 1000;

/// The examples in the plan's epochs, which FedAvg may override with its rounds.
pub fn examples_in_epochs(plan: &Plan) -> u64 {
    ((plan.training.passes * plan.data.train_examples as f64).round() as u64).max(1)
}

/// The examples that a plan trains on; `None` if the workers decide that.
pub fn planned_examples(plan: &Plan) -> Option<u64> {
    match (&plan.mode, plan.goal()) {
        (Mode::Fedavg(fedavg), _) if !plan.clients.sizes.is_empty() => {
            Some(examples_in_rounds(plan, fedavg, fedavg.rounds))
        }
        (_, Goal::Examples(examples)) if !plan.is_open() => Some(examples),
        _ => None,
    }
}

/// The examples in one gradient. A worker or client with less data than a batch uses all of it.
pub fn batch_size(plan: &Plan) -> u64 {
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
pub fn examples_per_update(plan: &Plan) -> u64 {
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

/// The examples in the first `rounds` of FedAvg.
pub fn examples_in_rounds(plan: &Plan, fedavg: &Fedavg, rounds: u64) -> u64 {
    let counted = rounds.min(COUNTED_ROUNDS_MAX);
    let sum: f64 = (0..counted).map(|round| examples_in_round(plan, fedavg, round)).sum();
    (sum * rounds as f64 / counted as f64).round() as u64
}

/// The number of rounds, at least one, whose examples are closest to these.
pub fn rounds_for(plan: &Plan, fedavg: &Fedavg, examples: u64) -> u64 {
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
