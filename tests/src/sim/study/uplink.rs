//! Simulates a combiner's uplink and the upstream server that it connects to.

use windlass_common::ids::Step;
use windlass_ps_core::coordinator::{CombinerReadiness, Event, GlobalModel};

use super::config::{PARAMETER_COUNT, SECOND_US};
use super::network::{StudySimEvent, ToServer, ToUplink};
use super::world::World;

/// The state of a combiner's connection to the upstream server.
#[derive(Debug, Default)]
pub(super) struct Uplink {
    /// The combiner's latest report of whether it is waiting, ready to train or finished.
    readiness: CombinerReadiness,
    /// The last round that the combiner has closed.
    closed: Option<u64>,
    state: UplinkState,
}

#[derive(Clone, Copy, Debug, Default)]
enum UplinkState {
    /// The combiner is not a member of the upstream study.
    #[default]
    Disconnected,
    /// The uplink is waiting for a model from the upstream server.
    Pulling,
    /// The uplink is waiting for the combiner to close this round.
    Training(u64),
    /// The combiner's sites are out of epochs, and the upstream server continues without them.
    AwaitingResult,
}

impl World<'_> {
    pub(super) fn handle_uplink_message(&mut self, message: ToUplink) {
        match message {
            ToUplink::Readiness(readiness) => self.server().uplink.readiness = readiness,
            ToUplink::Closed { round } => self.server().uplink.closed = Some(round),
            ToUplink::Pulled => self.install_upstream_model(),
            ToUplink::Concluded => self.upstream_round = self.config.rounds,
        }
        let Uplink { readiness, closed, state } = self.server().uplink;
        match (state, readiness) {
            // The upstream server may restart and repeat the round, or complete rounds without this combiner.
            (UplinkState::Training(round), _) if closed == Some(round) => {
                self.pull_upstream(&[0, 1, 1, 1, 1, 2])
            }
            (UplinkState::Disconnected, CombinerReadiness::Ready | CombinerReadiness::Finished) => {
                self.pull_upstream(&[0, 0, 0, 1])
            }
            (UplinkState::Training(_), CombinerReadiness::Finished) => {
                self.server().uplink.state = UplinkState::AwaitingResult;
                let concluded = StudySimEvent::Server(self.lineage, ToServer::Uplink(ToUplink::Concluded));
                let delay = self.net.rng.below(2 * SECOND_US);
                self.net.schedule_after(delay, concluded);
            }
            (UplinkState::AwaitingResult, _) if self.upstream_round >= self.config.rounds => {
                self.pull_upstream(&[0])
            }
            (UplinkState::AwaitingResult, CombinerReadiness::Ready) => {
                self.counts.add("combiners returned", 1);
                self.pull_upstream(&[0, 0, 1])
            }
            (UplinkState::Training(_), CombinerReadiness::Waiting) => {
                self.server().uplink.state = UplinkState::Disconnected
            }
            _ => {}
        }
    }

    /// Pulls a model from the upstream server, which first advances by a number of rounds chosen at random
    /// from `rounds`.
    fn pull_upstream(&mut self, rounds: &[u64]) {
        let rounds = if self.config.is_fault_free { &[] } else { rounds };
        let has_closed = Some(self.upstream_round) == self.server().uplink.closed;
        let chosen = rounds.get(self.net.rng.below(rounds.len().max(1) as u64) as usize);
        self.upstream_round += chosen.copied().unwrap_or(has_closed.into());
        self.server().uplink.state = UplinkState::Pulling;
        let delay = if self.net.rng.below(10) == 0 { SECOND_US } else { self.net.sample_delay() };
        self.net
            .schedule_after(delay, StudySimEvent::Server(self.lineage, ToServer::Uplink(ToUplink::Pulled)));
    }

    /// Installs the upstream server's current model. This may repeat a round that the combiner has closed, as
    /// happens when the uplink has not yet learned of the close.
    fn install_upstream_model(&mut self) {
        let number = self.upstream_round.min(self.config.rounds);
        let round = Some(number).filter(|&round| round < self.config.rounds);
        self.server().uplink.state = round.map_or(UplinkState::Pulling, UplinkState::Training);
        let parameters =
            Vec::from_iter((0..PARAMETER_COUNT).map(|index| (10 * number + 1) as f32 + index as f32));
        self.oracle.record_upstream_model(round, &parameters);
        let model = GlobalModel { round: round.map(Step), parameters, state: Vec::new() };
        self.handle_coordinator_event(Event::InstallModel(Box::new(model)));
    }
}
