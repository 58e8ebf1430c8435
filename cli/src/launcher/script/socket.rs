//! Talks to the workers of a script: one socket for each, on which lines of JSON go back and forth.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::layout::VALUES_MAX;
use windlass_common::plan::{TEXT_BYTES_MAX, UpdateRule};

use crate::error::{OrExit, Outcome};

/// What a worker is told when it connects.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Hello {
    pub(super) rank: u32,
    pub(super) size: u32,
    pub(super) seed: u64,
    pub(super) mode: String,
    /// How long it trains by itself before it pushes; without either, one step.
    pub(super) every_steps: Option<u64>,
    pub(super) every_seconds: Option<u64>,
    /// With 2 it trains on while its last push is answered.
    pub(super) in_flight: u32,
    /// The directory of the run, where it may keep what it needs if it is started again.
    pub(super) directory: PathBuf,
    /// Whether this process is to evaluate the model, and not to train it.
    pub(super) evaluates: bool,
}

/// What a worker trains. The values that it begins with follow, as f32 in the order of the variables.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
pub(super) struct Joining {
    /// Names and shapes.
    pub(super) variables: Vec<(String, Vec<u64>)>,
    /// Examples in one pass over the data; 0 if that is not known.
    #[serde(default)]
    pub(super) examples: u64,
    /// The optimizer of the servers, if they are to have the script's.
    #[serde(default)]
    pub(super) optimizer: Option<String>,
    /// How each variable is updated; empty if all are alike.
    #[serde(default)]
    pub(super) updates: Vec<UpdateRule>,
    /// A digest of the parameters that are not trained.
    #[serde(default)]
    pub(super) untrained: String,
    /// Clients, and how often each is trained, in modes in which clients train by themselves.
    #[serde(default)]
    pub(super) clients: Option<u32>,
    #[serde(default)]
    pub(super) rounds: Option<u64>,
    /// The fraction of them that a round asks.
    #[serde(default)]
    pub(super) fraction: Option<f64>,
    /// Whether the script can evaluate the model.
    #[serde(default)]
    pub(super) evaluates: bool,
}

impl Joining {
    /// One that stands for any, to check flags with.
    pub(super) fn any() -> Self {
        let variables = vec![("any".into(), vec![1 << 20])];
        Self { variables, examples: 1, rounds: Some(1), ..Self::default() }
    }

    fn values(&self) -> Option<u64> {
        let of = |shape: &[u64]| shape.iter().try_fold(1_u64, |product, &size| product.checked_mul(size));
        let all = self.variables.iter().try_fold(0_u64, |sum, (_, shape)| sum.checked_add(of(shape)?));
        all.filter(|&values| values <= VALUES_MAX)
    }
}

/// What the first worker has said.
#[derive(Debug)]
pub(super) struct Joined {
    pub(super) joining: Joining,
    pub(super) values: Vec<f32>,
}

/// The answer to a worker that joins.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    Admitted(Place),
    Refused(String),
}

/// How a worker reaches its run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Place {
    /// The address of server 0, or the file that holds it.
    pub(crate) coordinator: String,
    pub(crate) identity: PathBuf,
    /// How long to try, in seconds.
    pub(crate) connect_deadline: u64,
}

/// What workers wait for.
type Places = BTreeMap<WorkerId, Place>;

/// The sockets of all workers on this machine.
#[derive(Debug)]
pub(super) struct Sockets {
    folder: PathBuf,
    places: watch::Sender<Places>,
    joined: mpsc::Receiver<Joined>,
    /// Ends with this value.
    _attending: JoinSet<()>,
}

impl Sockets {
    /// Makes a socket for each worker and attends to whoever connects there.
    ///
    /// # Errors
    /// If a socket cannot be made.
    pub(super) fn listen(folder: &Path, hellos: impl Iterator<Item = Hello>) -> Outcome<Self> {
        let (places, joined) = (watch::Sender::new(Places::new()), mpsc::channel(1));
        let mut attending = JoinSet::new();
        for hello in hellos {
            let path = path(folder, WorkerId(hello.rank));
            let listener = UnixListener::bind(&path)
                .or_fail(Exit::System, format!("could not make the socket {}", path.display()))?;
            let (places, tell) = (places.clone(), joined.0.clone());
            attending.spawn(async move {
                // One process at a time has the socket; after its death another one.
                while let Ok((stream, _)) = listener.accept().await {
                    if let Err(error) = attend(stream, &hello, &places, &tell).await {
                        tracing::debug!(%error, rank = hello.rank, "a script has broken off");
                    }
                }
            });
        }
        Ok(Self { folder: folder.to_owned(), places, joined: joined.1, _attending: attending })
    }

    pub(super) fn path(&self, worker: WorkerId) -> PathBuf {
        path(&self.folder, worker)
    }

    /// Waits until the first worker has said what it trains.
    pub(super) async fn joined(&mut self) -> Joined {
        let Some(joined) = self.joined.recv().await else { return std::future::pending().await };
        // Should that worker be restarted, nobody needs to hear it again.
        self.joined.close();
        joined
    }

    /// Lets a worker join the run.
    pub(super) fn admit(&self, worker: WorkerId, place: Place) {
        self.places.send_modify(|places| drop(places.insert(worker, place)));
    }
}

fn path(folder: &Path, worker: WorkerId) -> PathBuf {
    folder.join(worker.0.to_string())
}

/// Talks to one process, until it has the servers' address.
async fn attend(
    stream: UnixStream,
    hello: &Hello,
    places: &watch::Sender<Places>,
    tell: &mpsc::Sender<Joined>,
) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let joined = introduce(&mut reader, &mut writer, hello).await?;
    let rank = WorkerId(hello.rank);
    if rank == WorkerId(0) {
        let _ = tell.try_send(joined);
    }
    let mut changes = places.subscribe();
    let place = changes.wait_for(|places| places.contains_key(&rank)).await;
    let place = place.map_err(io::Error::other)?[&rank].clone();
    write(&mut writer, &Answer::Admitted(place)).await?;
    // The script keeps it open for as long as it runs.
    reader.read_to_end(&mut Vec::new()).await.map(drop)
}

/// Tells a process who it is, and hears what it trains.
pub(super) async fn introduce(
    reader: &mut (impl AsyncBufRead + Unpin),
    writer: &mut (impl AsyncWriteExt + Unpin),
    hello: &Hello,
) -> io::Result<Joined> {
    write(writer, hello).await?;
    let mut line = Vec::new();
    (&mut *reader).take(TEXT_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
    let joining: Joining = serde_json::from_slice(&line)?;
    let Some(count) = joining.values() else {
        let sentence = format!("a model has at most {VALUES_MAX} values");
        write(writer, &Answer::Refused(sentence.clone())).await?;
        return Err(io::Error::other(sentence));
    };
    let mut values = vec![0.0_f32; usize::try_from(count).map_err(io::Error::other)?];
    reader.read_exact(bytemuck::cast_slice_mut(&mut values)).await?;
    Ok(Joined { joining, values })
}

pub(super) async fn write(
    writer: &mut (impl AsyncWriteExt + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line).await
}
