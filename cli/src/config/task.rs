//! Decides from the flags whether the label is a class or a number.

use windlass_common::metric::RMSE;
use windlass_process::{Failure, Outcome};
use windlass_runs::evaluation::family::Family;
use windlass_worker::models::HashedModel;

use super::run_config::RunConfig;
use crate::args::Task;

impl RunConfig {
    /// The task that the flags ask for, or `None` if the labels decide.
    pub(super) fn task(&self) -> Option<Task> {
        let (flags, metric) = (&self.settings.data, &self.settings.optimization.metric);
        let is_regression = flags.model.as_deref() == Some(HashedModel::LINEAR)
            || metric.as_ref().is_some_and(|metric| metric.name == RMSE);
        let has_classes = !flags.classes.is_empty();
        flags
            .task
            .or(is_regression.then_some(Task::Regression))
            .or(has_classes.then_some(Task::Classification))
    }

    /// Checks that the model and the other flags allow the task.
    pub(super) fn check_task(&self) -> Outcome<()> {
        let flags = &self.settings.data;
        let (problem, hint) = match (flags.task, self.family()) {
            (Some(_), _) if self.workload.has_custom_model() => {
                ("`--task` cannot be used with a custom model", "remove the flag")
            }
            (Some(Task::Classification), Some(Family::Ratings)) => {
                ("`--model mf` predicts only numbers", "to classify, use `--model fm:FACTORS`")
            }
            (Some(Task::Regression), Some(Family::Dense)) => (
                "dense models predict only classes",
                "for a regression, use `--model linear` or `--model fm:FACTORS`",
            ),
            (_, None | Some(Family::Hashed))
                if self.task() == Some(Task::Regression) && !flags.classes.is_empty() =>
            {
                (
                    "`--classes` cannot be used with a regression",
                    "remove the flag, or pass `--task classification`",
                )
            }
            _ => return Ok(()),
        };
        Err(Failure::usage(problem).with_hint(hint))
    }
}
