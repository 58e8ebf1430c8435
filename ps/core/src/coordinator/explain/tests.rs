//! Drives a coordinator into each situation, and checks its status messages.

use windlass_common::ids::{ClientId, Incarnation, Sequence, ShardId, Step, Version};
use windlass_common::plan::{ClientWeighting, Clients, Fedavg, Hosting, LocalWork, Mode, Plan, Sampler};
use windlass_common::wire::{
    CohortEntry, Report, ResumePoint, ShardCommand, ShardReport, WaitReason, WorkerReport,
};

use super::*;
use crate::coordinator::{Effect, Event};
use crate::{SessionId, Time, fixtures};

/// A membership in which only the planned workers take part.
const FIXED: Membership = Membership::Fixed;
/// A membership in which workers may join and leave during the run.
const ELASTIC: Membership = Membership::Elastic { workers_max: 6 };
const SERVERS: u32 = 2;
/// The session of the observer that reports worker exits.
const OBSERVER: SessionId = SessionId(900);

fn plan(membership: Membership, mode: Mode) -> Plan {
    let clients = if membership == FIXED { 3 } else { 6 };
    let mut plan = fixtures::plan(mode, SERVERS, 3);
    plan.cluster.membership = membership;
    plan.clients = Clients::one_per_worker(clients);
    plan.check().unwrap();
    plan
}

fn fedavg(quorum: u32) -> Mode {
    Mode::Fedavg(Fedavg {
        rounds: 100,
        cohort: 3,
        asked: 3,
        quorum,
        deadline_ms: None,
        sampler: Sampler::RoundRobin,
        weights: ClientWeighting::Examples,
        hosting: Hosting::Fixed,
        local: LocalWork::default(),
    })
}

/// A coordinator with mock shards that admit and settle workers immediately. Worker n uses session n, and
/// server n uses session 100 + n.
struct TestRun {
    coordinator: Coordinator,
    now: Time,
}

impl TestRun {
    fn gathering(plan: Plan) -> Self {
        let now = Time(1_000_000_000);
        let mut run = Self { coordinator: Coordinator::new(plan, now), now };
        for server in 0..SERVERS {
            let (session, address) = (SessionId(u64::from(100 + server)), format!("host{server}:7171"));
            run.handle(Event::ServerJoined {
                session,
                server: ServerId(server),
                address,
                copies: Vec::new(),
            });
        }
        run.handle(Event::ObserverJoined { session: OBSERVER });
        run
    }

    /// Creates a run, joins three workers and advances the time by one second.
    fn training(plan: Plan) -> Self {
        let mut run = Self::gathering(plan);
        for worker in 0..3 {
            run.join(worker);
        }
        run.advance(1, &[0, 1, 2]);
        assert_eq!(run.coordinator.status().phase, Phase::Training);
        run
    }

    fn join(&mut self, worker: u32) {
        let session = SessionId(worker.into());
        self.handle(Event::WorkerJoined {
            session,
            worker: WorkerId(worker),
            process: 1000 + worker,
            is_loading: false,
        });
    }

