//! Presents the certificate in a file, which may be renewed while the server runs.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::outer_tls::provider;
use crate::error::TransportError;

/// A publicly trusted certificate chain with its key, for proxies that inspect TLS.
#[derive(Debug)]
pub struct WebCertificate {
    path: PathBuf,
    /// The version of the file that was last read, and the last valid certificate.
    current: Mutex<(Option<FileVersion>, Arc<CertifiedKey>)>,
}

/// Changes when a file is written, replaced or made readable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    changed_s: i64,
    changed_ns: i64,
}

impl WebCertificate {
    /// Reads a PEM file with the chain and the key. A handshake reads it again if it has changed.
    ///
    /// # Errors
    /// If the file cannot be read, lacks either, or has the key of another certificate.
    pub fn load(path: &Path) -> Result<Self, TransportError> {
        Ok(Self { path: path.to_owned(), current: Mutex::new((FileVersion::of(path), read(path)?)) })
    }
}

impl ResolvesServerCert for WebCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (known, certificate) = &mut *self.current.lock();
        let version = FileVersion::of(&self.path);
        if std::mem::replace(known, version) != version {
            match read(&self.path) {
                Ok(renewed) => *certificate = renewed,
                Err(error) => tracing::warn!(%error, "the previous web certificate remains in use"),
            }
        }
        Some(Arc::clone(certificate))
    }
}

impl FileVersion {
    fn of(path: &Path) -> Option<Self> {
        let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
        Some(Self {
            inode: file.ino(),
            bytes: file.len(),
            changed_s: file.ctime(),
            changed_ns: file.ctime_nsec(),
        })
    }
}

fn read(path: &Path) -> Result<Arc<CertifiedKey>, TransportError> {
    let invalid = |problem: &str| TransportError::Tls(format!("{} {problem}", path.display()));
    let text = std::fs::read(path).map_err(|error| invalid(&format!("cannot be read: {error}")))?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let certified = match (chain, PrivateKeyDer::from_pem_slice(&text)) {
        (Ok(chain), Ok(key)) if !chain.is_empty() => CertifiedKey::from_der(chain, key, &provider()),
        _ => return Err(invalid("must contain a certificate chain and its private key, as PEM")),
    };
    certified.map(Arc::new).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => invalid("has a key that does not match its first certificate"),
        other => invalid(&format!("is invalid: {other}")),
    })
}
