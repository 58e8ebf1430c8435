//! Connects a simulated training script to the simulator, as the real client connects a script to the
//! network.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use windlass_common::blob::{Blob, even_part};
use windlass_common::embedding::Tables;
use windlass_common::ids::{ClientId, GroupId, ServerId, ShardId, Stage, Step, WorkerId};
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::{
    self, Body, CallId, Chunk, ControlRequest, ControlResponse, Envelope, Fetch, Group, OnFinished, Reject,
    Signals, StageInfo, WorkerReport,
};
use windlass_ps_core::coordinator;
use windlass_ps_core::node_sums::WorkerChunk;
use windlass_ps_core::shard::{
    self, ChunkPayload, Reply, Request, ScriptRequest, ScriptRequestKind, ScriptState, Upload,
};
use windlass_ps_core::{LentElements, SessionId};
use windlass_worker_core::collective::{CallContext, Collective, Gathered, Piece};
use windlass_worker_core::{self as core, AckPolicy, Work, Worker};

use super::config::Config;
use super::node_sums::SumKey;
use crate::sim::EventCounts;

/// A message or stream failure that a worker receives.
#[derive(Debug)]
pub(super) enum Incoming {
    Control(Envelope, Body),
    Reply(SessionId, Reply),
    Broken(SessionId),
}

/// A message that a worker sends.
#[derive(Debug)]
pub(super) enum Outgoing {
    Control(coordinator::Event),
    Shard(ShardId, SessionId, shard::Event<Vec<f32>>),
    Summand(SumKey, Box<WorkerChunk>),
}

/// The incoming and outgoing message queues of one worker process.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    pub(super) incoming: VecDeque<Incoming>,
    pub(super) outgoing: Vec<Outgoing>,
    /// Whether the script is in a training stage, which is when the simulator may kill it.
    pub(super) is_training: bool,
}

/// State that the scripts and the simulator share in order to check each other.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// How often each kind of event has occurred.
    pub(super) counts: EventCounts,
    /// The number of session IDs allocated so far.
    pub(super) session_count: u64,
    /// The signals of each operation in the current lineage of an averaging run. The next two fields hold the
    /// step count at the last checkpoint and the example count at the last publication.
    pub(super) signals: BTreeMap<usize, Signals>,
    /// The step count at the last checkpoint.
    pub(super) checkpointed_steps: u64,
    /// The example count when a script last published its parameters.
    pub(super) published_examples: u64,
    /// The index of the operation after the last publication that was meant to become a checkpoint.
    pub(super) checkpointed_operation: usize,
    /// In a pushing run, each worker's number of pushes in each training stage. `results` holds the
    /// parameters after each stage.
    pub(super) pushes: BTreeMap<(usize, WorkerId), usize>,
    /// The parameters after each training stage of a pushing run, by stage index.
    pub(super) results: BTreeMap<usize, Vec<f32>>,
    /// Whether the simulator has killed any worker.
    pub(super) has_killed: bool,
}

impl Observations {
    pub(super) fn new_session(&mut self) -> SessionId {
        self.session_count += 1;
        SessionId(self.session_count)
    }
}

/// The client through which a simulated script communicates after joining the run.
pub(super) struct Client<'a> {
    pub(super) config: &'a Config,
    pub(super) rank: WorkerId,
    /// The current training or idle stage of the run, and its workers.
    pub(super) stage: StageInfo,
    /// The counts and results that all scripts share with the simulator for cross-checking.
    pub(super) observations: Rc<RefCell<Observations>>,
    /// The queues through which the script exchanges messages with the simulator.
    mailbox: Rc<RefCell<Mailbox>>,
    /// The session with the coordinator.
    control: SessionId,
    /// The run, lineage and worker identity that requests to shards carry.
    envelope: Envelope,
    /// The ranges of the flat parameter buffer that each shard owns.
    slice_map: SliceMap,
    /// The real worker state machine, which sequences pushes and pulls.
    core: Worker,
    /// Each shard's stream for collective calls. Pushes use `push_sessions`.
    call_sessions: Vec<SessionId>,
    /// The stream for pushes and pulls to each shard.
    push_sessions: Vec<SessionId>,
    /// The group of the last call.
    group: GroupId,
    /// The sequence number of the next collective call, by stage and group.
    sequences: BTreeMap<(Stage, GroupId), u64>,
    /// The number of requests sent to the coordinator, which also identifies the latest one.
    request_count: u64,
}

