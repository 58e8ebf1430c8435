//! Holds what a server process keeps from one lineage of the run to the next.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::RwLock;
use windlass_common::plan::Plan;
use windlass_common::wire::Envelope;
use windlass_transport::Endpoint;

use crate::connections::accept::Shared;
use crate::connections::flow_control::ConnectionTable;
use crate::connections::node_sums::SumTasks;
use crate::coordinator::control::Control;
use crate::run::local_shards::LocalShards;
use crate::runtime::{Interrupted, at_length, pool};

/// The state of a server process that outlasts a lineage.
pub(crate) struct Lasting<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) host: LocalShards,
    /// Numbers the sessions of all lineages.
    pub(crate) sessions: Arc<AtomicU64>,
    /// How long a peer may pause in the middle of a frame.
    pub(crate) silence: Duration,
    pub(crate) interrupted: Interrupted<'a>,
    pub(crate) is_interrupted: bool,
}

impl<'a> Lasting<'a> {
    pub(crate) fn new(
        endpoint: &'a Endpoint,
        host: LocalShards,
        silence: Duration,
        interrupted: Interrupted<'a>,
    ) -> Self {
        let sessions = Arc::new(AtomicU64::new(1));
        Self { endpoint, host, sessions, silence, interrupted, is_interrupted: false }
    }

    /// The state that the connections of a new lineage share. Its shards are set once they are known.
    pub(crate) fn shared(
        &self,
        plan: &Plan,
        envelope: Envelope,
        control: Option<Arc<Control>>,
    ) -> Arc<Shared> {
        self.endpoint.set_link_rate(plan.heterogeneity.server_link_rate);
        Arc::new(Shared {
            silence: self.silence,
            envelope,
            is_study: plan.study.is_some(),
            served: OnceLock::new(),
            pool: pool(),
            meters: Arc::clone(&self.host.meters),
            connections: ConnectionTable::new(plan),
            sums: SumTasks::new(plan, self.endpoint, envelope, &self.host.meters),
            sessions: Arc::clone(&self.sessions),
            control,
            observed: RwLock::default(),
        })
    }

    /// Stops the shards of a lineage. If the run is complete, observers may first fetch the values that are
    /// kept for them.
    pub(crate) async fn stop(&mut self, shared: &Shared, is_complete: bool) {
        if is_complete {
            shared.let_observers_finish().await;
        }
        if let Some(served) = shared.served.get() {
            at_length(|| self.host.stop(served));
        }
    }
}
