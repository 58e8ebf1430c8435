//! Defines the storage interface for checkpoints, and opens a store by its location.
//!
//! A `Store` holds files named `directory/file`. Writes are atomic, and both writes and deletions are durable
//! when they return. Checkpoints rely on this when they write their manifest last.

use std::fmt::Debug;
use std::io::Read;
use std::sync::Arc;

use crate::content::ByteChunks;
use crate::error::StoreError;
use crate::local::LocalStore;

/// A file that is open for reading.
#[allow(missing_debug_implementations, reason = "a reader has none")]
pub struct StoredFile<'a> {
    /// The file's path or URL, for use in messages.
    pub location: String,
    /// The file's length, in bytes.
    pub bytes: u64,
    /// A reader for the file's contents.
    pub reader: Box<dyn Read + 'a>,
}

/// A storage backend for checkpoint files, whose names have the form `directory/file`. Every implementation
/// is tested by the same conformance suite.
pub trait Store: Send + Sync + Debug {
    /// Atomically writes a file that is `bytes` long, replacing any existing file with that name. The file is
    /// durable when this returns.
    ///
    /// # Errors
    /// If the write fails, `pieces` yields an error, or the name is invalid. An existing file is then
    /// unchanged.
    fn put_pieces(&self, name: &str, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError>;

    /// Opens a file for reading.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the file does not exist, or another error if it cannot be read.
    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError>;

    /// Writes a file from parts in memory.
    ///
    /// # Errors
    /// In the same cases as [`Self::put_pieces`].
    fn put(&self, name: &str, parts: &[&[u8]]) -> Result<(), StoreError> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.put_pieces(name, bytes, &mut parts.iter().map(|&part| Ok(part.into())))
    }

    /// Reads a whole file into memory.
    ///
    /// # Errors
    /// In the same cases as [`Self::open`].
    fn read(&self, name: &str) -> Result<Vec<u8>, StoreError> {
        let StoredFile { location, bytes, mut reader } = self.open(name)?;
        let mut content = vec![0; bytes as usize];
        reader.read_exact(&mut content).map_err(|error| StoreError::failed("read", location, &error))?;
        Ok(content)
    }

    /// Returns the sorted names of all completely written files. The list is empty for a store that has never
    /// been written to.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn list(&self) -> Result<Vec<String>, StoreError>;

    /// Durably removes a file. A missing file is not an error.
    ///
    /// # Errors
    /// If the file cannot be removed, or the name is invalid.
    fn delete(&self, name: &str) -> Result<(), StoreError>;

    /// Checks that the store is writable, without leaving a file behind.
    ///
    /// # Errors
    /// If a test file cannot be written or removed.
    fn probe(&self) -> Result<(), StoreError> {
        let name = format!("try-out/{}", std::process::id());
        self.put(&name, &[b"x"])?;
        self.delete(&name)
    }

    /// Returns the store's location, for use in messages.
    fn place(&self) -> String;

    /// Removes temporary files left by crashed writers. The directory `except`, which is being written to, is
    /// skipped.
    ///
    /// # Errors
    /// If the files cannot be removed.
    fn sweep(&self, except: Option<&str>) -> Result<(), StoreError> {
        let _ = except;
        Ok(())
    }
}

/// Opens the store at `location`, without reading or creating anything.
///
/// The location is a directory path or, with the `object-store` feature, `s3://BUCKET/PREFIX`,
/// `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`.
///
/// # Errors
/// If the location is invalid or unsupported.
pub fn open(location: &str) -> Result<Arc<dyn Store>, StoreError> {
    let error = |reason: &str| StoreError::InvalidLocation {
        location: location.to_owned(),
        reason: reason.to_owned(),
    };
    match location.split_once("://") {
        None if location.is_empty() => Err(error("the location is empty; hint: use the path of a directory")),
        None => Ok(Arc::new(LocalStore::new(location))),
        Some(("s3" | "gs" | "az", _)) => remote(location),
        Some(_) => Err(error(
            "unknown URL scheme; hint: use the path of a directory, or s3://, gs:// or az:// with a \
                 bucket and a prefix",
        )),
    }
}

#[cfg(feature = "object-store")]
fn remote(location: &str) -> Result<Arc<dyn Store>, StoreError> {
    Ok(Arc::new(crate::remote::ObjectStore::open(location)?))
}

#[cfg(not(feature = "object-store"))]
fn remote(location: &str) -> Result<Arc<dyn Store>, StoreError> {
    let reason = "this build has no object store support; hint: install the wheel, or build with `--features \
         object-store`";
    Err(StoreError::InvalidLocation { location: location.to_owned(), reason: reason.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_scheme_selects_the_store() {
        assert_eq!(open("some/folder").unwrap().place(), "some/folder");
        for wrong in ["", "http://host/x", "ftp://x", "S3://bucket"] {
            assert!(matches!(open(wrong), Err(StoreError::InvalidLocation { .. })), "{wrong}");
        }
    }

    #[cfg(not(feature = "object-store"))]
    #[test]
    fn build_without_object_stores_names_the_feature() {
        for location in ["s3://bucket/x", "gs://bucket", "az://container/x"] {
            let error = open(location).unwrap_err().to_string();
            assert!(error.starts_with(location) && error.contains("--features object-store"), "{error}");
        }
    }
}
