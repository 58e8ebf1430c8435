//! Runs the clock with the real shard and coordinator, on random clusters whose requests really arrive in a random order.

use std::collections::VecDeque;

use windlass_common::ids::{
    ClientId, Incarnation, Lineage, RunId, Sequence, ServerId, ShardId, Step, WorkerId,
};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{LinkLatency, LinkRate, Mode, Plan, Simulation, StaleGradientPolicy, StepTime};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Codec, Outcome, Pull, Push, RequestTiming, SettledPushRecord, Stamp};

use super::{Clock, Request, RequestId, RequestKind};
use crate::coordinator::{self, Coordinator};
use crate::shard::{self, Reply, Shard};
use crate::{SessionId, Time, fixtures};

const RUN: RunId = RunId(1);
const PUSHES: usize = 300;

type ShardEvent = shard::Event<Vec<f32>>;

/// A server, and workers that push once they have parameters. Worker n uses session n.
struct Cluster {
    coordinator: Coordinator,
    shard: Shard<Vec<f32>>,
    clock: Clock<ShardEvent>,
    to_shard: VecDeque<ShardEvent>,
    /// The requests that the workers are really still computing.
    computing: Vec<(WorkerId, Request, ShardEvent)>,
    /// The number of each worker's latest request.
    numbers: Vec<u32>,
    timing: RequestTiming,
    records: Vec<SettledPushRecord>,
}

impl Cluster {
    /// Returns the records of the first pushes. `order` decides when the requests really arrive.
    fn run(plan: &Plan, timing: RequestTiming, mut order: Rng) -> Vec<SettledPushRecord> {
        plan.check().unwrap();
        let mut cluster = Self {
            coordinator: Coordinator::new(plan.clone(), Time(0)),
            shard: Shard::new(plan, RUN, Lineage(0), ShardId(0)).unwrap(),
            clock: Clock::new(plan),
            to_shard: VecDeque::new(),
            computing: Vec::new(),
            numbers: vec![0; plan.cluster.workers as usize],
            timing,
            records: Vec::new(),
        };
        let (session, server, address) = (SessionId(u64::MAX), ServerId(0), "host:1".to_owned());
        cluster.tell_coordinator(coordinator::Event::ServerJoined {
            session,
            server,
            address,
            copies: Vec::new(),
        });
        for worker in plan.cluster.worker_ids() {
            let session = SessionId(worker.0.into());
            cluster.tell_coordinator(coordinator::Event::WorkerJoined {
                session,
                worker,
                process: 1,
                is_loading: false,
            });
            cluster.compute(worker, None, Step(0));
        }
        while cluster.records.len() < PUSHES {
            let arrives_early = !cluster.computing.is_empty() && order.below(2) == 0;
            if let Some(event) = cluster.to_shard.pop_front() {
                cluster.tell_shard(event);
            } else if !arrives_early && let Some((_, event)) = cluster.clock.release() {
                cluster.tell_shard(event);
            } else {
                assert!(!cluster.computing.is_empty(), "the clock has stalled");
                let index = order.below(cluster.computing.len() as u64) as usize;
                let (worker, request, event) = cluster.computing.swap_remove(index);
                cluster.clock.submit(worker, request, event);
            }
        }
        cluster.records
    }

    fn tell_coordinator(&mut self, event: coordinator::Event) {
        let mut effects = Vec::new();
        self.coordinator.handle(Time(0), event, &mut effects);
        for effect in effects {
            match effect {
                coordinator::Effect::Command { command, .. } => {
                    self.to_shard.push_back(shard::Event::Command(command))
                }
                coordinator::Effect::SavePlacement(placed) => {
                    self.tell_coordinator(coordinator::Event::PlacementSaved(Ok(placed)));
                }
                _ => {}
            }
        }
    }

    fn tell_shard(&mut self, event: ShardEvent) {
        let mut effects = Vec::new();
        self.shard.set_simulated_time(Time(self.clock.now()));
        self.shard.handle(Time(0), event, &mut effects);
        for effect in effects {
            match effect {
                shard::Effect::Record(record) => self.records.push(record),
                shard::Effect::Report(report) => {
                    self.tell_coordinator(coordinator::Event::Report { shard: ShardId(0), report });
                }
                shard::Effect::Reply { session, reply: Reply::Parameters { step, snapshot, .. } } => {
                    let worker = WorkerId(session.0 as u32);
                    let number = self.numbers[worker.index()];
                    self.clock.answer(RequestId { worker, number }, 50_000);
                    self.numbers[worker.index()] += 1;
                    let push = Push {
                        sequence: Sequence(number.into()),
                        step,
                        base_version: snapshot.version,
                        client: ClientId(worker.0),
                        examples: 1,
                        work: 1,
                        loss: 0.0,
                        metrics: Vec::new(),
                        learning_rate: None,
                        codec: Codec::F32,
                        parts: self.shard.shape().parts.clone(),
                        payload_bytes: 4,
                        rows: Vec::new(),
                    };
                    self.compute(worker, Some(push), step.next());
                }
                shard::Effect::Reply { reply: Reply::Rejected { reason, .. }, .. } => panic!("{reason}"),
                _ => {}
            }
        }
    }

