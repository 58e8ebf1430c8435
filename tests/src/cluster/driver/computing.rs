//! Computes a worker's gradients, with two in flight ahead of the answers, and pushes them in turn.

use windlass_common::ids::{ClientId, Step, Version};
use windlass_common::rng::{Purpose, Rng};
use windlass_worker_core::{Effect, Event, Work};

use super::{Driver, Gradients, MISSING, Pushed, State, Way, Wish};
use crate::problem::{self, Problem};

/// A gradient that has been begun.
#[derive(Debug)]
pub(super) struct Computing {
    step: Step,
    /// The buffer whose values it is computed on, and their version on each shard.
    buffer: usize,
    bases: Vec<Version>,
    /// Whether it belongs to another step or lineage than the next push.
    is_in_vain: bool,
}

/// A gradient that is to be pushed.
#[derive(Debug)]
pub(super) struct Computed {
    step: Step,
    bases: Vec<Version>,
    work: Work,
    /// Whether the push also asks for values.
    pull: bool,
}

impl Driver {
    /// Every shard has answered: pushes the gradient that was computed meanwhile, or begins with the next.
    pub(super) fn ready(
        &mut self,
        step: Step,
        gradients: &mut Gradients,
        effects: &mut Vec<Effect>,
        wishes: &mut Vec<Wish>,
    ) {
        if self.core.is_ahead() {
            if let Some(computed) = self.computed.take() {
                self.push(computed, effects, gradients, wishes);
            }
            return;
        }
        if self.computed.take().is_some() || self.computing.is_some() {
            wishes.push(Wish::ThrownAway);
        }
        if let Some(computing) = &mut self.computing {
            computing.is_in_vain = true;
            return;
        }
        self.ask_whom_to_train(step, wishes);
        self.go_on(effects, wishes);
    }

    /// The values for a round are there. Chooses the clients that are trained on them.
    fn ask_whom_to_train(&mut self, step: Step, wishes: &mut Vec<Wish>) {
        let Way::Rounds { seed, dropout, .. } = self.way else { return };
        let clients = self.core.clients();
        assert!(!clients.is_empty(), "{} is given values in a round in which it has a client", self.id);
        let gone = |client: &ClientId| {
            let purpose = Purpose::Dropout { client: client.0, round: step.0 };
            Rng::new(seed, purpose).unit() < dropout
        };
        self.rest = clients.iter().copied().filter(|client| !gone(client)).collect();
        wishes.extend(clients.iter().copied().filter(gone).map(|client| Wish::Dropped(client, step)));
    }

    /// Computes what comes next, or asks for the next values.
    pub(super) fn go_on(&mut self, effects: &mut Vec<Effect>, wishes: &mut Vec<Wish>) {
        if matches!(self.way, Way::Rounds { .. }) && self.rest.is_empty() {
            self.core.handle(Event::Pull, effects);
        } else {
            self.begin(self.core.step(), wishes);
        }
    }

    /// Begins with a gradient for this step, on the newest values.
    fn begin(&mut self, step: Step, wishes: &mut Vec<Wish>) {
        let buffer = self.core.newest();
        let bases = self.versions[buffer].clone();
        let before = self.computing.replace(Computing { step, buffer, bases, is_in_vain: false });
        assert!(before.is_none(), "{} computes one gradient at a time: {before:?}", self.id);
        if self.plan.has_tables() {
            self.look_up(step, wishes);
        } else {
            wishes.push(Wish::Compute);
        }
    }

    /// Ends the present computation, and pushes the gradient unless the push before has not been answered
    /// yet.
    pub(crate) fn compute(
        &mut self,
        problem: &dyn Problem,
        gradients: &mut Gradients,
        wishes: &mut Vec<Wish>,
    ) {
        if self.part.is_some() && self.computing.is_none() {
            // It had done its part before it was ready with this.
            return;
        }
        let computing = self.computing.take().expect("who has computed has begun to");
        if computing.is_in_vain {
            self.begin(self.core.step(), wishes);
            return;
        }
        let Computing { step, buffer, bases, .. } = computing;
        let values = &self.values[buffer];
        let is_there = |value: &f32| value.to_bits() != MISSING.to_bits();
        assert!(values.iter().all(is_there), "{} has all values before it computes", self.id);
        let (work, pull) = match self.way.clone() {
            Way::Batch => {
                let loss = problem.gradient(self.id, step, values, &mut self.result);
                let examples = problem.examples(self.id, step);
                (Work { client: ClientId(self.id.0), examples, work: examples.into(), loss }, true)
            }
            Way::Rounds { rate, .. } => {
                let client = self.rest.pop_front().expect("who computes has a client to train");
                (self.train(problem, client, step, rate), false)
            }
            Way::AtWill { seed, rate, hosted } => {
                let mut draw = Rng::new(seed, Purpose::NextClient { worker: self.id.0, step: step.0 });
                let client = hosted[draw.below(hosted.len() as u64) as usize];
                (self.train(problem, client, step, rate), true)
            }
        };
        let computed = Computed { step, bases, work, pull };
        if self.core.is_busy() {
            self.computed = Some(computed);
            return;
        }
        let mut effects = Vec::new();
        self.push(computed, &mut effects, gradients, wishes);
        self.carry_on(effects, gradients, wishes);
    }

    fn train(&mut self, problem: &dyn Problem, client: ClientId, round: Step, rate: f32) -> Work {
        let problem::Trained { push, work, loss } =
            problem::train(problem, client, round, rate, &self.values[self.core.newest()]);
        self.result = push;
        Work { client, examples: problem.client(client).examples, work, loss }
    }

    /// Whether a worker ends the run in place of this push: its loss is not finite, or that which a client
    /// has come to is not.
    fn has_diverged(&self, work: Work) -> bool {
        let is_finite = |values: &[f32]| values.iter().all(|value| value.is_finite());
        !work.loss.is_finite() || !matches!(self.way, Way::Batch) && !is_finite(&self.result)
    }

    /// Pushes the computed gradient, and begins with the next one if that need not wait for the answer.
    fn push(
        &mut self,
        computed: Computed,
        effects: &mut Vec<Effect>,
        gradients: &mut Gradients,
        wishes: &mut Vec<Wish>,
    ) {
        let Computed { step, bases, work, pull } = computed;
        if self.has_diverged(work) {
            self.state = State::Diverged;
            wishes.push(Wish::Abort { reason: format!("{}: the training diverged", self.id) });
            return;
        }
        std::mem::swap(&mut self.result, &mut self.gradient);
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
            return wishes.push(Wish::ThrownAway);
        };
        assert_eq!(step, self.core.step(), "{} pushes what it has computed for another step", self.id);
        self.steps += 1;
        self.last = Some(step);
        let (key, rows) = ((self.id, self.incarnation, sequence), std::mem::take(&mut self.rows));
        let (encoded, gradient, process) = (self.gradient.clone(), self.sent.clone(), self.process);
        let pushed = Pushed { computed, encoded, gradient, rows, bases, work, step, process };
        let before = gradients.insert(key, pushed);
        assert_eq!(before, None, "a life computes each push once: {key:?}");
        if self.in_flight > 1 {
            self.begin(step.next(), wishes);
        }
    }
}
