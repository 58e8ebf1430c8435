//! Draws a study from a seed: its plan, its sites and its faults. All times are in microseconds.

use std::fmt;
use std::ops::Range;

use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{
    AggregationRule, Cadence, CustomRule, EVALUATE_NEVER, Fedavg, Hosting, Membership, Mode, Model,
    Partition, Plan, ROUNDS_MAX, SITES_MAX, StalenessScaling, Study,
};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Codec, SiteKind};

use crate::cluster::{constant_schedule, fedavg, local_work};
use crate::sim::{self, scripts::pick};

/// The model has three variables with two parameters each, so that it can have three shards.
pub(super) const PARAMETER_COUNT: usize = 6;
/// The learning rate of the server's SGD.
pub(super) const LEARNING_RATE: f32 = 0.5;
pub(super) const SECOND_US: u64 = 1_000_000;

/// A simulated study.
#[derive(Clone, Debug)]
pub struct Config {
    pub(super) seed: u64,
    pub(super) plan: Plan,
    /// The planned number of rounds. In fedbuff it counts server steps, and for a combiner it counts the
    /// upstream server's rounds.
    pub(super) rounds: u64,
    /// The number of rounds to add by resuming the study after it completes.
    pub(super) extra_rounds: u64,
    pub(super) sites: Vec<SiteConfig>,
    /// The faults to inject, each with the number of messages that precede it.
    pub(super) faults: Vec<(u64, Fault)>,
    /// Whether half of the checkpoints cannot be written.
    pub(super) has_faulty_disk: bool,
    /// Whether the study has no faults at all, and every site participates from start to end.
    pub(super) is_fault_free: bool,
}

#[derive(Clone, Debug)]
pub(super) struct SiteConfig {
    pub(super) kind: SiteKind,
    /// The time at which the site enrolls in the study, in microseconds.
    pub(super) enrolls_at: u64,
    /// The number of updates after which the site's script ends.
    pub(super) epochs: u64,
    /// How long after it has run out of epochs the site is started again with more, if it is.
    pub(super) returns_after_us: Option<u64>,
    /// The example count that the site reports with each update and validation.
    pub(super) examples: u32,
    /// The maximum duration of a local epoch. Each epoch takes at least half as long.
    pub(super) epoch_us: u64,
    /// A defect in the site's updates, and the range of epochs that it affects.
    pub(super) flaw: Option<(UpdateFlaw, Range<u64>)>,
}

/// A defect that is injected into a site's update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpdateFlaw {
    /// One element is NaN, and the site sends the update.
    Nan,
    /// One element is NaN, and the site discards the update.
    DiscardedNan,
    /// The update is 1e9 times too large.
    Outsized,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A site's process crashes. It restarts after `downtime_us`, or never if that is `None`.
    Crash {
        site: usize,
        disconnect: Disconnect,
        downtime_us: Option<u64>,
    },
    /// A site cannot reach the server for `downtime_us`.
    Outage {
        site: usize,
        disconnect: Disconnect,
        downtime_us: u64,
    },
    Revoke {
        site: usize,
    },
    KillServer {
        downtime_us: u64,
    },
}

/// How the end of a site's connection appears to the server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Disconnect {
    Closed,
    Aborted,
    Silent,
}

