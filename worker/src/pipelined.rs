//! Trains with two gradients in flight: while one is being pushed, the next is computed on the latest
//! available parameters.
//!
//! The parameters are double-buffered, so a pull never writes to the buffer that the model is reading. A
//! `PendingGradient` is discarded and recomputed if the client reports it as unusable, or if the worker's
//! assigned data has changed.

use std::time::{Duration, Instant};

use windlass_common::wire::WorkerReport;
use windlass_process::Failure;

use crate::client::{BlockingClient, Gradient, Next};
use crate::emulation::Emulation;
use crate::models::Model;
use crate::progress::Progress;
use crate::training::{BatchLoader, check_loss, client_failure, microseconds};

/// A gradient that has been computed but not yet pushed.
struct PendingGradient {
    gradient: Gradient,
    loss: f32,
    /// The number of examples in the gradient's batch.
    examples: u32,
}

/// Runs the pipelined training loop on this worker's batches until the run is complete.
pub(crate) fn train(
    client: &mut BlockingClient,
    mut model: Box<dyn Model>,
    mut batches: BatchLoader<'_>,
) -> Result<WorkerReport, Failure> {
    client.enable_pipelining().map_err(client_failure)?;
    // The worker computes on one buffer while new parameters are received into the other.
    let mut buffers = [client.values(), client.values()];
    let mut progress = Progress::new(client.worker());
    let (mut waiting, mut holding) = (Duration::ZERO, Duration::ZERO);
    let incoming = client.pipeline_state().map_err(client_failure)?.incoming_buffer;
    let mut next = client.pull(&mut buffers[incoming]).map_err(client_failure)?;
    let mut emulation = Emulation::of_worker(client, next);
    let mut computed: Option<PendingGradient> = None;
    let mut thrown_away = 0_u64;
    let started = Instant::now();
    while let Next::Step(step) = next {
        let mut compute = |step, parameters: &[f32], client: &mut BlockingClient| {
            let step_started = emulation.begin();
            let (batch, examples) = batches.batch_for_step(step, client.assigned())?;
            let mut gradient = client.gradient();
            let loss = model.gradient(parameters, batch, &mut gradient);
            emulation.finish(step_started);
            Ok::<_, Failure>(PendingGradient { gradient, loss, examples })
        };
        let pipeline = client.pipeline_state().map_err(client_failure)?;
        let PendingGradient { gradient, loss, examples } = match computed.take() {
            Some(computed) if pipeline.is_gradient_usable => computed,
            unusable => {
                thrown_away += u64::from(unusable.is_some());
                client.discard_pipelined_gradient().map_err(client_failure)?;
                compute(step, &buffers[pipeline.latest_buffer], client)?
            }
        };
        check_loss(loss, step)?;
        progress.add(examples.into(), loss);
        let work = client.batch(examples, loss);
        let incoming = std::mem::take(&mut buffers[pipeline.incoming_buffer]);
        let exchange = client.push_pull_in_background(gradient, work, incoming).map_err(client_failure)?;
        computed = Some(compute(step.next(), &buffers[pipeline.latest_buffer], client)?);
        let wait_started = Instant::now();
        let hold;
        (next, buffers[pipeline.incoming_buffer], hold) =
            client.finish_background(exchange).map_err(client_failure)?;
        waiting += wait_started.elapsed();
        holding += hold.since(wait_started);
        if client.assigned() != batches.assigned() {
            // The pending gradient was computed on data that is no longer assigned to this worker.
            thrown_away += u64::from(computed.take().is_some());
        }
    }
    let mut report = progress.finish(emulation.computing(), started.elapsed());
    report.exchange_us = microseconds(waiting);
    report.held_us = microseconds(holding);
    tracing::info!(thrown_away, computing_s = emulation.computing().as_secs_f64(), "overlap");
    Ok(report)
}
