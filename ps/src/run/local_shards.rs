//! Starts and stops the shards of a server, and keeps their state from one lineage of the run to the next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;

use windlass_checkpoint::Store;
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Envelope, InitialState, ProfileSource, Replicas};
use windlass_process::{Failure, OrExit};
use windlass_ps_core::coordinator::ReplicaInfo;
use windlass_ps_core::replica::Standby;
use windlass_ps_core::shard::{Effect, Shard};
use windlass_transport::{Endpoint, RuntimeThread};

use crate::checkpoint::reader;
use crate::checkpoint::writer::CheckpointWriter;
use crate::connections::meter::Meters;
use crate::connections::push_payload::Gradient;
use crate::replication::primary::{self, StandbyRoute};
use crate::replication::standby::StandbyHandle;
use crate::shard::message::ShardMessage;
use crate::shard::profiler::Profiler;
use crate::shard::update_pool::UpdatePool;
use crate::shard::{self, ShardHandle};

/// The state of a stopped shard, retained between lineages.
enum IdleShard {
    Primary(Box<Shard<Gradient>>),
    Standby(Box<Standby<Gradient>>),
}

impl IdleShard {
    /// Returns the shard and whether it was the primary. Returns `None` for a standby that may lack updates
    /// that its primary has exposed.
    fn valid_replica(&self) -> Option<(&Shard<Gradient>, bool)> {
        match self {
            Self::Primary(shard) => Some((shard, true)),
            Self::Standby(standby) => standby.synced_shard().map(|shard| (shard, false)),
        }
    }
}

/// Owns a server's shards and their threads across lineages.
pub(crate) struct LocalShards {
    /// The ID of this server.
    id: ServerId,
    /// The stopped primaries and standbys, from which the next lineage may resume.
    idle: BTreeMap<ShardId, IdleShard>,
    /// The thread of each running primary, which returns the shard's state when it stops.
    primaries: Vec<(ShardId, JoinHandle<Shard<Gradient>>)>,
    /// The thread that sends replication logs to the standbys, if there are any.
    replication: Option<RuntimeThread>,
    /// The thread pool that this server's primary shards share for updating large slices.
    update_pool: Option<Arc<UpdatePool>>,
    /// The server's traffic and timing measurements.
    pub(crate) meters: Arc<Meters>,
}

/// The handles through which connections reach a server's shards and standbys in one lineage.
pub(crate) struct ServedShards {
    /// The primary and standby server of every shard in the run.
    pub(crate) placement: Vec<Replicas>,
    /// The shards that this server is the primary of.
    pub(crate) shards: Vec<(ShardId, ShardHandle)>,
    pub(crate) standbys: Vec<(ShardId, StandbyHandle)>,
}

/// The configuration from the coordinator with which a server starts its shards for a lineage.
pub(crate) struct LineageSetup<'a> {
    pub(crate) plan: &'a Plan,
    /// The header fields that identify the run and the new lineage.
    pub(crate) envelope: Envelope,
    /// The primary and standby server of each shard.
    pub(crate) placement: Vec<Replicas>,
    /// Whether shards start from the initial parameters, a checkpoint or retained replicas.
    pub(crate) initial_state: &'a InitialState,
    /// The storage that holds the run's checkpoints.
    pub(crate) store: &'a Arc<dyn Store>,
    /// Stores the shards' parts of new checkpoints.
    pub(crate) checkpoint_writer: &'a CheckpointWriter,
}

/// The shards that a server is the primary of.
pub(crate) fn primaries_on(placement: &[Replicas], server: ServerId) -> impl Iterator<Item = ShardId> {
    let all = (0..).map(ShardId).zip(placement);
    all.filter(move |(_, replicas)| replicas.primary == server).map(|(shard, _)| shard)
}

impl LocalShards {
    pub(crate) fn new(id: ServerId, update_pool: Option<Arc<UpdatePool>>) -> Self {
        let (idle, primaries, replication) = Default::default();
        Self { id, idle, primaries, replication, update_pool, meters: Arc::default() }
    }

    /// Describes this server's shard replicas that the run could resume from.
    pub(crate) fn replicas(&self) -> Vec<ReplicaInfo> {
        let copy = |(&shard, idle): (&ShardId, &IdleShard)| {
            let (replica, is_primary) = idle.valid_replica()?;
            Some(ReplicaInfo {
                shard,
                lineage: replica.lineage(),
                is_primary,
                state: replica.state(),
                concluded: replica.is_concluded(),
                closed: replica.last_cohort().to_vec(),
            })
        };
        self.idle.iter().filter_map(copy).collect()
    }