impl<'a> Client<'a> {
    pub(super) async fn join(
        config: &'a Config,
        (rank, control): (WorkerId, SessionId),
        mailbox: Rc<RefCell<Mailbox>>,
        observations: Rc<RefCell<Observations>>,
    ) -> Self {
        let (plan, process) = (&config.plan, control.0 as u32);
        let joined =
            coordinator::Event::WorkerJoined { session: control, worker: rank, process, is_loading: false };
        mailbox.borrow_mut().outgoing.push(Outgoing::Control(joined));
        let (envelope, welcome) = loop {
            if let Incoming::Control(envelope, Body::Welcome(welcome)) = receive(&mailbox).await {
                break (envelope, welcome);
            }
        };
        let shards = plan.cluster.shards() as usize;
        let mut core = Worker::new(shards, AckPolicy::from_plan(plan));
        let admitted =
            core::Event::Admitted { lineage: envelope.lineage, next: welcome.next, from_replicas: false };
        core.handle(admitted, &mut Vec::new());
        let slice_map =
            SliceMap::new(&plan.layout().expect("it is checked"), &plan.placement().expect("it is checked"));
        let [call_sessions, push_sessions] =
            [(); 2].map(|()| (0..shards).map(|_| observations.borrow_mut().new_session()).collect());
        let (stage, sequences) = (welcome.stage, BTreeMap::new());
        Self {
            config,
            rank,
            stage,
            observations,
            mailbox,
            control,
            envelope,
            slice_map,
            core,
            call_sessions,
            push_sessions,
            group: GroupId::WORLD,
            sequences,
            request_count: 0,
        }
    }

    pub(super) fn count(&self, what: &'static str) {
        self.observations.borrow_mut().counts.add(what, 1);
    }

    pub(super) fn set_training(&self, is_training: bool) {
        self.mailbox.borrow_mut().is_training = is_training;
    }

    fn send_to_coordinator(&self, event: coordinator::Event) {
        self.mailbox.borrow_mut().outgoing.push(Outgoing::Control(event));
    }

    fn request(&self, shard: ShardId, session: SessionId, kind: ScriptRequestKind) {
        let event = shard::Event::Script(ScriptRequest { session, from: self.envelope, kind });
        self.mailbox.borrow_mut().outgoing.push(Outgoing::Shard(shard, session, event));
    }

    /// Waits for the next message. If a stream for collective calls has broken, replaces it and also returns
    /// its shard.
    async fn receive(&mut self) -> (Incoming, Option<ShardId>) {
        let incoming = receive(&self.mailbox).await;
        let Incoming::Broken(session) = incoming else { return (incoming, None) };
        let shard = self.call_sessions.iter().position(|&known| known == session);
        shard
            .into_iter()
            .for_each(|shard| self.call_sessions[shard] = self.observations.borrow_mut().new_session());
        (incoming, shard.map(|shard| ShardId(shard as u32)))
    }

    /// Returns the context for the next collective call among `members`, or in the world group if `members`
    /// is `None`.
    pub(super) fn context(&mut self, members: Option<&[WorkerId]>, tag: &str) -> CallContext {
        let group = match members {
            None => {
                Group { id: GroupId::WORLD, members: self.stage.world.clone(), on_finished: OnFinished::Skip }
            }
            Some(members) => Group {
                id: GroupId(members.iter().map(|member| 1 << member.0).sum()),
                members: members.to_vec(),
                on_finished: OnFinished::Fail,
            },
        };
        // Groups do not share streams.
        if std::mem::replace(&mut self.group, group.id) != group.id {
            self.call_sessions.fill_with(|| self.observations.borrow_mut().new_session());
        }
        let next = self.sequences.entry((self.stage.stage, group.id)).or_default();
        let id = CallId { stage: self.stage.stage, sequence: std::mem::replace(next, *next + 1) };
        let (plan, chunking) = (&self.config.plan, self.config.chunking);
        CallContext {
            group,
            id,
            tag: tag.into(),
            step: Step(0),
            shards: plan.cluster.shards(),
            codecs: plan.codecs,
            chunking,
            timeout_us: None,
            node: self.summing_server().map(|(_, workers)| workers).unwrap_or_default(),
        }
    }

    fn summing_server(&self) -> Option<(ServerId, Vec<WorkerId>)> {
        self.config.plan.summing_server(self.rank).filter(|_| self.config.displaced_worker != Some(self.rank))
    }

