//! Chooses the congestion controller for connections between nodes.

mod tolerant;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use quinn::congestion::{BbrConfig, ControllerFactory, CubicConfig};

/// The environment variable that selects the congestion controller of a process.
pub const CONGESTION_CONTROL_VARIABLE: &str = "WINDLASS_CONGESTION_CONTROL";
/// The initial congestion window for connections to other nodes, in bytes.
///
/// The window grows only while it is full, so it stops growing as soon as a message fits, and pacing then
/// spreads the message's packets over the round trip. With quinn's initial window of 14,720 bytes, 100 kB
/// messages took almost one extra round trip in each direction.
const INITIAL_WINDOW: u64 = 1 << 20;

/// The congestion control algorithm for connections to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CongestionControl {
    /// CUBIC, except that it does not slow down for random loss.
    #[default]
    Tolerant,
    /// CUBIC (RFC 9438), which treats every loss as congestion.
    Cubic,
    /// Quinn's experimental implementation of BBR.
    Bbr,
}

/// The error for an unrecognized congestion controller name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "unknown congestion control `{0}`; hint: set `--congestion-control` or {CONGESTION_CONTROL_VARIABLE} to tolerant, \
     cubic or bbr"
)]
pub struct UnknownCongestionControl(String);

impl CongestionControl {
    /// The controller that [`CONGESTION_CONTROL_VARIABLE`] names, or the default if it is unset or empty.
    ///
    /// # Errors
    /// If the variable has an unknown value.
    pub fn from_environment() -> Result<Self, UnknownCongestionControl> {
        let name = std::env::var_os(CONGESTION_CONTROL_VARIABLE).filter(|name| !name.is_empty());
        name.map_or(Ok(Self::default()), |name| name.to_string_lossy().parse())
    }

    pub(crate) fn factory(self) -> Arc<dyn ControllerFactory + Send + Sync> {
        let (mut cubic, mut bbr) = (CubicConfig::default(), BbrConfig::default());
        cubic.initial_window(INITIAL_WINDOW);
        bbr.initial_window(INITIAL_WINDOW);
        match self {
            Self::Tolerant => Arc::new(tolerant::Factory(Arc::new(cubic))),
            Self::Cubic => Arc::new(cubic),
            Self::Bbr => Arc::new(bbr),
        }
    }
}

impl fmt::Display for CongestionControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tolerant => "tolerant",
            Self::Cubic => "cubic",
            Self::Bbr => "bbr",
        })
    }
}

impl FromStr for CongestionControl {
    type Err = UnknownCongestionControl;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found =
            [Self::Tolerant, Self::Cubic, Self::Bbr].into_iter().find(|known| known.to_string() == name);
        found.ok_or_else(|| UnknownCongestionControl(name.to_owned()))
    }
}
