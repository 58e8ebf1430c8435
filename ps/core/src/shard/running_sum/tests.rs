//! Compares a shard that folds its pushes with one that holds them until the round closes.

use windlass_common::embedding::Tables;
use windlass_common::ids::{ClientId, Incarnation, Lineage, MembershipVersion, RunId, ShardId, Version};
use windlass_common::plan::{ClientWeighting, Clients, Fedavg, Hosting, LocalWork, Mode, Plan, Sampler};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Codec, Member, Push, ShardCommand};

use super::*;
use crate::replica::Standby;
use crate::shard::{Event, LogPayload, Request};
use crate::{SessionId, Time, fixtures};

const CLIENTS: u32 = 12;
const RUN: RunId = RunId(1);

/// One shard with an open round. Worker 0 trains the even clients, and worker 1 the odd ones.
struct Round {
    plan: Plan,
    shard: Shard<Vec<f32>>,
    incarnations: [u32; 2],
}

impl Round {
    fn open() -> Self {
        let fedavg = Fedavg {
            rounds: 2,
            cohort: CLIENTS,
            asked: CLIENTS,
            quorum: 1,
            deadline_ms: None,
            sampler: Sampler::RoundRobin,
            weights: ClientWeighting::Examples,
            hosting: Hosting::Fixed,
            local: LocalWork::default(),
        };
        let mut plan = fixtures::plan(Mode::Fedavg(fedavg), 1, 2);
        plan.clients = Clients { count: CLIENTS, ..plan.clients };
        let mut shard = Shard::new(&plan, RUN, Lineage(0), ShardId(0)).unwrap();
        shard.folding = Some(Folding { batch: 2, unfolded_max: 3 });
        let mut round = Self { plan, shard, incarnations: [0, 1] };
        round.restart(0);
        round.command(ShardCommand::Start);
        let task = |client| ClientTask { client: ClientId(client), worker: WorkerId(client % 2) };
        round.command(ShardCommand::Open { step: Step(0), tasks: (0..CLIENTS).map(task).collect() });
        round
    }

    fn handle(&mut self, event: Event<Vec<f32>>) -> Vec<Reply> {
        let mut effects = Vec::new();
        self.shard.handle(Time(10_000_000), event, &mut effects);
        let reply = |effect| if let Effect::Reply { reply, .. } = effect { Some(reply) } else { None };
        effects.into_iter().filter_map(reply).collect()
    }

    fn command(&mut self, command: ShardCommand) -> Vec<Reply> {
        self.handle(Event::Command(command))
    }

    fn restart(&mut self, worker: usize) {
        self.incarnations[worker] += 1;
        let member = |(worker, &life)| Member { worker: WorkerId(worker), incarnation: Incarnation(life) };
        let members = (0..).zip(&self.incarnations).map(member).collect();
        self.command(ShardCommand::Membership {
            membership: MembershipVersion(1),
            members,
            departed: Vec::new(),
        });
    }

    /// Pushes an update that depends only on the client. Returns whether its worker has got a receipt.
    fn push(&mut self, client: u32) -> bool {
        let (worker, mut rng) = (WorkerId(client % 2), Rng::new(client.into(), RngPurpose::Simulation(0)));
        let gradient = Vec::from_iter((0..self.shard.shape.parameter_count()).map(|_| rng.unit() as f32));
        let push = Push {
            sequence: self.shard.ledger.next_push(worker).unwrap().sequence,
            step: Step(0),
            base_version: Version(0),
            client: ClientId(client),
            examples: 3 + client,
            work: 1,
            loss: 0.0,
            metrics: Vec::new(),
            learning_rate: None,
            codec: Codec::F32,
            parts: self.shard.shape.parts.clone(),
            payload_bytes: 4 * gradient.len() as u64,
            rows: Vec::new(),
        };
        let replies = self.handle(Event::Request(Request {
            session: SessionId(worker.0.into()),
            run: RUN,
            lineage: Lineage(0),
            worker,
            membership: MembershipVersion(1),
            incarnation: Incarnation(self.incarnations[worker.index()]),
            push: Some((push, gradient)),
            pull: None,
        }));
        assert!(replies.iter().all(|reply| matches!(reply, Reply::Held { .. })), "{replies:?}");
        !replies.is_empty()
    }

