//! Describes a study: a federation that `windlass serve` runs for invited sites.

use serde::{Deserialize, Serialize};

use super::federated::{check_float, check_integer};
use super::{AggregationRule, ClientWeighting, Membership, Mode, Partition, Plan, PlanError, ROUNDS_MAX};

/// The number of worker slots in a study. A slot is never used twice.
pub const SITES_MAX: u32 = 64;

/// The settings that only a study has. [`Cluster::workers`](super::Cluster::workers) is the number of sites that it
/// starts with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Study {
    /// The updates that a round needs; `None` for a majority of the members, which follows the roster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<u32>,
    /// In fedbuff, the number of server steps after which training ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps: Option<u64>,
    /// The validation accuracy at which training ends early.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<f64>,
    /// Whether this server passes each round's mean to another server, instead of applying it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_combiner: bool,
}

impl Plan {
    /// Whether this is the plan of a combiner.
    pub fn is_combiner(&self) -> bool {
        self.study.is_some_and(|study| study.is_combiner)
    }

    /// The number of rounds of a study, or of its server steps in fedbuff; `None` if this is no study.
    pub fn study_rounds(&self) -> Option<u64> {
        match &self.mode {
            Mode::Fedavg(fedavg) => self.study.map(|_| fedavg.rounds),
            _ => self.study?.steps,
        }
    }

    /// The updates that a round of this study needs, while it has this many direct members that train.
    pub fn study_quorum(&self, members: usize) -> usize {
        let majority = (members / 2 + 1).max(self.aggregation.rule.updates_min() as usize);
        self.study.and_then(|study| study.quorum).map_or(majority, |quorum| quorum as usize)
    }

    /// The setting that rules out combiners below this plan's server, if there is one.
    pub fn combiner_obstacle(&self) -> Option<String> {
        match (&self.mode, self.aggregation.rule) {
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
            (Mode::Fedbuff { .. }, Some(steps)) => check_integer("--rounds", steps, 1, ROUNDS_MAX)?,
            _ => return PlanError::range("--mode", &self.mode, "a study uses fedavg or fedbuff"),
        }
        if let Some(quorum) = study.quorum {
            check_integer("--quorum", quorum.into(), 1, cluster.workers.into())?;
        }
        study.target.map_or(Ok(()), |target| check_float("--target", target, 0.0..=1.0))?;
        match self.combiner_obstacle().filter(|_| study.is_combiner) {
            Some(setting) => PlanError::range("combiner", "", format!("it cannot be used with `{setting}`")),
            None => Ok(()),
        }
    }
}
