//! Builds the part of a plan that follows from the flags, without loading any data.

use windlass_common::exit::Exit;
use windlass_common::plan::{
    Aggregation, CUSTOM_MODEL, Cluster, Data, Membership, Mode, Model, Partition, Plan, Sampler, Schema,
    ShareStrategy, StaleGradientPolicy, SyncInterval, Training, WORKERS_MAX,
};
use windlass_common::schedule::{Schedule, ScheduleShape};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::ModeName;

use super::family::BATCH_SIZE;
use super::learning_rate::default_lr;
use super::model_spec::ModelSpec;
use super::run_config::{DEFAULT_MODEL, RunConfig};
use super::{federated, privacy, rules};
use crate::args::{Flag, MembershipFlag, OrInf};

/// The default staleness bound of ssp.
const STALENESS: u64 = 4;
/// The number of clients in a draft, if the data has yet to decide it.
const DRAFT_CLIENTS: u32 = WORKERS_MAX;
/// The default number of epochs.
const EPOCHS: f64 = 8.0;

impl RunConfig {
    /// Checks the flags of a new run, and returns its plan with placeholders for the model and the data. This is
    /// fast, so mistakes are reported before data is loaded or a script is started.
    ///
    /// # Errors
    /// If a flag does not apply or is out of range.
    pub(crate) fn draft(&self, name: &str) -> Outcome<Plan> {
        rules::check(self)?;
        self.check_simulation()?;
        if let Some(stored) = &self.stored_plan {
            let plan = Plan { name: name.to_owned(), ..stored.clone() };
            plan.check().or_exit(Exit::Usage)?;
            return Ok(plan);
        }
        self.check_combinations()?;
        self.check_task()?;
        if self.counts_clients() {
            // Until the data is read, any number that the flags need will do.
            let flags = &self.settings.federated;
            let needed = [flags.cohort, flags.ask, flags.quorum, self.settings.cluster.workers_max]
                .into_iter()
                .flatten();
            return self.with_counted_clients(needed.fold(DRAFT_CLIENTS, u32::max)).draft(name);
        }
        let placeholder = ModelSpec::placeholder();
        let is_script = self.workload.script().is_some();
        let plan = self.skeleton(name, is_script.then_some(&placeholder))?;
        let mut checked = plan.clone();
        if is_script && checked.looks_ahead() {
            // Only the script knows whether it runs its own optimizer.
            checked.training.share = Some(ShareStrategy::Updates);
        }
        if let Mode::Fedavg(fedavg) = &mut checked.mode {
            if is_script {
                // Only the script knows how many clients there are to select from.
                (fedavg.cohort, fedavg.asked, fedavg.quorum) = (1, 1, 1);
                checked.aggregation = Aggregation::default();
                if let Some(privacy) = &mut checked.aggregator.privacy {
                    (fedavg.cohort, fedavg.asked, privacy.sampling_rate) =
                        (privacy.population, privacy.population, 1.0);
                }
            }
            if is_script || fedavg.sampler == Sampler::BySize {
                fedavg.sampler = Sampler::Uniform;
            }
        }
        checked.check().or_exit(Exit::Usage)?;
        Ok(plan)
    }

