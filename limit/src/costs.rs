//! Measures the minimum CPU cost of a push.
//!
//! `measure` times three stages separately and returns them as `PushCpuCosts`: computing the gradient,
//! transferring the bytes over the run's transport, and running the codecs and the update.
//! `measure_combined_throughput` runs the stages together, and `links_pushes_per_s` computes the limit that
//! emulated links impose.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::layout::Layout;
use windlass_common::plan::Plan;
use windlass_common::records::PushCpuCosts;
use windlass_worker::should_stream_push;

use crate::gradient::{ComputedGradient, GradientWorkload, SampleBatches, threads};
use crate::timing::measure_concurrently;
use crate::update::{Stores, UpdateWorkload, changed_pull_bytes};
use crate::wire::{EchoServer, PayloadSizes};

/// Returns the pushes per second that the plan's emulated links allow, if it has any. Each push sends `up`
/// bytes and pulls `down` bytes, and the links are full duplex.
pub fn links_pushes_per_s(plan: &Plan, up: f64, down: f64) -> Option<f64> {
    let (links, cluster) = (plan.links(), &plan.cluster);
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
    let sample = SamplePush::new(plan)?;
    let (gradient_s, apply_s) = (sample.measure_gradient(cores)?, sample.measure_codecs_and_update(cores)?);
    Ok(PushCpuCosts { gradient_s, wire_s: measure_wire(plan, sample.payload()?)?, apply_s })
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
    let sample = SamplePush::new(plan)?;
    let SamplePush { layout, parameters, examples, .. } = &sample;
    let workers = (cores / threads(plan)).max(1);
    let server = EchoServer::start(plan, sample.payload()?, workers)?;
    let stores = Stores::new(plan, layout)?;
    let run = |repetitions| {
        measure_concurrently(workers, repetitions, |worker| {
            let (mut computing, mut computed) =
                (GradientWorkload::new(plan, examples)?, ComputedGradient::new(plan, layout)?);
            let mut applying = UpdateWorkload::new(plan, layout, parameters, stores.clone())?;
            let mut client = server.connect(worker)?;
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

/// A plan's initial parameters and some of its data, with one gradient of them.
struct SamplePush<'a> {
    plan: &'a Plan,
    layout: Layout,
    parameters: AlignedFloats,
    examples: SampleBatches,
    gradient: ComputedGradient,
}

impl<'a> SamplePush<'a> {
    fn new(plan: &'a Plan) -> anyhow::Result<Self> {
        let layout = plan.layout()?;
        let parameters = AlignedFloats::from(&layout.initial_values(plan.seed)[..]);
        let (examples, mut gradient) = (SampleBatches::load(plan)?, ComputedGradient::new(plan, &layout)?);
        GradientWorkload::new(plan, &examples)?.compute_and_encode(&parameters, &mut gradient);
        Ok(Self { plan, layout, parameters, examples, gradient })
    }

    /// Returns the CPU seconds per gradient.
    fn measure_gradient(&self, cores: usize) -> anyhow::Result<f64> {
        let Self { plan, layout, parameters, examples, .. } = self;
        core_seconds((cores / threads(plan)).max(1), || {
            let (mut computing, mut computed) =
                (GradientWorkload::new(plan, examples)?, ComputedGradient::new(plan, layout)?);
            Ok(move || {
                computing.compute_and_encode(parameters, &mut computed);
                Ok(())
            })
        })
    }

    /// Returns the CPU seconds to encode and decode the gradient and the parameters, and to apply the update.
    fn measure_codecs_and_update(&self, cores: usize) -> anyhow::Result<f64> {
        let Self { plan, layout, parameters, gradient, .. } = self;
        core_seconds(cores, || {
            let mut applying = UpdateWorkload::new(plan, layout, parameters, Stores::new(plan, layout)?)?;
            Ok(move || applying.run_once(gradient, parameters).map(drop))
        })
    }

    /// Returns the payload sizes without the unchanged parameters, which are not sent because the worker already
    /// has them.
    fn payload(&self) -> anyhow::Result<PayloadSizes> {
        let Self { plan, layout, parameters, examples, gradient } = self;
        let mut applying = UpdateWorkload::new(plan, layout, parameters, Stores::new(plan, layout)?)?;
        let [up, down] = applying.run_once(gradient, parameters)?;
        let (mut computing, mut took) = (GradientWorkload::new(plan, examples)?, Duration::ZERO);
        let changed = changed_pull_bytes(plan, layout, |gradient| {
            let started = Instant::now();
            computing.compute(parameters, gradient);
            took = started.elapsed();
        })?;
        Ok(PayloadSizes { up, down: changed.filter(|_| !should_stream_push(plan, took)).unwrap_or(down) })
    }
}

/// Returns the CPU seconds per call of an operation that runs on this many threads at once.
fn core_seconds<E: FnMut() -> anyhow::Result<()>>(
    threads: usize,
    prepare: impl Fn() -> anyhow::Result<E> + Sync,
) -> anyhow::Result<f64> {
    let mut operation = prepare()?;
    let started = Instant::now();
    operation()?;
    Ok(measure_concurrently(threads, repetitions_for(started.elapsed()), |_| prepare())?.core_seconds())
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
    !is_emulated && !plan.has_tables() && plan.mode.local().is_none()
}
