//! Builds an example of every message, and corrupts bytes at random.

use windlass_common::codec::Precision;
use windlass_common::embedding::RecordKind;
use windlass_common::ids::{
    ClientId, Examples, GroupId, Sequence, ServerId, ShardId, Stage, Step, TableId, Version, WorkerId,
};
use windlass_common::records::StepTimeOverruns;
use windlass_common::rng::Rng;
use windlass_common::wire::{
    Activity, ActivityTimes, Body, Call, CallId, Chunk, ChunkResult, Codec, CollectiveOp, ControlRequest,
    ControlResponse, Fetch, Group, InitialState, LogEntry, ModelChoice, ModelVariable, Moments, NodeSum,
    OnFinished, OpaqueSize, Outcome, PayloadSlice, Profile, ProfileSource, PublicationId, Pull, PullReply,
    Push, RankNotice, RegistryMessage, Reject, Report, ResumePoint, RowGradients, RowRequest, RunResult,
    RunState, Segment, ServerMeter, SetupAnswer, SetupCall, ShardCommand, Signals, SiteActivity, Span,
    StageInfo, StopReason, TableBlock, Traffic, Validation, WaitReason, Welcome, WorkCounts, WorkerReport,
};

const SHARD: ShardId = ShardId(0);
const CLIENT: ClientId = ClientId(0);
const WORKER: WorkerId = WorkerId(0);
const STEP: Step = Step(0);
const TABLE: TableId = TableId(0);

/// One message of each kind, with each question and each message of the registry as a kind of its own.
pub fn one_of_each() -> Vec<Body> {
    let questions = questions().into_iter().map(|question| Body::Ask { number: 1, question });
    let registry = registry().into_iter().map(Body::Registry);
    let lists = [to_coordinator(), from_coordinator(), to_shard(), from_shard()];
    lists.into_iter().flatten().chain(questions).chain(registry).collect()
}

/// Makes one to four random changes: to a bit, a byte, an integer, or a whole range.
pub fn corrupt(bytes: &mut Vec<u8>, rng: &mut Rng) {
    const EDGES: [u64; 8] = [0, 1, 64, 1 << 31, u32::MAX as u64, 1 << 63, u64::MAX, f64::NAN.to_bits()];
    for _ in 0..=rng.below(4) {
        let [start, place] = [(); 2].map(|()| rng.below(bytes.len() as u64 + 1) as usize);
        let length = 1 << rng.below(9);
        let end = bytes.len().min(start + 1 + rng.below(length) as usize);
        let edge = EDGES[rng.below(8) as usize].to_le_bytes();
        match rng.below(10) {
            0 | 1 => bytes[start..].iter_mut().take(1).for_each(|byte| *byte ^= 1 << rng.below(8)),
            2 => bytes[start..].iter_mut().take(1).for_each(|byte| *byte = rng.bits() as u8),
            3 => bytes[start..]
                .iter_mut()
                .take(1)
                .for_each(|byte| *byte = b"09az\"\\[{=\n"[rng.below(10) as usize]),
            4 | 5 => bytes[start..].iter_mut().zip(edge).for_each(|(byte, new)| *byte = new),
            6 => bytes[start..].iter_mut().zip(edge).take(4).for_each(|(byte, new)| *byte = new),
            7 => bytes[start..end].fill_with(|| rng.bits() as u8),
            8 => drop(bytes.drain(start..end)),
            _ => drop(bytes.splice(place..place, bytes[start..end].to_vec())),
        }
    }
}

fn metrics() -> Vec<(String, f64)> {
    vec![("accuracy".into(), 0.5), ("loss".into(), 2.0)]
}

fn profile() -> Profile {
    let span = Span { activity: Activity::Pull, start_us: 1, end_us: 2, step: STEP, push: None };
    let (source, total) = (ProfileSource::Worker(WORKER), ActivityTimes::default());
    Profile {
        source,
        total,
        rate: Some(0.1),
        rounds: vec![(STEP, total)],
        spans: vec![span],
        open: Some(span),
    }
}

