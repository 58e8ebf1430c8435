//! Checks the flags of a simulated run, and derives the run that measures its step time.

use windlass_common::plan::{Partition, StepTime};
use windlass_process::{Failure, Outcome};

use super::run_config::RunConfig;
use crate::args::Flag;

const NO_FAULTS: &str = "no process of a simulated cluster fails, so remove it";
/// The flags that a plan does not store, and that a simulated run cannot follow.
const REJECTED_FLAGS: [(&str, &str); 4] = [
    ("restarts", NO_FAULTS),
    ("checkpoints", NO_FAULTS),
    ("keep", NO_FAULTS),
    ("target", "the run would stop at a different step each time, so use `windlass compare --target`"),
];

impl RunConfig {
    /// Whether the run is simulated, or measures the step time for one that is.
    pub(crate) fn is_simulation(&self) -> bool {
        let is_stored = self.stored_plan.as_ref().is_some_and(|plan| plan.heterogeneity.simulation.is_some());
        self.settings.emulation.simulate || is_stored
    }

    /// Whether the step time has to be measured before the run can be simulated.
    pub(crate) fn lacks_step_time(&self) -> bool {
        self.settings.emulation.simulate && self.settings.emulation.step_time.is_none()
    }

    /// Continues as if the user had passed this step time.
    pub(crate) fn set_step_time(&mut self, step_time: StepTime) {
        self.settings.emulation.step_time = Some(step_time);
        self.given.set(&Flag::StepTime.to_string(), step_time);
    }

    /// The same training on one worker, which ends once it has measured its steps.
    pub(crate) fn for_measurement(&self) -> Self {
        let mut config = self.clone();
        let settings = &mut config.settings;
        (settings.cluster.workers, settings.cluster.servers) = (1, None);
        (settings.mode.backup, settings.mode.buffer, settings.emulation.slow_workers) = (None, None, 0);
        let federated = &mut settings.federated;
        (federated.cohort, federated.ask, federated.quorum) = (None, None, None);
        if self.workload.script().is_some() && federated.partition != Partition::Own {
            federated.partition = Partition::Iid;
        }
        // A local step takes no longer if its update is private or robust, but such rounds need several clients.
        (federated.aggregate, settings.privacy) = Default::default();
        config
    }

    pub(super) fn check_simulation(&self) -> Outcome<()> {
        if self.stored_plan.as_ref().is_some_and(|plan| plan.measures_step_time()) {
            return Err(Failure::usage("the plan is simulated, but has no step time")
                .with_hint("make it again with `--step-time`"));
        }
        match REJECTED_FLAGS.into_iter().find(|(flag, _)| self.is_simulation() && self.given.has(flag)) {
            Some((flag, hint)) => {
                Err(Failure::usage(format!("`--simulate` cannot be used with `--{flag}`")).with_hint(hint))
            }
            None => Ok(()),
        }
    }
}