    /// Opens a stream to this node's server for each shard of another server.
    fn open_sum_streams(&self) -> BTreeMap<SessionId, SumKey> {
        let (Some((server, _)), cluster) = (self.summing_server(), self.config.plan.cluster) else {
            return BTreeMap::new();
        };
        let shards = (0..cluster.shards()).map(ShardId).filter(|&shard| cluster.server_of(shard) != server);
        shards
            .map(|shard| {
                (self.observations.borrow_mut().new_session(), SumKey { server, shard, group: self.group })
            })
            .collect()
    }

    fn send_chunks(&self, call: &mut Collective<'_>, sums: &BTreeMap<SessionId, SumKey>) {
        let (summands, Envelope { worker, incarnation, .. }) =
            (call.summands().map(<[_]>::to_vec), self.envelope);
        for (shard, &direct) in (0..).map(ShardId).zip(&self.call_sessions) {
            while let Some((chunk, parts)) = call.next_chunk(shard, u32::MAX) {
                let payload = Blob::concat(&parts);
                match sums.iter().find(|(_, key)| key.shard == shard).zip(summands.clone()) {
                    Some(((&session, &key), members)) => {
                        let summand = WorkerChunk { session, worker, incarnation, members, chunk, payload };
                        self.mailbox.borrow_mut().outgoing.push(Outgoing::Summand(key, Box::new(summand)));
                    }
                    None => self.request(shard, direct, chunk_request(chunk, payload)),
                }
            }
        }
    }

    pub(super) async fn call(&mut self, call: Collective<'_>) -> Result<Gathered, Reject> {
        self.call_while_supplying(call, Vec::new(), &[]).await
    }

    /// Runs a collective call. For an in-place reduce, supplies one piece after each incoming message or
    /// whenever no chunk is in flight, and supplies the note last.
    pub(super) async fn call_while_supplying(
        &mut self,
        mut call: Collective<'_>,
        pieces: Vec<Piece>,
        note: &[u8],
    ) -> Result<Gathered, Reject> {
        let (mut pieces, mut sums) = (pieces.into_iter(), self.open_sum_streams());
        while !call.is_done() {
            if !call.is_supplied() {
                let supplied = match pieces.next() {
                    Some(piece) => call.supply(piece),
                    None => call.supply_note(note.to_vec()),
                };
                supplied.expect("the input matches the declared lengths");
            }
            self.send_chunks(&mut call, &sums);
            if !call.is_supplied() {
                if !(0..self.call_sessions.len() as u32).any(|shard| call.has_in_flight(ShardId(shard))) {
                    continue;
                }
                self.count("script chunks sent early");
            }
            match self.receive().await {
                (_, Some(shard)) => call.resend(shard),
                (Incoming::Broken(session) | Incoming::Reply(session, Reply::CallFailed { .. }), _)
                    if let Some(key) = sums.remove(&session) =>
                {
                    self.count("script sums sent again directly");
                    call.resend(key.shard);
                }
                (Incoming::Reply(session, reply), _)
                    if self.call_sessions.contains(&session) || sums.contains_key(&session) =>
                {
                    match reply {
                        Reply::ChunkResult { result, payload } => {
                            let payload =
                                Vec::from_iter(payload.iter().flat_map(|blob| blob.iter().copied()));
                            call.accept(&result, &payload).expect("a result fits its call");
                        }
                        Reply::CallFailed { call: id, reason } if id == call.id() => return Err(reason),
                        Reply::Rejected { reason, .. } => {
                            panic!("a chunk of {} is rejected: {reason}", self.rank)
                        }
                        _ => {}
                    }
                }
                _ => {}
            }
        }
        Ok(call.finish())
    }

