//! Supplies the current time to the cores, which never read a clock themselves.

use std::time::Instant;

use windlass_ps_core::Time;

/// Returns the current time in microseconds since the Unix epoch. The clock is monotonic and never jumps.
pub fn now() -> Time {
    Time(windlass_process::unix_us(Instant::now()))
}
