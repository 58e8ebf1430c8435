//! Joins servers that hold various replicas, and checks the resulting shard placement.

use windlass_common::ids::{Incarnation, MembershipVersion, Sequence, Version, WorkerId};
use windlass_common::plan::{Membership, Plan, StalenessScaling};

use super::*;
use crate::coordinator::Event;
use crate::fixtures;
use crate::ledger::LedgerRow;

const SERVERS: u32 = 3;

fn plan() -> Plan {
    let mut plan = fixtures::plan(
        Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 },
        SERVERS,
        2,
    );
    plan.cluster.replicas = 1;
    plan.check().unwrap();
    plan
}

/// A run that is failing over from the placement of lineage 4. The last incarnation of each worker is known
/// from the log.
struct FailoverRun {
    coordinator: Coordinator,
    now: Time,
    /// Every effect that the coordinator has produced so far.
    effects: Vec<Effect>,
}

impl FailoverRun {
    fn new() -> Self {
        Self::with_plan(plan())
    }

    fn with_plan(plan: Plan) -> Self {
        let placed = LineagePlacement {
            lineage: Lineage(4),
            placement: plan.cluster.replica_placement(),
            from: vec![None; 3],
            drained: vec![],
        };
        let state = RunState {
            membership: MembershipVersion(3),
            incarnations: (0..2).map(|w| (WorkerId(w), Incarnation(1))).collect(),
            ..RunState::default()
        };
        let restore = RestorePoint::from_replicas(placed, state, 1);
        let now = Time(1_000_000_000);
        let coordinator = Coordinator::restored(plan, Lineage(5), restore, now);
        Self { coordinator, now, effects: Vec::new() }
    }

    /// Handles an event, and reports success for any request to save the placement.
    fn handle(&mut self, event: Event) {
        let before = self.effects.len();
        self.coordinator.handle(self.now, event, &mut self.effects);
        let placed =
            |e: &Effect| if let Effect::SavePlacement(placed) = e { Some(placed.clone()) } else { None };
        if let Some(placed) = self.effects[before..].iter().find_map(placed) {
            self.handle(Event::PlacementSaved(Ok(placed)));
        }
    }

    fn join_server(&mut self, session: u64, server: u32, copies: Vec<ReplicaInfo>) {
        let (session, address) = (SessionId(session), format!("host{server}:7171"));
        self.handle(Event::ServerJoined { session, server: ServerId(server), address, copies });
    }

    fn advance_seconds(&mut self, seconds: u64) {
        self.now = self.now.plus_seconds(seconds);
        self.handle(Event::Tick);
    }

    fn saved_placement(&self) -> Option<&LineagePlacement> {
        self.effects
            .iter()
            .find_map(|e| if let Effect::SavePlacement(placed) = e { Some(placed) } else { None })
    }

    fn has_abandoned_failover(&self) -> bool {
        let gives_up = |e: &Effect| matches!(e, Effect::RollBack { is_failover: false, .. } | Effect::End(_));
        self.effects.iter().any(gives_up)
    }
}

fn replica_info(shard: u32, lineage: u32, is_primary: bool) -> ReplicaInfo {
    let row = |worker| LedgerRow {
        worker: WorkerId(worker),
        member: true,
        incarnation: Incarnation(4),
        sequence: Sequence(3),
        step: Step(3),
        clock: Step(3),
        outcomes: Vec::new(),
    };
    let workers = (0..2).map(row).collect();
    let state = ShardState { version: Version(6), workers, ..ShardState::default() };
    let (shard, lineage) = (ShardId(shard), Lineage(lineage));
    ReplicaInfo { shard, lineage, is_primary, state, concluded: false, closed: Vec::new() }
}

/// The replicas on a server when all standbys were synced: the primary of its own shard, and the standby of
/// the previous server's shard.
fn synced_replicas(server: u32) -> Vec<ReplicaInfo> {
    vec![replica_info(server, 4, true), replica_info((server + SERVERS - 1) % SERVERS, 4, false)]
}

fn replicas(primary: u32, standby: Option<u32>) -> Replicas {
    Replicas { primary: ServerId(primary), standby: standby.map(ServerId) }
}

#[test]
fn primaries_resume_immediately_when_all_servers_join() {
    let mut run = FailoverRun::new();
    for server in 0..SERVERS {
        assert_eq!(run.saved_placement(), None);
        run.join_server(100 + u64::from(server), server, synced_replicas(server));
    }
    let placed = run.saved_placement().unwrap();
    assert_eq!(placed.placement, plan().cluster.replica_placement());
    assert_eq!(placed.from, vec![Some(Lineage(4)); 3]);
    let position = |is: fn(&Effect) -> bool| run.effects.iter().position(is).unwrap();
    let decided = position(|e| matches!(e, Effect::SavePlacement(_)));
    let welcomed = position(|e| matches!(e, Effect::Send { body: Body::Welcome(_), .. }));
    assert!(decided < welcomed, "the placement must be saved before it is announced");
}

#[test]
fn a_standby_is_promoted_when_its_primary_stays_away() {
    let mut run = FailoverRun::new();
    run.join_server(100, 0, synced_replicas(0));
    run.join_server(102, 2, synced_replicas(2));
    assert_eq!(run.saved_placement(), None, "the primary of shard 1 may still join");
    run.advance_seconds(FAILOVER_JOIN_TIMEOUT_S);
    let placed = run.saved_placement().unwrap();
    let expected = [replicas(0, Some(2)), replicas(2, Some(0)), replicas(2, Some(0))];
    assert_eq!(placed.placement, expected);
    assert_eq!(run.coordinator.primary(ShardId(1)), ServerId(2));
}

