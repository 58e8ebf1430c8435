//! Keeps an agent's working directory up to date.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use windlass_checkpoint::file_digest;
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::run_dir;
use windlass_runs::run_dir::script_files::{CollectionStep, OUTPUT};

use super::outputs::Outputs;
use crate::channel::Sender;
use crate::files::{self, Arriving};
use crate::message::{FileEntry, Message, REMOVED};

/// The directory in the user's home that holds the copies.
const COPIES: &str = ".windlass";
/// Lists the files that have been copied here, so that they can be removed once the originals are.
const COPIED_FILE: &str = ".windlass-copied.json";

/// Changes the working directory.
pub(super) fn enter(directory: &Path, is_copy: bool) -> Outcome<()> {
    let home = std::env::home_dir().unwrap_or_default();
    let directory = match directory.strip_prefix("~") {
        _ if is_copy => home.join(COPIES).join(directory),
        within => home.join(within.unwrap_or(directory)),
    };
    let created =
        if is_copy { fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory) } else { Ok(()) };
    created
        .and_then(|()| std::env::set_current_dir(&directory))
        .or_fail(Exit::Input, format!("could not enter {}", directory.display()))
}

/// Moves a file or directory into [`REMOVED`], in place of an earlier one with its path.
fn set_aside(path: &Path) -> Outcome<()> {
    let target = Path::new(REMOVED).join(path.to_string_lossy().replace('/', "%"));
    let _ = fs::remove_file(&target).or_else(|_| fs::remove_dir_all(&target));
    fs::create_dir_all(REMOVED)
        .and_then(|()| fs::rename(path, target))
        .or_fail(Exit::System, format!("could not move {} to {REMOVED}", path.display()))
}

#[derive(Default)]
pub(super) struct Workspace {
    pub(super) outputs: Outputs,
    /// The controller's files for this job, and for earlier ones too.
    sources: Vec<PathBuf>,
    copied: BTreeSet<PathBuf>,
    /// The files of which this host keeps its own version.
    kept: BTreeSet<PathBuf>,
    arriving: Option<Arriving>,
    /// Empty directories that stand for runs on the controller's machine.
    placeholders: Vec<PathBuf>,
}

impl Workspace {
    /// Handles a request of the controller or of the first host.
    pub(super) async fn handle(&mut self, request: Message, payload: &[u8], peer: &Sender) -> Outcome<()> {
        match request {
            Message::Keep(mut files) => {
                files.retain(|(path, digest)| file_digest(path).is_ok_and(|own| own == *digest));
                self.kept = files.into_iter().map(|(path, _)| path).collect();
            }
            Message::Sources(files) => peer.send(self.changed(files)),
            Message::SetAside(paths) => {
                paths.iter().filter(|path| path.exists()).try_for_each(|path| set_aside(path))?
            }
            Message::Find(paths) => peer.send(Message::Found(paths.iter().any(|path| path.exists()))),
            Message::Remove(paths) => self.remove(&paths)?,
            Message::File(entry) => self.arriving = Some(Arriving::begin(entry)?),
            Message::Chunk => {
                if let Some(file) = Arriving::add(&mut self.arriving, payload)? {
                    let path = file.entry.path.clone();
                    file.save_as(&path)?;
                    self.outputs.on_received(&path)?;
                }
            }
            Message::Directory { path, is_new, is_private } => {
                if is_new && path.exists() {
                    fs::remove_dir_all(&path)
                        .or_fail(Exit::System, format!("could not remove {}", path.display()))?;
                }
                run_dir::create(&path)?;
                let path = files::relative(&std::env::current_dir().or_exit(Exit::System)?, &path);
                if is_private { self.outputs.add_private(path) } else { self.outputs.add_result(path) }
            }
            Message::Collect(collection, step) => {
                collection.take(&step)?;
                if let CollectionStep::End(run) = step {
                    self.outputs.add_result(run.join(OUTPUT));
                }
            }
            Message::Offer(files) => {
                let paths = files.into_iter().filter(|file| self.outputs.wants(file)).map(|file| file.path);
                peer.send(Message::Wanted(BTreeSet::from_iter(paths).into_iter().collect()));
            }
            Message::Gather { deleted } => {
                self.outputs.follow_deletions(&deleted);
                let written = self.outputs.take_new(std::iter::empty()).into_iter();
                let with_digest = |file: FileEntry| file_digest(&file.path).ok().map(|digest| (file, digest));
                peer.send(Message::Sources(written.filter_map(with_digest).collect()));
            }
            Message::LeftOut(_) => peer.send(Message::LeftOut(self.outputs.left_out())),
            Message::Wanted(paths) => {
                files::send(&paths, peer).await?;
                peer.send(Message::Done);
            }
            _ => return Err(Failure::new(Exit::Run, "received an unexpected message")),
        }
        Ok(())
    }

    /// The reply to the controller's list of files. One that differs only in its mode or time gets the controller's.
    fn changed(&mut self, files: Vec<(FileEntry, String)>) -> Message {
        self.copied = serde_json::from_slice(&fs::read(COPIED_FILE).unwrap_or_default()).unwrap_or_default();
        let offered = BTreeSet::from_iter(files.iter().map(|(file, _)| file.path.clone()));
        let changed = files
            .into_iter()
            .filter(|(file, digest)| !(file.has_contents(digest) && file.restore_metadata().is_ok()));
        let paths = changed.map(|(file, _)| file.path).filter(|path| !self.kept.contains(path)).collect();
        let others = self.copied.difference(&offered).filter_map(|path| FileEntry::at(path)).collect();
        self.sources = offered.difference(&self.kept).cloned().collect();
        self.copied.extend(offered);
        Message::Changed { paths, others }
    }

    fn remove(&mut self, paths: &[PathBuf]) -> Outcome<()> {
        for path in paths.iter().filter(|&path| self.copied.remove(path)) {
            files::remove_with_empty_parents(path);
        }
        let list = serde_json::to_string(&self.copied).or_exit(Exit::System)?;
        fs::write(COPIED_FILE, list).or_fail(Exit::System, format!("could not write {COPIED_FILE}"))
    }

    /// Begins a job, whose runs must not get one of the `taken` directories.
    pub(super) fn begin_job(&mut self, mut taken: Vec<PathBuf>) {
        taken.retain(|directory| !directory.exists() && fs::create_dir_all(directory).is_ok());
        self.placeholders = taken;
        let earlier = self.copied.iter().filter(|path| self.sources.binary_search(path).is_err());
        self.outputs.begin(&self.sources, earlier);
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // This fails for one that a comparison has filled.
        self.placeholders.iter().for_each(|directory| _ = fs::remove_dir(directory));
    }
}
