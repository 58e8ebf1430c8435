//! Measures the minimum CPU cost of a push.
//!
//! `measure` times three stages separately and returns them as `PushCpuCosts`: computing the gradient,
//! transferring the bytes over the run's transport, and running the codecs and the update.
//! `measure_combined_throughput` runs the stages together, and `links_pushes_per_s` computes the limit that
//! emulated links impose.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use windlass_common::codec::Codec;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::layout::Layout;
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::PushCpuCosts;
use windlass_worker::should_stream_push;

use crate::gradient::{ComputedGradient, GradientWorkload, SampleBatches, threads};
use crate::timing::measure_concurrently;
use crate::update::{Stores, UpdateWorkload, changed_pull_bytes};
use crate::wire::{EchoServer, PayloadSizes};

/// Returns the pushes per second that the plan's emulated links allow, if it has any. Each push sends `up`
/// bytes and pulls `down` bytes, and the links are full duplex.
pub fn links_pushes_per_s(plan: &Plan, up: f64, down: f64) -> Option<f64> {
    let (links, cluster) = (&plan.heterogeneity, &plan.cluster);
    let ends = [(links.link_rate, cluster.workers), (links.server_link_rate, cluster.shard_servers())];
    let bits_per_s = ends.into_iter().filter_map(|(rate, count)| Some(rate?.0 * u64::from(count))).min()?;
    let bytes_max = up.max(down);
    (bytes_max > 0.0).then(|| bits_per_s as f64 / 8.0 / bytes_max)
}

/// The target duration of each measurement.
const MEASUREMENT_DURATION: Duration = Duration::from_millis(1500);
/// The minimum and maximum number of repetitions in a measurement.
const REPETITIONS_RANGE: (f64, f64) = (10.0, 4000.0);

/// Measures the CPU costs of a push for this plan on a machine with `cores` cores. The measurement takes
/// several seconds, uses every core, and loads the plan's data.
///
/// # Errors
/// If the plan's workers take local steps between pushes, its model is not built in, its data is missing, or
/// no socket can be opened.
pub fn measure(plan: &Plan, cores: usize) -> anyhow::Result<PushCpuCosts> {
    ensure!(
        plan.mode.local().is_none(),
        "cannot measure the peak throughput of {}, because each push covers many local steps",
        plan.mode
    );
    let layout = plan.layout()?;
    let parameters = AlignedFloats::from(&layout.initial_values(plan.seed)[..]);
    let examples = SampleBatches::load(plan)?;
    let (gradient_s, computed) = measure_gradient(plan, cores, &layout, &parameters, &examples)?;
    let (apply_s, payload) = measure_codecs_and_update(plan, cores, &layout, &parameters, &computed)?;
    let payload = without_unchanged_parameters(payload, plan, &layout, &parameters, &examples)?;
    let wire_s = measure_wire(plan, payload)?;
    Ok(PushCpuCosts { gradient_s, wire_s, apply_s })
}

/// Measures the CPU seconds to transfer a push and its pulled parameters in full, including bytes that a run
/// could omit. If a codec's output size depends on the data, the size is taken from one sample gradient and
/// its parameters.
///
/// # Errors
/// The same as for [`measure`].
pub fn dense_wire_s(plan: &Plan) -> anyhow::Result<f64> {
    let layout = plan.layout()?;
    let variables = || layout.variables().iter().map(|variable| variable.len());
    let fixed =
        |codec: Codec| variables().map(|parameters| codec.fixed_bytes(parameters)).sum::<Option<u64>>();
    let payload = match [plan.codecs.push, plan.codecs.pull].map(fixed) {
        [Some(up), Some(down)] => PayloadSizes { up: up as usize, down: down as usize },
        [up, down] => {
            let parameters = AlignedFloats::from(&layout.initial_values(plan.seed)[..]);
            let (examples, mut sample_gradient) =
                (SampleBatches::load(plan)?, ComputedGradient::new(plan, &layout)?);
            GradientWorkload::new(plan, &examples)?.compute_and_encode(&parameters, &mut sample_gradient);
            let [sent, pulled] =
                UpdateWorkload::new(plan, &layout, &parameters, Stores::new(plan, &layout)?)?
                    .run_once(&sample_gradient, &parameters)?;
            let or = |fixed: Option<u64>, found| fixed.map_or(found, |bytes| bytes as usize);
            PayloadSizes { up: or(up, sent), down: or(down, pulled) }
        }
    };
    measure_wire(plan, payload)
}

