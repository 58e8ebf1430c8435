//! Generates synthetic updates and metrics for simulated sites.

use windlass_common::rng::Rng;

use super::config::{PARAMETER_COUNT, UpdateFlaw};

/// The model update that a site computed in one epoch.
#[derive(Clone, Debug)]
pub(super) struct Update {
    pub(super) elements: Vec<f32>,
    /// The defect that was injected into the update, if any.
    pub(super) flaw: Option<UpdateFlaw>,
    /// The global model that the update was computed on.
    pub(super) base_parameters: Vec<f32>,
}

impl Update {
    /// Generates a random update. The norms of valid updates differ by a factor of less than 3.
    pub(super) fn random(rng: &mut Rng, flaw: Option<UpdateFlaw>, parameters: &[f32]) -> Self {
        let scale = if flaw == Some(UpdateFlaw::Outsized) { 1e9 } else { 1.0 };
        let element = |_| (0.5 + rng.unit() as f32) * if rng.below(2) == 0 { scale } else { -scale };
        let mut elements = Vec::from_iter((0..PARAMETER_COUNT).map(element));
        if flaw == Some(UpdateFlaw::Nan) {
            elements[rng.below(PARAMETER_COUNT as u64) as usize] = f32::NAN;
        }
        Self { elements, flaw, base_parameters: parameters.to_vec() }
    }
}

/// Returns a site's metrics for a round's model, or for the final model. The loss equals the first parameter,
/// which identifies the model that was evaluated.
pub(super) fn metrics(site: usize, round: Option<u64>, parameters: &[f32]) -> Vec<(String, f64)> {
    let accuracy = 0.1 * round.unwrap_or(9) as f64 + 0.003 * site as f64;
    vec![("accuracy".into(), accuracy), ("loss".into(), parameters[0].into())]
}
