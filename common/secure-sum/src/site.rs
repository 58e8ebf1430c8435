//! The states of a site during one attempt at a sum.
//!
//! A state cannot be copied or saved. After an error or a restart, the site has dropped out of the attempt.

use std::collections::BTreeMap;
use std::fmt;

use crate::error::Error;
use crate::fixed_point::{self, Width, Word};
use crate::mask::{self, BLOCK_WORDS, Mask};
use crate::message::{self, PublicKeys, Roster};
use crate::secrets::{Envelope, PublicKey, Secret, SharePair};
use crate::terms::Terms;
use crate::wide::Wide;

/// A site that has sent its public keys, and waits for the roster.
#[derive(Debug)]
pub struct Advertised {
    terms: Terms,
    site: u32,
    public: PublicKeys,
    mail_key: Secret,
    mask_key: Secret,
}

impl Advertised {
    /// Step 1: generates fresh keys, and returns the message with their public halves.
    ///
    /// # Errors
    /// The system provides no random numbers.
    pub fn new(terms: Terms, site: u32) -> Result<(Self, Vec<u8>), Error> {
        let (mail_key, mask_key) = (Secret::random()?, Secret::random()?);
        let public = PublicKeys { mail: mail_key.public_key(), mask: mask_key.public_key() };
        Ok((Self { terms, site, public, mail_key, mask_key }, public.to_bytes().to_vec()))
    }

    /// Step 2: returns the message with encrypted shares for each other site of the roster.
    ///
    /// # Errors
    /// The roster is malformed, has too few or too many sites, lacks this site's keys, or has a weak key.
    pub fn share(self, roster: &[u8]) -> Result<(Shared, Vec<u8>), Error> {
        let roster = self.read_roster(roster)?;
        let Self { terms, site, mail_key, mask_key, .. } = self;
        let seed = Secret::random()?;
        let split = |secret: &Secret| secret.split(terms.threshold(), roster.len());
        let shares = split(&seed)?.into_iter().zip(split(&mask_key)?);
        let (mut held, mut peers, mut sealed) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for ((holder, keys), (seed, mask_key)) in roster.into_iter().zip(shares) {
            let pair = SharePair { seed, mask_key };
            if holder == site {
                held.insert(site, pair);
                continue;
            }
            let shared = mail_key.agree(holder, keys.mail)?;
            sealed.push((holder, Envelope::new(&terms, &shared, site, holder).seal(&pair)));
            let incoming = Envelope::new(&terms, &shared, holder, site);
            peers.insert(holder, Peer { incoming, mask_key: keys.mask });
        }
        Ok((Shared { terms, site, seed, mask_key, peers, held }, message::write_list(sealed)))
    }

    fn read_roster(&self, bytes: &[u8]) -> Result<Roster, Error> {
        let mut roster = Roster::new();
        for (site, keys) in message::read_list(bytes, "roster")? {
            message::enroll(&mut roster, site, PublicKeys::from_bytes(keys))?;
        }
        self.terms.check_count(roster.len())?;
        if roster.get(&self.site) != Some(&self.public) {
            return Err(Error::Omitted);
        }
        Ok(roster)
    }
}

/// A site that has sent its shares, and waits for its mail.
#[derive(Debug)]
pub struct Shared {
    terms: Terms,
    site: u32,
    seed: Secret,
    mask_key: Secret,
    peers: BTreeMap<u32, Peer>,
    held: BTreeMap<u32, SharePair>,
}

#[derive(Debug)]
struct Peer {
    incoming: Envelope,
    mask_key: PublicKey,
}

