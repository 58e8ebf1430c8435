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

/// A push whose variables leave one by one, from the last to the first, as a backward pass makes them.
///
/// Its client can do nothing else until it has ended. If it is dropped before, the client can only be closed.
#[derive(Debug)]
pub struct OverlappedPush {
    gradient_sender: UnboundedSender<GradientChunk>,
    incoming: StreamedParameters,
    pool: Pool,
    codec: Codec,
    /// Where the variables begin that have not left yet; empty if the codec needs the whole gradient.
    unsent_offsets: Vec<usize>,
    /// The gradient has left from here on.
    from: usize,
    step: Step,
    work: (Work, Option<f32>),
    /// The attached row gradients, in case the push has to be repeated.
    rows: Arc<[Vec<RowGradients>]>,
}

impl OverlappedPush {
    /// Begins a push of this work, at a learning rate of its own or that of the plan.
    ///
    /// # Errors
    /// If the client is of no use any more.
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
        let (step, from, pool) = (inner.step(), inner.layout.total() as usize, inner.pool.clone());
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

    /// Sends what has not left yet of the gradient, from this variable on. It must not change there any more.
    ///
    /// # Panics
    /// If the gradient is shorter than the model.
    pub fn send_from(&mut self, variable: usize, gradient: &[f32]) {
        let Some(range) = self.take_unsent(variable) else { return };
        let (from, mut values) = (range.start, self.pool.take(range.len()));
        values.copy_from_slice(&gradient[range]);
        // If the client has stopped, the end of the exchange says why.
        let _ = self.gradient_sender.send(match self.codec {
            Codec::F32 => GradientChunk::Shared { from, bytes: bytes_of(Arc::new(values)) },
            _ => GradientChunk::Part { from, values },
        });
    }

    /// As [`send_from`](Self::send_from), for the bytes of the gradient. If pushes are f32, they are not copied.
    ///
    /// # Panics
    /// If the gradient is shorter than the model, or is not aligned as floats are.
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

    /// Sends the rest, and fetches the values for the next step.
    ///
    /// # Errors
    /// As [`BlockingClient::push_pull_surely`], which it ends like.
    pub fn end(
        mut self,
        client: &mut BlockingClient,
        gradient: &[f32],
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        let wait_started = Instant::now();
        client.timeline().catches_up(wait_started);
        let expected = client.values;
        if let Some(found) = [gradient.len(), parameters.len()].into_iter().find(|&len| len != expected) {
            return Err(ClientError::Length { expected, found });
        }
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
                client.client()?.attached_rows = self.rows;
                client.push_pull_surely(&[gradient], self.work, parameters)
            }
            next => Ok(next),
        }
    }
}
