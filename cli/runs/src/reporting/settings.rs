//! Lists the settings of a run, so that a report can show where runs differ.
//!
//! The parts of the plan are destructured in full, so a new field does not compile until it is listed here.

use std::fmt::Display;

use windlass_common::codec::Codec;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{
    AggregationRule, CUSTOM_MODEL, Cadence, Checkpoints, ClientWeighting, Clients, Cluster, Codecs, Data,
    EVALUATE_AT_ENDS, Fedavg, HashedSchema, Heterogeneity, Hosting, JOIN_TIMEOUT_S, KEEP_ALL, LEASE_S,
    LocalWork, LogRetention, Membership, Mode, Model, Partition, Plan, REJOIN_TIMEOUT_S, RatingSchema,
    STALL_TIMEOUT_S, Sampler, Simulation, StalenessScaling, StragglerWork, Study, SyncInterval, Training,
};
use windlass_common::records::{InitialModel, Machine, Summary};
use windlass_common::schedule::{Schedule, ScheduleShape};
use windlass_process::shell;
use windlass_report::format::{pluralize, with_commas};
use windlass_report::{BUDGET_TOLERANCE, Setting, SettingKind};
use windlass_worker::data::LABEL_COLUMN;
use xxhash_rust::xxh3::xxh3_64;

use crate::ModeName;
use crate::run_dir::is_script_plan;
use crate::work::{batch_size, examples_in_epochs, planned_examples, pushes_per_update};

/// The batch size and the effective batch size. A script's are means that follow from its summary.
pub(super) fn batch_sizes(plan: &Plan, summary: &Summary) -> Option<(u64, u64)> {
    if plan.study.is_some() {
        // The server does not know the sizes of the sites' data.
        return None;
    }
    let takes_local_steps = plan.mode.local().is_some() || plan.training.interval.is_some();
    if !is_script_plan(plan) {
        let batch = batch_size(plan);
        return Some((batch, if takes_local_steps { batch } else { batch * pushes_per_update(plan) }));
    }
    let mean = |count: u64| (count > 0 && !takes_local_steps).then(|| (summary.examples + count / 2) / count);
    mean(summary.pushes.saturating_sub(summary.pushes_late + summary.pushes_void)).zip(mean(summary.steps))
}

/// The examples that a run was given. FedAvg's whole rounds count as its epochs if they are close to them.
pub(super) fn budget(plan: &Plan) -> Option<u64> {
    let (planned, in_epochs) = (planned_examples(plan)?, examples_in_epochs(plan));
    let is_close = planned.max(in_epochs) as f64 <= planned.min(in_epochs) as f64 * BUDGET_TOLERANCE;
    Some(if is_close { in_epochs } else { planned })
}

/// Every setting that applies to a run, except its name and its seed. Those that are off are omitted.
pub fn of_run(plan: &Plan, summary: &Summary, initial: Option<&InitialModel>) -> Vec<Setting> {
    let Plan {
        format: _,
        name: _,
        seed: _,
        metric: _,
        log,
        mode,
        aggregation,
        aggregator,
        study,
        topology,
        cluster,
        clients,
        heterogeneity,
        training,
        codecs,
        optimizer,
        schedule,
        checkpoints,
        data,
        model,
    } = plan;
    let mut list =
        List { settings: Vec::new(), kind: SettingKind::Training, is_script: is_script_plan(plan) };
    if let Some((batch, effective)) = batch_sizes(plan, summary) {
        // A script's sizes are measured, and vary a little with its last batches.
        let (name, kind) = if list.is_script {
            ("mean batch size", SettingKind::Derived)
        } else {
            ("batch-size", list.kind)
        };
        list.of(kind).add(name, batch);
        list.of(SettingKind::Derived).add("effective batch size", effective);
    }
    list.of(SettingKind::Training).optimizers(plan, optimizer, schedule);
    if aggregation.rule != AggregationRule::Mean {
        list.add("aggregate", aggregation.rule);
    }
    if let Some(rule) = &aggregator.rule {
        list.add("aggregate", &rule.name);
        list.of(SettingKind::Derived).add_some("hash of the rule", rule.source_hash.get(..8));
        list.of(SettingKind::Training);
    }
    list.add_some("norm-max", aggregation.norm_max);
    list.add_some("weight-max", aggregation.weight_max);
    if let Some(privacy) = plan.aggregator.privacy {
        list.add("dp-clip", privacy.clip);
        list.add_some("dp-epsilon", privacy.epsilon_max);
        list.add("dp-delta", privacy.delta);
        // The noise usually follows from the budget.
        let kind = privacy.epsilon_max.map_or(SettingKind::Training, |_| SettingKind::Derived);
        list.of(kind).add("dp-noise", (privacy.noise * 1e4).round() / 1e4);
        list.of(SettingKind::Training);
    }
    if let (Mode::Fedavg(fedavg), None) = (mode, study) {
        match plan.is_open() {
            true => list.of(SettingKind::Derived).add_unless("rounds", summary.rounds, 0),
            false if list.is_script => list.add("rounds", fedavg.rounds),
            false => list.of(SettingKind::Derived).add("rounds", fedavg.rounds),
        }
    }
    list.of(SettingKind::Training).mode(plan, mode);
    list.training(plan, training, *codecs);
    list.of(SettingKind::Model).add_some("model", describe_model(plan, initial));
    list.model(model, summary);
    list.of(SettingKind::Data).data(plan, data, clients);
    list.of(SettingKind::Cluster).cluster(plan, summary);
    if plan.uses_shared_memory() && !plan.is_simulated() {
        list.add("shared memory", "on");
    }
    list.emulation(heterogeneity);
    list.of(SettingKind::Derived).add_some("nodes", topology.node_count());
    list.of(SettingKind::Training).operations(cluster, checkpoints, *log);
    study.iter().for_each(|study| list.study(plan, study));
    list.settings
}

