//! Adapts a run's plan to a script that has opened a `torch.distributed` process group.

use windlass_common::plan::{CUSTOM_MODEL, Cadence, Membership, Model, Plan, ProcessGroup};
use windlass_process::{Failure, Outcome};

use super::model_spec::ModelSpec;
use super::run_config::RunConfig;
use crate::args::Flag;

const OWN_CHECKPOINTS: &str = "the script saves and loads its own checkpoints";
/// The flags that would have no effect, and why.
const IGNORED_FLAGS: [(&str, &str); 9] = [
    ("init-from", OWN_CHECKPOINTS),
    ("checkpoints", OWN_CHECKPOINTS),
    ("keep", OWN_CHECKPOINTS),
    ("partition", "the script partitions its own data"),
    ("evaluate-every", "the script evaluates its own model"),
    ("target", "the script evaluates its own model"),
    ("sampler", "every worker takes part in every round"),
    ("no-overlap", "the script decides when its collectives start"),
    ("overlap", "the script runs its own optimizer, so only `--in-flight 2` can hide its exchange"),
];
/// The stall timeout exceeds the script's own by this many seconds, so that the script reports the error.
const STALL_MARGIN_S: u64 = 60;

impl RunConfig {
    /// Replaces the defaults that a process group rules out.
    pub(super) fn apply_process_group_defaults(&self, plan: &mut Plan) {
        if !self.given.has(Flag::Membership) {
            plan.cluster.membership = Membership::Fixed;
        }
        if !self.given.has(Flag::CheckpointEvery) {
            (plan.checkpoints.every, plan.checkpoints.adaptive) = (Cadence::Never, false);
        }
    }

    /// Completes the plan of a new or resumed run, if the script has opened a process group.
    ///
    /// # Errors
    /// If a flag cannot be used with such a script.
    pub(crate) fn adapt_to_process_group(&self, script: &ModelSpec, plan: &mut Plan) -> Outcome<()> {
        let Some(timeout_s) = script.process_group_timeout_s else { return Ok(()) };
        plan.training.process_group = Some(ProcessGroup::default());
        plan.model = Model::new(CUSTOM_MODEL, script.variables.clone());
        self.apply_process_group_defaults(plan);
        if !plan.is_averaging() {
            // The types of the tensors are known only when the script defines its model.
            plan.codecs = self.settings.compression.codecs();
        }
        if !self.given.has(Flag::StallTimeout) {
            let stall_s = &mut plan.cluster.stall_deadline_s;
            *stall_s = (u64::from(timeout_s) + STALL_MARGIN_S).max(*stall_s);
        }
        match IGNORED_FLAGS.into_iter().find(|(flag, _)| self.given.has(flag)) {
            Some((flag, why)) => Err(rejected(&format!("`--{flag}`"), why)),
            None => check(plan),
        }
    }
}

/// Checks that the settings of a plan allow a process group.
pub(super) fn check(plan: &Plan) -> Outcome<()> {
    plan.process_group_obstacle().map_or(Ok(()), |(flag, why)| Err(rejected(flag, why)))
}

fn rejected(flag: &str, why: &str) -> Failure {
    Failure::usage(format!("{flag} cannot be used with a script that opens a process group")).with_hint(why)
}
