//! Evaluates parameters in a dedicated process of the user's script.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use windlass_common::ids::TableId;
use windlass_common::records::Metrics;
use windlass_process::Outcome;
use windlass_ps::{SNAPSHOT_BUDGET_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_MIN};
use windlass_runs::evaluation::evaluator::{EvalBackend, RowLookup};
use windlass_transport::Role;

use super::hello::Hello;
use super::requests::Requests;
use super::socket::{Connection, bind};

struct Request {
    command: Command,
    parameters: Arc<Vec<f32>>,
    replies: mpsc::Sender<Reply>,
}

enum Reply {
    /// The process needs these rows to continue.
    Lookup(Vec<(TableId, Vec<u64>)>, oneshot::Sender<Vec<Vec<f32>>>),
    Metrics(Metrics),
}

/// A line to the process.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    /// Parameters follow. If the model has embedding tables, it is the final one, whose rows are in the run directory.
    Evaluate,
    /// Parameters follow, and the process asks for the rows that it needs.
    EvaluateWithLookup,
    /// The requested rows follow.
    Rows,
    /// The rows are lost. The process abandons the evaluation, and replies with metrics that are ignored.
    Abandon,
}

/// A line from the process.
#[derive(Deserialize)]
#[serde(untagged)]
enum Message {
    /// The index of each table with its number of ids, which follow.
    Lookup {
        lookup: Vec<(u32, u32)>,
    },
    Metrics(Metrics),
}

/// A handle to the process that calls the script's evaluation function.
#[derive(Clone, Debug)]
pub(crate) struct ScriptEvaluator {
    requests: Arc<Mutex<Option<mpsc::Sender<Request>>>>,
    task: AbortHandle,
}

impl ScriptEvaluator {
    /// Serves the process that connects to this socket. Must be called on the runtime.
    pub(super) fn listen(socket: &Path, hello: &Hello, from_script: Arc<Requests>) -> Outcome<Self> {
        let (listener, hello) = (bind(socket)?, hello.for_evaluator());
        let (requests, queue) = mpsc::channel(1);
        let task = tokio::spawn(async move {
            if let Err(error) = serve(&listener, &hello, &from_script, queue).await {
                tracing::debug!(%error, "the script's evaluator disconnected");
            }
        });
        Ok(Self { requests: Arc::new(Mutex::new(Some(requests))), task: task.abort_handle() })
    }

    /// Disconnects the process, and fails pending evaluations.
    pub(super) fn close(&self) {
        self.requests.lock().take();
        self.task.abort();
    }

    fn run(
        &self,
        command: Command,
        parameters: &Arc<Vec<f32>>,
        lookup: &mut RowLookup<'_>,
    ) -> Result<Metrics, String> {
        let gone = || "the script's evaluator has exited".to_owned();
        let requests = self.requests.lock().clone().ok_or_else(gone)?;
        let (replies, mut received) = mpsc::channel(1);
        requests
            .blocking_send(Request { command, parameters: Arc::clone(parameters), replies })
            .map_err(|_| gone())?;
        loop {
            let (wanted, answer) = match received.blocking_recv().ok_or_else(gone)? {
                Reply::Metrics(metrics) => return Ok(metrics),
                Reply::Lookup(wanted, answer) => (wanted, answer),
            };
            let wanted = Vec::from_iter(wanted.iter().map(|(table, ids)| (*table, ids.as_slice())));
            let rows = lookup(&wanted).ok_or("the rows of the embedding tables are unavailable")?;
            answer.send(rows).map_err(|_| gone())?;
        }
    }
}

impl EvalBackend for ScriptEvaluator {
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        self.run(Command::Evaluate, parameters, &mut |_| None)
    }

    fn evaluate_with_lookup(
        &self,
        parameters: &Arc<Vec<f32>>,
        lookup: &mut RowLookup<'_>,
    ) -> Result<Metrics, String> {
        self.run(Command::EvaluateWithLookup, parameters, lookup)
    }

    /// The first evaluation waits for the script's imports, while the servers exit with the run. So every snapshot
    /// that they hold is fetched early.
    fn prefetch(&self, model_bytes: u64) -> usize {
        (SNAPSHOT_BUDGET_BYTES / model_bytes.max(1)).clamp(SNAPSHOTS_MIN, SNAPSHOTS_MAX) as usize
    }
}

async fn serve(
    listener: &UnixListener,
    hello: &Hello,
    from_script: &Requests,
    mut requests: mpsc::Receiver<Request>,
) -> io::Result<()> {
    let mut connection = Connection::new(listener.accept().await?.0, Role::Observer, from_script);
    connection.handshake(hello, None).await?;
    while let Some(Request { command, parameters, replies }) = requests.recv().await {
        connection.write(&command).await?;
        connection.write_parameters(&parameters).await?;
        let metrics = loop {
            match connection.read().await? {
                Message::Lookup { lookup } => relay_lookup(&mut connection, &lookup, &replies).await?,
                Message::Metrics(metrics) => break metrics,
            }
        };
        // The caller may have stopped waiting.
        let _ = replies.send(Reply::Metrics(metrics)).await;
    }
    Ok(())
}

async fn relay_lookup(
    connection: &mut Connection<'_>,
    counts: &[(u32, u32)],
    replies: &mpsc::Sender<Reply>,
) -> io::Result<()> {
    let mut wanted = Vec::new();
    for &(table, count) in counts {
        wanted.push((TableId(table), connection.read_ids(count).await?));
    }
    let (answer, rows) = oneshot::channel();
    // If the caller has stopped waiting, this drops `answer`.
    let _ = replies.send(Reply::Lookup(wanted, answer)).await;
    let Ok(rows) = rows.await else { return connection.write(&Command::Abandon).await };
    connection.write(&Command::Rows).await?;
    for of_table in &rows {
        connection.write_parameters(of_table).await?;
    }
    Ok(())
}
