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
//!
//! An update of k local steps goes up to k times as far, and n such updates overshoot even without momentum. It is
//! therefore divided by k, and corrected as if there were n / k workers. From k = n on, a worker pushes 1 / n of its
//! update, so that the servers average the workers' updates as FedAvg does.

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
/// A step is computed and corrected in blocks of this many elements, which stay in the L1 cache.
const BLOCK_ELEMENTS: usize = 1024;
const LANES: usize = 8;

/// The state of one worker, which includes one copy of the trained parameters.
#[derive(Debug)]
pub struct LookAhead {
    /// The number of workers, divided by `local_steps`.
    workers: f64,
    /// The steps in an update, up to the number of workers.
    local_steps: f64,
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

/// How to correct one step: the worker pushes `factor step - previous_lead previous`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Correction {
    /// The multiple of the step.
    pub factor: f32,
    /// The multiple of the previous step by which the servers are ahead.
    pub previous_lead: f32,
    /// The multiple of this step by which they will be, or `None` if the step need not be remembered.
    pub lead: Option<f32>,
}

impl Default for LookAhead {
    fn default() -> Self {
        Self::new(1)
    }
}

impl LookAhead {
    /// The correction for one of this many workers.
    pub fn new(workers: u32) -> Self {
        Self::with_local_steps(workers, 1)
    }

    /// The correction for one of this many workers, whose updates each consist of this many steps.
    pub fn with_local_steps(workers: u32, local_steps: u64) -> Self {
        let local_steps = local_steps.min(workers.into()).max(1) as f64;
        Self {
            workers: f64::from(workers) / local_steps,
            local_steps,
            spans: Vec::new(),
            previous: Vec::new(),
            previous_norm: 0.0,
            lead: 0.0,
            cosines: 0,
            cosine: 0.0,
            mean_cosine: 1.0,
            growth: 0.0,
        }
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
        if self.is_active(momentum) {
            self.visit(update, spans, (steps, momentum), |_, _, _| {});
        } else {
            spans.iter().for_each(|span| self.divide_by_local_steps(&mut update[span.clone()]));
        }
    }

    /// Like [`correct`](Self::correct), but the same pass first computes the step in each span, as `base` minus the
    /// span's entry in `stepped`. Returns the norm of that step.
    ///
    /// # Panics
    /// If a span is not within `update` and `base`, or is longer than its entry.
    pub fn subtract_and_correct(
        &mut self,
        update: &mut [f32],
        (base, stepped): (&[f32], &[&[f32]]),
        spans: &[Range<usize>],
        progress @ (_, momentum): (u64, Option<f64>),
    ) -> f64 {
        let fill = |span: usize, offset: usize, block: &mut [f32]| {
            subtract(&base[spans[span].start + offset..], &stepped[span][offset..], block);
        };
        if self.is_active(momentum) {
            self.visit(update, spans, progress, fill);
            return self.previous_norm;
        }
        let mut squares = [0.0; LANES];
        for (index, span) in spans.iter().enumerate() {
            for (number, block) in update[span.clone()].chunks_mut(BLOCK_ELEMENTS).enumerate() {
                fill(index, number * BLOCK_ELEMENTS, block);
                squares = add_squares(block, squares);
                self.divide_by_local_steps(block);
            }
        }
        squares.iter().sum::<f64>().sqrt()
    }

    /// Decides how to correct a step whose elements the caller has, for example on a GPU. If the result has a `lead`,
    /// the caller must retain the step, and pass its sums to [`record`](Self::record).
    pub fn plan(&mut self, steps: u64, momentum: Option<f64>) -> Correction {
        if !self.is_active(momentum) {
            return Correction { factor: self.local_steps.recip() as f32, previous_lead: 0.0, lead: None };
        }
        let strength = (momentum.unwrap_or(self.mean_cosine) / FULL_MOMENTUM).clamp(0.0, 1.0).powi(2);
        let full = self.workers.sqrt().recip();
        let ramp = (full + steps as f64 / RAMP_STEPS).min(1.0);
        let scale = (libm::pow(full * ramp, strength) * libm::exp(self.growth)).min(1.0) / self.local_steps;
        // The cosine of this step is known only after the pass, so that of the step before stands in for it.
        let lead = LEAD_STEPS * strength * self.cosine.max(0.0) * scale / self.local_steps;
        Correction { factor: (scale + lead) as f32, previous_lead: self.lead, lead: Some(lead as f32) }
    }

    /// Completes a correction, given the dot products of the step with the previous one and with itself.
    pub fn record(&mut self, correction: Correction, (product, square): (f64, f64), momentum: Option<f64>) {
        let Some(lead) = correction.lead else { return };
        let norms = square.sqrt() * self.previous_norm;
        (self.lead, self.previous_norm) = (lead, square.sqrt());
        if norms.is_normal() {
            self.observe(product / norms, momentum);
        }
    }

    fn divide_by_local_steps(&self, update: &mut [f32]) {
        if self.local_steps > 1.0 {
            let factor = self.local_steps.recip() as f32;
            update.iter_mut().for_each(|element| *element *= factor);
        }
    }

    /// Whether the next step needs a correction for momentum. If it does not, the previous step is forgotten.
    fn is_active(&mut self, momentum: Option<f64>) -> bool {
        let is_idle = self.workers <= 1.0 || momentum == Some(0.0) && self.lead == 0.0;
        if is_idle {
            self.forget_step();
        }
        !is_idle
    }

