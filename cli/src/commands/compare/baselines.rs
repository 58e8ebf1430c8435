//! Trains the baselines of a comparison with its budget: one worker on the pooled data, and each client alone.

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_common::ids::ClientId;
use windlass_common::metric::Metric;
use windlass_common::plan::{LocalWork, Plan};
use windlass_common::records::Metrics;
use windlass_report::format::compact_number;
use windlass_report::{Baseline, Outcome as RunStatus};
use windlass_worker::data::PartitionedDataset;
use windlass_worker::emulation::Emulation;
use windlass_worker::federated::LocalTraining;
use windlass_worker::models::by_name;

use super::setup::{RunName, Setup};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::dataset;
use crate::evaluation::scorer::{Scorer, all_cores, in_parallel};
use crate::launcher::experiment::Experiment;
use crate::launcher::signals::Interrupts;
use crate::reporting::RunRecord;
use crate::run_dir;
use crate::ui::remark;

const CACHE_FILE: &str = "baselines.json";

/// Baselines, with the settings that they depend on.
#[derive(Serialize, Deserialize)]
struct Cached {
    #[serde(rename = "of")]
    key: String,
    baselines: Vec<Baseline>,
}

/// The run on the pooled data, if the comparison has baselines. A script's baseline is a row instead.
pub(super) fn pooled(setup: &Setup) -> Outcome<Option<Experiment>> {
    let group = &setup.groups[0];
    if !setup.has_baselines() || group.conditions.workload.script().is_some() {
        return Ok(None);
    }
    let name = RunName { head: "pooled".into(), ..RunName::default() };
    Ok(Some(setup.experiment(
        group.conditions.baseline(group.clients)?,
        "baselines",
        &name,
        setup.seeds()[0],
    )))
}

/// Trains the baselines with the first seed, unless the output directory has them.
pub(super) async fn train(setup: &Setup, interrupts: &mut Interrupts) -> Outcome<Vec<Baseline>> {
    let Some(experiment) = pooled(setup)? else { return Ok(Vec::new()) };
    remark("baseline: one worker on the pooled data");
    let ended = experiment.run(interrupts).await?;
    let record = RunRecord::read(&ended.directory)?;
    if ended.status != RunStatus::Completed {
        let log = ended.directory.join(run_dir::LOGS);
        return Err(Failure::new(
            Exit::Run,
            format!("the run on the pooled data did not complete (see {})", log.display()),
        ));
    }
    let key = record.plan.to_text();
    let cached = std::fs::read_to_string(setup.out.join(CACHE_FILE))
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok());
    if let Some(Cached { baselines, .. }) = cached.filter(|cached: &Cached| cached.key == key) {
        return Ok(baselines);
    }
    let mut baselines = vec![of_pooled(&record)];
    let is_dense = record.plan.ratings().is_none() && record.plan.hashed().is_none();
    if is_dense && record.plan.clients.count > 1 {
        remark(&format!("baseline: {} clients alone", record.plan.clients.count));
        baselines.extend(interrupts.run_blocking(move || clients_alone(&record.plan)).await?);
    }
    let cached = Cached { key, baselines };
    run_dir::write_whole(
        &setup.out,
        CACHE_FILE,
        &serde_json::to_string_pretty(&cached).or_exit(Exit::System)?,
    )?;
    Ok(cached.baselines)
}

fn of_pooled(record: &RunRecord) -> Baseline {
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
        note: note("all data on one worker", plan, plan.optimizer.name(), plan.schedule.rate),
    }
}

fn note(data: &str, plan: &Plan, optimizer: &str, lr: f64) -> String {
    let (batch, epochs) = (plan.training.batch, compact_number(plan.training.passes));
    let plural = if epochs == "1" { "" } else { "s" };
    format!(
        "{data}, {optimizer}, batch size {batch}, untuned lr {lr}, {epochs} epoch{plural}, seed {}",
        plan.seed
    )
}

/// Each client trains with SGD for the plan's epochs on its own data, so together they use the budget.
fn clients_alone(plan: &Plan) -> Outcome<[Baseline; 2]> {
    let scorer = dataset::of_plan(plan, None)?;
    let mut train = scorer.train().clone();
    plan.data.schema.scale.iter().for_each(|scale| train.apply(scale));
    let data =
        PartitionedDataset::new(train, scorer.clients().to_vec(), plan.seed, plan.clients.feature_noise);
    let lr = if plan.optimizer.name() == "sgd" { plan.schedule.rate } else { LocalWork::default().rate };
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
        note: note(data, plan, "sgd", lr),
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
    let trained = LocalTraining::default().train(
        &mut *model,
        data,
        key,
        &work,
        &parameters,
        &mut delta,
        &mut Emulation::none(),
    );
    trained.or_exit(Exit::System)?;
    parameters.iter_mut().zip(&delta).for_each(|(parameter, delta)| *parameter -= delta);
    // The test set is unscaled, so the scale is folded into the first layer.
    plan.result_schema().finish(&plan.model.variables, &mut parameters);
    scorer.metrics(&parameters, 1).or_exit(Exit::System)
}
