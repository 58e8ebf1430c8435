//! Validates a plan's settings, both individually and in combination.

use super::{
    BATCH_MAX, CLIENTS_MAX, COHORT_MAX, COMPENSATED_WORKERS_MAX, CUSTOM_MODEL, Clients, HELD_BYTES_MAX,
    Hosting, KEEP_ALL, KEEP_MAX, Membership, Mode, Model, Partition, Plan, PlanError, RESIDUAL_BYTES_MAX,
    SERVERS_MAX, SHARDS_PER_SERVER_MAX, Sampler, UpdateRule, WORKERS_MAX, check_range,
};
use crate::codec::Codec;
use crate::optimizer::Optimizer;

impl Plan {
    /// Validates every setting of the plan.
    ///
    /// # Errors
    /// Reports the first invalid setting, with its value and a hint on what is allowed.
    pub fn check(&self) -> Result<(), PlanError> {
        let is_valid_name =
            !self.name.is_empty() && self.name.len() <= 128 && self.name != "." && self.name != "..";
        if !is_valid_name || self.name.contains(['/', '\\', '\0', '\n']) {
            return PlanError::range(
                "--name",
                format!("{:?}", self.name),
                "use 1 to 128 characters, without / or \\",
            );
        }
        let (cluster, training) = (&self.cluster, &self.training);
        self.codecs.check()?;
        check_range("--seed", self.seed, 0..=i64::MAX as u64)?;
        check_range("--servers", cluster.servers, 1 + u32::from(cluster.dedicated)..=SERVERS_MAX)?;
        check_range("--shards-per-server", cluster.shards_per_server, 1..=SHARDS_PER_SERVER_MAX)?;
        check_range("--workers", cluster.workers, 1..=WORKERS_MAX)?;
        check_range("--join-timeout", cluster.join_deadline_s, 1..=86_400)?;
        check_range("--rejoin-timeout", cluster.rejoin_deadline_s, 1..=86_400)?;
        check_range("--lease", cluster.lease_s, 3..=3600)?;
        check_range("--stall-timeout", cluster.stall_deadline_s, 1..=86_400)?;
        if let Membership::Elastic { workers_max } = cluster.membership {
            check_range("--workers-max", workers_max, cluster.workers..=WORKERS_MAX)?;
        }
        if self.checkpoints.keep != KEEP_ALL {
            check_range("--keep", self.checkpoints.keep, 1..=KEEP_MAX)?;
        }
        check_range("--batch-size", training.batch, 1..=BATCH_MAX)?;
        check_range("--compute-threads", training.compute_threads, 1..=1024)?;
        check_range("--evaluate-every", training.evaluate_every, 1..=i64::MAX as u64)?;
        check_range("the number of training examples", self.data.train_examples, 1..=u64::from(u32::MAX))?;
        self.data.schema.check()?;
        let is_open =
            training.passes == f64::INFINITY && (self.model.name == CUSTOM_MODEL || self.study.is_some());
        if !(training.passes > 0.0 && training.passes <= 1e6 || is_open) {
            return PlanError::range("--epochs", training.passes, "use a value above 0 and at most 1000000");
        }
        self.check_simulation()?;
        self.check_tables()?;
        self.check_ratings()?;
        self.check_hashed()?;
        self.check_clients()?;
        self.check_mode()?;
        self.check_study()?;
        self.check_aggregation()?;
        self.check_aggregator()?;
        self.check_secure_aggregation()?;
        self.check_replicas()?;
        self.check_process_group()?;
        self.check_privacy()?;
        self.check_topology()?;
        self.check_share()?;
        self.check_look_ahead()?;
        if let Mode::Sync { backup } = self.mode
            && backup >= cluster.workers
        {
            return PlanError::range(
                "--backup",
                backup,
                format!("with {} workers, use at most {}", cluster.workers, cluster.workers - 1),
            );
        }
        self.optimizer.check().or_else(|e| PlanError::range("--optimizer", "", e.to_string()))?;
        self.check_updates()?;
        self.schedule.check().or_else(|e| PlanError::range("learning rate schedule", "", e.to_string()))?;
        self.placement()?;
        self.check_memory()
    }