fn to_coordinator() -> Vec<Body> {
    vec![
        Body::JoinWorker { process: 1, is_loading: false },
        Body::Loaded,
        Body::Starting,
        Body::JoinServer { address: Some("localhost:1".into()), port: 1, copies: vec!["{}".into()] },
        Body::Observe,
        Body::Watch,
        Body::WatchProfiles,
        Body::DataMoments(Moments {
            examples: 2,
            counts: vec![2, 2],
            means: vec![1.0, 2.0],
            variances: vec![3.0, 4.0],
        }),
        Body::Heartbeat {
            step: STEP,
            local_steps: 3,
            traffic: Traffic::default(),
            profile: Box::new(profile()),
            overruns: StepTimeOverruns { steps: 1, ..StepTimeOverruns::default() },
        },
        Body::Metrics { step: STEP, local_examples: 8, metrics: metrics() },
        Body::Rank(RankNotice::Exiting),
        Body::Done,
        Body::Leave(WorkerReport::default()),
        Body::Abort { reason: "an error in the script".into(), kind: None },
        Body::ShutDown,
        Body::Dropped { client: CLIENT, step: STEP },
        Body::NonFinite { client: CLIENT, step: STEP },
        Body::Conclude,
        Body::Checkpoint,
        Body::Drain { server: ServerId(0) },
        Body::Exited { worker: WORKER, process: 1, exit_status: "exited with code 1".into() },
        Body::Report { shard: SHARD, report: Report::Flushed { number: 1 } },
        Body::ServerReport(ServerMeter::default()),
        Body::ReadTraffic,
        Body::TrafficRead(ServerMeter::default()),
        Body::Profiles(vec![profile()]),
    ]
}

fn questions() -> Vec<ControlRequest> {
    vec![
        ControlRequest::Barrier { stage: Stage::default(), report: WorkerReport::default() },
        ControlRequest::Publish { upload: 1, has_state: false, counts: WorkCounts::default(), upload_us: 1 },
        ControlRequest::EndEpoch { epoch: 2, has_pulled: true },
        ControlRequest::HasReplyArrived,
        ControlRequest::Post { key: "key".into(), value: vec![1, 2, 3] },
        ControlRequest::DefineModel(vec![ModelVariable {
            name: "w".into(),
            shape: vec![2, 3],
            is_statistic: false,
            is_frozen: false,
            precision: Precision::Bfloat16,
        }]),
        ControlRequest::Validated { round: Some(0), examples: 10, metrics: metrics(), coverage: None },
        ControlRequest::Reached(windlass_common::records::Milestone::Ready {
            model: None,
            software: Vec::new(),
        }),
    ]
}

fn from_coordinator() -> Vec<Body> {
    let saved = include_str!("../../released/09acf24/scripts/sync/last-status.json");
    let saved: serde_json::Value = serde_json::from_str(saved).expect("the file is JSON");
    vec![
        Body::Welcome(Welcome {
            plan: "format = 4\nname = \"run\"".into(),
            plan_hash: 1,
            servers: vec!["localhost:1".into()],
            placement: Vec::new(),
            next: ResumePoint::default(),
            clients: vec![CLIENT],
            checkpoints: String::new(),
            initial_state: InitialState::Copies { logged: vec![1] },
            stage: StageInfo::default(),
            validates_only: false,
        }),
        Body::AssignClients { clients: vec![CLIENT] },
        Body::DescribeData { plan: "format = 4".into() },
        Body::NotReady { missing: "server 1".into() },
        Body::Command { shard: SHARD, command: ShardCommand::Start },
        Body::Alive,
        Body::Sample,
        Body::Ping,
        Body::Ending,
        Body::Answer { number: 1, answer: Ok(ControlResponse::Posts(vec![None, Some(vec![1])])) },
        Body::Stopping,
        Body::Stop(StopReason::failed("worker 1 is gone")),
        Body::Status(serde_json::from_value(saved["status"].clone()).expect("a released status can be read")),
        Body::ControlRejected(Reject::NoExamples),
    ]
}