    fn handle(&mut self, event: Event) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut effects = Vec::new();
            self.coordinator.handle(self.now, event, &mut effects);
            let commands = effects.into_iter().filter_map(|effect| match effect {
                Effect::Command { shard, command } => Some((shard, command)),
                _ => None,
            });
            for (shard, command) in commands {
                let report = |report| Event::Report { shard, report };
                match command {
                    ShardCommand::Membership { members, departed, .. } => {
                        events.extend(members.into_iter().chain(departed).map(|m| {
                            let (worker, incarnation) = (m.worker, m.incarnation);
                            let next = ResumePoint::default();
                            report(Report::Admitted { worker, incarnation, next, slowest: None })
                        }));
                    }
                    ShardCommand::Settle { worker, incarnation, .. } => {
                        events.push(report(Report::Settled { worker, incarnation, void: 0 }))
                    }
                    _ => {}
                }
            }
        }
    }

    /// Advances the time by `seconds`. Every second, `workers` send heartbeats and both shards send a default
    /// report.
    fn advance(&mut self, seconds: u64, workers: &[u32]) {
        self.advance_with_report(seconds, workers, &ShardReport::default());
    }

    fn advance_with_report(&mut self, seconds: u64, workers: &[u32], report: &ShardReport) {
        for _ in 0..seconds {
            self.now = self.now.plus_seconds(1);
            self.send_heartbeats(workers);
            for shard in 0..SERVERS {
                let report = Report::Shard(report.clone());
                self.handle(Event::Report { shard: ShardId(shard), report });
            }
            self.handle(Event::Tick);
        }
    }

    fn send_heartbeats(&mut self, workers: &[u32]) {
        for &worker in workers {
            let session = SessionId(worker.into());
            self.handle(Event::Heartbeat {
                session,
                step: Step(4),
                local_steps: 0,
                traffic: Default::default(),
            });
        }
    }

    fn kill(&mut self, worker: u32) {
        let exit_reason = "its process was ended by SIGKILL".to_owned();
        let process = 1000 + worker;
        self.handle(Event::WorkerExited {
            session: OBSERVER,
            worker: WorkerId(worker),
            process,
            exit_reason,
        });
    }

    /// Reports that every shard has received the first round's push from this worker's client.
    fn push(&mut self, worker: u32) {
        let entry = CohortEntry { client: ClientId(worker), worker: WorkerId(worker), sequence: Sequence(0) };
        for shard in 0..SERVERS {
            let report =
                Report::Arrived { entry, incarnation: Incarnation(1), step: Step(0), squared_norm: 0.0 };
            self.handle(Event::Report { shard: ShardId(shard), report });
        }
    }

    fn waiting(&self) -> String {
        self.coordinator.status().waiting
    }

    fn advice(&self) -> Vec<String> {
        self.coordinator.status().advice
    }
}

/// Builds the report of a shard on which `waiters` are waiting for step 4, because the pushes of `missing`
/// have not arrived.
fn blocked_report(waiters: &[u32], missing: &[u32]) -> ShardReport {
    let missing: Vec<WorkerId> = missing.iter().copied().map(WorkerId).collect();
    let wait =
        |&w: &u32| (WorkerId(w), Step(5), WaitReason::Pushes { step: Step(4), missing: missing.clone() });
    let blocked: Vec<_> = waiters.iter().map(wait).collect();
    ShardReport {
        version: Version(4),
        open_step: Step(4),
        parked: waiters.len() as u32,
        blocked,
        ..ShardReport::default()
    }
}

#[test]
fn a_healthy_run_gives_no_advice() {
    for mode in [Mode::Sync { backup: 0 }, fedavg(2)] {
        for membership in [FIXED, ELASTIC] {
            let mut run = TestRun::gathering(plan(membership, mode.clone()));
            run.advance(4, &[]);
            assert_eq!(run.advice(), [""; 0], "a short wait at startup is normal");
            for worker in 0..3 {
                run.join(worker);
            }
            for _ in 0..5 {
                run.advance(1, &[0, 1, 2]);
                run.advance_with_report(1, &[0, 1, 2], &blocked_report(&[0], &[1, 2]));
                assert_eq!((run.waiting(), run.advice()), (String::new(), Vec::new()));
            }
        }
    }
}

#[test]
fn missing_workers_are_named_at_startup() {
    let mut run = TestRun::gathering(plan(
        FIXED,
        Mode::Async { scaling: Default::default(), compensation: None, in_flight: 1 },
    ));
    run.join(1);
    run.advance(10, &[]);
    assert_eq!(run.waiting(), "waiting for worker 0, worker 2 to join");
    let sentence = "Training has not started after 10 s: waiting for worker 0, worker 2 to join. Start the missing \
         processes or check their logs. The run will fail in 50 s.";
    assert_eq!(run.advice(), [sentence]);

    let mut run = TestRun::gathering(plan(ELASTIC, Mode::Sync { backup: 0 }));
    run.join(5);
    run.advance(10, &[]);
    assert_eq!(run.waiting(), "waiting for 2 more workers to join");
}

