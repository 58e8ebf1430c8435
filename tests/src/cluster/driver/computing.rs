//! Computes a simulated worker's gradients and pushes them in order. With two gradients in flight, the next
//! computation starts before the previous push is answered.

use windlass_common::ids::{ClientId, Step, Version};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_worker_core::{Effect, Event, Work};

use super::{
    ComputeMode, Driver, DriverRequest, DriverState, MISSING_PARAMETER, RecordedPush, RecordedPushes,
};
use crate::problem::{self, Problem};

/// A gradient whose computation is in progress.
#[derive(Debug)]
pub(super) struct PendingGradient {
    step: Step,
    /// The index of the parameter buffer that the gradient is computed on. `base_versions` holds its version
    /// on each shard.
    buffer: usize,
    /// The version of each shard's parameters that the gradient is computed on.
    base_versions: Vec<Version>,
    /// Whether the gradient belongs to a different step or lineage than the next push.
    is_obsolete: bool,
}

/// A computed gradient that has not been pushed yet.
#[derive(Debug)]
pub(super) struct UnsentGradient {
    step: Step,
    /// The version of each shard's parameters that the gradient was computed on.
    base_versions: Vec<Version>,
    /// The client, example counts and loss to report with the push.
    work: Work,
    /// Whether the push also requests new parameters.
    pull: bool,
}

impl Driver {
    /// Continues after every shard has replied, by pushing the gradient that was computed in the meantime or
    /// starting the next one.
    pub(super) fn handle_ready(
        &mut self,
        step: Step,
        gradients: &mut RecordedPushes,
        effects: &mut Vec<Effect>,
        requests: &mut Vec<DriverRequest>,
    ) {
        if self.core.has_pipelined_gradient() {
            if let Some(computed) = self.computed.take() {
                self.push(computed, effects, gradients, requests);
            }
            return;
        }
        if self.computed.take().is_some() || self.computing.is_some() {
            requests.push(DriverRequest::GradientDiscarded);
        }
        if let Some(computing) = &mut self.computing {
            computing.is_obsolete = true;
            return;
        }
        self.select_clients(step, requests);
        self.compute_or_pull(effects, requests);
    }

    /// Determines which assigned clients train and which drop out, once a round's parameters have arrived.
    fn select_clients(&mut self, step: Step, requests: &mut Vec<DriverRequest>) {
        let ComputeMode::Rounds { seed, dropout, .. } = self.compute_mode else { return };
        let clients = self.core.clients();
        assert!(
            !clients.is_empty(),
            "{} received parameters for a round in which it has no clients",
            self.id
        );
        let drops_out = |client: &ClientId| {
            let purpose = RngPurpose::Dropout { client: client.0, round: step.0 };
            Rng::new(seed, purpose).unit() < dropout
        };
        self.remaining_clients = clients.iter().copied().filter(|client| !drops_out(client)).collect();
        requests.extend(
            clients
                .iter()
                .copied()
                .filter(drops_out)
                .map(|client| DriverRequest::ClientDropped(client, step)),
        );
    }

    /// Starts the next gradient, or pulls new parameters if no clients remain in this round.
    pub(super) fn compute_or_pull(&mut self, effects: &mut Vec<Effect>, requests: &mut Vec<DriverRequest>) {
        if self.core.has_new_clients() {
            self.remaining_clients.clear();
        }
        if matches!(self.compute_mode, ComputeMode::Rounds { .. }) && self.remaining_clients.is_empty() {
            self.core.handle(Event::Pull, effects);
        } else {
            self.start_gradient(self.core.step(), requests);
        }
    }

    /// Starts computing the gradient for `step` on the latest parameters.
    fn start_gradient(&mut self, step: Step, requests: &mut Vec<DriverRequest>) {
        let buffer = self.core.latest_buffer();
        let base_versions = self.versions[buffer].clone();
        let before =
            self.computing.replace(PendingGradient { step, buffer, base_versions, is_obsolete: false });
        assert!(before.is_none(), "{} started a gradient while still computing {before:?}", self.id);
        if self.plan.has_tables() {
            self.look_up(step, requests);
        } else {
            requests.push(DriverRequest::Compute);
        }
    }

