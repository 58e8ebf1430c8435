//! Moves large payloads between two processes of one node through memory that they share.
//!
//! A connection can have a window with a set of pages for each direction. A sender copies bytes into free pages, and
//! writes their position to its QUIC stream. The receiver frees the pages when it has read them. Headers, ordering and
//! liveness remain with QUIC, and so does any payload for which the window has no room.
//!
//! The peer can write to the window at any time. Positions and lengths therefore come only from the stream, and are
//! checked. A faulty peer can corrupt the payloads of its own connection, as it could over QUIC, but nothing else.

// Only Linux can create a window.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

#[cfg(target_os = "linux")]
mod handshake;
mod mapping;
mod records;
mod window;

#[cfg(target_os = "linux")]
pub(crate) use handshake::{accept, offer};
pub(crate) use records::{RecordReader, RecordWriter};
pub(crate) use window::WindowSlot;

#[cfg(not(target_os = "linux"))]
pub(crate) async fn offer(
    _: &mut quinn::SendStream,
    _: &WindowSlot,
    _: std::sync::Arc<tokio::sync::Semaphore>,
) -> std::io::Result<()> {
    Ok(())
}

#[cfg(not(target_os = "linux"))]
pub(crate) async fn accept(_: &quinn::Connection, _: &WindowSlot) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}
