//! Exchanges lines of JSON with a script's workers, over one Unix socket per worker.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::layout::PARAMETERS_MAX;
use windlass_common::plan::TEXT_BYTES_MAX;
use windlass_process::{OrExit, Outcome};
use windlass_transport::Role;

use super::hello::Hello;
use super::requests::{Request, Requests};
use super::spool::Spool;
use crate::config::ModelSpec;

/// A process's reply to [`Hello`]: a [`ModelSpec`], followed by its initial parameters as f32 and by its state.
#[derive(Debug)]
pub(crate) struct Declared {
    pub(crate) spec: ModelSpec,
    /// The parameters and the state, if the process was asked for them.
    pub(crate) initial: Option<Spool>,
}

/// The launcher's answer to a declaration or a request.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    Admitted(Admission),
    Refused(String),
    Restarting(bool),
    /// The result of a setup call, which has elements if it is a mean.
    Agreed(Option<Vec<u64>>),
    Recorded(bool),
}

/// How a worker reaches its run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Admission {
    /// The address of server 0, or the file that holds it.
    pub(crate) coordinator: String,
    pub(crate) identity: PathBuf,
    #[serde(rename = "connect_deadline")]
    pub(crate) connect_timeout_s: u64,
    /// Whether the worker must insist on secure aggregation.
    pub(crate) is_secure: bool,
}

type Admissions = watch::Sender<BTreeMap<WorkerId, Admission>>;

/// The sockets of all workers on this node.
#[derive(Debug)]
pub(super) struct Sockets {
    directory: PathBuf,
    admissions: Admissions,
    declared: mpsc::Receiver<Declared>,
    /// Aborted when this value is dropped.
    _tasks: JoinSet<()>,
}

impl Sockets {
    /// Opens a socket for each worker, and serves the processes that connect. Initial parameters are held in `run`,
    /// since temporary directories are often small or in memory.
    pub(super) fn listen(
        directory: &Path,
        run: &Path,
        greetings: Vec<Hello>,
        requests: &Arc<Requests>,
    ) -> Outcome<Self> {
        let (admissions, (sender, declared)) = (Admissions::default(), mpsc::channel(1));
        // Only the first worker's declaration is used.
        let mut sender = Some(sender);
        let mut tasks = JoinSet::new();
        for mut hello in greetings {
            let worker = WorkerId(hello.rank);
            let listener = bind(&path(directory, worker))?;
            let (admissions, sender) = (admissions.clone(), sender.take());
            let (role, requests, run) = (Role::Worker(worker), Arc::clone(requests), run.to_owned());
            tasks.spawn(async move {
                // One process at a time uses the socket. After a restart, the next one connects.
                while let Ok((stream, _)) = listener.accept().await {
                    hello.starts_over = requests.on_connect(role);
                    hello.restarts = requests.restarts_so_far(role);
                    let connection = Connection::new(stream, role, &requests);
                    if let Err(error) = serve(connection, &hello, &run, &admissions, sender.as_ref()).await {
                        tracing::debug!(%error, rank = hello.rank, "a script disconnected");
                    }
                }
            });
        }
        Ok(Self { directory: directory.to_owned(), admissions, declared, _tasks: tasks })
    }

    pub(super) fn path(&self, worker: WorkerId) -> PathBuf {
        path(&self.directory, worker)
    }

    /// Waits until the first worker has declared its model.
    pub(super) async fn declared(&mut self) -> Declared {
        let Some(declared) = self.declared.recv().await else { return std::future::pending().await };
        // If that worker restarts, its declaration is not needed again.
        self.declared.close();
        declared
    }

    /// Lets a worker join the run.
    pub(super) fn admit(&self, worker: WorkerId, admission: Admission) {
        self.admissions.send_modify(|admissions| drop(admissions.insert(worker, admission)));
    }
}

pub(super) fn bind(path: &Path) -> Outcome<UnixListener> {
    UnixListener::bind(path).or_fail(Exit::System, format!("could not create the socket {}", path.display()))
}

fn path(directory: &Path, worker: WorkerId) -> PathBuf {
    directory.join(worker.0.to_string())
}

