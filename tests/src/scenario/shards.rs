//! Runs scenario commands against the shards of a run, without a coordinator.
//!
//! A command goes to every shard unless a setting such as `to=1` selects one. Worker requests are well formed
//! unless the command deliberately corrupts them.

use std::collections::BTreeMap;

use windlass_common::ids::{
    ClientId, Incarnation, Lineage, MembershipVersion, RunId, Sequence, ShardId, Step, Version, WorkerId,
};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{
    Aggregation, AggregationRule, Cadence, Checkpoints, Clients, Cluster, Codecs, Data, FORMAT,
    Heterogeneity, Membership, Model, Partition, Plan, Training,
};
use windlass_common::wire::{
    ClientTask, Codec, CohortEntry, Member, Outcome, PayloadSlice, Pull, Push, Report, ShardCommand,
};
use windlass_ps_core::ledger::LedgerRow;
use windlass_ps_core::shard::{Effect, Event, Reply, Request, Shard, ShardImage};
use windlass_ps_core::store::{SharedSlice, Snapshot};
use windlass_ps_core::{SessionId, Time};

use super::command::{self, Command};
use super::{Harness, render};
use crate::cluster::constant_schedule;

/// The arbitrary run ID that the shards accept.
const RUN: RunId = RunId(0xa);

/// The worker, incarnation and stream number that a session belongs to. The worker is `None` for an observer.
type SessionOwner = (Option<WorkerId>, Incarnation, u32);

/// The real shards of a run, driven by scenario commands instead of a coordinator and workers.
#[derive(Debug)]
pub(super) struct ShardHarness {
    plan: Plan,
    lineage: Lineage,
    /// Each shard's part of the latest checkpoint.
    images: Vec<Option<ShardImage>>,
    shards: Vec<Shard<Vec<f32>>>,
    now: Time,
    /// The version of the latest membership sent to the shards.
    membership: MembershipVersion,
    /// The incarnation of each worker that is currently a member.
    members: BTreeMap<WorkerId, Incarnation>,
    /// The incarnation of each worker that the `depart` command has removed.
    departed: BTreeMap<WorkerId, Incarnation>,
    /// The latest incarnation of each worker, including workers that have left.
    incarnations: BTreeMap<WorkerId, Incarnation>,
    /// The worker or observer of each session, indexed by session ID.
    session_owners: Vec<SessionOwner>,
    /// The latest push that arrived for each client and worker. The `close` command builds its cohort from
    /// these.
    latest_pushes: BTreeMap<ClientTask, Sequence>,
}

/// Builds a plan from a command's settings. Both the shard harness and the coordinator harness use it.
pub(super) fn build_plan(command: &Command, servers: u32, shards_per_server: u32) -> Result<Plan, String> {
    let lengths: Vec<u64> = match command.get::<String>("values")? {
        Some(list) => {
            let length = |n: &str| n.parse().map_err(|_| format!("values has {n:?}"));
            list.split(',').map(length).collect::<Result<_, _>>()?
        }
        None => vec![2; (servers * shards_per_server) as usize],
    };
    let workers = command.require("workers")?;
    let variable = |(i, &len): (usize, &u64)| Variable::new(format!("v{i}"), &[len], Initializer::Zeros);
    let plan = Plan {
        format: FORMAT,
        metric: None,
        aggregator: Default::default(),
        aggregation: Aggregation {
            rule: command.get_or("aggregate", AggregationRule::Mean)?,
            norm_max: command.get("norm_max")?,
            weight_max: command.get("weight_max")?,
        },
        study: command.study()?,
        topology: Default::default(),
        name: "scenario".into(),
        seed: 1,
        mode: command.mode()?,
        cluster: Cluster {
            servers,
            dedicated: false,
            shards_per_server,
            replicas: command.get_or("replicas", 0)?,
            workers,
            membership: match command.get_or("workers_max", 0)? {
                0 => Membership::Fixed,
                workers_max => Membership::Elastic { workers_max },
            },
            join_deadline_s: command.get_or("join_deadline", 10)?,
            rejoin_deadline_s: command.get_or("rejoin_deadline", 30)?,
            lease_s: command.get_or("lease", 3600)?,
            stall_deadline_s: command.get_or("stall_deadline", 86_400)?,
        },
        clients: Clients {
            count: command.get_or("clients", workers)?,
            partition: command.get_or("partition", Partition::Iid)?,
            held_out: 0.0,
            feature_noise: 0.0,
            shared_state: false,
            driven_by_app: false,
            sizes: Vec::new(),
        },
        log: Default::default(),
        heterogeneity: Heterogeneity::default(),
        training: Training {
            batch: 4,
            passes: 1.0,
            compute_threads: 1,
            interval: None,
            share: None,
            process_group: None,
            evaluate_every: command.get_or("evaluate", 1 << 40)?,
            overlap: true,
            evaluate_early: false,
            balance: false,
        },
        codecs: Codecs { push: command.get_or("push_codec", Codecs::default().push)?, ..Codecs::default() },
        optimizer: command.optimizer()?,
        schedule: constant_schedule(command.get_or("rate", 0.5)?),
        checkpoints: Checkpoints {
            every: command.get_or("checkpoints", Cadence::Never)?,
            adaptive: command.has_word("adaptive"),
            keep: 2,
        },
        data: Data {
            path: String::new(),
            label_column: String::new(),
            validation: 0,
            train_examples: command.get_or("target", 1000)?,
            fingerprint: "0".repeat(16),
            schema: Default::default(),
        },
        model: Model::new("scenario", lengths.iter().enumerate().map(variable).collect()),
    };
    plan.check().map_err(|e| e.to_string())?;
    Ok(plan)
}

