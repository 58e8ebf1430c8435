//! Corrects the steps of a worker's own optimizer, so that the servers can add them up however stale they are.
//!
//! Steps with momentum overshoot if n workers add them at full size. With u the optimizer's step, a worker therefore pushes
//!
//! ```text
//! scale u + lead - previous lead,   where lead = 2 max(0, cosine) scale u
//! ```
//!
//! and the cosine is that between its last two steps. The leads keep the servers slightly ahead, so that a gradient is
//! computed near the parameters that it will be applied to. This adapts DANA (Hakimi et al. 2019, "Taming Momentum in a
//! Distributed Asynchronous Environment").
//!
//! The scale rises from 1 / n to 1 / sqrt(n) over the first steps. Momentum alone makes the cosine about as large as its
//! coefficient. A larger cosine shows that the gradients themselves agree, and the scale then grows toward 1. Without
//! momentum, the steps are left as they are.

use std::ops::Range;

use multiversion::multiversion;

/// The scale reaches 1 / sqrt(n) within this many steps.
const RAMP_STEPS: f64 = 40.0;
/// How many of its own steps a worker keeps the servers ahead, if its steps are parallel.
const LEAD_STEPS: f64 = 2.0;
/// The correction has its full strength from this momentum on.
const FULL_MOMENTUM: f64 = 0.8;
/// The scale grows if the cosine exceeds the momentum by this fraction of the distance to 1, and shrinks otherwise.
const AGREEMENT_MIN: f64 = 0.1;
/// The change per step in the logarithm of the scale, for each such distance.
const GROWTH_RATE: f64 = 0.1;
/// An unknown momentum is estimated as the mean cosine of about this many steps.
const MEAN_STEPS: u64 = 10;

/// The state of one worker, which includes one copy of the trained parameters.
#[derive(Debug, Default)]
pub struct LookAhead {
    workers: f64,
    /// The trained elements of an update, and their previous step.
    spans: Vec<Range<usize>>,
    previous: Vec<f32>,
    previous_norm: f64,
    /// The multiple of `previous` by which the servers are ahead.
    lead: f32,
    /// The number of cosines so far, the last one, and their recent mean.
    cosines: u64,
    cosine: f64,
    mean_cosine: f64,
    /// The logarithm of the factor by which the scale has grown.
    growth: f64,
}

impl LookAhead {
    /// The correction for one of this many workers.
    pub fn new(workers: u32) -> Self {
        Self { workers: workers.into(), mean_cosine: 1.0, ..Self::default() }
    }

    /// Forgets the previous step, because the servers' parameters have been replaced.
    pub fn forget_step(&mut self) {
        (self.lead, self.previous_norm) = (0.0, 0.0);
    }

    /// Replaces these spans of `update` with what the worker pushes, in one pass.
    ///
    /// The worker had taken `steps` steps before this update. `momentum` is the optimizer's coefficient, such as Adam's
    /// beta1, or `None` if it is unknown.
    ///
    /// # Panics
    /// If a span is not within `update`.
    pub fn correct(&mut self, update: &mut [f32], spans: &[Range<usize>], steps: u64, momentum: Option<f64>) {
        if self.workers <= 1.0 || momentum == Some(0.0) && self.lead == 0.0 {
            return self.forget_step();
        }
        if spans != self.spans {
            (self.spans, self.previous) = (spans.to_vec(), vec![0.0; spans.iter().map(Range::len).sum()]);
            self.forget_step();
        }
        let strength = (momentum.unwrap_or(self.mean_cosine) / FULL_MOMENTUM).clamp(0.0, 1.0).powi(2);
        let full = self.workers.sqrt().recip();
        let ramp = (full + steps as f64 / RAMP_STEPS).min(1.0);
        let scale = (libm::pow(full * ramp, strength) * libm::exp(self.growth)).min(1.0);
        // The cosine of this step is known only after the pass, so that of the step before stands in for it.
        let lead = LEAD_STEPS * strength * self.cosine.max(0.0) * scale;

        let (mut rest, mut product, mut square) = (&mut self.previous[..], 0.0, 0.0);
        for span in spans {
            let previous = rest.split_off_mut(..span.len()).expect("it is as long as the spans");
            let sums = combine(&mut update[span.clone()], previous, (scale + lead) as f32, self.lead);
            (product, square) = (product + sums.0, square + sums.1);
        }
        let norms = square.sqrt() * self.previous_norm;
        (self.lead, self.previous_norm) = (lead as f32, square.sqrt());
        if norms.is_normal() {
            self.observe(product / norms, momentum);
        }
    }

