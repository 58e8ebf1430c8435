//! Parses and formats the flag syntax for emulated times and bandwidths.

use std::fmt;
use std::str::FromStr;

use super::{LinkLatency, LinkRate, SlowPattern, StepTime};
use crate::duration;
use crate::text::written_as_text;

impl FromStr for StepTime {
    type Err = String;

    /// Parses `const:20ms`, `exp:20ms` or `lognormal:20ms:0.5`, and checks the ranges.
    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Vec<&str> = text.trim().split(':').collect();
        let time = match parts[..] {
            ["const", time] => Self::Const { mean_us: time.parse::<Microseconds>()?.0 },
            ["exp", time] => Self::Exp { mean_us: time.parse::<Microseconds>()?.0 },
            ["lognormal", time, sigma] => {
                let error =
                    || format!("invalid sigma {sigma:?}; hint: use a number, as in lognormal:20ms:0.5");
                let sigma = sigma.parse().map_err(|_| error())?;
                Self::Lognormal { mean_us: time.parse::<Microseconds>()?.0, sigma }
            }
            _ => {
                return Err(format!(
                    "invalid step time {text:?}; hint: use const:20ms, exp:20ms or lognormal:20ms:0.5"
                ));
            }
        };
        time.check().map(|()| time)
    }
}

impl fmt::Display for StepTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Const { mean_us } => write!(f, "const:{}", Microseconds(mean_us)),
            Self::Exp { mean_us } => write!(f, "exp:{}", Microseconds(mean_us)),
            Self::Lognormal { mean_us, sigma } => write!(f, "lognormal:{}:{sigma:?}", Microseconds(mean_us)),
        }
    }
}

impl FromStr for SlowPattern {
    type Err = String;

    /// Parses `permanent` or `rotate:5`.
    fn from_str(text: &str) -> Result<Self, String> {
        let error = || format!("invalid slow pattern {text:?}; hint: use permanent or rotate:5");
        let pattern = match text.trim().split_once(':') {
            None if text.trim() == "permanent" => Self::Permanent,
            Some(("rotate", steps)) => Self::Rotate { steps: steps.parse().map_err(|_| error())? },
            _ => return Err(error()),
        };
        pattern.check().map(|()| pattern)
    }
}

impl fmt::Display for SlowPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Permanent => f.write_str("permanent"),
            Self::Rotate { steps } => write!(f, "rotate:{steps}"),
        }
    }
}

/// Each unit's suffix with its size in bits per second, largest first.
const BANDWIDTH_UNITS: [(&str, u64); 4] =
    [("gbit", 1_000_000_000), ("mbit", 1_000_000), ("kbit", 1_000), ("bit", 1)];
/// Each unit's suffix with its length in microseconds, shortest first.
const TIME_UNITS: [(&str, u64); 3] = [("us", 1), ("ms", 1_000), ("s", 1_000_000)];

impl FromStr for LinkRate {
    type Err = String;

    /// Parses a bandwidth such as `500kbit`, `100mbit` or `1gbit` (per second), and checks its range.
    fn from_str(text: &str) -> Result<Self, String> {
        let error = || {
            format!(
                "invalid bandwidth {text:?}; hint: use a whole number with a unit, such as 500kbit, 100mbit \
                 or 1gbit"
            )
        };
        let rate = Self(parse_with_unit(text, &BANDWIDTH_UNITS).ok_or_else(error)?);
        rate.check().map(|()| rate)
    }
}

impl fmt::Display for LinkRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = BANDWIDTH_UNITS.iter().find(|(_, size)| self.0.is_multiple_of(*size));
        let (unit, size) = unit.expect("1 divides every number");
        write!(f, "{}{unit}", self.0 / size)
    }
}

impl FromStr for LinkLatency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(|Microseconds(us)| Self(us))
    }
}

impl fmt::Display for LinkLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Microseconds(self.0).fmt(f)
    }
}

/// A duration in microseconds, displayed in the largest unit that divides it exactly.
pub(super) struct Microseconds(pub(super) u64);

impl FromStr for Microseconds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let time = duration::parse(text.trim()).map_err(|error| error.to_string())?;
        match u64::try_from(time.as_micros()) {
            Ok(us) if time.subsec_nanos().is_multiple_of(1_000) => Ok(Self(us)),
            _ => Err(format!("invalid duration `{text}`; hint: use a whole number of microseconds")),
        }
    }
}

impl fmt::Display for Microseconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = TIME_UNITS.iter().rev().find(|(_, size)| self.0.is_multiple_of(*size));
        let (unit, size) = unit.expect("1 divides every number");
        write!(f, "{}{unit}", self.0 / size)
    }
}

/// Parses an integer followed by a unit. The first matching suffix is used, so `bit` must come last in
/// `units`.
fn parse_with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let found = units.iter().find_map(|(unit, size)| Some((text.trim().strip_suffix(unit)?, size)));
    let (number, size) = found?;
    number.parse::<u64>().ok()?.checked_mul(*size)
}

written_as_text!(StepTime, SlowPattern, LinkRate, LinkLatency);
