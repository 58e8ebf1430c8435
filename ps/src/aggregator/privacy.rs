//! Finishes rounds with DP-FedAvg (McMahan et al. 2018, "Learning Differentially Private Recurrent Language Models",
//! algorithm 1 with flat clipping and the fixed denominator).

use anyhow::{anyhow, ensure};
use chacha20::ChaCha20Rng;
use chacha20::rand_core::SeedableRng;
use rand_distr::{Bernoulli, Distribution, Normal};
use ring::rand::SystemRandom;
use windlass_common::ids::ClientId;
use windlass_common::plan::ClientPrivacy;
use windlass_common::privacy::clip;
use windlass_ps_core::coordinator::Aggregated;

use super::round::Round;
use super::thread::Aggregator;

/// Clips each update, and adds noise to their unweighted sum.
pub(crate) struct PrivateMean(pub(crate) ClientPrivacy);

impl Aggregator for PrivateMean {
    fn aggregate(&mut self, round: &mut Round) -> anyhow::Result<Aggregated> {
        check_budget(round)?;
        let (mut sum, mut delta) = (vec![0.0; round.parameter_count()], vec![0.0; round.parameter_count()]);
        for update in round.updates() {
            update.read(&mut delta);
            clip(&mut delta, self.0.clip);
            sum.iter_mut().zip(&delta).for_each(|(total, &x)| *total += f64::from(x));
        }
        let gradient = noisy_mean(&self.0, sum)?;
        round.release()?;
        Ok(Aggregated::Apply { gradient, clients: round.updates().map(|update| update.client).collect() })
    }
}

/// Checks that the run's privacy budget, if it has one, suffices for another release.
pub(crate) fn check_budget(round: &Round) -> anyhow::Result<()> {
    let releases = round.released.len() as u64 + 1;
    let is_allowed = round.plan.aggregator.privacy.is_none_or(|privacy| privacy.allows(releases));
    ensure!(is_allowed, "round {} would exceed `--dp-epsilon`", round.step.next());
    Ok(())
}

/// Turns the sum of a round's clipped updates into its pseudo-gradient.
///
/// The noise is added in f64. Rounding to f32 then drops the low bits, in which the gaps between floating-point
/// samples could reveal the sum.
pub(crate) fn noisy_mean(
    privacy: &ClientPrivacy,
    sum: impl IntoIterator<Item = f64>,
) -> anyhow::Result<Vec<f32>> {
    let normal = Normal::new(0.0, privacy.noise * privacy.clip).expect("the plan is valid");
    let (noise, divisor) = (normal.sample_iter(secret_generator()?), privacy.expected_cohort());
    Ok(sum.into_iter().zip(noise).map(|(total, noise)| ((total + noise) / divisor) as f32).collect())
}

/// Selects each client independently (Poisson sampling).
pub(crate) fn sample_clients(privacy: &ClientPrivacy) -> anyhow::Result<Vec<ClientId>> {
    let draws =
        Bernoulli::new(privacy.sampling_rate).expect("the plan is valid").sample_iter(secret_generator()?);
    let clients = (0..privacy.population).map(ClientId).zip(draws);
    Ok(clients.filter_map(|(client, is_selected)| is_selected.then_some(client)).collect())
}

/// A generator whose key comes from the operating system, and is never stored.
fn secret_generator() -> anyhow::Result<ChaCha20Rng> {
    let key = ring::rand::generate::<[u8; 32]>(&SystemRandom::new());
    Ok(ChaCha20Rng::from_seed(key.map_err(|_| anyhow!("the system provides no random numbers"))?.expose()))
}
