//! Adapts the primitives of other crates: X25519, HKDF-SHA-256, AES-256-CTR, Shamir sharing and ChaCha20-Poly1305.

use std::fmt;

use aes::Aes256Enc;
use aes::cipher::KeyIvInit;
use chacha20::ChaCha20Rng;
use chacha20::rand_core::SeedableRng;
use ctr::CtrCore;
use ctr::flavors::Ctr64BE;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use vsss_rs::Gf256;
use x25519_dalek::StaticSecret;
use zeroize::{Zeroize, Zeroizing};

use crate::error::Error;
use crate::terms::Terms;

/// AES-256 in counter mode. Without AES instructions, the library uses a bitsliced version that also takes constant time.
pub(crate) type Keystream = CtrCore<Aes256Enc, Ctr64BE>;
pub(crate) type PublicKey = [u8; 32];
/// Two encrypted shares, followed by their authentication tag.
pub(crate) type Sealed = [u8; 80];

/// What a derived key is for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    OwnMask = 1,
    PairwiseMask = 2,
    Mail = 3,
}

/// A private key, a seed, a shared secret, or a share of one. It never appears in a log.
///
/// It is erased when it is dropped, and boxed so that moving it leaves no copy behind.
pub(crate) struct Secret(pub(crate) Box<[u8; 32]>);

impl Secret {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self(Box::<[u8]>::from(bytes).try_into().expect("secrets and shares have 32 bytes"))
    }

    pub(crate) fn random() -> Result<Self, Error> {
        let mut secret = Self(Box::default());
        SystemRandom::new().fill(&mut *secret.0).map_err(|_| Error::Entropy)?;
        Ok(secret)
    }

    /// Returns the keystream of this key, whose counter begins at zero.
    pub(crate) fn keystream(&self) -> Keystream {
        Keystream::new((&*self.0).into(), &Default::default())
    }

    pub(crate) fn public_key(&self) -> PublicKey {
        x25519_dalek::PublicKey::from(&StaticSecret::from(*self.0)).to_bytes()
    }

    /// Returns the secret that this private key shares with `peer`.
    pub(crate) fn agree(&self, peer: u32, public: PublicKey) -> Result<Self, Error> {
        let shared = StaticSecret::from(*self.0).diffie_hellman(&public.into());
        shared.was_contributory().then(|| Self::new(shared.as_bytes())).ok_or(Error::WeakKey(peer))
    }

    /// Returns a key that is bound to the terms, a purpose and an ordered pair of sites.
    pub(crate) fn derive(&self, terms: &Terms, purpose: Purpose, sites: [u32; 2]) -> Self {
        let mut key = Self(Box::default());
        Salt::new(HKDF_SHA256, &terms.digest)
            .extract(&*self.0)
            .expand(&[&[purpose as u8], sites.map(u32::to_le_bytes).as_flattened()], HKDF_SHA256)
            .and_then(|output| output.fill(&mut *key.0))
            .expect("the key is as long as the hash");
        key
    }

    /// Returns a share for each position in the roster. Any `threshold` of them determine the secret.
    pub(crate) fn split(&self, threshold: usize, holders: usize) -> Result<Vec<Self>, Error> {
        let shares =
            Gf256::split_bytes(threshold, holders, &self.0[..], ChaCha20Rng::from_seed(*Self::random()?.0));
        let shares = Zeroizing::new(shares.expect("the terms bound both numbers"));
        // The first byte is the position plus one. The server knows it, so a holder cannot claim another.
        Ok(shares.iter().map(|share| Self::new(&share[1..])).collect())
    }

    /// Recovers a secret from its shares, each with the position of its holder in the roster.
    pub(crate) fn combine<'a>(shares: impl Iterator<Item = (usize, &'a Self)>) -> Self {
        let shares = shares.map(|(position, share)| [&[position as u8 + 1], &share.0[..]].concat());
        let secret = Gf256::combine_bytes(&*Zeroizing::new(Vec::from_iter(shares)));
        Self::new(&Zeroizing::new(secret.expect("there are several distinct holders")))
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// One holder's shares of the two secrets of a site.
#[derive(Debug)]
pub(crate) struct SharePair {
    pub(crate) seed: Secret,
    pub(crate) mask_key: Secret,
}

/// The key for the only message from one site to another. As it is used once, the nonce is constant.
#[derive(Debug)]
pub(crate) struct Envelope(Secret);

impl Envelope {
    pub(crate) fn new(terms: &Terms, shared: &Secret, sender: u32, recipient: u32) -> Self {
        Self(shared.derive(terms, Purpose::Mail, [sender, recipient]))
    }

    pub(crate) fn seal(self, shares: &SharePair) -> Sealed {
        // The vector never grows, so the ciphertext overwrites the only copy of the shares.
        let mut bytes = Vec::with_capacity(size_of::<Sealed>());
        bytes.extend(shares.seed.0.iter().chain(&*shares.mask_key.0));
        self.cipher()
            .seal_in_place_append_tag(Self::nonce(), Aad::empty(), &mut bytes)
            .expect("shares are short");
        bytes.try_into().expect("the tag has 16 bytes")
    }

    pub(crate) fn open(self, sealed: Sealed) -> Option<SharePair> {
        let mut bytes = Zeroizing::new(sealed);
        let (seed, mask_key) =
            self.cipher().open_in_place(Self::nonce(), Aad::empty(), &mut *bytes).ok()?.split_at(32);
        Some(SharePair { seed: Secret::new(seed), mask_key: Secret::new(mask_key) })
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &*self.0.0).expect("the key has 32 bytes"))
    }

    fn nonce() -> Nonce {
        Nonce::assume_unique_for_key([0; 12])
    }
}
