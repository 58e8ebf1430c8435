//! Fills in the defaults of settings that depend on other settings.

use windlass_common::exit::Exit;
use windlass_common::layout::{Layout, Variable};
use windlass_common::optimizer::Optimizer;
use windlass_common::placement::{BUCKET_SHARD_MIN, Placement, SHARDS_MAX};
use windlass_common::plan::{Decimal, POLYNOMIAL_EXPONENT, Plan, Schema, StalenessScaling};

use super::recommender;
use super::run_config::RunConfig;
use crate::args::{DecimalFlag, LearningRate, MissingFlag, OrInf};
use crate::error::{Failure, OrExit, Outcome};

/// The default batch size of a worker.
pub(super) const BATCH_SIZE: u32 = 64;
/// The default number of servers.
const SERVERS: u32 = 2;
/// The default number of buckets of a large model. Only the first bucket's push and the last one's reply have a link to
/// themselves, so an exchange takes 9/8 of the time for one direction.
const BUCKETS: u32 = 8;

impl RunConfig {
    /// The batch size of a worker in modes that push gradients; `None` for `inf`.
    pub(super) fn batch_size(&self) -> Option<u32> {
        self.batch_size_for(self.recommender().is_some())
    }

    /// As [`Self::batch_size`], for a run whose kind of model is known from its plan.
    pub(super) fn batch_size_for(&self, is_recommender: bool) -> Option<u32> {
        let default = if is_recommender { recommender::BATCH_SIZE } else { BATCH_SIZE };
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

    /// FedBuff and FedAsync scale down stale pushes by default.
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
            decimal: flags.decimal.map(|flag| match flag {
                DecimalFlag::Point => Decimal::Point,
                DecimalFlag::Comma => Decimal::Comma,
            }),
            missing: (flags.missing == MissingFlag::Mean).then(Vec::new),
            ..Schema::default()
        }
    }

    /// The number of servers for a model. By default, a model that is too small to split gets one.
    pub(crate) fn servers_for(&self, variables: &[Variable]) -> u32 {
        let cluster = &self.settings.cluster;
        let default = self.default_servers();
        let shards = default.saturating_mul(cluster.shards_per_server.unwrap_or(1));
        let can_split =
            || Layout::new(variables.to_vec()).is_ok_and(|layout| Placement::new(&layout, shards).is_ok());
        self.specified_servers().unwrap_or_else(|| {
            if cluster.replicas > 0 || self.recommender().is_some() || can_split() { default } else { 1 }
        })
    }

    /// The number of servers of a new run, unless its model turns out to be too small for them.
    pub(crate) fn servers_max(&self) -> u32 {
        self.specified_servers().unwrap_or(self.default_servers())
    }

    /// By default, only nodes with a worker have a server.
    fn default_servers(&self) -> u32 {
        let holds_workers =
            |hosts: &usize| self.slots[..*hosts].iter().sum::<u32>() >= self.settings.cluster.workers;
        let hosts =
            (1..=self.slots.len()).find(holds_workers).filter(|_| self.settings.cluster.replicas == 0);
        SERVERS.min(self.ranks.or(hosts.map(|hosts| hosts as u32)).unwrap_or(SERVERS))
    }
}

/// The number of shards per server if `--shards-per-server` is not given.
pub(crate) fn default_shards_per_server(plan: &Plan) -> u32 {
    // Collectives use both directions of a link with one shard, and a process group has no model yet.
    if plan.is_averaging() || plan.is_process_group() {
        return 1;
    }
    let servers = plan.cluster.shard_servers().max(1);
    let per_server = plan.layout().map_or(0, |layout| layout.total()) / u64::from(servers);
    (per_server / BUCKET_SHARD_MIN).min(BUCKETS.min(SHARDS_MAX / servers).into()).max(1) as u32
}
