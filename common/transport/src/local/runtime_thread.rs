//! Runs tasks on a dedicated thread with its own tokio runtime.
//!
//! This pays off when waking another thread would take longer than the work itself.

use std::future::Future;
use std::io;
use std::thread;

use tokio::runtime::Builder;
use tokio::sync::oneshot;

/// A handle to a thread with its own runtime. Dropping the handle signals the thread to exit, without waiting
/// for it.
#[derive(Debug)]
pub struct RuntimeThread {
    /// A channel that signals the thread to exit when it is dropped.
    _shutdown: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Starts a named thread, and runs `begin` on the thread's runtime.
    ///
    /// `begin` produces a value, which is returned, and a cleanup future, which runs at shutdown. The caller
    /// blocks until `begin` completes, so it must be quick. Tasks that it spawns run until shutdown.
    ///
    /// # Errors
    /// If `begin` fails, or the thread or the runtime cannot be created.
    pub fn start<T, E, F, End>(name: &str, begin: impl FnOnce() -> F + Send + 'static) -> Result<(T, Self), E>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
        F: Future<Output = Result<(T, End), E>>,
        End: Future<Output = ()>,
    {
        let (shutdown_tx, shutdown_rx) = oneshot::channel::<()>();
        let (result_tx, result_rx) = std::sync::mpsc::sync_channel(1);
        // The runtime and its resources are created on the thread that will drop them.
        let run = move || {
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(result_tx.send(Err(error.into()))),
            };
            runtime.block_on(async {
                match begin().await {
                    Ok((output, end)) => {
                        let _ = result_tx.send(Ok(output));
                        let _ = shutdown_rx.await;
                        end.await;
                    }
                    Err(error) => drop(result_tx.send(Err(error))),
                }
            });
        };
        thread::Builder::new().name(name.into()).spawn(run)?;
        let output = result_rx.recv().map_err(io::Error::other)??;
        Ok((output, Self { _shutdown: shutdown_tx }))
    }
}
