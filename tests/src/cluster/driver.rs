//! Simulates a worker process around the real worker core.
//!
//! A `Driver` stores the parameters, computes and encodes gradients, and turns the core's effects into
//! `DriverRequest`s for the simulator. It records every push as a `RecordedPush` for the checkers.

mod computing;
mod rows;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use windlass_common::codec::{Codec, FixedWidthLayout, Patch};
use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ShardId, Step, Version, WorkerId,
};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::{Codecs, Mode, Plan};
use windlass_common::wire::{Body, PayloadSlice, Pull, Push, Reject, ResumePoint, RowGradients};
use windlass_ps_core::rules::mode_rules;
use windlass_ps_core::shard::{Reply, Request, ResidualsMessage, ScriptRequest};
use windlass_ps_core::store::{PulledSlice, WireSlice};
use windlass_ps_core::{SessionId, shard};
use windlass_worker_core::{AckPolicy, Effect, Encoder, Event, PushResult, ResidualVersion, Work, Worker};

use super::push_contents::PushContents;
use computing::{PendingGradient, UnsentGradient};
use rows::PendingLookup;
pub use rows::PushedRows;

/// A gradient that was pushed, and the versions that it was computed on.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordedPush {
    /// The whole gradient, in layout order.
    pub computed: Vec<f32>,
    /// The codec's input: the gradient plus the residual of earlier pushes.
    pub with_residual: Vec<f32>,
    /// The gradient as the shards decode it.
    pub decoded: Vec<f32>,
    /// The gradients for the embedding tables.
    pub rows: Vec<PushedRows>,
    /// The parameter version of each shard that the gradient was computed on.
    pub base_versions: Vec<Version>,
    /// The client whose data the gradient was computed on, and its weight.
    pub work: Work,
    /// The step that the gradient belongs to.
    pub step: Step,
    /// The number of the worker process that computed the gradient.
    pub process: u32,
}

/// Every pushed gradient of a run, by worker, incarnation and sequence number.
pub type RecordedPushes = BTreeMap<(WorkerId, Incarnation, Sequence), RecordedPush>;

/// An action that a simulated worker asks the simulator to perform.
#[derive(Debug)]
pub(crate) enum DriverRequest {
    /// Send a request to a shard.
    Send(ShardId, Request<PushContents>),
    /// Request embedding rows from a shard.
    Lookup(ShardId, ScriptRequest),
    /// Send a shard a part of the residuals for a checkpoint.
    SendResiduals(ShardId, ResidualsMessage),
    /// Let the worker compute for a while, and then call [`Driver::compute`].
    Compute,
    /// Record that a gradient was discarded, because it was computed ahead or before its worker rejoined.
    GradientDiscarded,
    /// Notify the coordinator that a client has dropped out of a round.
    ClientDropped(ClientId, Step),
    /// Notify the coordinator that the worker has finished training.
    Done,
    /// Notify the coordinator that the worker is leaving.
    Leave {
        /// The number of steps that the worker computed.
        steps: u64,
    },
    /// Abort the whole run, and exit.
    Abort { reason: String },
}

/// The lifecycle state of a simulated worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DriverState {
    Joining,
    Training,
    /// The worker has been notified that no work remains.
    Done,
    /// The worker's loss or update is no longer finite.
    Diverged,
    /// The worker has learned that a later incarnation replaced it. If a dead process's join request arrives
    /// after that of the live process, the coordinator cannot distinguish them, and the launcher must restart
    /// the worker.
    Superseded,
}

/// A NaN that marks a parameter as not yet received. No arithmetic produces this bit pattern, so it differs
/// from the NaN of a diverged run.
const MISSING_PARAMETER: f32 = f32::from_bits(0x7fc0_0bad);

/// The kind of update that a worker computes for each push.
#[derive(Clone, Debug)]
enum ComputeMode {
    /// The gradient of a batch of the worker's own data.
    Batch,
    /// The pseudo-gradient of each client assigned to the worker in a round, with one push per client.
    Rounds { seed: u64, learning_rate: f32, dropout: f64 },
    /// The pseudo-gradient of a randomly chosen client that the worker hosts.
    RandomClient { seed: u64, learning_rate: f32, hosted_clients: Vec<ClientId> },
}

