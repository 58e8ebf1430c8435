//! Configures the TLS connection around a tunnel, which exists only so that proxies let it pass.

use std::io;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ResolvesServerCert;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use windlass_common::ids::ServerId;

use crate::ciphers::standard_provider;
use crate::error::TransportError;
use crate::identity::Identity;
use crate::role::Role;

/// Returns a provider with the standard cipher suites, since the peer may be a proxy.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(standard_provider())
}

pub(super) fn server(
    identity: &Identity,
    web: Option<impl ResolvesServerCert + 'static>,
) -> Result<ServerConfig, TransportError> {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(TransportError::tls)?
        .with_no_client_auth();
    match web {
        Some(web) => Ok(builder.with_cert_resolver(Arc::new(web))),
        None => builder
            .with_single_cert(vec![identity.certificate()], identity.key())
            .map_err(TransportError::tls),
    }
}

/// Performs the client's handshake with `host`.
pub(super) async fn connect(
    stream: TcpStream,
    host: &str,
    identity: &Identity,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let config = client(identity).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(explain_validity)
}

/// Rewords the errors that a wrong clock can cause.
fn explain_validity(error: io::Error) -> io::Error {
    io::Error::other(match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => {
            "the server's certificate is not valid yet; hint: check whether this machine's clock is behind, or the \
             server's is ahead"
        }
        Some(Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            "the server's certificate has expired; hint: unless this machine's clock is ahead, ask the organizer to \
             renew the web certificate"
        }
        _ => return error,
    })
}

fn client(identity: &Identity) -> Result<ClientConfig, Error> {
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