    fn check_updates(&self) -> Result<(), PlanError> {
        let Model { variables, updates, precisions, .. } = &self.model;
        for (what, count) in
            [("the number of update rules", updates.len()), ("the number of precisions", precisions.len())]
        {
            if count > 0 && count != variables.len() {
                let possible = format!("specify one for each of the {} variables", variables.len());
                return PlanError::range(what, count, possible);
            }
        }
        for rule in updates {
            if let UpdateRule::Optimizer { rate, weight_decay } = *rule {
                check_range("the learning rate multiplier of a variable", rate, 0.0..=1e6)?;
                check_range("the weight decay of a variable", weight_decay.unwrap_or(0.0), 0.0..=1e6)?;
            }
        }
        Ok(())
    }

    /// Returns the maximum number of error-feedback residuals in the run. Each is as large as the model.
    ///
    /// Federated modes have one per client, or one per pair of worker and client with balanced hosting. Other
    /// modes have one per worker. The count is 0 if the push codec is unbiased.
    pub fn residuals_max(&self) -> u64 {
        let (workers, clients) = (u64::from(self.cluster.workers_max()), u64::from(self.clients.count));
        match &self.mode {
            _ if !self.codecs.push.is_biased() => 0,
            mode if mode.local().is_none() => workers,
            mode if mode.is_hosting_balanced() => workers * clients,
            _ => clients,
        }
    }

