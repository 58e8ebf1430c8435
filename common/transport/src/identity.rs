//! Loads, validates and saves the TLS identities of processes.
//!
//! An `Identity` is stored as PEM text that contains the process's certificate, its private key and the run's
//! CA certificate. It is validated when it is parsed. The private key never appears in errors or debug
//! output, and saving never overwrites a file.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{self, PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};
use windlass_common::exit::Exit;
use zeroize::Zeroizing;

use crate::ciphers;
use crate::role::Role;

/// The maximum size of an identity file. A valid file has three PEM sections of under 2 KiB each.
const IDENTITY_BYTES_MAX: u64 = 64 * 1024;

/// The suffix that turns the number of a study's run into a DNS name in a certificate.
pub(crate) const RUN_DOMAIN: &str = ".run.windlass";

/// The environment variable that may hold a process's identity, as PEM text, in place of a file.
pub const IDENTITY_VARIABLE: &str = "WINDLASS_IDENTITY";

/// An error from creating, reading or writing an identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An error that concerns an identity file.
    #[error("identity file {}: {problem}", path.display())]
    InFile {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        problem: Box<IdentityError>,
    },
    /// The identity in [`IDENTITY_VARIABLE`] is invalid.
    #[error("the identity in {IDENTITY_VARIABLE}: {0}")]
    InVariable(#[source] Box<IdentityError>),
    /// No identity file was specified, and the environment variable is not set.
    #[error(
        "no identity was given; hint: pass `--identity FILE`, or set {IDENTITY_VARIABLE} to the contents of \
         an identity file"
    )]
    NotGiven,
    /// The file could not be read.
    #[error("it could not be read: {0}")]
    Read(#[source] io::Error),
    /// The file is too large to be an identity.
    #[error(
        "it has {found} bytes, but an identity has at most {IDENTITY_BYTES_MAX}; hint: check that this is \
         an identity file"
    )]
    TooLarge {
        /// The size of the file in bytes.
        found: u64,
    },
    /// The file could not be written.
    #[error("it could not be written: {0}")]
    Write(#[source] io::Error),
    /// The file already exists. Saving an identity never overwrites a file.
    #[error("it already exists; hint: remove it, or choose another name")]
    Exists,
    /// The text is not PEM.
    #[error("it is not valid PEM: {0}")]
    Pem(String),
    /// The text has no certificate at all.
    #[error(
        "it has no certificate; an identity consists of a certificate, its private key and the run's CA \
         certificate"
    )]
    NoCertificate,
    /// The text has only one certificate.
    #[error("it has no CA certificate; the run's CA certificate must follow the certificate of the process")]
    NoAuthority,
    /// The text has more than two certificates.
    #[error(
        "it has {found} certificates, but an identity has two: the certificate of the process, then the \
         run's CA certificate"
    )]
    TooManyCertificates {
        /// The number of certificates.
        found: usize,
    },
    /// The text has no private key.
    #[error("it has no private key (a section that begins with BEGIN PRIVATE KEY)")]
    NoKey,
    /// The text has several private keys.
    #[error("it has {found} private keys, but an identity has one")]
    TooManyKeys {
        /// The number of private keys.
        found: usize,
    },
    /// The private key cannot be used.
    #[error("its private key cannot be used: {0}")]
    Key(String),
    /// The private key belongs to some other certificate.
    #[error(
        "its private key does not match its certificate; hint: check that both come from the same identity"
    )]
    KeyMismatch,
    /// One of the certificates cannot be parsed.
    #[error("its {which} certificate cannot be parsed: {reason}")]
    Malformed {
        /// Which certificate: "own" or "CA".
        which: &'static str,
        /// The parser's error message.
        reason: String,
    },
    /// The certificate was issued by another authority.
    #[error(
        "its certificate was not issued by its CA certificate; hint: check that both come from the same run"
    )]
    OtherAuthority,
    /// The certificate has expired.
    #[error("its certificate expired {} ago; hint: issue a new one with `windlass identities`", format_duration(*seconds))]
    Expired {
        /// The seconds since the certificate expired.
        seconds: u64,
    },
    /// The certificate is not valid yet.
    #[error("its certificate only becomes valid in {}; hint: check this machine's clock", format_duration(*seconds))]
    NotYetValid {
        /// The seconds until the certificate becomes valid.
        seconds: u64,
    },
    /// The certificate does not verify for another reason.
    #[error("its certificate could not be verified: {0}")]
    Unverified(String),
    /// The certificate does not name exactly one role.
    #[error("its certificate names no role (such as server-0.windlass), but {found}")]
    NoRole {
        /// The DNS names in the certificate.
        found: String,
    },
    /// A certificate could not be created.
    #[error("could not create a certificate: {0}")]
    Issue(#[from] rcgen::Error),
}

