//! Checks what the server can compute from the messages that it sees.

use std::collections::BTreeSet;

use super::{Cohort, Kind, Outcome};
use crate::fixed_point::Word;
use crate::mask::{self, BLOCK_WORDS, Mask};
use crate::message::read_list;
use crate::secrets::Secret;

/// Four sites whose updates are zero, so that an upload is just its masks.
fn zeros() -> Cohort {
    let mut cohort = Cohort::new(4, 2 * BLOCK_WORDS);
    cohort.sites.values_mut().for_each(|site| site.update.fill(0.0));
    cohort
}

fn upload(outcome: &Outcome, site: u32) -> Vec<Word> {
    outcome.sent[&(Kind::Upload, site)].as_chunks().0.to_vec()
}

/// No word repeats, and each bit is set in half of them. The tolerance is at least nine standard deviations.
#[track_caller]
fn assert_looks_random(words: &[Word]) {
    assert_eq!(BTreeSet::from_iter(words).len(), words.len());
    for bit in 0..64 {
        let ones = words.iter().filter(|&&word| (u64::from_le_bytes(word) >> bit) & 1 == 1).count();
        assert!(ones.abs_diff(words.len() / 2) < words.len() / 10, "bit {bit}");
    }
}

#[test]
fn masks_never_repeat_between_blocks_sites_or_attempts() {
    let attempts = [(); 2].map(|()| zeros().run());
    assert_looks_random(
        &attempts.map(|outcome| [10, 20].map(|site| upload(&outcome, site)).concat()).concat(),
    );
}

#[test]
fn the_answers_unmask_neither_a_survivor_nor_a_late_upload() {
    let cohort = zeros();
    let outcome = cohort.run_over(|kind, site, _| (kind, site) != (Kind::Upload, 40));
    let mask_key = |site| <[u8; 32]>::try_from(&outcome.sent[&(Kind::Keys, site)][32..]).unwrap();
    let recover = |owner: u32, holders: usize| {
        let share = |holder| {
            Secret::new(&read_list::<32>(&outcome.sent[&(Kind::Answer, holder)], "answer").unwrap()[&owner])
        };
        Secret::combine([10, 20, 30].map(share).iter().enumerate().take(holders))
    };
    let (seed, key, terms) = (recover(10, 3), recover(40, 3), &cohort.terms);
    assert_eq!(key.public_key(), mask_key(40));
    assert_ne!(recover(40, 2).public_key(), mask_key(40));

    let of_dropout = |peer| Mask::pairwise(terms, 40, &key, peer, mask_key(peer)).unwrap();
    let (mut survivor, mut late) = (upload(&outcome, 10), upload(&outcome, 40));
    mask::apply(terms, &mut [Mask::own(terms, 10, &seed).negated(), of_dropout(10)], &mut survivor);
    mask::apply(terms, &mut [10, 20, 30].map(|peer| of_dropout(peer).negated()), &mut late);
    assert_looks_random(&survivor);
    assert_looks_random(&late);
}

#[test]
fn a_mask_depends_on_all_256_bits_of_its_seed() {
    let terms = zeros().terms;
    let first_word = |bit: usize| {
        let (mut seed, mut word) = ([0; 32], [Word::default()]);
        seed[bit / 8] = 1 << (bit % 8);
        mask::apply(&terms, &mut [Mask::own(&terms, 10, &Secret::new(&seed))], &mut word);
        word
    };
    assert_eq!(BTreeSet::from_iter((0..256).map(first_word)).len(), 256);
}

#[test]
fn a_mask_is_the_documented_keystream() {
    // Python's `hashlib` and `hmac` derived the key, and this is the SHA-256 of what `openssl enc -aes-256-ctr` made of
    // zeros with that key, which is b22911392bab01a8a8e6ee0f12adb86ccad113fa2caf6589b31fae7dc74f28c8.
    let expected = "5c9e548031ea742a106b47ced43a654806bb38d168a75f1761a265ebf6d065a5";
    let mut words = [Word::default(); 1027];
    mask::apply(&zeros().terms, &mut [Mask::own(&zeros().terms, 10, &Secret::new(&[7; 32]))], &mut words);
    let found = ring::digest::digest(&ring::digest::SHA256, words.as_flattened());
    assert_eq!(String::from_iter(found.as_ref().iter().map(|byte| format!("{byte:02x}"))), expected);
}

/// Some implementations of Shamir sharing never draw zero as a coefficient, which leaks (RUSTSEC-2024-0398).
#[test]
fn a_byte_of_a_share_takes_every_value() {
    let bytes = (0..300).flat_map(|_| *Secret::new(&[0; 32]).split(2, 2).unwrap()[0].0);
    assert_eq!(BTreeSet::from_iter(bytes).len(), 256);
}
