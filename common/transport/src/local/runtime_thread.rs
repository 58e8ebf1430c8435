//! Runs work on a thread with a runtime of its own.
//!
//! That pays where waking one more thread for the work would take longer than the work does.

use std::future::Future;
use std::io;
use std::thread;

use tokio::runtime::Builder;
use tokio::sync::oneshot;

/// Work on a thread of its own. Dropping this tells the thread to end, and does not wait for it.
#[derive(Debug)]
pub struct RuntimeThread {
    _shutdown: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Starts a thread of this name, which runs `begin` on a runtime of its own. Returns what `begin` gives,
    /// so that must not take long. `begin` also gives what is to be done at the end. Tasks that it spawns run
    /// until then.
    ///
    /// # Errors
    /// Those of `begin`, and when the system gives no thread or no runtime.
    pub fn start<T, E, F, End>(name: &str, begin: impl FnOnce() -> F + Send + 'static) -> Result<(T, Self), E>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
        F: Future<Output = Result<(T, End), E>>,
        End: Future<Output = ()>,
    {
        let (shutdown_tx, shutdown_rx) = oneshot::channel::<()>();
        let (result_tx, result_rx) = std::sync::mpsc::sync_channel(1);
        // Everything is made on the thread that drops it.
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