/// A simulated worker process, which wraps the worker core.
#[derive(Debug)]
pub(crate) struct Driver {
    id: WorkerId,
    /// The worker's process number, which distinguishes its restarts.
    process: u32,
    run: RunId,
    lineage: Lineage,
    incarnation: Incarnation,
    /// The real worker state machine under test.
    core: Worker,
    plan: Plan,
    /// The range of each model variable in the flat parameter buffer.
    layout: Layout,
    /// The assignment of parameter slices to shards.
    placement: Placement,
    /// The two parameter buffers. For each buffer, `versions` holds the version that each shard reported.
    parameters: [Vec<f32>; 2],
    /// The parameter versions, indexed by buffer and then by shard.
    versions: [Vec<Version>; 2],
    /// The maximum number of gradients that are being computed or awaiting a reply.
    in_flight: u32,
    /// The gradient that is being computed.
    computing: Option<PendingGradient>,
    /// The gradient that has been computed but not yet pushed. Its elements are in `next_gradient`.
    computed: Option<UnsentGradient>,
    /// The buffer that a gradient is computed into before it is pushed.
    next_gradient: Vec<f32>,
    /// The last pushed gradient. `decoded_gradient` is the same gradient as the shards decode it.
    gradient: Vec<f32>,
    /// The last pushed gradient, as the shards decode it.
    decoded_gradient: Vec<f32>,
    /// The embedding lookup that is waiting for replies, if any.
    lookup: Option<PendingLookup>,
    /// The row gradients for the last lookup. `routed_rows` holds each shard's part of them.
    rows: Vec<PushedRows>,
    /// The embedding row gradients to push, indexed by shard.
    routed_rows: Vec<Vec<RowGradients>>,
    codecs: Codecs,
    /// Compresses gradients and holds their residuals.
    encoder: Encoder,
    /// The encoded payload for each shard. It is empty if the gradient is sent as raw floats.
    payloads: Vec<Vec<u8>>,
    /// Whether shards decode pushes while they apply them.
    shards_decode_lazily: bool,
    /// Whether pushes contain batch gradients or the pseudo-gradients of federated clients.
    compute_mode: ComputeMode,
    /// Clients that are yet to be trained in this round.
    remaining_clients: VecDeque<ClientId>,
    /// The number of gradients that the worker has pushed.
    steps: u64,
    /// The number of steps after which the worker stops and waits for the final parameters, unless training
    /// ends earlier. `None` if the worker does not need the final parameters.
    step_limit: Option<u64>,
    /// The step that was pushed last.
    last_pushed_step: Option<Step>,
    /// This incarnation's session with each shard.
    sessions: Vec<SessionId>,
    /// Whether the worker simulates a hang by joining but never computing a gradient.
    is_silent: bool,
    pub(crate) state: DriverState,
}

impl Driver {
    pub(crate) fn new(
        (id, process): (WorkerId, u32),
        run: RunId,
        plan: &Plan,
        sessions: Vec<SessionId>,
        is_silent: bool,
    ) -> Self {
        let layout = plan.layout().expect("a checked plan has a layout");
        let placement = plan.placement().expect("a checked plan can be placed");
        let (total, shards) = (layout.total() as usize, sessions.len());
        let seed = plan.seed;
        let compute_mode = match &plan.mode {
            Mode::Sync { .. } | Mode::Async { .. } | Mode::Ssp { .. } | Mode::Softsync { .. } => {
                ComputeMode::Batch
            }
            Mode::Fedavg(fedavg) => ComputeMode::Rounds {
                seed,
                learning_rate: fedavg.local.rate as f32,
                dropout: plan.heterogeneity.dropout,
            },
            Mode::Fedbuff { local, .. } | Mode::Fedasync { local, .. } => {
                let (first, workers) = (id.0, plan.cluster.workers as usize);
                let hosted_clients = (first..plan.clients.count).step_by(workers).map(ClientId).collect();
                ComputeMode::RandomClient { seed, learning_rate: local.rate as f32, hosted_clients }
            }
        };
        let encoder = Encoder::from_plan(plan, &layout, &placement);
        Self {
            id,
            process,
            run,
            lineage: Lineage(0),
            incarnation: Incarnation(0),
            core: Worker::new(shards, AckPolicy::from_plan(plan)).with_in_flight(plan.mode.in_flight()),
            plan: plan.clone(),
            layout,
            placement,
            parameters: [vec![MISSING_PARAMETER; total], vec![MISSING_PARAMETER; total]],
            versions: [vec![Version(0); shards], vec![Version(0); shards]],
            in_flight: plan.mode.in_flight(),
            computing: None,
            computed: None,
            next_gradient: vec![0.0; total],
            gradient: vec![0.0; total],
            decoded_gradient: vec![0.0; total],
            lookup: None,
            rows: Vec::new(),
            routed_rows: vec![Vec::new(); shards],
            codecs: plan.codecs,
            encoder,
            payloads: vec![Vec::new(); shards],
            shards_decode_lazily: mode_rules(plan).0.decodes_during_update(plan.codecs.push),
            compute_mode,
            remaining_clients: VecDeque::new(),
            steps: 0,
            step_limit: None,
            last_pushed_step: None,
            sessions,
            is_silent,
            state: DriverState::Joining,
        }
    }

