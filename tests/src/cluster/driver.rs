//! Drives one worker's core: holds its values, computes its gradients and forms its messages.

mod computing;
mod rows;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use windlass_common::codec::{Codec, Patch, Pieces};
use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ShardId, Step, Version, WorkerId,
};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::{Codecs, Mode, Plan};
use windlass_common::wire::{Body, Part, Pull, Push, Reject, Resume, RowGradients};
use windlass_ps_core::rules::rules;
use windlass_ps_core::shard::{Reply, Request, ResidualsSent, ScriptRequest};
use windlass_ps_core::store::{SentSlice, WireValues};
use windlass_ps_core::{SessionId, shard};
use windlass_worker_core::{AckPolicy, Effect, Encoder, Event, PushResult, ResidualVersion, Work, Worker};

use super::brought::Brought;
use computing::{Computed, Computing};
use rows::PendingLookup;
pub use rows::PushedRows;

/// A gradient that was pushed, and the versions that it was computed on.
#[derive(Clone, Debug, PartialEq)]
pub struct Pushed {
    /// The whole gradient, in layout order.
    pub computed: Vec<f32>,
    /// The same with the residual of earlier pushes, which is what was encoded.
    pub encoded: Vec<f32>,
    /// The gradient as the shards decode it.
    pub gradient: Vec<f32>,
    /// The gradients for the embedding tables.
    pub rows: Vec<PushedRows>,
    /// For each shard the version that it was computed on.
    pub bases: Vec<Version>,
    /// The client whose data it was computed on, and its weight.
    pub work: Work,
    /// The step it is for.
    pub step: Step,
    /// The number of the worker's process that computed it.
    pub process: u32,
}

/// Every gradient of a run, by worker, incarnation and number.
pub type Gradients = BTreeMap<(WorkerId, Incarnation, Sequence), Pushed>;

/// Something that a driver asks for.
#[derive(Debug)]
pub(crate) enum Wish {
    /// Send a request to a shard.
    Request(ShardId, Request<Brought>),
    /// Ask a shard for rows.
    Lookup(ShardId, ScriptRequest),
    /// Send a shard a part of the residuals for a checkpoint.
    Give(ShardId, ResidualsSent),
    /// Let the worker compute for a while, and then call [`Driver::compute`].
    Compute,
    /// Note that a gradient is thrown away: it was computed ahead, or before its worker rejoined.
    ThrownAway,
    /// Tell the coordinator that a client has dropped out of a round.
    Dropped(ClientId, Step),
    /// Tell the coordinator that the worker has done its part.
    Done,
    /// Tell the coordinator that the worker leaves.
    Leave {
        /// Steps computed.
        steps: u64,
    },
    /// End the run for all, and go.
    Abort {
        /// Why.
        reason: String,
    },
}

/// The phase of a worker's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Joining,
    Training,
    /// The worker has been told that there is nothing more to do.
    Done,
    /// Its training has diverged.
    Diverged,
    /// The worker has been told that a later incarnation has succeeded it. If a dead process's request to
    /// join arrives after that of the living one, the coordinator cannot know better, and the launcher has to
    /// start the worker again.
    Succeeded,
}

/// Stands for a value that has not come. No arithmetic makes these bits, so that a training that diverges has
/// another NaN.
const MISSING: f32 = f32::from_bits(0x7fc0_0bad);

/// What a worker computes for a push.
#[derive(Clone, Debug)]
enum Way {
    /// The gradient of a batch of its own data.
    Batch,
    /// The pseudo-gradients of the clients that it is told to train, one push after the other.
    Rounds { seed: u64, rate: f32, dropout: f64 },
    /// The pseudo-gradient of any one of its own clients.
    AtWill { seed: u64, rate: f32, hosted: Vec<ClientId> },
}

