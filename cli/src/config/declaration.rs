//! Checks the flags whose validity depends on what a script declares when it joins.

use windlass_common::codec::Codec;
use windlass_common::plan::{Hosting, Mode, Plan};
use windlass_common::schedule::ScheduleShape;
use windlass_process::{Failure, Outcome};

use super::federated::cohort_of;
use super::model_spec::ModelSpec;
use super::rules::RULES;
use super::run_config::RunConfig;
use crate::args::{Flag, is_listed};

/// The flags that configure the servers' optimizer.
const OPTIMIZER_FLAGS: [Flag; 5] =
    [Flag::Optimizer, Flag::Lr, Flag::WeightDecay, Flag::Schedule, Flag::Warmup];
/// The only flags of a plan that have an effect if Windlass just delivers the messages of a Flower app.
const FLOWER_LOOP_FLAGS: &str =
    "name run-dir log mode workers servers seed local-lr join-timeout rejoin-timeout lease";

impl RunConfig {
    /// Checks the flags against a script's declaration, for the plan of a new or resumed run.
    ///
    /// # Errors
    /// If a flag contradicts the script, or would have no effect on it.
    pub(crate) fn check_declaration(&self, script: &ModelSpec, plan: &Plan) -> Outcome<()> {
        if plan.clients.driven_by_app {
            self.check_flower_loop()?;
        }
        if self.given.has(Flag::Partition) && script.share.is_none() {
            return Err(Failure::usage("`--partition` cannot be used with train_clients() or a Flower app")
                .with_hint("each client loads its own data, so partition it in the script"));
        }
        if self.given.has(Flag::Rounds) && script.has_client_state {
            return Err(Failure::usage("`--rounds` cannot be used with a Flower app")
                .with_hint("its ServerApp decides the rounds, so use `--run-config`"));
        }
        if plan.mode.local().is_some_and(|local| local.passes > 1) {
            if script.share.is_none() {
                return Err(Failure::usage(
                    "`--local-epochs` cannot be used with train_clients() or a Flower app",
                )
                .with_hint("set the epochs in the function that trains a client"));
            }
            if plan.training.interval.is_some() {
                return Err(Failure::usage("`--local-epochs` cannot be used with `--sync-every`")
                    .with_hint("both set the length of a round, so remove one"));
            }
        }
        if script.share.is_none() && plan.mode.local().is_some() && self.given.has(Flag::SyncEvery) {
            return Err(Failure::usage("`--sync-every` cannot be used with train_clients() or a Flower app")
                .with_hint("the function that trains a client decides the length of a round"));
        }
        let planned = plan.aggregator.rule.as_ref().filter(|rule| rule.is_of_app());
        if script.aggregates.as_ref() != planned.map(|rule| &rule.name) {
            return Err(Failure::usage("the app's strategy conflicts with the run's aggregation rule")
                .with_hint("omit `--aggregate`, and resume a run only with its original strategy"));
        }
        if let Some(strategy) = &script.aggregates {
            let conflicts = [
                ("--push-codec", plan.codecs.push != Codec::F32),
                ("--dp-clip", plan.aggregator.privacy.is_some()),
                ("--weight-max", plan.aggregation.weight_max.is_some()),
            ];
            if let Some((flag, _)) = conflicts.into_iter().find(|&(_, is_set)| is_set) {
                return Err(Failure::usage(format!("`{flag}` cannot be used with the strategy {strategy}"))
                    .with_hint("it aggregates the clients' exact replies itself, so omit the flag"));
            }
        }
        let optimizer_flag = OPTIMIZER_FLAGS.into_iter().find(|flag| self.given.has(flag));
        if let (Some(flag), Some(optimizer)) = (optimizer_flag, &script.optimizer) {
            let message = format!("`--{flag}` conflicts with the script's own server optimizer, {optimizer}");
            return Err(Failure::usage(message).with_hint("omit the flag, and set this in the script"));
        }
        if self.settings.federated.hosting == Some(Hosting::Balanced) && script.needs_fixed_hosting() {
            return Err(Failure::usage("`--hosting balanced` cannot be used with this script")
                .with_hint("a client's data or state exists only on its worker, so use `--hosting fixed`"));
        }
        let is_constant = plan.schedule.shape == ScheduleShape::Constant && plan.schedule.warm_up == 0.0;
        if plan.mode.local().is_some() && plan.is_open() && !is_constant {
            let message =
                "`--schedule` and `--warmup` require the length of the run, which only the script knows";
            return Err(Failure::usage(message).with_hint(
                "pass `--rounds` in fedavg, or schedule the learning rate of the script's optimizer instead",
            ));
        }
        Ok(())
    }

    fn check_flower_loop(&self) -> Outcome<()> {
        let rejected = |what: &str| {
            Failure::usage(format!(
                "`{what}` cannot be used with a Flower app that has its own loop or a `server_fn`"
            ))
        };
        if self.is_compared {
            return Err(
                rejected("windlass compare").with_hint("Windlass sees no metrics, so use `windlass flower`")
            );
        }
        let mut flags = RULES.iter().map(|rule| rule.flag.to_string()).chain(["checkpoints".into()]);
        match flags.find(|flag| self.given.has(flag) && !is_listed(flag, FLOWER_LOOP_FLAGS)) {
            Some(flag) => Err(rejected(&format!("--{flag}")).with_hint(
                "the ServerApp selects its clients, aggregates, evaluates and saves, so omit the flag",
            )),
            None => Ok(()),
        }
    }

    /// The counts for which a script differs from the run that it resumes: their names, the run's and the script's.
    pub(crate) fn changed_counts(
        &self,
        script: &ModelSpec,
        plan: &Plan,
    ) -> impl Iterator<Item = (&'static str, u64, u64)> {
        let mut counts = vec![("clients", u64::from(plan.clients.count), script.clients.map(u64::from))];
        if let Mode::Fedavg(fedavg) = &plan.mode {
            let cohort =
                script.cohort.or(script.fraction.map(|fraction| cohort_of(fraction, plan.clients.count)));
            counts.push(("rounds", fedavg.rounds, script.rounds.filter(|_| !self.given.has(Flag::Rounds))));
            counts.push(("clients per round", fedavg.cohort.into(), cohort.map(u64::from)));
        }
        counts.into_iter().filter_map(|(name, planned, asked)| {
            Some((name, planned, asked.filter(|&asked| asked != planned)?))
        })
    }
}
