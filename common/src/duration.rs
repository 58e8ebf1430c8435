//! Parses durations such as `500ms`, `30s`, `10min` and `1h`, for every flag and plan field that takes one.

use std::time::Duration;

/// Each unit with its length in nanoseconds.
const UNITS: [(&str, f64); 5] = [("us", 1e3), ("ms", 1e6), ("s", 1e9), ("min", 60e9), ("h", 3600e9)];
/// The longest timeout that a flag accepts, in seconds.
const TIMEOUT_MAX_S: u64 = 86_400;

/// An error from parsing a duration, with a hint on how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration `{text}`; hint: {hint}")]
pub struct DurationError {
    /// The input that was rejected.
    text: String,
    hint: &'static str,
}

impl DurationError {
    fn new(text: &str, hint: &'static str) -> Self {
        Self { text: text.to_owned(), hint }
    }
}

/// Parses a positive number followed by `us`, `ms`, `s`, `min` or `h`.
///
/// # Errors
/// If the unit is missing or unknown, or the number is not positive.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[number.len()..];
    let number = number.trim().parse::<f64>();
    let Some((_, unit_ns)) = UNITS.iter().find(|(name, _)| *name == unit) else {
        let hint = match number {
            Ok(_) if unit.is_empty() => "add a unit, such as `5s`",
            _ => "use a number with one of the units us, ms, s, min or h",
        };
        return Err(DurationError::new(text, hint));
    };
    match number.map(|number| (number * unit_ns).round()) {
        Ok(ns) if (1.0..u64::MAX as f64).contains(&ns) => Ok(Duration::from_nanos(ns as u64)),
        _ => Err(DurationError::new(text, "use a positive number with a unit, such as `5s`")),
    }
}

/// Parses a duration that is a whole number of seconds. A bare number counts seconds.
///
/// # Errors
/// As [`parse`], or if the duration has a fraction of a second.
pub fn parse_seconds(text: &str) -> Result<u64, DurationError> {
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    match parse(text)? {
        duration if duration.subsec_nanos() == 0 => Ok(duration.as_secs()),
        _ => Err(DurationError::new(text, "use a whole number of seconds")),
    }
}

/// Parses a timeout of one second to one day, in seconds.
///
/// # Errors
/// As [`parse_seconds`], or if the timeout is out of range.
pub fn parse_timeout(text: &str) -> Result<u64, DurationError> {
    match parse_seconds(text)? {
        seconds @ 1..=TIMEOUT_MAX_S => Ok(seconds),
        _ => Err(DurationError::new(text, "use a timeout from `1s` to `24h`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_is_parsed() {
        let micros = |text| parse(text).unwrap().as_micros();
        assert_eq!(["7us", "20.5ms", "0.5 s", "1e1s"].map(micros), [7, 20_500, 500_000, 10_000_000]);
        assert_eq!(["10min", "1.5h"].map(|text| parse(text).unwrap().as_secs()), [600, 5400]);
    }

    #[test]
    fn invalid_durations_get_a_hint() {
        assert_eq!(
            parse("5").unwrap_err().to_string(),
            "invalid duration `5`; hint: add a unit, such as `5s`"
        );
        for text in ["", "ms", "-1s", "0s", "5m", "nans", "1e30h", "1h30min", "5é"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bare_numbers_count_seconds_where_seconds_are_expected() {
        assert_eq!(["15", "15s", "2000ms", "0.5min"].map(parse_seconds), [Ok(15), Ok(15), Ok(2), Ok(30)]);
        assert!(parse_seconds("1.5s").is_err());
        assert_eq!(parse_timeout("24h"), Ok(86_400));
        assert!(parse_timeout("0").is_err() && parse_timeout("25h").is_err());
    }
}
