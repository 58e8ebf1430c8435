//! Sends a job's journal and results to its controller. The latest controller replaces an earlier one.

use std::convert::Infallible;
use std::path::Path;

use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};

use super::journal::{Found, Journal};
use crate::channel::{self, Receiver, Sender, read_frame};
use crate::files;
use crate::message::{FileEntry, Message};

/// The channel to a controller.
pub(super) struct Attachment {
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    /// The number of records that it has from an earlier connection.
    pub(super) skipped: u64,
}

/// What a controller does that concerns the job.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Interrupt,
    Leave,
}

/// Connects a controller to a job that another agent has started.
pub(super) async fn attach(found: Found, controller: Attachment, scratch: &Path) -> Outcome<()> {
    match found {
        Found::Served(stream) => forward(controller, stream).await,
        Found::Ended(journal) => tokio::select! {
            never = serve(&journal, controller, journal.listen(scratch)?, drop) => match never {},
            () = journal.close(true) => {}
        },
    }
    Ok(())
}

/// Passes messages between a controller and the agent that serves its job, until either is gone.
async fn forward(controller: Attachment, stream: UnixStream) {
    let pass = async |mut from: Receiver, to: Sender| {
        while let Some((message, payload)) = from.recv().await {
            to.send_with(message, payload);
            to.flush().await;
        }
    };
    let (reader, writer) = stream.into_split();
    let (sender, receiver) = channel::open(reader, writer);
    sender.send(Message::Attach { job: String::new(), skipped: controller.skipped });
    tokio::select! {
        () = pass(controller.receiver, sender) => {}
        () = pass(receiver, controller.sender) => {}
    }
}

/// Serves this controller, and all that connect later.
pub(super) async fn serve(
    journal: &Journal,
    mut controller: Attachment,
    listener: UnixListener,
    on_action: impl Fn(Action),
) -> Infallible {
    loop {
        journal.progress.send_modify(|progress| progress.is_attached = true);
        controller.sender.send(Message::Found(true));
        let successor = tokio::select! {
            () = attend(journal, &mut controller, &on_action) => None,
            successor = accept(&listener) => Some(successor),
        };
        controller = match successor {
            Some(successor) => {
                controller.sender.send(Message::Failed("another command has attached to this job".into()));
                controller.sender.close();
                successor
            }
            None => {
                controller.sender.close();
                journal.progress.send_modify(|progress| progress.is_attached = false);
                on_action(Action::Leave);
                accept(&listener).await
            }
        };
    }
}

async fn accept(listener: &UnixListener) -> Attachment {
    loop {
        let Ok((stream, _)) = listener.accept().await else { continue };
        let (reader, writer) = stream.into_split();
        let (sender, mut receiver) = channel::open(reader, writer);
        if let Some((Message::Attach { skipped, .. }, _)) = receiver.recv().await {
            return Attachment { sender, receiver, skipped };
        }
    }
}

/// Returns when the controller is gone.
async fn attend(journal: &Journal, controller: &mut Attachment, on_action: &impl Fn(Action)) {
    let Attachment { sender, receiver, skipped } = controller;
    let (queue, replies) = mpsc::unbounded_channel();
    let listen = async {
        while let Some((message, _)) = receiver.recv().await {
            match message {
                Message::Interrupt => on_action(Action::Interrupt),
                reply => _ = queue.send(reply),
            }
        }
    };
    let deliver = async {
        if let Err(failure) = deliver(journal, *skipped, sender, replies).await {
            sender.send(Message::Failed(failure.to_string()));
        }
        std::future::pending().await
    };
    tokio::select! {
        // A controller waits for the end of the channel after its last reply, so that reply is not lost here.
        () = listen => {}
        () = deliver => {}
    }
}

async fn deliver(
    journal: &Journal,
    skipped: u64,
    sender: &Sender,
    mut replies: mpsc::UnboundedReceiver<Message>,
) -> Outcome<()> {
    const UNREADABLE: &str = "could not read the output of the job";
    let mut reader = journal.reader().await.or_fail(Exit::System, UNREADABLE)?;
    let mut progress = journal.progress.subscribe();
    for index in 0.. {
        let _ = progress.wait_for(|progress| progress.records > index || progress.end.is_some()).await;
        if progress.borrow().records == index {
            break;
        }
        let record = read_frame(&mut reader).await.or_fail(Exit::System, UNREADABLE)?;
        match record {
            _ if index < skipped => {}
            (Message::Offer(files), _) => {
                // A later run may have changed them.
                sender.send(Message::Offer(
                    files.iter().filter_map(|file| FileEntry::at(&file.path)).collect(),
                ));
                if let Some(Message::Wanted(paths)) = replies.recv().await {
                    files::send(&paths, sender).await?;
                }
                sender.send(Message::Done);
                replies.recv().await;
            }
            (message, payload) => {
                sender.send_with(message, payload);
                sender.flush().await;
            }
        }
        journal.progress.send_modify(|progress| progress.delivered = progress.delivered.max(index + 1));
    }
    let end = progress.borrow().end.clone().expect("the records end only with the job");
    sender.send(Message::Ended(end));
    replies.recv().await;
    journal.progress.send_modify(|progress| progress.is_end_delivered = true);
    Ok(())
}
