//! Checks a plan: each value against its limits, and values that depend on each other together.

use super::federated::{number, whole};
use super::{
    BATCH_MAX, CLIENTS_MAX, COHORT_MAX, COMPENSATED_MAX, Clients, HELD_BYTES_MAX, Hosting, KEEP_ALL,
    KEEP_MAX, LEFT_OUT_BYTES_MAX, Membership, Mode, Model, OWN_MODEL, Partition, Plan, PlanError,
    SERVERS_MAX, SHARDS_PER_SERVER_MAX, Sampler, UpdateRule, WORKERS_MAX,
};
use crate::codec::Codec;
use crate::optimizer::Optimizer;

impl Plan {
    /// Checks every value against its limits.
    ///
    /// # Errors
    /// Names the first value that is not possible, what was found and what would be right.
    pub fn check(&self) -> Result<(), PlanError> {
        let named = !self.name.is_empty() && self.name.len() <= 128 && self.name != "." && self.name != "..";
        if !named || self.name.contains(['/', '\\', '\0', '\n']) {
            return PlanError::range(
                "--name",
                format!("{:?}", self.name),
                "1 to 128 characters without / or \\ are possible",
            );
        }
        let (cluster, training) = (&self.cluster, &self.training);
        self.codecs.check()?;
        whole("--seed", self.seed, 0, i64::MAX as u64)?;
        whole("--servers", cluster.servers.into(), 1, SERVERS_MAX.into())?;
        whole("--shards-per-server", cluster.shards_per_server.into(), 1, SHARDS_PER_SERVER_MAX.into())?;
        whole("--workers", cluster.workers.into(), 1, WORKERS_MAX.into())?;
        whole("--join-deadline", cluster.join_deadline_s, 1, 86_400)?;
        whole("--rejoin-deadline", cluster.rejoin_deadline_s, 1, 86_400)?;
        whole("--lease", cluster.lease_s, 3, 3600)?;
        whole("--stall-deadline", cluster.stall_deadline_s, 1, 86_400)?;
        if let Membership::Elastic { workers_max } = cluster.membership {
            whole("--workers-max", workers_max.into(), cluster.workers.into(), WORKERS_MAX.into())?;
        }
        if self.checkpoints.keep != KEEP_ALL {
            whole("--keep", self.checkpoints.keep.into(), 1, KEEP_MAX.into())?;
        }
        whole("--batch", training.batch.into(), 1, BATCH_MAX.into())?;
        whole("--compute-threads", training.compute_threads.into(), 1, 1024)?;
        whole("--evaluate-every", training.evaluate_every, 1, i64::MAX as u64)?;
        whole("the number of training examples", self.data.train_examples, 1, u32::MAX.into())?;
        self.data.schema.check()?;
        let is_open = training.passes == f64::INFINITY && self.model.name == OWN_MODEL;
        if !(training.passes > 0.0 && training.passes <= 1e6 || is_open) {
            return PlanError::range(
                "--passes",
                training.passes,
                "more than 0 and at most 1000000 is possible",
            );
        }
        self.check_clients()?;
        self.check_mode()?;
        self.check_replicas()?;
        if let Mode::Sync { backup } = self.mode
            && backup >= cluster.workers
        {
            return PlanError::range(
                "--backup",
                backup,
                format!("with {} workers at most {} may be left out", cluster.workers, cluster.workers - 1),
            );
        }
        let sentence = |flag, e: &dyn std::fmt::Display| PlanError::Range {
            flag,
            found: "not possible".into(),
            possible: e.to_string(),
        };
        self.optimizer.check().map_err(|e| sentence("--optimizer", &e))?;
        self.check_updates()?;
        self.schedule.check().map_err(|e| sentence("the learning rate's schedule", &e))?;
        self.placement()?;
        self.check_memory()
    }

    fn check_updates(&self) -> Result<(), PlanError> {
        let Model { variables, updates, .. } = &self.model;
        if !updates.is_empty() && updates.len() != variables.len() {
            let possible = format!("one for each of the {} variables is possible", variables.len());
            return PlanError::range("the number of update rules", updates.len(), possible);
        }
        for rule in updates {
            if let UpdateRule::Optimizer { rate, weight_decay } = *rule {
                number("the factor of a variable's rate", rate, 0.0..=1e6)?;
                number("the weight decay of a variable", weight_decay.unwrap_or(0.0), 0.0..=1e6)?;
            }
        }
        Ok(())
    }

    /// How many residuals there may be, each as long as the model: one for each client, or for each worker
    /// where workers push for themselves. With balanced client assignment each worker has its own for each
    /// client. 0 if the codec leaves nothing out for good.
    pub fn residuals_max(&self) -> u64 {
        let (workers, clients) = (u64::from(self.cluster.workers_max()), u64::from(self.clients.count));
        match &self.mode {
            _ if !self.codecs.push.is_biased() => 0,
            mode if mode.local().is_none() => workers,
            mode if mode.is_hosting_balanced() => workers * clients,
            _ => clients,
        }
    }

