//! The memory that two processes share.

#[path = "../../../../../common/transport/src/shared_memory/arena.rs"]
mod arena;
#[path = "../../../../../common/transport/src/shared_memory/lending.rs"]
mod lending;
#[path = "../../../../../common/transport/src/shared_memory/mapping.rs"]
mod mapping;
#[path = "../../../../../common/transport/src/shared_memory/memory_file.rs"]
mod memory_file;
#[path = "../../../../../common/transport/src/shared_memory/records.rs"]
mod records;
#[path = "../../../../../common/transport/src/shared_memory/window.rs"]
mod window;

use std::fs::File;
use std::sync::{Arc, LazyLock};

use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};

pub(crate) use lending::{RANGE_BYTES, RANGES_MAX, Target};
use mapping::Mapping;
pub(crate) use records::PageReader;
pub(crate) use window::WindowSlot;
use window::{Side, Window};

pub(crate) const CONTROL_BYTES: usize = mapping::CONTROL_BYTES;
pub(crate) const WINDOW_BYTES: usize = window::WINDOW_BYTES;

/// Returns a sealed file with the size of a window.
pub(crate) fn allocate() -> File {
    memory_file::allocate(CONTROL_BYTES + WINDOW_BYTES).unwrap()
}

/// Maps a file as a worker's window. The worker reads the first half of the pages.
pub(crate) fn map(file: &File) -> WindowSlot {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_io().build().unwrap());
    let _context = RUNTIME.enter();
    let (doorbell, _) = UnixStream::pair().unwrap();
    Arc::new(Window::new(Mapping::new(file).unwrap(), Side::Worker, doorbell).into())
}
