//! Derives the identifier of this build from its sources, so that it needs no git and is the same on every architecture.

use std::path::{Path, PathBuf};
use std::{fs, io};

use xxhash_rust::xxh3::Xxh3;

/// What the programs and the Python package are built from.
const SOURCES: [&str; 9] =
    ["Cargo.lock", "cli", "common", "limit", "ps", "python", "report", "study", "worker"];

fn main() -> io::Result<()> {
    let mut files = Vec::new();
    SOURCES.iter().try_for_each(|name| collect(Path::new("..").join(name), &mut files))?;
    // A development build omits Python, so that editing it does not compile this crate again.
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    files.retain(|file| is_release || file.extension().is_none_or(|extension| extension != "py"));
    files.sort();
    let mut hash = Xxh3::new();
    for file in files {
        println!("cargo::rerun-if-changed={}", file.display());
        hash.update(&fs::read(file)?);
    }
    println!(
        "cargo::rustc-env=WINDLASS_VERSION={} (build {:08x})",
        env!("CARGO_PKG_VERSION"),
        hash.digest() as u32
    );
    Ok(())
}

fn collect(path: PathBuf, files: &mut Vec<PathBuf>) -> io::Result<()> {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    if name.starts_with('.') || ["tests", "examples", "target"].contains(&&*name) {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| collect(entry?.path(), files));
    }
    if path.extension().is_some_and(|extension| extension == "rs" || extension == "py" || extension == "lock")
    {
        files.push(path);
    }
    Ok(())
}
