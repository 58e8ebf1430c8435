//! Describes a study: a federation that `windlass serve` runs for invited sites.

use serde::{Deserialize, Serialize};

use super::{
    AggregationRule, ClientWeighting, Membership, Mode, Partition, Plan, PlanError, ROUNDS_MAX, check_range,
};
use crate::metric::{ACCURACY, AUC};

/// The number of worker slots in a study. A slot is never used twice.
pub const SITES_MAX: u32 = 64;

/// The settings of a study, which is a federation of invited sites.
/// [`Cluster::workers`](super::Cluster::workers) is its initial number of sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Study {
    /// The minimum number of updates for a round to count. With `None`, the quorum is a majority of the
    /// members, and changes with the roster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<u32>,
    /// In fedbuff, the number of server steps after which training ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps: Option<u64>,
    /// The value of the ranking metric at which training ends early.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<f64>,
    /// Whether this server passes each round's mean to another server, instead of applying it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_combiner: bool,
    /// Whether the clients' learning rate replaces `{lr}` in the commands of the sites' scripts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sets_script_lr: bool,
}

impl Plan {
    /// Whether this plan is for a combiner, which forwards each round's mean to another server.
    pub fn is_combiner(&self) -> bool {
        self.study.is_some_and(|study| study.is_combiner)
    }

    /// Whether the sites' scripts pool their [calls before training](crate::wire::SetupCall). In a run that began
    /// before format 10, each site has trained with its own values.
    pub fn pools_setup(&self) -> bool {
        self.study.is_some() && self.training.share.is_some() && self.format >= 10
    }

    /// The learning rate that the organizer has chosen for the sites' scripts, if any.
    pub fn script_lr(&self) -> Option<f64> {
        self.study?.sets_script_lr.then_some(self.mode.local()?.rate)
    }

    /// Returns a study's number of rounds, or of server steps in fedbuff. Returns `None` if the run is not a
    /// study.
    pub fn study_rounds(&self) -> Option<u64> {
        match &self.mode {
            Mode::Fedavg(fedavg) => self.study.map(|_| fedavg.rounds),
            _ => self.study?.steps,
        }
    }

    /// Returns the number of updates that a round of this study needs, given the number of direct members
    /// that train.
    pub fn study_quorum(&self, members: usize) -> usize {
        let majority = (members / 2 + 1).max(self.updates_min() as usize);
        self.study.and_then(|study| study.quorum).map_or(majority, |quorum| quorum as usize)
    }

    /// Returns the setting, if any, that prevents combiners from reporting to this plan's server.
    pub fn combiner_obstacle(&self) -> Option<String> {
        match (&self.mode, self.aggregation.rule) {
            _ if let Some(flag) = self.aggregator.flag() => Some(flag),
            (Mode::Fedavg(fedavg), AggregationRule::Mean) if fedavg.weights == ClientWeighting::Examples => {
                None
            }
            (Mode::Fedavg(_), AggregationRule::Mean) => Some("--client-weighting uniform".into()),
            (Mode::Fedavg(_), rule) => Some(format!("--aggregate {rule}")),
            _ => Some("--mode fedbuff".into()),
        }
    }

    pub(super) fn check_study(&self) -> Result<(), PlanError> {
        let Some(study) = self.study else { return Ok(()) };
        let cluster = &self.cluster;
        let is_valid_setup = cluster.servers == 1
            && cluster.membership != Membership::Fixed
            && self.clients.partition == Partition::Own;
        if !is_valid_setup {
            let problem = "it needs one server, elastic membership and `--partition own`";
            return PlanError::range("study", "", problem);
        }
        match (&self.mode, study.steps) {
            (Mode::Fedavg(fedavg), None) if fedavg.cohort == self.clients.count => {}
            (Mode::Fedbuff { .. }, Some(steps)) => check_range("--rounds", steps, 1..=ROUNDS_MAX)?,
            _ => return PlanError::range("--mode", &self.mode, "a study uses fedavg or fedbuff"),
        }
        if let Some(quorum) = study.quorum {
            check_range("--quorum", quorum, 1..=cluster.workers)?;
        }
        let is_fraction = [ACCURACY, AUC].contains(&self.ranking_metric().name.as_str());
        let range = if is_fraction { 0.0..=1.0 } else { f64::MIN..=f64::MAX };
        study.target.map_or(Ok(()), |target| check_range("--target", target, range))?;
        match self.combiner_obstacle().filter(|_| study.is_combiner) {
            Some(setting) => PlanError::range("combiner", "", format!("it cannot be used with `{setting}`")),
            None => Ok(()),
        }
    }
}
