//! Runs the event loop of a simulated study, and checks how the study ends.

use windlass_common::ids::{Lineage, RunId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::rng::{Purpose, Rng};
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::Stop;
use windlass_ps_core::coordinator::RunState;

use super::config::{Config, SECOND};
use super::network::{Happening, Network, ToServer};
use super::oracle::Oracle;
use super::server::{Checkpoint, Server};
use super::site::Site;
use crate::sim::Counts;

pub(super) const RUN: RunId = RunId(0x57d);
/// A study in which nothing but ticks happen for this long waits forever. No timeout, outage or epoch is as long.
const QUIET_MAX: u64 = 14 * SECOND;
/// A study with more messages than this is going in circles.
const MESSAGES_MAX: u64 = 200_000;

pub(super) struct World<'a> {
    pub(super) config: &'a Config,
    /// The current plan, which gains rounds when the study is resumed.
    pub(super) plan: Plan,
    pub(super) slices: SliceMap,
    pub(super) net: Network,
    pub(super) sites: Vec<Site>,
    /// The site of each session that has been opened.
    pub(super) sessions: Vec<usize>,
    /// `None` while the server is down.
    pub(super) server: Option<Server>,
    pub(super) lineage: Lineage,
    pub(super) checkpoint: Option<Checkpoint>,
    /// Whether no checkpoint has failed or been overdue. Otherwise a restart may repeat rounds, and even the end.
    pub(super) may_restart: bool,
    /// The membership version and the incarnations in the decision log.
    pub(super) decided: RunState,
    /// The open round of the server above a combiner.
    pub(super) upstream_round: u64,
    pub(super) oracle: Oracle<'a>,
    pub(super) stop: Option<Stop>,
    pub(super) counts: Counts,
    pub(super) is_logged: bool,
}

impl<'a> World<'a> {
    pub(super) fn new(config: &'a Config, is_logged: bool) -> Self {
        let plan = config.plan.clone();
        let (layout, placement) = (plan.layout(), plan.placement());
        Self {
            config,
            slices: SliceMap::new(&layout.expect("it is checked"), &placement.expect("it is checked")),
            net: Network::new(Rng::new(config.seed, Purpose::Delivery)),
            sites: config.sites.iter().map(|site| Site::new(&plan, site.epochs)).collect(),
            sessions: Vec::new(),
            server: None,
            lineage: Lineage(0),
            checkpoint: None,
            may_restart: true,
            decided: RunState::default(),
            upstream_round: 0,
            oracle: Oracle::new(config),
            stop: None,
            counts: Counts::default(),
            is_logged,
            plan,
        }
    }

    pub(super) fn play(mut self) -> Counts {
        self.start_server();
        self.net.after(SECOND, Happening::Tick);
        for (index, site) in self.config.sites.iter().enumerate() {
            self.net.after(site.enrolls_at, Happening::Enroll(index));
        }
        let mut faults = self.config.faults.iter().peekable();
        let (mut messages, mut active_at, mut more_rounds) = (0, 0, self.config.more_rounds);
        while self.stop.is_none() && self.net.now < active_at + QUIET_MAX {
            while let Some(&(_, fault)) = faults.next_if(|(at, _)| *at <= messages) {
                self.inject(fault);
            }
            let happening = self.net.pop();
            if !matches!(happening, Happening::Tick) {
                (messages, active_at) = (messages + 1, self.net.now);
                assert!(messages < MESSAGES_MAX, "the study goes in circles");
                self.log(&happening);
            }
            self.happen(happening);
            if more_rounds > 0 && self.may_restart && self.stop == Some(Stop::Completed) {
                self.add_rounds(std::mem::take(&mut more_rounds));
            }
        }
        self.check_end();
        self.counts
    }

    pub(super) fn log(&self, what: &impl std::fmt::Debug) {
        if self.is_logged {
            let text: String = format!("{what:?}").chars().take(240).collect();
            println!("{:>10.6} {text}", self.net.now as f64 / 1e6);
        }
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Server(lineage, message) if lineage == self.lineage && self.server.is_some() => {
                match message {
                    ToServer::Coordinator(event) => self.coordinate(event),
                    ToServer::Shard(shard, event) => self.serve(shard, event),
                    ToServer::Manifest(complete) => self.write_manifest(*complete),
                    ToServer::Deadline => self.tick_coordinator(),
                    ToServer::Uplink(message) => self.tell_uplink(message),
                }
            }
            Happening::Server(..) => {}
            Happening::Site(site, session, message) => self.receive(site, session, message),
            Happening::Enroll(site) => self.enroll(site),
            Happening::Connect { site, attempt } => self.connect(site, attempt),
            Happening::Trained { site, process } => self.trained(site, process),
            Happening::StartServer => self.start_server(),
            Happening::Tick => {
                self.net.after(SECOND, Happening::Tick);
                self.tick_server();
            }
        }
    }

    /// Resumes a study that has ended, with more rounds and without a target. Every site starts its script again.
    fn add_rounds(&mut self, count: u64) {
        self.counts.add("studies resumed with more rounds", 1);
        let (rounds, study) = (self.config.rounds + count, self.plan.study.get_or_insert_default());
        study.target = None;
        match &mut self.plan.mode {
            Mode::Fedavg(fedavg) => fedavg.rounds = rounds,
            _ => study.steps = Some(rounds),
        }
        self.stop = None;
        self.oracle.add_rounds(count);
        self.kill_server(SECOND);
        (0..self.sites.len()).for_each(|site| self.rerun_script(site));
    }

    fn check_end(&mut self) {
        let end = match &self.stop {
            Some(Stop::Completed) => {
                self.oracle.check_completed();
                "studies completed"
            }
            Some(Stop::Failed { reason, kind }) => {
                self.oracle.check_failed(reason, *kind);
                "studies diverged"
            }
            None => {
                self.oracle.check_waiting(&self.sites);
                "studies left waiting"
            }
        };
        self.counts.add(end, 1);
    }
}

/// The elements of `whole` that belong to a shard.
pub(super) fn part_of(slices: &SliceMap, shard: usize, whole: &[f32]) -> Vec<f32> {
    slices.of(shard).iter().flat_map(|slice| &whole[slice.flat.clone()]).copied().collect()
}
