//! Checks that altered messages are rejected.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::{Cohort, Kind};
use crate::message::{read_list, write_list};
use crate::secrets::Secret;
use crate::{Error, SITES_MAX, Terms};

/// The lengths of an entry in the roster, in shares or mail, and in an answer.
const KEYS: usize = 68;
const SEALED: usize = 84;
const SHARE: usize = 36;

/// Alters a message from or to site 10, and returns why it is rejected. The other sites must still get their sum.
#[track_caller]
fn rejection(kind: Kind, alter: impl FnMut(&mut Vec<u8>)) -> Error {
    let cohort = Cohort::new(4, 2);
    let outcome = cohort.run_altering((kind, 10), alter);
    cohort.assert_sums(&outcome, if kind > Kind::Upload { &[10, 20, 30, 40] } else { &[20, 30, 40] });
    outcome.rejected[&(kind, 10)]
}

#[test]
fn keys_of_low_order_are_rejected_by_both_sides() {
    // These are 0, 1, and p - 1, p and p + 1 for p = 2²⁵⁵ - 19.
    for (low, middle, high) in
        [(0, 0, 0), (1, 0, 0), (0xec, 0xff, 0x7f), (0xed, 0xff, 0x7f), (0xee, 0xff, 0x7f)]
    {
        let weak = &[&[low][..], &[middle; 30], &[high]].concat();
        let put_at = |offset: usize| move |bytes: &mut Vec<u8>| bytes[offset..][..32].copy_from_slice(weak);
        for offset in [0, 32] {
            assert_eq!(rejection(Kind::Keys, put_at(offset)), Error::WeakKey(10));
            let outcome = Cohort::new(3, 2).run_altering((Kind::Roster, 10), put_at(KEYS + 4 + offset));
            assert_eq!(Vec::from_iter(outcome.rejected.into_values()), [Error::WeakKey(20)]);
            assert!(!outcome.sent.contains_key(&(Kind::Upload, 10)));
        }
    }
}

#[test]
fn repeated_keys_are_rejected_by_both_sides() {
    assert_eq!(rejection(Kind::Keys, |keys| keys.copy_within(..32, 32)), Error::WeakKey(10));
    assert_eq!(rejection(Kind::Roster, |list| list.copy_within(4..36, KEYS + 36)), Error::WeakKey(20));
}

#[test]
fn a_site_checks_the_roster() {
    let of = |alter: fn(&mut Vec<u8>)| rejection(Kind::Roster, alter);
    assert_eq!(of(|list| list.truncate(2 * KEYS)), Error::TooFew { found: 2, needed: 3 });
    assert_eq!(of(|list| list.extend(1..=KEYS as u8)), Error::TooMany(4));
    assert_eq!(of(|list| drop(list.drain(..KEYS))), Error::Omitted);
    assert_eq!(of(|list| list[40] ^= 1), Error::Omitted);
    assert_eq!(of(|list| list[KEYS] = 10), Error::Malformed("roster"));
    assert_eq!(of(|list| list.rotate_left(KEYS)), Error::Malformed("roster"));
}

#[test]
fn a_site_checks_its_mail() {
    let of = |alter: fn(&mut Vec<u8>)| rejection(Kind::Mail, alter);
    assert_eq!(of(|list| list.truncate(SEALED)), Error::TooFew { found: 2, needed: 3 });
    assert_eq!(of(|list| list[0] = 10), Error::Unexpected(10));
    assert_eq!(of(|list| list[0] = 11), Error::Unexpected(11));
    assert_eq!(of(|list| list[9] ^= 1), Error::Undecryptable(20));
    assert_eq!(of(|list| list.copy_within(4..SEALED, SEALED + 4)), Error::Undecryptable(30));
    assert_eq!(of(|list| list.copy_within(..SEALED, SEALED)), Error::Malformed("mail"));
}

#[test]
fn shares_cannot_be_returned_to_their_sender() {
    let mut own = Vec::new();
    let outcome = Cohort::new(3, 2).run_over(|kind, site, bytes| {
        match (kind, site) {
            (Kind::Shares, 10) => own.clone_from(bytes),
            (Kind::Mail, 10) => bytes.clone_from(&own),
            _ => {}
        }
        true
    });
    assert_eq!(outcome.rejected[&(Kind::Mail, 10)], Error::Undecryptable(20));
}