    fn compute(&mut self, worker: WorkerId, push: Option<Push>, step: Step) {
        let number = self.numbers[worker.index()];
        let (kind, timing, bytes) = match push {
            Some(_) => (RequestKind::PushPull, self.timing, 20_000 * u64::from(1 + worker.0 % 3)),
            None => (RequestKind::Query, RequestTiming::Blocking, 0),
        };
        let event = shard::Event::Request(shard::Request {
            session: SessionId(worker.0.into()),
            run: RUN,
            lineage: Lineage(0),
            worker,
            membership: self.coordinator.membership(),
            incarnation: Incarnation(1),
            push: push.map(|push| (push, vec![0.5])),
            pull: Some(Pull {
                step,
                cached_version: None,
                slices: Vec::new(),
                codec: Codec::F32,
                in_place: false,
            }),
        });
        let request = Request { stamp: Stamp { number, steps: number, timing }, kind, bytes, is_news: false };
        self.computing.push((worker, request, event));
    }
}

fn choose<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize].clone()
}

fn random_plan(seed: u64, rng: &mut Rng) -> Plan {
    let (scaling, compensation, in_flight) = (Default::default(), None, 1);
    let modes = [
        Mode::Sync { backup: 0 },
        Mode::Sync { backup: 1 },
        Mode::Async { scaling, compensation, in_flight },
        Mode::Ssp { staleness: Some(1), scaling, compensation, in_flight },
        Mode::Softsync { buffer: 2, scaling, stale: StaleGradientPolicy::Kept },
    ];
    let mut plan = fixtures::plan(choose(rng, &modes), 1, 2 + rng.below(7) as u32);
    (plan.seed, plan.data.train_examples) = (seed, 1 << 24);
    plan.model.variables = vec![Variable::new("weight", &[1], Initializer::Zeros)];
    let cluster = &mut plan.heterogeneity;
    cluster.step_time =
        Some(choose(rng, &[StepTime::Const { mean_us: 5000 }, StepTime::Exp { mean_us: 5000 }]));
    cluster.slow_workers = choose(rng, &[0, 1]);
    cluster.link_rate = choose(rng, &[None, Some(LinkRate(20_000_000)), Some(LinkRate(1_000_000_000))]);
    cluster.server_link_rate = choose(rng, &[None, None, Some(LinkRate(100_000_000))]);
    cluster.link_latency = choose(rng, &[None, None, Some(LinkLatency(2000))]);
    cluster.simulation =
        Some(Simulation { servers: choose(rng, &[1, 2, 9]), shards_per_server: choose(rng, &[1, 8]) });
    plan
}

#[test]
fn the_real_order_of_arrival_changes_nothing() {
    for seed in 0..100 {
        let rng = &mut Rng::new(seed, RngPurpose::Partition);
        let plan = random_plan(seed, rng);
        let timing =
            choose(rng, &[RequestTiming::Blocking, RequestTiming::Streamed, RequestTiming::Background]);
        let [first, second] =
            [0, 1].map(|part| Cluster::run(&plan, timing, Rng::new(seed, RngPurpose::PartitionPart(part))));
        assert!(first == second, "seed {seed}: {:?}, {timing:?}, {:?}", plan.mode, plan.heterogeneity);
        assert!(first.is_sorted_by_key(|record| record.at_us), "seed {seed}");
    }
}

#[test]
fn the_staleness_of_async_is_one_less_than_the_workers() {
    for seed in 0..20 {
        let mut plan = random_plan(seed, &mut Rng::new(seed, RngPurpose::Partition));
        plan.mode = Mode::Async { scaling: Default::default(), compensation: None, in_flight: 1 };
        let records =
            Cluster::run(&plan, RequestTiming::Blocking, Rng::new(seed, RngPurpose::PartitionPart(0)));
        let staleness = records.iter().map(|record| match record.outcome {
            Outcome::Applied { staleness, .. } => staleness,
            other => panic!("a push is {other:?}"),
        });
        // The steps in progress at the end have missed pushes too, but are not counted.
        let ratio =
            staleness.sum::<u64>() as f64 / records.len() as f64 / f64::from(plan.cluster.workers - 1);
        assert!((0.85..=1.0).contains(&ratio), "seed {seed}: {ratio} times n - 1");
    }
}
