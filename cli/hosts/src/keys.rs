//! Keeps private keys in files without a name, so that they disappear with this process even if it is killed.
//!
//! That requires /proc. Other systems get ordinary files that only the user can read.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The open files, by the path of the link through which the user's other processes read them.
#[derive(Debug, Default)]
pub struct UnnamedKeys(Mutex<BTreeMap<PathBuf, File>>);

impl UnnamedKeys {
    /// Makes a key readable at this path, unless one is there already.
    pub(super) fn add(&self, path: &Path, key: &[u8]) -> io::Result<()> {
        if !path.exists() {
            let mut file = create(path, descriptors())?;
            file.write_all(key)?;
            self.0.lock().insert(path.to_owned(), file);
        }
        Ok(())
    }

    /// Replaces an ordinary key file.
    pub fn adopt(&self, path: &Path) -> io::Result<()> {
        if path.is_symlink() || descriptors().is_none() {
            return Ok(());
        }
        let key = fs::read(path)?;
        fs::remove_file(path)?;
        self.add(path, &key)
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        std::mem::take(&mut *self.0.lock()).keys().try_for_each(fs::remove_file)
    }
}

/// The directory in which other processes find this one's open files, if the system has one.
fn descriptors() -> Option<PathBuf> {
    Some(PathBuf::from(format!("/proc/{}/fd", std::process::id()))).filter(|path| path.exists())
}

fn create(path: &Path, descriptors: Option<PathBuf>) -> io::Result<File> {
    let Some(descriptors) = descriptors else {
        return File::options().write(true).create_new(true).mode(0o600).open(path);
    };
    let file = tempfile::tempfile()?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    symlink(descriptors.join(file.as_raw_fd().to_string()), path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_user_can_read_a_key_with_and_without_proc() {
        for descriptors in [descriptors(), None] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("worker-0.pem");
            let mut file = create(&path, descriptors).unwrap();
            file.write_all(b"key").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"key");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
    }
}