/// A process of a worker, with its core.
#[derive(Debug)]
pub(crate) struct Driver {
    id: WorkerId,
    process: u32,
    run: RunId,
    lineage: Lineage,
    incarnation: Incarnation,
    core: Worker,
    plan: Plan,
    layout: Layout,
    placement: Placement,
    /// For each buffer the values, and their version on each shard as the shard named it.
    values: [Vec<f32>; 2],
    versions: [Vec<Version>; 2],
    in_flight: u32,
    /// The gradient that is being computed.
    computing: Option<Computing>,
    /// The gradient that has been computed and not pushed. Its values are in `result`.
    computed: Option<Computed>,
    result: Vec<f32>,
    /// The last pushed gradient, and what the shards decode of it.
    gradient: Vec<f32>,
    sent: Vec<f32>,
    lookup: Option<PendingLookup>,
    /// The row gradients of the last lookup, and each shard's part of them.
    rows: Vec<PushedRows>,
    routed_rows: Vec<Vec<RowGradients>>,
    codecs: Codecs,
    encoder: Encoder,
    /// The encoded slices; empty if the payload is the values.
    payloads: Vec<Vec<u8>>,
    /// Whether shards decode pushes while they apply them.
    decode: bool,
    way: Way,
    /// Clients that are yet to be trained in this round.
    rest: VecDeque<ClientId>,
    steps: u64,
    /// After how many steps the worker is done and waits for the result, if the training is not over before;
    /// `None` if it does not care for the result.
    part: Option<u64>,
    /// The step that was pushed last.
    last: Option<Step>,
    /// The sessions at which shards answer this incarnation, one per shard.
    sessions: Vec<SessionId>,
    silent: bool,
    pub(crate) state: State,
}

impl Driver {
    pub(crate) fn new(
        (id, process): (WorkerId, u32),
        run: RunId,
        plan: &Plan,
        sessions: Vec<SessionId>,
        silent: bool,
    ) -> Self {
        let layout = plan.layout().expect("a checked plan has a layout");
        let placement = plan.placement().expect("a checked plan can be placed");
        let (total, shards) = (layout.total() as usize, sessions.len());
        let seed = plan.seed;
        let way = match &plan.mode {
            Mode::Sync { .. } | Mode::Async { .. } | Mode::Ssp { .. } | Mode::Softsync { .. } => Way::Batch,
            Mode::Fedavg(fedavg) => {
                Way::Rounds { seed, rate: fedavg.local.rate as f32, dropout: plan.heterogeneity.dropout }
            }
            Mode::Fedbuff { local, .. } | Mode::Fedasync { local, .. } => {
                let (first, workers) = (id.0, plan.cluster.workers as usize);
                let hosted = (first..plan.clients.count).step_by(workers).map(ClientId).collect();
                Way::AtWill { seed, rate: local.rate as f32, hosted }
            }
        };
        let encoder = Encoder::of(plan, &layout, &placement);
        Self {
            id,
            process,
            run,
            lineage: Lineage(0),
            incarnation: Incarnation(0),
            core: Worker::new(shards, AckPolicy::of(plan)).with_in_flight(plan.mode.in_flight()),
            plan: plan.clone(),
            layout,
            placement,
            values: [vec![MISSING; total], vec![MISSING; total]],
            versions: [vec![Version(0); shards], vec![Version(0); shards]],
            in_flight: plan.mode.in_flight(),
            computing: None,
            computed: None,
            result: vec![0.0; total],
            gradient: vec![0.0; total],
            sent: vec![0.0; total],
            lookup: None,
            rows: Vec::new(),
            routed_rows: vec![Vec::new(); shards],
            codecs: plan.codecs,
            encoder,
            payloads: vec![Vec::new(); shards],
            decode: rules(plan).0.decodes(plan.codecs.push),
            way,
            rest: VecDeque::new(),
            steps: 0,
            part: None,
            last: None,
            sessions,
            silent,
            state: State::Joining,
        }
    }

    /// The same worker, which is done after so many steps at most and waits for the result.
    pub(crate) fn with_part(self, part: Option<u64>) -> Self {
        Self { part, ..self }
    }

    /// The same worker with new connections.
    pub(crate) fn again(self, sessions: Vec<SessionId>) -> Self {
        Self { sessions, state: State::Joining, ..self }
    }

    /// Handles a message of the coordinator.
    pub(crate) fn control(
        &mut self,
        body: Body,
        incarnation: Incarnation,
        gradients: &mut Gradients,
        wishes: &mut Vec<Wish>,
    ) {
        match body {
            Body::Welcome(welcome) => {
                let plan = Plan::parse(&welcome.plan).expect("the coordinator sends a plan that can be read");
                assert_eq!(plan.hash(), welcome.plan_hash, "both sides have the same plan");
                assert_eq!(welcome.servers.len(), plan.cluster.servers as usize);
                self.welcome((welcome.next, false), incarnation, self.lineage, gradients, wishes);
            }
            Body::Stop(_) | Body::Refused(Reject::Ended) => self.state = State::Done,
            Body::Refused(Reject::StaleIncarnation { .. }) => self.state = State::Succeeded,
            Body::NotYet { .. } => {}
            other => panic!("{} in incarnation {incarnation} is told {other:?}", self.id),
        }
    }

