//! Defines what a store of files must do, and opens one by its location.

use std::fmt::Debug;
use std::io::Read;
use std::sync::Arc;

use crate::content::ByteChunks;
use crate::error::StoreError;
use crate::local::LocalStore;

/// A file that is open for reading.
#[allow(missing_debug_implementations, reason = "a reader has none")]
pub struct StoredFile<'a> {
    /// Its path or URL, for messages.
    pub location: String,
    /// Its length.
    pub bytes: u64,
    /// Its content.
    pub reader: Box<dyn Read + 'a>,
}

/// A store of files. Names are `folder/file`. One conformance suite runs on every implementation.
pub trait Store: Send + Sync + Debug {
    /// Writes a file of this length, whole or not at all, in place of the one that had this name. The file is durable
    /// when this returns.
    ///
    /// # Errors
    /// If it could not be written, a piece is an error, or the name is not valid. The old file then stays as it was.
    fn put_pieces(&self, name: &str, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError>;

    /// Opens a file for reading.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is none of this name; others if it could not be read.
    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError>;

    /// Writes a file from parts in memory.
    ///
    /// # Errors
    /// As [`Self::put_pieces`].
    fn put(&self, name: &str, parts: &[&[u8]]) -> Result<(), StoreError> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.put_pieces(name, bytes, &mut parts.iter().map(|&part| Ok(part.into())))
    }

    /// Reads a whole file into memory.
    ///
    /// # Errors
    /// As [`Self::open`].
    fn read(&self, name: &str) -> Result<Vec<u8>, StoreError> {
        let StoredFile { location, bytes, mut reader } = self.open(name)?;
        let mut content = vec![0; bytes as usize];
        reader.read_exact(&mut content).map_err(|error| StoreError::failed("read", location, &error))?;
        Ok(content)
    }

    /// The name of every whole file, sorted. A store that nothing was written to has none.
    ///
    /// # Errors
    /// If it could not be read.
    fn list(&self) -> Result<Vec<String>, StoreError>;

    /// Removes a file, durably. It is no error if there is none.
    ///
    /// # Errors
    /// If it could not be removed, or the name is not valid.
    fn delete(&self, name: &str) -> Result<(), StoreError>;

    /// Checks that files can be written, and leaves none.
    ///
    /// # Errors
    /// If they cannot.
    fn try_out(&self) -> Result<(), StoreError> {
        let name = format!("try-out/{}", std::process::id());
        self.put(&name, &[b"x"])?;
        self.delete(&name)
    }

    /// The location, for messages.
    fn place(&self) -> String;

    /// Removes what writers that died have left, except in this folder, which is being written to.
    ///
    /// # Errors
    /// If it could not be removed.
    fn sweep(&self, except: Option<&str>) -> Result<(), StoreError> {
        let _ = except;
        Ok(())
    }
}

/// Opens a store: the path of a folder, or `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`,
/// `az://CONTAINER/PREFIX` in a build with the feature `object-store`. Nothing is read or made yet.
///
/// # Errors
/// If the location is of another kind.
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
