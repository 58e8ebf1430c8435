//! Chooses the seeded schedules of faults that a test goes through, and draws the faults of each.

use std::ops::Range;
use std::time::Duration;

use windlass_common::rng::{Rng, RngPurpose};

use crate::relay::Faults;

/// The environment variable that asks for more schedules: their number, or a range of seeds such as `7..8`,
/// without its end.
pub const TORTURE: &str = "WINDLASS_TORTURE";

/// The seeds to go through: `usual` many, or those that [`TORTURE`] names.
///
/// # Panics
/// If it names none.
pub fn seeds(usual: u64) -> Range<u64> {
    let Ok(text) = std::env::var(TORTURE) else { return 0..usual };
    let number = |text: &str| -> u64 {
        text.parse()
            .unwrap_or_else(|_| panic!("{TORTURE} is {text:?}; a number or a range such as 7..8 is needed"))
    };
    match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => 0..number(&text),
    }
}

/// Whether more than the usual schedules are asked for.
pub fn is_long() -> bool {
    std::env::var_os(TORTURE).is_some()
}

/// The first `usual` cases of a sweep, or all of them if [`is_long`].
pub fn sweep<T>(usual: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    cases.into_iter().take(if is_long() { usize::MAX } else { usual })
}

/// The random numbers of one schedule.
#[derive(Debug)]
pub struct Draws(Rng);

impl Draws {
    /// The random numbers of this seed.
    pub fn new(seed: u64) -> Self {
        Self(Rng::new(seed, RngPurpose::Disturbance))
    }

    /// A number from the range.
    pub fn number(&mut self, range: Range<u64>) -> u64 {
        range.start + self.0.below(range.end - range.start)
    }

    /// A time in this range of milliseconds.
    pub fn milliseconds(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.number(range))
    }

    /// Faults between those that are hardly noticed and those that a user would complain about.
    pub fn faults(&mut self) -> Faults {
        let mut share = |most: f64| self.0.unit() * most + 0.005;
        let (loss, duplication, reordering) = (share(0.03), share(0.02), share(0.03));
        Faults {
            loss,
            duplication,
            reordering,
            held_back: self.milliseconds(2..12),
            delay: (Duration::from_millis(1), self.milliseconds(2..5)),
        }
    }
}
