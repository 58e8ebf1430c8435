//! Trains the baselines of a comparison with its budget: one worker on the pooled data, and each client alone.

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_common::ids::ClientId;
use windlass_common::metric::Metric;
use windlass_common::plan::{LocalWork, Plan};
use windlass_common::records::Metrics;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_report::format::compact_number;
use windlass_report::{Baseline, Outcome as RunStatus};
use windlass_runs::evaluation::dataset;
use windlass_runs::evaluation::family::Family;
use windlass_runs::evaluation::scorer::{Scorer, all_cores, in_parallel};
use windlass_runs::record::RunRecord;
use windlass_runs::reporting::{Row, Run};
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

/// Adds the clients alone to the run on the pooled data, unless the output directory has their results.
pub(super) async fn train(
    setup: &Setup,
    mut pooled: Row,
    interrupts: &mut Interrupts,
) -> Outcome<Vec<Baseline>> {
    let record = match pooled.runs.remove(0) {
        Run::Recorded(record) if record.status == RunStatus::Completed => record,
        Run::Recorded(record) => {
            let log = record.directory.join(run_dir::LOGS);
            let message = format!("the run on the pooled data did not complete (see {})", log.display());
            return Err(Failure::new(Exit::Run, message));
        }
        Run::NotStarted { status: RunStatus::Failed { reason }, .. } => {
            return Err(Failure::new(Exit::Run, reason));
        }
        Run::NotStarted { .. } => return Err(Failure::new(Exit::Run, "the run did not start")),
    };
    let key = record.plan.to_text();
    let cached = std::fs::read_to_string(setup.out.join(CACHE_FILE))
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok());
    if let Some(Cached { baselines, .. }) = cached.filter(|cached: &Cached| cached.key == key) {
        return Ok(baselines);
    }
    let mut baselines = vec![of_pooled(&record, pooled.tuning.is_some())];
    if Family::of_plan(&record.plan).is_in_memory() && record.plan.clients.count > 1 {
        remark(&format!("baseline: {} clients alone", record.plan.clients.count));
        let plan = record.plan;
        // The learning rate that is best for all the data can be too high for a small part.
        let has_own_lr = plan.optimizer.name() == "sgd" && pooled.tuning.is_none();
        let lr = if has_own_lr { plan.schedule.rate } else { LocalWork::default().rate };
        baselines.extend(interrupts.run_blocking(move || clients_alone(&plan, lr)).await?);
    }
    let cached = Cached { key, baselines };
    run_dir::write_whole(
        &setup.out,
        CACHE_FILE,
        &serde_json::to_string_pretty(&cached).or_exit(Exit::System)?,
    )?;
    Ok(cached.baselines)
}

fn of_pooled(record: &RunRecord, is_tuned: bool) -> Baseline {
    let (plan, result) = (&record.plan, record.result(None, None));
    let (accuracy, metric) = (Metric::default(), plan.ranking_metric());
    let end = |metric| result.at_end.as_ref().map_or(f64::NAN, |end| end.value(metric));
    let curve = |metric| {
        let points = result.curve.iter().map(|point| (point.gradient_evaluations, point.value(metric)));
        points.filter(|(_, value)| value.is_finite()).collect()
    };
    Baseline {
        name: "pooled sequential SGD".into(),
        accuracy: end(&accuracy),
        curve: curve(&accuracy),
        metric_value: end(&metric),
        metric_curve: curve(&metric),
        note: note("all data on one worker", plan, plan.optimizer.name(), plan.schedule.rate, is_tuned),
    }
}

fn note(data: &str, plan: &Plan, optimizer: &str, lr: f64, is_tuned: bool) -> String {
    let tuned = if is_tuned { "tuned" } else { "untuned" };
    let (batch, epochs) = (plan.training.batch, compact_number(plan.training.passes));
    let plural = if epochs == "1" { "" } else { "s" };
    format!(
        "{data}, {optimizer}, batch size {batch}, {tuned} lr {lr}, {epochs} epoch{plural}, seed {}",
        plan.seed
    )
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
        curve: Vec::new(),
        metric_value: mean(plan.ranking_metric(), results),
        metric_curve: Vec::new(),
        note: note(data, plan, "sgd", lr, false),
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