    /// Checks the values that are only valid together with others.
    fn check_combinations(&self) -> Outcome<()> {
        let settings = &self.settings;
        if settings.cluster.workers_max.is_some() && settings.cluster.membership == MembershipFlag::Fixed {
            return Err(Failure::usage("`--workers-max` requires `--membership elastic`"));
        }
        if self.schema().categories.len() < settings.data.categories.len() {
            return Err(Failure::usage("`--categories` names the same column twice")
                .with_hint("list all of its values in one flag"));
        }
        if settings.data.test_data.is_some()
            && (settings.federated.partition == Partition::Own || self.workload.has_custom_model())
        {
            return Err(Failure::usage("`--test-data` cannot be used if the workers load their own data")
                .with_hint("give each a directory with train.csv and test.csv"));
        }
        if self.batch_size().is_none() && !settings.mode.name.is_federated() {
            return Err(Failure::usage("`--batch-size inf` requires `--mode fedavg|fedbuff|fedasync`"));
        }
        if self.workload.script().is_some()
            && matches!(settings.federated.partition, Partition::Column { .. })
        {
            return Err(Failure::usage("`--partition column:NAME` cannot be used with a script")
                .with_hint("select each worker's rows in the script, and use `--partition own`"));
        }
        if settings.mode.balance && settings.federated.partition != Partition::Iid {
            let partition = &settings.federated.partition;
            return Err(Failure::usage(format!("`--balance` cannot be used with `--partition {partition}`"))
                .with_hint("each worker then owns its examples, so remove one of the flags"));
        }
        if settings.mode.balance && settings.mode.in_flight.is_some_and(|pushes| pushes > 1) {
            return Err(Failure::usage("`--balance` cannot be used with `--in-flight 2`").with_hint(
                "the claim for a batch would wait for the last push, so remove one of the flags",
            ));
        }
        match settings.federated.fraction {
            Some(fraction) if !(0.0..=1.0).contains(&fraction) => {
                Err(Failure::usage(format!("`--fraction` must be between 0 and 1, not {fraction}")))
            }
            _ => self.check_length(),
        }
    }

    /// Checks that the length of the run is specified only once.
    pub(super) fn check_length(&self) -> Outcome<()> {
        if self.settings.federated.rounds.is_some() && self.settings.optimization.epochs.is_some() {
            return Err(Failure::usage("`--rounds` and `--epochs` both set the length of the run")
                .with_hint("use only one of them"));
        }
        Ok(())
    }

    /// The unchecked plan, with placeholders for the model and the data.
    pub(super) fn skeleton(&self, name: &str, script: Option<&ModelSpec>) -> Outcome<Plan> {
        let (settings, flags) = (&self.settings, &self.settings.optimization);
        let mode = self.mode(script);
        let optimizer = match script.and_then(|script| script.optimizer.as_ref()) {
            Some(text) => text.parse().or_fail(Exit::Input, "the script's optimizer")?,
            None => self.optimizer()?,
        };
        // A script applies its own learning rate and schedule, and so do federated clients.
        let is_constant = script.is_some() || settings.mode.name.is_federated();
        let default_lr = default_lr(&optimizer, &mode, settings.cluster.workers);
        let default_lr = script.map_or(default_lr, |script| {
            let has_server_optimizer = script.share.is_some() || self.given.has(Flag::Optimizer);
            let uses_default = mode.local().is_some() && script.optimizer.is_none() && has_server_optimizer;
            script.lr.unwrap_or(if uses_default { default_lr } else { 1.0 })
        });
        let schedule = Schedule {
            rate: self.lr()?.unwrap_or(default_lr),
            warm_up: flags.warmup.unwrap_or(if is_constant { 0.0 } else { Schedule::default().warm_up }),
            shape: flags.schedule.clone().unwrap_or(if is_constant {
                ScheduleShape::Constant
            } else {
                ScheduleShape::default()
            }),
        };
        let is_open_ended = script.is_some_and(|script| {
            settings.mode.name != ModeName::Fedavg || script.share.is_some() && script.rounds.is_none()
        });
        let in_flight = settings.mode.in_flight.unwrap_or(1);
        let training = Training {
            batch: self.batch_size().unwrap_or(BATCH_SIZE),
            passes: if is_open_ended { f64::INFINITY } else { flags.epochs.unwrap_or(EPOCHS) },
            compute_threads: settings.cluster.compute_threads,
            evaluate_every: flags.evaluate_every.unwrap_or(1),
            evaluate_early: false,
            overlap: !settings.compression.no_overlap,
            balance: settings.mode.balance,
            interval: settings.mode.sync_every.map(|every| SyncInterval { every, in_flight }),
            share: script.and_then(|script| script.share),
            process_group: None,
        };
        let built_in = settings.data.model.as_deref().unwrap_or(DEFAULT_MODEL);
        let model_name = if self.workload.has_custom_model() { CUSTOM_MODEL } else { built_in };
        let model = Model::new(model_name, ModelSpec::placeholder().variables);
        let mut plan = Plan {
            format: self.plan_format(),
            metric: flags.metric.clone(),
            name: name.to_owned(),
            seed: flags.seed,
            aggregation: federated::aggregation(self),
            aggregator: Default::default(),
            study: None,
            topology: self.topology(),
            mode,
            cluster: self.cluster(self.servers_max()),
            clients: federated::clients(self, script),
            log: self.log,
            heterogeneity: federated::heterogeneity(settings),
            training,
            codecs: settings.compression.codecs().for_model(script.map_or(&[], |script| &script.precisions)),
            optimizer,
            schedule,
            checkpoints: self.checkpoints,
            data: Data {
                path: String::new(),
                label_column: settings.data.label_column.clone(),
                validation: settings.data.validation,
                train_examples: 1,
                fingerprint: String::new(),
                schema: Schema {
                    test_path: self.test_path()?,
                    legacy_tables: self.continues_legacy_tables(),
                    ..self.schema()
                },
            },
            model,
        };
        plan.simulate_servers();
        plan.aggregator.rule = self.custom_rule(script)?;
        privacy::draft(settings.privacy, &self.given, &mut plan)?;
        self.draft_family(&mut plan)?;
        if !self.given.has(Flag::StalenessScaling) {
            plan.look_ahead_if_useful();
        }
        Ok(plan)
    }

