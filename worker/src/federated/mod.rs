//! Runs the federated training loops: pull the parameters, train clients on their own data, and push the
//! parameter changes.
//!
//! `FederatedTrainer` has one loop for the rounds of federated averaging (McMahan et al. 2017), one for the
//! modes without rounds, and one for a site in a study. `LocalTraining` performs a client's local SGD, and
//! `Validator` evaluates global models on a site's held-out examples.
//!
//! Shuffling, dropouts and stragglers are determined by the seed, the client and the round. An update that is
//! not finite is never pushed.

mod clients;
pub(crate) mod local;
mod metrics;
mod validation;

use std::sync::Arc;
use std::time::Instant;

use windlass_common::cohort;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::plan::{LocalWork, Mode, StragglerWork};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::WorkerReport;
use windlass_process::Failure;

pub(crate) use clients::{ClientTrainer, DenseClients};
pub use local::{LocalTraining, LocalTrainingStats, planned_work, straggler_epochs};
pub use metrics::validation_metrics;
pub(crate) use validation::Validator;

use crate::client::{BlockingClient, Gradient, Next, PushResult, Work};
use crate::emulation::Emulation;
use crate::progress::Progress;
use crate::training::{client_failure, divergence_failure};

/// The state of a worker that trains clients.
struct FederatedTrainer<'a, T> {
    /// This worker's connection to the run, as opposed to a federated client that it trains.
    client: &'a mut BlockingClient,
    /// The model and the clients' data.
    clients: T,
    seed: u64,
    /// The settings for local training, such as the epochs, batch size and learning rate.
    work: LocalWork,
    /// The probability that a selected client drops out of a round.
    dropout: f64,
    /// Times local steps, and pads them to emulate the worker speed that the plan specifies.
    emulation: Emulation,
    /// The most recently pulled global parameters, from which each client starts.
    parameters: AlignedFloats,
    /// The counts of updates and processed examples, which are reported when the worker leaves.
    progress: Progress,
}

/// Trains clients until the run is complete.
///
/// # Errors
/// If the run ends prematurely.
pub(crate) fn train(
    client: &mut BlockingClient,
    clients: impl ClientTrainer,
    work: LocalWork,
) -> Result<WorkerReport, Failure> {
    run(client, clients, work, |trainer, first| match trainer.client.plan().mode {
        Mode::Fedavg(_) => trainer.run_rounds(first),
        _ => trainer.run_async(first),
    })
}

/// Like [`train`], for a site in a study.
pub(crate) fn train_site(
    client: &mut BlockingClient,
    clients: DenseClients,
    work: LocalWork,
    validator: &Validator,
) -> Result<WorkerReport, Failure> {
    run(client, clients, work, |trainer, first| trainer.run_study(first, validator))
}