impl IdentityError {
    /// The exit code for a program that fails with this error.
    pub fn exit(&self) -> Exit {
        match self {
            Self::NotGiven => Exit::Usage,
            _ => Exit::Input,
        }
    }

    /// Whether the certificate has expired.
    pub fn is_expired(&self) -> bool {
        match self {
            Self::InFile { problem, .. } => problem.is_expired(),
            other => matches!(other, Self::Expired { .. }),
        }
    }

    /// Whether the certificate is not valid yet.
    pub fn is_not_yet_valid(&self) -> bool {
        match self {
            Self::InFile { problem, .. } => problem.is_not_yet_valid(),
            other => matches!(other, Self::NotYetValid { .. }),
        }
    }

    fn in_file(self, path: &Path) -> Self {
        Self::InFile { path: path.to_owned(), problem: Box::new(self) }
    }
}

/// Formats a duration in a human-readable unit.
fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// The TLS identity of a process: its certificate, its private key and the run's CA certificate.
///
/// Every identity is validated on creation: the key matches the certificate, and the certificate was issued
/// by the CA, is currently valid and names exactly one role.
pub struct Identity {
    role: Role,
    certificate: CertificateDer<'static>,
    key: Zeroizing<PrivateKeyDer<'static>>,
    /// The run's CA certificate, against which peers are verified.
    authority: CertificateDer<'static>,
    /// The text that the identity was parsed from, which includes the private key.
    pem: Zeroizing<String>,
    /// The file that the identity was loaded from, if any.
    file: Option<PathBuf>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity {{ role: {}, key: hidden }}", self.role)
    }
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self {
            role: self.role,
            certificate: self.certificate.clone(),
            key: self.key.clone_key().into(),
            authority: self.authority.clone(),
            pem: self.pem.clone(),
            file: self.file.clone(),
        }
    }
}

impl Identity {
    /// The role that the certificate names.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The certificate of the CA, in DER. All identities of a run have the same one.
    pub fn authority_der(&self) -> &[u8] {
        &self.authority
    }

    /// The whole identity as one PEM text: certificate, private key, CA certificate. The text is a secret.
    pub fn to_pem(&self) -> &str {
        &self.pem
    }

