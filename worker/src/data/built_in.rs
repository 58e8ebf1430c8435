//! Has the files of MNIST where a program brings them, so that a training needs no others.

use std::path::Path;
use std::sync::OnceLock;

/// The folder of MNIST, unless another is named. Where there is no such folder, the program's own files are
/// taken for it.
pub const MNIST: &str = "data/mnist";

static EMBEDDED_FILES: OnceLock<&[(&str, &[u8])]> = OnceLock::new();

/// Gives the program the files of MNIST: the name and the content of each. A program calls this once, at its
/// beginning.
pub fn provide(files: &'static [(&'static str, &'static [u8])]) {
    let _ = EMBEDDED_FILES.set(files);
}

/// The files that the program has itself for this folder.
fn files(directory: &Path) -> Option<&'static [(&'static str, &'static [u8])]> {
    if directory == Path::new(MNIST) && !directory.exists() { EMBEDDED_FILES.get().copied() } else { None }
}

/// Whether there is data at this path, in the file system or in the program.
pub fn exists(path: &Path) -> bool {
    path.exists() || files(path).is_some()
}

/// The names of the files in this folder, if they are the program's own.
pub(super) fn names(directory: &Path) -> Option<Vec<String>> {
    files(directory).map(|files| files.iter().map(|(name, _)| (*name).to_owned()).collect())
}

/// The content of this file, if it is the program's own.
pub(super) fn content(file: &Path) -> Option<&'static [u8]> {
    let has_name = |(name, _): &&(&str, _)| file.file_name() == Some(name.as_ref());
    files(file.parent()?)?.iter().find(has_name).map(|(_, content)| *content)
}