/// Measures the pushes per second when each worker runs all stages of a push in sequence.
///
/// The stages are the gradient, the transfer over the run's transport, and the codecs with an update of the shared
/// parameters. There are as many workers as the cores can support, and each has a dedicated server thread.
/// Unlike the limit derived from [`PushCpuCosts`], the result includes effects of a real run: the stages
/// share CPU caches, parameters move between cores, and threads wait for each other.
///
/// # Errors
/// The same as for [`measure`].
pub fn measure_combined_throughput(plan: &Plan, cores: usize) -> anyhow::Result<f64> {
    let layout = plan.layout()?;
    let parameters = AlignedFloats::from(&layout.initial_values(plan.seed)[..]);
    let workers = (cores / threads(plan).get()).max(1);
    let (examples, mut sample_gradient) = (SampleBatches::load(plan)?, ComputedGradient::new(plan, &layout)?);
    GradientWorkload::new(plan, &examples)?.compute_and_encode(&parameters, &mut sample_gradient);
    let [up, down] = UpdateWorkload::new(plan, &layout, &parameters, Stores::new(plan, &layout)?)?
        .run_once(&sample_gradient, &parameters)?;
    let payload =
        without_unchanged_parameters(PayloadSizes { up, down }, plan, &layout, &parameters, &examples)?;
    let server = EchoServer::start(plan, payload, workers)?;
    let stores = Stores::new(plan, &layout)?;
    let run = |repetitions| {
        measure_concurrently(workers, repetitions, |worker| {
            let (mut computing, mut computed) =
                (GradientWorkload::new(plan, &examples)?, ComputedGradient::new(plan, &layout)?);
            let mut applying = UpdateWorkload::new(plan, &layout, &parameters, stores.clone())?;
            let mut client = server.connect(worker)?;
            let parameters = &parameters;
            Ok(move || {
                computing.compute_and_encode(parameters, &mut computed);
                client.exchange()?;
                applying.run_once(&computed, parameters).map(drop)
            })
        })
    };
    let probe = run(20)?;
    Ok(run(repetitions_for(probe.wall / 20))?.per_second())
}

/// Returns the CPU seconds per gradient, and one sample gradient.
fn measure_gradient(
    plan: &Plan,
    cores: usize,
    layout: &Layout,
    parameters: &[f32],
    examples: &SampleBatches,
) -> anyhow::Result<(f64, ComputedGradient)> {
    let (mut computing, mut sample_gradient) =
        (GradientWorkload::new(plan, examples)?, ComputedGradient::new(plan, layout)?);
    let started = Instant::now();
    computing.compute_and_encode(parameters, &mut sample_gradient);
    let repetitions = repetitions_for(started.elapsed());
    let workers = (cores / threads(plan).get()).max(1);
    let took = measure_concurrently(workers, repetitions, |_| {
        let (mut computing, mut computed) =
            (GradientWorkload::new(plan, examples)?, ComputedGradient::new(plan, layout)?);
        Ok(move || {
            computing.compute_and_encode(parameters, &mut computed);
            Ok(())
        })
    })?;
    Ok((took.core_seconds(), sample_gradient))
}

/// Returns the payload sizes without the unchanged parameters, which are not sent because the worker already
/// has them.
fn without_unchanged_parameters(
    payload: PayloadSizes,
    plan: &Plan,
    layout: &Layout,
    parameters: &[f32],
    examples: &SampleBatches,
) -> anyhow::Result<PayloadSizes> {
    let (mut computing, mut took) = (GradientWorkload::new(plan, examples)?, Duration::ZERO);
    let down = changed_pull_bytes(plan, layout, |gradient| {
        let started = Instant::now();
        computing.compute(parameters, gradient);
        took = started.elapsed();
    })?;
    let down = down.filter(|_| !should_stream_push(plan, took));
    Ok(PayloadSizes { down: down.unwrap_or(payload.down), ..payload })
}

/// Returns the CPU seconds to encode and decode a gradient and the parameters and to apply the update, along
/// with the payload sizes.
fn measure_codecs_and_update(
    plan: &Plan,
    cores: usize,
    layout: &Layout,
    parameters: &[f32],
    computed: &ComputedGradient,
) -> anyhow::Result<(f64, PayloadSizes)> {
    let mut applying = UpdateWorkload::new(plan, layout, parameters, Stores::new(plan, layout)?)?;
    let started = Instant::now();
    let [up, down] = applying.run_once(computed, parameters)?;
    let repetitions = repetitions_for(started.elapsed());
    let took = measure_concurrently(cores, repetitions, |_| {
        let mut applying = UpdateWorkload::new(plan, layout, parameters, Stores::new(plan, layout)?)?;
        Ok(move || applying.run_once(computed, parameters).map(drop))
    })?;
    Ok((took.core_seconds(), PayloadSizes { up, down }))
}

/// Returns the CPU seconds per exchange of this payload over the run's transport, with as many concurrent clients as
/// the plan has workers.
fn measure_wire(plan: &Plan, payload: PayloadSizes) -> anyhow::Result<f64> {
    let workers = plan.cluster.workers as usize;
    let server = EchoServer::start(plan, payload, workers)?;
    let exchange = |clients, repetitions| {
        measure_concurrently(clients, repetitions, |index| {
            server.connect(index).map(|mut client| move || client.exchange())
        })
    };
    let probe = exchange(1, 20)?;
    let repetitions = repetitions_for(probe.wall / 20) / u64::from(plan.cluster.workers).max(1);
    let took = exchange(workers, repetitions.max(REPETITIONS_RANGE.0 as u64));
    Ok(took.context("could not exchange data over loopback")?.core_seconds())
}

/// Returns how many times to repeat an operation of duration `took` to fill `MEASUREMENT_DURATION`.
fn repetitions_for(took: Duration) -> u64 {
    (MEASUREMENT_DURATION.as_secs_f64() / took.as_secs_f64().max(1e-9))
        .clamp(REPETITIONS_RANGE.0, REPETITIONS_RANGE.1) as u64
}

/// Returns whether the CPU costs of a push determine this plan's peak throughput. They do not if workers take
/// local steps between pushes, if the step time is emulated, or if the model has embedding tables.
pub fn has_limit(plan: &Plan) -> bool {
    let is_emulated = plan.heterogeneity.step_time.is_some();
    !is_emulated
        && !plan.has_tables()
        && !matches!(plan.mode, Mode::Fedavg(_) | Mode::Fedbuff { .. } | Mode::Fedasync { .. })
}
