//! Pushes a gradient while another library is still computing it.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc::UnboundedSender;
use windlass_common::ids::Step;
use windlass_common::wire::RowGradients;
use windlass_transport::Pool;
use windlass_worker_core::Work;

use super::blocking::BlockingClient;
use super::error::ClientError;
use super::request::Next;
use super::streaming::{GradientChunk, StreamedValues};

/// A push whose variables leave one by one, from the last to the first, as a backward pass makes them.
///
/// Its client can do nothing else until it has ended. If it is dropped before, the client can only be closed.
#[derive(Debug)]
pub struct OverlappedPush {
    tell: UnboundedSender<GradientChunk>,
    coming: StreamedValues,
    pool: Pool,
    /// Where the variables begin that have not left yet; empty if the codec needs the whole gradient.
    starts: Vec<usize>,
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
    pub fn begin(client: &mut BlockingClient, work: Work, rate: Option<f32>) -> Result<Self, ClientError> {
        let inner = client.client()?;
        inner.set_rate(rate);
        let starts = match inner.plan().codecs.push.is_elementwise() {
            true => inner.layout.ranges().map(|variable| variable.start).collect(),
            false => Vec::new(),
        };
        let (step, from, pool) = (inner.step(), inner.layout.total() as usize, inner.pool.clone());
        let rows = Arc::clone(&inner.attached_rows);
        let (tell, coming) = client.push_pull_in_parts(work)?;
        Ok(Self { tell, coming, pool, starts, from, step, work: (work, rate), rows })
    }

    /// Sends what has not left yet of the gradient, from this variable on. It must not change there any more.
    ///
    /// # Panics
    /// If the gradient is shorter than the model.
    pub fn send_from(&mut self, variable: usize, gradient: &[f32]) {
        let Some(&from) = self.starts.get(variable) else { return };
        self.starts.truncate(variable);
        let mut values = self.pool.take(self.from - from);
        values.copy_from_slice(&gradient[from..self.from]);
        self.from = from;
        // If the client has stopped, the end of the exchange says why.
        let _ = self.tell.send(GradientChunk::Part { from, values });
    }

    /// Sends the rest, and fetches the values for the next step.
    ///
    /// # Errors
    /// As [`BlockingClient::push_pull_surely`], which it ends like.
    pub fn end(
        mut self,
        client: &mut BlockingClient,
        gradient: &[f32],
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        let waiting = Instant::now();
        client.timeline().catches_up(waiting);
        let whole = client.gradient_of(&[gradient])?;
        if values.len() != whole.len() {
            return Err(ClientError::Length { expected: whole.len(), found: values.len() });
        }
        self.send_from(0, gradient);
        let _ = self.tell.send(GradientChunk::Whole(whole));
        let (done, _) = self.coming.finish(values)?;
        let encoding = done.encoding;
        let next = client.done(done)?;
        let times = &mut client.client()?.times;
        times.exchanged_since(waiting, times.encoding - encoding);
        match next {
            Next::Step(step) if step == self.step => {
                client.client()?.attached_rows = self.rows;
                client.push_pull_surely(&[gradient], self.work, values)
            }
            next => Ok(next),
        }
    }
}