fn registry() -> Vec<RegistryMessage> {
    vec![
        RegistryMessage::Enroll { public_key: vec![4; 65], validates_only: false },
        RegistryMessage::Enrolled {
            certificate: "certificate".into(),
            lifetime_s: 10,
            plan: "format = 4".into(),
            state: RunState::default(),
        },
        RegistryMessage::Poll { run: "default".into(), activity: SiteActivity::default() },
        RegistryMessage::State(RunState { result: Some(RunResult::default()), ..RunState::default() }),
        RegistryMessage::FetchModel { result: "id".into(), model: ModelChoice::Final },
        RegistryMessage::Setup {
            reply: None,
            run: "default".into(),
            index: 0,
            call: Some(SetupCall::Mean { shape: vec![1], weight: 1.0, elements: vec![2.0] }),
            activity: SiteActivity::default(),
        },
        RegistryMessage::SetupResult(SetupAnswer::default()),
        RegistryMessage::Model { payload_bytes: 0 },
        RegistryMessage::Evaluated { result: "id".into(), validations: vec![Validation::mean(1, [])] },
        RegistryMessage::HasModel { result: "id".into() },
    ]
}

fn to_shard() -> Vec<Body> {
    let pull = Pull {
        step: STEP,
        cached_version: Some(Version(0)),
        slices: vec![0],
        codec: Codec::F32,
        in_place: false,
    };
    let push = Push {
        sequence: Sequence(0),
        step: STEP,
        base_version: Version(0),
        client: CLIENT,
        examples: 10,
        work: 10,
        loss: 1.0,
        metrics: Vec::new(),
        learning_rate: None,
        codec: Codec::F32,
        parts: vec![PayloadSlice::new(0, 4), PayloadSlice::new(1, 2)],
        payload_bytes: 24,
        rows: Vec::new(),
    };
    let group = Group { id: GroupId(0), members: vec![WORKER], on_finished: OnFinished::Skip };
    let operation = CollectiveOp::Mean { elements: 2, tensors: None };
    let chunk = Chunk {
        call: Call { group, id: CallId::default(), tag: "mean".into(), operation },
        index: 0,
        answered_below: 0,
        window: 1,
        weight: 1.0,
        is_finite: true,
        segments: vec![Segment { elements: 2, bytes: 8, precision: Precision::Float32 }],
        opaque: OpaqueSize::default(),
        work: None,
        can_sum: false,
        step: STEP,
        timeout_us: None,
        rows: vec![RowGradients { table: TABLE, learning_rate: None, ids: vec![7], gradients: vec![0.5] }],
    };
    let request = RowRequest { table: TABLE, ids: vec![7] };
    let block = TableBlock::Records { kind: RecordKind::Row, words: vec![7, 0, 1] };
    vec![
        Body::Open { shard: SHARD },
        Body::WithheldPush {
            push: Push { parts: Vec::new(), payload_bytes: 0, ..push.clone() },
            pull: Some(pull.clone()),
            norm: 0.5,
        },
        Body::SecureTerms { cohort: 3, quorum: 3, weight: 0.25 },
        Body::SecureStep { payload_bytes: 64 },
        Body::OpenSecureSum { step: STEP, sequence: Sequence(0) },
        Body::Push { push, pull: Some(pull.clone()) },
        Body::Pull(pull),
        Body::PullSnapshot { point: 0 },
        Body::Residual { checkpoint: 1, client: CLIENT, payload_bytes: 24 },
        Body::ResidualsSent { checkpoint: 1, has_advanced: false },
        Body::Constants(Default::default()),
        Body::OpenCalls { shard: SHARD },
        Body::OpenSums { shard: SHARD, group: GroupId(0), address: "127.0.0.1:1".into() },
        Body::Summand { chunk: Box::new(chunk.clone()), members: vec![WORKER] },
        Body::NodeSum(NodeSum { chunks: vec![(WORKER, Default::default(), chunk.clone())] }),
        Body::Chunk(Box::new(chunk)),
        Body::Upload { number: 1, omitted: Vec::new(), state_bytes: None, payload_bytes: 24 },
        Body::Fetch(Fetch { parameters: true, state: true, constants: Default::default(), is_rounded: true }),
        Body::Lookup { step: STEP, request: request.clone() },
        Body::LookupSnapshot { point: 0, request },
        Body::FetchTable { table: TABLE },
        Body::TableBlock { shard: SHARD, table: TABLE, block },
        Body::OpenStore,
        Body::Replicate { shard: SHARD, stream: 1 },
        Body::LogEntry { number: 1, log_entry: LogEntry::Command { at_us: 1, command: ShardCommand::Start } },
    ]
}

