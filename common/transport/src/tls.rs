//! Builds the server and client TLS configurations for an identity.
//!
//! Only TLS 1.3 is allowed, and each side verifies the other against the run's certificate authority. The
//! ALPN identifier carries the protocol version and the `Service` that the connection is for.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{CipherSuite, RootCertStore, SignatureScheme, version};
use windlass_common::wire::PROTOCOL;

use crate::ciphers::provider;
use crate::error::TransportError;
use crate::identity::Identity;

/// The purpose of a connection, which is negotiated through ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Training,
    /// Enrolling in a study, and fetching its final model.
    Registry,
}

impl Service {
    /// Returns the ALPN identifier. It includes the protocol version, so the handshake rejects peers with
    /// another version.
    pub(crate) fn alpn(self) -> Vec<u8> {
        let suffix = if self == Self::Registry { "-registry" } else { "" };
        format!("windlass{suffix}/{PROTOCOL}").into_bytes()
    }
}

/// Presents an identity's certificate, or its renewal if the identity's file has one.
#[derive(Debug)]
struct CurrentCertificate {
    identity: Identity,
    key: Arc<dyn SigningKey>,
}

impl ResolvesClientCert for CurrentCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let certificate = self.identity.renewed_certificate().unwrap_or_else(|| self.identity.certificate());
        Some(Arc::new(CertifiedKey::new(vec![certificate], Arc::clone(&self.key))))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Builds the configuration for accepting connections. Session resumption is disabled, since a connection
/// lasts for the whole run, so every connection is verified in full.
pub(crate) fn server(identity: &Identity) -> Result<QuicServerConfig, TransportError> {
    QuicServerConfig::try_from(rustls_server_config(identity, provider())?).map_err(TransportError::tls)
}

fn rustls_server_config(
    identity: &Identity,
    provider: Arc<CryptoProvider>,
) -> Result<rustls::ServerConfig, TransportError> {
    let lacks_aes = provider.cipher_suites[0].suite() == CipherSuite::TLS13_CHACHA20_POLY1305_SHA256;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(identity)?, provider.clone())
        .build()
        .map_err(TransportError::tls)?;
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])
        .map_err(TransportError::tls)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![identity.certificate()], identity.key())
        .map_err(TransportError::tls)?;
    config.alpn_protocols = vec![Service::Training.alpn(), Service::Registry.alpn()];
    // The side without AES instructions chooses the cipher.
    config.ignore_client_order = lacks_aes;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Builds the configuration for opening connections.
pub(crate) fn client(identity: &Identity, service: Service) -> Result<QuicClientConfig, TransportError> {
    QuicClientConfig::try_from(rustls_client_config(identity, service, provider())?)
        .map_err(TransportError::tls)
}

fn rustls_client_config(
    identity: &Identity,
    service: Service,
    provider: Arc<CryptoProvider>,
) -> Result<rustls::ClientConfig, TransportError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(identity)?, provider.clone())
        .build()
        .map_err(TransportError::tls)?;
    let key = provider.key_provider.load_private_key(identity.key()).map_err(TransportError::tls)?;
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])
        .map_err(TransportError::tls)?
        .with_webpki_verifier(verifier)
        .with_client_cert_resolver(Arc::new(CurrentCertificate { identity: identity.clone(), key }));
    config.alpn_protocols = vec![service.alpn()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn roots(identity: &Identity) -> Result<Arc<RootCertStore>, TransportError> {
    let mut roots = RootCertStore::empty();
    roots.add(identity.authority()).map_err(TransportError::tls)?;
    Ok(Arc::new(roots))
}

#[cfg(test)]
mod tests {
    use rustls::quic::{ClientConnection, Connection, KeyChange, ServerConnection, Space, Version};
    use windlass_common::ids::{ServerId, WorkerId};

    use super::*;
    use crate::ciphers::provider_for_cpu;
    use crate::{Role, RunAuthority};

    /// Forwards all pending handshake bytes from one side to the other. `space` is the sender's encryption level.
    fn forward_handshake(from: &mut Connection, space: &mut Space, to: &mut Connection) {
        loop {
            let mut bytes = Vec::new();
            let key_change = from.write_hs(&mut bytes);
            to.read_hs_in_space(&bytes, *space).unwrap();
            *space = match key_change {
                Some(KeyChange::Handshake { .. }) => Space::Handshake,
                Some(KeyChange::OneRtt { .. }) => Space::ApplicationData,
                None => return,
            };
        }
    }

    /// Returns the cipher suite that a server and a worker with these providers negotiate.
    fn negotiated_suite(server: Arc<CryptoProvider>, worker: Arc<CryptoProvider>) -> Option<CipherSuite> {
        let authority = RunAuthority::new("agreed").unwrap();
        let identity = |role| authority.issue(role).unwrap();
        let server = rustls_server_config(&identity(Role::Server(ServerId(0))), server).unwrap();
        let worker =
            rustls_client_config(&identity(Role::Worker(WorkerId(0))), Service::Training, worker).unwrap();
        let name = Role::Server(ServerId(0)).dns_name().try_into().unwrap();
        let mut server: Connection =
            ServerConnection::new(Arc::new(server), Version::V1, vec![]).unwrap().into();
        let mut worker: Connection =
            ClientConnection::new(Arc::new(worker), Version::V1, name, vec![]).unwrap().into();
        let (mut worker_space, mut server_space) = (Space::Initial, Space::Initial);
        while worker.is_handshaking() || server.is_handshaking() {
            forward_handshake(&mut worker, &mut worker_space, &mut server);
            forward_handshake(&mut server, &mut server_space, &mut worker);
        }
        worker.negotiated_cipher_suite().map(|suite| suite.suite())
    }

    #[test]
    fn fastest_common_cipher_is_negotiated() {
        let quickest = provider().cipher_suites[0].suite();
        assert_eq!(negotiated_suite(provider(), provider()), Some(quickest));
        let [with_aes, without] = [true, false].map(provider_for_cpu);
        let chacha = Some(CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
        assert_eq!(negotiated_suite(without.clone(), with_aes.clone()), chacha, "the server lacks AES");
        assert_eq!(negotiated_suite(with_aes, without), chacha, "the worker lacks AES");
    }
}