    /// Corrects a step. `fill` first gets each block, with the index of its span and its offset there.
    fn visit(
        &mut self,
        update: &mut [f32],
        spans: &[Range<usize>],
        (steps, momentum): (u64, Option<f64>),
        fill: impl Fn(usize, usize, &mut [f32]),
    ) {
        if spans != self.spans {
            (self.spans, self.previous) = (spans.to_vec(), vec![0.0; spans.iter().map(Range::len).sum()]);
            self.forget_step();
        }
        let correction = self.plan(steps, momentum);
        let (mut rest, mut product, mut square) = (&mut self.previous[..], 0.0, 0.0);
        for (index, span) in spans.iter().enumerate() {
            let mut sums = [[0.0; LANES]; 2];
            for (number, block) in update[span.clone()].chunks_mut(BLOCK_ELEMENTS).enumerate() {
                let previous = rest.split_off_mut(..block.len()).expect("it is as long as the spans");
                fill(index, number * BLOCK_ELEMENTS, block);
                sums = combine(block, previous, correction.factor, correction.previous_lead, sums);
            }
            (product, square) = (product + sums[0].iter().sum::<f64>(), square + sums[1].iter().sum::<f64>());
        }
        self.record(correction, (product, square), momentum);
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

#[multiversion(targets("x86_64+avx2"))]
fn subtract(base: &[f32], stepped: &[f32], step: &mut [f32]) {
    for ((step, base), stepped) in step.iter_mut().zip(base).zip(stepped) {
        *step = base - stepped;
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn add_squares(step: &[f32], mut squares: [f64; LANES]) -> [f64; LANES] {
    let (steps, last_steps) = step.as_chunks::<LANES>();
    for steps in steps {
        add_products(steps, steps, &mut squares);
    }
    add_products(last_steps, last_steps, &mut squares);
    squares
}

#[inline(always)]
fn add_products(first: &[f32], second: &[f32], sums: &mut [f64; LANES]) {
    for ((sum, &first), &second) in sums.iter_mut().zip(first).zip(second) {
        *sum += f64::from(first) * f64::from(second);
    }
}

/// Replaces `step` with `factor step - lead previous`, and `previous` with `step`. Adds the products of `step` with
/// `previous` and with itself to `sums`, lane by lane.
#[multiversion(targets("x86_64+avx2"))]
fn combine(
    step: &mut [f32],
    previous: &mut [f32],
    factor: f32,
    lead: f32,
    sums: [[f64; LANES]; 2],
) -> [[f64; LANES]; 2] {
    let [mut products, mut squares] = sums;
    let ((steps, last_steps), (befores, last_befores)) =
        (step.as_chunks::<LANES>(), previous.as_chunks::<LANES>());
    for (steps, befores) in steps.iter().zip(befores) {
        add_products(steps, befores, &mut products);
        add_products(steps, steps, &mut squares);
    }
    add_products(last_steps, last_befores, &mut products);
    add_products(last_steps, last_steps, &mut squares);
    for (step, previous) in step.iter_mut().zip(previous) {
        (*step, *previous) = (factor * *step - lead * *previous, *step);
    }
    [products, squares]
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
    fn one_pass_gives_the_same_step_as_subtracting_first() {
        let long = |seed| Vec::from_iter((0..3).flat_map(|part| noise(3 * seed + part)));
        let (base, spans) = (long(0), [5..2 * BLOCK_ELEMENTS + 18, 2500..2507]);
        for (momentum, local_steps) in
            [Some(0.9), Some(0.0), None].into_iter().flat_map(|momentum| [1, 2, 9].map(|it| (momentum, it)))
        {
            let [mut fused, mut separate] = [(); 2].map(|()| LookAhead::with_local_steps(4, local_steps));
            for steps in 0..4 {
                let stepped = long(1 + steps);
                let (mut found, mut expected) = (vec![0.0; base.len()], vec![0.0; base.len()]);
                spans
                    .iter()
                    .cloned()
                    .flatten()
                    .for_each(|index| expected[index] = base[index] - stepped[index]);
                let norm = expected.iter().map(|&step| f64::from(step).powi(2)).sum::<f64>().sqrt();
                separate.correct(&mut expected, &spans, steps, momentum);
                let parts = spans.clone().map(|span| &stepped[span]);
                let found_norm =
                    fused.subtract_and_correct(&mut found, (&base, &parts), &spans, (steps, momentum));
                assert!(found == expected && (found_norm - norm).abs() < 1e-9, "{momentum:?} {steps}");
            }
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
    fn the_scale_of_an_update_falls_with_its_steps_to_that_of_a_mean() {
        for (local_steps, momentum, steps, expected) in [
            (4, Some(0.0), 100, 0.25),
            (4, Some(0.9), 0, 0.0625),
            (4, Some(0.9), 100, 0.125),
            (16, Some(0.9), 100, 0.0625),
            (50, Some(0.0), 100, 0.0625),
            (u64::MAX, None, 100, 0.0625),
        ] {
            let mut update = [1.0; 3];
            let mut correction = LookAhead::with_local_steps(16, local_steps);
            correction.correct(&mut update, slice::from_ref(&(0..2)), steps, momentum);
            assert_eq!(update, [expected, expected, 1.0], "{local_steps} {momentum:?} {steps}");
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