struct List {
    settings: Vec<Setting>,
    /// The kind of the settings that are added next.
    kind: SettingKind,
    /// Whether the plan has only placeholders for what a script decides.
    is_script: bool,
}

impl List {
    fn of(&mut self, kind: SettingKind) -> &mut Self {
        self.kind = kind;
        self
    }

    fn add(&mut self, name: &str, value: impl Display) {
        self.settings.push(Setting { name: name.to_owned(), value: value.to_string(), kind: self.kind });
    }

    fn add_some(&mut self, name: &str, value: Option<impl Display>) {
        value.into_iter().for_each(|value| self.add(name, value));
    }

    fn add_unless<T: Display + PartialEq>(&mut self, name: &str, value: T, off: T) {
        self.add_some(name, (value != off).then_some(value));
    }

    fn optimizers(
        &mut self,
        plan: &Plan,
        optimizer: &Optimizer,
        Schedule { rate, warm_up, shape }: &Schedule,
    ) {
        let has_defaults = optimizer.name().parse().is_ok_and(|default: Optimizer| default == *optimizer);
        let optimizer = if has_defaults { optimizer.name().to_owned() } else { optimizer.to_string() };
        let names = match plan.mode.local() {
            Some(local) => {
                if !self.is_script {
                    self.add("lr", local.rate);
                    self.add("optimizer", "sgd");
                }
                ["server-lr", "server optimizer", "server schedule", "server warmup"]
            }
            None if plan.training.interval.is_some() => {
                ["outer lr", "outer optimizer", "outer schedule", "outer warmup"]
            }
            None if self.is_script => {
                return self.add_unless("optimizer on the servers", optimizer.as_str(), "sgd");
            }
            None => ["lr", "optimizer", "schedule", "warmup"],
        };
        self.add(names[0], rate);
        self.add(names[1], optimizer);
        self.add_unless(names[2], shape, &ScheduleShape::Constant);
        self.add_unless(names[3], *warm_up, 0.0);
    }

    fn mode(&mut self, plan: &Plan, mode: &Mode) {
        self.add_some("compensate", mode.compensation());
        self.add_unless("in-flight", mode.in_flight(), 1);
        let scaling = match mode {
            Mode::Sync { backup } => return self.add_unless("backup", *backup, 0),
            Mode::Async { scaling, compensation: _, in_flight: _ } | Mode::Fedasync { scaling, local: _ } => {
                *scaling
            }
            Mode::Ssp { staleness, scaling, compensation: _, in_flight: _ } => {
                self.add("staleness", staleness.map_or("inf".to_owned(), |bound| bound.to_string()));
                *scaling
            }
            Mode::Softsync { buffer, scaling, stale: _ } | Mode::Fedbuff { buffer, scaling, local: _ } => {
                self.add("buffer", buffer);
                *scaling
            }
            Mode::Fedavg(fedavg) => {
                self.rounds(fedavg);
                StalenessScaling::None
            }
        };
        // From format 14 on, the default of async and ssp depends on the model, so `none` is worth naming too.
        let has_choice = plan.format >= 14 && matches!(mode, Mode::Async { .. } | Mode::Ssp { .. });
        if scaling != StalenessScaling::None || has_choice {
            self.add("staleness-scaling", scaling);
        }
        match mode.local() {
            Some(local) if self.is_script => self.add_unless("local-epochs", local.passes, 1),
            Some(local) => self.local_work(local),
            None => {}
        }
    }

