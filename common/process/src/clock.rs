//! Provides Unix timestamps from a monotonic clock.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Converts an instant to microseconds since the Unix epoch. The wall clock is read only once, and offsets
/// from that reading use the monotonic clock, so timestamps never jump.
pub fn unix_us(instant: Instant) -> u64 {
    static FIRST: LazyLock<(Instant, SystemTime)> = LazyLock::new(|| (Instant::now(), SystemTime::now()));
    let (first, wall) = *FIRST;
    let wall = if instant >= first { wall + (instant - first) } else { wall - (first - instant) };
    u64::try_from(wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}