fn run<T>(
    client: &mut BlockingClient,
    clients: T,
    work: LocalWork,
    training_loop: impl FnOnce(&mut FederatedTrainer<'_, T>, Next) -> Result<(), Failure>,
) -> Result<WorkerReport, Failure> {
    let plan = client.plan().clone();
    let parameters = client.values();
    let emulation = Emulation::new(&plan, client.worker(), Step(0)).reporting_to(client.timeline());
    let mut trainer = FederatedTrainer {
        seed: plan.seed,
        progress: Progress::new(client.worker()),
        dropout: plan.heterogeneity.dropout,
        client,
        clients,
        work,
        emulation,
        parameters,
    };
    let first = trainer.client.pull(&mut trainer.parameters).map_err(client_failure)?;
    let started = Instant::now();
    training_loop(&mut trainer, first)?;
    Ok(trainer.progress.finish(trainer.emulation.computing(), started.elapsed()))
}

/// Whether a client drops out of a round, by chance or as a straggler whose work is dropped.
pub fn drops_out(work: &LocalWork, dropout: f64, (seed, client, round): (u64, ClientId, u64)) -> bool {
    let purpose = RngPurpose::Dropout { client: client.0, round };
    let is_random_dropout = dropout > 0.0 && Rng::new(seed, purpose).unit() < dropout;
    let is_dropped_straggler = work.straggler_work == StragglerWork::Dropped
        && straggler_epochs(work, seed, client, round).is_some();
    is_random_dropout || is_dropped_straggler
}

impl<T: ClientTrainer> FederatedTrainer<'_, T> {
    /// In each round, trains the clients in the cohort that are assigned to this worker.
    fn run_rounds(&mut self, first: Next) -> Result<(), Failure> {
        let mut next = first;
        while let Next::Step(round) = next {
            let (dropouts, participants): (Vec<_>, Vec<_>) =
                self.client.clients().iter().partition(|&&client| self.drops_out(client, round));
            for client in dropouts {
                self.client.drop_out(client).map_err(client_failure)?;
            }
            for client in participants {
                let Some((push, work)) = self.train_or_discard(client, round)? else { continue };
                // An unused push means that the round has closed or must be restarted.
                let result = self.client.push(push, work).map_err(client_failure)?;
                if result == PushResult::Unused || self.client.has_new_clients() {
                    break;
                }
            }
            next = self.client.pull(&mut self.parameters).map_err(client_failure)?;
        }
        Ok(())
    }

    /// Trains the worker's clients one after the other, without rounds.
    fn run_async(&mut self, first: Next) -> Result<(), Failure> {
        let worker = self.client.worker();
        let mut next = first;
        let mut draw = 0;
        while let Next::Step(step) = next {
            // Dropouts make the draw index run ahead of the step. Never reuse a draw.
            draw = step.0.max(draw);
            let assigned = Arc::clone(self.client.assigned());
            let mut client = cohort::next_client(self.seed, worker, draw, &assigned);
            while self.drops_out(client, Step(draw)) {
                // The client drops out before it begins, and another takes its place.
                self.client.drop_out(client).map_err(client_failure)?;
                draw += 1;
                client = cohort::next_client(self.seed, worker, draw, &assigned);
            }
            draw += 1;
            let exchanged = match self.train_or_discard(client, step)? {
                Some((push, work)) => self.client.push_pull(push, work, &mut self.parameters),
                None => self.client.pull(&mut self.parameters),
            };
            next = exchanged.map_err(client_failure)?;
        }
        Ok(())
    }

    fn drops_out(&self, client: ClientId, round: Step) -> bool {
        drops_out(&self.work, self.dropout, (self.seed, client, round.0))
    }

    /// Trains a client. Returns `None` if its update is not finite, and reports that.
    fn train_or_discard(
        &mut self,
        client: ClientId,
        round: Step,
    ) -> Result<Option<(Gradient, Work)>, Failure> {
        match self.train_client(client, round) {
            Err(error) if error.kind == Some(FailureKind::Diverged) => {
                tracing::warn!(%error, "discarding an update");
                self.client.drop_non_finite(client).map_err(client_failure)?;
                Ok(None)
            }
            trained => trained.map(Some),
        }
    }

    fn train_client(&mut self, client: ClientId, round: Step) -> Result<(Gradient, Work), Failure> {
        let mut push = self.client.gradient();
        let key = (self.seed, client, round.0);
        let stats = self.clients.train(key, &self.work, &self.parameters, &mut push, &mut self.emulation)?;
        let loss = stats.loss;
        if !loss.is_finite() {
            return Err(divergence_failure(
                &format!("the loss of {client} is {loss} in round {round}"),
                "--local-lr",
            ));
        }
        if !push.iter().all(|x| x.is_finite()) {
            let symptom = format!("the update of {client} is not finite in round {round}");
            return Err(divergence_failure(&symptom, "--local-lr"));
        }
        self.progress.add(stats.work, loss);
        let examples =
            u32::try_from(self.clients.examples(client)).expect("the number of examples fits in 32 bits");
        Ok((push, Work { client, examples, work: stats.work, loss }))
    }
}

impl FederatedTrainer<'_, DenseClients> {
    /// Evaluates and trains each global model of a study, as one of its sites.
    fn run_study(&mut self, first: Next, validator: &Validator) -> Result<(), Failure> {
        let (own_client, mut next) = (ClientId(self.client.worker().0), first);
        loop {
            if next == Next::Finished {
                next = validator
                    .evaluate_final_model(self.client, &mut *self.clients.model, &mut self.parameters)
                    .map_err(client_failure)?;
            }
            let Next::Step(round) = next else { return Ok(()) };
            validator
                .evaluate_and_report(self.client, &mut *self.clients.model, &self.parameters, false)
                .map_err(client_failure)?;
            let exchanged = match self.train_or_discard(own_client, round)? {
                Some((update, work)) => {
                    self.client.push_pull_surely(&[&update], (work, None), &mut self.parameters)
                }
                None => self.client.pull(&mut self.parameters),
            };
            next = exchanged.map_err(client_failure)?;
            if self.client.watch().take_rejection() {
                tracing::warn!(%round, "the server rejected an update that was far larger than the others");
            }
            if self.client.watch().take_lateness() {
                tracing::warn!(%round, "an update arrived after its round had closed, so it does not count");
            }
        }
    }
}
