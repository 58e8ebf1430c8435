//! Generates private keys locally, so that they need not be sent anywhere, and identifies keys by
//! fingerprint.

use std::fmt;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};

use crate::identity::{Identity, IdentityError};

/// The first byte of an uncompressed P-256 point, which is followed by two coordinates (SEC 1, section
/// 2.3.3).
const POINT_TAG: u8 = 4;
/// The length of a public key as an uncompressed P-256 point: a tag and two 32-byte coordinates.
const POINT_BYTES: usize = 65;

/// A private key (ECDSA, P-256).
pub struct PrivateKey(KeyPair);

/// The public half of a [`PrivateKey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey { hidden }")
    }
}

impl PrivateKey {
    /// Generates a new key.
    ///
    /// # Errors
    /// If the operating system provides no randomness.
    pub fn generate() -> Result<Self, IdentityError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// Parses a key in the format of [`Self::to_pem`].
    ///
    /// # Errors
    /// If the text is not a P-256 private key in PEM format.
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        let key = KeyPair::from_pem_and_sign_algo(text, &PKCS_ECDSA_P256_SHA256);
        key.map(Self).map_err(|error| IdentityError::Key(error.to_string()))
    }

    /// The key as PEM, which is a secret.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The corresponding public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.der_bytes().to_vec())
    }

    /// Builds an identity from this key and the certificates that
    /// [`RunAuthority::certify`](crate::RunAuthority::certify) returned.
    ///
    /// # Errors
    /// If the certificate is not for this key, or is not currently valid.
    pub fn identity(&self, certificates: &str) -> Result<Identity, IdentityError> {
        // By convention, identity files have the key between the two certificates.
        let (own, authority) = certificates.split_at(certificates.rfind("-----BEGIN").unwrap_or(0));
        Identity::from_pem(&[own, &self.to_pem(), authority].concat())
    }
}

impl PublicKey {
    /// Parses a key in the format of [`Self::as_bytes`], or returns `None` if the format is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == POINT_BYTES && bytes[0] == POINT_TAG).then(|| Self(bytes.to_vec()))
    }

    /// The key as an uncompressed point.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The fingerprint that [`Connection::peer_key`](crate::Connection::peer_key) returns for a peer with
    /// this key.
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.subject_public_key_info())
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The SHA-256 hash of a key's `SubjectPublicKeyInfo`, in hexadecimal.
pub(crate) fn fingerprint(key_info: &[u8]) -> String {
    ring::digest::digest(&ring::digest::SHA256, key_info)
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