    /// Makes the worker stop after at most `step_limit` steps and wait for the final parameters.
    pub(crate) fn with_step_limit(self, step_limit: Option<u64>) -> Self {
        Self { step_limit, ..self }
    }

    /// Gives the worker new sessions, so that it rejoins with its state intact.
    pub(crate) fn reconnect(self, sessions: Vec<SessionId>) -> Self {
        Self { sessions, state: DriverState::Joining, ..self }
    }

    /// Handles a message from the coordinator.
    pub(crate) fn handle_control(
        &mut self,
        body: Body,
        incarnation: Incarnation,
        gradients: &mut RecordedPushes,
        requests: &mut Vec<DriverRequest>,
    ) {
        match body {
            Body::Welcome(welcome) => {
                let plan = Plan::parse(&welcome.plan).expect("the coordinator sends a plan that can be read");
                assert_eq!(
                    plan.hash(),
                    welcome.plan_hash,
                    "the worker and the coordinator must have the same plan"
                );
                assert_eq!(welcome.servers.len(), plan.cluster.servers as usize);
                self.handle_welcome((welcome.next, false), incarnation, self.lineage, gradients, requests);
            }
            Body::Stop(_) | Body::ControlRejected(Reject::Ended) => self.state = DriverState::Done,
            Body::ControlRejected(Reject::StaleIncarnation { .. }) => self.state = DriverState::Superseded,
            Body::NotReady { .. } => {}
            other => panic!("{} in incarnation {incarnation} received an unexpected {other:?}", self.id),
        }
    }

    /// Handles the worker's admission by the coordinator.
    pub(crate) fn handle_welcome(
        &mut self,
        (next, from_replicas): (ResumePoint, bool),
        incarnation: Incarnation,
        lineage: Lineage,
        gradients: &mut RecordedPushes,
        requests: &mut Vec<DriverRequest>,
    ) {
        let before = std::mem::replace(&mut self.incarnation, incarnation);
        let previous_lineage = std::mem::replace(&mut self.lineage, lineage);
        self.state = DriverState::Training;
        let mut effects = Vec::new();
        self.core.handle(Event::Admitted { lineage, next, from_replicas }, &mut effects);
        self.send_lookup(requests);
        if self.core.is_done() {
            requests.push(DriverRequest::Done);
        }
        if before != Incarnation(0) && previous_lineage != lineage {
            self.drain_effects(effects, gradients, requests);
            return;
        }
        if before == Incarnation(0) {
            self.core.handle(Event::Pull, &mut effects);
        }
        self.record_resent_push(before, &effects, gradients);
        self.drain_effects(effects, gradients, requests);
    }

    /// Records a push that a reconnected worker resends with its new incarnation and the original sequence
    /// number.
    fn record_resent_push(&self, before: Incarnation, effects: &[Effect], gradients: &mut RecordedPushes) {
        let resent = effects.iter().find_map(|effect| match effect {
            Effect::Send { push: Some(push), .. } => Some(push.sequence),
            _ => None,
        });
        if let Some(sequence) = resent {
            let pushed = gradients[&(self.id, before, sequence)].clone();
            gradients.insert((self.id, self.incarnation, sequence), pushed);
        }
    }

