//! Keeps an agent's working directory up to date, and offers the results in it.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use windlass_checkpoint::file_digest;
use windlass_common::exit::Exit;

use crate::error::{Failure, OrExit, Outcome};
use crate::hosts::channel::Sender;
use crate::hosts::files::{self, Arriving};
use crate::hosts::message::{FileEntry, Message, REMOVED};
use crate::hosts::selection;
use crate::run_dir;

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

pub(super) struct Workspace {
    controller: Sender,
    copied: BTreeSet<PathBuf>,
    arriving: Option<Arriving>,
    /// When the leader started, if it runs on this host.
    leading_since: Option<SystemTime>,
    /// The leader's directories that have not been offered yet.
    results: Vec<PathBuf>,
    /// Empty directories that stand for runs on the controller's machine.
    placeholders: Vec<PathBuf>,
}

impl Workspace {
    pub(super) fn new(controller: Sender) -> Self {
        Self {
            controller,
            copied: BTreeSet::new(),
            arriving: None,
            leading_since: None,
            results: Vec::new(),
            placeholders: Vec::new(),
        }
    }

    pub(super) async fn handle(&mut self, request: Message, payload: &[u8]) -> Outcome<()> {
        match request {
            Message::Sources(files) => self.ask_for_changed(files).await?,
            Message::SetAside(paths) => {
                paths.iter().filter(|path| path.exists()).try_for_each(|path| set_aside(path))?
            }
            Message::Find(paths) => {
                self.controller.send(Message::Found(paths.iter().any(|path| path.exists())))
            }
            Message::Remove(paths) => self.remove(&paths)?,
            Message::File(entry) => self.arriving = Some(Arriving::begin(entry)?),
            Message::Chunk => {
                if let Some(file) = Arriving::add(&mut self.arriving, payload)? {
                    let path = file.entry.path.clone();
                    file.save_as(&path)?;
                }
            }
            Message::Directory { path, is_new } => {
                if is_new && path.exists() {
                    fs::remove_dir_all(&path)
                        .or_fail(Exit::System, format!("could not remove {}", path.display()))?;
                }
                run_dir::create(&path)?;
            }
            Message::Collect(collection, step) => collection.take(&step)?,
            Message::Produces(directory) => self.results.push(directory),
            Message::Wanted { paths, .. } => {
                files::send(&paths, &self.controller).await?;
                self.controller.send(Message::Done);
            }
            _ => return Err(Failure::new(Exit::Run, "received an unexpected message")),
        }
        Ok(())
    }

    async fn ask_for_changed(&mut self, files: Vec<(FileEntry, String)>) -> Outcome<()> {
        self.copied = serde_json::from_slice(&fs::read(COPIED_FILE).unwrap_or_default()).unwrap_or_default();
        let offered = BTreeSet::from_iter(files.iter().map(|(file, _)| file.path.clone()));
        let changed = files.into_iter().filter(|(file, digest)| {
            !(file.is_here() && file_digest(&file.path).is_ok_and(|own| own == *digest))
        });
        let paths = tokio::task::spawn_blocking(|| changed.map(|(file, _)| file.path).collect());
        let paths = paths.await.or_exit(Exit::System)?;
        self.controller.send(Message::Wanted {
            paths,
            others: self.copied.difference(&offered).filter_map(|path| FileEntry::at(path)).collect(),
        });
        self.copied.extend(offered);
        Ok(())
    }

    fn remove(&mut self, paths: &[PathBuf]) -> Outcome<()> {
        for path in paths.iter().filter(|&path| self.copied.remove(path)) {
            // Python would import an empty directory as a package. This stops at the first that has files.
            let _ =
                fs::remove_file(path).and_then(|()| path.ancestors().skip(1).try_for_each(fs::remove_dir));
        }
        let list = serde_json::to_string(&self.copied).or_exit(Exit::System)?;
        fs::write(COPIED_FILE, list).or_fail(Exit::System, format!("could not write {COPIED_FILE}"))
    }

    pub(super) fn begin_leading(&mut self, mut taken: Vec<PathBuf>) {
        taken.retain(|directory| !directory.exists() && fs::create_dir_all(directory).is_ok());
        (self.leading_since, self.placeholders) = (Some(SystemTime::now()), taken);
    }

    pub(super) fn offer_results(&mut self) {
        let Some(since) = self.leading_since else { return self.controller.send(Message::Done) };
        let results =
            self.results.drain(..).filter(|path| path.exists()).flat_map(|path| selection::contents(&path));
        self.controller.send(Message::Offer(results.chain(selection::written_since(since)).collect()));
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // This fails for one that a comparison has filled.
        self.placeholders.iter().for_each(|directory| _ = fs::remove_dir(directory));
    }
}
