//! Feeds corrupted input to our parsers, which must not panic, use much memory, or break their other promises.
//!
//! Each file in `targets` has valid `examples`, and a function `check` that takes any bytes and returns whether they
//! are valid. As a test, this program corrupts the examples at random. `scripts/fuzz.sh` builds it with libFuzzer instead.

#![cfg_attr(not(test), no_main)]
#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

// The included files find their neighbors, and a stand-in for quinn, at the root of this crate.
extern crate self as quinn;
use included::*;

mod data_file;
#[cfg(not(test))]
mod guided;
mod included;
mod memory;
#[cfg(not(test))]
#[allow(dead_code, reason = "libFuzzer corrupts the examples itself")]
#[path = "../../src/messages.rs"]
mod messages;
#[cfg(test)]
mod seeded;

#[cfg(test)]
use windlass_process_tests::messages;

struct Target {
    examples: fn() -> Vec<Vec<u8>>,
    check: fn(&[u8]) -> bool,
    /// The most memory that `check` may hold at once. No input is larger than a few kilobytes.
    bytes_max: usize,
}

impl Target {
    /// Returns whether the input is valid, and panics if the parser has a fault.
    fn run(&self, input: &[u8]) -> bool {
        let (is_valid, bytes) = memory::peak_bytes(|| (self.check)(input));
        assert!(bytes <= self.bytes_max, "{bytes} bytes were allocated at once");
        is_valid
    }
}

/// Defines the test of each target, and a function that finds a target by name.
macro_rules! targets {
    ($($name:ident: $inputs:literal inputs, $mebibytes:literal MiB;)*) => {
        fn target(name: &str) -> Target {
            match name {
                $(stringify!($name) => Target {
                    examples: targets::$name::examples,
                    check: targets::$name::check,
                    bytes_max: $mebibytes << 20,
                },)*
                _ => panic!("unknown target {name}"),
            }
        }

        $(#[test]
        fn $name() {
            seeded::run(&target(stringify!($name)), $inputs);
        })*
    };
}

mod targets {
    pub(crate) mod agent_channel;
    pub(crate) mod dense_rows;
    pub(crate) mod frames;
    pub(crate) mod hashed_rows;
    pub(crate) mod invitations;
    pub(crate) mod rating_rows;
    pub(crate) mod reassembly;
    pub(crate) mod records;
    pub(crate) mod rosters;
    pub(crate) mod wire_messages;
}

targets! {
    agent_channel: 10_000 inputs, 1 MiB;
    dense_rows: 1_500 inputs, 8 MiB;
    frames: 10_000 inputs, 4 MiB;
    hashed_rows: 1_500 inputs, 8 MiB;
    invitations: 100_000 inputs, 1 MiB;
    rating_rows: 2_000 inputs, 2 MiB;
    reassembly: 5_000 inputs, 2 MiB;
    records: 3_000 inputs, 8 MiB;
    rosters: 100_000 inputs, 1 MiB;
    wire_messages: 100_000 inputs, 1 MiB;
}
