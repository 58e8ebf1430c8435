//! Names the training modes as users type them.

use std::fmt;

use clap::ValueEnum;
use windlass_common::plan::{Mode, StaleGradientPolicy};

/// A training mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "clap would show their descriptions in the help")]
pub enum ModeName {
    Sync,
    Async,
    Ssp,
    Softsync,
    Batchsync,
    Fedavg,
    Fedbuff,
    Fedasync,
    Diloco,
}

impl ModeName {
    /// The name of a plan's mode.
    pub fn of(mode: &Mode) -> Self {
        match mode {
            Mode::Sync { .. } => Self::Sync,
            Mode::Async { .. } => Self::Async,
            Mode::Ssp { .. } => Self::Ssp,
            Mode::Softsync { stale: StaleGradientPolicy::Kept, .. } => Self::Softsync,
            Mode::Softsync { stale: StaleGradientPolicy::Late, .. } => Self::Batchsync,
            Mode::Fedavg(_) => Self::Fedavg,
            Mode::Fedbuff { .. } => Self::Fedbuff,
            Mode::Fedasync { .. } => Self::Fedasync,
        }
    }

    /// Whether clients take local steps and push the change in their parameters.
    pub fn is_federated(self) -> bool {
        matches!(self, Self::Fedavg | Self::Fedbuff | Self::Fedasync)
    }
}

impl fmt::Display for ModeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no mode is skipped").get_name())
    }
}
