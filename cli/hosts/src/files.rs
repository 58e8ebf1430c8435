//! Copies files over a channel, with their modes and modification times.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use tempfile::NamedTempFile;
use windlass_checkpoint::file_digest;
use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};

use super::channel::{CHUNK_BYTES, Sender};
use super::message::{FileEntry, Message};

/// A mode without the bits with which a file would run as another user.
const PERMISSION_BITS: u32 = 0o777;

impl FileEntry {
    /// The regular file at this path, if there is one.
    pub(super) fn at(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some(Self {
            path: path.to_owned(),
            bytes: metadata.len(),
            modified: metadata.modified().ok()?,
            mode: metadata.permissions().mode() & PERMISSION_BITS,
        })
    }

    /// Whether this machine has the same file.
    pub(super) fn is_here(&self) -> bool {
        Self::at(&self.path).as_ref() == Some(self)
    }

    /// Whether this machine's file at the same path has the same contents, which have this digest.
    pub(super) fn has_contents(&self, digest: &str) -> bool {
        Self::at(&self.path).is_some_and(|own| own.bytes == self.bytes)
            && file_digest(&self.path).is_ok_and(|own| own == digest)
    }

    /// Gives this machine's file at the same path this mode and time.
    pub(super) fn restore_metadata(&self) -> io::Result<()> {
        if Self::at(&self.path).is_some_and(|own| own == *self && own.mode == self.mode) {
            return Ok(());
        }
        self.set_metadata(&File::open(&self.path)?)
    }

    fn set_metadata(&self, file: &File) -> io::Result<()> {
        // A file system without modes may reject this.
        let _ = file.set_permissions(Permissions::from_mode(self.mode & PERMISSION_BITS));
        file.set_modified(self.modified)
    }
}

/// Sends those of the files that still exist.
pub(super) async fn send(paths: &[PathBuf], sender: &Sender) -> Outcome<()> {
    for entry in paths.iter().filter_map(|path| FileEntry::at(path)) {
        send_as(&entry.path.clone(), entry, sender).await?;
    }
    Ok(())
}

/// Sends the contents of `source` as this entry.
pub(super) async fn send_as(source: &Path, entry: FileEntry, sender: &Sender) -> Outcome<()> {
    let unreadable = format!("could not read {}", source.display());
    let mut file = File::open(source).or_fail(Exit::Input, &unreadable)?;
    sender.send(Message::File(entry));
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let count = file.read(&mut chunk).or_fail(Exit::Input, &unreadable)?;
        chunk.truncate(count);
        sender.send_with(Message::Chunk, chunk);
        if count == 0 || !sender.flush().await {
            return Ok(());
        }
    }
}

/// Where a host's version of a file is saved if its path is taken.
pub(super) fn version_of(host: &str, path: &Path) -> PathBuf {
    path.with_added_extension(format!("from-{host}"))
}

/// The paths in a directory. An unreadable one has none.
pub(super) fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Reads a file with one entry per line. A missing one is empty.
pub(super) fn read_list(list: &Path) -> Vec<FileEntry> {
    fs::read_to_string(list)
        .unwrap_or_default()
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

pub(super) fn add_to_list(list: &Path, entry: &FileEntry) -> io::Result<()> {
    let line = serde_json::to_string(entry)? + "\n";
    File::options().create(true).append(true).open(list)?.write_all(line.as_bytes())
}

/// Removes a file if possible, and the directories that this empties. Python would import one of those as a package.
pub(super) fn remove_with_empty_parents(path: &Path) {
    let _ = fs::remove_file(path).and_then(|()| path.ancestors().skip(1).try_for_each(fs::remove_dir));
}

/// A file that is arriving. It is owner-only, and gets its name and mode once it is complete.
#[derive(Debug)]
pub(super) struct Arriving {
    pub(super) entry: FileEntry,
    file: NamedTempFile,
}

impl Arriving {
    pub(super) fn begin(entry: FileEntry) -> Outcome<Self> {
        let directory = Path::new(".").join(entry.path.parent().unwrap_or(Path::new("")));
        let file = fs::create_dir_all(&directory).and_then(|()| NamedTempFile::new_in(directory));
        Ok(Self { file: written(file, &entry.path)?, entry })
    }

    /// Adds a chunk to the file in `slot`, and returns that file once it is complete.
    pub(super) fn add(slot: &mut Option<Self>, chunk: &[u8]) -> Outcome<Option<Self>> {
        slot.iter_mut().try_for_each(|Self { entry, file }| written(file.write_all(chunk), &entry.path))?;
        Ok(slot.take_if(|_| chunk.is_empty()))
    }

    pub(super) fn save_as(self, path: &Path) -> Outcome<()> {
        written(self.entry.set_metadata(self.file.as_file()), path)?;
        written(self.file.persist(path).map(drop).map_err(io::Error::from), path)
    }
}

fn written<T>(result: io::Result<T>, path: &Path) -> Outcome<T> {
    result.or_fail(Exit::System, format!("could not write {}", path.display()))
}

/// The shortest path from the absolute directory `base` to `path`, without looking at the file system.
pub(super) fn relative(base: &Path, path: &Path) -> PathBuf {
    let mut absolute = PathBuf::new();
    for component in base.join(path).components() {
        match component {
            Component::ParentDir => _ = absolute.pop(),
            other => absolute.push(other),
        }
    }
    let common = base.components().zip(absolute.components()).take_while(|(a, b)| a == b).count();
    let up = base.components().skip(common).map(|_| Component::ParentDir);
    let path = PathBuf::from_iter(up.chain(absolute.components().skip(common)));
    if path.as_os_str().is_empty() { ".".into() } else { path }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_arrives_with_its_mode_but_never_as_setuid() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for (mode, expected) in [(0o600, 0o600), (0o444, 0o444), (0o666, 0o666), (0o6750, 0o750)] {
            let entry = FileEntry { path: path.clone(), bytes: 0, modified: std::time::UNIX_EPOCH, mode };
            Arriving::begin(entry).unwrap().save_as(&path).unwrap();
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o7777, expected);
        }
    }

    #[test]
    fn a_list_without_modes_still_identifies_its_files() {
        let directory = tempfile::tempdir().unwrap();
        let [path, list] = ["file", "list"].map(|name| directory.path().join(name));
        File::create(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let modified = serde_json::json!({ "secs_since_epoch": 0, "nanos_since_epoch": 0 });
        let line =
            serde_json::json!({ "path": path, "bytes": 0, "modified": modified, "is_executable": false });
        fs::write(&list, line.to_string()).unwrap();
        assert!(read_list(&list)[0].is_here());
    }

    #[test]
    fn paths_become_relative_to_the_working_directory() {
        for (path, expected) in [
            ("./a/../b", "b"),
            ("/home/me/x", "x"),
            ("/data/y", "../../data/y"),
            ("../../../z", "../../z"),
            ("/home/me", "."),
        ] {
            assert_eq!(relative(Path::new("/home/me"), Path::new(path)), Path::new(expected));
        }
    }
}
