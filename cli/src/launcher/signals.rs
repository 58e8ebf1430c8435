//! Lets commands wait for Ctrl-C and other requests to end.

use windlass_common::exit::Exit;
use windlass_process::EndRequests;

use crate::error::{OrExit, Outcome};

/// The signals that ask the program to end.
pub(crate) struct Interrupts(EndRequests);

impl Interrupts {
    /// From here on, the signals no longer end the program by themselves.
    ///
    /// # Errors
    /// If the system does not let them be waited for.
    pub(crate) fn listen() -> Outcome<Self> {
        Ok(Self(EndRequests::listen().or_fail(Exit::System, "could not listen for Ctrl-C")?))
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) {
        self.0.next().await;
    }
}
