//! Describes the calls that the scripts of all sites make in the same order before they train.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

/// The most calls of one run, all of which the server and every site retain.
pub const SETUP_CALLS_MAX: usize = 256;
/// The most elements of one mean.
pub const SETUP_ELEMENTS_MAX: usize = 1 << 16;
/// The most dimensions of one mean, as in NumPy.
const DIMENSIONS_MAX: usize = 64;
/// The largest weight or element, so that no weighted sum overflows.
const MAGNITUDE_MAX: f64 = 1e100;

/// One site's call, or the result of that call over several sites.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(tag = "call", rename_all = "lowercase")]
pub enum SetupCall {
    /// `windlass.mean`. With a weight of 0, there are no elements.
    Mean { shape: Vec<u64>, weight: f64, elements: Vec<f64> },
    /// The script declares its model.
    Join,
    /// The script begins to train. This is the last call.
    Train,
}

/// What a server knows about the call at one position.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct SetupAnswer {
    /// The result, once there is one.
    pub agreed: Option<SetupCall>,
    /// Until then, another member's call that does not match, without its data.
    pub rival: Option<SetupCall>,
    /// Under secure aggregation, the step of the call's sum that waits for this member.
    pub request: Option<SumRequest>,
}

/// Asks a site for its part in one step of a masked sum.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct SumRequest {
    /// Tells this step from those of other attempts, also after the server has restarted.
    pub id: u64,
    pub step: SumStep,
}

/// What a site must send, with the server's message of `windlass-secure-sum`.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum SumStep {
    Keys { site: u32, cohort: u32, quorum: u32 },
    Shares { roster: Vec<u8> },
    Upload { mail: Vec<u8> },
    Answer { survivors: Vec<u8> },
}

/// A site's reply to the [`SumRequest`] with the same id.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct SumReply {
    pub id: u64,
    pub message: Vec<u8>,
}

impl SetupCall {
    /// Whether the two differ only in their data.
    pub fn matches(&self, other: &Self) -> bool {
        self.withheld() == other.withheld()
    }

    /// This call without any of its data.
    #[must_use]
    pub fn withheld(&self) -> Self {
        match self {
            Self::Mean { shape, .. } => {
                Self::Mean { shape: shape.clone(), weight: 0.0, elements: Vec::new() }
            }
            other => other.clone(),
        }
    }

    /// Whether this is a mean with data.
    pub fn contributes(&self) -> bool {
        matches!(self, Self::Mean { weight, .. } if *weight > 0.0)
    }

    /// This call with zeros in place of its data. It reveals only whether it [contributes](Self::contributes).
    #[must_use]
    pub fn blank(&self) -> Self {
        match self {
            Self::Mean { shape, elements, .. } if self.contributes() => {
                Self::Mean { shape: shape.clone(), weight: 1.0, elements: vec![0.0; elements.len()] }
            }
            other => other.clone(),
        }
    }

    /// The result of calls that match: their weighted mean, summed in order. Returns `None` if there are none.
    pub fn pooled(calls: &[&Self]) -> Option<Self> {
        let Self::Mean { shape, .. } = calls.first()? else { return Some(calls[0].clone()) };
        let (mut total, mut sums) = (0.0, Vec::new());
        for call in calls {
            if let Self::Mean { weight, elements, .. } = call {
                total += weight;
                sums.resize(sums.len().max(elements.len()), 0.0);
                sums.iter_mut().zip(elements).for_each(|(sum, element)| *sum += weight * element);
            }
        }
        // A combiner's result must itself pass `check`.
        let elements =
            sums.iter().map(|sum: &f64| (sum / total).clamp(-MAGNITUDE_MAX, MAGNITUDE_MAX)).collect();
        Some(Self::Mean { shape: shape.clone(), weight: f64::min(total, MAGNITUDE_MAX), elements })
    }

    /// Checks a call that follows `index` others.
    ///
    /// # Errors
    /// If it exceeds a limit, or could spoil the mean for the other sites. The message quotes no data.
    pub fn check(&self, index: usize) -> Result<(), String> {
        let is_mean = matches!(self, Self::Mean { .. });
        if index >= SETUP_CALLS_MAX + if is_mean { 0 } else { 2 } {
            return Err(format!(
                "windlass.mean() was called too often before training, where the limit is {SETUP_CALLS_MAX} calls\n\
                 hint: pass many numbers as one array"
            ));
        }
        let Self::Mean { shape, weight, elements } = self else { return Ok(()) };
        let size = shape.iter().fold(1_u64, |size, &length| size.saturating_mul(length));
        if shape.len() > DIMENSIONS_MAX || shape.iter().chain([&size]).any(|&n| n > SETUP_ELEMENTS_MAX as u64)
        {
            return Err(format!(
                "before training, windlass.mean() takes at most {SETUP_ELEMENTS_MAX} elements\nhint: split the array"
            ));
        }
        if *weight < 0.0 || elements.len() as u64 != if *weight == 0.0 { 0 } else { size } {
            return Err("the elements of a mean do not match its shape and its weight".into());
        }
        match elements.iter().chain([weight]).all(|number| number.abs() <= MAGNITUDE_MAX) {
            true => Ok(()),
            false => Err(format!(
                "before training, windlass.mean() cannot take NaN or numbers beyond {MAGNITUDE_MAX:e}\n\
                 hint: skip missing values, for example with np.nanmean(), or pass weight=0"
            )),
        }
    }
}

impl fmt::Display for SetupCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mean { shape, .. } if shape.is_empty() => f.write_str("windlass.mean() of a number"),
            Self::Mean { shape, .. } => write!(f, "windlass.mean() of shape {shape:?}"),
            Self::Join => f.write_str("join()"),
            Self::Train => f.write_str("the start of training"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mean(weight: f64, elements: &[f64]) -> SetupCall {
        SetupCall::Mean { shape: vec![2], weight, elements: elements.to_vec() }
    }

    #[test]
    fn withheld_calls_do_not_affect_the_mean() {
        let calls = [mean(0.0, &[]), mean(1.0, &[4.0, 0.0]), mean(3.0, &[0.0, 4.0])];
        assert_eq!(SetupCall::pooled(&calls.each_ref()), Some(mean(4.0, &[1.0, 3.0])));
        assert_eq!(SetupCall::pooled(&[&calls[0]]), Some(mean(0.0, &[])));
    }

    #[test]
    fn calls_that_could_spoil_the_mean_are_rejected() {
        assert_eq!(mean(1.0, &[1.0, 2.0]).check(0), Ok(()));
        assert!(mean(1.0, &[1.0, 2.0]).check(SETUP_CALLS_MAX).is_err());
        let weights = [-1.0, 0.0, f64::NAN, f64::MAX].map(|weight| mean(weight, &[1.0, 2.0]));
        for call in weights.into_iter().chain([mean(1.0, &[1.0]), mean(1.0, &[1.0, f64::NAN])]) {
            assert!(call.check(0).is_err(), "{call:?}");
        }
    }
}
