//! Lists the events of a simulated run, and the processes that they happen to.

use windlass_common::ids::{Lineage, ServerId, ShardId, WorkerId};
use windlass_ps_core::{Time, shard};

use super::network::ProcessId;
use super::replicas::ReplicationMessage;
use crate::cluster::PushContents;

/// An event that is going to happen.
#[derive(Debug)]
pub(super) enum SimEvent {
    /// The first message of a way of a stream arrives.
    Arrival { stream: usize, direction: usize },
    /// A process starts.
    Start(ProcessId),
    /// A process tries to reach a server, or finds that it has.
    Connect { from: ProcessId, generation: u32, to: ServerId, is_handshake_done: bool },
    /// Nothing has been heard at an end of a connection for the idle timeout, unless that has changed since
    /// it began.
    IdleTimeout { connection: usize, end: usize, since: u64 },
    /// An end of a connection learns that the other end is closed, by a message or because its own finds no
    /// connection.
    PeerClosed { connection: usize, end: usize, is_graceful: bool },
    /// A server's part of a stream has ended.
    StreamEnded { stream: usize },
    /// A partition between two processes ends.
    PartitionHealed { from: ProcessId, to: ProcessId },
    /// A process goes on.
    Resumed(ProcessId),
    /// A tick of a shard.
    ShardTick(ServerId, ShardId, u32),
    /// A tick of the coordinator.
    CoordinatorTick(u32),
    /// The coordinator's deadline, by its own clock.
    Deadline(Time),
    /// The result has been written, or could not be.
    ResultStored(Lineage),
    /// A server has written its shard's part of a checkpoint, or could not.
    PartWritten { lineage: Lineage, checkpoint: u64, server: ServerId, shard: ShardId, generation: u32 },
    /// The coordinator's process has written a manifest, or could not.
    ManifestWritten { lineage: Lineage, number: u64, generation: u32 },
    /// The coordinator's process looks for a checkpoint or copies to go on from.
    Restore { generation: u32 },
    /// A server has read the state that its shards begin with.
    ShardStateLoaded { server: ServerId, generation: u32, lineage: Lineage },
    /// A server whose run is over ends when its last messages are out, or at this time.
    DrainAndExit { server: ServerId, until: u64 },
    /// A worker has ended its present computation.
    Computed { worker: WorkerId, generation: u32 },
    /// A worker joins again over new connections.
    Rejoin { worker: WorkerId, generation: u32 },
    /// Checks whether a worker has waited too long for an answer.
    ReplyTimeout { worker: WorkerId, generation: u32, request: u64 },
    /// The coordinator has received a worker's last message.
    LeaveAcknowledged { worker: WorkerId, generation: u32 },
    /// A worker no longer waits until its last message has arrived.
    LeaveTimeout { worker: WorkerId, generation: u32 },
    /// A worker sends a heartbeat on this stream.
    Heartbeat { worker: WorkerId, generation: u32, control: Option<usize> },
    /// A worker that shards refuse has waited for the coordinator to say why.
    RejectionReasonTimeout { worker: WorkerId, generation: u32, request: u64 },
    /// The coordinator is told that a worker's process has ended.
    Exited { worker: WorkerId, generation: u32 },
    /// A request is delivered a second time.
    DuplicateRequest(ServerId, ShardId, Box<shard::Request<PushContents>>),
    /// A primary tries to reach its standby, or finds that it has.
    ConnectToStandby { server: ServerId, shard: ShardId, lineage: Lineage, is_handshake_done: bool },
    /// An entry of the replication log is delivered again.
    DuplicateLogEntry { server: ServerId, shard: ShardId, entry: Box<ReplicationMessage> },
    /// Checks whether the run stands still, or a process has not ended in time.
    Watchdog,
}

/// A process of any role.
#[derive(Clone, Copy, Debug)]
pub(super) struct Process {
    pub(super) is_running: bool,
    /// The time for which it was last stopped, from and until.
    pub(super) last_pause: (u64, u64),
    /// The error of its clock's rate, in millionths too fast.
    pub(super) clock_drift_ppm: i64,
    pub(super) clock_offset_us: u64,
}

impl Process {
    pub(super) fn is_paused(&self, now: u64) -> bool {
        now < self.last_pause.1
    }

    pub(super) fn local_time(&self, now: u64) -> u64 {
        let gained = i128::from(now) * i128::from(self.clock_drift_ppm) / 1_000_000;
        (i128::from(self.clock_offset_us) + i128::from(now) + gained) as u64
    }

    /// The real time in which this much passes by its clock.
    pub(super) fn global_duration(&self, local: u64) -> u64 {
        (i128::from(local) * 1_000_000 / i128::from(1_000_000 + self.clock_drift_ppm)) as u64 + 1
    }
}