    /// Parses and validates an identity. The process's certificate must precede the CA's, and the key may
    /// appear anywhere.
    ///
    /// # Errors
    /// If a part of the identity is missing, invalid or inconsistent with the others.
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        let (certificates, mut keys) = sections(text)?;
        let found = certificates.len();
        let mut certificates = certificates.into_iter();
        let (certificate, authority) = match (certificates.next(), certificates.next()) {
            (None, _) => return Err(IdentityError::NoCertificate),
            (_, None) => return Err(IdentityError::NoAuthority),
            _ if found > 2 => return Err(IdentityError::TooManyCertificates { found }),
            (Some(certificate), Some(authority)) => (certificate, authority),
        };
        if keys.len() > 1 {
            return Err(IdentityError::TooManyKeys { found: keys.len() });
        }
        let key = keys.pop().ok_or(IdentityError::NoKey)?;
        check_key(&certificate, &key)?;
        check_certificate(&certificate, &authority, UnixTime::now())?;
        let role = role_of(&certificate)?;
        Ok(Self { role, certificate, key: key.into(), authority, pem: text.to_owned().into(), file: None })
    }

    /// Loads and validates an identity file, and logs a warning if other users can read it.
    ///
    /// # Errors
    /// If the file is unreadable or the identity is invalid. The error includes the path.
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        let read = || {
            let metadata = std::fs::metadata(path).map_err(IdentityError::Read)?;
            if metadata.len() > IDENTITY_BYTES_MAX {
                return Err(IdentityError::TooLarge { found: metadata.len() });
            }
            warn_if_readable_by_others(path, &metadata);
            Self::from_pem(&std::fs::read_to_string(path).map_err(IdentityError::Read)?)
        };
        let identity = read().map_err(|problem| problem.in_file(path))?;
        Ok(Self { file: Some(path.to_owned()), ..identity })
    }

    /// The certificate that has replaced this one in its file, if it is for the same key and role.
    pub(crate) fn renewed_certificate(&self) -> Option<CertificateDer<'static>> {
        let text = std::fs::read_to_string(self.file.as_ref()?).ok().filter(|text| *text != *self.pem)?;
        let renewed = Self::from_pem(&text).ok()?;
        (renewed.role == self.role && renewed.key == self.key).then_some(renewed.certificate)
    }

    /// Loads and validates the identity in `file` or, if no file is given, in [`IDENTITY_VARIABLE`].
    ///
    /// # Errors
    /// If the identity is missing or invalid. The error names the file or the variable.
    pub fn from_file_or_env(file: Option<&Path>) -> Result<Self, IdentityError> {
        match (file, std::env::var(IDENTITY_VARIABLE)) {
            (Some(file), _) => Self::load(file),
            (None, Ok(text)) => {
                Self::from_pem(&text).map_err(|problem| IdentityError::InVariable(Box::new(problem)))
            }
            (None, Err(_)) => Err(IdentityError::NotGiven),
        }
    }

    /// Writes the identity to a new file that only its owner can read. The file appears atomically if the
    /// file system supports hard links.
    ///
    /// The file is not synced to disk, because most identities last only as long as their run, and each sync
    /// takes up to 5 s while other processes write heavily. A caller that needs the file to survive a power
    /// failure must sync it.
    ///
    /// # Errors
    /// If the file cannot be written or already exists. The error includes the path.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        create_exclusive(path, self.pem.as_bytes(), |from, to| std::fs::hard_link(from, to)).map_err(
            |source| {
                let problem = match source.kind() {
                    io::ErrorKind::AlreadyExists => IdentityError::Exists,
                    _ => IdentityError::Write(source),
                };
                problem.in_file(path)
            },
        )
    }

    /// Returns a copy that trusts the CA of `other` instead of its own issuer. Such an identity cannot be
    /// loaded from a file.
    #[cfg(test)]
    pub(crate) fn trusting(&self, other: &Self) -> Self {
        Self { authority: other.authority.clone(), ..self.clone() }
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    pub(crate) fn authority(&self) -> CertificateDer<'static> {
        self.authority.clone()
    }
}

/// The one role that a certificate names. The caller has verified the certificate.
pub(crate) fn role_of(certificate: &CertificateDer<'_>) -> Result<Role, IdentityError> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| malformed("own", error))?;
    let names: Vec<&str> = parsed.valid_dns_names().filter(|name| !name.ends_with(RUN_DOMAIN)).collect();
    match names.as_slice() {
        [name] => Role::from_dns_name(name),
        _ => None,
    }
    .ok_or_else(|| IdentityError::NoRole {
        found: if names.is_empty() { "none".to_owned() } else { names.join(", ") },
    })
}

/// The number of the study's run that a certificate names, if any.
pub(crate) fn run_of(certificate: &CertificateDer<'_>) -> Option<u32> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    parsed.valid_dns_names().find_map(|name| name.strip_suffix(RUN_DOMAIN)?.parse().ok())
}

/// The fingerprint of the key in a certificate.
pub(crate) fn key_fingerprint(certificate: &CertificateDer<'_>) -> Result<String, IdentityError> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| malformed("own", error))?;
    Ok(crate::key::fingerprint(&parsed.subject_public_key_info()))
}

/// The certificates and the private keys found in a PEM text.
type Sections = (Vec<CertificateDer<'static>>, Vec<PrivateKeyDer<'static>>);