    /// Handles a reply from a shard.
    pub(crate) fn handle_reply(
        &mut self,
        shard: ShardId,
        reply: Reply,
        gradients: &mut RecordedPushes,
        requests: &mut Vec<DriverRequest>,
    ) {
        use windlass_worker_core::Reply as CoreReply;
        if self.state != DriverState::Training {
            return;
        }
        let core_reply = match reply {
            Reply::Held { sequence, has_new_clients, .. } => CoreReply::Held { sequence, has_new_clients },
            Reply::Settled { sequence, outcome } => CoreReply::Settled { sequence, outcome },
            Reply::Parameters { step, snapshot, have, slices, clients, .. } => {
                match Patch::for_codec(self.codecs.pull) {
                    Some(patch) => {
                        let sent = snapshot.pulled_slices_since(have, &slices);
                        sent.for_each(|(part, sent)| self.receive_patches(patch, part, sent));
                    }
                    None => {
                        let sent = snapshot.encoded_since(have, &slices, self.codecs.pull);
                        let have = snapshot.known_version(have);
                        sent.for_each(|(part, sent)| self.receive_parameters(part, &sent, have));
                    }
                }
                self.versions[self.core.incoming_buffer()][shard.index()] = snapshot.version;
                CoreReply::Parameters { step, version: snapshot.version, clients }
            }
            Reply::CollectResiduals { checkpoint, next, all } => {
                CoreReply::CollectResiduals { checkpoint, next, all }
            }
            Reply::RestoreResidual { residuals } => {
                for (client, values) in residuals {
                    let recalled = self.encoder.restore_residual(shard.index(), client, &values);
                    recalled.expect("a restored residual has one element per parameter of its shard");
                }
                return;
            }
            Reply::Rows(rows) => return self.receive_rows(shard, &rows, requests),
            Reply::Finished { .. } => CoreReply::Finished,
            Reply::Waiting { .. } => return,
            Reply::Rejected { reason, .. } => CoreReply::Rejected(reason),
            Reply::NoSnapshot { .. } | Reply::SnapshotPending { .. } => {
                panic!("workers never request snapshots")
            }
            other => panic!("only scripts are sent {other:?}"),
        };
        let mut effects = Vec::new();
        self.core.handle(Event::Reply { shard: shard.index(), reply: core_reply }, &mut effects);
        self.drain_effects(effects, gradients, requests);
    }

