//! Formats numbers, tables and timestamps for display. The number formats are shared with reports and the dashboard.

use ::time::{Duration, UtcDateTime};
pub(crate) use windlass_report::format::{
    bytes, duration as time, ellipsize, percent, pluralize, rating, table_name, with_commas,
};
use windlass_report::layout::{Column, Grid};

/// Lays out a table. The first `left` columns are aligned to the left, and the others to the right.
pub(crate) fn table<const N: usize>(
    heads: [&str; N],
    left: usize,
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows = Vec::from_iter(rows);
    let column = |at: usize| {
        let new = if at < left { Column::left } else { Column::right };
        new(heads[at], 0).of(rows.iter().map(|row| row[at].clone()))
    };
    Grid::new((0..N).map(column).collect(), usize::MAX).rows().join("\n") + "\n"
}

/// Formats microseconds since the Unix epoch as a date and time in UTC.
pub(crate) fn timestamp(us: u64) -> String {
    let at = UtcDateTime::UNIX_EPOCH.saturating_add(Duration::seconds((us / 1_000_000).cast_signed()));
    let (hour, minute, second) = at.as_hms();
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", at.date())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_truncated_to_seconds_and_never_panic() {
        assert_eq!(timestamp(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(timestamp(951_782_399_999_999), "2000-02-28 23:59:59 UTC");
        assert_eq!(timestamp(u64::MAX), "9999-12-31 23:59:59 UTC");
    }
}