    /// Handles the admission by the coordinator.
    pub(crate) fn welcome(
        &mut self,
        (next, from_copies): (Resume, bool),
        incarnation: Incarnation,
        lineage: Lineage,
        gradients: &mut Gradients,
        wishes: &mut Vec<Wish>,
    ) {
        let before = std::mem::replace(&mut self.incarnation, incarnation);
        let was_in = std::mem::replace(&mut self.lineage, lineage);
        self.state = State::Training;
        let mut effects = Vec::new();
        self.core.handle(Event::Admitted { lineage, next, from_copies }, &mut effects);
        self.send_lookup(wishes);
        if self.core.is_done() {
            wishes.push(Wish::Done);
        }
        if before != Incarnation(0) && was_in != lineage {
            self.carry_on(effects, gradients, wishes);
            return;
        }
        if before == Incarnation(0) {
            self.core.handle(Event::Pull, &mut effects);
        }
        self.keep_what_is_sent_again(before, &effects, gradients);
        self.carry_on(effects, gradients, wishes);
    }

    /// A worker that was cut off may send a push again, in its new incarnation and with its old number.
    fn keep_what_is_sent_again(&self, before: Incarnation, effects: &[Effect], gradients: &mut Gradients) {
        let again = effects.iter().find_map(|effect| match effect {
            Effect::Send { push: Some(push), .. } => Some(push.sequence),
            _ => None,
        });
        if let Some(sequence) = again {
            let pushed = gradients[&(self.id, before, sequence)].clone();
            gradients.insert((self.id, self.incarnation, sequence), pushed);
        }
    }

    /// Handles an answer of a shard.
    pub(crate) fn reply(
        &mut self,
        shard: ShardId,
        reply: Reply,
        gradients: &mut Gradients,
        wishes: &mut Vec<Wish>,
    ) {
        use windlass_worker_core::Reply as Told;
        if self.state != State::Training {
            return;
        }
        let told = match reply {
            Reply::Held { sequence, .. } => Told::Held { sequence },
            Reply::Settled { sequence, outcome } => Told::Settled { sequence, outcome },
            Reply::Values { step, snapshot, have, slices, clients, .. } => {
                match Patch::of(self.codecs.pull) {
                    Some(patch) => {
                        let sent = snapshot.sent_since(have, &slices);
                        sent.for_each(|(part, sent)| self.take_sent(patch, part, sent));
                    }
                    None => {
                        let sent = snapshot.on_wire_since(have, &slices, self.codecs.pull);
                        let have = snapshot.known(have);
                        sent.for_each(|(part, sent)| self.take_values(part, &sent, have));
                    }
                }
                self.versions[self.core.incoming()][shard.index()] = snapshot.version;
                Told::Values { step, version: snapshot.version, clients }
            }
            Reply::CollectResiduals { checkpoint, next, all } => {
                Told::CollectResiduals { checkpoint, next, all }
            }
            Reply::RestoreResidual { residuals } => {
                for (client, values) in residuals {
                    let recalled = self.encoder.recall(shard.index(), client, &values);
                    recalled.expect("a shard tells as many values as it has");
                }
                return;
            }
            Reply::Rows(rows) => return self.take_rows(shard, &rows, wishes),
            Reply::Finished { .. } => Told::Finished,
            Reply::Waiting { .. } => return,
            Reply::Rejected { reason, .. } => Told::Rejected(reason),
            Reply::NoSnapshot { .. } | Reply::NotReached { .. } => panic!("a worker asks for no snapshot"),
            other => panic!("only scripts are sent {other:?}"),
        };
        let mut effects = Vec::new();
        self.core.handle(Event::Reply { shard: shard.index(), reply: told }, &mut effects);
        self.carry_on(effects, gradients, wishes);
    }

