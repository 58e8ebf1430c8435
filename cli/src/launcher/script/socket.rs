//! Exchanges lines of JSON with a script's workers, over one Unix socket per worker.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::layout::VALUES_MAX;
use windlass_common::plan::{Every, Plan, TEXT_BYTES_MAX};

use crate::args::ModeName;
use crate::config::ModelSpec;
use crate::error::{OrExit, Outcome};

/// The launcher's first message to a process.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Hello {
    rank: u32,
    pub(super) size: u32,
    seed: u64,
    mode: String,
    /// The interval between synchronizations. Without either, the worker pushes in every step.
    every_steps: Option<u64>,
    every_seconds: Option<u64>,
    /// With 2, the worker keeps training while its last push is answered.
    in_flight: u32,
    /// The run directory, where the worker saves what it needs after a restart.
    directory: PathBuf,
    /// Whether this process evaluates the model instead of training it.
    evaluates: bool,
    /// In federated modes without rounds, a limit on the updates of all clients together.
    client_updates: Option<u64>,
}

impl Hello {
    /// The message for worker 0.
    pub(super) fn new(plan: &Plan, run: &Path, client_updates: Option<u64>) -> Self {
        let interval = plan.training.interval;
        let every = interval.map(|interval| interval.every);
        Self {
            rank: 0,
            size: plan.cluster.workers,
            seed: plan.seed,
            mode: ModeName::of(&plan.mode).to_string(),
            every_steps: if let Some(Every::Steps(steps)) = every { Some(steps) } else { None },
            every_seconds: if let Some(Every::Seconds(seconds)) = every { Some(seconds) } else { None },
            in_flight: interval.map_or(plan.mode.in_flight(), |interval| interval.in_flight),
            directory: std::path::absolute(run).unwrap_or_else(|_| run.to_owned()),
            evaluates: false,
            client_updates,
        }
    }

    pub(super) fn for_evaluator(&self) -> Self {
        Self { evaluates: true, ..self.clone() }
    }
}

/// A process's reply: a [`ModelSpec`], followed by its initial parameters as f32.
#[derive(Debug)]
pub(crate) struct Declared {
    pub(crate) spec: ModelSpec,
    pub(crate) parameters: Vec<f32>,
}

/// The launcher's answer to that reply.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    Admitted(Admission),
    Refused(String),
}

/// How a worker reaches its run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Admission {
    /// The address of server 0, or the file that holds it.
    pub(crate) coordinator: String,
    pub(crate) identity: PathBuf,
    #[serde(rename = "connect_deadline")]
    pub(crate) connect_timeout_s: u64,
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
    /// Opens a socket for each worker, and serves the processes that connect.
    pub(super) fn listen(directory: &Path, hello: &Hello, workers: &[WorkerId]) -> Outcome<Self> {
        let (admissions, (sender, declared)) = (Admissions::default(), mpsc::channel(1));
        // Only the first worker's declaration is used.
        let mut sender = Some(sender);
        let mut tasks = JoinSet::new();
        for &worker in workers {
            let listener = bind(&path(directory, worker))?;
            let (hello, admissions, sender) =
                (Hello { rank: worker.0, ..hello.clone() }, admissions.clone(), sender.take());
            tasks.spawn(async move {
                // One process at a time uses the socket. After a restart, the next one connects.
                while let Ok((stream, _)) = listener.accept().await {
                    if let Err(error) = serve(stream, &hello, &admissions, sender.as_ref()).await {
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

/// Serves one process until it exits.
async fn serve(
    stream: UnixStream,
    hello: &Hello,
    admissions: &Admissions,
    declarations: Option<&mpsc::Sender<Declared>>,
) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let (mut reader, worker) = (BufReader::new(reader), WorkerId(hello.rank));
    let declared = handshake(&mut reader, &mut writer, hello).await?;
    // After admission, the parameters would only occupy memory.
    match declarations.filter(|_| !admissions.borrow().contains_key(&worker)) {
        Some(sender) => drop(sender.try_send(declared)),
        None => drop(declared),
    }
    let mut changes = admissions.subscribe();
    let admission = changes.wait_for(|admissions| admissions.contains_key(&worker)).await;
    let admission = admission.map_err(io::Error::other)?[&worker].clone();
    write_line(&mut writer, &Answer::Admitted(admission)).await?;
    // The socket stays open, so that the script notices if the launcher dies.
    reader.read_to_end(&mut Vec::new()).await.map(drop)
}

/// Greets a process, and reads its declaration.
pub(super) async fn handshake(
    reader: &mut (impl AsyncBufRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    hello: &Hello,
) -> io::Result<Declared> {
    write_line(writer, hello).await?;
    let spec: ModelSpec = read_line(reader).await?;
    let Some(count) = spec.parameter_count() else {
        let message = format!("a model may have at most {VALUES_MAX} parameters");
        write_line(writer, &Answer::Refused(message.clone())).await?;
        return Err(io::Error::other(message));
    };
    let mut parameters = vec![0.0_f32; usize::try_from(count).map_err(io::Error::other)?];
    reader.read_exact(bytemuck::cast_slice_mut(&mut parameters)).await?;
    Ok(Declared { spec, parameters })
}

pub(super) async fn read_line<T: serde::de::DeserializeOwned>(
    reader: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<T> {
    let mut line = Vec::new();
    reader.take(TEXT_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

pub(super) async fn write_line(
    writer: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line).await
}
