//! Stores files in a directory on a local or mounted file system.
//!
//! `LocalStore` and `write_file` write through a `TemporaryFile`, which is synced and then renamed, so
//! readers never see a partial file. Temporary files left by crashed writers are hidden from listings, and
//! are removed by `Store::sweep`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use crate::content::ByteChunks;
use crate::directory::{create_directory, parent_of, sync_directory};
use crate::error::StoreError;
use crate::name;
use crate::store::{Store, StoredFile};

/// The name suffix of a file that is still being written. Its name also starts with a dot.
const TEMPORARY_SUFFIX: &str = ".new";
/// The size of the buffer that coalesces small writes.
const WRITE_BUFFER_BYTES: usize = 1 << 16;

/// Returns a hash of the contents of a file, in hexadecimal.
///
/// # Errors
/// If the file cannot be read.
pub fn file_digest(path: &Path) -> io::Result<String> {
    let (mut file, mut hasher, mut buffer) = (File::open(path)?, Xxh3::new(), vec![0; 1 << 20]);
    while let count @ 1.. = file.read(&mut buffer)? {
        hasher.update(&buffer[..count]);
    }
    Ok(format!("{:032x}", hasher.digest128()))
}

/// A store in a directory, with one subdirectory per checkpoint.
///
/// Each file is written under a temporary name in its destination directory, synced and renamed. That
/// directory and its parent are then synced.
#[derive(Debug)]
pub struct LocalStore(PathBuf);

