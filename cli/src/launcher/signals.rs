//! Lets commands wait for Ctrl-C and other requests to stop.

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, ShutdownSignals};

/// The signals that ask the program to stop.
pub(crate) struct Interrupts {
    requests: ShutdownSignals,
    has_arrived: bool,
}

impl Interrupts {
    /// Takes over the signals, so that they no longer terminate the program.
    ///
    /// # Errors
    /// If the handlers cannot be installed.
    pub(crate) fn listen() -> Outcome<Self> {
        let requests = ShutdownSignals::listen().or_fail(Exit::System, "could not listen for Ctrl-C")?;
        Ok(Self { requests, has_arrived: false })
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) {
        self.requests.next().await;
        self.has_arrived = true;
    }

    /// Fails if any earlier wait has received a signal.
    pub(crate) fn check(&self) -> Outcome<()> {
        if self.has_arrived { Err(Failure::interrupted()) } else { Ok(()) }
    }

    /// Waits for `work`.
    ///
    /// # Errors
    /// If a signal arrives first.
    pub(crate) async fn race<T>(&mut self, work: impl Future<Output = T>) -> Outcome<T> {
        tokio::select! {
            result = work => Ok(result),
            () = self.next() => Err(Failure::interrupted()),
        }
    }

    /// Runs `work` on a blocking thread, and stops waiting for it when a signal arrives.
    ///
    /// # Errors
    /// Those of `work`, or an interruption.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        self.race(tokio::task::spawn_blocking(work)).await?.or_exit(Exit::System)?
    }
}