impl Config {
    /// Generates a study from a seed. Three in five studies use fedavg, one in five uses fedbuff, and one in
    /// five is a combiner.
    pub fn random(seed: u64) -> Self {
        let rng = &mut Rng::new(seed, RngPurpose::Simulation(u64::from_be_bytes(*b"study\0\0\0")));
        let (planned, rounds, is_fault_free) = (1 + rng.below(5) as u32, 1 + rng.below(5), rng.below(8) == 0);
        let mut plan = random_plan(rng, (planned, rounds), is_fault_free);
        let count =
            planned as usize + if is_fault_free { rng.below(2) } else { pick(rng, &[0, 0, 1, 2]) } as usize;
        let has_rounds = matches!(plan.mode, Mode::Fedavg(_));
        let mut sites = Vec::from_iter((0..count).map(|_| random_site(rng, rounds, is_fault_free)));
        for site in sites.iter_mut().skip(planned as usize) {
            if has_rounds && (is_fault_free || rng.below(2) == 0) {
                (site.kind, site.epochs, site.flaw) = (SiteKind::Validator, u64::MAX, None);
            }
        }
        let has_faulty_disk = !is_fault_free && rng.below(12) == 0;
        let messages = count as u64 * (rounds + 2) * (4 + 4 * u64::from(plan.cluster.shards()));
        let faults = 0..if is_fault_free { 0 } else { rng.below(6) };
        let mut faults = Vec::from_iter(faults.map(|_| (rng.below(messages), random_fault(rng, count))));
        faults.sort_by_key(|&(at, _)| at);
        let may_resume = !is_fault_free && !plan.is_combiner();
        let extra_rounds = if may_resume { pick(rng, &[0, 0, 0, 0, 1, 2]) } else { 0 };
        for site in &mut sites {
            let delay_us = pick(rng, &[100, 5_000, 50_000, SECOND_US, 8 * SECOND_US]);
            site.returns_after_us = (rng.below(2) == 0).then_some(delay_us);
        }
        add_random_aggregator(rng, &mut plan);
        Self { seed, plan, rounds, extra_rounds, sites, faults, has_faulty_disk, is_fault_free }
    }
}

/// A plan as `windlass serve` builds it, with short timeouts.
fn random_plan(rng: &mut Rng, (planned, rounds): (u32, u64), is_fault_free: bool) -> Plan {
    let mut plan = sim::Config::new(0, Mode::Sync { backup: 0 }, planned, 1000).plan();
    // Unused site slots slow the simulation down, so most studies have few.
    let slots = if rng.below(32) == 0 { SITES_MAX } else { 8 };
    let variable = |name| Variable::new(name, &[2], Initializer::Zeros);
    plan.model = Model::new("simulated", ["a", "b", "c"].map(variable).into());
    (plan.schedule, plan.training.evaluate_every) = (constant_schedule(LEARNING_RATE.into()), EVALUATE_NEVER);
    (plan.clients.count, plan.clients.partition, plan.clients.sizes) = (slots, Partition::Own, Vec::new());
    let cluster = &mut plan.cluster;
    cluster.shards_per_server = 1 + rng.below(3) as u32;
    cluster.membership = Membership::Elastic { workers_max: slots };
    (cluster.lease_s, cluster.join_deadline_s, cluster.rejoin_deadline_s) = (3, 4, 5);
    cluster.stall_deadline_s = 6;
    plan.aggregation.norm_max = pick(rng, &[Some(100.0), Some(100.0), Some(100.0), None]);
    plan.checkpoints.every = Cadence::Steps(1);
    // With a biased codec, a checkpoint needs an answer from every site.
    plan.codecs.push = if rng.below(6) == 0 { Codec::Int4 } else { Codec::F32 };

    let (kind, mut study) = (rng.below(5), Study::default());
    if kind == 0 {
        let buffer = 1 + rng.below(planned.into()) as u32;
        plan.mode = Mode::Fedbuff { buffer, scaling: StalenessScaling::None, local: local_work(0.1) };
        (plan.training.passes, study.steps) = (f64::INFINITY, Some(rounds));
    } else {
        let deadline_ms = pick(rng, &[None, None, None, Some(150), Some(2000)]).filter(|_| !is_fault_free);
        let rounds = if kind == 1 { ROUNDS_MAX } else { rounds };
        plan.mode = Mode::Fedavg(Fedavg {
            quorum: 1,
            deadline_ms,
            hosting: Hosting::Fixed,
            ..fedavg(rounds, slots, 0.1)
        });
        let quorum = 1 + rng.below(planned.into()) as u32;
        study.quorum = (rng.below(3) == 0).then_some(quorum);
        let rule = pick(
            rng,
            &[
                AggregationRule::Mean,
                AggregationRule::Mean,
                AggregationRule::Median,
                AggregationRule::Trimmed(1),
            ],
        );
        if kind == 1 {
            (study.is_combiner, plan.checkpoints.every) = (true, Cadence::Never);
        } else if study.quorum.unwrap_or(planned) >= rule.updates_min() {
            plan.aggregation.rule = rule;
        }
        study.target = (kind > 1 && !is_fault_free && rng.below(6) == 0).then_some(0.25);
        plan.aggregation.weight_max =
            (plan.aggregation.rule == AggregationRule::Mean && rng.below(3) == 0).then_some(40);
    }
    plan.study = Some(study);
    plan.check().unwrap_or_else(|error| panic!("{error}"));
    plan
}

