//! The events of a simulated run, and the state of the processes that handle them.

use windlass_common::ids::{Lineage, ServerId, ShardId, WorkerId};
use windlass_ps_core::{Time, shard};

use super::network::ProcessId;
use super::replicas::ReplicationMessage;
use crate::cluster::PushContents;

/// An event scheduled on the simulator's virtual clock.
#[derive(Debug)]
pub(super) enum SimEvent {
    /// The oldest message in one direction of a stream arrives.
    Arrival { stream: usize, direction: usize },
    /// A process starts.
    Start(ProcessId),
    /// A process tries to connect to a server, or completes the handshake.
    Connect { from: ProcessId, generation: u32, to: ServerId, is_handshake_done: bool },
    /// The idle timer expires at one end of a connection. The event is ignored if a packet arrived after
    /// `since`.
    IdleTimeout { connection: usize, end: usize, since: u64 },
    /// One end of a connection learns that the peer has closed it, either from a close message or because the
    /// peer rejects a packet.
    PeerClosed { connection: usize, end: usize, is_graceful: bool },
    /// A stream ends on the server side.
    StreamEnded { stream: usize },
    /// A partition between two processes ends.
    PartitionHealed { from: ProcessId, to: ProcessId },
    /// A paused process resumes.
    Resumed(ProcessId),
    /// A shard's periodic timer fires.
    ShardTick(ServerId, ShardId, u32),
    /// The coordinator's periodic timer fires.
    CoordinatorTick(u32),
    /// The coordinator's deadline, measured on its own clock, is reached.
    Deadline(Time),
    /// The write of the final result completes or fails.
    ResultStored(Lineage),
    /// A server's write of one shard's checkpoint part completes or fails.
    PartWritten { lineage: Lineage, checkpoint: u64, server: ServerId, shard: ShardId, generation: u32 },
    /// The coordinator's write of a checkpoint manifest completes or fails.
    ManifestWritten { lineage: Lineage, number: u64, generation: u32 },
    /// The coordinator's process looks for a checkpoint or replicas to resume from.
    Restore { generation: u32 },
    /// A server finishes loading the initial state of its shards.
    ShardStateLoaded { server: ServerId, generation: u32, lineage: Lineage },
    /// After the run ends, a server exits once its last messages are sent, or at `until` at the latest.
    DrainAndExit { server: ServerId, until: u64 },
    /// A worker finishes its current computation.
    Computed { worker: WorkerId, generation: u32 },
    /// A worker rejoins over new connections.
    Rejoin { worker: WorkerId, generation: u32 },
    /// Checks whether a worker has waited too long for an answer.
    ReplyTimeout { worker: WorkerId, generation: u32, request: u64 },
    /// The coordinator has received a worker's last message.
    LeaveAcknowledged { worker: WorkerId, generation: u32 },
    /// A worker stops waiting for the acknowledgment of its last message.
    LeaveTimeout { worker: WorkerId, generation: u32 },
    /// A worker sends a heartbeat on its control stream.
    Heartbeat { worker: WorkerId, generation: u32, control: Option<usize> },
    /// A worker that a shard has rejected stops waiting for the coordinator to send the reason.
    RejectionReasonTimeout { worker: WorkerId, generation: u32, request: u64 },
    /// The launcher reports to the coordinator that a worker's process has exited.
    Exited { worker: WorkerId, generation: u32 },
    /// A request is delivered a second time.
    DuplicateRequest(ServerId, ShardId, Box<shard::Request<PushContents>>),
    /// A primary tries to connect to its standby, or completes the handshake.
    ConnectToStandby { server: ServerId, shard: ShardId, lineage: Lineage, is_handshake_done: bool },
    /// An entry of the replication log is delivered again.
    DuplicateLogEntry { server: ServerId, shard: ShardId, entry: Box<ReplicationMessage> },
    /// Checks whether the run has stalled or a process has failed to exit in time.
    Watchdog,
}

/// The run state and clock of a simulated server or worker process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Process {
    pub(super) is_running: bool,
    /// The start and end times of the most recent pause.
    pub(super) last_pause: (u64, u64),
    /// The drift of the process's clock, in parts per million. A positive drift means that the clock runs
    /// fast.
    pub(super) clock_drift_ppm: i64,
    /// The reading of the process's clock when the simulation starts.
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

    /// Converts a duration on this process's clock to global simulation time.
    pub(super) fn global_duration(&self, local: u64) -> u64 {
        (i128::from(local) * 1_000_000 / i128::from(1_000_000 + self.clock_drift_ppm)) as u64 + 1
    }
}
