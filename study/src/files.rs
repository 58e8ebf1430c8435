//! Reads files of a limited size, writes secrets, and takes locks.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::path::Path;

use tempfile::NamedTempFile;
use windlass_transport::PrivateKey;

use crate::error::StudyError;

/// The most bytes of a key, an identity or an invitation.
pub(crate) const SMALL_BYTES_MAX: u64 = 64 << 10;

/// Reads the text of a small file.
pub(crate) fn read_small(path: &Path) -> Result<String, StudyError> {
    let file = File::open(path).map_err(StudyError::reading(path))?;
    let bytes = read_at_most(&file, path, SMALL_BYTES_MAX)?;
    String::from_utf8(bytes).map_err(|_| StudyError::invalid(path)("it is not a text file".into()))
}

/// Reads the rest of an open file.
pub(crate) fn read_at_most(file: &File, path: &Path, limit: u64) -> Result<Vec<u8>, StudyError> {
    let mut bytes = Vec::new();
    file.take(limit + 1).read_to_end(&mut bytes).map_err(StudyError::reading(path))?;
    match bytes.len() as u64 > limit {
        true => Err(StudyError::invalid(path)(format!("it is larger than the limit of {limit} bytes"))),
        false => Ok(bytes),
    }
}

/// Replaces a file atomically and durably. Only its owner can read it.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<(), StudyError> {
    let written = temporary_for(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        persist(file, path)
    });
    written.map_err(StudyError::writing(path))
}

/// A file that [`persist`] can put in the place of `path`.
pub(crate) fn temporary_for(path: &Path) -> io::Result<NamedTempFile> {
    fs::create_dir_all(parent(path))?;
    NamedTempFile::new_in(parent(path))
}

pub(crate) fn persist(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(parent(path))?.sync_all()
}

/// Reads a private key, or generates and saves it.
pub(crate) fn load_or_generate_key(path: &Path) -> Result<PrivateKey, StudyError> {
    if !path.exists() {
        write_private(path, &PrivateKey::generate()?.to_pem())?;
    }
    PrivateKey::from_pem(&read_small(path)?).map_err(|error| StudyError::invalid(path)(error.to_string()))
}

/// Locks a file until the returned handle is closed. `conflict` describes the process that already holds the lock.
pub(crate) fn lock(path: &Path, conflict: impl FnOnce() -> String) -> Result<File, StudyError> {
    let file = fs::create_dir_all(parent(path)).and_then(|()| File::create(path));
    let file = file.map_err(StudyError::writing(path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(StudyError::Usage(format!("{}; hint: stop it first", conflict())))
        }
        Err(TryLockError::Error(error)) => Err(StudyError::writing(path)(error)),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