    /// Carries out the core's effects, and those that follow from them.
    fn carry_on(&mut self, mut effects: Vec<Effect>, gradients: &mut Gradients, wishes: &mut Vec<Wish>) {
        while !effects.is_empty() {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    Effect::Ready { .. } if self.silent => {}
                    Effect::Ready { step } if self.has_done_its_part(step) => self.ask_for_result(wishes),
                    Effect::Finished if self.part.is_some() && !self.core.is_done() => {
                        self.ask_for_result(wishes)
                    }
                    Effect::Ready { step } => self.ready(step, gradients, &mut effects, wishes),
                    Effect::Taken(taken) if matches!(self.way, Way::Rounds { .. }) => {
                        if taken == PushResult::Unused {
                            // The round is closed, or has to begin anew.
                            self.rest.clear();
                        }
                        self.go_on(&mut effects, wishes);
                    }
                    other => self.carry_out(other, wishes),
                }
            }
        }
    }

    /// Whether it has made as many steps as it is to. The last one has to be made again if it came to nothing.
    fn has_done_its_part(&self, next: Step) -> bool {
        let has_made_all = self.part.is_some_and(|part| self.steps >= part);
        !matches!(self.way, Way::Rounds { .. }) && has_made_all && self.last != Some(next)
    }

    fn ask_for_result(&mut self, wishes: &mut Vec<Wish>) {
        (self.computing, self.computed) = (None, None);
        wishes.push(Wish::Done);
        let mut effects = Vec::new();
        self.core.handle(Event::Result, &mut effects);
        effects.into_iter().for_each(|effect| self.carry_out(effect, wishes));
    }

    /// The place of a slice in the values.
    fn place(&mut self, part: Part) -> &mut [f32] {
        let slice = self.placement.slices()[part.slice as usize];
        let start = self.layout.range(slice.variable).start + slice.start as usize;
        &mut self.values[self.core.incoming()][start..start + part.values as usize]
    }

    /// Stores the values of a slice, and checks that the worker has those that would not be sent.
    fn take_values(&mut self, part: Part, sent: &WireValues, have: Option<Version>) {
        let codec = self.codecs.pull;
        let place = self.place(part);
        let before = place.to_vec();
        match sent {
            WireValues::Values(values, _) => place.copy_from_slice(values),
            WireValues::Bytes(encoding) => {
                let decoded = codec.decode_payload([place.len()], &encoding.bytes, place);
                decoded.expect("what was encoded can be decoded");
            }
        }
        let Pieces { head, value } = codec.pieces(place.len()).expect("values have their places");
        for same in have.into_iter().flat_map(|have| sent.same_since(have, codec, 1)) {
            let same = (same.start - head) / value..(same.end - head) / value;
            let bits = |values: &[f32]| values[same.clone()].iter().map(|v| v.to_bits()).collect::<Vec<_>>();
            assert_eq!(bits(&before), bits(place), "slice {} is as it was", part.slice);
        }
    }

    /// Stores a reference, or applies patches to the present one.
    fn take_sent(&mut self, patch: Patch, part: Part, sent: SentSlice<'_>) {
        let place = self.place(part);
        match sent {
            SentSlice::Whole(values) => place.copy_from_slice(&values),
            SentSlice::Patches(patches, bytes) => {
                for sent in patches {
                    patch.apply(&sent[bytes.clone()], place).expect("what was written can be applied");
                }
            }
        }
    }

    /// Encodes the gradient, and decodes it as the shards do.
    fn encode(&mut self, client: ClientId) {
        let Some(payloads) = self.encoder.encode(&mut self.gradient, client, self.core.step()) else {
            self.sent.copy_from_slice(&self.gradient);
            return;
        };
        for (shard, payload) in (0..).map(ShardId).zip(payloads) {
            self.payloads[shard.index()].clone_from(&payload);
            let slices = self.placement.of_shard(shard).to_vec();
            let lengths: Vec<usize> = slices.iter().map(|slice| slice.len as usize).collect();
            let mut decoded = vec![0.0; lengths.iter().sum()];
            let done = self.codecs.push.decode_payload(lengths.iter().copied(), &payload, &mut decoded);
            done.expect("what was encoded can be decoded");
            let mut rest = decoded.as_slice();
            for (slice, len) in slices.iter().zip(lengths) {
                let (values, later) = rest.split_at(len);
                let start = self.layout.range(slice.variable).start + slice.start as usize;
                self.sent[start..start + len].copy_from_slice(values);
                rest = later;
            }
        }
    }

    fn carry_out(&mut self, effect: Effect, wishes: &mut Vec<Wish>) {
        match effect {
            Effect::Feedback(feedback) => self.encoder.settle(feedback),
            Effect::Send { shard, push, pull } => wishes.push(self.request(shard, push, pull)),
            Effect::SendResiduals { shard, checkpoint, of, all } => {
                self.give(shard, checkpoint, of, all, wishes)
            }
            Effect::Ready { .. } | Effect::Taken(_) => {}
            Effect::Finished => {
                self.state = State::Done;
                (self.computing, self.computed) = (None, None);
                wishes.push(Wish::Leave { steps: self.steps });
            }
            Effect::Failed(
                Reject::StaleIncarnation { .. } | Reject::NotAdmitted { .. } | Reject::WrongLineage { .. },
            ) => {
                self.state = State::Succeeded;
            }
            Effect::Failed(reason) => {
                panic!("{} in incarnation {} is refused: {reason}", self.id, self.incarnation)
            }
        }
    }

    fn give(
        &mut self,
        shard: usize,
        checkpoint: u64,
        of: ResidualVersion,
        all: bool,
        wishes: &mut Vec<Wish>,
    ) {
        let mut parts = Vec::new();
        if of != ResidualVersion::GoneOn {
            let residuals = self.encoder.give(shard, of, all).into_iter();
            parts.extend(residuals.map(|(client, values)| shard::ResidualsPart::Residual {
                client,
                residual: Arc::new(values),
            }));
        }
        parts.push(if of == ResidualVersion::GoneOn {
            shard::ResidualsPart::GoneOn
        } else {
            shard::ResidualsPart::All
        });
        wishes.extend(parts.into_iter().map(|part| {
            let &mut Self { run, lineage, id: worker, incarnation, .. } = self;
            let session = self.sessions[shard];
            let given = ResidualsSent { session, run, lineage, worker, incarnation, checkpoint, part };
            Wish::Give(ShardId(shard as u32), given)
        }));
    }

    fn request(
        &self,
        shard: usize,
        push: Option<windlass_worker_core::Push>,
        pull: Option<windlass_worker_core::Pull>,
    ) -> Wish {
        let id = ShardId(shard as u32);
        let push = push.map(|push| {
            let (parts, floats) = self.cut(id);
            let windlass_worker_core::Push { sequence, step, base, work } = push;
            let Work { client, examples, work, loss } = work;
            let (codec, payload) = (self.codecs.push, &self.payloads[shard]);
            let payload_bytes = if codec == Codec::F32 { 4 * floats.len() } else { payload.len() } as u64;
            let brought = match self.decode {
                true => Brought::undecoded(codec, &parts, payload.clone()),
                false => Brought::Floats(floats),
            };
            let push = Push {
                sequence,
                step,
                base,
                client,
                examples,
                work,
                loss,
                rate: None,
                codec,
                parts,
                payload_bytes,
                rows: self.routed_rows[shard].clone(),
            };
            (push, brought)
        });
        let pull = pull.map(|p| Pull {
            step: p.step,
            have: p.have,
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
        Wish::Request(id, request)
    }

    /// The part of the gradient that one shard owns.
    fn cut(&self, shard: ShardId) -> (Vec<Part>, Vec<f32>) {
        let (mut parts, mut floats) = (Vec::new(), Vec::new());
        for (number, slice) in (0_u32..).zip(self.placement.slices()).filter(|(_, s)| s.shard == shard) {
            let start = self.layout.range(slice.variable).start + slice.start as usize;
            floats.extend_from_slice(&self.sent[start..start + slice.len as usize]);
            parts.push(Part { slice: number, values: slice.len });
        }
        (parts, floats)
    }

    /// Whether this shard owes the worker an answer.
    pub(crate) fn awaits(&self, shard: usize) -> bool {
        self.core.awaits(shard) || self.lookup.as_ref().is_some_and(|lookup| lookup.awaits(shard))
    }

    /// Whether any shard owes the worker an answer.
    pub(crate) fn is_busy(&self) -> bool {
        self.core.is_busy() || self.is_looking_up()
    }

    /// The lineage that the worker takes part in.
    pub(crate) fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The present step of the worker.
    pub(crate) fn step(&self) -> Step {
        self.core.step()
    }

    /// Pushes computed.
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// The shards that owe the worker an answer, in words.
    pub(crate) fn waits_for(&self) -> String {
        match self.state {
            State::Joining => "is not welcomed by the coordinator".into(),
            State::Done => "is done".into(),
            State::Diverged => "has diverged".into(),
            State::Succeeded => "has been succeeded".into(),
            State::Training if self.silent => "keeps silent".into(),
            State::Training => {
                let shards: Vec<String> = (0..self.sessions.len())
                    .filter(|&shard| self.awaits(shard))
                    .map(|shard| ShardId(shard as u32).to_string())
                    .collect();
                format!("at step {} waits for {}", self.core.step(), shards.join(", "))
            }
        }
    }
}
