//! Applies the flags to the plan of a run that resumes.

use windlass_common::exit::Exit;
use windlass_common::plan::{CUSTOM_MODEL, Fedavg, Membership, Mode, Partition, Plan};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::evaluation::dataset;
use windlass_runs::evaluation::family::RunData;
use windlass_runs::evaluation::scorer::ClientSplit;

use super::data::{Planned, needs_its_workload};
use super::rules::{self, OnResume, RULES, Rule, Scope};
use super::run_config::{RunConfig, Workload};
use super::{federated, privacy, process_group};
use crate::args::Flag;

impl RunConfig {
    /// The plan with which a run resumes, before its data is loaded. Flags that the user omits keep the run's
    /// settings. `windlass join` is expected to repeat its first command, so there the defaults must match too.
    ///
    /// # Errors
    /// If a flag does not apply to the run, or would change a setting that is fixed.
    pub(crate) fn resumed_draft(&self, before: &Plan) -> Outcome<Plan> {
        if before.is_simulated() {
            return Err(Failure::usage("`--resume` cannot be used with a simulated run")
                .with_hint("start it again, which gives the same result"));
        }
        self.check_workload(before)?;
        match &self.stored_plan {
            Some(stored) if self.ranks.is_some() => {
                rules::check(self)?;
                let same_data =
                    Plan { data: before.data.clone(), clients: before.clients.clone(), ..stored.clone() };
                if let Some(what) = before.differs_in_training(&same_data) {
                    return Err(fixed_setting(before, &format!("`--plan` would change {what}")));
                }
            }
            _ => self.check_fixed_settings(before)?,
        }
        let mut plan = before.clone();
        self.change_schedule(&mut plan)?;
        self.change_operations(&mut plan);
        self.change_workers(&mut plan)?;
        self.change_test_data(&mut plan)?;
        if plan.is_process_group() {
            self.apply_process_group_defaults(&mut plan);
            process_group::check(&plan)?;
        }
        if let Some(flag) = plan.averaging_obstacle().filter(|_| plan.is_averaging()) {
            return Err(Failure::usage(format!(
                "`{flag}` cannot be used with a run whose strategy is \"average\""
            ))
            .with_hint("omit the flag, or start a new run with it"));
        }
        plan.check().or_exit(Exit::Usage)?;
        privacy::check_extension(before, &plan)?;
        Ok(plan)
    }

    /// The complete plan with which a run resumes.
    ///
    /// # Errors
    /// As [`Self::resumed_draft`], or if the data is not the run's.
    pub(crate) fn resumed_plan(&self, before: &Plan) -> Outcome<Planned> {
        let mut planned = self.with_data_of(self.resumed_draft(before)?)?;
        if let Some(scorer) = planned.data.as_ref().and_then(|data| data.in_memory()) {
            let plan = &mut planned.plan;
            if self.given.has(Flag::Scale)
                && self.scale_of(&plan.data.schema, &plan.model, scorer.train()) != plan.data.schema.scale
            {
                return Err(differing_flag(before, Flag::Scale, true));
            }
            if plan.clients.sizes.is_empty() {
                plan.clients.sizes = scorer.split().map(ClientSplit::sizes).unwrap_or_default();
            }
        }
        planned.plan.check().or_exit(Exit::Usage)?;
        Ok(planned)
    }

    /// The training flags that the user has typed, and for which this plan has another setting.
    pub(crate) fn flags_overridden_by(&self, plan: &Plan) -> Vec<Flag> {
        let (flags, federated) = (&self.settings.optimization, &self.settings.federated);
        let differs = |rule: &&Rule| match (rule.flag, &plan.mode) {
            (Flag::Lr, _) => self.lr().ok().flatten().is_some_and(|lr| lr != plan.schedule.rate),
            (Flag::LocalLr, mode) => mode.local().is_some_and(|local| local.rate != federated.local_lr),
            (Flag::Rounds, Mode::Fedavg(fedavg)) => federated.rounds != Some(fedavg.rounds),
            (Flag::Epochs, _) => flags.epochs != Some(plan.training.passes),
            (Flag::Schedule, _) => flags.schedule.as_ref() != Some(&plan.schedule.shape),
            (Flag::Warmup, _) => flags.warmup != Some(plan.schedule.warm_up),
            _ => matches!(rule.on_resume, OnResume::Keeps(agrees) if !agrees(self, plan)),
        };
        rules::typed(self).filter(differs).map(|rule| rule.flag).collect()
    }