    /// Starts the shards of a lineage from local replicas, a checkpoint or the initial parameters. Unused
    /// replicas are dropped. `report` receives the shards' messages, except for the images of checkpoints.
    ///
    /// # Errors
    /// If a checkpoint cannot be read, a thread cannot be spawned, or this server lacks a replica that the
    /// run is resuming from.
    pub(crate) fn start(
        &mut self,
        setup: &LineageSetup<'_>,
        report: &(impl Fn(ShardId, ShardMessage) + Clone + Send + 'static),
    ) -> Result<ServedShards, Failure> {
        let mut idle = std::mem::take(&mut self.idle);
        if !matches!(setup.initial_state, InitialState::Copies { .. }) {
            // There may not be enough memory for both the old shards and those loaded from a checkpoint.
            idle.clear();
        }
        let mut shards = Vec::new();
        for id in primaries_on(&setup.placement, self.id) {
            let mut initial_effects = Vec::new();
            let mut shard = load_shard(setup, id, idle.remove(&id), &mut initial_effects)?;
            self.update_pool.iter().for_each(|update_pool| shard.set_thread_pool(update_pool.clone()));
            let (report, checkpoint_writer) = (report.clone(), setup.checkpoint_writer.clone());
            let report = move |message| match message {
                ShardMessage::Image { checkpoint, image } => {
                    let report = report.clone();
                    let done = move |written| report(id, ShardMessage::Report(written));
                    checkpoint_writer.queue_part(checkpoint, id, image, done);
                }
                message => report(id, message),
            };
            let (handle, thread) =
                shard::spawn((id, setup.plan), shard, initial_effects, &self.meters, report)
                    .or_exit(Exit::System)?;
            self.primaries.push((id, thread));
            shards.push((id, handle));
        }
        drop(idle);
        let mut standbys = Vec::new();
        let plan = Arc::new(setup.plan.clone());
        for (id, replicas) in (0..).map(ShardId).zip(&setup.placement) {
            if replicas.standby == Some(self.id) {
                let standby = Standby::new(setup.envelope.run, setup.envelope.lineage, id);
                let profiler = Profiler::new(self.meters.recorder(ProfileSource::Standby(id), false));
                let handle = StandbyHandle::new(Arc::clone(&plan), id, standby, profiler);
                standbys.push((id, handle.or_exit(Exit::Input)?));
            }
        }
        Ok(ServedShards { placement: setup.placement.clone(), shards, standbys })
    }

    /// Starts replicating this server's shards to their standbys.
    ///
    /// # Errors
    /// If the replication thread or its socket cannot be created.
    pub(crate) fn start_replication(
        &mut self,
        served: &ServedShards,
        addresses: &[String],
        (endpoint, envelope): (&Endpoint, Envelope),
        idle_timeout: std::time::Duration,
    ) -> Result<(), Failure> {
        let route = |(shard, handle): &(ShardId, ShardHandle)| {
            let standby = served.placement.get(shard.index())?.standby?;
            let address = addresses.get(standby.index())?.clone();
            let route = StandbyRoute { envelope, shard: *shard, standby, address, idle_timeout };
            Some((route, handle.clone()))
        };
        let routes: Vec<_> = served.shards.iter().filter_map(route).collect();
        if !routes.is_empty() {
            self.replication = Some(primary::start(endpoint, routes).or_exit(Exit::System)?);
        }
        Ok(())
    }

    /// Stops the threads of a lineage, and retains the state of their shards for the next one.
    pub(crate) fn stop(&mut self, served: &ServedShards) {
        self.replication = None;
        self.meters.clear_recorders();
        served.shards.iter().for_each(|(_, handle)| handle.stop());
        for (id, handle) in &served.standbys {
            if let Some(standby) = handle.stop() {
                self.idle.insert(*id, IdleShard::Standby(Box::new(standby)));
            }
        }
        for (id, thread) in self.primaries.drain(..) {
            if let Ok(shard) = thread.join() {
                self.idle.insert(id, IdleShard::Primary(Box::new(shard)));
            }
        }
    }
}

fn load_shard(
    setup: &LineageSetup<'_>,
    id: ShardId,
    idle: Option<IdleShard>,
    initial_effects: &mut Vec<Effect>,
) -> Result<Shard<Gradient>, Failure> {
    let (plan, Envelope { run, lineage, .. }) = (setup.plan, setup.envelope);
    match setup.initial_state {
        InitialState::Fresh => Shard::new(plan, run, lineage, id).or_exit(Exit::Input),
        InitialState::Checkpoint(number) => {
            let image = reader::read_shard_image(setup.store, *number, plan, id).or_exit(Exit::Input)?;
            Shard::restored(plan, run, lineage, id, image).or_exit(Exit::Input)
        }
        InitialState::Copies { logged } => {
            let shard = match idle {
                Some(IdleShard::Primary(shard)) => Some(*shard),
                Some(IdleShard::Standby(standby)) => standby.into_synced_shard(),
                None => None,
            };
            let missing = || {
                anyhow::anyhow!(
                    "the coordinator is resuming from a copy of {id} that this server does not have"
                )
            };
            let shard = shard.ok_or_else(missing).or_exit(Exit::Run)?;
            let logged = logged.get(id.index()).copied().unwrap_or_default();
            Ok(shard.into_lineage(lineage, logged, initial_effects))
        }
    }
}
