//! Copies the files that scripts write between the first host and the others, as if they shared a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use windlass_process::{Outcome, shell};

use super::outputs::Outputs;
use crate::channel::{Receiver, Sender};
use crate::files::{self, Arriving};
use crate::left_out::LeftOut;
use crate::message::{FileEntry, Host, LOCALHOST, Message};
use crate::secrets;

/// Another host. Its loss is reported elsewhere, so an exchange with it just ends then.
pub(super) struct Member {
    host: Host,
    pub(super) sender: Sender,
    replies: Receiver,
    has_had_conflict: bool,
}

impl Member {
    pub(super) fn new(host: Host, sender: Sender, replies: Receiver) -> Self {
        Self { host, sender, replies, has_had_conflict: false }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.replies.is_closed()
    }

    async fn ask(&mut self, request: Message) -> Option<Message> {
        self.sender.send(request);
        self.replies.recv().await.map(|(reply, _)| reply)
    }

    /// Receives the wanted files, and saves each at its target. It reads all of them even after an error.
    async fn fetch(&mut self, targets: &BTreeMap<PathBuf, PathBuf>) -> Outcome<()> {
        self.sender.send(Message::Wanted(targets.keys().cloned().collect()));
        let (mut arriving, mut result) = (None, Ok(()));
        while let Some((message, payload)) = self.replies.recv().await {
            let step = match message {
                Message::File(entry) => Arriving::begin(entry).map(|file| arriving = Some(file)),
                Message::Chunk => Arriving::add(&mut arriving, &payload).and_then(|complete| {
                    let target = complete.as_ref().and_then(|file| targets.get(&file.entry.path));
                    complete.zip(target).map_or(Ok(()), |(file, target)| file.save_as(target))
                }),
                _ => break,
            };
            if step.is_err() {
                (arriving, result) = (None, step);
            }
        }
        result
    }
}

pub(super) struct Exchange<'a> {
    pub(super) outputs: &'a mut Outputs,
    is_copy: bool,
    pub(super) members: Vec<Member>,
    /// Each file that has come from a member, with the index of that member.
    gathered: BTreeMap<PathBuf, (FileEntry, usize)>,
    /// The files that members have been offered.
    shared: BTreeSet<PathBuf>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(outputs: &'a mut Outputs, is_copy: bool, members: Vec<Member>) -> Self {
        Self { outputs, is_copy, members, gathered: BTreeMap::new(), shared: BTreeSet::new() }
    }

    /// The files of all hosts that are new since the last call.
    pub(super) fn take_results(&mut self) -> Vec<FileEntry> {
        self.outputs.take_new(self.gathered.keys().filter_map(|path| FileEntry::at(path)))
    }

    /// Fetches what the members have written, and returns notes for the user.
    pub(super) async fn gather(&mut self) -> Outcome<Vec<String>> {
        let deleted = Vec::from_iter(self.shared.extract_if(.., |path| !path.exists()));
        let mut notes = Vec::new();
        for index in 0..self.members.len() {
            let reply = self.members[index].ask(Message::Gather { deleted: deleted.clone() }).await;
            let name = self.members[index].host.name.clone();
            // The files of the user's own machine are already where they belong.
            let Some(Message::Sources(files)) = reply.filter(|_| name != LOCALHOST) else { continue };
            let target = |(file, digest): (FileEntry, String)| {
                let target = self.target(&file, index);
                (!file.is_here() && !file.has_contents(&digest)).then_some((file.path, target))
            };
            let targets = BTreeMap::from_iter(files.into_iter().filter_map(target));
            let member = &mut self.members[index];
            member.fetch(&targets).await?;
            let saved = targets.values().filter_map(|path| FileEntry::at(path));
            self.gathered.extend(saved.map(|file| (file.path.clone(), (file, index))));
            if let Some((path, target)) = targets.iter().find(|(path, target)| path != target)
                && !std::mem::replace(&mut member.has_had_conflict, true)
            {
                let (path, target) = (shell::path(path), shell::path(target));
                notes.push(format!(
                    "note: {name} has written another version of {path}, which is saved as {target}"
                ));
            }
        }
        Ok(notes)
    }

    /// What the job has written on any host other than the user's own machine, but is not copied from there.
    pub(super) async fn left_out(&mut self, own_name: &str) -> LeftOut {
        let mut all = if own_name == LOCALHOST { Vec::new() } else { self.outputs.left_out() };
        for member in self.members.iter_mut().filter(|member| member.host.name != LOCALHOST) {
            if let Some(Message::LeftOut(left_out)) = member.ask(Message::LeftOut(Vec::new())).await {
                all.extend(left_out);
            }
        }
        all
    }

    /// Where a member's file is saved. It does not replace what another host has written in this job.
    fn target(&self, file: &FileEntry, member: usize) -> PathBuf {
        let is_taken = FileEntry::at(&file.path).is_some_and(|own| match self.gathered.get(&own.path) {
            Some((gathered, from)) if *gathered == own => *from != member,
            _ => self.outputs.has_written(&own),
        });
        match is_taken {
            true => files::version_of(&self.members[member].host.name, &file.path),
            false => file.path.clone(),
        }
    }

    pub(super) async fn share_with_all(&mut self) -> Outcome<()> {
        for member in 0..self.members.len() {
            self.share(member).await?;
        }
        Ok(())
    }

    /// Sends a member the files that a script may continue from. Only copies of the working directory get those of earlier jobs.
    pub(super) async fn share(&mut self, member: usize) -> Outcome<()> {
        let member = &mut self.members[member];
        let own = self.outputs.saved(self.is_copy && member.host.info.is_copy);
        let files = Vec::from_iter(own.chain(self.gathered.keys().filter_map(|path| FileEntry::at(path))));
        self.shared.extend(files.iter().map(|file| file.path.clone()));
        match member.ask(Message::Offer(files)).await {
            Some(Message::Wanted(mut paths)) => {
                paths.retain(|path| !secrets::is_key(path));
                files::send(&paths, &member.sender).await
            }
            _ => Ok(()),
        }
    }
}