    fn cluster(&self, servers: u32) -> Cluster {
        let flags = &self.settings.cluster;
        Cluster {
            servers,
            dedicated: self.server_nodes() > 0,
            shards_per_server: flags.shards_per_server.unwrap_or(1),
            replicas: flags.replicas,
            workers: flags.workers,
            membership: match flags.membership {
                MembershipFlag::Fixed => Membership::Fixed,
                MembershipFlag::Elastic => {
                    Membership::Elastic { workers_max: flags.workers_max.unwrap_or(flags.workers) }
                }
            },
            join_deadline_s: flags.join_timeout,
            rejoin_deadline_s: flags.rejoin_timeout,
            lease_s: flags.lease,
            stall_deadline_s: flags.stall_timeout,
        }
    }

    fn mode(&self, script: Option<&ModelSpec>) -> Mode {
        let flags = &self.settings.mode;
        let (scaling, compensation) = (self.staleness_scaling(), flags.compensate);
        // With local steps, the workers overlap their pushes themselves.
        let in_flight = flags.in_flight.filter(|_| flags.sync_every.is_none()).unwrap_or(1);
        let buffer = flags.buffer.unwrap_or(self.settings.cluster.workers);
        match flags.name {
            ModeName::Sync | ModeName::Diloco => Mode::Sync { backup: flags.backup.unwrap_or(0) },
            ModeName::Async => Mode::Async { scaling, compensation, in_flight },
            ModeName::Ssp => {
                let staleness = flags.staleness.map_or(Some(STALENESS), |OrInf(bound)| bound);
                Mode::Ssp { staleness, scaling, compensation, in_flight }
            }
            ModeName::Softsync => Mode::Softsync { buffer, scaling, stale: StaleGradientPolicy::Kept },
            ModeName::Batchsync => Mode::Softsync { buffer, scaling, stale: StaleGradientPolicy::Late },
            ModeName::Fedavg => Mode::Fedavg(federated::fedavg(self, script)),
            ModeName::Fedbuff => Mode::Fedbuff { buffer, scaling, local: federated::local_work(self) },
            ModeName::Fedasync => Mode::Fedasync { scaling, local: federated::local_work(self) },
        }
    }
}