    pub(super) async fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<Vec<WorkerId>>,
    ) -> Result<Gathered, Reject> {
        let context = self.context(None, "gathering");
        self.call(Collective::gather(context, bytes, receivers)).await
    }

    /// Sends one request to each shard on a new stream, retries if the stream breaks, and returns the
    /// replies.
    pub(super) async fn ask_shards(
        &mut self,
        request: impl Fn(&Self, ShardId) -> ScriptRequestKind,
    ) -> Vec<Reply> {
        let mut replies = Vec::from_iter(self.call_sessions.iter().map(|_| None));
        let mut streams = BTreeMap::new();
        let mut unsent = Vec::from_iter((0..replies.len() as u32).map(ShardId));
        while replies.iter().any(Option::is_none) {
            for shard in unsent.drain(..) {
                let session = self.observations.borrow_mut().new_session();
                streams.insert(session, shard);
                self.request(shard, session, request(self, shard));
            }
            match self.receive().await.0 {
                Incoming::Broken(session) => unsent.extend(streams.remove(&session)),
                Incoming::Reply(_, Reply::KeepAlive) | Incoming::Control(..) => {}
                Incoming::Reply(session, reply) => {
                    if let Some(shard) = streams.remove(&session) {
                        replies[shard.index()] = Some(reply);
                    }
                }
            }
        }
        replies.into_iter().flatten().collect()
    }

    async fn ask_coordinator(&mut self, question: ControlRequest) -> Result<ControlResponse, Reject> {
        self.request_count += 1;
        self.send_to_coordinator(coordinator::Event::WorkerRequest {
            session: self.control,
            number: self.request_count,
            question,
        });
        loop {
            if let Incoming::Control(_, Body::Answer { number, answer }) = self.receive().await.0 {
                assert_eq!(number, self.request_count, "each control request must get exactly one response");
                return answer;
            }
        }
    }

    pub(super) async fn publish(&mut self, values: &[f32], state: Option<&[u8]>) {
        self.publish_with_tables(values, state, &Tables::default()).await;
    }

    pub(super) async fn publish_with_tables(
        &mut self,
        values: &[f32],
        state: Option<&[u8]>,
        tables: &Tables,
    ) {
        let (number, shards) = (self.request_count + 1, self.call_sessions.len() as u32);
        let upload = |client: &Self, shard: ShardId| {
            let slices = client
                .slice_map
                .shard_slices(shard.index())
                .iter()
                .map(|slice| Arc::new(values[slice.flat.clone()].to_vec()));
            let part = |state: &[u8]| ScriptState {
                part: Blob::from(&state[even_part(state.len() as u64, shards, shard.0)]),
                total: state.len() as u64,
            };
            ScriptRequestKind::Upload(Upload {
                number,
                slices: slices.collect(),
                state: state.map(part),
                tables: tables
                    .iter()
                    .map(|(id, table)| (id, table.snapshot_buckets(table.spec().buckets_of(shard, shards))))
                    .collect(),
            })
        };
        let Reply::Uploaded { counts } = self.ask_shards(upload).await.remove(0) else {
            panic!("an upload is rejected")
        };
        let answer = self
            .ask_coordinator(ControlRequest::Publish {
                upload: number,
                has_state: state.is_some(),
                counts,
                upload_us: 0,
            })
            .await;
        assert_eq!(answer, Ok(ControlResponse::Published));
        self.core.invalidate();
        self.count("script publications");
    }

    pub(super) async fn fetch(&mut self) -> (Vec<f32>, Vec<u8>) {
        let (mut values, mut bytes) = (vec![0.0; self.config.tensor_lengths().iter().sum()], Vec::new());
        for (shard, reply) in self
            .ask_shards(|_, _| {
                ScriptRequestKind::Fetch(Fetch {
                    parameters: true,
                    state: true,
                    constants: Default::default(),
                    is_rounded: false,
                })
            })
            .await
            .into_iter()
            .enumerate()
        {
            let Reply::Fetched { slices, state, .. } = reply else {
                panic!("unexpected reply to a fetch: {reply:?}")
            };
            self.slice_map
                .shard_slices(shard)
                .iter()
                .zip(slices)
                .for_each(|(cut, slice)| values[cut.flat.clone()].copy_from_slice(&slice));
            bytes.extend_from_slice(&state.part);
        }
        (values, bytes)
    }

    /// Passes the barrier at the end of a stage.
    pub(super) async fn pass_barrier(&mut self, stage: Stage) {
        let answer =
            self.ask_coordinator(ControlRequest::Barrier { stage, report: WorkerReport::default() }).await;
        let Ok(ControlResponse::BarrierPassed(info)) = answer else {
            panic!("{} could not pass the barrier of stage {stage}: {answer:?}", self.rank)
        };
        assert!(info.stage > stage, "a barrier ends its stage");
        if info.stage.training() > self.stage.stage.training() && !self.config.plan.is_averaging() {
            self.core.begin_training();
            self.count("script trainings begun");
        }
        self.stage = info;
    }

    /// Pushes a gradient whose elements all equal `gradient`, or only pulls if it is `None`. Returns the
    /// first parameter from each shard that sent parameters, or `None` if training is over.
    pub(super) async fn exchange(&mut self, gradient: Option<f32>, pull: bool) -> Option<Vec<f32>> {
        let work = Work { client: ClientId(self.rank.0), examples: 4, work: 4, loss: 0.0 };
        let event = gradient.map_or(core::Event::Pull, |_| core::Event::Push { work, pull });
        self.drive(event, gradient.unwrap_or(0.0), pull).await
    }

    async fn drive(&mut self, event: core::Event, gradient: f32, pull: bool) -> Option<Vec<f32>> {
        let (mut effects, mut seen) = (Vec::new(), Vec::new());
        self.core.handle(event, &mut effects);
        loop {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    core::Effect::Send { shard, push, pull } => {
                        self.send(shard, push.map(|push| (push, gradient)), pull)
                    }
                    core::Effect::Ready { .. } => return Some(seen),
                    core::Effect::PushCompleted(_) if !pull => return Some(seen),
                    core::Effect::Finished => return None,
                    core::Effect::Failed(reason) => {
                        panic!("a request of {} is rejected: {reason}", self.rank)
                    }
                    _ => {}
                }
            }
            let Incoming::Reply(session, reply) = self.receive().await.0 else { continue };
            let Some(shard) = self.push_sessions.iter().position(|&link| link == session) else { continue };
            let reply = match reply {
                Reply::Held { sequence, has_new_clients, .. } => {
                    core::Reply::Held { sequence, has_new_clients }
                }
                Reply::Settled { sequence, outcome } => core::Reply::Settled { sequence, outcome },
                Reply::Parameters { step, snapshot, clients, .. } => {
                    seen.extend(snapshot.parameters().next().map(|slice| slice[0]));
                    core::Reply::Parameters { step, version: snapshot.version, clients }
                }
                Reply::Finished { .. } => core::Reply::Finished,
                Reply::Rejected { reason, .. } => core::Reply::Rejected(reason),
                _ => continue,
            };
            self.core.handle(core::Event::Reply { shard, reply }, &mut effects);
        }
    }

    fn send(&self, shard: usize, push: Option<(core::Push, f32)>, pull: Option<core::Pull>) {
        let (parts, codec) =
            (Vec::from_iter(self.slice_map.shard_slices(shard).iter().map(|cut| cut.part)), wire::Codec::F32);
        let elements: u64 = parts.iter().map(|part| part.elements).sum();
        let push = push.map(|(core::Push { sequence, step, base: base_version, work }, gradient)| {
            let Work { client, examples, work, loss } = work;
            let (learning_rate, payload_bytes) = (None, 4 * elements);
            let push = wire::Push {
                sequence,
                step,
                base_version,
                client,
                examples,
                work,
                loss,
                metrics: Vec::new(),
                learning_rate,
                codec,
                parts,
                payload_bytes,
                rows: Vec::new(),
            };
            (push, vec![gradient; elements as usize])
        });
        let pull = pull.map(|core::Pull { step, cached_version }| wire::Pull {
            step,
            cached_version,
            slices: Vec::new(),
            codec,
            in_place: false,
        });
        let (Envelope { run, lineage, membership, worker, incarnation }, session) =
            (self.envelope, self.push_sessions[shard]);
        let request = Request { session, run, lineage, worker, membership, incarnation, push, pull };
        let outgoing = Outgoing::Shard(ShardId(shard as u32), session, shard::Event::Request(request));
        self.mailbox.borrow_mut().outgoing.push(outgoing);
    }

    /// Ends an idle worker's script. With `exit_kind` 0 the worker pulls the final result and leaves, with 1
    /// it only leaves, and with 2 it exits without notifying the coordinator.
    pub(super) async fn end(mut self, exit_kind: u64) {
        if exit_kind == 0 {
            self.send_to_coordinator(coordinator::Event::WorkerDone { session: self.control });
            assert_eq!(self.drive(core::Event::PullFinal, 0.0, true).await, None);
        }
        if exit_kind < 2 {
            let report = WorkerReport { finished: true, ..WorkerReport::default() };
            self.send_to_coordinator(coordinator::Event::WorkerLeft { session: self.control, report });
        } else {
            self.count("script exits while idle");
        }
    }
}

async fn receive(mailbox: &RefCell<Mailbox>) -> Incoming {
    poll_fn(|_| mailbox.borrow_mut().incoming.pop_front().map_or(Poll::Pending, Poll::Ready)).await
}

/// Lends about half of the payloads that can be lent, as if their workers shared memory with the server.
fn chunk_request(chunk: Chunk, payload: Blob) -> ScriptRequestKind {
    let is_odd = payload.iter().fold(0, |parity, byte| parity ^ byte) % 2 == 1;
    let payload = match is_odd && LentElements::suit(&chunk) {
        true => ChunkPayload::Lent(LentElements::new(payload.words().to_vec())),
        false => ChunkPayload::Copied(payload),
    };
    ScriptRequestKind::Chunk(Box::new(chunk), payload)
}
