//! Chooses the ciphers that protect the packets of a run.

use std::sync::Arc;

use rustls::crypto::ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
use rustls::crypto::{CryptoProvider, ring};

use crate::aegis;

/// Returns the crypto provider, with the fastest cipher for this CPU first.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[cfg(target_arch = "x86_64")]
    let has_aes = is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let has_aes = false;
    provider_for_cpu(has_aes)
}

/// AES-GCM is always included, because QUIC protects its first packets with it.
pub(crate) fn provider_for_cpu(has_aes: bool) -> Arc<CryptoProvider> {
    let (aes, chacha) = (TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256);
    let cipher_suites = match has_aes {
        true => aegis::suite().into_iter().chain([aes, chacha]).collect(),
        false => vec![chacha, aes],
    };
    Arc::new(CryptoProvider { cipher_suites, ..standard_provider() })
}

/// Returns the provider with the standard cipher suites, on which all others are based.
#[expect(
    deprecated,
    reason = "only AWS-LC has post-quantum key exchange, and it would lengthen every first build"
)]
pub(crate) fn standard_provider() -> CryptoProvider {
    ring::default_provider()
}
