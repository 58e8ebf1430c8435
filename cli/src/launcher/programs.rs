//! Finds the server and worker executables.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_process::{Failure, Outcome};

use crate::config::Workload;

/// The executables that the launcher starts.
#[derive(Clone, Debug)]
pub(super) struct Programs {
    pub(super) server: PathBuf,
    pub(super) worker: PathBuf,
    /// A custom worker gets only the two flags that are documented for it.
    pub(super) is_custom_worker: bool,
    /// Whether a script takes the place of the worker.
    pub(super) is_script: bool,
}

impl Programs {
    /// Looks next to the running executable, then on `PATH`. A custom worker replaces `windlass-worker`.
    pub(super) fn find(workload: &Workload) -> Outcome<Self> {
        let (custom_worker, is_script) = (workload.program(), workload.script().is_some());
        let worker = match custom_worker {
            None => find_installed("windlass-worker")?,
            // A bare file name would otherwise be looked up on `PATH`.
            Some(file) if is_executable(file) => {
                std::path::absolute(file).unwrap_or_else(|_| file.to_owned())
            }
            Some(file) => {
                let problem = if file.is_file() { "is not executable" } else { "does not exist" };
                return Err(Failure::usage(format!("`--worker-program {}` {problem}", file.display())));
            }
        };
        Ok(Self {
            server: find_installed("windlass-ps")?,
            worker,
            is_custom_worker: custom_worker.is_some(),
            is_script,
        })
    }
}

pub(super) fn find_installed(name: &str) -> Outcome<PathBuf> {
    let own_directory = std::env::current_exe().ok().and_then(|exe| exe.parent().map(Path::to_owned));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = own_directory.into_iter().chain(std::env::split_paths(&path));
    directories.map(|directory| directory.join(name)).find(|file| is_executable(file)).ok_or_else(|| {
        Failure::new(Exit::System, format!("could not find {name} next to windlass or on PATH"))
            .with_hint("reinstall Windlass, or build it with `cargo build --release -p windlass`")
    })
}

fn is_executable(file: &Path) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}