    /// Executes the core's effects, and any further effects that they cause.
    fn drain_effects(
        &mut self,
        mut effects: Vec<Effect>,
        gradients: &mut RecordedPushes,
        requests: &mut Vec<DriverRequest>,
    ) {
        while !effects.is_empty() {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    Effect::Ready { .. } if self.is_silent => {}
                    Effect::Ready { step } if self.has_reached_step_limit(step) => {
                        self.request_result(requests)
                    }
                    Effect::Finished if self.step_limit.is_some() && !self.core.is_done() => {
                        self.request_result(requests)
                    }
                    Effect::Ready { step } => self.handle_ready(step, gradients, &mut effects, requests),
                    Effect::PushCompleted(taken)
                        if matches!(self.compute_mode, ComputeMode::Rounds { .. }) =>
                    {
                        if taken == PushResult::Unused {
                            // The round has closed, or must restart.
                            self.remaining_clients.clear();
                        }
                        self.compute_or_pull(&mut effects, requests);
                    }
                    other => self.execute_effect(other, requests),
                }
            }
        }
    }

    /// Returns whether the worker has completed its step limit. If its last push was discarded, that step
    /// must be repeated first.
    fn has_reached_step_limit(&self, next: Step) -> bool {
        let has_made_all = self.step_limit.is_some_and(|part| self.steps >= part);
        !matches!(self.compute_mode, ComputeMode::Rounds { .. })
            && has_made_all
            && self.last_pushed_step != Some(next)
    }

    fn request_result(&mut self, requests: &mut Vec<DriverRequest>) {
        (self.computing, self.computed) = (None, None);
        requests.push(DriverRequest::Done);
        let mut effects = Vec::new();
        self.core.handle(Event::PullFinal, &mut effects);
        effects.into_iter().for_each(|effect| self.execute_effect(effect, requests));
    }

    /// Returns a slice's range of the buffer that receives parameters.
    fn slice_mut(&mut self, part: PayloadSlice) -> &mut [f32] {
        let slice = self.placement.slices()[part.slice as usize];
        let start = self.layout.range(slice.variable).start + slice.start as usize;
        &mut self.parameters[self.core.incoming_buffer()][start..start + part.elements as usize]
    }

    /// Stores a slice's parameters, and checks that the worker already had the ranges that would be omitted
    /// as unchanged.
    fn receive_parameters(&mut self, part: PayloadSlice, sent: &WireSlice, have: Option<Version>) {
        let codec = self.codecs.pull;
        let destination = self.slice_mut(part);
        let before = destination.to_vec();
        match sent {
            WireSlice::Raw(values, _) => destination.copy_from_slice(values),
            WireSlice::Encoded(encoding) => {
                let decoded = codec.decode_payload([destination.len()], &encoding.bytes, destination);
                decoded.expect("a freshly encoded payload is valid");
            }
        }
        let FixedWidthLayout { header_bytes, element_bytes } =
            codec.pieces(destination.len()).expect("the pull codec has a fixed-width layout");
        for same in have.into_iter().flat_map(|have| sent.unchanged_ranges(have, codec, 1)) {
            let same = (same.start - header_bytes) / element_bytes..(same.end - header_bytes) / element_bytes;
            let bits = |values: &[f32]| values[same.clone()].iter().map(|v| v.to_bits()).collect::<Vec<_>>();
            assert_eq!(
                bits(&before),
                bits(destination),
                "slice {} differs in a range that is marked as unchanged",
                part.slice
            );
        }
    }

    /// Stores a full reference, or applies patches to the current one.
    fn receive_patches(&mut self, patch: Patch, part: PayloadSlice, sent: PulledSlice<'_>) {
        let destination = self.slice_mut(part);
        match sent {
            PulledSlice::Whole(values) => destination.copy_from_slice(&values),
            PulledSlice::Patches(patches, bytes) => {
                for sent in patches {
                    patch.apply(&sent[bytes.clone()], destination).expect("a patch from the shard is valid");
                }
            }
        }
    }

    /// Encodes the gradient, and decodes it as the shards do.
    fn encode(&mut self, client: ClientId) {
        let Some(payloads) = self.encoder.encode(&mut self.gradient, client, self.core.step()) else {
            self.decoded_gradient.copy_from_slice(&self.gradient);
            return;
        };
        for (shard, payload) in (0..).map(ShardId).zip(payloads) {
            self.payloads[shard.index()].clone_from(&payload);
            let slices = self.placement.of_shard(shard).to_vec();
            let lengths: Vec<usize> = slices.iter().map(|slice| slice.len as usize).collect();
            let mut decoded = vec![0.0; lengths.iter().sum()];
            let done = self.codecs.push.decode_payload(lengths.iter().copied(), &payload, &mut decoded);
            done.expect("a freshly encoded payload is valid");
            let mut rest = decoded.as_slice();
            for (slice, len) in slices.iter().zip(lengths) {
                let (values, later) = rest.split_at(len);
                let start = self.layout.range(slice.variable).start + slice.start as usize;
                self.decoded_gradient[start..start + len].copy_from_slice(values);
                rest = later;
            }
        }
    }

    fn execute_effect(&mut self, effect: Effect, requests: &mut Vec<DriverRequest>) {
        match effect {
            Effect::Feedback(feedback) => self.encoder.apply_feedback(feedback),
            Effect::Send { shard, push, pull } => requests.push(self.build_request(shard, push, pull)),
            Effect::SendResiduals { shard, checkpoint, as_of, all } => {
                self.send_residuals(shard, checkpoint, as_of, all, requests)
            }
            Effect::Ready { .. } | Effect::PushCompleted(_) => {}
            Effect::Finished => {
                self.state = DriverState::Done;
                (self.computing, self.computed) = (None, None);
                requests.push(DriverRequest::Leave { steps: self.steps });
            }
            Effect::Failed(
                Reject::StaleIncarnation { .. } | Reject::NotAdmitted { .. } | Reject::WrongLineage { .. },
            ) => {
                self.state = DriverState::Superseded;
            }
            Effect::Failed(reason) => {
                panic!("{} in incarnation {} was rejected: {reason}", self.id, self.incarnation)
            }
        }
    }

    fn send_residuals(
        &mut self,
        shard: usize,
        checkpoint: u64,
        of: ResidualVersion,
        all: bool,
        requests: &mut Vec<DriverRequest>,
    ) {
        let mut parts = Vec::new();
        if of != ResidualVersion::Unavailable {
            let residuals = self.encoder.export_residuals(shard, of, all).into_iter();
            parts.extend(residuals.map(|(client, values)| shard::ResidualsPart::Residual {
                client,
                residual: Arc::new(values),
            }));
        }
        parts.push(if of == ResidualVersion::Unavailable {
            shard::ResidualsPart::Overwritten
        } else {
            shard::ResidualsPart::Complete
        });
        requests.extend(parts.into_iter().map(|part| {
            let &mut Self { run, lineage, id: worker, incarnation, .. } = self;
            let session = self.sessions[shard];
            let message = ResidualsMessage { session, run, lineage, worker, incarnation, checkpoint, part };
            DriverRequest::SendResiduals(ShardId(shard as u32), message)
        }));
    }

    fn build_request(
        &self,
        shard: usize,
        push: Option<windlass_worker_core::Push>,
        pull: Option<windlass_worker_core::Pull>,
    ) -> DriverRequest {
        let id = ShardId(shard as u32);
        let push = push.map(|push| {
            let (parts, floats) = self.gradient_for_shard(id);
            let windlass_worker_core::Push { sequence, step, base: base_version, work } = push;
            let Work { client, examples, work, loss } = work;
            let (codec, payload) = (self.codecs.push, &self.payloads[shard]);
            let payload_bytes = if codec == Codec::F32 { 4 * floats.len() } else { payload.len() } as u64;
            let contents = match self.shards_decode_lazily {
                true => PushContents::encoded(codec, &parts, payload.clone()),
                false => PushContents::Floats(floats),
            };
            let push = Push {
                sequence,
                step,
                base_version,
                client,
                examples,
                work,
                loss,
                metrics: Vec::new(),
                learning_rate: None,
                codec,
                parts,
                payload_bytes,
                rows: self.routed_rows[shard].clone(),
            };
            (push, contents)
        });
        let pull = pull.map(|p| Pull {
            step: p.step,
            cached_version: p.cached_version,
            slices: Vec::new(),
            codec: self.codecs.pull,
            in_place: true,
        });
        let request = shard::Request {
            membership: MembershipVersion(0),
            session: self.sessions[shard],
            run: self.run,
            lineage: self.lineage,
            worker: self.id,
            incarnation: self.incarnation,
            push,
            pull,
        };
        DriverRequest::Send(id, request)
    }

    /// The part of the gradient that one shard owns.
    fn gradient_for_shard(&self, shard: ShardId) -> (Vec<PayloadSlice>, Vec<f32>) {
        let (mut parts, mut floats) = (Vec::new(), Vec::new());
        for (number, slice) in (0_u32..).zip(self.placement.slices()).filter(|(_, s)| s.shard == shard) {
            let start = self.layout.range(slice.variable).start + slice.start as usize;
            floats.extend_from_slice(&self.decoded_gradient[start..start + slice.len as usize]);
            parts.push(PayloadSlice::new(number, slice.len));
        }
        (parts, floats)
    }

    /// Returns whether the worker is waiting for a reply from this shard.
    pub(crate) fn awaits(&self, shard: usize) -> bool {
        self.core.awaits(shard) || self.lookup.as_ref().is_some_and(|lookup| lookup.awaits(shard))
    }

    /// Returns whether the worker is waiting for a reply from any shard.
    pub(crate) fn is_busy(&self) -> bool {
        self.core.is_busy() || self.is_looking_up()
    }

    /// Returns the worker's current lineage.
    pub(crate) fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Returns the worker's current step.
    pub(crate) fn step(&self) -> Step {
        self.core.step()
    }

    /// Returns the number of gradients that the worker has pushed.
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// Describes the worker's state, including the shards that it is waiting for.
    pub(crate) fn describe_wait(&self) -> String {
        match self.state {
            DriverState::Joining => "is not welcomed by the coordinator".into(),
            DriverState::Done => "is done".into(),
            DriverState::Diverged => "has diverged".into(),
            DriverState::Superseded => "has been succeeded".into(),
            DriverState::Training if self.is_silent => "keeps silent".into(),
            DriverState::Training => {
                let shards: Vec<String> = (0..self.sessions.len())
                    .filter(|&shard| self.awaits(shard))
                    .map(|shard| ShardId(shard as u32).to_string())
                    .collect();
                format!("at step {} waits for {}", self.core.step(), shards.join(", "))
            }
        }
    }
}
