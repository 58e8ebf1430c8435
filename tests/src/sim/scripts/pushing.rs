//! The script of a pushing run, with several training stages that each start from published parameters.

use windlass_common::ids::Stage;
use windlass_common::plan::{Membership, Mode, StaleGradientPolicy};

use super::client::Client;
use super::config::Config;
use crate::audit::assert_bitwise_eq;

/// Returns the script state to publish with parameters that all equal `value`. Its bytes identify the
/// publication that a part belongs to.
fn state_for(value: f32) -> Vec<u8> {
    vec![(value / 1000.0) as u8; 9 + (value / 1000.0) as usize]
}

/// The value of every element of every gradient.
const GRADIENT: f32 = 4.0;

pub(super) async fn run(mut client: Client<'_>) {
    let (config, rank) = (client.config, client.rank);
    let elements = config.tensor_lengths().iter().sum();
    let is_restarted = client.observations.borrow().pushes.keys().any(|(_, worker)| *worker == rank);
    let first = client.stage.stage.training() as usize;
    for (training, lengths) in config.operation_counts.iter().enumerate().skip(first) {
        let (initial, stage) = (2000.0 * (training + 1) as f32, Stage::of_training(training as u32));
        if !is_restarted || training > first {
            if client.stage.world.first() == Some(&rank) {
                client.publish(&vec![initial; elements], Some(&state_for(initial))).await;
            }
            match training {
                // Ignore errors. The gather fails if a worker that has completed it is killed before a slower
                // worker gets its result.
                0 => drop(client.gather(&[], None).await),
                _ => client.pass_barrier(Stage(stage.0 - 1)).await,
            }
        }
        train(&mut client, training, lengths[rank.index()], initial).await;
        client.pass_barrier(stage).await;
        let (parameters, fetched_state) = client.fetch().await;
        if !client.stage.world.contains(&rank) {
            // An elastic run has passed the barrier without this worker.
            break;
        }
        let of_others = client.observations.borrow_mut().results.insert(training, parameters.clone());
        of_others
            .iter()
            .for_each(|of_others| assert_bitwise_eq(&parameters, of_others, "the workers' results"));
        if let Some(steps) =
            expected_steps(config, lengths).filter(|_| !client.observations.borrow().has_killed)
        {
            assert_bitwise_eq(
                &parameters,
                &vec![initial - GRADIENT * steps; elements],
                "the result of a training",
            );
            assert_eq!(fetched_state, state_for(initial));
        }
        let idle = client.gather(&[], None).await.expect("idle workers make calls");
        assert_eq!(idle.contributions.len(), client.stage.world.len(), "every idle worker takes part");
    }
    client.end((config.plan.seed / 3 + u64::from(rank.0)) % 3).await;
}

async fn train(client: &mut Client<'_>, training: usize, pushes: usize, initial: f32) {
    let (config, key) = (client.config, (training, client.rank));
    let done = *client.observations.borrow_mut().pushes.entry(key).or_default();
    if done == pushes {
        return;
    }
    client.set_training(true);
    let mut pulled = client.exchange(None, true).await;
    let is_lockstep =
        config.plan.mode == Mode::Sync { backup: 0 } && config.plan.cluster.membership == Membership::Fixed;
    if is_lockstep && !config.publishes_midway && !client.observations.borrow().has_killed {
        assert_eq!(
            pulled,
            Some(vec![initial; config.plan.cluster.shards() as usize]),
            "the first pull of a training stage"
        );
    }
    for push in done..pushes {
        if pulled.is_none() {
            assert!(
                client.observations.borrow().has_killed,
                "a training stage ended early although no worker was killed"
            );
            break;
        }
        if config.publishes_midway && client.rank.0 == 0 && push % 2 == 1 {
            let value = initial + 1000.0 * (push / 2 % 2) as f32;
            client.publish(&vec![value; config.tensor_lengths().iter().sum()], Some(&state_for(value))).await;
            client.exchange(None, true).await;
        }
        // Without a pull, the last push may still be held when the worker finishes.
        pulled = client.exchange(Some(GRADIENT), push + 1 < pushes).await;
        *client.observations.borrow_mut().pushes.entry(key).or_default() += 1;
    }
    client.set_training(false);
}

/// Returns the multiple of `GRADIENT` that a training stage subtracts from the parameters, or `None` if it
/// cannot be predicted independently of timing.
fn expected_steps(config: &Config, lengths: &[usize]) -> Option<f32> {
    let (all, longest) = (lengths.iter().sum::<usize>() as f32, lengths.iter().copied().max()? as f32);
    match &config.plan.mode {
        _ if config.publishes_midway || config.plan.optimizer.name() != "sgd" => None,
        Mode::Sync { backup: 0 } => Some(longest),
        Mode::Fedavg(fedavg) if fedavg.cohort as usize == lengths.len() => Some(longest),
        Mode::Async { .. } | Mode::Ssp { .. } => Some(all),
        Mode::Softsync { buffer, stale: StaleGradientPolicy::Kept, .. } | Mode::Fedbuff { buffer, .. } => {
            Some(all / *buffer as f32)
        }
        _ => None,
    }
}
