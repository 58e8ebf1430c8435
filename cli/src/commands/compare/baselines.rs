//! Trains each client of a federated comparison alone, to show what it gains from the federation.

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_common::ids::ClientId;
use windlass_common::metric::Metric;
use windlass_common::plan::{LocalWork, Plan};
use windlass_common::records::Metrics;
use windlass_process::{OrExit, Outcome, remark};
use windlass_report::Baseline;
use windlass_report::format::compact_number;
use windlass_runs::evaluation::dataset;
use windlass_runs::evaluation::family::Family;
use windlass_runs::evaluation::scorer::{Scorer, all_cores, in_parallel};
use windlass_runs::record::RunRecord;
use windlass_runs::reporting::Row;
use windlass_runs::run_dir;
use windlass_worker::data::PartitionedDataset;
use windlass_worker::emulation::Emulation;
use windlass_worker::federated::LocalTraining;
use windlass_worker::models::by_name;

use super::setup::Setup;
use crate::launcher::signals::Interrupts;

const CACHE_FILE: &str = "baselines.json";

/// Baselines, with the settings that they depend on.
#[derive(Serialize, Deserialize)]
struct Cached {
    #[serde(rename = "of")]
    key: String,
    baselines: Vec<Baseline>,
}

/// The results of the clients alone, if the comparison has a single worker and a federated mode, and is no sweep. They
/// are trained unless the output directory has them.
pub(super) async fn train(
    setup: &Setup,
    rows: &[Row],
    interrupts: &mut Interrupts,
) -> Outcome<Vec<Baseline>> {
    let has_clients = setup.groups[0].conditions.modes().iter().any(|mode| mode.name.is_federated());
    let applies = |record: &&RunRecord| {
        let can_train = Family::of_plan(&record.plan).is_in_memory() && record.plan.clients.count > 1;
        has_clients && setup.flags.vary.is_none() && !setup.is_script() && can_train
    };
    let Some(pooled) = rows.iter().find(|row| row.is_baseline) else { return Ok(Vec::new()) };
    let Some(record) = pooled.records().next().filter(applies) else { return Ok(Vec::new()) };
    let key = record.plan.to_text();
    let cached = std::fs::read_to_string(setup.out.join(CACHE_FILE))
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok());
    if let Some(Cached { baselines, .. }) = cached.filter(|cached: &Cached| cached.key == key) {
        return Ok(baselines);
    }
    remark(&format!("baseline: {} clients alone", record.plan.clients.count));
    let plan = record.plan.clone();
    // The learning rate that is best for all the data can be too high for a small part.
    let has_own_lr = plan.optimizer.name() == "sgd" && pooled.tuning.is_none();
    let lr = if has_own_lr { plan.schedule.rate } else { LocalWork::default().rate };
    let baselines = interrupts.run_blocking(move || clients_alone(&plan, lr)).await?.into();
    let cached = Cached { key, baselines };
    run_dir::write_whole(
        &setup.out,
        CACHE_FILE,
        &serde_json::to_string_pretty(&cached).or_exit(Exit::System)?,
    )?;
    Ok(cached.baselines)
}

fn note(data: &str, plan: &Plan, lr: f64) -> String {
    let (batch, epochs) = (plan.training.batch, compact_number(plan.training.passes));
    let plural = if epochs == "1" { "" } else { "s" };
    format!("{data}, sgd, batch size {batch}, untuned lr {lr}, {epochs} epoch{plural}, seed {}", plan.seed)
}

/// Each client trains with SGD for the plan's epochs on its own data, so together they use the budget.
fn clients_alone(plan: &Plan, lr: f64) -> Outcome<[Baseline; 2]> {
    let scorer = dataset::of_plan(plan, None)?;
    let mut train = scorer.train().clone();
    plan.data.schema.scale.iter().for_each(|scale| train.apply(scale));
    let data =
        PartitionedDataset::new(train, scorer.clients().to_vec(), plan.seed, plan.clients.feature_noise);
    let train_client =
        |(): &mut (), client: usize| train_alone(plan, &scorer, &data, ClientId(client as u32), lr);
    let results = in_parallel(all_cores(), scorer.clients().len(), || Ok(()), train_client)?;
    let mean = |metric: Metric, results: &[Metrics]| {
        results.iter().map(|result| metric.value_in(result).unwrap_or(f64::NAN)).sum::<f64>()
            / results.len() as f64
    };
    let baseline = |name: &str, results: &[Metrics], data: &str| Baseline {
        name: name.into(),
        accuracy: mean(Metric::default(), results),
        metric_value: mean(plan.ranking_metric(), results),
        note: note(data, plan, lr),
    };
    let count = results.len();
    Ok([
        baseline("one client alone", &results[..1], "client 0 on its own data"),
        baseline("mean of clients alone", &results, &format!("{count} clients, each on its own data")),
    ])
}

/// The metrics of one client's model.
fn train_alone(
    plan: &Plan,
    scorer: &Scorer,
    data: &PartitionedDataset,
    client: ClientId,
    lr: f64,
) -> Outcome<Metrics> {
    let steps_per_epoch = data.of(client).len().div_ceil(plan.training.batch as usize);
    let steps = ((steps_per_epoch as f64 * plan.training.passes).round() as u64).max(1);
    let work =
        LocalWork { steps: Some(steps), batch: Some(plan.training.batch), rate: lr, ..LocalWork::default() };
    let mut model = by_name(&plan.model.name).or_exit(Exit::Input)?;
    let mut parameters = plan.layout().or_exit(Exit::Input)?.initial_values(plan.seed);
    let (mut delta, key) = (vec![0.0; parameters.len()], (plan.seed, client, 0));
    LocalTraining::default().train(
        &mut *model,
        data,
        key,
        &work,
        &parameters,
        &mut delta,
        &mut Emulation::none(),
    );
    parameters.iter_mut().zip(&delta).for_each(|(parameter, delta)| *parameter -= delta);
    // The test set is unscaled, so the scale is folded into the first layer.
    plan.result_schema().finish(&plan.model.variables, &mut parameters);
    scorer.metrics(&parameters, 1).or_exit(Exit::System)
}
