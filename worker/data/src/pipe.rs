//! Opens a file or a pipe so that it can be read several times, and from any position.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// A nameless temporary copy of each pipe that this process has read.
static COPIES: Mutex<BTreeMap<PathBuf, Arc<File>>> = Mutex::new(BTreeMap::new());

/// Whether a path can be read only once, or only by this process.
pub fn is_pipe(path: &Path) -> bool {
    let is_descriptor = ["/dev/stdin", "/dev/fd", "/proc/self/fd"].iter().any(|own| path.starts_with(own));
    path.metadata().is_ok_and(|file| file.file_type().is_fifo() || is_descriptor && !file.is_dir())
}

/// Saves what a pipe has delivered to this process, so that other processes can read it.
///
/// # Errors
/// If the pipe cannot be read, or the file cannot be written.
pub fn save_pipe(pipe: &Path, file: &Path) -> io::Result<()> {
    // A resumed run may get the pipe from the very file that this replaces.
    let mut contents = SharedFile::open(pipe)?;
    let mut saved = File::create(file)?;
    io::copy(&mut contents, &mut saved)?;
    saved.sync_all()
}

/// An open file. Each clone reads from its own position.
#[derive(Clone, Debug)]
pub(crate) struct SharedFile {
    file: Arc<File>,
    position: u64,
    pub(crate) bytes: u64,
}

impl SharedFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = if is_pipe(path) { copy_of(path)? } else { Arc::new(File::open(path)?) };
        Ok(Self { bytes: file.metadata()?.len(), file, position: 0 })
    }

    /// A reader that begins at this byte.
    pub(crate) fn at(&self, position: u64) -> Self {
        Self { position, ..self.clone() }
    }
}

impl Read for SharedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.position)?;
        self.position += read as u64;
        Ok(read)
    }
}

fn copy_of(pipe: &Path) -> io::Result<Arc<File>> {
    let mut copies = COPIES.lock();
    if !copies.contains_key(pipe) {
        let mut copy = tempfile::tempfile()?;
        io::copy(&mut File::open(pipe)?, &mut copy)?;
        copies.insert(pipe.to_owned(), Arc::new(copy));
    }
    Ok(Arc::clone(&copies[pipe]))
}
