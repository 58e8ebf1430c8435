//! Declares the flags of client-level differential privacy.

use clap::Args;

/// The settings of DP-FedAvg.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq)]
#[command(next_help_heading = "Differential privacy")]
pub(crate) struct PrivacyFlags {
    /// Clip each client's update to this L2 norm, and add noise to the sum of the updates
    ///
    /// This flag adds client-level differential privacy to fedavg, assuming a trusted server. The flag
    /// requires --dp-epsilon or --dp-noise. The guarantee covers the global models, but not logs, metrics or
    /// the choice of best.safetensors.
    #[arg(long, value_name = "NORM")]
    pub(crate) dp_clip: Option<f64>,
    /// Privacy budget; training stops before it would exceed this epsilon [default: no limit]
    #[arg(long, value_name = "EPSILON")]
    pub(crate) dp_epsilon: Option<f64>,
    /// Standard deviation of the noise, as a multiple of --dp-clip [default: the least that --dp-epsilon allows]
    #[arg(long, value_name = "MULTIPLIER")]
    pub(crate) dp_noise: Option<f64>,
    /// Delta of the guarantee; keep it well below 1 / clients [default: 1e-5]
    #[arg(long, value_name = "DELTA")]
    pub(crate) dp_delta: Option<f64>,
}

impl PrivacyFlags {
    pub(crate) fn delta(&self) -> f64 {
        self.dp_delta.unwrap_or(1e-5)
    }
}
