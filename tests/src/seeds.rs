//! Chooses the seeds of each test: its own, more of them, or a single one to replay.

use std::str::FromStr;

/// Replays one seed of every test that is run.
pub const SEED_ENV_VAR: &str = "WINDLASS_SEED";
/// Multiplies the number of seeds: 10 for a long search, 0.25 for a quick look.
pub const SEED_MULTIPLIER_ENV_VAR: &str = "WINDLASS_SEED_TIMES";

/// The first `count` seeds, times [`SEED_MULTIPLIER_ENV_VAR`] from the environment, or only the one named by
/// [`SEED_ENV_VAR`].
///
/// # Panics
/// If a variable is set to something that is not a number.
pub fn seeds(count: u64) -> std::ops::Range<u64> {
    match env_number(SEED_ENV_VAR) {
        Some(seed) => seed..seed + 1,
        None => 0..((count as f64 * seed_multiplier()) as u64).max(1),
    }
}

/// Whether all seeds are run. Then a test may ask how often something has happened over all of them.
pub fn runs_all_seeds() -> bool {
    env_number::<u64>(SEED_ENV_VAR).is_none() && seed_multiplier() >= 1.0
}

fn seed_multiplier() -> f64 {
    env_number(SEED_MULTIPLIER_ENV_VAR).unwrap_or(1.0)
}

fn env_number<T: FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}; it takes a number")))
}
