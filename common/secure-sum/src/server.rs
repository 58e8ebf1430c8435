//! The states of the server during one attempt at a sum.
//!
//! Each state is named after what it collects. If `receive` fails, the state is unchanged, so the attempt can
//! continue without that message. The caller decides how long to wait before it calls `close`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::error::Error;
use crate::fixed_point::{Sum, Word};
use crate::mask::{self, Mask};
use crate::message::{self, PublicKeys, Roster};
use crate::secrets::{Sealed, Secret};
use crate::terms::Terms;

/// Step 1: collects public keys.
#[derive(Debug)]
pub struct Keys {
    terms: Terms,
    roster: Roster,
}

impl Keys {
    /// Starts an attempt.
    pub fn new(terms: Terms) -> Self {
        Self { terms, roster: Roster::new() }
    }

    /// Accepts the keys of a site. The caller checks that it belongs to the cohort.
    ///
    /// # Errors
    /// The site has already replied, the cohort is complete, or the keys are malformed or weak.
    pub fn receive(&mut self, site: u32, keys: &[u8]) -> Result<(), Error> {
        if self.roster.contains_key(&site) || self.roster.len() == self.terms.cohort {
            return Err(Error::Unexpected(site));
        }
        let keys = PublicKeys::from_bytes(keys.try_into().map_err(|_| Error::Malformed("keys"))?);
        // A weak key in the roster would make all other sites drop out. Any private key detects one.
        for key in [keys.mail, keys.mask] {
            Secret::new(&[1; 32]).agree(site, key)?;
        }
        message::enroll(&mut self.roster, site, keys)
    }

    /// Returns the roster, which goes to every site in it.
    ///
    /// # Errors
    /// Too few sites have replied.
    pub fn close(self) -> Result<(Shares, Vec<u8>), Error> {
        let Self { terms, roster } = self;
        terms.check_count(roster.len())?;
        let list = message::write_list(roster.iter().map(|(&site, keys)| (site, keys.to_bytes())));
        Ok((Shares { terms, roster, by_sender: BTreeMap::new() }, list))
    }
}

/// Step 2: collects encrypted shares.
#[derive(Debug)]
pub struct Shares {
    terms: Terms,
    roster: Roster,
    by_sender: BTreeMap<u32, BTreeMap<u32, Sealed>>,
}

impl Shares {
    /// Accepts the shares that a site sends to the others.
    ///
    /// # Errors
    /// The site is not expected, or the recipients are not exactly the other sites of the roster.
    pub fn receive(&mut self, site: u32, shares: &[u8]) -> Result<(), Error> {
        if !self.roster.contains_key(&site) || self.by_sender.contains_key(&site) {
            return Err(Error::Unexpected(site));
        }
        let shares = message::read_list(shares, "shares")?;
        if !shares.keys().eq(self.roster.keys().filter(|&&peer| peer != site)) {
            return Err(Error::Malformed("shares"));
        }
        self.by_sender.insert(site, shares);
        Ok(())
    }

    /// Returns the mail for each site that has replied.
    ///
    /// # Errors
    /// Too few sites have replied.
    pub fn close(self) -> Result<(Uploads, BTreeMap<u32, Vec<u8>>), Error> {
        let Self { terms, roster, by_sender } = self;
        terms.check_count(by_sender.len())?;
        let mail_for = |site| {
            let sealed = by_sender.iter().filter_map(|(&sender, shares)| Some((sender, *shares.get(&site)?)));
            (site, message::write_list(sealed))
        };
        let owners: BTreeSet<_> = by_sender.keys().copied().collect();
        let mail = owners.iter().copied().map(mail_for).collect();
        let total = vec![Word::default(); terms.words()];
        Ok((Uploads { terms, roster, owners, survivors: BTreeSet::new(), total }, mail))
    }
}

