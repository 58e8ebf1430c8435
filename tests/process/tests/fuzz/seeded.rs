//! Runs a target on randomly corrupted examples. With `WINDLASS_SEED_TIMES=100` it tries a hundred times as many.

use std::panic::catch_unwind;

use windlass_common::rng::{Rng, RngPurpose};
use windlass_tests::seeds::{runs_all_seeds, seeds};

use crate::Target;
use crate::messages::corrupt;

const SEEDS: u64 = 100;

pub(crate) fn run(target: &Target, inputs: u64) {
    let examples = (target.examples)();
    for example in &examples {
        assert!(target.run(example), "this example is invalid: {}", example.escape_ascii());
    }
    let (mut tried, mut valid) = (0_u64, 0);
    for seed in seeds(SEEDS) {
        let mut rng = Rng::new(seed, RngPurpose::Disturbance);
        for _ in 0..inputs / SEEDS {
            let mut input = examples[rng.below(examples.len() as u64) as usize].clone();
            corrupt(&mut input, &mut rng);
            let is_valid = catch_unwind(|| target.run(&input))
                .unwrap_or_else(|_| panic!("seed {seed}: b\"{}\"", input.escape_ascii()));
            (tried, valid) = (tried + 1, valid + u64::from(is_valid));
        }
    }
    println!("{tried} inputs, {valid} of them valid");
    assert!(!runs_all_seeds() || 0 < valid && valid < tried);
}