    fn push_all(&mut self, clients: impl IntoIterator<Item = u32>) {
        assert!(clients.into_iter().all(|client| self.push(client)));
    }

    fn fold(&mut self, clients: &[u32], next_worker: Option<u32>) -> Vec<Reply> {
        let pushes =
            self.shard.held.keys().copied().filter(|entry| clients.contains(&entry.client.0)).collect();
        self.command(ShardCommand::Fold { step: Step(0), pushes, next_worker: next_worker.map(WorkerId) })
    }

    fn close(mut self) -> Vec<u32> {
        let cohort = self.shard.held.keys().copied().collect();
        self.command(ShardCommand::Close { step: Step(0), cohort });
        self.shard.store.parameters()[0].iter().map(|value| value.to_bits()).collect()
    }
}

fn result_without_folding() -> Vec<u32> {
    let mut round = Round::open();
    round.push_all(0..CLIENTS);
    round.close()
}

#[test]
fn folding_frees_the_pushes_and_changes_no_bit() {
    for folded in 2..=CLIENTS {
        let mut round = Round::open();
        round.push_all((0..CLIENTS).rev());
        round.fold(&[0, 1], None);
        round.fold(&Vec::from_iter(2..folded), None);
        let gradients = round.shard.held.values().filter(|held| held.gradient.is_some());
        assert_eq!(gradients.count() as u32, CLIENTS - folded);
        assert_eq!(round.close(), result_without_folding(), "{folded} folded");
    }
}

#[test]
fn a_worker_that_keeps_restarting_repeats_only_the_pushes_that_are_not_folded() {
    let mut round = Round::open();
    round.push_all(0..3);
    round.fold(&[0, 1, 2], None);
    for _ in 0..10 {
        round.push_all([4, 6, 8, 10]);
        round.restart(0);
    }
    round.push_all(3..CLIENTS);
    assert_eq!(round.close(), result_without_folding());
}

#[test]
fn an_abandoned_round_discards_its_sum() {
    let mut round = Round::open();
    round.push_all(0..2);
    round.fold(&[0, 1], None);
    round.command(ShardCommand::Close { step: Step(0), cohort: Vec::new() });
    assert!(round.shard.running_sum.elements.is_none() && round.shard.store.version() == Version(0));
}

#[test]
fn a_worker_that_is_too_far_ahead_waits_for_its_receipt() {
    let mut round = Round::open();
    round.fold(&[], Some(0));
    round.push_all([1, 3, 5]);
    assert!(!round.push(7));
    let wait = WaitReason::Pushes { step: Step(0), missing: vec![WorkerId(0)] };
    assert!(matches!(&round.handle(Event::Tick)[..], [Reply::Waiting { wait: found, .. }] if *found == wait));
    assert!(round.push(0), "the worker that the sum needs is never stopped");
    assert!(matches!(round.fold(&[0, 1], Some(0))[..], [Reply::Held { .. }]));
    assert!(!round.push(9));
    assert!(round.fold(&[], Some(0)).is_empty());
    assert!(matches!(round.fold(&[], None)[..], [Reply::Held { .. }]));
}

#[test]
fn a_standby_that_joins_in_mid_round_gets_the_sum() {
    let mut round = Round::open();
    round.push_all(0..CLIENTS);
    round.fold(&[0, 1, 2], None);
    round.shard.begin_replication(&mut Vec::new());
    round.shard.log_sync_complete(&mut Vec::new());
    let mut standby = Standby::new(RUN, Lineage(0), ShardId(0));
    for (number, (entry, payload)) in (1..).zip(std::iter::from_fn(|| round.shard.next_log_entry())) {
        let floats = match payload {
            LogPayload::None => Vec::new(),
            LogPayload::Gradient(gradient) => gradient,
            LogPayload::Pieces(pieces) | LogPayload::WithTables(pieces, _) => {
                pieces.iter().flat_map(|piece| piece.iter().copied()).collect()
            }
        };
        standby.apply_entry(&round.plan, Lineage(0), number, entry, floats, Tables::default()).unwrap();
    }
    round.shard = standby.into_synced_shard().unwrap();
    assert_eq!(round.close(), result_without_folding());
}
