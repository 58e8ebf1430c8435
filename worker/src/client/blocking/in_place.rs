//! Averages gradients in place, starting while the backward pass still computes the later ones.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use windlass_worker_core::collective::{Gathered, InPlace, Piece};

use super::{BlockingClient, InterruptibleClient, reclaim_client};
use crate::client::error::ClientError;
use crate::client::group::ReduceInput;

/// A reduce of an averaging run that overwrites its tensors with their mean.
///
/// After [`send`](Self::send), its client can do nothing else until it has [finished](Self::finish). If it is dropped
/// before that, the client can only be closed.
#[derive(Debug)]
pub struct InPlaceReduce {
    input_sender: mpsc::UnboundedSender<ReduceInput>,
    state: ReduceState,
}

#[derive(Debug)]
enum ReduceState {
    Unsent(ReduceRequest),
    Running(oneshot::Receiver<Result<Gathered, ClientError>>),
}

#[derive(Debug)]
struct ReduceRequest {
    input: InPlace,
    tag: String,
    input_receiver: mpsc::UnboundedReceiver<ReduceInput>,
}

impl ReduceRequest {
    async fn run(self, inner: &mut InterruptibleClient) -> Result<Gathered, ClientError> {
        inner.interrupt.race(inner.client.reduce_in_place(self.input, &self.tag, self.input_receiver)).await
    }
}

impl InPlaceReduce {
    /// Describes the call, but sends nothing yet. `tag` completes the phrase "worker 1 is ...".
    pub fn new(input: InPlace, tag: &str) -> Self {
        let (input_sender, input_receiver) = mpsc::unbounded_channel();
        Self {
            input_sender,
            state: ReduceState::Unsent(ReduceRequest { input, tag: tag.to_owned(), input_receiver }),
        }
    }

    /// Hands over the next tensors, which another thread then exchanges.
    ///
    /// # Errors
    /// If the client can no longer be used. Errors of the exchange are returned by [`finish`](Self::finish).
    pub fn send(&mut self, client: &mut BlockingClient, pieces: Vec<Piece>) -> Result<(), ClientError> {
        self.supply_all(pieces);
        if let ReduceState::Running(_) = self.state {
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

    /// Hands over the remaining tensors and the note, and waits until every tensor holds its mean.
    ///
    /// # Errors
    /// As [`BlockingClient::reduce`], and if the tensors do not have the announced lengths.
    pub fn finish(
        self,
        client: &mut BlockingClient,
        pieces: Vec<Piece>,
        note: &[u8],
    ) -> Result<Gathered, ClientError> {
        client.timeline.catches_up(Instant::now());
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
            // If the call has failed, its result says why.
            let _ = self.input_sender.send(ReduceInput::Piece(piece));
        }
    }
}