/// Gives an aggregator to most plans that can have one. The cores see only which kind it is.
fn add_random_aggregator(rng: &mut Rng, plan: &mut Plan) {
    let mut changed = plan.clone();
    match rng.below(3) {
        0 => changed.aggregator.rule = Some(CustomRule { name: "sum".into(), source_hash: String::new() }),
        1 => changed.aggregator.secure = true,
        _ => {}
    }
    if changed.check().is_ok() {
        *plan = changed;
    }
}

fn random_site(rng: &mut Rng, rounds: u64, is_fault_free: bool) -> SiteConfig {
    let mut site = SiteConfig {
        kind: SiteKind::Trainer,
        enrolls_at: rng.below(20_000),
        epochs: u64::MAX,
        returns_after_us: None,
        examples: 1 + rng.below(100) as u32,
        epoch_us: pick(rng, &[5_000, 30_000, 100_000, 100_000, 400_000]),
        flaw: None,
    };
    if is_fault_free {
        return site;
    }
    site.enrolls_at *= pick(rng, &[1, 1, 1, 1, 50, 500]);
    site.epochs = pick(rng, &[u64::MAX, u64::MAX, rounds, rounds, rounds.div_ceil(2)]);
    if rng.below(40) == 0 {
        site.epoch_us = 8 * SECOND_US;
    }
    if rng.below(5) == 0 {
        let (flaw, first) = (
            pick(
                rng,
                &[UpdateFlaw::Nan, UpdateFlaw::DiscardedNan, UpdateFlaw::Outsized, UpdateFlaw::Outsized],
            ),
            rng.below(3),
        );
        site.flaw = Some((flaw, first..first + 1 + rng.below(5)));
    }
    site
}

fn random_fault(rng: &mut Rng, sites: usize) -> Fault {
    let site = rng.below(sites as u64) as usize;
    let downtime_us = pick(rng, &[1000, 50_000, 50_000, SECOND_US, 4 * SECOND_US, 12 * SECOND_US]);
    match rng.below(10) {
        0..3 => {
            let disconnect = pick(rng, &[Disconnect::Closed, Disconnect::Aborted, Disconnect::Silent]);
            Fault::Crash { site, disconnect, downtime_us: (rng.below(5) > 0).then_some(downtime_us) }
        }
        3..6 => Fault::Outage {
            site,
            disconnect: pick(rng, &[Disconnect::Closed, Disconnect::Silent]),
            downtime_us,
        },
        6 => Fault::Revoke { site },
        _ => Fault::KillServer { downtime_us },
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, plan, rounds, extra_rounds, sites, faults, has_faulty_disk, .. } = self;
        let (planned, shards) = (plan.cluster.workers, plan.cluster.shards());
        write!(
            f,
            "seed {seed}: a study of {planned} sites, {shards} shards, {rounds}+{extra_rounds} rounds, "
        )?;
        match &plan.mode {
            Mode::Fedavg(fedavg) => write!(f, "deadline {:?} ms", fedavg.deadline_ms)?,
            mode => write!(f, "{mode}")?,
        }
        write!(f, ", {}, {:?}, {:?}, ", plan.codecs.push, plan.study.unwrap_or_default(), plan.aggregation)?;
        write!(f, "{:?}, faulty disk {has_faulty_disk}, {sites:?}, {faults:?}", plan.aggregator)
    }
}
