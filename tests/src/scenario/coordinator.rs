//! Runs scenario commands against a coordinator, with mock shards that reply immediately.

use std::collections::BTreeMap;

use windlass_common::ids::{
    ClientId, Examples, Incarnation, Lineage, MembershipVersion, Sequence, ServerId, ShardId, Step, Version,
    WorkerId,
};
use windlass_common::wire::{
    Body, ClientTask, CohortEntry, ControlRequest, Outcome, Report, ResumePoint, SettledPushRecord,
    ShardCommand, ShardReport, Traffic, Validation, WaitReason, WorkerReport,
};
use windlass_ps_core::coordinator::{
    CheckpointParts, Coordinator, Effect, Event, GlobalModel, LineagePlacement, RestorePoint, RunState,
};
use windlass_ps_core::{SessionId, Time};

use super::command::{self, Command};
use super::shards::{build_plan, parse_seconds};
use super::{Harness, render};

/// A real coordinator with mock shards, driven by scenario commands.
#[derive(Debug)]
pub(super) struct CoordinatorHarness {
    coordinator: Coordinator,
    /// The number of mock shards.
    shards: u32,
    now: Time,
    /// The name of each session. For example, `w0#2` is the second session that worker 0 opened.
    session_names: Vec<String>,
    /// Whether the mock shards automatically reply to commands that expect a report.
    shards_auto_reply: bool,
    /// The incarnations that each shard knows.
    known_incarnations: BTreeMap<(ShardId, WorkerId), Incarnation>,
    /// The resume point that each shard reports for each worker. The default is the first push.
    resume_points: BTreeMap<(ShardId, WorkerId), ResumePoint>,
    /// The shard placement that the coordinator most recently asked to save.
    shard_locations: LineagePlacement,
}

impl CoordinatorHarness {
    pub(super) fn open(command: &Command) -> Result<Self, String> {
        let plan =
            build_plan(command, command.get_or("servers", 1)?, command.get_or("shards_per_server", 1)?)?;
        let now = Time(1_000_000_000);
        let restore = match command.get("restored_at")? {
            Some(open) => {
                let (membership, incarnations) =
                    (MembershipVersion(7), BTreeMap::from([(WorkerId(0), Incarnation(4))]));
                let state = RunState {
                    membership,
                    incarnations,
                    open: Step(open),
                    rounds: open,
                    concluded: command.has_word("concluded"),
                    ..RunState::default()
                };
                Some(RestorePoint {
                    previous_placement: None,
                    checkpoint: Some(2),
                    saved_at_us: 0,
                    members: command.get("member")?.map(WorkerId).into_iter().collect(),
                    slowest_clock: Step(open),
                    next_checkpoint: 3,
                    damaged_checkpoints: String::new(),
                    stage: Default::default(),
                    state,
                })
            }
            None => None,
        };
        Ok(Self {
            shards: plan.cluster.shards(),
            coordinator: match restore {
                Some(restore) => Coordinator::restored(plan, Lineage(1), restore, now),
                None => Coordinator::new(plan, now),
            },
            now,
            session_names: Vec::new(),
            shards_auto_reply: command.get_or("answers", true)?,
            known_incarnations: BTreeMap::new(),
            resume_points: BTreeMap::new(),
            shard_locations: LineagePlacement::default(),
        })
    }

    /// Opens a new session for the named worker, server or observer.
    fn open_session(&mut self, peer: &str) -> SessionId {
        let before = self.session_names.iter().filter(|s| s.split('#').next() == Some(peer)).count();
        self.session_names.push(format!("{peer}#{}", before + 1));
        SessionId(self.session_names.len() as u64 - 1)
    }

    /// Looks up a session by name. `w0` means the worker's latest session, and `w0#1` means its first.
    fn session(&self, peer: &str) -> Result<SessionId, String> {
        let at = self.session_names.iter().rposition(|s| s == peer || s.split('#').next() == Some(peer));
        at.map(|at| SessionId(at as u64)).ok_or_else(|| format!("{peer} has not joined"))
    }