    /// Checks that the pushes that may be held for one step, the versions that are kept, and the residuals
    /// fit into a server's memory.
    fn check_memory(&self) -> Result<(), PlanError> {
        let bytes = self.layout()?.total().saturating_mul(4) / u64::from(self.cluster.servers);
        let (residuals, most) = (self.residuals_max(), LEFT_OUT_BYTES_MAX / bytes.max(1));
        if residuals > most {
            return PlanError::range(
                "--push-codec",
                self.codecs.push,
                format!(
                    "what it leaves out is part of checkpoints: a server would keep it {residuals} times, {bytes} bytes each, and \
                     has room for {most}; take fewer clients, --hosting fixed, more servers, or a codec that leaves out \
                     nothing for good"
                ),
            );
        }
        let pushes = "pushes of one step";
        let (flag, held, what) = match &self.mode {
            Mode::Sync { .. } => ("--workers", self.cluster.workers, pushes),
            Mode::Fedavg(fedavg) => ("--ask", fedavg.asked, pushes),
            Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } => ("--buffer", *buffer, pushes),
            mode if mode.compensation().is_some() => {
                let versions = self.cluster.workers_max().saturating_mul(mode.in_flight());
                let flag = match mode.in_flight() {
                    1 => "the number of workers",
                    _ => "twice the number of workers",
                };
                (flag, versions, "versions for --compensate")
            }
            Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => return Ok(()),
        };
        let most = HELD_BYTES_MAX / bytes.max(1);
        if u64::from(held) > most {
            return PlanError::range(
                flag,
                held,
                format!(
                    "a server would hold as many {what}, of {bytes} bytes each, and has room for {most}; take fewer, or \
                     more servers"
                ),
            );
        }
        Ok(())
    }

    fn check_clients(&self) -> Result<(), PlanError> {
        let Clients { count, partition, held_out, feature_noise, sizes } = &self.clients;
        number("--client-holdout", *held_out, 0.0..=0.99)?;
        number("--feature-noise", *feature_noise, 0.0..=1e6)?;
        let workers = self.cluster.workers_max();
        if *partition == Partition::Own && *count != workers {
            return PlanError::range(
                "--clients",
                count,
                format!("with --partition own each of the {workers} workers is one client"),
            );
        }
        if *partition == Partition::Own && self.codecs.push == Codec::Factors && self.mode.local().is_none() {
            return PlanError::range(
                "--push-codec",
                Codec::Factors,
                "with --partition own no example leaves its worker, and factors are made of examples: f32 has the \
                           same values",
            );
        }
        self.heterogeneity.check(workers)?;
        whole("--clients", (*count).into(), workers.into(), CLIENTS_MAX.into())?;
        if !sizes.is_empty() && sizes.len() != *count as usize {
            return PlanError::range(
                "the number of clients' sizes",
                sizes.len(),
                format!("there are {count} clients"),
            );
        }
        if let Some(client) = sizes.iter().position(|&size| size == 0) {
            return PlanError::range("--clients", count, format!("client {client} has no examples then"));
        }
        Ok(())
    }

    /// A standby can repeat what its primary does only in modes where that follows from the pushes and orders
    /// alone.
    fn check_replicas(&self) -> Result<(), PlanError> {
        let cluster = &self.cluster;
        let refused = |possible: &str| {
            let found = cluster.replicas.to_string();
            PlanError::range("--replicas", found, possible)
        };
        match (&self.mode, cluster.membership) {
            _ if cluster.replicas == 0 => Ok(()),
            _ if cluster.replicas > 1 => refused("0 or 1 is possible"),
            _ if cluster.servers < 2 => refused("a copy is kept on another server: --servers 2 at least"),
            (Mode::Sync { backup: 0 }, Membership::Fixed)
            | (Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedavg(_), _) => Ok(()),
            _ => refused(
                "1 is possible in sync with fixed membership and without backup workers, async, ssp and fedavg",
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
            Mode::Softsync { buffer, .. } => whole("--buffer", (*buffer).into(), 1, COHORT_MAX.into()),
            Mode::Fedavg(fedavg) => {
                fedavg.check(self.clients.count)?;
                if fedavg.hosting == Hosting::Balanced && self.clients.partition == Partition::Own {
                    return PlanError::range(
                        "--hosting",
                        "balanced",
                        "with --partition own only the worker that has a client's data can train it: fixed",
                    );
                }
                if fedavg.sampler == Sampler::BySize && self.clients.sizes.is_empty() {
                    return PlanError::range(
                        "--sampler",
                        "by-size",
                        "the plan must then say how many examples each client has",
                    );
                }
                Ok(())
            }
            Mode::Fedbuff { buffer, local, .. } => {
                whole("--buffer", (*buffer).into(), 1, COHORT_MAX.into())?;
                local.check()
            }
            Mode::Fedasync { local, .. } => {
                if !matches!(self.optimizer, Optimizer::Sgd(sgd) if sgd.weight_decay == 0.0) {
                    return PlanError::range(
                        "--optimizer",
                        self.optimizer.name(),
                        "fedasync mixes values by itself: only sgd without weight decay is possible",
                    );
                }
                local.check()
            }
        }
    }

    fn check_compensation(&self, lambda: Option<f32>) -> Result<(), PlanError> {
        if let Some(lambda) = lambda.filter(|lambda| !lambda.is_finite() || *lambda < 0.0) {
            return PlanError::range("--compensate", lambda, "a finite number from 0 on is possible");
        }
        let workers = self.cluster.workers_max();
        if self.mode.compensation().is_some() && workers > COMPENSATED_MAX {
            return PlanError::range(
                "the number of workers",
                workers,
                format!(
                    "with --compensate each shard keeps a version for each of them, {COMPENSATED_MAX} at most"
                ),
            );
        }
        Ok(())
    }
}
