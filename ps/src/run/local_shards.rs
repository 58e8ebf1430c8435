//! Starts and stops the shards of a server, and keeps their state from one lineage of the run to the next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;

use windlass_checkpoint::Store;
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Begins, Envelope, Replicas, Report, Source};
use windlass_process::{Failure, OrExit};
use windlass_ps_core::coordinator::ReplicaInfo;
use windlass_ps_core::replica::Standby;
use windlass_ps_core::shard::{Effect, Shard};
use windlass_ps_core::store::Snapshot;
use windlass_transport::{Endpoint, RuntimeThread};

use crate::checkpoint::reader;
use crate::connections::meter::Meters;
use crate::connections::push_payload::Gradient;
use crate::replication::primary::{self, Route};
use crate::replication::standby::StandbyHandle;
use crate::shard::message::ShardMessage;
use crate::shard::profiler::Profiler;
use crate::shard::update_pool::UpdatePool;
use crate::shard::{self, ShardHandle};

/// The state of a shard while no thread has it.
enum IdleShard {
    Primary(Box<Shard<Gradient>>),
    Standby(Box<Standby<Gradient>>),
}

impl IdleShard {
    /// The shard, if it holds everything that its primary has shown, and whether it was the primary.
    fn sound(&self) -> Option<(&Shard<Gradient>, bool)> {
        match self {
            Self::Primary(shard) => Some((shard, true)),
            Self::Standby(standby) => standby.full().map(|shard| (shard, false)),
        }
    }
}

/// The shards of a server, over all lineages.
pub(crate) struct LocalShards {
    id: ServerId,
    kept: BTreeMap<ShardId, IdleShard>,
    primaries: Vec<(ShardId, JoinHandle<Shard<Gradient>>)>,
    replication: Option<RuntimeThread>,
    /// Threads that help every shard of which this server is the primary to apply large slices.
    update_pool: Option<Arc<UpdatePool>>,
    pub(crate) meters: Arc<Meters>,
}

/// The shards of a server in one lineage, as connections see them.
pub(crate) struct ServedShards {
    pub(crate) placement: Vec<Replicas>,
    pub(crate) shards: Vec<(ShardId, ShardHandle)>,
    pub(crate) standbys: Vec<(ShardId, StandbyHandle)>,
}

/// A shard's part of the result, slice by slice in order.
pub(crate) fn result(snapshot: &Snapshot, partial: u64) -> (Report, Vec<Arc<Vec<f32>>>) {
    let values: Vec<_> = snapshot.changed_since(None, &[]).map(|(_, values)| values).collect();
    let payload_bytes = values.iter().map(|v| v.len() as u64 * 4).sum();
    let (version, examples) = (snapshot.version, snapshot.examples);
    (Report::Final { version, examples, partial, payload_bytes }, values)
}

/// The beginning of a lineage, as the coordinator has sent it.
pub(crate) struct LineageShards<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) envelope: Envelope,
    pub(crate) placement: Vec<Replicas>,
    pub(crate) begins: &'a Begins,
    pub(crate) store: &'a Arc<dyn Store>,
}

impl LineageShards<'_> {
    /// The shards that this server is the primary of.
    pub(crate) fn of(&self, server: ServerId) -> Vec<ShardId> {
        let all = (0..).map(ShardId).zip(&self.placement);
        all.filter(|(_, replicas)| replicas.primary == server).map(|(shard, _)| shard).collect()
    }
}

impl LocalShards {
    pub(crate) fn new(id: ServerId, update_pool: Option<Arc<UpdatePool>>) -> Self {
        let (kept, primaries, replication) = Default::default();
        Self { id, kept, primaries, replication, update_pool, meters: Arc::default() }
    }

    /// The copies of shards that the run could go on from.
    pub(crate) fn copies(&self) -> Vec<ReplicaInfo> {
        let copy = |(&shard, kept): (&ShardId, &IdleShard)| {
            let (of, is_primary) = kept.sound()?;
            Some(ReplicaInfo {
                shard,
                lineage: of.lineage(),
                is_primary,
                state: of.state(),
                concluded: of.is_concluded(),
                closed: of.closed().to_vec(),
            })
        };
        self.kept.iter().filter_map(copy).collect()
    }