impl ShardHarness {
    pub(super) fn open(command: &Command) -> Result<Self, String> {
        let count = command.get_or("shards", 1)?;
        let plan = build_plan(command, count, 1)?;
        let shard = |id| Shard::new(&plan, RUN, Lineage(0), ShardId(id)).map_err(|e| e.to_string());
        Ok(Self {
            shards: (0..count).map(shard).collect::<Result<_, _>>()?,
            images: vec![None; count as usize],
            lineage: Lineage(0),
            plan,
            now: Time(1_000_000_000),
            membership: MembershipVersion(0),
            members: BTreeMap::new(),
            departed: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            session_owners: Vec::new(),
            latest_pushes: BTreeMap::new(),
        })
    }

    fn session(&mut self, stream: SessionOwner) -> SessionId {
        let at = self.session_owners.iter().position(|s| *s == stream).unwrap_or_else(|| {
            self.session_owners.push(stream);
            self.session_owners.len() - 1
        });
        SessionId(at as u64)
    }

    /// Returns the display name of a session. The name omits the incarnation if it is the latest, and the
    /// stream if it is the first.
    fn session_name(&self, session: SessionId) -> String {
        let (worker, incarnation, stream) = self.session_owners[session.0 as usize];
        let Some(worker) = worker else { return format!("observer{stream}") };
        let mut text = render::worker_name(worker);
        if self.incarnations.get(&worker).is_some_and(|latest| *latest != incarnation) {
            text += &format!("@{incarnation}");
        }
        if stream != 1 {
            text += &format!(" on stream {stream}");
        }
        text
    }

    fn resolve_session(&mut self, command: &Command) -> Result<(WorkerId, Incarnation, SessionId), String> {
        let worker = command.worker()?;
        let latest = self.incarnations.get(&worker).copied().unwrap_or(Incarnation(1));
        let incarnation = Incarnation(command.get_or("incarnation", latest.0)?);
        let session = self.session((Some(worker), incarnation, command.get_or("stream", 1)?));
        Ok((worker, incarnation, session))
    }

    fn build_request(&mut self, command: &Command, shard: usize) -> Result<Event<Vec<f32>>, String> {
        let (worker, incarnation, session) = self.resolve_session(command)?;
        let latest = self.shards[shard].snapshot().version;
        let is_push = command.name == "push";
        let pull = if is_push { command.get("pull")? } else { Some(command.require("step")?) };
        let pull = pull.map(|step| -> Result<Pull, String> {
            let slices = match command.get(if is_push { "pull_slice" } else { "slice" })? {
                Some(slice) => vec![slice],
                None => Vec::new(),
            };
            Ok(Pull {
                step: Step(step),
                cached_version: command.get("have")?.map(Version),
                slices,
                codec: Codec::F32,
                in_place: false,
            })
        });
        Ok(Event::Request(Request {
            session,
            run: if command.has_word("other-run") { RunId(0xb) } else { RUN },
            lineage: Lineage(command.get_or("lineage", self.lineage.0)?),
            membership: self.membership,
            worker,
            incarnation,
            push: is_push.then(|| self.build_push(command, shard, latest)).transpose()?,
            pull: pull.transpose()?,
        }))
    }

