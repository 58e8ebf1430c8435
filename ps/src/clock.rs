//! Reads the clock for the cores, which have none.

use std::time::Instant;

use windlass_ps_core::Time;

/// Now, in microseconds since 1970. It never goes back nor jumps.
pub fn now() -> Time {
    Time(windlass_process::unix_us(Instant::now()))
}