    fn parse_event(&mut self, command: &Command) -> Result<Event, String> {
        let first = || command.words.first().cloned().ok_or_else(|| "somebody must be named".to_owned());
        let shard = || -> Result<ShardId, String> { Ok(ShardId(command.require("shard")?)) };
        let rest = || command.words[1..].join(" ");
        let incarnation =
            || -> Result<Incarnation, String> { Ok(Incarnation(command.get_or("incarnation", 1)?)) };
        Ok(match command.name.as_str() {
            "server" => {
                let peer = first()?;
                let number = peer.strip_prefix('s').and_then(|n| n.parse().ok()).ok_or("a server is s0")?;
                let address = command.get_or("at", format!("host{number}:7100"))?;
                let (session, server, copies) = (self.open_session(&peer), ServerId(number), Vec::new());
                Event::ServerJoined { session, server, address, copies }
            }
            "worker" => {
                let peer = first()?;
                let (worker, process) = (command::parse_worker(&peer)?, command.get_or("process", 0)?);
                let is_loading = command.has_word("loading");
                Event::WorkerJoined { worker, session: self.open_session(&peer), process, is_loading }
            }
            "starting" => {
                let (session, worker) =
                    (self.open_session(&first()?), command::parse_worker(&command.words[1])?);
                Event::WorkerStarting { session, worker }
            }
            "loaded" => Event::WorkerLoaded { session: self.session(&first()?)? },
            "observer" => Event::ObserverJoined { session: self.open_session(&first()?) },
            "leave" => {
                let report =
                    WorkerReport { finished: command.has_word("finished"), ..WorkerReport::default() };
                Event::WorkerLeft { session: self.session(&first()?)?, report }
            }
            "lost" => {
                Event::SessionLost { session: self.session(&first()?)?, reason: rest(), is_timeout: false }
            }
            "withdrew" => Event::WorkerWithdrew { session: self.session(&first()?)?, reason: rest() },
            "silent" => {
                Event::SessionLost { session: self.session(&first()?)?, reason: rest(), is_timeout: true }
            }
            "heartbeat" => {
                let step = Step(command.get_or("step", 0)?);
                Event::Heartbeat {
                    session: self.session(&first()?)?,
                    step,
                    local_steps: 0,
                    traffic: Traffic { bytes_down: command.get_or("received", 0)?, ..Traffic::default() },
                }
            }
            "server-loading" => Event::ServerLoading,
            "result-arriving" => Event::ResultArriving,
            "exited" => {
                let session = self.session(&first()?)?;
                let (worker, process) =
                    (command::parse_worker(&command.words[1])?, command.require("process")?);
                Event::WorkerExited { session, worker, process, exit_reason: "its process ended".into() }
            }
            "abort" => Event::Abort { session: None, reason: command.words.join(" "), kind: None },
            "aborts" => Event::Abort { session: Some(self.session(&first()?)?), reason: rest(), kind: None },
            "placed" => Event::PlacementSaved(Ok(self.shard_locations.clone())),
            "not-placed" => Event::PlacementSaved(Err(command.words.join(" "))),
            "stored" => Event::ResultSaved(Ok(())),
            "not-stored" => Event::ResultSaved(Err(command.words.join(" "))),
            "unwritten" => Event::LogWriteError(command.words.join(" ")),
            "admitted" => {
                let (worker, incarnation, next) =
                    (command.worker()?, incarnation()?, command.resume_point()?);
                let slowest = command.get("slowest")?.map(Step);
                let report = Report::Admitted { worker, incarnation, next, slowest };
                Event::Report { shard: shard()?, report }
            }
            "settled" => {
                let (worker, incarnation) = (command.worker()?, incarnation()?);
                Event::Report { shard: shard()?, report: Report::Settled { worker, incarnation, void: 0 } }
            }
            "arrived" => {
                let ClientTask { client, worker } = command::parse_task(&first()?)?;
                let entry = CohortEntry { client, worker, sequence: Sequence(command.get_or("seq", 0)?) };
                let latest = self.coordinator.incarnation(worker);
                let incarnation = Incarnation(command.get_or("incarnation", latest.0)?);
                let step = Step(command.require("step")?);
                let squared_norm = command.get_or("norm", 0.0_f64)?.powi(2);
                Event::Report {
                    shard: shard()?,
                    report: Report::Arrived { entry, incarnation, step, squared_norm },
                }
            }
            "roster" => Event::Roster(
                command.words.iter().map(|word| command::parse_site(word)).collect::<Result<_, _>>()?,
            ),
            "install" => {
                // Each shard has two parameters by default.
                let (round, parameters) =
                    (command.get("round")?.map(Step), vec![0.0; 2 * self.shards as usize]);
                Event::InstallModel(Box::new(GlobalModel { round, parameters, state: Vec::new() }))
            }
            "validated" => {
                let (round, examples) = (command.get("round")?, command.require("examples")?);
                let metrics = vec![("accuracy".into(), command.require("accuracy")?)];
                let question = ControlRequest::Validated { round, examples, metrics, coverage: None };
                Event::WorkerRequest { session: self.session(&first()?)?, number: 0, question }
            }
            "applied" => {
                let (worker, examples) = (command.worker()?, Examples(command.require("examples")?));
                let record = SettledPushRecord {
                    number: 1,
                    membership: MembershipVersion(0),
                    at_us: 0,
                    worker,
                    incarnation: self.coordinator.incarnation(worker),
                    sequence: Sequence(0),
                    step: Step(0),
                    base: Version(0),
                    client: ClientId(worker.0),
                    examples: 1,
                    work: examples.0,
                    examples_applied: examples,
                    loss: 0.0,
                    outcome: Outcome::Applied { version: Version(1), staleness: 0 },
                };
                Event::Report { shard: shard()?, report: Report::Records(vec![record]) }
            }
            "dropped" => Event::ClientDropped {
                session: self.session(&first()?)?,
                client: ClientId(command.require("client")?),
                step: Step(command.require("step")?),
            },
            "non-finite" => Event::NonFiniteUpdate {
                session: self.session(&first()?)?,
                client: ClientId(command.require("client")?),
                step: Step(command.require("step")?),
            },
            "standing" => {
                let (worker, step) = (command::parse_worker(&first()?)?, Step(command.require("step")?));
                let missing = vec![command::parse_worker(&command.require::<String>("missing")?)?];
                let blocked = vec![(worker, step, WaitReason::Pushes { step, missing })];
                let report = ShardReport { parked: 1, blocked, ..ShardReport::default() };
                Event::Report { shard: ShardId(0), report: Report::Shard(report) }
            }
            "done" => Event::WorkerDone { session: self.session(&first()?)? },
            "conclude" => Event::EarlyStopRequested { session: self.session(&first()?)? },
            "checkpoint" => Event::CheckpointRequested { session: self.session(&first()?)? },
            "drain" => Event::Drain {
                session: self.session(&first()?)?,
                server: ServerId(command.require("server")?),
            },
            "replicated" => Event::Report { shard: shard()?, report: Report::Replicated },
            "shut-down" => Event::ShutDown { reason: command.words.join(" ") },
            "server-shut-down" => {
                let (session, server) = (self.session(&first()?)?, ServerId(command.require("server")?));
                Event::ServerShutDown { session, server }
            }
            "paused" => {
                let checkpoint = command.require("checkpoint")?;
                let next = command::parse_cut(&command.get_or("before", String::new())?)?;
                Event::Report { shard: shard()?, report: Report::Paused { checkpoint, next } }
            }
            "taken" => {
                let checkpoint = command.require("checkpoint")?;
                Event::Report { shard: shard()?, report: Report::CheckpointTaken { checkpoint } }
            }
            "kept" => {
                let (checkpoint, shard) = (command.require("checkpoint")?, shard()?);
                let part = Ok(format!("part{}", shard.0));
                Event::Report { shard, report: Report::CheckpointSaved { checkpoint, part } }
            }
            "not-kept" => {
                let (checkpoint, part) = (command.require("checkpoint")?, Err(command.words.join(" ")));
                Event::Report { shard: shard()?, report: Report::CheckpointSaved { checkpoint, part } }
            }
            "manifest" => {
                let number = command.require("checkpoint")?;
                let why = command.words.join(" ");
                let result = if why.is_empty() { Ok(()) } else { Err(why) };
                Event::CheckpointSaved { number, result }
            }
            "final" => {
                let (version, examples) = (Version(1), Examples(1));
                let report = Report::Final { version, examples, partial: 0, payload_bytes: 8 };
                Event::Report { shard: shard()?, report }
            }
            "tick" => {
                self.now = self.now.plus_seconds(parse_seconds(command)?);
                Event::Tick
            }
            other => return Err(format!("a coordinator knows no {other:?}")),
        })
    }