    fn rounds(&mut self, fedavg: &Fedavg) {
        let Fedavg { rounds: _, cohort, asked, quorum, deadline_ms, sampler, weights, hosting, local: _ } =
            fedavg;
        self.add("cohort", cohort);
        self.add_unless("ask", asked, cohort);
        self.add_unless("quorum", quorum, cohort);
        self.add_some("round-deadline", deadline_ms.map(|ms| format!("{ms}ms")));
        match sampler {
            Sampler::Uniform => {}
            Sampler::BySize => self.add("sampler", "by-size"),
            Sampler::RoundRobin => self.add("sampler", "round-robin"),
            Sampler::List { rounds } => self.add("sampler", format!("list {}", digest(rounds))),
        }
        self.add_unless("client-weighting", word(weights), word(&ClientWeighting::default()));
        self.add_unless("hosting", word(hosting), word(&Hosting::default()));
    }

    /// Replaces the settings that are only placeholders in a study with those that its organizer chooses.
    fn study(
        &mut self,
        plan: &Plan,
        &Study { quorum, steps: _, target, is_combiner, sets_script_lr: _ }: &Study,
    ) {
        const PLACEHOLDERS: &str = "cohort quorum hosting share evaluate-every budget partition clients data workers \
            servers membership workers-max checkpoint-every";
        self.settings.retain(|setting| PLACEHOLDERS.split(' ').all(|name| name != setting.name));
        self.of(SettingKind::Training).add("mode", ModeName::of(&plan.mode));
        if let Some(local) = plan.mode.local().filter(|_| !self.is_script) {
            self.add("batch-size", local.batch.map_or("inf".to_owned(), |batch| batch.to_string()));
        }
        self.add_some("script lr", plan.script_lr());
        self.add("sites", plan.cluster.workers);
        self.add("quorum", quorum.map_or("majority".to_owned(), |quorum| quorum.to_string()));
        self.add_some("rounds", plan.study_rounds().filter(|_| !is_combiner));
        self.add_some("target", target);
    }

    fn local_work(&mut self, local: &LocalWork) {
        let &LocalWork {
            passes,
            steps,
            batch: _,
            rate: _,
            rate_decay,
            momentum,
            weight_decay,
            clip_norm,
            proximal,
            stragglers,
            straggler_work,
        } = local;
        match steps {
            Some(steps) => self.add("local-steps", steps),
            None => self.add("local-epochs", passes),
        }
        self.add_unless("local-lr-decay", rate_decay, 1.0);
        self.add_unless("local-momentum", momentum, 0.0);
        self.add_unless("local-weight-decay", weight_decay, 0.0);
        self.add_some("clip-norm", clip_norm);
        self.add_unless("proximal", proximal, 0.0);
        self.add_unless("stragglers", stragglers, 0.0);
        self.add_some("straggler-work", (straggler_work == StragglerWork::Dropped).then_some("dropped"));
    }

    fn training(&mut self, plan: &Plan, training: &Training, Codecs { push, pull }: Codecs) {
        let &Training {
            batch: _,
            passes: _,
            compute_threads,
            evaluate_every,
            evaluate_early: _,
            overlap,
            balance,
            interval,
            share,
            process_group,
        } = training;
        self.add_some("share", share);
        self.add_unless("process group", process_group.is_some(), false);
        if let Some(SyncInterval { every, in_flight }) = interval {
            self.add("sync-every", every);
            self.add_unless("in-flight", in_flight, 1);
        }
        for (flag, codec) in [("push-codec", push), ("pull-codec", pull)] {
            // For a float32 model, `f32` is what `native` has become.
            if codec.compresses() || !plan.model.precisions.is_empty() {
                self.add_unless(flag, codec, Codec::Native);
            }
        }
        self.add_unless("no-overlap", !overlap, false);
        self.add_unless("balance", balance, false);
        self.of(SettingKind::Derived).add(
            "evaluate-every",
            match plan.mode {
                _ if evaluate_every > plan.goal().total() || evaluate_every >= EVALUATE_AT_ENDS => {
                    "only at the end".to_owned()
                }
                Mode::Fedavg(_) => pluralize(evaluate_every, "round"),
                _ => pluralize(evaluate_every, "example"),
            },
        );
        self.of(SettingKind::Budget)
            .add_some("budget", budget(plan).map(|examples| pluralize(examples, "example")));
        self.of(SettingKind::Cluster).add_unless("compute-threads", compute_threads, 1);
    }

