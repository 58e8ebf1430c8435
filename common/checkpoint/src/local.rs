//! Stores files in a folder of this machine, or in a mounted one.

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

/// The end of a file's name until the file is whole. The name also begins with a point.
const TEMPORARY_SUFFIX: &str = ".new";
/// Small parts are collected to this many bytes before they are written.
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

/// A folder with one folder for each checkpoint.
///
/// A file is written under another name in its own folder, synced and renamed. Then its folder and the folder
/// above are synced.
#[derive(Debug)]
pub struct LocalStore(PathBuf);

impl LocalStore {
    /// The store in this folder, which is made when something is written.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    fn write(&self, directory: &str, file: &str, pieces: &mut ByteChunks<'_>) -> io::Result<()> {
        let directory = self.0.join(directory);
        create_directory(&directory)?;
        write_chunks(&directory.join(file), pieces)?;
        // The folder may have been made by a process that died before it synced the folder above.
        sync_directory(&self.0)
    }

    /// The folders of the store, with their names.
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

    /// Writes a file and removes it. Only the folder has to last, since checkpoints will be written to it.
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

    fn try_out(&self) -> Result<(), StoreError> {
        self.check_writable().map_err(|error| StoreError::failed("write to", self.place(), &error))
    }

    fn place(&self) -> String {
        self.0.display().to_string()
    }

    fn sweep(&self, except: Option<&str>) -> Result<(), StoreError> {
        self.remove_temporaries(except).map_err(|error| StoreError::failed("clean up", self.place(), &error))
    }
}

/// Writes a file whole or not at all, and durably.
///
/// # Errors
/// If it cannot be written. An earlier file of this name then stays as it was.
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

/// A file that replaces another one when it is complete. If it is dropped before that, it is removed.
#[derive(Debug)]
pub(crate) struct TemporaryFile {
    file: File,
    /// `None` once it has been renamed.
    path: Option<PathBuf>,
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

    /// Makes the file durable under the name of its target. This can be repeated after an error.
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
            // A file that stays in a store is swept later.
            let _ = fs::remove_file(path);
        }
    }
}

/// Makes a temporary file that no other writer uses, not even one that writes the same file.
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
    unreachable!("there are more numbers than files")
}

/// The names in a folder that are valid UTF-8, as all of ours are. A folder that does not exist has none.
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

/// Removes a folder, unless something is in it or it is gone already.
fn remove_if_empty(directory: &Path) -> io::Result<()> {
    match fs::remove_dir(directory) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        result => was_present(result).map(|_| ()),
    }
}

/// Whether the file or folder was there to be removed.
fn was_present(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}
