//! Runs a standby, which applies and confirms the entries of its primary's replication log.
//!
//! The task that reads the stream applies each entry itself. A round trip to another thread would take longer
//! than the work, and workers would have to wait for it.

use std::sync::Arc;

use bytemuck::cast_slice_mut;
use parking_lot::Mutex;
use rkyv::util::AlignedVec;
use windlass_common::codec::Patch;
use windlass_common::embedding::{TableAssembler, Tables};
use windlass_common::ids::ShardId;
use windlass_common::plan::{Plan, PlanError};
use windlass_common::wire::{
    Body, Envelope, HEADER_BYTES_MAX, Header, LogEntry, Reject, RowGradients, STATE_BYTES_MAX,
    STEP_ROW_BYTES_MAX,
};
use windlass_ps_core::replica::{Standby, StandbyError};
use windlass_ps_core::rules::mode_rules;
use windlass_ps_core::store::ShardShape;
use windlass_transport::{FrameReceiver, FrameSender, Pool};

use crate::clock;
use crate::connections::error::SessionError;
use crate::connections::push_payload::{Gradient, PushReader};
use crate::runtime::run_blocking;
use crate::shard::profiler::{ProfiledWork, Profiler};
use crate::shard::{INLINE_PARAMETERS_MAX, INLINE_ROW_IDS_MAX};

/// A standby, and the replication stream that it follows.
struct StandbyState {
    /// The standby's core. `None` after `StandbyHandle::stop` has taken it.
    standby: Option<Standby<Gradient>>,
    /// The number of the newest stream that the primary has opened. Entries from older streams are ignored.
    current_stream: u64,
    profiler: Profiler,
}

/// A handle to a standby.
#[derive(Clone)]
pub(crate) struct StandbyHandle {
    plan: Arc<Plan>,
    state: Arc<Mutex<StandbyState>>,
    push_reader: PushReader,
}

impl StandbyHandle {
    /// Creates a handle to a standby that has not received any state yet.
    ///
    /// # Errors
    /// If the plan has no valid placement, which cannot happen for a validated plan.
    pub(crate) fn new(
        plan: Arc<Plan>,
        shard: ShardId,
        standby: Standby<Gradient>,
        profiler: Profiler,
    ) -> Result<Self, PlanError> {
        let shape = Arc::new(ShardShape::new(&plan.placement()?, shard, plan.codecs));
        let state =
            Arc::new(Mutex::new(StandbyState { standby: Some(standby), current_stream: 0, profiler }));
        // Payloads are retained because, if this standby is promoted, its own standby will need them.
        let decodes_lazily = shape.is_decoded_during_update(mode_rules(&plan).0);
        Ok(Self {
            plan,
            state,
            push_reader: PushReader { shape, retains_payload: true, decodes_lazily, borrows: false },
        })
    }

    /// Stops applying entries and returns the standby.
    pub(crate) fn stop(&self) -> Option<Standby<Gradient>> {
        self.state.lock().standby.take()
    }

    /// Returns the maximum number of floats in one entry. The largest entry is the shard's full state: its
    /// parameters, the optimizer state, the previous step's parameters or a round's running sum, and the reference if pulls use
    /// patches.
    fn floats_max(&self) -> u64 {
        let reference = u64::from(Patch::for_codec(self.plan.codecs.pull).is_some());
        self.push_reader.shape.parameter_count()
            * (2 + reference + self.plan.server_optimizer().state_names().len() as u64)
    }

    /// Registers a newly opened stream. Returns false if a newer stream already exists.
    fn register_stream(&self, stream: u64) -> bool {
        let mut state = self.state.lock();
        state.current_stream = state.current_stream.max(stream);
        state.current_stream == stream
    }

