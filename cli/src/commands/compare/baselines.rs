//! Trains the baselines of a comparison: sequential SGD on the pooled data, and each client alone.

use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_common::ids::ClientId;
use windlass_common::plan::{LocalWork, Plan};
use windlass_report::Baseline;
use windlass_worker::data::{Dataset, Owned};
use windlass_worker::emulation::Emulation;
use windlass_worker::federated::LocalTraining;
use windlass_worker::models::{Model, by_name};

use crate::config::Planned;
use crate::error::{OrExit, Outcome};
use crate::evaluation::scorer::{Scorer, all_cores, in_parallel};
use crate::launcher::signals::Interrupts;
use crate::run_dir;
use crate::ui::format::counted;
use crate::ui::remark;

const CACHE_FILE: &str = "baselines.json";
/// The batch size of SGD on the pooled data.
const POOLED_BATCH_SIZE: u32 = 64;

/// Baselines, with the settings that they depend on.
#[derive(Serialize, Deserialize)]
struct Cached {
    #[serde(rename = "of")]
    key: String,
    baselines: Vec<Baseline>,
}

/// The baselines for a built-in model, from the cache in `out` if possible. A script has none here.
pub(super) async fn load_or_train(
    planned: &Planned,
    lr: f64,
    out: &Path,
    interrupts: &mut Interrupts,
) -> Outcome<Vec<Baseline>> {
    let Some(scorer) = &planned.scorer else { return Ok(Vec::new()) };
    let (plan, scorer) = (planned.plan.clone(), Arc::clone(scorer));
    let key = (&plan.model, &plan.data, &plan.clients, plan.seed, plan.training.passes, lr);
    let key = serde_json::to_string(&key).or_exit(Exit::System)?;
    let cached =
        std::fs::read_to_string(out.join(CACHE_FILE)).ok().and_then(|text| serde_json::from_str(&text).ok());
    if let Some(Cached { baselines, .. }) = cached.filter(|cached: &Cached| cached.key == key) {
        return Ok(baselines);
    }
    let cached = Cached { key, baselines: interrupts.run_blocking(move || train(&plan, &scorer, lr)).await? };
    run_dir::write_whole(out, CACHE_FILE, &serde_json::to_string_pretty(&cached).or_exit(Exit::System)?)?;
    Ok(cached.baselines)
}

fn train(plan: &Plan, scorer: &Scorer, lr: f64) -> Outcome<Vec<Baseline>> {
    let (epochs, clients) = (plan.training.passes.ceil().max(1.0) as u32, scorer.clients().len());
    remark("baseline: pooled sequential SGD");
    let mut baselines = vec![pooled(plan, scorer, epochs, lr)?];
    if clients > 1 {
        remark(&format!("baseline: {clients} clients alone"));
        let accuracies = clients_alone(plan, scorer, epochs, lr)?;
        let baseline = |name: &str, accuracy, who: &str| {
            let note =
                format!("{who} its own data only, batch size 10, lr {lr}, {}", counted(epochs, "epoch"));
            Baseline { name: name.into(), accuracy, curve: Vec::new(), note }
        };
        let mean = accuracies.iter().sum::<f64>() / clients as f64;
        baselines.push(baseline("one client alone", accuracies[0], "client 0, on"));
        baselines.push(baseline("mean of clients alone", mean, &format!("{clients} clients, each on")));
    }
    Ok(baselines)
}

fn pooled(plan: &Plan, scorer: &Scorer, epochs: u32, lr: f64) -> Outcome<Baseline> {
    let examples = scorer.clients().concat();
    let examples_per_epoch = examples.len() as u64;
    let data = Owned::new(scaled_training_set(plan, scorer), vec![examples], plan.seed, 0.0);
    let work = LocalWork { batch: Some(POOLED_BATCH_SIZE), rate: lr, ..LocalWork::default() };
    let mut trainer = Trainer::new(plan)?;
    let mut curve = vec![(0, trainer.accuracy(scorer, all_cores())?)];
    for epoch in 0..epochs {
        trainer.train_epoch(&data, ClientId(0), epoch, &work)?;
        curve.push((u64::from(epoch + 1) * examples_per_epoch, trainer.accuracy(scorer, all_cores())?));
    }
    Ok(Baseline {
        name: "pooled sequential SGD".into(),
        accuracy: curve[epochs as usize].1,
        curve,
        note: format!(
            "all data in one process, batch size {POOLED_BATCH_SIZE}, lr {lr}, {}",
            counted(epochs, "epoch")
        ),
    })
}

/// The test accuracy of each client when it trains alone.
fn clients_alone(plan: &Plan, scorer: &Scorer, epochs: u32, lr: f64) -> Outcome<Vec<f64>> {
    let clients = scorer.clients();
    let data = Owned::new(
        scaled_training_set(plan, scorer),
        clients.to_vec(),
        plan.seed,
        plan.clients.feature_noise,
    );
    let work = LocalWork { rate: lr, ..LocalWork::default() };
    let train_client = |(): &mut (), client: usize| {
        let mut trainer = Trainer::new(plan)?;
        (0..epochs)
            .try_for_each(|epoch| trainer.train_epoch(&data, ClientId(client as u32), epoch, &work))?;
        trainer.accuracy(scorer, 1)
    };
    in_parallel(all_cores(), clients.len(), || Ok(()), train_client)
}

fn scaled_training_set(plan: &Plan, scorer: &Scorer) -> Dataset {
    let mut train = scorer.train().clone();
    if let Some(scale) = &plan.data.schema.scale {
        train.apply(scale);
    }
    train
}

/// Trains the plan's model in this process.
struct Trainer<'a> {
    plan: &'a Plan,
    model: Box<dyn Model>,
    training: LocalTraining,
    parameters: Vec<f32>,
    /// The parameters before an epoch minus those after it.
    delta: Vec<f32>,
}

impl<'a> Trainer<'a> {
    fn new(plan: &'a Plan) -> Outcome<Self> {
        let model = by_name(&plan.model.name).or_exit(Exit::Input)?;
        let parameters = plan.layout().or_exit(Exit::Input)?.initial_values(plan.seed);
        Ok(Self {
            plan,
            model,
            training: LocalTraining::default(),
            delta: vec![0.0; parameters.len()],
            parameters,
        })
    }

    fn train_epoch(&mut self, data: &Owned, client: ClientId, epoch: u32, work: &LocalWork) -> Outcome<()> {
        let (key, emulation) = ((self.plan.seed, client, u64::from(epoch)), &mut Emulation::none());
        let trained = self.training.train(
            &mut *self.model,
            data,
            key,
            work,
            &self.parameters,
            &mut self.delta,
            emulation,
        );
        trained.or_exit(Exit::System)?;
        self.parameters.iter_mut().zip(&self.delta).for_each(|(parameter, delta)| *parameter -= delta);
        Ok(())
    }

    fn accuracy(&self, scorer: &Scorer, threads: usize) -> Outcome<f64> {
        // The test set is unscaled, so the scale is folded into the first layer.
        let mut parameters = self.parameters.clone();
        self.plan.result_schema().finish(&self.plan.model.variables, &mut parameters);
        Ok(scorer.score(&parameters, threads).or_exit(Exit::System)?.accuracy())
    }
}
