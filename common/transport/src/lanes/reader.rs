//! Receives the payloads of a stream from the lanes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use quinn::StreamId;

use super::Lanes;
use super::inboxes::Pieces;
use crate::frame::FrameError;

/// Takes the pieces of one stream from the lanes.
#[derive(Debug)]
pub(crate) struct LaneReader {
    lanes: Arc<Lanes>,
    stream: StreamId,
    claimed: HashMap<usize, Pieces>,
}

impl LaneReader {
    pub(crate) fn new(lanes: &Arc<Lanes>, stream: StreamId) -> Self {
        lanes.inboxes.open(stream);
        Self { lanes: Arc::clone(lanes), stream, claimed: HashMap::new() }
    }

    /// Whether the peer may be using lanes.
    pub(crate) fn is_in_use(&self) -> bool {
        self.lanes.is_requested.load(Relaxed)
    }

    /// Returns the stream's next piece on this lane. This method is cancel safe.
    pub(crate) async fn next(&mut self, lane: usize) -> Result<Bytes, FrameError> {
        let Lanes { inboxes, main, .. } = &*self.lanes;
        loop {
            if let Some(pieces) = self.claimed.get_mut(&lane) {
                return match pieces.recv().await.ok_or(FrameError::MissingPiece)? {
                    // The main connection ends too, and has the reason.
                    Err(FrameError::Lost(_)) => Err(FrameError::Lost(main.closed().await.into())),
                    piece => piece,
                };
            }
            let arrived = inboxes.arrived.notified();
            match inboxes.claim(self.stream, lane) {
                Some(pieces) => _ = self.claimed.insert(lane, pieces),
                None => tokio::select! {
                    biased;
                    () = arrived => {}
                    lost = main.closed() => return Err(FrameError::Lost(lost.into())),
                },
            }
        }
    }
}

impl Drop for LaneReader {
    fn drop(&mut self) {
        self.lanes.inboxes.close(self.stream);
    }
}
