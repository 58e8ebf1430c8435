//! Defines, encodes and decodes the messages of the wire protocol.
//!
//! A frame consists of a `Header`, which is serialized with rkyv, and an optional payload. The header
//! contains the message (`Body`) and the fields that identify the session (`Envelope`). All incoming data is
//! untrusted, so decoding validates the whole header and rejects other protocol versions.

mod collective;
mod constants;
mod message;
mod moments;
mod profile;
mod reject;
mod replica;
mod rows;
mod script;
mod setup;
mod stamp;
mod status;
mod study;

use rkyv::rancor;
use rkyv::util::AlignedVec;

use crate::ids::{Incarnation, Lineage, MembershipVersion, RunId, WorkerId};

pub use crate::codec::Codec;
pub use collective::{
    CHUNK_BYTES_MAX, CHUNK_ELEMENTS_MAX, Call, CallId, CallWork, Chunk, ChunkResult, CollectiveOp, Group,
    NOTE_BYTES_MAX, NodeSum, OnFinished, OpaqueSize, SEGMENTS_MAX, Segment, Signals, TAG_BYTES_MAX,
    WEIGHT_RANGE, WINDOW_BYTES_MAX, WINDOW_MAX,
};
pub use constants::{Constants, digest};
pub use message::{
    Body, ClientTask, CohortEntry, Header, InitialState, METRICS_MAX, Member, Outcome, PayloadSlice, Pull,
    PullReply, Push, Report, ResumePoint, ServerMeter, SettledPushRecord, ShardCommand, ShardReport,
    StopReason, WaitReason, Welcome, WorkerReport, check_metrics,
};
pub use moments::Moments;
pub use profile::{Activity, ActivityTimes, Profile, ProfileSource, Span};
pub use reject::Reject;
pub use replica::{LogEntry, LoggedPush, PreviousSnapshot, Replicas, ShardCopy, StateSize, WorkerClock};
pub use rows::{
    LOOKUP_FLOATS_MAX, PUSH_ROW_BYTES_MAX, RowGradients, RowRequest, STEP_ROW_BYTES_MAX, TableBlock,
    TableStatus,
};
pub use script::{
    ControlRequest, ControlResponse, Fetch, ModelVariable, POST_KEY_BYTES_MAX, POST_KEYS_MAX,
    POST_VALUE_BYTES_MAX, POSTS_BYTES_MAX, PublicationId, RankNotice, STATE_BYTES_MAX, StageInfo, WorkCounts,
};
pub use setup::{SETUP_CALLS_MAX, SETUP_ELEMENTS_MAX, SetupAnswer, SetupCall, SumReply, SumRequest, SumStep};
pub use stamp::{RequestTiming, Stamp};
pub use status::{
    BlockedPull, CheckpointStatus, CompletedCheckpoint, Phase, ReplicaStatus, ShardStatus, Status,
    StudyProgress, Traffic, WorkerState, WorkerStatus,
};
pub use study::{
    ModelChoice, Presence, RegistryMessage, RunResult, RunState, STUDY_COMPLETE, Site, SiteActivity,
    SiteCounts, SiteKind, SiteStatus, Validation,
};

/// The version of the wire protocol. Peers with a different version are rejected.
pub const PROTOCOL: u16 = 49;
/// The maximum size of a header in bytes, excluding [its rows](Body::row_bytes). This is enough for a plan
/// with the maximum number of variables.
pub const HEADER_BYTES_MAX: usize = 32 << 20;

/// An error from encoding or decoding a header.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum WireError {
    #[error("the header has {found} bytes, over the limit of {HEADER_BYTES_MAX}")]
    TooLong { found: usize },
    #[error("the header is not a valid message: {0}")]
    Invalid(String),
    #[error("the peer uses protocol {found}, but this program uses protocol {PROTOCOL}")]
    Protocol { found: u16 },
}

/// The fields that all headers of a session have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The id of the run; 0 until the coordinator has assigned one.
    pub run: RunId,
    /// The run's history of versions. Each recovery starts a new lineage.
    pub lineage: Lineage,
    /// The membership version that the sender knows.
    pub membership: MembershipVersion,
    /// The worker that sends or receives the frames.
    pub worker: WorkerId,
    /// The incarnation of that worker.
    pub incarnation: Incarnation,
}

