//! Pushes a gradient while a device is still computing and encoding it.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use windlass_common::ids::Step;
use windlass_common::wire::RowGradients;
use windlass_worker_core::device::{DeviceFloats, Memory};
use windlass_worker_core::{DevicePush, Work};

use super::BlockingClient;
use crate::client::destination::PullDestination;
use crate::client::device::DeviceVariables;
use crate::client::error::ClientError;
use crate::client::request::Next;
use crate::client::streaming::GradientChunk;

/// The result of the exchange, and the destinations of its pull.
type Ended = (Result<Next, ClientError>, Box<dyn Memory<f32>>, DeviceVariables);

/// Like an [`OverlappedPush`](crate::client::OverlappedPush), with the buffers of
/// [`BlockingClient::push_pull_on_device`]. The pull may write to those at any time until the push has ended.
pub struct OverlappedDevicePush {
    chunks: mpsc::UnboundedSender<GradientChunk>,
    ended: oneshot::Receiver<Ended>,
    floats: Bytes,
    push: DevicePush,
    /// The start offsets of the variables that have not been sent yet.
    unsent_offsets: Vec<usize>,
    /// These are needed if the push has to be repeated.
    step: Step,
    work: (Work, Option<f32>),
    rows: Arc<[Vec<RowGradients>]>,
}

impl std::fmt::Debug for OverlappedDevicePush {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OverlappedDevicePush").field("step", &self.step).finish_non_exhaustive()
    }
}

impl OverlappedDevicePush {
    /// Begins a push. `residual` must be complete when it ends, and `device` is unusable until then.
    ///
    /// # Errors
    /// If the client can no longer be used, or if a buffer does not have the model's size.
    ///
    /// # Panics
    /// If the push codec needs the whole gradient.
    pub fn begin(
        client: &mut BlockingClient,
        floats: Bytes,
        (device, residual): (&mut DeviceVariables, Option<Arc<dyn DeviceFloats>>),
        work: (Work, Option<f32>),
        mut parameters: Box<dyn Memory<f32>>,
    ) -> Result<Self, ClientError> {
        assert!(client.plan.codecs.push.is_elementwise(), "the codec must encode each slice on its own");
        ClientError::check_elements(client.values, floats.len() / 4)?;
        ClientError::check_elements(client.values, (*parameters).as_ref().len())?;
        let inner = client.client()?;
        inner.set_rate(work.1);
        let unsent_offsets = inner.layout.ranges().map(|variable| variable.start).collect();
        let (step, rows) = (inner.core.pulled_step(), Arc::clone(&inner.attached_rows));
        let ((chunks, received), (sender, ended)) = (mpsc::unbounded_channel(), oneshot::channel());
        let push = DevicePush { variables: Arc::clone(&device.sent), residual };
        let (gradient, mut device) = ((received, Some(push.clone())), device.take());
        client.spawn_exchange(|mut inner| async move {
            let destination = PullDestination::Buffer((*parameters).as_mut(), Some(&mut device));
            let exchange = inner.client.push_pull_streamed(work.0, gradient, destination);
            let next = inner.interrupt.race(exchange).await;
            // The receiver is gone if the caller has abandoned its gradient.
            let _ = sender.send((next, parameters, device));
            inner
        })?;
        Ok(Self { chunks, ended, floats, push, unsent_offsets, step, work, rows })
    }

    /// Sends the unsent variables from this index onward, which must not change afterward.
    pub fn send_from(&mut self, variable: usize) {
        let Some(&from) = self.unsent_offsets.get(variable) else { return };
        self.unsent_offsets.truncate(variable);
        let (floats, variables) = (self.floats.clone(), Arc::clone(&self.push.variables));
        // If the exchange has already failed, `end` returns the cause.
        let _ = self.chunks.send(GradientChunk::BesideDevice { from, floats, variables });
    }

    /// Sends the rest, waits for the pull, and restores `device`. If the step has not advanced, the gradient is pushed
    /// again.
    ///
    /// # Errors
    /// See [`BlockingClient::push_pull_on_device`].
    pub fn end(
        mut self,
        client: &mut BlockingClient,
        device: &mut DeviceVariables,
    ) -> Result<Next, ClientError> {
        let wait_started = Instant::now();
        client.timeline.end_overlap(wait_started);
        self.send_from(0);
        let _ = self.chunks.send(GradientChunk::End);
        let timing = &mut client.client()?.timing;
        timing.record_exchange(wait_started, timing.encode_time);
        client.refresh_assignment();
        let (next, mut parameters, returned) = self.ended.try_recv().map_err(|_| ClientError::Interrupted)?;
        *device = returned;
        match next? {
            Next::Step(step) if step == self.step => {
                let inner = client.client()?;
                inner.attached_rows = self.rows;
                inner.core.repeat_push();
                let device = (device, self.push.residual);
                client.push_pull_on_device(&self.floats, device, self.work, (*parameters).as_mut())
            }
            next => Ok(next),
        }
    }
}