    fn build_push(
        &self,
        command: &Command,
        shard: usize,
        latest: Version,
    ) -> Result<(Push, Vec<f32>), String> {
        let shape = self.shards[shard].shape();
        let mut parts = shape.parts.clone();
        let mut floats = vec![command.get_or("value", 1.0)?; shape.parameter_count() as usize];
        let mut payload_bytes = shape.parameter_count() * 4;
        if command.has_word("without-last-slice") {
            let last = parts.pop().map_or(0, |part| part.elements);
            floats.truncate(floats.len() - last as usize);
            payload_bytes -= last * 4;
        }
        if command.has_word("first-slice-twice") {
            parts.insert(0, parts[0]);
        }
        if command.has_word("slices-reversed") {
            parts.reverse();
        }
        let PayloadSlice { slice, elements, .. } = parts.first().copied().unwrap_or(PayloadSlice::new(0, 0));
        if let Some(first) = parts.first_mut() {
            *first = PayloadSlice::new(command.get_or("slice", slice)?, command.get_or("values", elements)?);
        }
        if let Some(count) = command.get("floats")? {
            floats.resize(count, 0.0);
        }
        let examples = command.get_or("examples", 4)?;
        let push = Push {
            sequence: Sequence(command.require("seq")?),
            step: Step(command.require("step")?),
            base_version: Version(command.get_or("base", latest.0)?),
            client: ClientId(command.get_or("client", command.worker()?.0)?),
            examples,
            work: command.get_or("work", examples.into())?,
            loss: 0.0,
            metrics: Vec::new(),
            learning_rate: command.get("rate")?,
            codec: Codec::F32,
            parts,
            payload_bytes: command.get_or("payload", payload_bytes)?,
            rows: Vec::new(),
        };
        Ok((push, floats))
    }

    /// Restores all shards from the latest checkpoint, in a new lineage.
    fn restore(&mut self) -> Result<(), String> {
        self.lineage = self.lineage.next();
        for (number, image) in (0..).zip(&self.images) {
            let image = image.clone().ok_or_else(|| format!("shard {number} has taken no checkpoint"))?;
            let shard = Shard::restored(&self.plan, RUN, self.lineage, ShardId(number), image);
            self.shards[number as usize] = shard.map_err(|e| e.to_string())?;
        }
        self.members.clear();
        self.departed.clear();
        self.latest_pushes.clear();
        Ok(())
    }

    fn build_command(&mut self, command: &Command) -> Result<ShardCommand, String> {
        Ok(match command.name.as_str() {
            "join" | "gone" | "depart" => {
                for worker in command.workers()? {
                    if command.name == "gone" {
                        self.members.remove(&worker);
                        continue;
                    }
                    let incarnation = self.incarnations.entry(worker).or_insert(Incarnation(0));
                    *incarnation = incarnation.next();
                    let (to, from) = match command.name.as_str() {
                        "depart" => (&mut self.departed, &mut self.members),
                        _ => (&mut self.members, &mut self.departed),
                    };
                    from.remove(&worker);
                    to.insert(worker, *incarnation);
                }
                self.membership = self.membership.next();
                let member = |(&worker, &incarnation)| Member { worker, incarnation };
                let (members, departed) = (&self.members, &self.departed);
                ShardCommand::Membership {
                    membership: self.membership,
                    members: members.iter().map(member).collect(),
                    departed: departed.iter().map(member).collect(),
                }
            }
            "start" => ShardCommand::Start,
            "await" => {
                let workers = command.words.iter().map(|word| command::parse_worker(word));
                ShardCommand::Await { workers: workers.collect::<Result<_, _>>()? }
            }
            "settle" => {
                let worker = command.worker()?;
                let incarnation = self.incarnations.get(&worker).copied().unwrap_or_default();
                ShardCommand::Settle {
                    worker,
                    incarnation,
                    next: command.resume_point()?,
                    void_missing: command.has_word("void"),
                }
            }
            "close" => {
                let cohort: String = command.require("cohort")?;
                let entry = |ClientTask { client, worker }| {
                    let sequence =
                        self.latest_pushes.get(&ClientTask { client, worker }).copied().unwrap_or_default();
                    CohortEntry { client, worker, sequence }
                };
                let cohort = command::parse_tasks(&cohort)?.into_iter().map(entry).collect();
                ShardCommand::Close { step: Step(command.require("step")?), cohort }
            }
            "open" => {
                let tasks: String = command.require("tasks")?;
                ShardCommand::Open {
                    step: Step(command.require("step")?),
                    tasks: command::parse_tasks(&tasks)?,
                }
            }
            "conclude" => ShardCommand::Conclude,
            "done" => ShardCommand::Done { worker: command.worker()? },
            "finalize" => ShardCommand::Finalize,
            "pause" => ShardCommand::Pause { checkpoint: command.get_or("checkpoint", 1)? },
            "cut" => ShardCommand::Cut {
                checkpoint: command.get_or("checkpoint", 1)?,
                before: command::parse_cut(&command.get_or("before", String::new())?)?,
            },
            "go-on" => ShardCommand::CancelCheckpoint { checkpoint: command.get_or("checkpoint", 1)? },
            other => return Err(format!("shards know no {other:?}")),
        })
    }

