//! Holds the initial parameters of a script on disk, until there is a plan that says how to divide them.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tokio::io::{AsyncRead, AsyncReadExt};
use windlass_checkpoint::ByteSource;

const PIECE_BYTES: usize = 1 << 20;

/// A script's parameters as f32, followed by its opaque state, in a file without a name.
#[derive(Debug)]
pub(crate) struct Spool {
    /// An error is reported only if the run starts from these parameters.
    file: io::Result<File>,
    parameter_bytes: u64,
    state_bytes: u64,
}

impl Spool {
    /// Copies the parameters and the state into a file in this directory.
    ///
    /// # Errors
    /// If the stream fails or ends early.
    pub(super) async fn receive(
        stream: &mut (impl AsyncRead + Unpin),
        directory: &Path,
        (parameter_bytes, state_bytes): (u64, u64),
    ) -> io::Result<Self> {
        let (mut file, mut buffer) = (tempfile::tempfile_in(directory), vec![0; PIECE_BYTES]);
        let mut rest = parameter_bytes.saturating_add(state_bytes);
        while rest > 0 {
            let piece = &mut buffer[..rest.min(PIECE_BYTES as u64) as usize];
            rest -= stream.read_exact(piece).await? as u64;
            file = file.and_then(|mut file| file.write_all(piece).map(|()| file));
        }
        Ok(Self { file, parameter_bytes, state_bytes })
    }

    /// The parameters and the state.
    ///
    /// # Errors
    /// If they could not be written to the disk.
    pub(crate) fn contents(&self) -> io::Result<[ByteSource<'_>; 2]> {
        let file = self.file.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let part = |start, bytes| ByteSource::File { file, start, bytes };
        Ok([part(0, self.parameter_bytes), part(self.parameter_bytes, self.state_bytes)])
    }
}
