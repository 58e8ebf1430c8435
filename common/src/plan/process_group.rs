//! Describes runs whose workers are the ranks of a `torch.distributed` job.
//!
//! Such a script opens its process group before it has a model, and continues from its own checkpoints. The run
//! therefore starts with a placeholder model, saves no checkpoints, and starts over when it loses a process.

use serde::{Deserialize, Serialize};

use super::{Cadence, Hosting, Membership, Mode, Model, Plan, PlanError, UpdateRule};
use crate::codec::{Patch, Precision};
use crate::layout::{Initializer, Variable};
use crate::wire::ModelVariable;

/// The state of a run whose script has opened a process group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessGroup {
    /// The number of times that the script has replaced the plan's model. In sync mode it never does, because
    /// the servers need no model.
    pub revision: u32,
}

impl Plan {
    /// Whether the workers are the ranks of a `torch.distributed` job.
    pub fn is_process_group(&self) -> bool {
        self.training.process_group.is_some()
    }

    /// Whether every worker restarts when one process is lost.
    pub fn restarts_together(&self) -> bool {
        self.is_averaging() || self.is_process_group()
    }

    /// Returns a copy of this plan with the model that the process group's script has built.
    ///
    /// # Errors
    /// Fails if the run has no process group, or its servers cannot hold the model.
    pub fn with_model(&self, variables: Vec<ModelVariable>) -> Result<Self, PlanError> {
        let mut plan = self.clone();
        let Some(ProcessGroup { revision }) = &mut plan.training.process_group else {
            let range = PlanError::range("the model", "defined twice", "only a process group may replace it");
            return range.map(|()| plan);
        };
        *revision += 1;
        let rule = |variable: &ModelVariable| match variable.is_statistic {
            true => UpdateRule::Change,
            false => UpdateRule::Optimizer { rate: 1.0, weight_decay: variable.is_frozen.then_some(0.0) },
        };
        let has_own_rules = variables.iter().any(|variable| variable.is_statistic || variable.is_frozen);
        let updates = if has_own_rules { variables.iter().map(rule).collect() } else { Vec::new() };
        let precisions = Precision::list(variables.iter().map(|variable| variable.precision));
        plan.codecs = plan.codecs.for_model(&precisions);
        let variable =
            |ModelVariable { name, shape, .. }| Variable { name, shape, initial: Initializer::Zeros };
        let variables = variables.into_iter().map(variable).collect();
        plan.model = Model { updates, precisions, ..Model::new(&self.model.name, variables) };
        plan.check().map(|()| plan)
    }

    /// Returns the first flag that is incompatible with a process group, and the reason.
    pub fn process_group_obstacle(&self) -> Option<(&'static str, &'static str)> {
        let (workers, interval) = (self.cluster.workers, self.training.interval);
        let rounds = if let Mode::Fedavg(fedavg) = &self.mode { Some(fedavg) } else { None };
        let is_supported =
            matches!(self.mode, Mode::Sync { .. } | Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedavg(_));
        let needs_all = "the script's collectives need every worker in every step";
        let obstacles = [
            (!is_supported, "this `--mode`", "use sync, async, ssp, diloco or fedavg"),
            (
                interval.is_some_and(|interval| matches!(interval.every, Cadence::Seconds(_))),
                "a time in `--sync-every`",
                "workers would synchronize at different steps and could deadlock against the script's collectives, \
                 so pass a number of steps",
            ),
            (self.cluster.membership != Membership::Fixed, "`--membership elastic`", needs_all),
            (matches!(self.mode, Mode::Sync { backup: 1.. }), "`--backup`", needs_all),
            (
                rounds.is_some_and(|round| [round.cohort, round.asked, round.quorum] != [workers; 3]),
                "a `--cohort`, `--fraction` or `--quorum` below the number of workers",
                needs_all,
            ),
            (rounds.is_some_and(|round| round.deadline_ms.is_some()), "`--round-deadline`", needs_all),
            (rounds.is_some_and(|round| round.hosting != Hosting::Fixed), "`--hosting balanced`", needs_all),
            (self.cluster.replicas > 0, "`--replicas`", "all workers restart when a server is lost"),
            (
                self.checkpoints.every != Cadence::Never,
                "`--checkpoint-every`",
                "the script saves and loads its own checkpoints",
            ),
            (
                self.is_averaging() && Patch::for_codec(self.codecs.pull).is_some(),
                "this `--pull-codec`",
                "in sync, use f32, bf16, f16 or int8",
            ),
        ];
        obstacles.into_iter().find(|&(is_set, ..)| is_set).map(|(_, flag, reason)| (flag, reason))
    }

    pub(super) fn check_process_group(&self) -> Result<(), PlanError> {
        match self.process_group_obstacle().filter(|_| self.is_process_group()) {
            Some((flag, reason)) => {
                PlanError::range("the run", format!("a process group with {flag}"), reason)
            }
            None => Ok(()),
        }
    }
}