/// Serves one process until it exits. The socket stays open, so that the script notices if the launcher dies.
async fn serve(
    mut connection: Connection<'_>,
    hello: &Hello,
    run: &Path,
    admissions: &Admissions,
    declarations: Option<&mpsc::Sender<Declared>>,
) -> io::Result<()> {
    let worker = WorkerId(hello.rank);
    // After admission, the parameters are of no use.
    let declarations = declarations.filter(|_| !admissions.borrow().contains_key(&worker));
    let wants_parameters = hello.sends_parameters && declarations.is_some();
    let declared = connection.handshake(hello, wants_parameters.then_some(run)).await?;
    connection.requests.on_declaration(connection.role, &declared.spec);
    if let Some(sender) = declarations {
        let _ = sender.try_send(declared);
    }
    let (mut changes, mut is_admitted) = (admissions.subscribe(), false);
    loop {
        let admitted = async {
            let admissions = changes.wait_for(|admissions| admissions.contains_key(&worker)).await;
            admissions.map(|admissions| admissions[&worker].clone()).map_err(io::Error::other)
        };
        tokio::select! {
            admission = admitted, if !is_admitted => {
                connection.write(&Answer::Admitted(admission?)).await?;
                is_admitted = true;
            }
            has_more = connection.has_more() => {
                if !has_more? {
                    return Ok(());
                }
                connection.read_unless_request().await?;
            }
        }
    }
}

/// The launcher's end of one process's socket.
pub(super) struct Connection<'a> {
    stream: BufReader<UnixStream>,
    role: Role,
    requests: &'a Requests,
}

impl<'a> Connection<'a> {
    pub(super) fn new(stream: UnixStream, role: Role, requests: &'a Requests) -> Self {
        Self { stream: BufReader::new(stream), role, requests }
    }

    /// Greets the process, and reads its declaration. The process sends parameters and state only if there is a directory
    /// to hold them.
    pub(super) async fn handshake(
        &mut self,
        hello: &Hello,
        directory: Option<&Path>,
    ) -> io::Result<Declared> {
        self.write(&hello.wanting_parameters(directory.is_some())).await?;
        let spec: ModelSpec = self.read().await?;
        let Some(count) = spec.parameter_count() else {
            let message = format!("a model may have at most {PARAMETERS_MAX} parameters");
            self.write(&Answer::Refused(message.clone())).await?;
            return Err(io::Error::other(message));
        };
        let Some(directory) = directory else { return Ok(Declared { spec, initial: None }) };
        let initial = Spool::receive(&mut self.stream, directory, (4 * count, spec.state_bytes)).await?;
        Ok(Declared { spec, initial: Some(initial) })
    }