    fn observe(&mut self, cosine: f64, momentum: Option<f64>) {
        (self.cosines, self.cosine) = (self.cosines + 1, cosine);
        self.mean_cosine += (cosine - self.mean_cosine) / self.cosines.min(MEAN_STEPS) as f64;
        if let Some(momentum) = momentum.filter(|&momentum| momentum < 1.0) {
            let agreement = (cosine - momentum) / (1.0 - momentum);
            let growth = self.growth + GROWTH_RATE * (agreement - AGREEMENT_MIN);
            self.growth = growth.clamp(0.0, libm::log(self.workers) / 2.0);
        }
    }
}

/// Replaces `step` with `factor step - lead previous`, and `previous` with `step`. Returns the dot products of `step` with
/// `previous` and with itself.
#[multiversion(targets("x86_64+avx2"))]
fn combine(step: &mut [f32], previous: &mut [f32], factor: f32, lead: f32) -> (f64, f64) {
    const LANES: usize = 8;
    let (mut products, mut squares) = ([0.0; LANES], [0.0; LANES]);
    let mut visit = |steps: &mut [f32], previous: &mut [f32]| {
        for (lane, (step, previous)) in steps.iter_mut().zip(previous).enumerate() {
            products[lane] += f64::from(*step) * f64::from(*previous);
            squares[lane] += f64::from(*step) * f64::from(*step);
            (*step, *previous) = (factor * *step - lead * *previous, *step);
        }
    };
    let ((steps, last_steps), (previous, last_previous)) =
        (step.as_chunks_mut::<LANES>(), previous.as_chunks_mut::<LANES>());
    steps.iter_mut().zip(previous).for_each(|(steps, previous)| visit(steps, previous));
    visit(last_steps, last_previous);
    (products.iter().sum(), squares.iter().sum())
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::*;
    use crate::rng::{self, RngPurpose};

    const LEN: usize = 1003;

    fn noise(seed: u64) -> Vec<f32> {
        let mut values = vec![0.0; LEN];
        rng::normal(seed, RngPurpose::Partition, 0, 1.0, &mut values);
        values
    }

    /// Minimizes a noisy quadratic with heavy-ball steps of 16 workers in turn, and returns the distance from its minimum.
    fn distance_after_training(momentum: f32, lr: f32, corrected: Option<Option<f64>>) -> f32 {
        let mut model = vec![1.0; LEN];
        let mut workers =
            Vec::from_iter((0..16).map(|_| (model.clone(), vec![0.0; LEN], LookAhead::new(16))));
        for push in 0..16 * 150 {
            let (pulled, velocity, correction) = &mut workers[push % 16];
            for ((velocity, w), noise) in velocity.iter_mut().zip(&*pulled).zip(noise(push as u64)) {
                *velocity = momentum * *velocity + w + noise;
            }
            let mut update = Vec::from_iter(velocity.iter().map(|velocity| lr * velocity));
            if let Some(told) = corrected {
                correction.correct(&mut update, slice::from_ref(&(0..LEN)), push as u64 / 16, told);
            }
            model.iter_mut().zip(update).for_each(|(w, update)| *w -= update);
            pulled.clone_from(&model);
        }
        (model.iter().map(|w| w * w).sum::<f32>() / LEN as f32).sqrt()
    }

    #[test]
    fn stale_momentum_diverges_unless_it_is_corrected() {
        assert!(distance_after_training(0.9, 0.03, None) > 10.0);
        for told in [Some(0.9), None] {
            assert!(distance_after_training(0.9, 0.03, Some(told)) < 0.3, "{told:?}");
        }
    }

    #[test]
    fn a_learning_rate_far_below_the_limit_loses_little() {
        let [plain, told, blind] =
            [None, Some(Some(0.9)), Some(None)].map(|it| distance_after_training(0.9, 0.00005, it));
        assert!(told < 1.25 * plain && blind > 2.0 * plain, "{plain} {told} {blind}");
    }

    #[test]
    fn steps_without_momentum_and_those_of_one_worker_are_unchanged() {
        for (workers, momentum) in [(8, Some(0.0)), (1, Some(0.9)), (1, None)] {
            let mut correction = LookAhead::new(workers);
            for steps in 0..5 {
                let mut update = noise(0);
                correction.correct(&mut update, slice::from_ref(&(0..LEN)), steps, momentum);
                assert_eq!(update, noise(0));
            }
        }
    }

    #[test]
    fn the_pushes_add_up_to_the_scaled_steps_and_one_lead_within_the_spans() {
        let (mut correction, mut total) = (LookAhead::new(4), [0.0; 30]);
        for steps in 100..110 {
            let mut update = [1.0; 30];
            correction.correct(&mut update, &[0..11, 20..29], steps, None);
            total.iter_mut().zip(update).for_each(|(total, update)| *total += update);
        }
        let expected =
            std::array::from_fn(|index| if index < 11 || (20..29).contains(&index) { 6.0 } else { 10.0 });
        assert_eq!(total, expected);
    }
}
