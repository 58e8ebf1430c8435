//! Configures how often a run saves checkpoints, and how many it retains.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::duration;
use crate::text::written_as_text;

/// The maximum number of checkpoints to retain, unless all are retained.
pub const KEEP_MAX: u32 = 1000;
/// A sentinel for `keep` that retains every checkpoint, as well as the model at every evaluation point. It is
/// serialized as `"all"`.
pub const KEEP_ALL: u32 = u32::MAX;
/// The maximum interval between two checkpoints, in seconds.
pub const CADENCE_SECONDS_MAX: u64 = 7 * 86_400;

/// The checkpoint interval and retention policy of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Checkpoints {
    /// The interval between checkpoints.
    pub every: Cadence,
    /// Whether an interval in seconds grows when checkpoints are slow, so that they take under 5% of the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adaptive: bool,
    /// The number of most recent checkpoints to retain, or [`KEEP_ALL`]. Older ones are deleted.
    #[serde(serialize_with = "write_keep", deserialize_with = "read_keep")]
    pub keep: u32,
}

/// The serialized form of `Checkpoints::keep`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "keep must be a number of checkpoints or \"all\"")]
enum CheckpointRetention {
    All,
    #[serde(untagged)]
    Newest(u32),
}

fn write_keep<S: serde::Serializer>(keep: &u32, serializer: S) -> Result<S::Ok, S::Error> {
    let keep = if *keep == KEEP_ALL { CheckpointRetention::All } else { CheckpointRetention::Newest(*keep) };
    keep.serialize(serializer)
}

fn read_keep<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(match CheckpointRetention::deserialize(deserializer)? {
        CheckpointRetention::All => KEEP_ALL,
        CheckpointRetention::Newest(count) => count,
    })
}

/// Returns the timeout for an interrupted run's final checkpoint, in seconds.
///
/// The timeout is long enough to save the parameters and Adam's state at 30 MB/s. Embedding tables add ten
/// minutes, because their size is not known in advance.
pub fn final_checkpoint_timeout_s(parameters: u64, has_tables: bool) -> u64 {
    10 + parameters / 2_500_000 + if has_tables { 600 } else { 0 }
}

impl Default for Checkpoints {
    fn default() -> Self {
        Self { every: Cadence::Never, adaptive: false, keep: 2 }
    }
}

/// The interval of a periodic action, in seconds or steps. Its text form is `never`, `500steps` or a duration
/// such as `30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cadence {
    /// The action runs only on request.
    #[default]
    Never,
    /// An interval in seconds.
    Seconds(u64),
    /// An interval in optimizer steps or rounds.
    Steps(u64),
}

impl fmt::Display for Cadence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Never => f.write_str("never"),
            Self::Seconds(seconds) => write!(f, "{seconds}s"),
            Self::Steps(steps) => write!(f, "{steps}steps"),
        }
    }
}

/// An error from parsing the text form of a `Cadence`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid interval `{found}`; hint: use `never`, a number of steps such as `500steps`, or a whole number of \
     seconds from `1s` to `168h`, such as `30s` or `10min`"
)]
pub struct ParseCadenceError {
    /// The input that was rejected.
    found: String,
}

impl FromStr for Cadence {
    type Err = ParseCadenceError;

    fn from_str(text: &str) -> Result<Self, ParseCadenceError> {
        let error = || ParseCadenceError { found: text.to_owned() };
        if text == "never" {
            return Ok(Self::Never);
        }
        let every = match text.strip_suffix("steps") {
            Some(digits) => {
                digits.parse().ok().filter(|n| (1..=i64::MAX as u64).contains(n)).map(Self::Steps)
            }
            None => duration::parse(text)
                .ok()
                .filter(|time| time.subsec_nanos() == 0 && time.as_secs() <= CADENCE_SECONDS_MAX)
                .map(|time| Self::Seconds(time.as_secs())),
        };
        every.ok_or_else(error)
    }
}

written_as_text!(Cadence);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cadences_round_trip_through_text() {
        for (text, every) in
            [("never", Cadence::Never), ("30s", Cadence::Seconds(30)), ("500steps", Cadence::Steps(500))]
        {
            assert_eq!((text.parse(), every.to_string()), (Ok(every), text.to_owned()));
        }
        for (text, stored) in [("10min", "600s"), ("1.5h", "5400s"), ("2000ms", "2s"), ("168h", "604800s")] {
            assert_eq!(text.parse::<Cadence>().unwrap().to_string(), stored);
        }
        for wrong in ["", "30", "s", "0s", "0steps", "-1s", "1.5s", "700000s", "5 steps", "steps"] {
            assert!(wrong.parse::<Cadence>().is_err(), "{wrong:?}");
        }
    }
}
