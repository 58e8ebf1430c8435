//! Pushes a gradient while another library is still computing it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytemuck::cast_slice;
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;
use windlass_common::codec::Codec;
use windlass_common::ids::Step;
use windlass_common::wire::RowGradients;
use windlass_transport::{Pool, bytes_of};
use windlass_worker_core::Work;

use super::blocking::BlockingClient;
use super::error::ClientError;
use super::request::Next;
use super::streaming::{GradientChunk, StreamedParameters};

/// A push that sends each variable's gradient as the backward pass computes it, from the last variable to the
/// first.
///
/// The client can make no other request until the push has ended. If the push is dropped before then, the
/// client can only be closed.
#[derive(Debug)]
pub struct OverlappedPush {
    gradient_sender: UnboundedSender<GradientChunk>,
    /// The next step's parameters, as they arrive from the shards.
    incoming: StreamedParameters,
    /// Reusable buffers into which parts of the gradient are copied for sending.
    pool: Pool,
    codec: Codec,
    /// The start offsets of the variables that have not been sent yet. Empty if the codec needs the whole
    /// gradient.
    unsent_offsets: Vec<usize>,
    /// The gradient has been sent from this offset to its end.
    from: usize,
    step: Step,
    /// The work that the push reports and its learning rate override, in case it has to be repeated.
    work: (Work, Option<f32>),
    /// The attached row gradients, in case the push has to be repeated.
    rows: Arc<[Vec<RowGradients>]>,
}

impl OverlappedPush {
    /// Begins a push for `work`. If `learning_rate` is `None`, the plan's learning rate applies.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn begin(
        client: &mut BlockingClient,
        work: Work,
        learning_rate: Option<f32>,
    ) -> Result<Self, ClientError> {
        let inner = client.client()?;
        inner.set_rate(learning_rate);
        let codec = inner.plan().codecs.push;
        let unsent_offsets = match codec.is_elementwise() {
            true => inner.layout.ranges().map(|variable| variable.start).collect(),
            false => Vec::new(),
        };
        let (step, from, pool) =
            (inner.core.pulled_step(), inner.layout.total() as usize, inner.pool.clone());
        let rows = Arc::clone(&inner.attached_rows);
        let (gradient_sender, incoming) = client.push_pull_streamed(work, !codec.is_elementwise())?;
        Ok(Self {
            gradient_sender,
            incoming,
            pool,
            codec,
            unsent_offsets,
            from,
            step,
            work: (work, learning_rate),
            rows,
        })
    }

    /// Sends the unsent part of the gradient from the variable with this index onward. That part must not
    /// change afterward.
    ///
    /// # Panics
    /// If the gradient is shorter than the model.
    pub fn send_from(&mut self, variable: usize, gradient: &[f32]) {
        let Some(range) = self.take_unsent(variable) else { return };
        let (from, mut values) = (range.start, self.pool.take(range.len()));
        values.copy_from_slice(&gradient[range]);
        // If the exchange has already failed, `end` returns the cause.
        let _ = self.gradient_sender.send(match self.codec {
            Codec::F32 => GradientChunk::Shared { from, bytes: bytes_of(Arc::new(values)) },
            _ => GradientChunk::Part { from, values },
        });
    }

    /// Like [`send_from`](Self::send_from), but takes the gradient as shared bytes. If the push codec is
    /// `f32`, the bytes are not copied.
    ///
    /// # Panics
    /// If the gradient is shorter than the model, or is not aligned for `f32`.
    pub fn send_shared_from(&mut self, variable: usize, gradient: &Bytes) {
        if self.codec != Codec::F32 {
            return self.send_from(variable, cast_slice(gradient));
        }
        let Some(Range { start, end }) = self.take_unsent(variable) else { return };
        let _ = self
            .gradient_sender
            .send(GradientChunk::Shared { from: start, bytes: gradient.slice(start * 4..end * 4) });
    }

    fn take_unsent(&mut self, variable: usize) -> Option<Range<usize>> {
        let from = *self.unsent_offsets.get(variable)?;
        self.unsent_offsets.truncate(variable);
        Some(from..std::mem::replace(&mut self.from, from))
    }

    /// Sends the rest of the gradient, and pulls the parameters for the next step. If the step has not
    /// advanced, the gradient is pushed again.
    ///
    /// # Errors
    /// See [`BlockingClient::push_pull_surely`].
    pub fn end(
        mut self,
        client: &mut BlockingClient,
        gradient: &[f32],
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        let wait_started = Instant::now();
        client.timeline().end_overlap(wait_started);
        ClientError::check_elements(client.values, gradient.len())?;
        ClientError::check_elements(client.values, parameters.len())?;
        self.send_from(0, gradient);
        let _ = self.gradient_sender.send(match self.codec.is_elementwise() {
            true => GradientChunk::End,
            false => GradientChunk::Whole(client.concat_gradient(&[gradient])?),
        });
        let (done, _) = self.incoming.finish(parameters)?;
        let encoding = done.encode_time;
        let next = client.finish_streamed(done)?;
        let times = &mut client.client()?.timing;
        times.record_exchange(wait_started, times.encode_time - encoding);
        match next {
            Next::Step(step) if step == self.step => {
                let inner = client.client()?;
                inner.attached_rows = self.rows;
                inner.core.repeat_push();
                client.push_pull_surely(&[gradient], self.work, parameters)
            }
            next => Ok(next),
        }
    }
}