#[test]
fn replica_of_deposed_primary_is_ignored() {
    let mut run = FailoverRun::new();
    run.join_server(100, 0, synced_replicas(0));
    let mut old = synced_replicas(1);
    old.iter_mut().for_each(|copy| copy.lineage = Lineage(3));
    run.join_server(101, 1, old);
    run.advance_seconds(FAILOVER_JOIN_TIMEOUT_S);
    assert_eq!(run.saved_placement(), None, "shard 1 may be on the server that is missing");
    assert!(!run.has_abandoned_failover());
    run.join_server(102, 2, Vec::new());
    assert!(run.has_abandoned_failover(), "no server has a complete replica of shard 1: {:?}", run.effects);
}

#[test]
fn selected_replica_stays_valid_if_its_server_was_not_notified() {
    let placed = LineagePlacement {
        lineage: Lineage(4),
        placement: plan().cluster.replica_placement(),
        from: vec![Some(Lineage(2)), Some(Lineage(3)), Some(Lineage(3))],
        drained: vec![],
    };
    let is_sound = |server, shard, lineage| {
        is_up_to_date(&placed, ServerId(server), &replica_info(shard, lineage, true))
    };
    assert!(is_sound(0, 0, 2) && is_sound(1, 1, 3) && is_sound(2, 0, 4));
    assert!(!is_sound(1, 0, 2), "this server is not the chosen one");
    assert!(!is_sound(0, 0, 3), "this replica is not the chosen one");
}

#[test]
fn worker_joining_before_replicas_gets_fresh_incarnation() {
    let mut run = FailoverRun::new();
    let session = SessionId(1);
    run.handle(Event::WorkerJoined { session, worker: WorkerId(0), process: 1, is_loading: false });
    for server in 0..SERVERS {
        run.join_server(100 + u64::from(server), server, synced_replicas(server));
    }
    // The shards have seen incarnation 4, which was never logged. A shard replies only for an incarnation
    // that is new to it.
    assert_eq!(run.coordinator.incarnation(WorkerId(0)), Incarnation(5));
    let is_announced = |e: &Effect| match e {
        Effect::Command { command: ShardCommand::Membership { members, .. }, .. } => {
            members.iter().any(|m| m.worker == WorkerId(0) && m.incarnation == Incarnation(5))
        }
        _ => false,
    };
    assert_eq!(run.effects.iter().filter(|e| is_announced(e)).count(), SERVERS as usize);
    run.handle(Event::WorkerJoined {
        session: SessionId(2),
        worker: WorkerId(1),
        process: 1,
        is_loading: false,
    });
    assert_eq!(run.coordinator.incarnation(WorkerId(1)), Incarnation(5));
}

#[test]
fn server_rejoining_before_loss_is_detected_does_not_abort_failover() {
    let mut run = FailoverRun::new();
    run.join_server(100, 0, synced_replicas(0));
    run.join_server(101, 1, synced_replicas(1));
    run.join_server(201, 1, Vec::new());
    assert!(!run.has_abandoned_failover(), "{:?}", run.effects);
    run.handle(Event::SessionLost {
        session: SessionId(101),
        reason: "it is gone".into(),
        is_timeout: false,
    });
    run.join_server(202, 1, Vec::new());
    run.join_server(102, 2, synced_replicas(2));
    let placed = run.saved_placement().expect("all servers have joined");
    assert_eq!(
        placed.placement[1],
        replicas(2, Some(0)),
        "the standby is promoted because the primary has lost its replica"
    );
    assert!(!run.has_abandoned_failover(), "{:?}", run.effects);
}

#[test]
fn elastic_worker_lost_with_server_is_settled() {
    let mut elastic = plan();
    elastic.cluster.membership = Membership::Elastic { workers_max: 2 };
    let mut run = FailoverRun::with_plan(elastic);
    run.handle(Event::WorkerJoined {
        session: SessionId(1),
        worker: WorkerId(0),
        process: 1,
        is_loading: false,
    });
    for server in 0..SERVERS {
        run.join_server(100 + u64::from(server), server, synced_replicas(server));
    }
    // Worker 1 may have pushed to only some shards, and may never rejoin. It is therefore fenced on all
    // shards with an unused incarnation.
    let is_announced = |e: &Effect| match e {
        Effect::Command { command: ShardCommand::Membership { departed, .. }, .. } => {
            departed.iter().any(|m| m.worker == WorkerId(1) && m.incarnation == Incarnation(5))
        }
        _ => false,
    };
    assert_eq!(run.effects.iter().filter(|e| is_announced(e)).count(), SERVERS as usize);
}

#[test]
fn a_server_that_only_coordinates_gets_no_shard_and_no_standby() {
    let mut plan = plan();
    (plan.cluster.servers, plan.cluster.dedicated) = (SERVERS + 1, true);
    assert_eq!(
        plan.cluster.replica_placement(),
        [replicas(1, Some(2)), replicas(2, Some(3)), replicas(3, Some(1))]
    );
    let owned = |server| Vec::from_iter(plan.cluster.shards_of(ServerId(server)).map(|shard| shard.0));
    assert_eq!([0, 1, 3].map(owned), [vec![], vec![0], vec![2]]);
    let mut run = FailoverRun::with_plan(plan);
    run.join_server(100, 0, Vec::new());
    run.join_server(101, 1, synced_replicas(0));
    run.join_server(103, 3, synced_replicas(2));
    run.advance_seconds(FAILOVER_JOIN_TIMEOUT_S);
    assert_eq!(
        run.saved_placement().unwrap().placement,
        [replicas(1, Some(3)), replicas(3, Some(1)), replicas(3, Some(1))]
    );
}
