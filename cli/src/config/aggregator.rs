//! Resolves the custom aggregation rule of a run.

use windlass_common::plan::{ClientWeighting, CustomRule, Plan};
use windlass_process::{Failure, Outcome, shell};
use windlass_ps::aggregator::rule::RuleSource;
use windlass_runs::ModeName;

use super::model_spec::ModelSpec;
use super::run_config::RunConfig;

impl RunConfig {
    /// Whether the flags of a new run select an aggregator, which needs every update in one server.
    pub(super) fn has_aggregator(&self) -> bool {
        self.settings.mode.name == ModeName::Fedavg
            && (self.rule_source().is_some() || self.settings.privacy.dp_clip.is_some())
    }

    /// The custom rule on the command line. In a comparison, the other modes ignore it.
    pub(crate) fn rule_source(&self) -> Option<&RuleSource> {
        let applies = !self.is_compared || self.settings.mode.name == ModeName::Fedavg;
        self.settings.federated.aggregate.custom.as_ref().filter(|_| applies)
    }

    /// The arguments that name the run's code, with a leading space, for the end of a command line.
    pub(crate) fn code_arguments(&self) -> String {
        rule_argument(self.rule_source()) + &self.workload.arguments()
    }

    /// The custom rule of a new run.
    pub(super) fn custom_rule(&self, script: Option<&ModelSpec>) -> Outcome<Option<CustomRule>> {
        let of_app = script.and_then(|script| script.aggregates.clone()).map(CustomRule::of_app);
        let rule = self.rule_source().map(RuleSource::identify).transpose()?.or(of_app);
        if rule.is_some() && self.settings.federated.client_weighting == Some(ClientWeighting::Uniform) {
            return Err(Failure::usage("`--client-weighting` cannot be used with a custom aggregation rule")
                .with_hint("weight the updates in the rule"));
        }
        Ok(rule)
    }

    /// Whether `--aggregate` agrees with the plan of a run that resumes.
    pub(super) fn has_rule_of(&self, plan: &Plan) -> bool {
        let planned = plan.aggregator.rule.clone().filter(|rule| !rule.is_of_app()).map(|rule| rule.name);
        self.settings.federated.aggregate.built_in == plan.aggregation.rule
            && self.rule_source().map(RuleSource::name) == planned
    }
}

/// The flag for this rule, with a leading space.
pub(crate) fn rule_argument(source: Option<&RuleSource>) -> String {
    source.map(|source| format!(" --aggregate {}", shell::word(&source.to_string()))).unwrap_or_default()
}
