//! Runs an agent's processes, and forwards their output and their sockets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::AsyncRead;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::channel::{Sender, read_some, write_some};
use crate::local_process::LocalProcess;
use crate::message::{Command, Control, Event, Message, ProcessId};

/// How long processes get for a final checkpoint, once nobody is waiting for them.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(120);
/// How long output is still read after a process exits. Another process may have inherited its pipes.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The wait status of a program that could not be started, as a shell reports it.
const NOT_STARTED: i32 = 127 << 8;

type Controls = mpsc::UnboundedReceiver<(Control, Vec<u8>)>;

pub(super) struct Processes {
    hub: Sender,
    running: BTreeMap<ProcessId, mpsc::UnboundedSender<(Control, Vec<u8>)>>,
    tasks: JoinSet<()>,
}

impl Processes {
    pub(super) fn new(hub: Sender) -> Self {
        Self { hub, running: BTreeMap::new(), tasks: JoinSet::new() }
    }

    /// A process that cannot be started is reported as one that has exited.
    pub(super) fn start(&mut self, id: ProcessId, command: &Command, shared: &BTreeMap<String, OsString>) {
        self.running.retain(|_, controls| !controls.is_closed());
        let (events, (sender, controls)) = (Events(id, self.hub.clone()), mpsc::unbounded_channel());
        match spawn(command, shared) {
            Ok((process, listener)) => {
                self.running.insert(id, sender);
                self.tasks.spawn(attend(process, listener, controls, events));
            }
            Err(error) => {
                let text = format!("could not start {}: {error}\n", command.program.display());
                events.send(Event::Stderr, text.into());
                events.send(Event::Exited { pid: 0, status: NOT_STARTED }, Vec::new());
            }
        }
    }

    pub(super) fn control(&self, id: ProcessId, control: Control, payload: Vec<u8>) {
        // The process may have exited.
        let _ = self.running.get(&id).map(|controls| controls.send((control, payload)));
    }

    pub(super) async fn stop(&mut self) {
        for signal in [Signal::TERM, Signal::KILL] {
            self.running
                .keys()
                .for_each(|&id| self.control(id, Control::Signal(signal.as_raw()), Vec::new()));
            let _ = timeout(GRACE_PERIOD, async { while self.tasks.join_next().await.is_some() {} }).await;
        }
    }
}

#[derive(Clone)]
struct Events(ProcessId, Sender);

impl Events {
    fn send(&self, event: Event, payload: Vec<u8>) {
        self.1.send_with(Message::Event(self.0, event), payload);
    }

    async fn forward(self, event: Event, mut stream: Option<impl AsyncRead + Unpin>) {
        while stream.is_some() {
            self.send(event, read_some(&mut stream).await);
            self.1.flush().await;
        }
    }
}

fn spawn(
    command: &Command,
    shared: &BTreeMap<String, OsString>,
) -> io::Result<(LocalProcess, Option<UnixListener>)> {
    let listener = command.socket.as_ref().map(|path| {
        // An earlier process of the same worker may have left it.
        let _ = std::fs::remove_file(path);
        UnixListener::bind(path)
    });
    let listener = listener.transpose()?;
    let mut builder = tokio::process::Command::new(&command.program);
    builder
        .args(&command.arguments)
        .envs(shared)
        .envs(command.environment.iter().cloned())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    Ok((LocalProcess::spawn(&mut builder, command.signal_scope)?, listener))
}

async fn attend(
    mut process: LocalProcess,
    mut listener: Option<UnixListener>,
    mut controls: Controls,
    events: Events,
) {
    let child = &mut process.child;
    let (pid, mut stdin, mut socket) = (child.id().unwrap_or(0), child.stdin.take(), None);
    let stdout = tokio::spawn(events.clone().forward(Event::Stdout, child.stdout.take()));
    let stderr = tokio::spawn(events.clone().forward(Event::Stderr, child.stderr.take()));
    let status = loop {
        let is_free = socket.is_none();
        tokio::select! {
            // A script's last warning precedes its exit.
            biased;
            bytes = read_some(&mut socket) => events.send(Event::Socket, bytes),
            status = process.wait() => break status,
            Some(stream) = accept(listener.as_ref()), if is_free => {
                socket = Some(stream);
                events.send(Event::Connected, Vec::new());
            }
            Some((control, payload)) = controls.recv() => match control {
                Control::Signal(number) => {
                    Signal::from_named_raw(number).into_iter().for_each(|signal| process.signal(signal));
                }
                Control::Socket => write_some(&mut socket, &payload).await,
                Control::Release => drop((stdin.take(), socket.take(), listener.take())),
            },
        }
    };
    drop(socket);
    events.1.flush().await;
    let _ = timeout(DRAIN_TIMEOUT, async { tokio::join!(stdout, stderr) }).await;
    events
        .send(Event::Exited { pid, status: status.map_or(NOT_STARTED, ExitStatusExt::into_raw) }, Vec::new());
}

async fn accept(listener: Option<&UnixListener>) -> Option<UnixStream> {
    Some(listener?.accept().await.ok()?.0)
}
