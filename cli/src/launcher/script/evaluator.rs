//! Has a process of the user's script score the values of its model.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use windlass_common::plan::TEXT_BYTES_MAX;

use super::socket::{Hello, introduce, write};
use crate::evaluation::evaluator::Metrics;

/// Values to be scored, and who waits for what they are worth.
struct Request {
    values: Arc<Vec<f32>>,
    answer: oneshot::Sender<Metrics>,
}

/// The evaluator of a script: one process more, which joins as workers do, and then calls the function that the
/// script has for it.
#[derive(Clone, Debug)]
pub(crate) struct ScriptEvaluator {
    requests: Arc<Mutex<Option<mpsc::Sender<Request>>>>,
    attending: AbortHandle,
}

impl ScriptEvaluator {
    /// Attends to the process that connects there. Must be called on the runtime.
    pub(super) fn listen(listener: UnixListener, hello: Hello) -> Self {
        let (requests, queue) = mpsc::channel(1);
        let attending = tokio::spawn(async move {
            if let Err(error) = attend(&listener, &hello, queue).await {
                tracing::debug!(%error, "the evaluator of a script has broken off");
            }
        });
        Self { requests: Arc::new(Mutex::new(Some(requests))), attending: attending.abort_handle() }
    }

    /// Waits for the metrics of these values. Not to be called on the runtime.
    ///
    /// # Errors
    /// If the process is gone.
    pub(crate) fn score(&self, values: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        let gone = || "the process in which the script evaluates is gone".to_owned();
        let requests = self.requests.lock().clone().ok_or_else(gone)?;
        let (answer, metrics) = oneshot::channel();
        let request = Request { values: Arc::clone(values), answer };
        requests.blocking_send(request).map_err(|_| gone())?;
        metrics.blocking_recv().map_err(|_| gone())
    }

    /// Lets the process end. Whoever waits for it no longer does.
    pub(crate) fn close(&self) {
        self.requests.lock().take();
        self.attending.abort();
    }
}

async fn attend(
    listener: &UnixListener,
    hello: &Hello,
    mut requests: mpsc::Receiver<Request>,
) -> io::Result<()> {
    let (reader, mut writer) = listener.accept().await?.0.into_split();
    let mut reader = BufReader::new(reader);
    introduce(&mut reader, &mut writer, hello).await?;
    while let Some(Request { values, answer }) = requests.recv().await {
        write(&mut writer, &"evaluate").await?;
        writer.write_all(bytemuck::cast_slice(&values)).await?;
        let mut line = Vec::new();
        (&mut reader).take(TEXT_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
        // Nobody may wait any more.
        let _ = answer.send(serde_json::from_slice(&line)?);
    }
    Ok(())
}
