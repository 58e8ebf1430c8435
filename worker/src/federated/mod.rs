//! Holds the loops of federated training: pull, train clients on their own data, push how the values have
//! changed.

mod local;
mod validation;

use std::sync::Arc;
use std::time::Instant;

use windlass_common::cohort;
use windlass_common::exit::{Exit, FailureKind};
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::Floats;
use windlass_common::plan::{LocalWork, Mode, StragglerWork};
use windlass_common::rng::{Purpose, Rng};
use windlass_common::wire::WorkerReport;
use windlass_process::{Failure, OrExit};

pub use local::{Done, LocalTraining, planned_work, straggles};
pub(crate) use validation::Validator;

use crate::client::{BlockingClient, Gradient, Next, PushResult, Work};
use crate::data::Owned;
use crate::emulation::Emulation;
use crate::models::Model;
use crate::training::{diverged, failure};

/// The state of a worker that trains clients.
struct Trainer<'a> {
    client: &'a mut BlockingClient,
    model: Box<dyn Model>,
    data: Owned,
    seed: u64,
    work: LocalWork,
    dropout: f64,
    training: LocalTraining,
    emulation: Emulation,
    values: Floats,
    report: WorkerReport,
}

/// Trains clients until the run has reached its goal.
///
/// # Errors
/// If the run ends before that, or a client's loss is no longer a number.
pub(crate) fn train(
    client: &mut BlockingClient,
    model: Box<dyn Model>,
    data: Owned,
    work: LocalWork,
    validator: Option<Validator>,
) -> Result<WorkerReport, Failure> {
    let plan = client.plan().clone();
    let values = client.values();
    let emulation = Emulation::new(&plan, client.worker(), Step(0)).reporting_to(client.timeline());
    let mut trainer = Trainer {
        seed: plan.seed,
        dropout: plan.heterogeneity.dropout,
        client,
        model,
        data,
        work,
        training: LocalTraining::default(),
        emulation,
        values,
        report: WorkerReport::default(),
    };
    let first = trainer.client.pull(&mut trainer.values).map_err(failure)?;
    let began = Instant::now();
    match (validator, &plan.mode) {
        (Some(validator), _) => trainer.study(first, &validator)?,
        (None, Mode::Fedavg(_)) => trainer.rounds(first)?,
        (None, _) => trainer.at_will(first)?,
    }
    let microseconds = |time: std::time::Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    Ok(WorkerReport {
        finished: true,
        compute_us: microseconds(trainer.emulation.computing()),
        active_us: microseconds(began.elapsed()),
        ..trainer.report
    })
}

/// Whether a client drops out of a round, by chance or as a straggler whose work is dropped.
pub fn drops_out(work: &LocalWork, dropout: f64, (seed, client, round): (u64, ClientId, u64)) -> bool {
    let purpose = Purpose::Dropout { client: client.0, round };
    let by_chance = dropout > 0.0 && Rng::new(seed, purpose).unit() < dropout;
    let for_lack_of_time =
        work.straggler_work == StragglerWork::Dropped && straggles(work, seed, client, round).is_some();
    by_chance || for_lack_of_time
}

impl Trainer<'_> {
    /// In each round, trains the clients in the cohort that are assigned to this worker.
    fn rounds(&mut self, first: Next) -> Result<(), Failure> {
        let mut next = first;
        while let Next::Step(round) = next {
            let (gone, staying): (Vec<_>, Vec<_>) =
                self.client.clients().iter().partition(|&&client| self.drops_out(client, round));
            for client in gone {
                self.client.drop_out(client).map_err(failure)?;
            }
            for client in staying {
                let (push, work) = match self.trained(client, round) {
                    Err(error)
                        if error.kind == Some(FailureKind::Diverged)
                            && self.client.plan().is_federation() =>
                    {
                        tracing::warn!(%error, "discarding an update");
                        self.client.drop_non_finite(client).map_err(failure)?;
                        continue;
                    }
                    trained => trained?,
                };
                if self.client.push(push, work).map_err(failure)? == PushResult::Unused {
                    // The round is closed, or has to be started again.
                    break;
                }
            }
            next = self.client.pull(&mut self.values).map_err(failure)?;
        }
        Ok(())
    }

    /// Evaluates and trains each global model of a study, as one of its sites.
    fn study(&mut self, first: Next, validator: &Validator) -> Result<(), Failure> {
        let (own, mut next) = (ClientId(self.client.worker().0), first);
        loop {
            if next == Next::Finished {
                next = validator.finish(self.client, &mut *self.model, &mut self.values).map_err(failure)?;
            }
            let Next::Step(round) = next else { return Ok(()) };
            validator.report(self.client, &mut *self.model, &self.values, false).map_err(failure)?;
            let exchanged = match self.trained(own, round) {
                Ok((update, work)) => {
                    self.client.push_pull_surely(&[&update], (work, None), &mut self.values)
                }
                Err(error) if error.kind == Some(FailureKind::Diverged) => {
                    tracing::warn!(%error, "discarding an update");
                    self.client.drop_non_finite(own).and_then(|()| self.client.pull(&mut self.values))
                }
                Err(error) => return Err(error),
            };
            next = exchanged.map_err(failure)?;
            if self.client.watch().take_rejection() {
                tracing::warn!(%round, "the server rejected an update that was far larger than the others");
            }
            if self.client.watch().take_lateness() {
                tracing::warn!(%round, "an update arrived after its round had closed, so it does not count");
            }
        }
    }

    /// Trains the worker's clients one after the other, without rounds.
    fn at_will(&mut self, first: Next) -> Result<(), Failure> {
        let worker = self.client.worker();
        let mut next = first;
        let mut draw = 0;
        while let Next::Step(step) = next {
            // If clients drop out, draws are ahead of steps. No draw is used twice.
            draw = step.0.max(draw);
            let assigned = Arc::clone(self.client.assigned());
            let mut client = cohort::next_client(self.seed, worker, draw, &assigned);
            while self.drops_out(client, Step(draw)) {
                // The client drops out before it begins, and another takes its place.
                self.client.drop_out(client).map_err(failure)?;
                draw += 1;
                client = cohort::next_client(self.seed, worker, draw, &assigned);
            }
            let (push, work) = self.trained(client, step)?;
            draw += 1;
            next = self.client.push_pull(push, work, &mut self.values).map_err(failure)?;
        }
        Ok(())
    }

    fn drops_out(&self, client: ClientId, round: Step) -> bool {
        drops_out(&self.work, self.dropout, (self.seed, client, round.0))
    }

    fn trained(&mut self, client: ClientId, round: Step) -> Result<(Gradient, Work), Failure> {
        let mut push = self.client.gradient();
        let done = self
            .training
            .train(
                &mut *self.model,
                &self.data,
                (self.seed, client, round.0),
                &self.work,
                &self.values,
                &mut push,
                &mut self.emulation,
            )
            .or_exit(Exit::Run)?;
        let loss = done.loss;
        if !loss.is_finite() {
            return Err(diverged(&format!("the loss of {client} is {loss} in round {round}"), "--local-lr"));
        }
        if !push.iter().all(|x| x.is_finite()) {
            let symptom = format!("the update of {client} is not finite in round {round}");
            return Err(diverged(&symptom, "--local-lr"));
        }
        self.report.steps += 1;
        self.report.work += done.work;
        let examples = u32::try_from(self.data.of(client).len()).expect("examples are numbered with 32 bits");
        Ok((push, Work { client, examples, work: done.work, loss }))
    }
}