#[test]
fn a_dead_worker_is_waited_for_in_a_fixed_membership() {
    let mut run = TestRun::training(plan(FIXED, Mode::Sync { backup: 0 }));
    run.kill(1);
    run.advance_with_report(3, &[0, 2], &blocked_report(&[0, 2], &[1]));
    assert_eq!(run.waiting(), "waiting for worker 1 (its process was ended by SIGKILL) to rejoin");
    let sentence = "Worker 1 is dead (its process was ended by SIGKILL). Worker 0 and worker 2 are waiting for it. \
         Restart it with the same identity within 27 s, or the run will fail. `windlass train` restarts \
         dead processes automatically.";
    assert_eq!(run.advice(), [sentence]);
    run.join(1);
    run.advance(1, &[0, 1, 2]);
    assert_eq!((run.waiting(), run.advice()), (String::new(), Vec::new()));
}

#[test]
fn a_silent_worker_is_waited_for_until_it_wakes_up() {
    let mut run = TestRun::training(plan(FIXED, Mode::Sync { backup: 0 }));
    run.advance_with_report(7, &[0, 2], &blocked_report(&[0, 2], &[1]));
    assert_eq!(run.waiting(), "waiting for worker 1 (no heartbeat for 5 s) to rejoin");
    let sentence = "Worker 1 has not responded for 7 s: its process is stopped, hung or unreachable. Worker 0 and \
         worker 2 are waiting for it. Resume it (kill -CONT), or kill and restart it with the same identity \
         within 28 s, or the run will fail. `windlass train` restarts dead processes automatically.";
    assert_eq!(run.advice(), [sentence]);
    run.advance(1, &[0, 1, 2]);
    assert_eq!((run.waiting(), run.advice()), (String::new(), Vec::new()));
}

#[test]
fn missed_heartbeat_is_reported() {
    let mut run = TestRun::training(plan(FIXED, Mode::Sync { backup: 0 }));
    run.advance_with_report(4, &[0, 2], &blocked_report(&[0], &[1]));
    let sentence = "Worker 1 has sent no heartbeat for 4 s: it is dead, stopped or unreachable, or its node is \
         overloaded. Worker 0 is waiting for it. It is considered lost after 5 s.";
    assert_eq!(run.advice(), [sentence]);
}

#[test]
fn elastic_run_continues_without_lost_workers() {
    let mut run = TestRun::training(plan(ELASTIC, Mode::Sync { backup: 0 }));
    run.kill(1);
    run.advance(6, &[0]);
    assert_eq!(run.waiting(), "");
    let dead = "Worker 1 is dead (its process was ended by SIGKILL), and training continues without it. Restart it \
         to add it back.";
    let silent = "Worker 2 was removed from the run (no heartbeat for 5 s), and training continues without it. It \
         rejoins if it recovers. If it is hung, kill and restart it.";
    assert_eq!(run.advice(), [dead, silent]);
    run.handle(Event::WorkerLeft { session: SessionId(0), report: WorkerReport::default() });
    run.advance(4, &[]);
    assert_eq!(run.waiting(), "no workers are active; waiting for one to join");
    let nobody = "No workers are active, so training is paused. Start one within 26 s, or the run will fail."
        .to_owned();
    assert_eq!(run.advice().last(), Some(&nobody));
    assert!(!run.advice()[0].contains("continues without it"), "{:?}", run.advice());
    run.join(4);
    run.advance(1, &[4]);
    assert!(!run.advice().contains(&nobody));
}

#[test]
fn voluntary_departure_produces_no_advice() {
    let mut run = TestRun::training(plan(
        ELASTIC,
        Mode::Async { scaling: Default::default(), compensation: None, in_flight: 1 },
    ));
    run.handle(Event::WorkerLeft { session: SessionId(2), report: WorkerReport::default() });
    run.advance(3, &[0, 1]);
    assert_eq!((run.waiting(), run.advice()), (String::new(), Vec::new()));
}

