//! Adjusts or points out settings that may not suit a run.

use windlass_common::plan::{FeatureScale, Partition, Plan};
use windlass_process::remark_once;

use super::run_config::{DEFAULT_MODEL, RunConfig};
use crate::args::Flag;

/// A model needs roughly this many steps to converge on a small table.
const STEPS_MIN: f64 = 200.0;

impl RunConfig {
    /// The default number of epochs is too low for a small table. Raises it if the model was chosen for the data and
    /// the run is not part of a comparison, and otherwise only points that out.
    pub(super) fn lengthen_short_run(&self, plan: &mut Plan) {
        let has_default_length = self.settings.optimization.epochs.is_none()
            && self.budget.is_none()
            && plan.mode.local().is_none();
        let global_batch = u64::from(plan.training.batch) * u64::from(plan.cluster.workers);
        // Batches span epochs, but a worker's batch is never larger than its data.
        let examples = plan.data.train_examples as f64;
        let examples_per_step = examples.min(global_batch as f64);
        let steps = (plan.training.passes * examples / examples_per_step).round();
        let epochs = (STEPS_MIN * examples_per_step / examples).ceil();
        if !has_default_length || plan.data.schema.features.is_empty() || steps >= STEPS_MIN / 2.0 {
            return;
        }
        let is_chosen = !self.given.has(Flag::Model)
            && !self.given.has(Flag::InitFrom)
            && plan.model.name != DEFAULT_MODEL;
        if is_chosen && !self.is_compared {
            plan.training.passes = epochs;
            remark_once(&format!(
                "note: using `--epochs {epochs}` for this small table; if accuracy is low, raise it"
            ));
        } else {
            remark_once(&format!(
                "note: this small table gives each worker only about {steps} steps; if accuracy is low, try `--epochs {epochs}`"
            ));
        }
    }

    pub(super) fn note_unused_links(&self, plan: &Plan) {
        let is_users_own = !self.is_compared && !plan.measures_step_time();
        if plan.heterogeneity.has_links() && !plan.links().has_links() && is_users_own {
            remark_once("note: a single worker shares its node with the servers, so it pays for no link");
        }
    }

    /// Points out the examples that are left over when they are divided into equal parts.
    pub(super) fn note_omitted_examples(plan: &Plan, examples: u64) {
        let (partition, unused) = (&plan.clients.partition, examples % u64::from(plan.clients.count));
        if matches!(partition, Partition::Dirichlet { .. }) && unused > 0 {
            remark_once(&format!(
                "note: `--partition {partition}` makes equal parts, and omits {unused} of the {examples} examples"
            ));
        }
    }

    /// Points out that a wide table of small integers is treated as images.
    pub(super) fn note_pixel_scaling(&self, plan: &Plan) {
        let is_pixels = |scale: &FeatureScale| scale.deviations.iter().all(|&deviation| deviation == 255.0);
        let is_undivided =
            self.has_sample && plan.data.schema.scale.is_none() && !plan.data.schema.features.is_empty();
        if self.settings.data.scale.is_none() && is_undivided {
            remark_once(
                "warning: the sample looks like pixels between 0 and 1, so the sites' features are not \
                 scaled [feature-scale]\n\
                 hint: pass `--scale pixels` if theirs range up to 255, and `--scale none` if not",
            );
        } else if self.settings.data.scale.is_none() && plan.data.schema.scale.as_ref().is_some_and(is_pixels)
        {
            remark_once(
                "note: the features are divided by 255; if they are not 8-bit pixels, try `--scale standard`",
            );
        }
    }
}
