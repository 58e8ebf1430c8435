//! Tells the time since 1970 by a clock that never jumps.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// An instant in microseconds since 1970. The wall clock is read once, and the time since is counted by a clock
/// that nobody sets.
pub fn unix_us(instant: Instant) -> u64 {
    static FIRST: LazyLock<(Instant, SystemTime)> = LazyLock::new(|| (Instant::now(), SystemTime::now()));
    let (first, wall) = *FIRST;
    let wall = if instant >= first { wall + (instant - first) } else { wall - (first - instant) };
    u64::try_from(wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}