/// Step 3: sums masked updates.
pub struct Uploads {
    terms: Terms,
    roster: Roster,
    /// The sites that have shared their secrets. Every upload has a mask for each of them.
    owners: BTreeSet<u32>,
    survivors: BTreeSet<u32>,
    total: Vec<Word>,
}

impl Uploads {
    /// Adds an upload to the sum. It must be complete, because a part could not be removed if its site dropped out.
    ///
    /// # Errors
    /// The site is not expected, or the length is not [`Terms::upload_bytes`].
    pub fn receive(&mut self, site: u32, upload: &[u8]) -> Result<(), Error> {
        if !self.owners.contains(&site) || self.survivors.contains(&site) {
            return Err(Error::Unexpected(site));
        }
        if upload.len() != self.terms.upload_bytes() {
            return Err(Error::Malformed("upload"));
        }
        self.terms.width.add(&mut self.total, upload.as_chunks().0);
        self.survivors.insert(site);
        Ok(())
    }

    /// Returns the list of survivors, which goes to each of them. Once it is sent, the sum counts as released.
    ///
    /// # Errors
    /// Too few sites have replied.
    pub fn close(self) -> Result<(Answers, Vec<u8>), Error> {
        self.terms.check_count(self.survivors.len())?;
        let list = message::write_list(self.survivors.iter().map(|&site| (site, [])));
        Ok((Answers { uploads: self, by_holder: BTreeMap::new() }, list))
    }
}

impl fmt::Debug for Uploads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uploads").field("survivors", &self.survivors).finish_non_exhaustive()
    }
}

/// Step 4: collects the shares that unmask the sum.
#[derive(Debug)]
pub struct Answers {
    uploads: Uploads,
    by_holder: BTreeMap<u32, BTreeMap<u32, Secret>>,
}

impl Answers {
    /// Accepts the answer of a survivor.
    ///
    /// # Errors
    /// The site is not expected, or does not send exactly one share for each site of step 2.
    pub fn receive(&mut self, site: u32, answer: &[u8]) -> Result<(), Error> {
        if !self.uploads.survivors.contains(&site) || self.by_holder.contains_key(&site) {
            return Err(Error::Unexpected(site));
        }
        let shares = message::read_list::<32>(answer, "answer")?;
        if !shares.keys().eq(&self.uploads.owners) {
            return Err(Error::Malformed("answer"));
        }
        self.by_holder
            .insert(site, shares.into_iter().map(|(owner, share)| (owner, Secret::new(&share))).collect());
        Ok(())
    }

    /// Removes the masks. The sum includes survivors that have not answered.
    ///
    /// # Errors
    /// Too few sites have replied, or the masks do not cancel.
    pub fn close(self) -> Result<Sum, Error> {
        self.uploads.terms.check_count(self.by_holder.len())?;
        let mut masks = self.canceling_masks()?;
        let Uploads { terms, survivors, mut total, .. } = self.uploads;
        mask::apply(&terms, &mut masks, &mut total);
        Sum::new(survivors.into_iter().collect(), total, terms.width)
    }

    fn canceling_masks(&self) -> Result<Vec<Mask>, Error> {
        let Uploads { terms, roster, owners, survivors, .. } = &self.uploads;
        let mut masks = Vec::new();
        for &owner in owners {
            let secret = self.recover(owner);
            if survivors.contains(&owner) {
                masks.push(Mask::own(terms, owner, &secret).negated());
                continue;
            }
            // These are the masks that the dropout would have added.
            for &peer in survivors {
                masks.push(Mask::pairwise(terms, owner, &secret, peer, roster[&peer].mask)?);
            }
        }
        Ok(masks)
    }

    /// Returns the seed of a survivor, or the mask key of a dropout.
    fn recover(&self, owner: u32) -> Secret {
        let holders = self.uploads.roster.keys().enumerate();
        let shares =
            holders.filter_map(|(position, holder)| Some((position, &self.by_holder.get(holder)?[&owner])));
        Secret::combine(shares.take(self.uploads.terms.threshold()))
    }
}
