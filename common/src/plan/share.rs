//! Defines the strategies by which the workers of a user's script combine their work.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Membership, Mode, Plan, PlanError};
use crate::codec::Patch;

/// The data-parallel strategy of a user's script, which determines what workers exchange and where the
/// optimizer runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShareStrategy {
    /// Workers average their gradients with collectives and run their own optimizers. The servers' parameters
    /// change only when a worker publishes its own.
    Average,
    /// Workers run their own optimizers, push the change and pull the servers' parameters.
    Updates,
    /// Workers push gradients, and the servers run the optimizer.
    Gradients,
}

impl fmt::Display for ShareStrategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Plan {
    /// Whether this is an averaging run, in which workers reduce their gradients instead of pushing them.
    pub fn is_averaging(&self) -> bool {
        self.training.share == Some(ShareStrategy::Average)
    }

    /// Returns the first flag that is incompatible with [`ShareStrategy::Average`], regardless of the plan's
    /// own strategy.
    pub fn averaging_obstacle(&self) -> Option<&'static str> {
        let obstacles = [
            ("--mode", !matches!(self.mode, Mode::Sync { .. })),
            ("--backup", matches!(self.mode, Mode::Sync { backup: 1.. })),
            ("--membership elastic", self.cluster.membership != Membership::Fixed),
            ("--replicas", self.cluster.replicas > 0),
            ("--sync-every", self.training.interval.is_some()),
            ("--pull-codec", Patch::for_codec(self.codecs.pull).is_some()),
        ];
        obstacles.into_iter().find(|&(_, is_set)| is_set).map(|(flag, _)| flag)
    }

    pub(super) fn check_share(&self) -> Result<(), PlanError> {
        match self.averaging_obstacle() {
            Some(flag) if self.is_averaging() => PlanError::range(
                "the strategy",
                format!("\"average\" with this `{flag}`"),
                "use share=\"gradients\" or share=\"updates\"",
            ),
            _ => Ok(()),
        }
    }
}
