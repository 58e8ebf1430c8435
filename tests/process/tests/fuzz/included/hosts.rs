//! The channel between the agents of `--hosts`.

/// Stands in for the version that the command's build script provides.
macro_rules! env {
    ("WINDLASS_VERSION") => {
        ""
    };
}

#[path = "../../../../../cli/src/hosts/channel.rs"]
mod channel;
#[path = "../../../../../cli/src/hosts/message.rs"]
mod message;

use std::io;

use tokio::io::AsyncRead;

/// Reads a frame, and returns it encoded again.
pub(crate) fn relay(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    Ok(channel::encode(&super::finish(channel::read_frame(reader))?).unwrap())
}

mod hardware {
    pub(super) type Hardware = ();
}

mod local_process {
    pub(crate) type SignalScope = ();
}

pub(crate) mod run_dir {
    pub(crate) mod script_files {
        pub(crate) type Collection = ();
        pub(crate) type CollectionStep = ();
    }
}

pub(crate) mod error {
    pub(crate) type Outcome<T> = Result<T, Failure>;

    pub(crate) struct Failure;

    impl Failure {
        pub(crate) fn new(_: windlass_common::exit::Exit, _: &str) -> Self {
            Self
        }

        pub(crate) fn with_hint(self, _: String) -> Self {
            self
        }
    }
}