impl Envelope {
    /// Builds a header from this envelope and a message.
    pub fn header(self, body: Body) -> Header {
        let Self { run, lineage, membership, worker, incarnation } = self;
        Header { protocol: PROTOCOL, run, lineage, membership, worker, incarnation, stamp: None, body }
    }
}

impl Header {
    /// The fields that this header shares with the other headers of its session.
    pub fn envelope(&self) -> Envelope {
        let &Self { run, lineage, membership, worker, incarnation, .. } = self;
        Envelope { run, lineage, membership, worker, incarnation }
    }

    /// Writes the header into `bytes`, whose allocation is reused.
    ///
    /// # Errors
    /// If the header would be longer than [`HEADER_BYTES_MAX`].
    pub fn encode(&self, bytes: &mut AlignedVec) -> Result<(), WireError> {
        bytes.clear();
        let taken = std::mem::take(bytes);
        *bytes = rkyv::api::high::to_bytes_in::<_, rancor::Error>(self, taken)
            .map_err(|e| WireError::Invalid(e.to_string()))?;
        if bytes.len() > HEADER_BYTES_MAX + self.body.row_bytes() {
            return Err(WireError::TooLong { found: bytes.len() });
        }
        Ok(())
    }

    /// Decodes a header and validates every byte of it.
    ///
    /// # Errors
    /// If the header is too long, is not a valid message, or has a different protocol version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if bytes.len() > HEADER_BYTES_MAX {
            return Err(WireError::TooLong { found: bytes.len() });
        }
        Self::decode_with_rows(bytes)
    }

    /// Like [`decode`](Self::decode), for a stream that carries embedding rows and enforces its own limit on
    /// header length.
    ///
    /// # Errors
    /// If the header is not a valid message, or has a different protocol version.
    pub fn decode_with_rows(bytes: &[u8]) -> Result<Self, WireError> {
        let archived = rkyv::access::<message::ArchivedHeader, rancor::Error>(bytes)
            .map_err(|e| WireError::Invalid(first_line(&e.to_string())))?;
        let protocol = archived.protocol.to_native();
        if protocol != PROTOCOL {
            return Err(WireError::Protocol { found: protocol });
        }
        rkyv::deserialize::<Self, rancor::Error>(archived)
            .map_err(|e| WireError::Invalid(first_line(&e.to_string())))
    }
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

impl Body {
    /// The kind of the message, without its contents.
    pub fn name(&self) -> String {
        let text = match self {
            Self::Ask { question, .. } => format!("{question:?}"),
            Self::Registry(request) => format!("{request:?}"),
            other => format!("{other:?}"),
        };
        text.chars().take_while(char::is_ascii_alphabetic).collect()
    }

    /// Bytes of ids and row gradients in the header. They are metered like a payload.
    pub fn row_bytes(&self) -> usize {
        match self {
            Self::Push { push, .. } => RowGradients::bytes(&push.rows),
            Self::Chunk(chunk) => RowGradients::bytes(&chunk.rows),
            Self::Lookup { request, .. } => size_of_val(&request.ids[..]),
            Self::LogEntry { log_entry, .. } => {
                log_entry.pushes().iter().map(|logged| RowGradients::bytes(&logged.push.rows)).sum()
            }
            _ => 0,
        }
    }