    /// Finishes the current computation, and pushes the gradient unless the previous push is still
    /// unanswered.
    pub(crate) fn compute(
        &mut self,
        problem: &dyn Problem,
        gradients: &mut RecordedPushes,
        requests: &mut Vec<DriverRequest>,
    ) {
        if self.step_limit.is_some() && self.computing.is_none() {
            // The worker finished training before this computation completed.
            return;
        }
        let computing = self.computing.take().expect("a computation is in progress");
        if computing.is_obsolete {
            self.start_gradient(self.core.step(), requests);
            return;
        }
        let PendingGradient { step, buffer, base_versions, .. } = computing;
        let values = &self.parameters[buffer];
        let is_received = |value: &f32| value.to_bits() != MISSING_PARAMETER.to_bits();
        assert!(
            values.iter().all(is_received),
            "{} computed a gradient before receiving all parameters",
            self.id
        );
        let (work, pull) = match self.compute_mode.clone() {
            ComputeMode::Batch => {
                let loss = problem.gradient(self.id, step, values, &mut self.next_gradient);
                let examples = problem.examples(self.id, step);
                (Work { client: ClientId(self.id.0), examples, work: examples.into(), loss }, true)
            }
            ComputeMode::Rounds { learning_rate, .. } => {
                let client = self
                    .remaining_clients
                    .pop_front()
                    .expect("a computing worker has a client left to train");
                (self.train(problem, client, step, learning_rate), false)
            }
            ComputeMode::RandomClient { seed, learning_rate, hosted_clients } => {
                let mut rng = Rng::new(seed, RngPurpose::NextClient { worker: self.id.0, step: step.0 });
                let client = hosted_clients[rng.below(hosted_clients.len() as u64) as usize];
                (self.train(problem, client, step, learning_rate), true)
            }
        };
        let computed = UnsentGradient { step, base_versions, work, pull };
        if self.core.is_busy() {
            self.computed = Some(computed);
            return;
        }
        let mut effects = Vec::new();
        self.push(computed, &mut effects, gradients, requests);
        self.drain_effects(effects, gradients, requests);
    }

    fn train(&mut self, problem: &dyn Problem, client: ClientId, round: Step, learning_rate: f32) -> Work {
        let problem::LocalUpdate { pseudo_gradient, work, loss } = problem::train(
            problem,
            client,
            round,
            learning_rate,
            &self.parameters[self.core.latest_buffer()],
        );
        self.next_gradient = pseudo_gradient;
        Work { client, examples: problem.client(client).examples, work, loss }
    }

    /// Returns whether the worker must abort the run instead of pushing, because its loss or a client's
    /// pseudo-gradient is not finite.
    fn has_diverged(&self, work: Work) -> bool {
        let is_finite = |values: &[f32]| values.iter().all(|value| value.is_finite());
        !work.loss.is_finite()
            || !matches!(self.compute_mode, ComputeMode::Batch) && !is_finite(&self.next_gradient)
    }

    /// Pushes the computed gradient, and starts the next one immediately if two may be in flight.
    fn push(
        &mut self,
        computed: UnsentGradient,
        effects: &mut Vec<Effect>,
        gradients: &mut RecordedPushes,
        requests: &mut Vec<DriverRequest>,
    ) {
        let UnsentGradient { step, base_versions, work, pull } = computed;
        if self.has_diverged(work) {
            self.state = DriverState::Diverged;
            requests.push(DriverRequest::Abort { reason: format!("{}: the training diverged", self.id) });
            return;
        }
        std::mem::swap(&mut self.next_gradient, &mut self.gradient);
        let computed = self.gradient.clone();
        self.encode(work.client);
        let mut sent = Vec::new();
        self.core.handle(Event::Push { work, pull }, &mut sent);
        let sequence = sent.iter().find_map(|effect| match effect {
            Effect::Send { push: Some(push), .. } => Some(push.sequence),
            _ => None,
        });
        effects.extend(sent);
        let Some(sequence) = sequence else {
            assert!(self.plan.has_tables(), "only a worker that rejoined during a lookup drops its push");
            return requests.push(DriverRequest::GradientDiscarded);
        };
        assert_eq!(
            step,
            self.core.step(),
            "{} pushed a gradient that was computed for another step",
            self.id
        );
        self.steps += 1;
        self.last_pushed_step = Some(step);
        let (key, rows) = ((self.id, self.incarnation, sequence), std::mem::take(&mut self.rows));
        let (with_residual, decoded, process) =
            (self.gradient.clone(), self.decoded_gradient.clone(), self.process);
        let pushed =
            RecordedPush { computed, with_residual, decoded, rows, base_versions, work, step, process };
        let before = gradients.insert(key, pushed);
        assert_eq!(before, None, "an incarnation computed the same push twice: {key:?}");
        if self.in_flight > 1 {
            self.start_gradient(step.next(), requests);
        }
    }
}
