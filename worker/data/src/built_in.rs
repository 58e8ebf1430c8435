//! Provides the MNIST files that are embedded in the executable, if any, so that a run needs no external
//! data.

use std::path::Path;
use std::sync::OnceLock;

/// The default MNIST directory. If it does not exist, the embedded files are used instead.
pub const MNIST: &str = "data/mnist";

static EMBEDDED_FILES: OnceLock<&[(&str, &[u8])]> = OnceLock::new();

/// Registers the embedded MNIST files as pairs of name and contents. A program calls this once, at startup.
pub fn provide(files: &'static [(&'static str, &'static [u8])]) {
    let _ = EMBEDDED_FILES.set(files);
}

/// Returns the embedded files, if they stand in for `directory`.
fn files(directory: &Path) -> Option<&'static [(&'static str, &'static [u8])]> {
    if directory == Path::new(MNIST) && !directory.exists() { EMBEDDED_FILES.get().copied() } else { None }
}

/// Whether `path` exists in the file system or refers to the embedded data.
pub fn exists(path: &Path) -> bool {
    path.exists() || files(path).is_some()
}

/// Returns the names of the embedded files, if they stand in for `directory`.
pub(super) fn names(directory: &Path) -> Option<Vec<String>> {
    files(directory).map(|files| files.iter().map(|(name, _)| (*name).to_owned()).collect())
}

/// Returns the contents of `file`, if it refers to an embedded file.
pub(super) fn content(file: &Path) -> Option<&'static [u8]> {
    let has_name = |(name, _): &&(&str, _)| file.file_name() == Some(name.as_ref());
    files(file.parent()?)?.iter().find(has_name).map(|(_, content)| *content)
}