    /// Passes an event to the coordinator, followed by the mock shards' replies, and appends the formatted
    /// effects to `lines`.
    fn handle(&mut self, event: Event, lines: &mut Vec<String>) {
        let mut effects = Vec::new();
        self.coordinator.handle(self.now, event, &mut effects);
        let mut reports = Vec::new();
        let mut commands: Vec<(ShardId, ShardCommand)> = Vec::new();
        for effect in effects {
            if let Effect::Command { shard, command } = effect {
                reports.extend(self.mock_shard_reports(shard, &command));
                commands.push((shard, command));
                if commands.len() == self.shards as usize {
                    lines.extend(self.format_commands(std::mem::take(&mut commands)));
                }
            } else {
                if let Effect::SavePlacement(placed) = &effect {
                    self.shard_locations.clone_from(placed);
                }
                lines.extend(self.format_commands(std::mem::take(&mut commands)));
                lines.extend(self.format_effect(effect));
            }
        }
        lines.extend(self.format_commands(commands));
        reports
            .into_iter()
            .filter(|_| self.shards_auto_reply)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|report| self.handle(report, lines));
    }

    /// Formats shard commands. A command that is sent to every shard takes a single line.
    fn format_commands(&self, commands: Vec<(ShardId, ShardCommand)>) -> Vec<String> {
        match &commands[..] {
            [(_, first), ..]
                if commands.len() == self.shards as usize && commands.iter().all(|(_, o)| o == first) =>
            {
                vec![format!("order {}", render::command(first))]
            }
            _ => commands
                .iter()
                .map(|(shard, command)| format!("order {shard}: {}", render::command(command)))
                .collect(),
        }
    }

    fn mock_shard_reports(&mut self, shard: ShardId, command: &ShardCommand) -> Vec<Event> {
        let reports = match command {
            ShardCommand::Membership { members, departed, .. } => {
                let fresh = |m: &&windlass_common::wire::Member| {
                    self.known_incarnations.insert((shard, m.worker), m.incarnation) != Some(m.incarnation)
                };
                let fresh: Vec<_> = members.iter().chain(departed).filter(fresh).copied().collect();
                let next = |worker| self.resume_points.get(&(shard, worker)).copied().unwrap_or_default();
                fresh
                    .into_iter()
                    .map(|m| Report::Admitted {
                        worker: m.worker,
                        incarnation: m.incarnation,
                        next: next(m.worker),
                        slowest: None,
                    })
                    .collect()
            }
            ShardCommand::Settle { worker, incarnation, .. } => {
                vec![Report::Settled { worker: *worker, incarnation: *incarnation, void: 0 }]
            }
            ShardCommand::Pause { checkpoint } => {
                vec![Report::Paused { checkpoint: *checkpoint, next: Vec::new() }]
            }
            ShardCommand::Cut { checkpoint, .. } => vec![Report::CheckpointTaken { checkpoint: *checkpoint }],
            ShardCommand::Flush { number } => vec![Report::Flushed { number: *number }],
            ShardCommand::Finished { .. }
            | ShardCommand::Returned { .. }
            | ShardCommand::LeftGroups { .. }
            | ShardCommand::CountWork { .. }
            | ShardCommand::EnterStage { .. }
            | ShardCommand::Assign { .. }
            | ShardCommand::RequestCheckpoint
            | ShardCommand::RequestStop
            | ShardCommand::DropRestartPoint
            | ShardCommand::Start
            | ShardCommand::Await { .. }
            | ShardCommand::Open { .. }
            | ShardCommand::Fold { .. }
            | ShardCommand::Close { .. }
            | ShardCommand::Reject { .. }
            | ShardCommand::Export
            | ShardCommand::ExportRound { .. }
            | ShardCommand::CloseWith { .. }
            | ShardCommand::Install { .. }
            | ShardCommand::Conclude
            | ShardCommand::Done { .. }
            | ShardCommand::Finalize
            | ShardCommand::Logged { .. }
            | ShardCommand::CancelCheckpoint { .. } => Vec::new(),
        };
        reports.into_iter().map(|report| Event::Report { shard, report }).collect()
    }

    fn format_effect(&self, effect: Effect) -> Option<String> {
        Some(match effect {
            Effect::Command { .. } | Effect::Started | Effect::Metrics { .. } | Effect::SitesChanged(_) => {
                return None;
            }
            // These effects are omitted because the shard commands carry the same information.
            Effect::RoundOpened { .. }
            | Effect::TasksReassigned { .. }
            | Effect::StepClosed { .. }
            | Effect::MembersChanged { .. } => {
                return None;
            }
            Effect::ClientDropped { step, client } => {
                format!("log c{} dropped out of round {step}", client.0)
            }
            Effect::UpdateRejected { worker, client, step, reason: why } => {
                format!("log rejected {} in step {step}: {why}", render::client(client, worker))
            }
            Effect::SiteValidation { worker, validation } => {
                format!("log {} validated round {}", render::worker_name(worker), validation.round)
            }
            Effect::ValidationSummary { mean, sites, has_quorum } => {
                let Validation { round, examples, metrics, .. } = mean;
                format!(
                    "log round {round} has {metrics:?} examples={examples} sites={sites} quorum={has_quorum}"
                )
            }
            Effect::Aggregate { step, .. } => format!("aggregate step={step}"),
            Effect::Readiness(readiness) => format!("upstream {readiness:?}").to_lowercase(),
            Effect::Send { session, body } => {
                let peer = &self.session_names[session.0 as usize];
                match body {
                    Body::Welcome(welcome) if welcome.servers.is_empty() => format!("welcome {peer}"),
                    Body::Welcome(welcome) => {
                        format!(
                            "welcome {peer} {} servers={}",
                            render::resume_point(welcome.next),
                            welcome.servers.join(",")
                        )
                    }
                    Body::Ending => format!("ending {peer}"),
                    Body::NotReady { missing } => format!("not yet {peer}: {missing}"),
                    Body::ControlRejected(reason) => format!("refused {peer}: {reason}"),
                    Body::Stop(stop) => format!("stop {peer}: {}", render::stop(&stop)),
                    Body::Status(status) => {
                        let waiting = if status.waiting.is_empty() {
                            String::new()
                        } else {
                            format!(", {}", status.waiting)
                        };
                        format!("status {peer}: {:?}{waiting}", status.phase).to_lowercase()
                    }
                    other => format!("send {peer} {other:?}"),
                }
            }
            Effect::WorkerEvent { worker, description } => {
                format!("log {} {description}", render::worker_name(worker))
            }
            // This effect is omitted because the `Cut` command carries the same information.
            Effect::CheckpointCut { .. } => return None,
            Effect::WriteManifest(complete) => {
                let CheckpointParts { number, parts, state } = *complete;
                let RunState { membership, open, rounds, .. } = state;
                format!(
                    "keep checkpoint={number} term={membership} open={open} rounds={rounds} parts={}",
                    parts.join(",")
                )
            }
            Effect::Checkpointed { number, failure: None } => format!("checkpoint {number} is complete"),
            Effect::Checkpointed { number, failure: Some(reason) } => {
                assert_ne!(number, 0, "a failed checkpoint is reported with its number");
                format!("no checkpoint: {reason}")
            }
            Effect::RestartWithPlan(plan) => {
                format!("start again with {} variables", plan.model.variables.len())
            }
            Effect::RollBack { reason: why, is_failover: false } => format!("roll back: {why}"),
            Effect::RollBack { reason: why, is_failover: true } => format!("go on with the copies: {why}"),
            Effect::SavePlacement(placed) => render::placement(&placed),
            Effect::StandbySynced { shard, standby } => format!("{standby} has all of {shard}"),
            Effect::SaveResult => "store".into(),
            Effect::End(stop) => format!("end {}", render::stop(&stop)),
        })
    }
}

impl Harness for CoordinatorHarness {
    fn play(&mut self, command: &Command) -> Result<Vec<String>, String> {
        let mut lines = Vec::new();
        if command.name == "shard-has" {
            // Set the resume point that a mock shard will report for a worker.
            self.resume_points
                .insert((ShardId(command.require("shard")?), command.worker()?), command.resume_point()?);
            return Ok(lines);
        }
        let event = self.parse_event(command)?;
        self.handle(event, &mut lines);
        Ok(lines)
    }
}