    fn check_workload(&self, plan: &Plan) -> Outcome<()> {
        match (&self.workload, plan.model.name == CUSTOM_MODEL) {
            (Workload::BuiltIn, true) => {
                Err(needs_its_workload(plan).with_hint("add `-- python train.py`, or `--worker-program`"))
            }
            (Workload::Script { .. }, false) => {
                let message = format!(
                    "the run {} trains the built-in model {}, not a script",
                    plan.name, plan.model.name
                );
                Err(Failure::usage(message)
                    .with_hint("resume it without a script, or use another run directory"))
            }
            _ => Ok(()),
        }
    }

    fn check_fixed_settings(&self, plan: &Plan) -> Outcome<()> {
        let (scope, repeats_command) = (Scope::resuming(self, plan), self.ranks.is_some());
        for rule in RULES {
            let is_typed = self.given.has(rule.flag);
            match rule.check(scope, self.given.value(rule.flag)) {
                Err(failure) if is_typed => return Err(failure),
                Err(_) => continue,
                Ok(()) => {}
            }
            match rule.on_resume {
                OnResume::Rejected if is_typed && !repeats_command => {
                    return Err(Failure::usage(format!("`--{}` cannot be used with `--resume`", rule.flag))
                        .with_hint("it only applies to a new run, so omit it"));
                }
                OnResume::Keeps(agrees) if (is_typed || repeats_command) && !agrees(self, plan) => {
                    return Err(differing_flag(plan, rule.flag, is_typed));
                }
                _ => {}
            }
        }
        self.check_length()
    }

    /// Applies the new location of a test file. Adding one would change which examples are trained on.
    fn change_test_data(&self, plan: &mut Plan) -> Outcome<()> {
        let Some(path) = self.test_path()? else { return Ok(()) };
        let Some(stored) = dataset::test_path_mut(plan) else {
            return Err(fixed_setting(plan, "it started without `--test-data`"));
        };
        *stored = path;
        Ok(())
    }

    /// Applies the learning rates and the length of the run.
    fn change_schedule(&self, plan: &mut Plan) -> Outcome<()> {
        let (flags, federated) = (&self.settings.optimization, &self.settings.federated);
        if let (true, Some(lr)) = (self.given.has(Flag::Lr), self.lr()?) {
            plan.schedule.rate = lr;
        }
        if let Some(shape) = &flags.schedule {
            plan.schedule.shape = shape.clone();
        }
        plan.schedule.warm_up = flags.warmup.unwrap_or(plan.schedule.warm_up);
        plan.training.passes = flags.epochs.unwrap_or(plan.training.passes);
        if let (true, Some(local)) = (self.given.has(Flag::LocalLr), plan.mode.local_mut()) {
            local.rate = federated.local_lr;
        }
        if let Mode::Fedavg(fedavg) = &plan.mode {
            let from_epochs = flags.epochs.map(|_| federated::rounds_for_epochs(plan, fedavg));
            let rounds = federated.rounds.or(from_epochs).unwrap_or(fedavg.rounds);
            plan.mode = Mode::Fedavg(Fedavg { rounds, ..fedavg.clone() });
        }
        Ok(())
    }

