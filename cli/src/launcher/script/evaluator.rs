//! Evaluates parameters in a dedicated process of the user's script.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use windlass_common::records::Metrics;
use windlass_ps::{SNAPSHOT_BUDGET_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_MIN};
use windlass_transport::Role;

use super::hello::Hello;
use super::requests::Requests;
use super::socket::{Connection, bind};
use crate::error::Outcome;
use crate::evaluation::evaluator::EvalBackend;

struct Request {
    parameters: Arc<Vec<f32>>,
    reply: oneshot::Sender<Metrics>,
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
}

impl EvalBackend for ScriptEvaluator {
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        let gone = || "the script's evaluator has exited".to_owned();
        let requests = self.requests.lock().clone().ok_or_else(gone)?;
        let (reply, metrics) = oneshot::channel();
        requests.blocking_send(Request { parameters: Arc::clone(parameters), reply }).map_err(|_| gone())?;
        metrics.blocking_recv().map_err(|_| gone())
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
    while let Some(Request { parameters, reply }) = requests.recv().await {
        connection.write(&"evaluate").await?;
        connection.write_parameters(&parameters).await?;
        // The caller may have stopped waiting.
        let _ = reply.send(connection.read().await?);
    }
    Ok(())
}