    /// Bytes of payload that follow the header.
    pub fn payload_bytes(&self) -> u64 {
        match self {
            Self::Push { push, .. } => push.payload_bytes,
            Self::Parameters(values) => values.payload_bytes,
            Self::Chunk(chunk) | Self::Summand { chunk, .. } => chunk.payload_bytes(),
            Self::NodeSum(sum) => sum.payload_bytes(),
            Self::ChunkResult(result) => result.payload_bytes(),
            Self::Upload { payload_bytes, .. } | Self::Fetched { payload_bytes, .. } => *payload_bytes,
            Self::Residual { payload_bytes, .. } | Self::RestoreResidual { payload_bytes, .. } => {
                *payload_bytes
            }
            Self::Rows { payload_bytes }
            | Self::SecureStep { payload_bytes }
            | Self::Registry(RegistryMessage::Model { payload_bytes }) => *payload_bytes,
            Self::LogEntry { log_entry, .. } => log_entry.payload_bytes(),
            Self::Report { report: Report::Final { payload_bytes, .. }, .. } => *payload_bytes,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::*;

    fn header(body: Body) -> Header {
        Header {
            protocol: PROTOCOL,
            run: RunId(0x0123_4567_89ab_cdef),
            lineage: Lineage(1),
            membership: MembershipVersion(2),
            worker: WorkerId(3),
            incarnation: Incarnation(4),
            stamp: None,
            body,
        }
    }

    fn push() -> Body {
        let push = Push {
            sequence: Sequence(9),
            step: Step(9),
            base_version: Version(9),
            client: ClientId(3),
            examples: 64,
            work: 64,
            loss: 0.25,
            metrics: Vec::new(),
            learning_rate: None,
            codec: Codec::F32,
            parts: vec![PayloadSlice::new(0, 640), PayloadSlice::new(1, 10)],
            payload_bytes: 2600,
            rows: Vec::new(),
        };
        let pull = Pull {
            step: Step(10),
            cached_version: Some(Version(9)),
            slices: vec![],
            codec: Codec::F32,
            in_place: true,
        };
        Body::Push { push, pull: Some(pull) }
    }

    fn encoded(header: &Header) -> AlignedVec {
        let mut bytes = AlignedVec::new();
        header.encode(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn standby_receives_encoded_push_unless_compensated() {
        let Body::Push { push, .. } = push() else { unreachable!() };
        let push = Push { codec: Codec::Bf16, payload_bytes: 1300, ..push };
        let logged = LoggedPush {
            worker: WorkerId(3),
            membership: MembershipVersion(2),
            incarnation: Incarnation(4),
            push,
        };
        let push_entry = |is_compensated| LogEntry::Push { at_us: 5, logged: logged.clone(), is_compensated };
        for (mut log_entry, bytes, is_encoded) in [
            (LogEntry::Held(logged.clone()), 1300, true),
            (push_entry(false), 1300, true),
            (push_entry(true), 2600, false),
        ] {
            assert_eq!(
                (log_entry.payload_bytes(), log_entry.encoded_push_mut().is_some()),
                (bytes, is_encoded),
                "{log_entry:?}"
            );
        }
    }

    #[test]
    fn headers_round_trip() {
        let missing = vec![WorkerId(1), WorkerId(2)];
        for body in [
            push(),
            Body::JoinWorker { process: 9, is_loading: false },
            Body::JoinServer { address: Some("ps1:7171".into()), port: 7171, copies: Vec::new() },
            Body::Waiting { step: Step(3), wait: WaitReason::Pushes { step: Step(2), missing } },
            Body::Rejected { sequence: Some(Sequence(1)), reason: Reject::NoExamples },
            Body::CollectResiduals {
                checkpoint: 5,
                next: ResumePoint { sequence: Sequence(7), step: Step(3) },
                all: true,
            },
            Body::Residual { checkpoint: 5, client: ClientId(9), payload_bytes: 2600 },
            Body::ResidualsSent { checkpoint: 5, has_advanced: false },
            Body::RestoreResidual { client: ClientId(9), payload_bytes: 2600 },
            Body::Stop(StopReason::failed("worker 1 is gone")),
            Body::Command {
                shard: ShardId(1),
                command: ShardCommand::Open {
                    step: Step(4),
                    tasks: vec![ClientTask { client: ClientId(9), worker: WorkerId(1) }],
                },
            },
        ] {
            let header = header(body);
            assert_eq!(Header::decode(&encoded(&header)).unwrap(), header);
        }
    }

    #[test]
    fn other_protocol_version_is_rejected() {
        let mut other = header(Body::JoinWorker { process: 9, is_loading: false });
        other.protocol = 1;
        let error = Header::decode(&encoded(&other)).unwrap_err().to_string();
        assert_eq!(error, format!("the peer uses protocol 1, but this program uses protocol {PROTOCOL}"));
    }

    /// The root of an rkyv archive is at its end, so a truncated header may decode as a different valid
    /// message. Frames therefore include the header's length.
    #[test]
    fn truncated_header_never_decodes_as_original() {
        let whole = header(push());
        let bytes = encoded(&whole);
        for len in 0..bytes.len() {
            assert!(
                Header::decode(&bytes[..len]).ok().as_ref() != Some(&whole),
                "{len} of {} bytes",
                bytes.len()
            );
        }
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            let _ = Header::decode(&bytes);
        }

        #[test]
        fn a_flipped_byte_never_makes_the_decoder_panic(at in any::<prop::sample::Index>(), to in any::<u8>()) {
            let mut bytes = encoded(&header(push()));
            let at = at.index(bytes.len());
            bytes[at] = to;
            let _ = Header::decode(&bytes);
        }
    }
}
