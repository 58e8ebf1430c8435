//! Chooses the ciphers that protect the packets of a run.

use std::sync::Arc;

use rustls::SupportedCipherSuite;
use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::{CryptoProvider, ring};

use crate::aegis;

/// Returns the crypto provider, with the fastest cipher first. AEGIS is used if both peers have AES
/// instructions. AES-128 protects a run's traffic as well as AES-256 does.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    provider.cipher_suites = aegis::suite().into_iter().chain(SUITES).collect();
    Arc::new(provider)
}

/// The standard TLS 1.3 cipher suites that are offered after AEGIS, in order of preference.
pub(crate) const SUITES: [SupportedCipherSuite; 3] =
    [TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
