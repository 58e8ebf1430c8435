//! Chooses the seeds that a test runs: its default range, a scaled range, or a single seed to replay.

use std::str::FromStr;

/// The environment variable that selects a single seed for every test to replay.
pub const SEED_ENV_VAR: &str = "WINDLASS_SEED";
/// The environment variable that scales the number of seeds, such as 10 for a long search or 0.25 for a quick
/// check.
pub const SEED_MULTIPLIER_ENV_VAR: &str = "WINDLASS_SEED_TIMES";

/// Returns the first `count` seeds, with `count` scaled by [`SEED_MULTIPLIER_ENV_VAR`]. If [`SEED_ENV_VAR`]
/// is set, returns only that seed.
///
/// # Panics
/// Panics if either variable cannot be parsed as a number.
pub fn seeds(count: u64) -> std::ops::Range<u64> {
    match env_number(SEED_ENV_VAR) {
        Some(seed) => seed..seed + 1,
        None => 0..((count as f64 * seed_multiplier()) as u64).max(1),
    }
}

/// Returns whether tests run at least their default seeds. Only then may a test assert how often an event
/// occurred across all seeds.
pub fn runs_all_seeds() -> bool {
    env_number::<u64>(SEED_ENV_VAR).is_none() && seed_multiplier() >= 1.0
}

fn seed_multiplier() -> f64 {
    env_number(SEED_MULTIPLIER_ENV_VAR).unwrap_or(1.0)
}

fn env_number<T: FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, but is {text:?}")))
}