fn sections(text: &str) -> Result<Sections, IdentityError> {
    let (mut certificates, mut keys) = (Vec::new(), Vec::new());
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes()) {
        let (kind, der) = section.map_err(|error| IdentityError::Pem(pem_reason(error)))?;
        match kind {
            SectionKind::Certificate => certificates.push(CertificateDer::from(der)),
            SectionKind::PrivateKey => keys.push(PrivateKeyDer::Pkcs8(der.into())),
            SectionKind::EcPrivateKey => keys.push(PrivateKeyDer::Sec1(der.into())),
            SectionKind::RsaPrivateKey => keys.push(PrivateKeyDer::Pkcs1(der.into())),
            _ => {}
        }
    }
    Ok((certificates, keys))
}

/// Describes a PEM error without quoting the input, which may contain parts of a key and must not be logged.
fn pem_reason(error: pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => {
            "a section has no END line, so the file may be truncated".to_owned()
        }
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line is malformed".to_owned(),
        pem::Error::Base64Decode(_) => "a section is not base64".to_owned(),
        _ => "it has no sections".to_owned(),
    }
}

fn check_key(
    certificate: &CertificateDer<'static>,
    key: &PrivateKeyDer<'static>,
) -> Result<(), IdentityError> {
    rustls::sign::CertifiedKey::from_der(vec![certificate.clone()], key.clone_key(), &ciphers::provider())
        .map(drop)
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => IdentityError::KeyMismatch,
            rustls::Error::InvalidCertificate(reason) => malformed("own", reason),
            other => IdentityError::Key(other.to_string()),
        })
}

fn check_certificate(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
    now: UnixTime,
) -> Result<(), IdentityError> {
    let anchor = anchor_from_trusted_cert(authority).map_err(|error| malformed("CA", error))?;
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| malformed("own", error))?;
    let algorithms = ciphers::provider().signature_verification_algorithms.all;
    parsed
        .verify_for_usage(algorithms, &[anchor], &[], now, KeyUsage::client_auth(), None, None)
        .map(drop)
        .map_err(|error| match error {
            webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
                IdentityError::OtherAuthority
            }
            webpki::Error::CertExpired { time, not_after } => {
                IdentityError::Expired { seconds: time.as_secs().saturating_sub(not_after.as_secs()) }
            }
            webpki::Error::CertNotValidYet { time, not_before } => {
                IdentityError::NotYetValid { seconds: not_before.as_secs().saturating_sub(time.as_secs()) }
            }
            other => IdentityError::Unverified(other.to_string()),
        })
}

fn malformed(which: &'static str, reason: impl fmt::Display) -> IdentityError {
    IdentityError::Malformed { which, reason: reason.to_string() }
}

fn warn_if_readable_by_others(path: &Path, metadata: &std::fs::Metadata) {
    use std::os::unix::fs::PermissionsExt;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        tracing::warn!(path = %path.display(), mode = format!("{mode:o}"), "other users can read this identity file; hint: run `chmod 600` on it");
    }
}

/// Writes a temporary file and then calls `link` to give it its final name, which fails if `path` already
/// exists.
fn create_exclusive(path: &Path, content: &[u8], link: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.part", std::process::id()));
    let part = path.with_file_name(name);
    // A file with this name can only be left over from a process that has exited.
    let _ = std::fs::remove_file(&part);
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(&part)?;
    let done = file.write_all(content).and_then(|()| match link(&part, path) {
        // Some file systems have no hard links. On those, the file may be visible before it is complete.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            let mut file = options.open(path)?;
            file.write_all(content).inspect_err(|_| drop(std::fs::remove_file(path)))
        }
        linked => linked,
    });
    std::fs::remove_file(&part)?;
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_created_exclusively_even_without_hard_links() {
        let directory = tempfile::tempdir().unwrap();
        let with: fn(&Path, &Path) -> io::Result<()> = |from, to| std::fs::hard_link(from, to);
        let without: fn(&Path, &Path) -> io::Result<()> = |_, _| Err(io::ErrorKind::PermissionDenied.into());
        for (name, link) in [("linked", with), ("written", without)] {
            let path = directory.path().join(name);
            create_exclusive(&path, b"first", link).unwrap();
            let again = create_exclusive(&path, b"second", link).unwrap_err();
            assert_eq!(
                (again.kind(), std::fs::read(&path).unwrap()),
                (io::ErrorKind::AlreadyExists, b"first".into())
            );
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2, "no temporary files remain");
    }
}
