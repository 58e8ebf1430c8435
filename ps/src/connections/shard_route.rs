//! Decides whether a stream's requests go straight to their shard, or first wait for the clock of a simulated run.

use crossbeam::channel::Sender;
use windlass_common::ids::WorkerId;
use windlass_common::wire::Stamp;
use windlass_ps_core::shard::Event;

use crate::connections::push_payload::Gradient;
use crate::coordinator::gate::HeldInput;
use crate::coordinator::message::{CoordinatorInput, send_input};
use crate::shard::ShardHandle;

/// How one stream reaches a shard.
pub(crate) struct ShardRoute {
    pub(crate) handle: ShardHandle,
    /// In a simulated run, the queue of the coordinator, which holds the requests.
    pub(crate) gate: Option<Sender<CoordinatorInput>>,
}

impl ShardRoute {
    /// Submits a worker's request that has carried this many bytes.
    pub(crate) async fn submit(
        &self,
        (worker, stamp): (WorkerId, Option<Stamp>),
        event: Event<Gradient>,
        bytes: u64,
    ) {
        let Some(gate) = &self.gate else { return self.handle.request(event).await };
        let input = HeldInput::Shard(event, bytes);
        send_input(gate, CoordinatorInput::Held { worker, stamp, input }).await;
    }
}
