//! Transfers large payloads between two processes of one node through shared memory.
//!
//! A connection can have a `Window`, which is a shared memory region with a set of pages for each direction.
//! A sender (`RecordWriter`) copies bytes into free pages, and writes their position to its QUIC stream. The
//! receiver (`PageReader`) frees the pages once they have been read. QUIC still handles headers, ordering
//! and liveness, and carries any payload for which the window has no room.
//!
//! A worker can avoid those copies by keeping its buffers in an `Arena`, which it lends to the server.
//!
//! The peer can write to the window or an arena at any time. Positions and lengths therefore come only from the stream,
//! and are validated. A faulty peer can corrupt the payloads of its own connection, as it could over QUIC,
//! but nothing else.

// Only Linux can create a window.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod arena;
#[cfg(target_os = "linux")]
mod handshake;
mod lending;
mod mapping;
mod memory_file;
mod records;
mod window;

pub use arena::{Arena, ArenaRange, Loan};
#[cfg(target_os = "linux")]
pub(crate) use handshake::{accept, offer};
pub use lending::Target;
pub(crate) use lending::{RANGE_BYTES, RANGES_MAX, RangeTable};
pub(crate) use records::{PageReader, RecordWriter};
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