    /// Passes an event to one shard and returns the formatted effects.
    fn handle(&mut self, shard: usize, event: Event<Vec<f32>>) -> Vec<String> {
        let pull = match &event {
            Event::Request(r) => r.pull.as_ref().map(|p| (r.session, p.step)),
            _ => None,
        };
        let mut effects = Vec::new();
        self.shards[shard].handle(self.now, event, &mut effects);
        let mut lines = Vec::new();
        let mut recorded = Vec::new();
        let mut answered = false;
        for effect in &effects {
            if let Effect::SaveImage { image, .. } = effect {
                self.images[shard] = Some((**image).clone());
            }
            if let Effect::Report(Report::Arrived { entry, .. }) = effect {
                let CohortEntry { client, worker, sequence } = *entry;
                self.latest_pushes.insert(ClientTask { client, worker }, sequence);
            }
            if let Effect::Record(record) = effect {
                recorded.push((record.worker, record.sequence));
            }
            if let Effect::Reply { session, reply } = effect {
                let is_answer = matches!(
                    reply,
                    Reply::Parameters { .. } | Reply::Finished { .. } | Reply::Rejected { .. }
                );
                answered |= is_answer && pull.is_some_and(|(asker, _)| asker == *session);
            }
            lines.extend(self.format_effect(effect, &recorded));
        }
        if let Some((session, step)) = pull.filter(|_| !answered) {
            lines.push(format!("parked {} step={step}", self.session_name(session)));
        }
        if self.shards.len() > 1 {
            lines.iter_mut().for_each(|line| *line = format!("shard {shard}: {line}"));
        }
        lines
    }

    fn format_effect(&self, effect: &Effect, recorded: &[(WorkerId, Sequence)]) -> Option<String> {
        Some(match effect {
            Effect::Reply { session, reply } => self.format_reply(*session, reply, recorded),
            Effect::Report(Report::Admitted { worker, incarnation, next, .. }) => {
                format!(
                    "admitted {} incarnation={incarnation} {}",
                    render::worker_name(*worker),
                    render::resume_point(*next)
                )
            }
            Effect::Report(Report::Settled { worker, incarnation, void }) => {
                let void = if *void == 0 { String::new() } else { format!(" void={void}") };
                format!("settled {} incarnation={incarnation}{void}", render::worker_name(*worker))
            }
            Effect::Report(Report::Shard(_)) => return None,
            Effect::Report(Report::Arrived { entry, step, .. }) => {
                format!("arrived {} step={step}", render::client(entry.client, entry.worker))
            }
            Effect::Report(Report::Paused { checkpoint, next }) => {
                format!("paused checkpoint={checkpoint} before {}", render::cut_sequences(next))
            }
            Effect::Report(Report::CheckpointTaken { checkpoint }) => {
                format!("taken checkpoint={checkpoint}")
            }
            Effect::SaveImage { checkpoint, image } => format_image(*checkpoint, image),
            Effect::Report(other) => format!("{other:?}"),
            // Void records are printed because no reply reports them.
            Effect::Record(r) if r.outcome == Outcome::Void => {
                format!("recorded void {} push={} step={}", render::worker_name(r.worker), r.sequence, r.step)
            }
            Effect::Record(_) => return None,
            Effect::Replicate => "fed".into(),
            Effect::ExportRound { .. } => unreachable!("scenarios have no aggregator"),
            Effect::Export { kind, pieces } => {
                let elements = Vec::from_iter(pieces.iter().flat_map(|piece| piece.iter().copied()));
                format!("export {kind:?} [{}]", render::floats(&elements))
            }
            Effect::FinalResult { snapshot, partial, .. } => {
                let Snapshot { version, examples, .. } = snapshot;
                format!(
                    "final version={version} examples={examples} partial={partial} {}",
                    format_slices(snapshot, None, &[])
                )
            }
        })
    }

