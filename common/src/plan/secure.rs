//! Restricts the plans that use secure aggregation to those that it protects.

use super::{Plan, PlanError, SITES_MAX};
use crate::codec::Codec;
use crate::wire::SETUP_ELEMENTS_MAX;

/// The fewest updates in a secure sum. Of two sites, each could compute the other's update.
const SECURE_UPDATES_MIN: u32 = 3;
/// The most that rounding can change an element of an unweighted update.
const ROUNDING_ERROR_MAX: f64 = SITES_MAX as f64 / (1_u64 << 33) as f64;

impl Plan {
    /// The fewest updates that a round can be aggregated from.
    pub(super) fn updates_min(&self) -> u32 {
        if self.aggregator.secure { SECURE_UPDATES_MIN } else { self.aggregation.rule.updates_min() }
    }

    /// The most that the fixed-point numbers of secure aggregation can add to the norm of an update.
    pub fn secure_rounding_error(&self) -> f64 {
        let parameters: f64 = self.model.variables.iter().map(|variable| variable.len() as f64).sum();
        ROUNDING_ERROR_MAX * parameters.sqrt()
    }

    pub(super) fn check_secure_aggregation(&self) -> Result<(), PlanError> {
        let quorum = self.study.and_then(|study| study.quorum).unwrap_or(self.cluster.workers);
        let problem = if !self.aggregator.secure {
            return Ok(());
        } else if self.study.is_none() {
            "requires a study; hint: use `windlass serve`"
        } else if quorum < SECURE_UPDATES_MIN {
            "needs at least 3 updates in each round; hint: set `--sites` and any `--quorum` to 3 or more"
        } else if self.codecs.push != Codec::F32 {
            "cannot compress masked updates; hint: remove `--push-codec`"
        } else if self.data.schema.to_be_pooled && 2 * self.data.schema.scaled_features() > SETUP_ELEMENTS_MAX
        {
            "can standardize at most 32,768 features; hint: use `--scale none`, and scale the features beforehand"
        } else if self.aggregation.norm_max.is_some_and(|factor| factor < 2.0) {
            "reveals norms only to a factor of 2; hint: set `--norm-max` to 2 or more"
        } else if self
            .aggregator
            .privacy
            .is_some_and(|privacy| privacy.clip < 10.0 * self.secure_rounding_error())
        {
            "would lose such small updates to rounding; hint: raise `--dp-clip`"
        } else {
            return Ok(());
        };
        Err(PlanError::Aggregator { flag: "--secure-aggregation".into(), problem: problem.into() })
    }
}