    /// Applies an entry that arrived on `stream`. Returns `None` if no reply is needed, because a newer
    /// stream exists or the standby has been stopped.
    fn apply_entry(
        &self,
        stream: u64,
        header: Header,
        floats: Gradient,
        tables: Tables,
    ) -> Option<Result<u64, StandbyError>> {
        let Header { lineage, body: Body::LogEntry { number, log_entry }, .. } = header else { return None };
        let mut state = self.state.lock();
        if state.current_stream != stream {
            return None;
        }
        let (started, work) = (clock::now(), ProfiledWork::from_log_entry(&log_entry));
        let applied =
            state.standby.as_mut()?.apply_entry(&self.plan, lineage, number, log_entry, floats, tables);
        if let Some(work) = work {
            state.profiler.record(work, started, clock::now());
        }
        Some(applied)
    }
}

/// Serves a primary's replication stream until it ends or the standby rejects an entry. The stream's first
/// frame has already been read.
pub(crate) async fn serve(
    envelope: Envelope,
    (mut sender, mut receiver): (FrameSender, FrameReceiver),
    stream: u64,
    handle: StandbyHandle,
    pool: Arc<Pool>,
) -> Result<(), SessionError> {
    if !handle.register_stream(stream) {
        return Ok(());
    }
    let (mut buffer, mut reply_buffer) = (AlignedVec::new(), AlignedVec::new());
    let mut copies = TableAssembler::new(&handle.plan, handle.push_reader.shape.shard);
    let limit = HEADER_BYTES_MAX + if handle.plan.has_tables() { STEP_ROW_BYTES_MAX } else { 0 };
    while let Some(bytes) = receiver.header(limit, &mut buffer).await? {
        let mut header = Header::decode_with_rows(bytes).map_err(SessionError::malformed)?;
        if let Body::TableBlock { table, block, .. } = header.body {
            run_blocking(|| copies.add(table, block)).map_err(SessionError::malformed)?;
            continue;
        }
        let Body::LogEntry { log_entry: entry, .. } = &mut header.body else {
            return Err(SessionError::malformed("expected a replication log entry from the primary"));
        };
        let floats = read_entry_payload(&handle, entry, &mut receiver, &pool).await?;
        let ids: usize = entry.pushes().iter().map(|logged| RowGradients::count(&logged.push.rows)).sum();
        let is_large =
            handle.push_reader.shape.parameter_count() > INLINE_PARAMETERS_MAX || ids > INLINE_ROW_IDS_MAX;
        let apply = || handle.apply_entry(stream, header, floats, copies.take());
        let applied = if is_large { run_blocking(apply) } else { apply() };
        let Some(applied) = applied else { return Ok(()) };
        let is_last = applied.is_err();
        let body = match applied {
            Ok(number) => Body::Confirmed { number },
            Err(refused) => {
                tracing::warn!(%refused, "discarding a standby");
                Body::ControlRejected(Reject::Malformed { reason: refused.to_string() })
            }
        };
        envelope.header(body).encode(&mut reply_buffer).map_err(SessionError::malformed)?;
        sender.send(&reply_buffer, []).await?;
        if is_last {
            let _ = sender.finish();
            return Ok(());
        }
    }
    Ok(())
}

/// Reads and validates the payload of a log entry.
async fn read_entry_payload(
    handle: &StandbyHandle,
    entry: &mut LogEntry,
    receiver: &mut FrameReceiver,
    pool: &Pool,
) -> Result<Gradient, SessionError> {
    if let Some(push) = entry.encoded_push_mut() {
        handle.push_reader.shape.check_push(push)?;
        let decoded = handle.push_reader.read(receiver, pool, push).await?;
        return decoded.map_err(SessionError::malformed);
    }
    let state = entry.state().part.min(STATE_BYTES_MAX).div_ceil(4);
    let (found, floats_max) = (entry.payload_bytes() / 4, handle.floats_max() + state);
    if found > floats_max {
        return Err(SessionError::malformed(format!(
            "received {found} floats, but the shard has at most {floats_max}"
        )));
    }
    let mut floats = pool.take(found as usize);
    if !floats.is_empty() {
        receiver.payload(cast_slice_mut(&mut floats)).await?;
    }
    Ok(floats.into())
}