    fn model(
        &mut self,
        Model { name, variables: _, updates: _, precisions: _, untrained: _, tables }: &Model,
        summary: &Summary,
    ) {
        let tables = (name == CUSTOM_MODEL && !tables.is_empty())
            .then(|| format!("{} ({})", tables.len(), digest(tables)));
        self.add_some("embedding tables", tables);
        let command = Vec::from_iter(summary.launcher.command.iter().map(|word| shell::word(word))).join(" ");
        self.add_unless("command", command.as_str(), "");
        self.add_some("script hash", summary.launcher.script_hash.as_ref());
        self.add_some("init-from", summary.launcher.init_from.as_ref());
        self.of(SettingKind::Training).add_some("script lr", summary.launcher.script_lr);
        self.of(SettingKind::Training).add_some("lr factor", summary.launcher.lr_factor);
    }

    fn data(&mut self, plan: &Plan, data: &Data, clients: &Clients) {
        let Data { path, label_column, validation, train_examples, fingerprint, schema } = data;
        let Clients {
            count,
            partition,
            held_out,
            feature_noise,
            sizes: _,
            shared_state: _,
            driven_by_app: _,
        } = clients;
        if self.is_script {
            self.add_unless("examples per epoch", *train_examples, 1);
            self.add_unless("partition", partition, &Partition::Iid);
            // With a strategy, each worker is one client in every mode.
            let has_own_clients = plan.mode.local().is_some() && plan.training.share.is_none();
            return self.add_some("clients", has_own_clients.then_some(count));
        }
        // The fingerprint covers the labels and the features, wherever a copy of the data is.
        self.add(
            "data",
            if fingerprint.is_empty() {
                format!("{path} (not verified)")
            } else {
                format!("fingerprint {fingerprint}")
            },
        );
        self.add_unless("label-column", label_column.as_str(), LABEL_COLUMN);
        self.add_unless("drop-column", schema.dropped.join(", ").as_str(), "");
        self.add_some("categories", (!schema.categories.is_empty()).then(|| digest(&schema.categories)));
        self.add_some("decimal", schema.decimal.as_ref().map(word));
        self.add_some("missing", missing_policy(plan));
        self.add_some("scale", schema.scale.as_ref().map(digest));
        // The fingerprint covers the choice of columns, and the scale follows from the ratings.
        if let Some(RatingSchema { test_path, columns: _, header: _, row_penalty, scale: _ }) =
            &schema.ratings
        {
            self.add_some("test-data", test_path.as_ref());
            self.of(SettingKind::Training).add("row-penalty", row_penalty);
            self.of(SettingKind::Data);
        }
        self.add_some("test-data", schema.test_path.as_ref());
        schema.hashed.iter().for_each(|hashed| self.hashed(hashed));
        self.add_unless("validation", *validation, 0);
        self.add("partition", partition);
        self.add_unless("client-holdout", *held_out, 0.0);
        self.add_unless("feature-noise", *feature_noise, 0.0);
        // Evenly shuffled data is the same data for any number of clients.
        let is_even = *partition == Partition::Iid && *feature_noise == 0.0;
        self.of(if is_even { SettingKind::Training } else { SettingKind::Data }).add("clients", count);
    }

    fn hashed(&mut self, hashed: &HashedSchema) {
        // The other fields follow from the files, which the fingerprint covers.
        let HashedSchema {
            numeric,
            shuffle_rows,
            hash_bits,
            libsvm: _,
            target: _,
            intercepts: _,
            test_rows: _,
            test_set: _,
            validation_set: _,
            factors: _,
            digest: _,
            files: _,
        } = hashed;
        // Only federated modes have hash bits, so they are a property of the mode, not of the model.
        self.of(SettingKind::Training).add_some("hash-bits", *hash_bits);
        self.of(SettingKind::Derived).add("shuffle buffer", pluralize(*shuffle_rows, "row"));
        let columns = Vec::from_iter(numeric.keys());
        let columns = (!columns.is_empty()).then(|| format!("{} ({})", columns.len(), digest(&columns)));
        self.of(SettingKind::Data).add_some("numeric columns", columns);
    }

