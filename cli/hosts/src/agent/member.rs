//! Carries out the leader's requests on a host other than the first.

use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome, ShutdownSignals};

use super::Agent;
use super::process::Processes;
use crate::channel::{Frame, Sender};
use crate::keys::UnnamedKeys;
use crate::link::Uplink;
use crate::message::Message;

/// Serves the first host, and stops all processes when it is gone.
pub(super) async fn run(mut agent: Agent, mut uplink: Uplink, mut signals: ShutdownSignals) {
    agent.workspace.begin_job(Vec::new());
    let hub = uplink.sender.clone();
    let mut member =
        Member { processes: Processes::new(hub.clone()), keys: UnnamedKeys::default(), hub, agent };
    loop {
        let request = tokio::select! {
            request = uplink.receiver.recv() => request,
            () = signals.next() => None,
        };
        let Some(request) = request else { break };
        if let Err(failure) = member.handle(request).await {
            member.hub.send(Message::Failed(failure.to_string()));
            break;
        }
    }
    member.processes.stop().await;
    drop(member);
    uplink.close().await;
}

struct Member {
    hub: Sender,
    processes: Processes,
    keys: UnnamedKeys,
    agent: Agent,
}

impl Member {
    async fn handle(&mut self, (request, payload): Frame) -> Outcome<()> {
        match request {
            Message::Key { path, identity } => {
                self.keys
                    .add(&path, identity.as_bytes())
                    .or_fail(Exit::System, "could not store an identity")?;
            }
            Message::Start(id, command) => self.processes.start(id, &command, &self.agent.environment),
            Message::Control(id, control) => self.processes.control(id, control, payload),
            Message::EndRun => self.keys.clear().or_exit(Exit::System)?,
            other => self.agent.workspace.handle(other, &payload, &self.hub).await?,
        }
        Ok(())
    }
}