#[test]
fn no_site_uploads_if_the_terms_differ() {
    for (run, round, sites, quorum) in
        [("other", 7, 4, 0), ("run", 8, 4, 0), ("run", 7, 5, 0), ("run", 7, 4, 4)]
    {
        let mut cohort = Cohort::new(4, 2);
        cohort.site(10).terms = Terms::new(run.as_bytes(), round, sites, quorum, 2).unwrap();
        assert_eq!(cohort.run().sum.unwrap_err(), Error::TooFew { found: 0, needed: 3 });
    }
}

#[test]
fn a_site_checks_the_survivors() {
    let of = |sites: &[u32]| {
        rejection(Kind::Survivors, |list| *list = write_list(sites.iter().map(|&site| (site, []))))
    };
    assert_eq!(of(&[10, 20]), Error::TooFew { found: 2, needed: 3 });
    assert_eq!(of(&[10, 10, 10]), Error::Malformed("list of survivors"));
    assert_eq!(of(&[10, 11, 12]), Error::Unexpected(11));
    assert_eq!(of(&[20, 30, 40]), Error::Omitted);
}

#[test]
fn the_server_drops_a_site_whose_reply_is_incomplete() {
    assert_eq!(rejection(Kind::Keys, |keys| keys.truncate(32)), Error::Malformed("keys"));
    assert_eq!(rejection(Kind::Shares, |list| list.truncate(2 * SEALED)), Error::Malformed("shares"));
    assert_eq!(rejection(Kind::Upload, Vec::clear), Error::Malformed("upload"));
    assert_eq!(rejection(Kind::Answer, |list| list.truncate(3 * SHARE)), Error::Malformed("answer"));
}

#[test]
fn a_wrong_share_of_a_seed_or_a_key_gives_no_sum() {
    for owner in [0, 3] {
        let outcome = Cohort::new(4, 2).run_over(|kind, site, bytes| {
            if (kind, site) == (Kind::Answer, 20) {
                bytes[owner * SHARE + 20] ^= 1;
            }
            (kind, site) != (Kind::Upload, 40)
        });
        assert_eq!(outcome.sum.unwrap_err(), Error::StillMasked);
    }
}

#[test]
fn lists_and_shares_reach_the_largest_cohort() {
    let list = |sites| read_list::<0>(&write_list((0..sites as u32).map(|site| (site, []))), "list");
    assert!(list(SITES_MAX).is_ok() && list(SITES_MAX + 1).is_err());
    let shares = Secret::new(&[7; 32]).split(3, SITES_MAX).unwrap();
    assert_eq!(*Secret::combine(shares.iter().enumerate().skip(SITES_MAX - 3)).0, [7; 32]);
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut ChaCha8Rng) {
    let [from, to] = [(); 2].map(|()| rng.next_u32() as usize % bytes.len());
    let range = from.min(to)..=from.max(to);
    match rng.next_u32() % 6 {
        0 => bytes[from] ^= 1 << (to % 8),
        1 => bytes.truncate(from),
        2 => bytes.extend_from_within(range),
        3 => drop(bytes.drain(range)),
        4 => bytes[range].fill(0),
        _ => rng.fill_bytes(&mut bytes[range]),
    }
}

#[test]
fn a_fuzzed_list_is_accepted_only_in_its_canonical_form() {
    for seed in 0..20_000 {
        let mut bytes = write_list((0..6).map(|site| (site * 3, [9; 2])));
        mutate(&mut bytes, &mut ChaCha8Rng::seed_from_u64(seed));
        assert!(
            read_list::<2>(&bytes, "list").ok().is_none_or(|list| write_list(list) == bytes),
            "seed {seed}"
        );
    }
}

/// No message may cause a panic. Only an upload may change the sum, because a site is free to choose its update.
fn fuzz_attempts(seeds: std::ops::Range<u64>) {
    use Kind::{Answer, Keys, Mail, Roster, Shares, Survivors, Upload};
    let cohort = Cohort::new(4, 2);
    for (seed, kind) in seeds.zip([Keys, Roster, Shares, Mail, Upload, Survivors, Answer].into_iter().cycle())
    {
        println!("seed {seed}, {kind:?}");
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let outcome = cohort.run_altering((kind, 10 + rng.next_u32() % 4 * 10), |bytes| mutate(bytes, rng));
        if let (Ok(sum), false) = (&outcome.sum, kind == Upload && outcome.rejected.is_empty()) {
            cohort.assert_sums(&outcome, sum.sites());
        }
    }
}

#[test]
fn fuzzed_messages_never_give_a_wrong_sum() {
    fuzz_attempts(0..70);
}

mod slow {
    #[test]
    fn fuzzed_messages_never_give_a_wrong_sum() {
        super::fuzz_attempts(70..3000);
    }
}
