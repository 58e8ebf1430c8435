//! Fills in the defaults of settings that depend on other settings.

use windlass_common::exit::Exit;
use windlass_common::layout::{Layout, Variable};
use windlass_common::optimizer::Optimizer;
use windlass_common::placement::Placement;
use windlass_common::plan::{
    POLYNOMIAL_EXPONENT, Partition, SERVERS_MAX, Schema, StalenessScaling, Topology,
};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::evaluation::family::Family;

use super::family;
use super::model_spec::ModelSpec;
use super::run_config::RunConfig;
use crate::args::{LearningRate, MembershipFlag, MissingFlag, OrInf};

/// The default number of servers, unless the nodes are known.
const SERVERS: u32 = 2;
/// With fewer parameters, a further server costs more in messages than it saves in traffic.
const PARAMETERS_PER_SERVER: u64 = 1 << 15;

impl RunConfig {
    /// The batch size of a worker in modes that push gradients; `None` for `inf`.
    pub(super) fn batch_size(&self) -> Option<u32> {
        self.batch_size_for(self.family().unwrap_or_default())
    }

    /// As [`Self::batch_size`], for a run whose kind of model is known from its plan.
    pub(super) fn batch_size_for(&self, model: Family) -> Option<u32> {
        let default = family::batch_size(model);
        self.settings.optimization.batch_size.map_or(Some(default), |OrInf(size)| size)
    }

    /// The number that `--lr` gives, if any.
    pub(super) fn lr(&self) -> Outcome<Option<f64>> {
        match self.settings.optimization.lr {
            None => Ok(None),
            Some(LearningRate::Value(lr)) => Ok(Some(lr)),
            Some(LearningRate::Auto) => Err(Failure::usage("`--lr auto` requires `windlass compare`")
                .with_hint("pass a number, or omit the flag")),
        }
    }

    /// FedBuff and FedAsync scale down stale pushes by default. Whether async and ssp look ahead depends on the model.
    pub(super) fn staleness_scaling(&self) -> StalenessScaling {
        let mode = &self.settings.mode;
        mode.staleness_scaling.unwrap_or(match mode.name.is_federated() {
            true => StalenessScaling::Polynomial { exponent: POLYNOMIAL_EXPONENT },
            false => StalenessScaling::default(),
        })
    }

    /// The optimizer of `--optimizer`, with the decay of `--weight-decay`.
    pub(super) fn optimizer(&self) -> Outcome<Optimizer> {
        let mut optimizer = self.settings.optimization.optimizer;
        let Some(decay) = self.settings.optimization.weight_decay else { return Ok(optimizer) };
        let name = optimizer.name();
        let default = Optimizer::all().into_iter().find(|optimizer| optimizer.name() == name);
        let default = default.and_then(|mut optimizer| optimizer.weight_decay_mut().copied()).unwrap_or(0.0);
        let Some(current) = optimizer.weight_decay_mut() else {
            return Err(Failure::usage(format!("`--optimizer {name}` does not support `--weight-decay`")));
        };
        if *current != default && *current != decay {
            let message =
                format!("`--weight-decay {decay}` contradicts `weight_decay={current}` in `--optimizer`");
            return Err(Failure::usage(message).with_hint("specify it only once"));
        }
        *current = decay;
        optimizer.check().or_fail(Exit::Usage, "--weight-decay")?;
        Ok(optimizer)
    }

    /// What the flags say about the data, before any of it is read.
    pub(super) fn schema(&self) -> Schema {
        let flags = &self.settings.data;
        Schema {
            classes: flags.classes.clone(),
            categories: flags.categories.iter().cloned().collect(),
            dropped: flags.drop_column.clone(),
            decimal: flags.decimal,
            missing: (flags.missing == Some(MissingFlag::Mean)).then(Vec::new),
            ..Schema::default()
        }
    }

    /// The number of servers for a model. By default, a small model gets fewer.
    pub(crate) fn servers_for(&self, variables: &[Variable], script: Option<&ModelSpec>) -> u32 {
        let (cluster, default) = (&self.settings.cluster, self.default_servers());
        let layout = Layout::new(variables.to_vec());
        // These variables say nothing about the traffic of a process group, or of embedding tables.
        let is_whole =
            script.is_none_or(|script| script.process_group_timeout_s.is_none() && script.tables.is_empty());
        let is_useful = |servers: u32, layout: &Layout| {
            !is_whole || servers <= SERVERS || layout.total() >= u64::from(servers) * PARAMETERS_PER_SERVER
        };
        let has_tables = self.family().unwrap_or_default().has_tables(self.settings.mode.name.is_federated());
        let can_split = |servers: &u32| {
            let shards = servers.saturating_mul(cluster.shards_per_server.unwrap_or(1));
            has_tables
                || layout
                    .as_ref()
                    .is_ok_and(|layout| is_useful(*servers, layout) && Placement::new(layout, shards).is_ok())
        };
        let least = default.min(1 + cluster.replicas);
        self.specified_servers().unwrap_or_else(|| (least..=default).rev().find(can_split).unwrap_or(least))
    }

    /// The number of servers of a new run, unless its model turns out to be too small for them.
    pub(crate) fn servers_max(&self) -> u32 {
        self.specified_servers().unwrap_or(self.default_servers())
    }

    /// One server for each node with a worker, if the nodes are known. A node with a server cannot leave, so elastic runs
    /// have no more than usual.
    fn default_servers(&self) -> u32 {
        if self.has_aggregator() {
            return 1;
        }
        let cluster = &self.settings.cluster;
        let most = if cluster.membership == MembershipFlag::Fixed { SERVERS_MAX } else { SERVERS };
        let emulation = &self.settings.emulation;
        let simulated_nodes =
            (emulation.simulate && emulation.server_link_rate.is_none()).then_some(cluster.workers);
        let servers = simulated_nodes
            .or(self.topology().node_count())
            .unwrap_or(SERVERS)
            .clamp(1 + cluster.replicas, most);
        servers.min(self.ranks.unwrap_or(u32::MAX))
    }

    pub(super) fn topology(&self) -> Topology {
        // Shared memory would hide the cost of traffic from a comparison that stands for a cluster.
        let emulates_cluster =
            self.is_compared && !self.is_alone && self.nodes.is_empty() && !self.is_simulation();
        Topology {
            shared_memory: !self.settings.cluster.no_shared_memory && !emulates_cluster,
            nodes: self.nodes_of(self.settings.cluster.workers),
        }
    }

    /// The nodes of this many workers, or nothing if they are unknown.
    pub(super) fn nodes_of(&self, workers: u32) -> Vec<u32> {
        self.nodes.get(..workers as usize).unwrap_or_default().to_vec()
    }

    /// Whether a new run under `windlass join` depends on which ranks share a node. A federation may start without some.
    pub(crate) fn is_placed_by_node(&self) -> bool {
        self.settings.cluster.membership == MembershipFlag::Fixed
            && !(self.settings.federated.partition == Partition::Own
                && self.settings.mode.name.is_federated())
            && self.stored_plan.is_none()
            && self.server_nodes() == 0
    }
}