    /// Starts the shards of a lineage from the copies that are here, from a checkpoint, or from the initial
    /// values. Copies that are not used are dropped. `tell` gives for each shard the function that takes its
    /// messages.
    ///
    /// # Errors
    /// If a checkpoint cannot be read, the system gives no thread, or a copy that the run is to go on from is
    /// not here.
    pub(crate) fn start<T: FnMut(ShardMessage) + Send + 'static>(
        &mut self,
        life: &LineageShards<'_>,
        mut tell: impl FnMut(ShardId) -> T,
    ) -> Result<ServedShards, Failure> {
        let mut kept = std::mem::take(&mut self.kept);
        if !matches!(life.begins, Begins::Copies { .. }) {
            // There may be no room for both the old shards and those of a checkpoint.
            kept.clear();
        }
        let mut shards = Vec::new();
        for id in life.of(self.id) {
            let mut early = Vec::new();
            let mut shard = shard_of(life, id, kept.remove(&id), &mut early)?;
            self.update_pool.iter().for_each(|update_pool| shard.lend(update_pool.clone()));
            let of = (Arc::clone(&self.meters), life.plan.heterogeneity.has_links());
            // Every shard has the same rounds, so that the times of one stand for all.
            let has_rounds = id == ShardId(0) && matches!(life.plan.mode, Mode::Fedavg(_));
            let profiler = Profiler::new(self.meters.recorder(Source::Shard(id), has_rounds));
            let (link, thread) =
                shard::spawn((id, life.plan), shard, early, of, profiler, tell(id)).or_exit(Exit::System)?;
            self.primaries.push((id, thread));
            shards.push((id, link));
        }
        drop(kept);
        let mut standbys = Vec::new();
        let plan = Arc::new(life.plan.clone());
        for (id, replicas) in (0..).map(ShardId).zip(&life.placement) {
            if replicas.standby == Some(self.id) {
                let standby = Standby::new(life.envelope.run, life.envelope.lineage, id);
                let profiler = Profiler::new(self.meters.recorder(Source::Standby(id), false));
                let link = StandbyHandle::new(Arc::clone(&plan), id, standby, profiler);
                standbys.push((id, link.or_exit(Exit::Input)?));
            }
        }
        Ok(ServedShards { placement: life.placement.clone(), shards, standbys })
    }

    /// Starts the replication of this server's shards to their standbys.
    ///
    /// # Errors
    /// If the system does not give what that needs.
    pub(crate) fn replicate(
        &mut self,
        served: &ServedShards,
        addresses: &[String],
        (endpoint, envelope): (&Endpoint, Envelope),
        silence: std::time::Duration,
    ) -> Result<(), Failure> {
        let route = |(shard, link): &(ShardId, ShardHandle)| {
            let standby = served.placement.get(shard.index())?.standby?;
            let address = addresses.get(standby.index())?.clone();
            let route = Route { envelope, shard: *shard, standby, address, silence };
            Some((route, link.clone()))
        };
        let routes: Vec<_> = served.shards.iter().filter_map(route).collect();
        if !routes.is_empty() {
            self.replication = Some(primary::start(endpoint, routes).or_exit(Exit::System)?);
        }
        Ok(())
    }

    /// Ends the threads of a lineage, and keeps the state of their shards for the next one.
    pub(crate) fn stop(&mut self, served: &ServedShards) {
        self.replication = None;
        self.meters.forget_recorders();
        served.shards.iter().for_each(|(_, link)| link.stop());
        for (id, link) in &served.standbys {
            if let Some(standby) = link.stop() {
                self.kept.insert(*id, IdleShard::Standby(Box::new(standby)));
            }
        }
        for (id, thread) in self.primaries.drain(..) {
            if let Ok(shard) = thread.join() {
                self.kept.insert(id, IdleShard::Primary(Box::new(shard)));
            }
        }
    }
}

fn shard_of(
    life: &LineageShards<'_>,
    id: ShardId,
    kept: Option<IdleShard>,
    early: &mut Vec<Effect>,
) -> Result<Shard<Gradient>, Failure> {
    let (plan, Envelope { run, lineage, .. }) = (life.plan, life.envelope);
    match life.begins {
        Begins::Anew => Shard::new(plan, run, lineage, id).or_exit(Exit::Input),
        Begins::Checkpoint(number) => {
            let image = reader::image(life.store, *number, plan, id).or_exit(Exit::Input)?;
            Shard::restored(plan, run, lineage, id, image).or_exit(Exit::Input)
        }
        Begins::Copies { logged } => {
            let shard = match kept {
                Some(IdleShard::Primary(shard)) => Some(*shard),
                Some(IdleShard::Standby(standby)) => standby.into_full(),
                None => None,
            };
            let missing = || {
                anyhow::anyhow!(
                    "the coordinator is resuming from a copy of {id} that this server does not have"
                )
            };
            let shard = shard.ok_or_else(missing).or_exit(Exit::Run)?;
            let logged = logged.get(id.index()).copied().unwrap_or_default();
            Ok(shard.into_lineage(lineage, logged, early))
        }
    }
}
