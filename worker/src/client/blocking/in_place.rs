//! Averages gradients in place, starting while the backward pass still computes the later ones.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use windlass_worker_core::collective::{Gathered, InPlace, Piece};

use super::{BlockingClient, Inner, here};
use crate::client::error::ClientError;
use crate::client::group::Supply;

/// A reduce of an averaging run that overwrites its tensors with their mean.
///
/// After [`send`](Self::send), its client can do nothing else until it has [finished](Self::finish). If it is dropped
/// before that, the client can only be closed.
#[derive(Debug)]
pub struct InPlaceReduce {
    supply: mpsc::UnboundedSender<Supply>,
    state: State,
}

#[derive(Debug)]
enum State {
    Unsent(Request),
    Running(oneshot::Receiver<Result<Gathered, ClientError>>),
}

#[derive(Debug)]
struct Request {
    input: InPlace,
    tag: String,
    supplied: mpsc::UnboundedReceiver<Supply>,
}

impl Request {
    async fn run(self, inner: &mut Inner) -> Result<Gathered, ClientError> {
        inner.interrupted.or(inner.client.reduce_in_place(self.input, &self.tag, self.supplied)).await
    }
}

impl InPlaceReduce {
    /// Describes the call, but sends nothing yet. `tag` completes the phrase "worker 1 is ...".
    pub fn new(input: InPlace, tag: &str) -> Self {
        let (supply, supplied) = mpsc::unbounded_channel();
        Self { supply, state: State::Unsent(Request { input, tag: tag.to_owned(), supplied }) }
    }

    /// Hands over the next tensors, which another thread then exchanges.
    ///
    /// # Errors
    /// If the client can no longer be used. Errors of the exchange are returned by [`finish`](Self::finish).
    pub fn send(&mut self, client: &mut BlockingClient, pieces: Vec<Piece>) -> Result<(), ClientError> {
        self.supply_all(pieces);
        if let State::Running(_) = self.state {
            return Ok(());
        }
        let (done, result) = oneshot::channel();
        let State::Unsent(request) = std::mem::replace(&mut self.state, State::Running(result)) else {
            unreachable!("the call was not running")
        };
        client.behind(|mut inner| async move {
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
        let _ = self.supply.send(Supply::Note(note.to_vec()));
        let driver = Arc::clone(&client.driver);
        let inner = here(&mut client.place, &driver)?;
        match self.state {
            State::Unsent(request) => driver.drive(request.run(inner)),
            State::Running(mut result) => result.try_recv().map_err(|_| ClientError::Interrupted)?,
        }
    }

    fn supply_all(&self, pieces: Vec<Piece>) {
        for piece in pieces {
            // If the call has failed, its result says why.
            let _ = self.supply.send(Supply::Piece(piece));
        }
    }
}