    /// Applies the settings that do not affect what the run learns.
    fn change_operations(&self, plan: &mut Plan) {
        fn set<T>(is_typed: bool, setting: &mut T, value: T) {
            if is_typed {
                *setting = value;
            }
        }
        let (has, flags, cluster) = (|flag| self.given.has(flag), &self.settings.cluster, &mut plan.cluster);
        let servers = cluster.shard_servers().min(self.ranks.unwrap_or(u32::MAX));
        (cluster.servers, cluster.dedicated) =
            (self.specified_servers().unwrap_or(servers), self.server_nodes() > 0);
        cluster.shards_per_server = flags.shards_per_server.unwrap_or(cluster.shards_per_server);
        set(has(Flag::Replicas), &mut cluster.replicas, flags.replicas);
        set(has(Flag::JoinTimeout), &mut cluster.join_deadline_s, flags.join_timeout);
        set(has(Flag::RejoinTimeout), &mut cluster.rejoin_deadline_s, flags.rejoin_timeout);
        set(has(Flag::Lease), &mut cluster.lease_s, flags.lease);
        set(has(Flag::StallTimeout), &mut cluster.stall_deadline_s, flags.stall_timeout);
        set(has(Flag::NoSharedMemory), &mut plan.topology.shared_memory, false);
        set(has(Flag::NoOverlap), &mut plan.training.overlap, false);
        set(has(Flag::Overlap), &mut plan.training.overlap, true);
        set(has(Flag::CheckpointEvery), &mut plan.checkpoints.every, self.checkpoints.every);
        set(has(Flag::CheckpointEvery), &mut plan.checkpoints.adaptive, false);
        set(has(Flag::Keep), &mut plan.checkpoints.keep, self.checkpoints.keep);
        set(has(Flag::Log), &mut plan.log, self.log);
    }

    /// Applies the number of workers. Where each worker is one client, the number of clients follows it.
    fn change_workers(&self, plan: &mut Plan) -> Outcome<()> {
        let (before, clients) = (plan.cluster.workers, plan.clients.count);
        let Some(workers) = self.ranks.or(self.specified_workers()).filter(|&workers| workers != before)
        else {
            return Ok(());
        };
        let is_one_each =
            plan.clients.partition == Partition::Iid && clients == before && plan.mode.local().is_none();
        let impossible = |why: String| Failure::usage(format!("cannot resume with {workers} workers: {why}"));
        if self.workload.script().is_some() && plan.clients.partition != Partition::Iid {
            let partition = &plan.clients.partition;
            return Err(impossible(format!("`--partition {partition}` has divided the data among {before}")));
        }
        let is_fixed = plan.cluster.membership == Membership::Fixed;
        if plan.training.share.is_some() && plan.mode.local().is_some() && is_fixed {
            return Err(impossible(format!("each of the run's {before} workers is one federated client")));
        }
        plan.cluster.workers = workers;
        if !plan.topology.nodes.is_empty() {
            plan.topology.nodes = self.nodes_of(workers);
        }
        match plan.cluster.membership {
            Membership::Elastic { workers_max } if is_one_each && workers_max == before => {
                plan.cluster.membership = Membership::Elastic { workers_max: workers };
            }
            Membership::Elastic { workers_max } if workers > workers_max => {
                return Err(impossible(format!("the run started with `--workers-max {workers_max}`")));
            }
            _ => {}
        }
        if is_one_each {
            plan.clients.count = plan.cluster.workers_max();
            plan.clients.sizes.clear();
        } else if plan.clients.partition == Partition::Own {
            return Err(impossible(format!(
                "with `--partition own`, all {clients} workers are needed for their data"
            )));
        } else if workers > clients {
            return Err(impossible(format!("the data is partitioned among only {clients} clients")));
        }
        Ok(())
    }
}

fn differing_flag(plan: &Plan, flag: Flag, is_typed: bool) -> Failure {
    let problem = match is_typed {
        true => format!("`--{flag}` differs from the value that it started with"),
        false => format!("it started with a different `--{flag}`, which this command omits"),
    };
    fixed_setting(plan, &problem)
}

fn fixed_setting(plan: &Plan, problem: &str) -> Failure {
    Failure::usage(format!("cannot resume the run {}: {problem}", plan.name)).with_hint(
        "use the original settings, which are in its plan.toml, or start a new run in another directory",
    )
}
