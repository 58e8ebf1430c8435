//! Holds the state that a server process retains across lineages.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::RwLock;
use windlass_common::plan::Plan;
use windlass_common::wire::Envelope;
use windlass_transport::Endpoint;

use crate::connections::accept::ConnectionContext;
use crate::connections::flow_control::ConnectionTable;
use crate::connections::node_sums::SumTasks;
use crate::coordinator::control::ControlContext;
use crate::run::local_shards::LocalShards;
use crate::runtime::{InterruptSignal, SHUTDOWN_TIMEOUT, new_gradient_pool, run_blocking};

/// The state of a server process that outlasts a lineage.
pub(crate) struct ProcessState<'a> {
    /// The server's QUIC endpoint.
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) local_shards: LocalShards,
    /// The next session ID. IDs are unique across lineages.
    pub(crate) next_session_id: Arc<AtomicU64>,
    /// How long a peer may pause in the middle of a frame.
    pub(crate) idle_timeout: Duration,
    /// A future that completes when the process is asked to shut down.
    pub(crate) interrupted: InterruptSignal<'a>,
    /// Whether server 0 has seen `interrupted` complete, and so must not poll it again.
    pub(crate) is_interrupted: bool,
}

impl<'a> ProcessState<'a> {
    pub(crate) fn new(
        endpoint: &'a Endpoint,
        local_shards: LocalShards,
        idle_timeout: Duration,
        interrupted: InterruptSignal<'a>,
    ) -> Self {
        let next_session_id = Arc::new(AtomicU64::new(1));
        Self { endpoint, local_shards, next_session_id, idle_timeout, interrupted, is_interrupted: false }
    }

    /// The state that the connections of a new lineage share. Its shards are set once they are known.
    pub(crate) fn connection_context(
        &self,
        plan: &Plan,
        envelope: Envelope,
        control: Option<Arc<ControlContext>>,
    ) -> Arc<ConnectionContext> {
        self.endpoint.set_link_rate(plan.emulated_links().server_link_rate);
        Arc::new(ConnectionContext {
            idle_timeout: self.idle_timeout,
            envelope,
            is_study: plan.study.is_some(),
            served: OnceLock::new(),
            pool: new_gradient_pool(),
            meters: Arc::clone(&self.local_shards.meters),
            connections: ConnectionTable::new(plan),
            sums: SumTasks::new(plan, self.endpoint, envelope, &self.local_shards.meters),
            next_session_id: Arc::clone(&self.next_session_id),
            control,
            observer_lock: RwLock::default(),
            // A script's evaluations may take any time. The streams of an observer that has died close with
            // its connection.
            observer_timeout: if evaluates_rows_on_demand(plan) { Duration::MAX } else { SHUTDOWN_TIMEOUT },
        })
    }

    /// Stops the shards of a lineage. If the run is complete, first lets observers fetch the snapshots
    /// retained for them.
    pub(crate) async fn stop_shards(&mut self, shared: &ConnectionContext, is_complete: bool) {
        if is_complete {
            shared.wait_for_observers().await;
        }
        if let Some(served) = shared.served.get() {
            run_blocking(|| self.local_shards.stop(served));
        }
    }
}

/// Whether evaluations look up embedding rows while they run, because only a script knows which it needs. The
/// servers of such a run stay until its observers are done.
pub fn evaluates_rows_on_demand(plan: &Plan) -> bool {
    plan.has_tables() && plan.has_snapshots() && plan.training.share.is_some()
}
