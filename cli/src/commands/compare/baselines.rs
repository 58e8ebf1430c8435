//! Trains the baselines of a comparison: sequential SGD on all data, and each client alone.

use windlass_common::exit::Exit;
use windlass_common::ids::ClientId;
use windlass_common::plan::{LocalWork, Plan};
use windlass_report::Baseline;
use windlass_worker::data::{Dataset, Owned};
use windlass_worker::emulation::Emulation;
use windlass_worker::federated::LocalTraining;
use windlass_worker::models::by_name;

use crate::error::{OrExit, Outcome};
use crate::evaluation::scorer::{Scorer, all_cores, in_parallel};

/// Examples per step of sequential SGD on all data.
const POOLED_BATCH: u32 = 64;

/// Trains the baselines for a plan's model, data and seed, with this many passes at this rate.
///
/// # Errors
/// If the model cannot be made or scored.
pub(crate) fn baselines(
    plan: &Plan,
    scorer: &Scorer,
    passes: f64,
    rate: f64,
    told: &mut dyn FnMut(&str),
) -> Outcome<Vec<Baseline>> {
    let whole = passes.ceil().max(1.0) as u32;
    let clients = scorer.clients();
    told("baseline: pooled sequential SGD");
    let everything: Vec<u32> = clients.concat();
    let pooled = Owned::new(train(plan, scorer), vec![everything.clone()], plan.seed, 0.0);
    let work = LocalWork { batch: Some(POOLED_BATCH), rate, ..LocalWork::default() };
    let mut trained = Trained::begin(plan)?;
    let mut curve =
        vec![(0, scorer.score(&trained.finished(plan), all_cores()).or_exit(Exit::System)?.accuracy())];
    for pass in 0..whole {
        trained.pass(&pooled, plan.seed, ClientId(0), pass, &work)?;
        let score = scorer.score(&trained.finished(plan), all_cores()).or_exit(Exit::System)?;
        curve.push(((u64::from(pass) + 1) * everything.len() as u64, score.accuracy()));
    }
    let mut found = vec![Baseline {
        name: "pooled sequential SGD".into(),
        accuracy: curve.last().map_or(f64::NAN, |(_, accuracy)| *accuracy),
        curve,
        note: format!(
            "all data in one place, one process, batch {POOLED_BATCH}, rate {rate}, {whole} passes"
        ),
    }];
    if clients.len() > 1 {
        told(&format!("baseline: {} clients alone", clients.len()));
        let alone = alone(plan, scorer, whole, rate)?;
        let note = format!("its own data only, batch 10, rate {rate}, {whole} passes");
        let mean = alone.iter().sum::<f64>() / alone.len() as f64;
        found.push(Baseline {
            name: "one client alone".into(),
            accuracy: alone[0],
            curve: Vec::new(),
            note: format!("client 0, {note}"),
        });
        found.push(Baseline {
            name: "mean of clients alone".into(),
            accuracy: mean,
            curve: Vec::new(),
            note: format!("{} clients, each {note}", alone.len()),
        });
    }
    Ok(found)
}

/// The training examples, scaled as the plan says.
fn train(plan: &Plan, scorer: &Scorer) -> Dataset {
    let mut train = scorer.train().clone();
    if let Some(scale) = &plan.data.schema.scale {
        train.apply(scale);
    }
    train
}

/// The test accuracy of each client that trains alone.
fn alone(plan: &Plan, scorer: &Scorer, passes: u32, rate: f64) -> Outcome<Vec<f64>> {
    let clients = scorer.clients();
    let data = Owned::new(train(plan, scorer), clients.to_vec(), plan.seed, plan.clients.feature_noise);
    let work = LocalWork { rate, ..LocalWork::default() };
    in_parallel(
        all_cores(),
        clients.len(),
        || Ok(()),
        |(), client| {
            let mut trained = Trained::begin(plan)?;
            for pass in 0..passes {
                trained.pass(&data, plan.seed, ClientId(client as u32), pass, &work)?;
            }
            Ok(scorer.score(&trained.finished(plan), 1).or_exit(Exit::System)?.accuracy())
        },
    )
}

/// A model in training.
struct Trained {
    model: Box<dyn windlass_worker::models::Model>,
    training: LocalTraining,
    values: Vec<f32>,
    push: Vec<f32>,
}

impl Trained {
    fn begin(plan: &Plan) -> Outcome<Self> {
        let model = by_name(&plan.model.name).or_exit(Exit::Input)?;
        let values = plan.layout().or_exit(Exit::Input)?.initial_values(plan.seed);
        let push = vec![0.0; values.len()];
        Ok(Self { model, training: LocalTraining::default(), values, push })
    }

    /// The values for features as they are.
    fn finished(&self, plan: &Plan) -> Vec<f32> {
        let mut values = self.values.clone();
        plan.result_schema().finish(&plan.model.variables, &mut values);
        values
    }

    fn pass(
        &mut self,
        data: &Owned,
        seed: u64,
        client: ClientId,
        pass: u32,
        work: &LocalWork,
    ) -> Outcome<()> {
        let key = (seed, client, u64::from(pass));
        let (model, values, push) = (&mut *self.model, &self.values, &mut self.push);
        let trained = self.training.train(model, data, key, work, values, push, &mut Emulation::none());
        trained.or_exit(Exit::System)?;
        for (value, push) in self.values.iter_mut().zip(&self.push) {
            *value -= push;
        }
        Ok(())
    }
}