    fn cluster(&mut self, plan: &Plan, summary: &Summary) {
        let mut described = plan.clone();
        if let Some(Simulation { servers, shards_per_server }) = plan.heterogeneity.simulation {
            (described.cluster.servers, described.cluster.shards_per_server) = (servers, shards_per_server);
        }
        let (plan, cluster) = (&described, &described.cluster);
        self.add("workers", cluster.workers);
        self.add(if cluster.dedicated { "server-nodes" } else { "servers" }, cluster.shard_servers());
        self.add_unless("shards-per-server", cluster.shards_per_server, plan.default_shards_per_server());
        // The default depends on the strategy, which makes it a property of the mode.
        self.of(SettingKind::Derived).add_unless(
            "buckets",
            plan.placement().map_or(1, |placement| placement.buckets()),
            1,
        );
        self.of(SettingKind::Cluster);
        self.add_unless("replicas", cluster.replicas, 0);
        let describe = |it: &Machine| format!("{}, {}", it.cpu, pluralize(it.cores, "core"));
        let hosts =
            summary.launcher.hosts.iter().map(|(name, machine)| format!("{name}: {}", describe(machine)));
        let machines =
            Vec::from_iter(hosts.chain(summary.launcher.machine.as_ref().map(describe))).join("; ");
        self.add_unless("machine", machines.as_str(), "");
    }

    fn emulation(&mut self, emulation: &Heterogeneity) {
        let &Heterogeneity {
            step_time,
            slow_workers,
            slow_factor,
            slow_pattern,
            dropout,
            link_rate,
            link_latency,
            server_link_rate,
            simulation,
        } = emulation;
        self.add_some("simulate", simulation.map(|_| "on"));
        self.add_some("step-time", step_time);
        if slow_workers > 0 {
            self.add("slow-workers", slow_workers);
            self.add("slow-factor", slow_factor);
            self.add("slow-pattern", slow_pattern);
        }
        self.add_unless("client-dropout", dropout, 0.0);
        self.add_some("link-rate", link_rate);
        self.add_some("server-link-rate", server_link_rate);
        self.add_some("link-latency", link_latency);
    }

    fn operations(&mut self, cluster: &Cluster, checkpoints: &Checkpoints, log: LogRetention) {
        let &Checkpoints { every, adaptive, keep } = checkpoints;
        let &Cluster {
            servers: _,
            dedicated: _,
            shards_per_server: _,
            replicas: _,
            workers: _,
            membership,
            join_deadline_s,
            rejoin_deadline_s,
            lease_s,
            stall_deadline_s,
        } = cluster;
        if let Membership::Elastic { workers_max } = membership {
            self.add("membership", "elastic");
            self.add("workers-max", workers_max);
        }
        for (name, seconds, default) in [
            ("join-timeout", join_deadline_s, JOIN_TIMEOUT_S),
            ("rejoin-timeout", rejoin_deadline_s, REJOIN_TIMEOUT_S),
            ("lease", lease_s, LEASE_S),
            ("stall-timeout", stall_deadline_s, STALL_TIMEOUT_S),
        ] {
            self.add_some(name, (seconds != default).then(|| format!("{seconds}s")));
        }
        self.add_some("checkpoint-every", (every != Cadence::Never && !adaptive).then_some(every));
        self.add_some("keep", (keep == KEEP_ALL).then_some("all"));
        self.add_some("log", (log == LogRetention::All).then_some("all"));
    }
}

/// The name of a built-in model, or the size of another. The plan has only what the servers store, which depends on the
/// mode, so what a script has recorded takes precedence.
fn describe_model(plan: &Plan, initial: Option<&InitialModel>) -> Option<String> {
    if plan.model.name != CUSTOM_MODEL {
        return Some(plan.model.name.clone());
    }
    let shapes = Vec::from_iter(plan.model.variables.iter().map(|variable| variable.shape.clone()));
    let planned = (!plan.is_process_group()).then(|| InitialModel::new(&shapes, String::new()));
    let model = initial.or(planned.as_ref())?;
    Some(format!("{} parameters (#{})", with_commas(model.parameters), model.shapes))
}

/// The name that a plan has for a variant.
fn word(variant: &impl serde::Serialize) -> String {
    serde_json::to_string(variant).unwrap_or_default().trim_matches('"').to_owned()
}

/// The value of `--missing`, unless it is the run's default. That of a dense model is the mean from plan format 13 on,
/// except for private data.
fn missing_policy(plan: &Plan) -> Option<&'static str> {
    let schema = &plan.data.schema;
    let is_private = plan.clients.partition == Partition::Own || plan.aggregator.privacy.is_some();
    let fills_by_default = plan.format > 12
        && !is_private
        && !schema.features.is_empty()
        && plan.model.name != CUSTOM_MODEL
        && schema.hashed.is_none();
    (schema.missing.is_some() != fills_by_default).then_some(if fills_by_default { "error" } else { "mean" })
}

/// Eight digits that tell apart values that are too long to show.
fn digest(value: &impl serde::Serialize) -> String {
    format!("#{:08x}", xxh3_64(&serde_json::to_vec(value).unwrap_or_default()) as u32)
}