    /// Reads the next message, and handles any requests that precede it.
    pub(super) async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            if let Some(line) = self.read_unless_request().await? {
                return Ok(serde_json::from_slice(&line)?);
            }
        }
    }

    pub(super) async fn write(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.stream.write_all(&line).await
    }

    pub(super) async fn write_parameters(&mut self, parameters: &[f32]) -> io::Result<()> {
        self.stream.write_all(bytemuck::cast_slice(parameters)).await
    }

    pub(super) async fn read_ids(&mut self, count: u32) -> io::Result<Vec<u64>> {
        let mut ids = vec![0; count as usize];
        self.stream.read_exact(bytemuck::cast_slice_mut(&mut ids)).await?;
        Ok(ids)
    }

    /// Waits until the process sends something, or closes the socket. Cancel safe.
    async fn has_more(&mut self) -> io::Result<bool> {
        Ok(!self.stream.fill_buf().await?.is_empty())
    }

    /// Reads one line. If it is a request, this handles it and returns `None`.
    async fn read_unless_request(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        (&mut self.stream).take(TEXT_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
        match serde_json::from_slice(&line) {
            Ok(Request::Warning(text)) => self.requests.on_warning(self.role, &text),
            Ok(Request::Lr(lr)) => _ = self.requests.scaled_lr.send_replace(Some(lr)),
            Ok(Request::Validated(validations)) => {
                *self.requests.validations.lock() = Some(validations);
                self.write(&Answer::Recorded(true)).await?;
            }
            Ok(Request::Obstacle(obstacle)) => {
                self.requests.on_obstacle(self.role, obstacle);
                self.write(&Answer::Recorded(true)).await?;
            }
            Ok(Request::Setup(request)) => {
                let (setup, role) = (&self.requests.setup, self.role);
                let answer = tokio::select! {
                    answer = setup.answer(role, request) => answer,
                    // The process has exited, or asks to be restarted.
                    has_more = self.has_more() => return has_more.map(|_| None),
                };
                self.write(&answer.map_or_else(Answer::Refused, Answer::Agreed)).await?;
            }
            Ok(Request::Restart { start_over }) => {
                // The process waits for the answer, so the request is known before its exit is.
                self.requests.on_restart(self.role, start_over);
                self.write(&Answer::Restarting(true)).await?;
            }
            Err(_) => return Ok(Some(line)),
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tempfile::TempDir;
    use windlass_runs::run_dir::LOGS;

    use super::*;
    use crate::launcher::script::ScriptOptions;
    use crate::testing::script_plan;

    const WORKER: WorkerId = WorkerId(0);

    /// The script's end of the socket.
    struct Process(BufReader<UnixStream>);

    impl Process {
        /// Returns the greeting too.
        async fn connect(sockets: &Sockets) -> (Self, Value) {
            let mut process = Self(BufReader::new(UnixStream::connect(sockets.path(WORKER)).await.unwrap()));
            let hello = process.read().await;
            (process, hello)
        }

        async fn read(&mut self) -> Value {
            let mut line = String::new();
            self.0.read_line(&mut line).await.unwrap();
            serde_json::from_str(&line).unwrap()
        }

        async fn send(&mut self, message: Value, payload: &[u8]) {
            self.0.write_all(&[format!("{message}\n").as_bytes(), payload].concat()).await.unwrap();
        }

        async fn declare(&mut self, state_bytes: u64, state: &[u8]) {
            let spec = json!({ "variables": [["w", [1]]], "state_bytes": state_bytes });
            self.send(spec, &[&2.0_f32.to_le_bytes()[..], state].concat()).await;
        }

        async fn restart(mut self, start_over: bool) {
            self.send(json!({ "restart": { "start_over": start_over } }), &[]).await;
            assert_eq!(self.read().await, json!({ "restarting": true }));
        }
    }

    fn listen() -> (TempDir, Arc<Requests>, Sockets) {
        let (run, plan) = (tempfile::tempdir().unwrap(), script_plan("", "average"));
        std::fs::create_dir(run.path().join(LOGS)).unwrap();
        let hello = Hello::new(&plan, run.path(), &ScriptOptions::default().starting(None));
        let requests = Arc::new(Requests::new(run.path(), &plan.cluster, 0, Default::default()));
        let sockets = Sockets::listen(
            run.path(),
            run.path(),
            vec![hello.for_worker(WORKER, &Default::default())],
            &requests,
        )
        .unwrap();
        (run, requests, sockets)
    }

    /// The parameters and the state that the worker has sent.
    async fn declared(sockets: &mut Sockets) -> [Vec<u8>; 2] {
        let spool = sockets.declared().await.initial.unwrap();
        spool.contents().unwrap().map(|content| content.load().unwrap().into_owned())
    }

    #[tokio::test]
    async fn warnings_are_logged_before_and_after_the_declaration() {
        let (run, _, mut sockets) = listen();
        let (mut process, _) = Process::connect(&sockets).await;
        process.send(json!({ "warning": "early" }), &[]).await;
        process.declare(3, b"a\nb").await;
        assert_eq!(declared(&mut sockets).await, [&2.0_f32.to_le_bytes()[..], b"a\nb"]);
        sockets.admit(
            WORKER,
            Admission {
                coordinator: "here".into(),
                identity: "id".into(),
                connect_timeout_s: 1,
                is_secure: false,
            },
        );
        assert_eq!(process.read().await["admitted"]["coordinator"], "here");
        process.send(json!({ "warning": "late" }), &[]).await;
        process.restart(false).await;
        let log = std::fs::read_to_string(run.path().join("logs/worker-0.log")).unwrap();
        assert_eq!(log, "warning: early\nwarning: late\n");
    }

    #[tokio::test]
    async fn a_worker_that_has_asked_to_start_over_always_does() {
        let (_run, requests, sockets) = listen();
        for (starts_over, asks) in [(false, false), (false, true), (true, false), (true, false)] {
            let (mut process, hello) = Process::connect(&sockets).await;
            assert_eq!(hello["starts_over"], starts_over);
            if asks {
                process.declare(0, &[]).await;
            }
            assert!(!requests.wants_restart(Role::Worker(WORKER)));
            process.restart(asks).await;
            assert!(requests.wants_restart(Role::Worker(WORKER)));
            requests.count_restart(Role::Worker(WORKER)).unwrap();
        }
    }

    #[tokio::test]
    async fn a_declaration_with_incomplete_state_is_ignored() {
        let (_run, _, mut sockets) = listen();
        Process::connect(&sockets).await.0.declare(u64::MAX, b"short").await;
        Process::connect(&sockets).await.0.declare(5, b"whole").await;
        assert_eq!(declared(&mut sockets).await[1], b"whole");
    }
}