    fn format_reply(&self, session: SessionId, reply: &Reply, recorded: &[(WorkerId, Sequence)]) -> String {
        let who = self.session_name(session);
        match reply {
            Reply::Held { sequence, step, .. } => format!("held {who} push={sequence} step={step}"),
            Reply::Settled { sequence, outcome } => {
                let text = render::outcome(&who, *sequence, *outcome);
                let (worker, ..) = self.session_owners[session.0 as usize];
                let new = recorded.iter().any(|push| Some(push.0) == worker && push.1 == *sequence);
                if new { text } else { text + " (again)" }
            }
            Reply::Parameters { step, snapshot, have, slices, clients, .. } => {
                let Snapshot { version, examples, .. } = snapshot;
                let values = format_slices(snapshot, *have, slices);
                let text = format!("values {who} step={step} version={version} examples={examples} {values}");
                if clients.is_empty() { text } else { format!("{text} for {}", render::clients(clients)) }
            }
            Reply::CollectResiduals { .. } | Reply::RestoreResidual { .. } => {
                format!("asks {who} or tells it: {reply:?}")
            }
            Reply::Finished { examples } => format!("finished {who} examples={examples}"),
            Reply::Waiting { step, wait } => format!("wait {who} step={step} ({})", render::wait(wait)),
            Reply::Rejected { sequence: Some(sequence), reason } => {
                format!("rejected {who} push={sequence}: {reason}")
            }
            Reply::Rejected { sequence: None, reason } => format!("rejected {who}: {reason}"),
            Reply::SnapshotPending { point, position } => {
                format!("wait {who} point={point} (it is at {position})")
            }
            Reply::NoSnapshot { next } => match next {
                Some(next) => format!("no snapshot {who}, the next one is {next}"),
                None => format!("no snapshot {who}"),
            },
            other => format!("{who}: {other:?}"),
        }
    }
}

/// Formats the slices that a reply would contain, each in brackets.
fn format_slices(snapshot: &Snapshot, have: Option<Version>, slices: &[u32]) -> String {
    let slice = |(_, values): (PayloadSlice, SharedSlice)| format!("[{}]", render::floats(&values));
    let text: Vec<String> = snapshot.changed_since(have, slices).map(slice).collect();
    if text.is_empty() { "nothing new".into() } else { text.join(" ") }
}

impl Harness for ShardHarness {
    fn play(&mut self, command: &Command) -> Result<Vec<String>, String> {
        let to: Option<usize> = command.get("to")?;
        let shards = 0..self.shards.len();
        let shards: Vec<usize> = shards.filter(|shard| to.is_none_or(|to| to == *shard)).collect();
        let mut lines = Vec::new();
        match command.name.as_str() {
            "push" | "pull" => {
                for shard in shards {
                    let event = self.build_request(command, shard)?;
                    lines.extend(self.handle(shard, event));
                }
            }
            "snapshot" => {
                let session = self.session((None, Incarnation(0), command.get_or("observer", 0)?));
                let point = command.require("point")?;
                for shard in shards {
                    lines.extend(self.handle(shard, Event::PullSnapshot { session, point }));
                }
            }
            "closed" => {
                let (_, _, session) = self.resolve_session(command)?;
                shards
                    .into_iter()
                    .for_each(|shard| lines.extend(self.handle(shard, Event::SessionClosed { session })));
            }
            "restore" => self.restore()?,
            "tick" => {
                self.now = self.now.plus_seconds(parse_seconds(command)?);
                shards.into_iter().for_each(|shard| lines.extend(self.handle(shard, Event::Tick)));
            }
            _ => {
                let command = self.build_command(command)?;
                for shard in shards {
                    lines.extend(self.handle(shard, Event::Command(command.clone())));
                }
            }
        }
        Ok(lines)
    }
}

/// Parses the command's first word as a duration in seconds, such as `3s`.
pub(super) fn parse_seconds(command: &Command) -> Result<u64, String> {
    let text = command.words.first().and_then(|word| word.strip_suffix('s'));
    text.and_then(|n| n.parse().ok()).ok_or_else(|| "it takes a time, such as 3s".into())
}

/// Formats a shard's part of a checkpoint, including its parameters and each worker's clock and next push.
fn format_image(checkpoint: u64, image: &ShardImage) -> String {
    let state = &image.state;
    let worker = |row: &LedgerRow| {
        let LedgerRow { worker, sequence, step, clock, outcomes, .. } = row;
        let known = outcomes.len();
        format!(
            " {} push={sequence} step={step} clock={clock} outcomes={known}",
            render::worker_name(*worker)
        )
    };
    let floats: Vec<f32> = image.slices.iter().flat_map(|slice| slice.parameters.to_vec()).collect();
    format!(
        "image checkpoint={checkpoint} version={} step={} examples={} partial={} [{}]{}",
        state.version,
        state.open,
        state.examples,
        state.partial,
        render::floats(&floats),
        state.workers.iter().map(worker).collect::<Vec<_>>().join(";")
    )
}
