//! Encrypts QUIC packets with AEGIS-128L (RFC 10032), which is faster than AES-GCM.
//!
//! On CPUs with AES instructions, AEGIS takes a third of the time of AES-GCM. This module defines a custom
//! TLS cipher suite with a private-use number (RFC 8446, section 11). The suite is identical to
//! `TLS_AES_128_GCM_SHA256` except for QUIC packet protection.
//!
//! The registered AEGIS-128L suite uses 16-byte initialization vectors. rustls derives 12 bytes, as for all
//! other suites, so four zero bytes are appended here. This preserves the essential invariant that no nonce
//! is used twice with the same key.

use std::sync::LazyLock;

use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::cipher::{AeadKey, Iv, Nonce};
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::quic::{Algorithm, HeaderProtectionKey, PacketKey, Tag};
use rustls::{CipherSuite, Error, SupportedCipherSuite, Tls13CipherSuite};

use ::aegis::aegis128l::Aegis128L;

const KEY_BYTES: usize = 16;
/// The length of the authentication tag that is appended to each packet.
const TAG_BYTES: usize = 16;

/// The environment variable that disables AEGIS for a process when set to `off`. The process then uses
/// AES-GCM.
const AEGIS_VARIABLE: &str = "WINDLASS_AEGIS";

/// Returns the cipher suite for a CPU with AES instructions, unless it is disabled or an x86 CPU lacks AVX. Without
/// those instructions, AEGIS is slow and its timing could leak the key.
pub(crate) fn suite() -> Option<SupportedCipherSuite> {
    #[cfg(target_arch = "x86_64")]
    if !is_x86_feature_detected!("avx") {
        return None;
    }
    let is_enabled = std::env::var_os(AEGIS_VARIABLE).is_none_or(|value| value != "off");
    is_enabled.then(|| SupportedCipherSuite::Tls13(&SUITE))
}

static SUITE: LazyLock<Tls13CipherSuite> = LazyLock::new(|| Tls13CipherSuite {
    common: CipherSuiteCommon { suite: CipherSuite::Unknown(0xffae), ..aes().common },
    hkdf_provider: aes().hkdf_provider,
    // This algorithm applies only to TLS records over TCP, which this suite is never used for.
    aead_alg: aes().aead_alg,
    quic: Some(&AegisAlgorithm),
});

fn aes() -> &'static Tls13CipherSuite {
    TLS13_AES_128_GCM_SHA256.tls13().expect("the AES-GCM suite is a TLS 1.3 suite")
}

/// Creates AEGIS-128L packet keys and AES header protection keys for rustls.
struct AegisAlgorithm;

impl Algorithm for AegisAlgorithm {
    fn packet_key(&self, key: AeadKey, iv: Iv) -> Box<dyn PacketKey> {
        Box::new(AegisPacketKey { key, iv })
    }

    fn header_protection_key(&self, key: AeadKey) -> Box<dyn HeaderProtectionKey> {
        aes().quic.expect("the AES-GCM suite supports QUIC").header_protection_key(key)
    }

    fn aead_key_len(&self) -> usize {
        KEY_BYTES
    }
}

/// The key that protects the packets of one direction, until the next key update.
struct AegisPacketKey {
    /// rustls zeroes the key when it is dropped.
    key: AeadKey,
    /// The initialization vector, which is combined with the packet number to form each nonce.
    iv: Iv,
}

impl AegisPacketKey {
    fn cipher(&self, packet: u64) -> Aegis128L<TAG_BYTES> {
        let mut nonce = [0; 16];
        nonce[..12].copy_from_slice(&Nonce::new(&self.iv, packet).0);
        Aegis128L::new(self.key.as_ref().first_chunk().expect("the key has the requested length"), &nonce)
    }
}

impl PacketKey for AegisPacketKey {
    fn encrypt_in_place(&self, packet: u64, header: &[u8], payload: &mut [u8]) -> Result<Tag, Error> {
        Ok(Tag::from(&self.cipher(packet).encrypt_in_place(payload, header)[..]))
    }

    fn decrypt_in_place<'a>(
        &self,
        packet: u64,
        header: &[u8],
        payload: &'a mut [u8],
    ) -> Result<&'a [u8], Error> {
        let (content, tag) = payload.split_last_chunk_mut::<TAG_BYTES>().ok_or(Error::DecryptError)?;
        self.cipher(packet).decrypt_in_place(content, tag, header).map_err(|_| Error::DecryptError)?;
        Ok(content)
    }

    fn tag_len(&self) -> usize {
        TAG_BYTES
    }

    /// Uses the limit for random nonces (RFC 10032, Security Considerations), although these nonces are
    /// derived from packet numbers and never repeat.
    fn confidentiality_limit(&self) -> u64 {
        1 << 48
    }

    /// Uses the limit of AES-128-GCM. A forged packet is accepted with probability 2^-128.
    fn integrity_limit(&self) -> u64 {
        1 << 52
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    /// The key of the test vectors. Packet 0 has the same nonce as the test vectors: this initialization
    /// vector followed by four zero bytes.
    fn key() -> Box<dyn PacketKey> {
        let mut key = [0; 32];
        key[..2].copy_from_slice(&[0x10, 0x01]);
        let iv = [0x10, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        AegisAlgorithm.packet_key(AeadKey::from(key), Iv::from(iv))
    }

    /// The header, plaintext and encrypted packet of test vectors 1, 3 and 5 in RFC 10032, appendix A.
    const TEST_VECTORS: [[&str; 3]; 3] = [
        [
            "",
            "00000000000000000000000000000000",
            "c1c0e58bd913006feba00f4b3cc3594eabe0ece80c24868a226a35d16bdae37a",
        ],
        [
            "0001020304050607",
            "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f",
            "79d94593d8c2119d7e8fd9b8fc77845c5c077a05b2528b6ac54b563aed8efe84cc6f3372f6aa1bb82388d695c3962d9a",
        ],
        [
            "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223242526272829",
            "101112131415161718191a1b1c1d1e1f202122232425262728292a2b2c2d2e2f3031323334353637",
            "b31052ad1cca4e291abcf2df3502e6bdb1bfd6db36798be3607b1f94d34478aa7ede7f7a990fec107542a745733014f9474417b337399507",
        ],
    ];

    #[test]
    fn encryption_matches_rfc_test_vectors() {
        for [header, content, protected] in TEST_VECTORS.map(|texts| texts.map(bytes)) {
            let mut packet = content.clone();
            let tag = key().encrypt_in_place(0, &header, &mut packet).unwrap();
            packet.extend(tag.as_ref());
            assert_eq!(packet, protected);
            assert_eq!(key().decrypt_in_place(0, &header, &mut packet).unwrap(), content);
        }
    }

    #[test]
    fn tampered_packet_is_rejected() {
        let [header, _, protected] = TEST_VECTORS[1].map(bytes);
        let is_accepted = |packet: u64, header: &[u8], mut bytes: Vec<u8>| {
            key().decrypt_in_place(packet, header, &mut bytes).is_ok()
        };
        assert!(is_accepted(0, &header, protected.clone()));
        assert!(!is_accepted(1, &header, protected.clone()), "wrong packet number");
        assert!(!is_accepted(0, &header[1..], protected.clone()), "wrong header");
        for at in 0..protected.len() {
            let mut changed = protected.clone();
            changed[at] ^= 1;
            assert!(!is_accepted(0, &header, changed), "byte {at}");
        }
        assert!(!is_accepted(0, &header, protected[..TAG_BYTES - 1].to_vec()), "shorter than a tag");
    }
}
