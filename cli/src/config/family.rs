//! Hands each step of planning a built-in model to the module of its family.

use std::sync::Arc;

use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{LocalWork, Plan};
use windlass_process::{Failure, Outcome};
use windlass_runs::evaluation::family::{Family, RunData};

use super::run_config::RunConfig;
use super::{hashed, hashed_defaults, learning_rate, recommender};

/// The default batch size of a worker.
pub(super) const BATCH_SIZE: u32 = 64;

impl RunConfig {
    /// The family of a new run's model, or `None` if the data has yet to decide it. A rank other than 0 may also lack
    /// the run of `--init-from`.
    pub(super) fn family(&self) -> Option<Family> {
        match &self.stored_plan {
            Some(plan) => Some(Family::of_plan(plan)),
            None if self.workload.has_custom_model() => Some(Family::Dense),
            None => Some(Family::of_model(&self.requested_model().ok()??)),
        }
    }

    /// Gives a draft the model and the defaults of its family, without reading the data.
    pub(super) fn draft_family(&self, plan: &mut Plan) -> Outcome<()> {
        let name = self.requested_model().ok().flatten().unwrap_or_default();
        match self.family() {
            Some(Family::Ratings) => self.draft_recommender(&name, plan),
            Some(Family::Hashed) => self.draft_hashed(&name, plan),
            Some(Family::Dense) | None => Ok(()),
        }
    }

    /// Takes the inputs and the outputs from the file of `--init-from`. The other families need its plan, and their data.
    pub(super) fn adopt_initial_names(&self, plan: &mut Plan) -> Outcome<()> {
        match Family::of_plan(plan) {
            Family::Dense => self.adopt_initial_model(plan),
            Family::Hashed | Family::Ratings => Ok(()),
        }
    }

    /// Reads the data, and fills in the model and the settings that depend on it.
    pub(super) fn add_data(&self, plan: &mut Plan) -> Outcome<Arc<dyn RunData>> {
        Ok(match (Family::of_plan(plan), plan.ratings().cloned()) {
            (_, Some(schema)) => Arc::new(self.add_ratings(plan, schema)?),
            (Family::Hashed, _) => Arc::new(self.add_hashed(plan)?),
            _ => Arc::new(self.add_dense(plan)?),
        })
    }

    /// The number of values in the column that partitions the training examples.
    pub(super) fn count_clients(&self, mut plan: Plan) -> Outcome<u32> {
        let count = match Family::of_plan(&plan) {
            Family::Hashed => self.count_hashed_clients(&mut plan)?,
            Family::Dense | Family::Ratings => self.count_dense_clients(&mut plan)?,
        };
        Ok(u32::try_from(count).unwrap_or(u32::MAX))
    }

    /// The default learning rate of a step with a single gradient, with which a comparison starts.
    pub(crate) fn base_lr(&self) -> Outcome<f64> {
        let optimizer = self.settings.optimization.optimizer;
        Ok(match self.family() {
            Some(Family::Hashed) => lr_of(&self.plan("any", None)?.plan),
            _ if self.settings.mode.name.is_federated() => LocalWork::default().rate,
            Some(Family::Ratings) => recommender::base_lr(self.recommender_optimizer(0.0)?),
            Some(Family::Dense) | None => learning_rate::base_lr(&optimizer),
        })
    }

    /// Checks that a study can train the model.
    pub(super) fn check_fit_for_study(&self) -> Outcome<()> {
        let (problem, hint) = match self.family().unwrap_or_default() {
            Family::Dense => return Ok(()),
            Family::Hashed => (
                "a study cannot train logistic, linear or fm, because they need an index of all data",
                "use `windlass train --mode fedavg`, or a script",
            ),
            Family::Ratings => (
                "a study cannot train `--model mf`, because federated modes do not support embedding tables",
                "use `windlass train` or `windlass join`",
            ),
        };
        Err(Failure::usage(problem).with_hint(hint))
    }

    /// The optimizer that the flags would give a plan's model.
    pub(super) fn optimizer_for(&self, plan: &Plan) -> Outcome<Optimizer> {
        match Family::of_plan(plan) {
            Family::Hashed => self.hashed_optimizer(plan.mode.local().is_some()),
            // The default depends on the data, so the run's own weight decay stands for it.
            Family::Ratings => {
                self.recommender_optimizer({ plan.optimizer }.weight_decay_mut().copied().unwrap_or_default())
            }
            Family::Dense => self.optimizer(),
        }
    }
}

/// The default batch size in the modes that push gradients, unless the data decides it.
pub(crate) fn batch_size(family: Family) -> u32 {
    if family == Family::Ratings { recommender::BATCH_SIZE } else { BATCH_SIZE }
}

/// A flag to retry a diverged run with: a tenth of its learning rate, and at most the default.
pub(crate) fn lower_lr_flag(plan: &Plan) -> String {
    let flag = if plan.mode.local().is_some() { "--local-lr" } else { "--lr" };
    // A tenth of 0.7 is 0.06999999999999999.
    format!("{flag} {}", hashed_defaults::rounded((lr_of(plan) / 10.0).min(default_lr(plan))))
}

/// The learning rate of a plan's gradient steps.
fn lr_of(plan: &Plan) -> f64 {
    plan.mode.local().map_or(plan.schedule.rate, |local| local.rate)
}

/// The highest default of [`lr_of`].
fn default_lr(plan: &Plan) -> f64 {
    match Family::of_plan(plan) {
        _ if plan.mode.local().is_some() => LocalWork::default().rate,
        Family::Ratings => recommender::default_lr(plan),
        Family::Dense | Family::Hashed => {
            learning_rate::default_lr(&plan.optimizer, &plan.mode, plan.cluster.workers)
        }
    }
}

/// The default examples between evaluations, unless that is one epoch or a part of it.
pub(super) fn evaluation_interval(plan: &Plan) -> Option<u64> {
    match Family::of_plan(plan) {
        Family::Hashed => Some(hashed::evaluation_interval(plan)),
        Family::Ratings => Some(recommender::evaluation_interval(plan)),
        Family::Dense => None,
    }
}

/// Adapts a stored plan to its number of clients, which may have changed with the workers.
pub(super) fn divide_among_clients(plan: &mut Plan) -> Outcome<()> {
    match Family::of_plan(plan) {
        Family::Hashed => hashed::divide_among_clients(plan),
        Family::Ratings => recommender::check_partitions(plan),
        Family::Dense => Ok(()),
    }
}