fn from_shard() -> Vec<Body> {
    let values = PullReply {
        step: STEP,
        version: Version(0),
        examples: Examples(0),
        pushes: 0,
        updated_at_us: 1,
        held_us: 1,
        clients: vec![CLIENT],
        codec: Codec::F32,
        parts: vec![PayloadSlice::new(0, 6)],
        payload_bytes: 24,
    };
    let result = ChunkResult {
        call: CallId::default(),
        index: 0,
        is_finite: true,
        mean_bytes: 8,
        opaque: vec![(WORKER, OpaqueSize::default())],
        signals: Signals::default(),
        can_sum: Vec::new(),
        steps: None,
        held_us: 1,
    };
    vec![
        Body::ChunkResult(Box::new(result)),
        Body::CallFailed { call: CallId::default(), reason: Reject::NoExamples },
        Body::Uploaded { counts: WorkCounts::default() },
        Body::Fetched {
            publication: PublicationId::default(),
            omitted: Vec::new(),
            state_bytes: 0,
            payload_bytes: 0,
        },
        Body::Rows { payload_bytes: 4 },
        Body::TableSent,
        Body::Confirmed { number: 1 },
        Body::Held { sequence: Sequence(0), step: STEP, has_new_clients: false },
        Body::Settled { sequence: Sequence(0), outcome: Outcome::Void },
        Body::Parameters(values),
        Body::CollectResiduals { checkpoint: 1, next: ResumePoint::default(), all: true },
        Body::RestoreResidual { client: CLIENT, payload_bytes: 24 },
        Body::Finished { examples: Examples(0), held_us: 1 },
        Body::Waiting { step: STEP, wait: WaitReason::Pushes { step: STEP, missing: vec![WORKER] } },
        Body::NotReached { point: 1, position: 0 },
        Body::Rejected { sequence: None, reason: Reject::NoExamples },
        Body::NoSnapshot { next: None },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names of the variants of an enum, from its source.
    fn variants(source: &'static str, name: &str) -> Vec<&'static str> {
        let (_, rest) = source.split_once(&format!("pub enum {name} {{")).unwrap();
        let lines = rest.lines().take_while(|line| *line != "}").map(str::trim_start);
        let starts = lines.filter(|line| line.starts_with(char::is_uppercase));
        starts.filter_map(|line| line.split([' ', '(', ',']).next()).collect()
    }

    #[test]
    fn no_kind_of_message_is_missing() {
        let mut expected = variants(include_str!("../../../common/src/wire/message.rs"), "Body");
        expected.retain(|name| !["Ask", "Registry"].contains(name));
        expected.extend(variants(include_str!("../../../common/src/wire/script.rs"), "ControlRequest"));
        expected.extend(variants(include_str!("../../../common/src/wire/study.rs"), "RegistryMessage"));
        let mut found = Vec::from_iter(one_of_each().iter().map(Body::name));
        expected.sort_unstable();
        found.sort_unstable();
        assert_eq!(found, expected);
    }
}