impl LocalStore {
    /// Creates a store at `path`. The directory is created on the first write.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    fn write(&self, directory: &str, file: &str, pieces: &mut ByteChunks<'_>) -> io::Result<()> {
        let directory = self.0.join(directory);
        create_directory(&directory)?;
        write_chunks(&directory.join(file), pieces)?;
        // The subdirectory may have been created by a process that crashed before syncing its parent.
        sync_directory(&self.0)
    }

    /// Returns the name and path of each subdirectory of the store.
    fn directories(&self) -> io::Result<Vec<(String, PathBuf)>> {
        let mut directories = Vec::new();
        for name in list_entries(&self.0)? {
            let path = self.0.join(&name);
            if name::is_valid_component(&name) && path.is_dir() {
                directories.push((name, path));
            }
        }
        Ok(directories)
    }

    fn files(&self) -> io::Result<Vec<String>> {
        let mut files = Vec::new();
        for (directory, path) in self.directories()? {
            for file in list_entries(&path)? {
                if name::is_valid_component(&file) && path.join(&file).is_file() {
                    files.push(format!("{directory}/{file}"));
                }
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    fn remove(&self, directory: &str, file: &str) -> io::Result<()> {
        let path = self.0.join(directory);
        if !was_present(fs::remove_file(path.join(file)))? {
            return Ok(());
        }
        sync_directory(&path)?;
        remove_if_empty(&path)
    }

    fn remove_temporaries(&self, except: Option<&str>) -> io::Result<()> {
        for (directory, path) in self.directories()? {
            if Some(directory.as_str()) == except {
                continue;
            }
            for file in list_entries(&path)? {
                if file.starts_with('.') && file.ends_with(TEMPORARY_SUFFIX) {
                    was_present(fs::remove_file(path.join(file)))?;
                }
            }
            remove_if_empty(&path)?;
        }
        Ok(())
    }

    /// Writes and removes a test file. Only the directory is made durable, because checkpoints will be
    /// written to it.
    fn check_writable(&self) -> io::Result<()> {
        create_directory(&self.0)?;
        let (file, _) = create_unique_temporary(&self.0, OsStr::new("try-out"))?;
        let written = fs::write(&file, "x");
        fs::remove_file(file)?;
        written
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }
}

impl Store for LocalStore {
    fn put_pieces(&self, name: &str, _: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError> {
        let (directory, file) = name::split_name(name)?;
        self.write(directory, file, pieces)
            .map_err(|error| StoreError::failed("write", self.path(name), &error))
    }

    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError> {
        name::split_name(name)?;
        let opened = File::open(self.0.join(name)).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(|error| match error.kind() {
            ErrorKind::NotFound => StoreError::Missing { location: self.place(), name: name.to_owned() },
            _ => StoreError::failed("read", self.path(name), &error),
        })?;
        Ok(StoredFile { location: self.path(name), bytes, reader: Box::new(file) })
    }

    fn list(&self) -> Result<Vec<String>, StoreError> {
        self.files().map_err(|error| StoreError::failed("list", self.place(), &error))
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        let (directory, file) = name::split_name(name)?;
        self.remove(directory, file).map_err(|error| StoreError::failed("delete", self.path(name), &error))
    }

    fn probe(&self) -> Result<(), StoreError> {
        self.check_writable().map_err(|error| StoreError::failed("write to", self.place(), &error))
    }

    fn place(&self) -> String {
        self.0.display().to_string()
    }

    fn sweep(&self, except: Option<&str>) -> Result<(), StoreError> {
        self.remove_temporaries(except).map_err(|error| StoreError::failed("clean up", self.place(), &error))
    }
}

/// Writes a file atomically and durably.
///
/// # Errors
/// If the file cannot be written. An existing file at `path` is then unchanged.
pub fn write_file(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    write_chunks(path, &mut parts.iter().map(|&part| Ok(part.into())))
}

fn write_chunks(path: &Path, pieces: &mut ByteChunks<'_>) -> io::Result<()> {
    let mut temporary = TemporaryFile::create(path)?;
    let mut writer = BufWriter::with_capacity(WRITE_BUFFER_BYTES, temporary.file());
    for piece in pieces {
        writer.write_all(&piece?)?;
    }
    writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    temporary.persist()
}

/// A temporary file that atomically replaces its target when persisted. It is removed if it is dropped before
/// that.
#[derive(Debug)]
pub(crate) struct TemporaryFile {
    file: File,
    /// The temporary path, or `None` once the file has been renamed.
    path: Option<PathBuf>,
    /// The final path, to which `persist` renames the file.
    target: PathBuf,
}

impl TemporaryFile {
    pub(crate) fn create(target: &Path) -> io::Result<Self> {
        let name = target
            .file_name()
            .ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "the path has no file name"))?;
        let (path, file) = create_unique_temporary(parent_of(target), name)?;
        Ok(Self { file, path: Some(path), target: target.to_owned() })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file and durably renames it to its target. This can be retried after an error.
    pub(crate) fn persist(&mut self) -> io::Result<()> {
        self.file.sync_all()?;
        if let Some(path) = &self.path {
            fs::rename(path, &self.target)?;
            self.path = None;
        }
        sync_directory(parent_of(&self.target))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // If removal fails inside a store, a later sweep deletes the file.
            let _ = fs::remove_file(path);
        }
    }
}

/// Creates a temporary file whose name is unique, even among concurrent writers of the same target.
fn create_unique_temporary(directory: &Path, file: &OsStr) -> io::Result<(PathBuf, File)> {
    let process = std::process::id();
    for attempt in 0_u64.. {
        let path = directory.join(format!(".{}.{process}-{attempt}{TEMPORARY_SUFFIX}", file.display()));
        match File::create_new(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
            Ok(file) => return Ok((path, file)),
        }
    }
    unreachable!("an unused temporary file name always exists")
}

/// Lists the names in a directory that are valid UTF-8, which includes all names that the store creates. A
/// missing directory counts as empty.
fn list_entries(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}

/// Removes a directory if it exists and is empty.
fn remove_if_empty(directory: &Path) -> io::Result<()> {
    match fs::remove_dir(directory) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        result => was_present(result).map(|_| ()),
    }
}

/// Converts the result of a removal into whether the file or directory existed.
fn was_present(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}