#[test]
fn unusually_slow_straggler_is_named() {
    let mut run = TestRun::training(plan(FIXED, Mode::Sync { backup: 0 }));
    // A step takes a fifth of a second, so a three-second wait is unusual.
    run.advance_with_report(3, &[0, 1, 2], &blocked_report(&[0, 2], &[1]));
    assert_eq!(run.advice(), [""; 0]);
    run.advance_with_report(1, &[0, 1, 2], &blocked_report(&[0, 2], &[1]));
    let sentence = "Worker 0 and worker 2 are waiting for worker 1, which has been blocking for 3 s. It is alive and at step \
         4, so it is slow or hung: check its log. It times out after 600 s without a step.";
    assert_eq!(run.advice(), [sentence]);

    // A step takes twenty seconds, so a ten-second wait is normal.
    let mut slow = TestRun::training(plan(FIXED, Mode::Sync { backup: 0 }));
    slow.advance(100, &[0, 1, 2]);
    slow.advance_with_report(11, &[0, 1, 2], &blocked_report(&[0, 2], &[1]));
    assert_eq!(slow.advice(), [""; 0]);
    slow.advance_with_report(60, &[0, 1, 2], &blocked_report(&[0, 2], &[1]));
    assert!(slow.advice()[0].contains("waiting for worker 1, which has been blocking for 70 s."));
}

#[test]
fn a_silent_shard_and_a_long_queue_are_named() {
    let mut run = TestRun::training(plan(
        FIXED,
        Mode::Async { scaling: Default::default(), compensation: None, in_flight: 1 },
    ));
    for _ in 0..4 {
        run.now = run.now.plus_seconds(1);
        run.send_heartbeats(&[0, 1, 2]);
        let report = Report::Shard(ShardReport { queue_length: 200, ..ShardReport::default() });
        run.handle(Event::Report { shard: ShardId(0), report });
        run.handle(Event::Tick);
    }
    let silent = "Shard 1 has not reported for 4 s: check whether server 1 at host1:7171 is stopped, overloaded or \
         unreachable. The run cannot continue without it.";
    let queue = "200 requests are queued for shard 0: its server is slower than the workers. If this persists, use \
         more servers or shards, or fewer workers, in the next run.";
    assert_eq!(run.advice(), [silent, queue]);
}

#[test]
fn rounds_with_quorum_continue_without_lost_worker() {
    let mut run = TestRun::training(plan(FIXED, fedavg(2)));
    run.kill(1);
    // The other two workers keep training. The first to finish also waits for the one that is still training.
    for report in [blocked_report(&[], &[]), blocked_report(&[0], &[1, 2])] {
        run.advance_with_report(3, &[0, 2], &report);
        assert_eq!(run.waiting(), "");
        assert!(run.advice()[0].contains("Rounds continue without its clients. Restart it"));
    }
    let closed = run.coordinator.status().rounds;
    run.push(0);
    assert_eq!(run.waiting(), "");
    run.push(2);
    assert_eq!(run.coordinator.status().rounds, closed + 1, "two pushes form a quorum");
}

#[test]
fn round_without_quorum_waits_for_lost_workers() {
    let mut run = TestRun::training(plan(FIXED, fedavg(2)));
    run.kill(1);
    run.kill(2);
    run.push(0);
    run.advance_with_report(3, &[0], &blocked_report(&[0], &[1, 2]));
    let (why, waiting) =
        ("its process was ended by SIGKILL", "too few sites are present; waiting for a quorum");
    assert_eq!(run.waiting(), waiting);
    let sentence = format!(
        "Worker 1 is dead ({why}). Worker 0 is waiting for it. Too few sites are present for a quorum. \
         Restart it with the same identity within 28 s, or the run will fail."
    );
    assert_eq!(run.advice()[0], sentence);
    run.join(2);
    run.advance(1, &[0, 2]);
    assert_eq!(run.waiting(), "", "worker 2 makes the quorum");
    assert!(run.advice()[0].contains("Rounds continue without its clients."));
    run.kill(2);
    run.kill(0);
    assert_eq!(run.waiting(), waiting);
    assert!(run.advice()[0].contains("or the run will fail"), "no worker remains to continue the run");
}

#[test]
fn round_requiring_all_clients_waits_for_lost_workers() {
    let mut run = TestRun::training(plan(FIXED, fedavg(3)));
    run.kill(1);
    run.advance(1, &[0, 2]);
    assert_eq!(run.waiting(), "waiting for worker 1 (its process was ended by SIGKILL) to rejoin");
    assert!(run.advice()[0].contains("within 29 s, or the run will fail"));
}