    /// Checks that the pushes held for one step, the retained parameter versions and the residuals stay
    /// within a server's memory limits.
    fn check_memory(&self) -> Result<(), PlanError> {
        let bytes = self.layout()?.total().saturating_mul(4) / u64::from(self.cluster.shard_servers());
        let (residuals, most) = (self.residuals_max(), RESIDUAL_BYTES_MAX / bytes.max(1));
        if residuals > most {
            return PlanError::range(
                "--push-codec",
                self.codecs.push,
                format!(
                    "checkpoints would include {residuals} residuals of {bytes} bytes per server, and the \
                     limit is {most}. Use fewer clients, `--hosting fixed`, more servers, or a codec \
                     without error feedback"
                ),
            );
        }
        let pushes = "pushes per step";
        let (flag, held, what) = match &self.mode {
            Mode::Sync { .. } => ("--workers", self.cluster.workers, pushes),
            Mode::Fedavg(_) if self.study.is_some() => ("--sites", self.cluster.workers, pushes),
            Mode::Fedavg(fedavg) => ("--ask", self.round_pushes_max(fedavg), pushes),
            Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } => ("--buffer", *buffer, pushes),
            mode if mode.compensation().is_some() => {
                let versions = self.cluster.workers_max().saturating_mul(mode.in_flight());
                let flag = match mode.in_flight() {
                    1 => "the number of workers",
                    _ => "twice the number of workers",
                };
                (flag, versions, "parameter versions for `--compensate`")
            }
            Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => return Ok(()),
        };
        let most = HELD_BYTES_MAX / bytes.max(1);
        if u64::from(held) > most {
            return PlanError::range(
                flag,
                held,
                format!(
                    "a server can hold at most {most} {what}, at {bytes} bytes each. Use fewer, or add \
                     servers"
                ),
            );
        }
        Ok(())
    }

    fn check_clients(&self) -> Result<(), PlanError> {
        let Clients { count, partition, held_out, feature_noise, sizes, shared_state: _, driven_by_app: _ } =
            &self.clients;
        check_range("--client-holdout", *held_out, 0.0..=0.99)?;
        check_range("--feature-noise", *feature_noise, 0.0..=1e6)?;
        let workers = self.cluster.workers_max();
        if *partition == Partition::Own && *count != workers {
            return PlanError::range(
                "--clients",
                count,
                format!("with `--partition own`, each of the {workers} workers is one client"),
            );
        }
        if *partition == Partition::Own && self.codecs.push == Codec::Factors && self.mode.local().is_none() {
            return PlanError::range(
                "--push-codec",
                Codec::Factors,
                "factors reveal the examples, which `--partition own` keeps on their worker. Use f32, which \
                 gives the same gradients",
            );
        }
        self.heterogeneity.check(workers)?;
        check_range("--clients", *count, workers..=CLIENTS_MAX)?;
        if !sizes.is_empty() && sizes.len() != *count as usize {
            return PlanError::range(
                "the number of client sizes",
                sizes.len(),
                format!("specify one for each of the {count} clients"),
            );
        }
        if let Some(client) = sizes.iter().position(|&size| size == 0) {
            return PlanError::range(
                "--clients",
                count,
                format!("client {client} would have no examples. Use fewer clients"),
            );
        }
        Ok(())
    }

    /// Validates `--replicas`. A standby can replay its primary's updates only in modes where the pushes and
    /// the coordinator's commands fully determine them.
    fn check_replicas(&self) -> Result<(), PlanError> {
        let cluster = &self.cluster;
        let reject = |possible: &str| {
            let found = cluster.replicas.to_string();
            PlanError::range("--replicas", found, possible)
        };
        match (&self.mode, cluster.membership) {
            _ if cluster.replicas == 0 => Ok(()),
            _ if cluster.replicas > 1 => reject("use 0 or 1"),
            _ if cluster.dedicated && cluster.shard_servers() < 2 => {
                reject("a standby runs on another server, so use `--server-nodes 2` or more")
            }
            _ if cluster.servers < 2 => {
                reject("a standby runs on another server, so use `--servers 2` or more")
            }
            (Mode::Sync { backup: 0 }, Membership::Fixed)
            | (Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedavg(_), _) => Ok(()),
            _ => reject(
                "standbys require async, ssp, fedavg, or sync with fixed membership and no backup workers",
            ),
        }
    }

    fn check_mode(&self) -> Result<(), PlanError> {
        match &self.mode {
            Mode::Sync { .. } => Ok(()),
            Mode::Async { compensation, .. } | Mode::Ssp { compensation, .. } => {
                self.check_compensation(*compensation)?;
                self.mode.check_in_flight()
            }
            Mode::Softsync { buffer, .. } => check_range("--buffer", *buffer, 1..=COHORT_MAX),
            Mode::Fedavg(fedavg) => {
                fedavg.check(self.clients.count)?;
                if fedavg.hosting == Hosting::Balanced && self.clients.partition == Partition::Own {
                    return PlanError::range(
                        "--hosting",
                        "balanced",
                        "with `--partition own`, only the worker that holds a client's data can train it. \
                         Use `--hosting fixed`",
                    );
                }
                if fedavg.sampler == Sampler::BySize && self.clients.sizes.is_empty() {
                    return PlanError::range(
                        "--sampler",
                        "by-size",
                        "this sampler requires the number of examples of each client in the plan",
                    );
                }
                Ok(())
            }
            Mode::Fedbuff { buffer, local, .. } => {
                check_range("--buffer", *buffer, 1..=COHORT_MAX)?;
                local.check()
            }
            Mode::Fedasync { local, .. } => {
                if !matches!(self.optimizer, Optimizer::Sgd(sgd) if sgd.weight_decay == 0.0) {
                    return PlanError::range(
                        "--optimizer",
                        self.optimizer.name(),
                        "fedasync mixes parameters itself, so use sgd without weight decay",
                    );
                }
                local.check()
            }
        }
    }

    fn check_compensation(&self, lambda: Option<f32>) -> Result<(), PlanError> {
        if let Some(lambda) = lambda.filter(|lambda| !lambda.is_finite() || *lambda < 0.0) {
            return PlanError::range("--compensate", lambda, "use a finite, non-negative number");
        }
        let workers = self.cluster.workers_max();
        if self.mode.compensation().is_some() && workers > COMPENSATED_WORKERS_MAX {
            return PlanError::range(
                "the number of workers",
                workers,
                format!(
                    "`--compensate` stores a parameter version per worker on each shard, so use at most \
                     {COMPENSATED_WORKERS_MAX} workers"
                ),
            );
        }
        Ok(())
    }
}
