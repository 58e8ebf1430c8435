//! Averages gradients in place, starting while the backward pass is still computing the remaining gradients.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use windlass_worker_core::collective::{Gathered, InPlace, Piece};

use super::{BlockingClient, InterruptibleClient, reclaim_client};
use crate::client::error::ClientError;
use crate::client::group::ReduceInput;

/// An all-reduce that overwrites its input tensors with their mean across workers, in an averaging run.
///
/// After [`send`](Self::send), the client can make no other request until the reduce has
/// [finished](Self::finish). If the reduce is dropped before then, the client can only be closed.
#[derive(Debug)]
pub struct InPlaceReduce {
    /// Passes the tensors, and then the note, to the reduce as the caller supplies them.
    input_sender: mpsc::UnboundedSender<ReduceInput>,
    state: ReduceState,
}

/// Whether an in-place reduce has yet to start or is running in the background.
#[derive(Debug)]
enum ReduceState {
    Unsent(ReduceRequest),
    Running(oneshot::Receiver<Result<Gathered, ClientError>>),
}

/// The arguments of an in-place reduce, stored until it starts.
#[derive(Debug)]
struct ReduceRequest {
    /// The call's settings, such as its tensor lengths and weight. The tensors arrive separately.
    input: InPlace,
    /// What the caller is doing, as a phrase that completes "worker 1 is ..." in diagnostics.
    tag: String,
    /// Yields the tensors, and then the note, as the caller supplies them.
    input_receiver: mpsc::UnboundedReceiver<ReduceInput>,
}

impl ReduceRequest {
    async fn run(self, inner: &mut InterruptibleClient) -> Result<Gathered, ClientError> {
        inner.interrupt.race(inner.client.reduce_in_place(self.input, &self.tag, self.input_receiver)).await
    }
}

impl InPlaceReduce {
    /// Prepares the reduce without sending anything. `tag` completes the phrase "worker 1 is ...".
    pub fn new(input: InPlace, tag: &str) -> Self {
        let (input_sender, input_receiver) = mpsc::unbounded_channel();
        Self {
            input_sender,
            state: ReduceState::Unsent(ReduceRequest { input, tag: tag.to_owned(), input_receiver }),
        }
    }

    /// Supplies the next tensors, which are exchanged in the background. A simulated run only computes that overlap.
    ///
    /// # Errors
    /// If the client can no longer be used. Errors of the exchange are returned by [`finish`](Self::finish).
    pub fn send(&mut self, client: &mut BlockingClient, pieces: Vec<Piece>) -> Result<(), ClientError> {
        self.supply_all(pieces);
        client.timeline.stamps().mark_streamed();
        if client.plan.is_simulated() || matches!(self.state, ReduceState::Running(_)) {
            return Ok(());
        }
        let (done, result) = oneshot::channel();
        let ReduceState::Unsent(request) = std::mem::replace(&mut self.state, ReduceState::Running(result))
        else {
            unreachable!("the call was not running")
        };
        client.spawn_exchange(|mut inner| async move {
            // The receiver is gone if the call has been abandoned.
            let _ = done.send(request.run(&mut inner).await);
            inner
        })
    }

    /// Supplies the remaining tensors, and waits until every tensor holds its mean. The note is a few opaque
    /// bytes that the call delivers to all members.
    ///
    /// # Errors
    /// The errors of [`BlockingClient::reduce`], or if the tensors do not have the declared lengths.
    pub fn finish(
        self,
        client: &mut BlockingClient,
        pieces: Vec<Piece>,
        note: &[u8],
    ) -> Result<Gathered, ClientError> {
        client.timeline.end_overlap(Instant::now());
        self.supply_all(pieces);
        let _ = self.input_sender.send(ReduceInput::Note(note.to_vec()));
        let driver = Arc::clone(&client.driver);
        let inner = reclaim_client(&mut client.slot, &driver)?;
        match self.state {
            ReduceState::Unsent(request) => driver.drive(request.run(inner)),
            ReduceState::Running(mut result) => result.try_recv().map_err(|_| ClientError::Interrupted)?,
        }
    }

    fn supply_all(&self, pieces: Vec<Piece>) {
        for piece in pieces {
            // Sending fails if the call has already failed, and `finish` then returns the cause.
            let _ = self.input_sender.send(ReduceInput::Piece(piece));
        }
    }
}
