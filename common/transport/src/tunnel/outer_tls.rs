//! Configures the TLS connection around a tunnel, which exists only so that proxies let it pass.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme};
use windlass_common::ids::ServerId;

use crate::error::TransportError;
use crate::identity::Identity;
use crate::role::Role;

/// A publicly trusted certificate chain with its key, for proxies that inspect TLS.
#[derive(Debug)]
pub struct WebCertificate {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl WebCertificate {
    /// Reads a PEM file with the chain and the key.
    ///
    /// # Errors
    /// If the file cannot be read, or lacks either.
    pub fn load(path: &Path) -> Result<Self, TransportError> {
        let invalid = |problem: &str| TransportError::Tls(format!("{} {problem}", path.display()));
        let text = std::fs::read(path).map_err(|error| invalid(&format!("cannot be read: {error}")))?;
        let chain: Vec<_> = CertificateDer::pem_slice_iter(&text).map_while(Result::ok).collect();
        match PrivateKeyDer::from_pem_slice(&text) {
            Ok(key) if !chain.is_empty() => Ok(Self { chain, key }),
            _ => Err(invalid("must contain a certificate chain and its private key, as PEM")),
        }
    }
}

/// Returns a provider with the standard cipher suites, since the peer may be a proxy.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(super) fn server(
    identity: &Identity,
    web: Option<WebCertificate>,
) -> Result<ServerConfig, TransportError> {
    let WebCertificate { chain, key } =
        web.unwrap_or_else(|| WebCertificate { chain: vec![identity.certificate()], key: identity.key() });
    ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(TransportError::tls)
}

pub(super) fn client(identity: &Identity) -> Result<ClientConfig, Error> {
    let study = verifier([identity.authority()])?;
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(StudyOrWebVerifier { study }))
        .with_no_client_auth())
}

fn verifier(
    roots: impl IntoIterator<Item = CertificateDer<'static>>,
) -> Result<Arc<WebPkiServerVerifier>, Error> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots);
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider());
    builder.build().map_err(|error| Error::General(error.to_string()))
}

/// Accepts the study's own server, or a certificate for the host name that the system's roots trust.
#[derive(Debug)]
struct StudyOrWebVerifier {
    /// The verifier that trusts only the study's own certificate authority.
    study: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for StudyOrWebVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let name = ServerName::try_from(Role::Server(ServerId(0)).dns_name()).expect("a role is a DNS name");
        self.study.verify_server_cert(certificate, intermediates, &name, ocsp, now).or_else(|study_error| {
            let web = verifier(rustls_native_certs::load_native_certs().certs).map_err(|_| study_error)?;
            web.verify_server_cert(certificate, intermediates, host, ocsp, now)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.study.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.study.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.study.supported_verify_schemes()
    }
}
