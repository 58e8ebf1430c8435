//! Chooses the default learning rate of a dense model, or of a server optimizer.

use windlass_common::optimizer::Optimizer;
use windlass_common::plan::Mode;

use super::run_config::LR_FACTOR_MAX;

/// The default peak learning rate. Averaging n gradients allows an n times higher one (Goyal et al. 2017, section
/// 2.1), up to a limit. Adaptive optimizers use the same one for any n.
pub(super) fn default_lr(optimizer: &Optimizer, mode: &Mode, workers: u32) -> f64 {
    let is_adaptive =
        !matches!(optimizer, Optimizer::Sgd(_) | Optimizer::Momentum(_) | Optimizer::Nesterov(_));
    let averaged = match mode {
        Mode::Fedasync { .. } => return 0.6,
        // A server learning rate of 1 adopts the clients' average as it is.
        Mode::Fedavg(_) | Mode::Fedbuff { .. } if !is_adaptive => return 1.0,
        Mode::Sync { backup } => workers.saturating_sub(*backup),
        Mode::Softsync { buffer, .. } => *buffer,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedavg(_) | Mode::Fedbuff { .. } => 1,
    };
    let factor = if is_adaptive { 1 } else { averaged.clamp(1, LR_FACTOR_MAX) };
    // Dividing by the inverse gives 0.3, where multiplying would give 0.30000000000000004.
    if factor == 1 { base_lr(optimizer) } else { f64::from(factor) / base_lr(optimizer).recip() }
}

/// The default learning rate for steps that use a single gradient.
pub(super) fn base_lr(optimizer: &Optimizer) -> f64 {
    match optimizer {
        Optimizer::Sgd(_) | Optimizer::Ftrl(_) => 0.1,
        // With momentum 0.9, the velocity sums about ten gradients.
        Optimizer::Momentum(_) | Optimizer::Nesterov(_) => 0.01,
        Optimizer::Adagrad(_) => 0.01,
        Optimizer::Rmsprop(_) | Optimizer::Adam(_) | Optimizer::Adamw(_) => 0.001,
        // It receives the workers' local updates, as federated modes do.
        Optimizer::Delayed(_) => 1.0,
        // About 10^-1.5, the best server learning rate for several tasks in Reddi et al. 2021.
        Optimizer::FedAdagrad(_) | Optimizer::FedAdam(_) | Optimizer::FedYogi(_) => 0.03,
    }
}
