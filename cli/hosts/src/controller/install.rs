//! Finds the programs and the Python package for a host that lacks this build, and sends them.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::OnceCell;
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};

use super::bootstrap::{LAST_MODULE, LAST_PROGRAM};
use crate::channel::Sender;
use crate::files::{self, children};
use crate::message::{FileEntry, Message};
use crate::selection;

pub(super) const WHEEL_HINT: &str = "run `scripts/wheel.sh` with the same sources on a machine like that host, and pass \
                                     the wheel as `--remote-wheel FILE`";

/// A wheel of `--remote-wheel`, which is unpacked when a host needs it.
#[derive(Debug)]
pub(super) struct Wheel {
    file: PathBuf,
    unpacked: OnceCell<TempDir>,
}

impl Wheel {
    pub(super) fn new(file: &Path) -> Outcome<Self> {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if !(file.is_file() && name.contains("linux") && name.ends_with(".whl")) {
            let problem = format!("`--remote-wheel {}` is not a wheel for Linux", file.display());
            return Err(Failure::new(Exit::Input, problem));
        }
        Ok(Self { file: file.to_owned(), unpacked: OnceCell::new() })
    }

    /// The name of a wheel ends with its platform, such as `manylinux_2_28_x86_64`.
    fn runs_on(&self, architecture: &str) -> bool {
        self.file.file_stem().unwrap_or_default().to_string_lossy().ends_with(architecture)
    }

    async fn unpack(&self) -> Outcome<&Path> {
        let unpack = async || {
            let directory = tempfile::tempdir()?;
            let mut python = Command::new("python3");
            let output =
                python.args(["-Im", "zipfile", "-e"]).arg(&self.file).arg(directory.path()).output().await?;
            let errors = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "{}", errors.lines().last().unwrap_or_default());
            Ok(directory)
        };
        let unpacked = self.unpacked.get_or_try_init(unpack).await.map(TempDir::path);
        unpacked.or_fail(Exit::Input, format!("could not unpack {} with python3", self.file.display()))
    }
}

/// The files of a build, each with its entry in a host's cache. The first is `windlass` itself.
pub(super) struct Build(Vec<(PathBuf, FileEntry)>);

impl Build {
    /// The build for a host whose `uname -sm` is `platform`: a wheel for it, or else this installation.
    pub(super) async fn for_host(
        host: &str,
        platform: &str,
        wheels: &[Wheel],
        has_script: bool,
    ) -> Outcome<Self> {
        let Some(architecture) = platform.strip_prefix("Linux ") else {
            return Err(Failure::usage(format!("{host} runs {platform}, but the hosts must run Linux")));
        };
        let own = (std::env::consts::OS, std::env::consts::ARCH);
        let (programs, package) = match wheels.iter().find(|wheel| wheel.runs_on(architecture)) {
            Some(wheel) => {
                let root = wheel.unpack().await?;
                let programs = children(root).map(|path| path.join("scripts")).find(|path| path.is_dir());
                (programs.unwrap_or_else(|| root.to_owned()), Some(root.join("windlass")))
            }
            None if own == ("linux", architecture) => installed().or_exit(Exit::System)?,
            None => {
                let (system, processor) = own;
                let problem = format!("{host} runs {platform}, but this build is for {system} {processor}");
                return Err(Failure::new(Exit::Input, problem).with_hint(WHEEL_HINT));
            }
        };
        if has_script && package.is_none() {
            return Err(Failure::new(
                Exit::Input,
                format!("this installation has no Python package to send to {host}"),
            )
            .with_hint("install Windlass here with pip, or pass a wheel as `--remote-wheel FILE`"));
        }
        Self::list(&programs, package.as_deref())
    }

    fn list(programs: &Path, package: Option<&Path>) -> Outcome<Self> {
        let mut files = Vec::new();
        for path in ["bin/windlass", "bin/windlass-ps", LAST_PROGRAM].map(Path::new) {
            let source = programs.join(path.file_name().unwrap_or_default());
            let missing = || Failure::new(Exit::Input, format!("could not find {}", source.display()));
            let entry = FileEntry::at(&source).ok_or_else(missing)?;
            files.push((source, FileEntry { path: path.to_owned(), mode: 0o755, ..entry }));
        }
        for package in package.into_iter().filter(|package| package.is_dir()) {
            for entry in selection::package(package) {
                let path = Path::new("python/windlass").join(files::relative(package, &entry.path));
                files.push((entry.path.clone(), FileEntry { path, ..entry }));
            }
        }
        files.sort_by_key(|(_, entry)| entry.path == Path::new(LAST_MODULE));
        Ok(Self(files))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, entry)| entry.bytes).sum()
    }

    /// Sends `windlass` to the host's shell. If that has exited, its error says why.
    pub(super) async fn send_agent(&self, shell: &mut (impl AsyncWrite + Unpin)) -> Outcome<()> {
        let (source, entry) = &self.0[0];
        let file = tokio::fs::File::open(source).await;
        let mut file = file.or_fail(Exit::Input, format!("could not read {}", source.display()))?;
        if shell.write_all(format!("{}\n", entry.bytes).as_bytes()).await.is_ok() {
            let _ = tokio::io::copy(&mut file, shell).await;
        }
        Ok(())
    }

    pub(super) async fn send_rest(&self, agent: &Sender) -> Outcome<()> {
        agent.send(Message::Install);
        for (source, entry) in &self.0[1..] {
            files::send_as(source, entry.clone(), agent).await?;
        }
        Ok(())
    }
}

/// The directory of this program, and that of the package which pip has installed under the same prefix.
fn installed() -> std::io::Result<(PathBuf, Option<PathBuf>)> {
    let programs = std::env::current_exe()?.canonicalize()?.with_file_name("");
    let pythons = ["lib", "lib64"].into_iter().flat_map(|name| children(&programs.with_file_name(name)));
    let packages = pythons
        .flat_map(|python| ["site", "dist"].map(|kind| python.join(format!("{kind}-packages/windlass"))));
    // With several versions of Python, the programs belong to the latest installation.
    let installed_at =
        |package: PathBuf| Some((FileEntry::at(&package.join("_windlass.abi3.so"))?.modified, package));
    let package = packages.filter_map(installed_at).max().map(|(_, package)| package);
    Ok((programs, package))
}