impl Shared {
    /// Step 3: returns the upload of `update` times `weight`. The cohort's weights must add up to at most 1.
    ///
    /// # Errors
    /// The mail is malformed, forged, or from too few sites. Or the update or its weight is out of range.
    pub fn mask<'a>(
        self,
        mail: &[u8],
        update: &'a [f32],
        weight: f64,
    ) -> Result<(Masked, Upload<'a>), Error> {
        let terms = self.terms;
        if (update.len(), Width::Update) != (terms.elements, terms.width) {
            return Err(Error::Malformed("update"));
        }
        // An update without weight would count toward the threshold, but hide nothing.
        if !(weight > 0.0 && weight <= 1.0) {
            return Err(Error::Weight);
        }
        fixed_point::check_range(update)?;
        let (masked, masks) = self.open(mail)?;
        let block = vec![Word::default(); BLOCK_WORDS];
        Ok((masked, Upload { terms, update, weight, masks, block, words_left: terms.words() }))
    }

    /// Step 3 of a sum [of statistics](Terms::for_statistics): returns their whole upload.
    ///
    /// # Errors
    /// As [`Self::mask`].
    pub fn mask_statistics(self, mail: &[u8], statistics: &[f64]) -> Result<(Masked, Vec<u8>), Error> {
        let terms = self.terms;
        if (statistics.len(), Width::Statistic) != (terms.elements, terms.width) {
            return Err(Error::Malformed("statistics"));
        }
        let mut words = vec![Word::default(); terms.words()];
        for (words, &statistic) in words.as_chunks_mut().0.iter_mut().zip(statistics) {
            *words = Wide::from_f64(statistic)?.to_words();
        }
        let (masked, mut masks) = self.open(mail)?;
        mask::apply(&terms, &mut masks, &mut words);
        Ok((masked, words.into_flattened()))
    }

    /// Reads the mail, and returns a mask for each sender besides this site's own.
    fn open(self, mail: &[u8]) -> Result<(Masked, Vec<Mask>), Error> {
        let Self { terms, site, seed, mask_key, mut peers, mut held } = self;
        let mut masks = vec![Mask::own(&terms, site, &seed)];
        for (sender, sealed) in message::read_list(mail, "mail")? {
            let peer = peers.remove(&sender).ok_or(Error::Unexpected(sender))?;
            held.insert(sender, peer.incoming.open(sealed).ok_or(Error::Undecryptable(sender))?);
            masks.push(Mask::pairwise(&terms, site, &mask_key, sender, peer.mask_key)?);
        }
        terms.check_count(held.len())?;
        Ok((Masked { terms, site, held }, masks))
    }
}

/// A masked update, which is computed block by block while it is sent.
pub struct Upload<'a> {
    terms: Terms,
    update: &'a [f32],
    weight: f64,
    masks: Vec<Mask>,
    block: Vec<Word>,
    words_left: usize,
}

impl Upload<'_> {
    /// Returns the next few kilobytes, until there have been [`Terms::upload_bytes`].
    pub fn next_block(&mut self) -> Option<&[u8]> {
        if self.words_left == 0 {
            return None;
        }
        let block = &mut self.block[..self.words_left.min(BLOCK_WORDS)];
        let (elements, rest) = self.update.split_at(self.update.len().min(block.len()));
        fixed_point::encode(block, elements, self.weight);
        mask::apply(&self.terms, &mut self.masks, block);
        self.update = rest;
        self.words_left -= block.len();
        Some(block.as_flattened())
    }
}

impl fmt::Debug for Upload<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upload").field("words_left", &self.words_left).finish_non_exhaustive()
    }
}

/// A site that has masked its update, and waits for the list of survivors.
#[derive(Debug)]
pub struct Masked {
    terms: Terms,
    site: u32,
    held: BTreeMap<u32, SharePair>,
}

impl Masked {
    /// Step 4: returns the answer, which has a share of either the seed or the mask key of each site.
    ///
    /// Both together would unmask that site's upload, so a site answers only once.
    ///
    /// # Errors
    /// The list is malformed or too short, lacks this site, or names one that sent no shares.
    pub fn reveal(self, survivors: &[u8]) -> Result<Vec<u8>, Error> {
        let survivors = message::read_list::<0>(survivors, "list of survivors")?;
        self.terms.check_count(survivors.len())?;
        if !survivors.contains_key(&self.site) {
            return Err(Error::Omitted);
        }
        if let Some(&unknown) = survivors.keys().find(|site| !self.held.contains_key(site)) {
            return Err(Error::Unexpected(unknown));
        }
        Ok(message::write_list(self.held.into_iter().map(|(owner, pair)| {
            (owner, if survivors.contains_key(&owner) { *pair.seed.0 } else { *pair.mask_key.0 })
        })))
    }
}
