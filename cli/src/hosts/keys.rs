//! Keeps private keys in files without a name, so that they disappear with this process even if it is killed.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The open files, by the path of the link through which the user's other processes read them.
#[derive(Debug, Default)]
pub(crate) struct UnnamedKeys(Mutex<BTreeMap<PathBuf, File>>);

impl UnnamedKeys {
    /// Makes a key readable at this path, unless one is there already.
    pub(super) fn add(&self, path: &Path, key: &[u8]) -> io::Result<()> {
        if !path.exists() {
            let mut file = tempfile::tempfile()?;
            file.set_permissions(Permissions::from_mode(0o600))?;
            file.write_all(key)?;
            symlink(format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()), path)?;
            self.0.lock().insert(path.to_owned(), file);
        }
        Ok(())
    }

    /// Replaces an ordinary key file.
    pub(crate) fn adopt(&self, path: &Path) -> io::Result<()> {
        if path.is_symlink() {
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
