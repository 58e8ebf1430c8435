//! Decides which runs can correct stale steps on their workers.

use super::{CUSTOM_MODEL, Cadence, Mode, Plan, PlanError, ShareStrategy, StalenessScaling};
use crate::optimizer::Optimizer;

impl Plan {
    /// Whether the workers correct their steps with [`LookAhead`](crate::look_ahead::LookAhead).
    pub fn looks_ahead(&self) -> bool {
        self.mode.scaling() == Some(StalenessScaling::LookAhead)
    }

    /// The number of local steps in an update, as far as the correction takes them into account.
    ///
    /// An interval of time counts as arbitrarily many steps, so that an update's weight does not depend on a worker's
    /// speed. Plans before format 21 correct each update as if it were a single step.
    pub fn corrected_local_steps(&self) -> u64 {
        match self.training.interval.filter(|_| self.format >= 21).map(|interval| interval.every) {
            Some(Cadence::Steps(steps)) => steps,
            Some(Cadence::Seconds(_)) => u64::MAX,
            Some(Cadence::Never) | None => 1,
        }
    }

    /// Whether the workers of a built-in model run [`Self::optimizer`].
    pub fn has_optimizer_on_workers(&self) -> bool {
        self.looks_ahead() && self.model.name != CUSTOM_MODEL
    }

    /// The optimizer that the servers run.
    pub fn server_optimizer(&self) -> Optimizer {
        if self.has_optimizer_on_workers() { Optimizer::default() } else { self.optimizer }
    }

    /// Turns the correction on if the run can use it, and has no other remedy for stale steps.
    pub fn look_ahead_if_useful(&mut self) {
        let is_useful = match self.model.name == CUSTOM_MODEL {
            true => matches!(self.optimizer, Optimizer::Sgd(_)),
            false => self.optimizer.momentum().is_some(),
        };
        let has_stale_steps = self.cluster.workers_max() > 1 && self.mode.compensation().is_none();
        if is_useful
            && has_stale_steps
            && self.look_ahead_obstacle().is_none()
            && let Mode::Async { scaling, .. } | Mode::Ssp { scaling, .. } = &mut self.mode
        {
            *scaling = StalenessScaling::LookAhead;
        }
    }

    pub(super) fn check_look_ahead(&self) -> Result<(), PlanError> {
        match self.look_ahead_obstacle().filter(|_| self.looks_ahead()) {
            Some(hint) => PlanError::range("--staleness-scaling", StalenessScaling::LookAhead, hint),
            None => Ok(()),
        }
    }

    fn look_ahead_obstacle(&self) -> Option<&'static str> {
        if !matches!(self.mode, Mode::Async { .. } | Mode::Ssp { .. }) {
            Some("use it with `--mode async` or `--mode ssp`")
        } else if self.model.name == CUSTOM_MODEL {
            let hint = "use it with a script that runs its own optimizer, without share=\"gradients\" or `--overlap`";
            (self.training.share != Some(ShareStrategy::Updates)).then_some(hint)
        } else if self.hashed().is_some() || self.ratings().is_some() {
            Some("use another rule for a model with embedding tables, which the servers update")
        } else {
            self.optimizer
                .momentum()
                .is_none()
                .then_some("use it with `--optimizer momentum`, nesterov, adam or adamw")
        }
    }
}
