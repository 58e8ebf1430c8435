//! Keeps a standby: applies the entries of its primary's replication log, and confirms them.
//!
//! The task that reads the stream applies each entry itself. To hand it to another thread, and the
//! confirmation back, would take longer than the work, and workers wait for all of it.

use std::sync::Arc;

use bytemuck::cast_slice_mut;
use parking_lot::Mutex;
use rkyv::util::AlignedVec;
use windlass_common::codec::Patch;
use windlass_common::embedding::{TableCopies, Tables};
use windlass_common::ids::ShardId;
use windlass_common::plan::{Plan, PlanError};
use windlass_common::wire::{
    Body, Envelope, HEADER_BYTES_MAX, Header, LogEntry, Reject, RowGradients, STATE_BYTES_MAX,
    STEP_ROW_BYTES_MAX,
};
use windlass_ps_core::replica::{Refused, Standby};
use windlass_ps_core::rules::rules;
use windlass_ps_core::store::Shape;
use windlass_transport::{FrameReceiver, FrameSender, Pool};

use crate::clock;
use crate::connections::error::SessionError;
use crate::connections::push_payload::{Gradient, PushReader};
use crate::runtime::at_length;
use crate::shard::profiler::{Profiled, Profiler};
use crate::shard::{AT_ONCE_MAX, IDS_AT_ONCE_MAX};

/// A standby, and the replication stream that it follows.
struct Copy {
    /// `None` once the standby has been given back.
    standby: Option<Standby<Gradient>>,
    /// The number of the stream that counts: the newest that the primary has opened.
    stream: u64,
    profiler: Profiler,
}

/// A handle to a standby.
#[derive(Clone)]
pub(crate) struct StandbyHandle {
    plan: Arc<Plan>,
    copy: Arc<Mutex<Copy>>,
    intake: PushReader,
}

impl StandbyHandle {
    /// A handle to a standby that has no state yet.
    ///
    /// # Errors
    /// If the plan cannot be placed; a checked plan can.
    pub(crate) fn new(
        plan: Arc<Plan>,
        shard: ShardId,
        standby: Standby<Gradient>,
        profiler: Profiler,
    ) -> Result<Self, PlanError> {
        let shape = Arc::new(Shape::new(&plan.placement()?, shard, plan.codecs));
        let copy = Arc::new(Mutex::new(Copy { standby: Some(standby), stream: 0, profiler }));
        // If this shard is promoted it has a standby of its own, which needs the payloads.
        let decodes = rules(&plan).0.decodes(plan.codecs.push);
        Ok(Self { plan, copy, intake: PushReader { shape, keeps: true, decodes } })
    }

    /// Gives the standby back. No further entry is applied.
    pub(crate) fn stop(&self) -> Option<Standby<Gradient>> {
        self.copy.lock().standby.take()
    }

    /// The most floats that come with one entry, which is that of the whole shard: its values, the
    /// optimizer's vectors, the values of the step before, and with patches their reference.
    fn floats_max(&self) -> u64 {
        let reference = u64::from(Patch::of(self.plan.codecs.pull).is_some());
        self.intake.shape.values() * (2 + reference + self.plan.optimizer.state_names().len() as u64)
    }

    /// Notes that the stream with this number has been opened; false if there is a newer one.
    fn open(&self, stream: u64) -> bool {
        let mut copy = self.copy.lock();
        copy.stream = copy.stream.max(stream);
        copy.stream == stream
    }

    /// Applies an entry that came on the stream with the number `of`. `None` if nothing is to be answered:
    /// there is a newer stream, or the standby has been given back.
    fn take(
        &self,
        of: u64,
        header: Header,
        floats: Gradient,
        tables: Tables,
    ) -> Option<Result<u64, Refused>> {
        let Header { lineage, body: Body::LogEntry { number, log_entry }, .. } = header else { return None };
        let mut copy = self.copy.lock();
        if copy.stream != of {
            return None;
        }
        let (begun, work) = (clock::now(), Profiled::entry(&log_entry));
        let taken = copy.standby.as_mut()?.take(&self.plan, lineage, number, log_entry, floats, tables);
        if let Some(work) = work {
            copy.profiler.record(work, begun, clock::now());
        }
        Some(taken)
    }
}

/// Serves the stream of a primary until it ends or the standby refuses an entry. Its first frame has been
/// read.
pub(crate) async fn serve(
    envelope: Envelope,
    (mut sender, mut receiver): (FrameSender, FrameReceiver),
    stream: u64,
    link: StandbyHandle,
    pool: Arc<Pool>,
) -> Result<(), SessionError> {
    if !link.open(stream) {
        return Ok(());
    }
    let (mut buffer, mut answer) = (AlignedVec::new(), AlignedVec::new());
    let mut copies = TableCopies::new(&link.plan, link.intake.shape.shard);
    let limit = HEADER_BYTES_MAX + if link.plan.has_tables() { STEP_ROW_BYTES_MAX } else { 0 };
    while let Some(bytes) = receiver.header(limit, &mut buffer).await? {
        let mut header = Header::decode_with_rows(bytes).map_err(|e| malformed(e.to_string()))?;
        if let Body::TableBlock { table, block, .. } = header.body {
            at_length(|| copies.add(table, block)).map_err(malformed)?;
            continue;
        }
        let Body::LogEntry { log_entry: told, .. } = &mut header.body else {
            return Err(malformed("expected a replication log entry from the primary".into()));
        };
        let floats = told_floats(&link, told, &mut receiver, &pool).await?;
        let ids: usize = told.pushes().iter().map(|logged| RowGradients::count(&logged.push.rows)).sum();
        let is_large = link.intake.shape.values() > AT_ONCE_MAX || ids > IDS_AT_ONCE_MAX;
        let take = || link.take(stream, header, floats, copies.take());
        let taken = if is_large { at_length(take) } else { take() };
        let Some(taken) = taken else { return Ok(()) };
        let is_last = taken.is_err();
        let body = match taken {
            Ok(number) => Body::Confirmed { number },
            Err(refused) => {
                tracing::warn!(%refused, "discarding a standby");
                Body::Refused(Reject::Malformed { reason: refused.to_string() })
            }
        };
        envelope.header(body).encode(&mut answer).map_err(|e| malformed(e.to_string()))?;
        sender.send(&answer, []).await?;
        if is_last {
            let _ = sender.finish();
            return Ok(());
        }
    }
    Ok(())
}

/// Reads the floats that come with an entry.
async fn told_floats(
    link: &StandbyHandle,
    told: &mut LogEntry,
    receiver: &mut FrameReceiver,
    pool: &Pool,
) -> Result<Gradient, SessionError> {
    if let Some(push) = told.written() {
        link.intake.shape.check_push(push).map_err(SessionError::Refused)?;
        let decoded = link.intake.read(receiver, pool, push).await?;
        return decoded.map_err(|e| malformed(e.to_string()));
    }
    let state = told.state().part.min(STATE_BYTES_MAX).div_ceil(4);
    let (found, most) = (told.payload_bytes() / 4, link.floats_max() + state);
    if found > most {
        return Err(malformed(format!("received {found} floats, but the shard has at most {most}")));
    }
    let mut floats = pool.take(found as usize);
    if !floats.is_empty() {
        receiver.payload(cast_slice_mut(&mut floats)).await?;
    }
    Ok(floats.into())
}

fn malformed(reason: String) -> SessionError {
    SessionError::Refused(Reject::Malformed { reason })
}
