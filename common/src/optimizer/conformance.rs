//! Tests every optimizer against independent reference implementations, and checks the guarantees that all
//! optimizers share.

use proptest::prelude::*;

use super::*;
use crate::rng::{Rng, RngPurpose};

/// Updates one parameter in scalar f32, in the order of operations that the kernels guarantee. `s` is the
/// parameter's optimizer state.
///
/// If `decay` is `None`, the weight decay term is omitted.
fn oracle(
    optimizer: &Optimizer,
    w: f32,
    g: f32,
    s: &mut [f32; 2],
    learning_rate: f32,
    t: i32,
    decay: Option<f32>,
) -> f32 {
    let l2 = |g: f32| if let Some(decay) = decay { g + decay * w } else { g };
    let moments = |g: f32, s: &mut [f32; 2], beta1: f64, beta2: f64, epsilon: f64| -> f32 {
        s[0] = beta1 as f32 * s[0] + (1.0 - beta1) as f32 * g;
        s[1] = beta2 as f32 * s[1] + (1.0 - beta2) as f32 * (g * g);
        let step = (f64::from(learning_rate) / (1.0 - libm::pow(beta1, f64::from(t)))) as f32;
        let root = (1.0 / libm::sqrt(1.0 - libm::pow(beta2, f64::from(t)))) as f32;
        step * s[0] / (s[1].sqrt() * root + epsilon as f32)
    };
    match *optimizer {
        Optimizer::Sgd(_) => w - learning_rate * l2(g),
        Optimizer::Ftrl(_) if g == 0.0 => w,
        Optimizer::Ftrl(o) => {
            let (l1, damping) = (learning_rate * o.l1 as f32, o.beta as f32 + learning_rate * o.l2 as f32);
            let z = if s[1] == 0.0 && w != 0.0 { -(w * damping + l1.copysign(w)) } else { s[0] };
            let n = s[1] + g * g;
            *s = [z + (learning_rate * g - (n.sqrt() - s[1].sqrt()) * w), n];
            if s[0].abs() <= l1 { 0.0 } else { (l1.copysign(s[0]) - s[0]) / (damping + n.sqrt()) }
        }
        Optimizer::Momentum(o) => {
            s[0] = o.mu as f32 * s[0] + l2(g);
            w - learning_rate * s[0]
        }
        Optimizer::Nesterov(o) => {
            s[0] = o.mu as f32 * s[0] + l2(g);
            w - learning_rate * (l2(g) + o.mu as f32 * s[0])
        }
        Optimizer::Adagrad(o) => {
            s[0] += l2(g) * l2(g);
            w - learning_rate * l2(g) / (s[0].sqrt() + o.epsilon as f32)
        }
        Optimizer::Rmsprop(o) => {
            s[0] = o.rho as f32 * s[0] + (1.0 - o.rho) as f32 * (l2(g) * l2(g));
            w - learning_rate * l2(g) / (s[0].sqrt() + o.epsilon as f32)
        }
        Optimizer::Adam(o) => w - moments(l2(g), s, o.beta1, o.beta2, o.epsilon),
        Optimizer::Adamw(o) => {
            let shrink = decay.map(|decay| (f64::from(learning_rate) * f64::from(decay)) as f32);
            let decayed = if let Some(shrink) = shrink { w - shrink * w } else { w };
            decayed - moments(g, s, o.beta1, o.beta2, o.epsilon)
        }
        Optimizer::FedAdagrad(o) => {
            s[0] = o.beta1 as f32 * s[0] + (1.0 - o.beta1) as f32 * g;
            s[1] += g * g;
            w - learning_rate * s[0] / (s[1].sqrt() + o.tau as f32)
        }
        Optimizer::FedAdam(o) => {
            s[0] = o.beta1 as f32 * s[0] + (1.0 - o.beta1) as f32 * g;
            s[1] = o.beta2 as f32 * s[1] + (1.0 - o.beta2) as f32 * (g * g);
            w - learning_rate * s[0] / (s[1].sqrt() + o.tau as f32)
        }
        Optimizer::FedYogi(o) => {
            s[0] = o.beta1 as f32 * s[0] + (1.0 - o.beta1) as f32 * g;
            let distance = s[1] - g * g;
            let sign = if distance == 0.0 { 0.0 } else { distance.signum() };
            s[1] -= (1.0 - o.beta2) as f32 * (g * g) * sign;
            w - learning_rate * s[0] / (s[1].sqrt() + o.tau as f32)
        }
        Optimizer::Delayed(o) => {
            let (mu, n) = (o.mu as f32, o.n as f32);
            s[1] += g;
            let next = w - learning_rate * (g / n);
            if t % o.n as i32 != 0 {
                return next;
            }
            s[0] = mu * s[0] + std::mem::take(&mut s[1]) / n;
            next - learning_rate * (mu * s[0])
        }
    }
}

/// Updates one parameter in f64, with the formulas as the papers state them.
fn paper_oracle(optimizer: &Optimizer, w: f64, g: f64, s: &mut [f64; 2], learning_rate: f64, t: i32) -> f64 {
    let corrected = |g: f64, s: &mut [f64; 2], beta1: f64, beta2: f64, epsilon: f64| {
        s[0] = beta1 * s[0] + (1.0 - beta1) * g;
        s[1] = beta2 * s[1] + (1.0 - beta2) * g * g;
        let (m, v) = (s[0] / (1.0 - beta1.powi(t)), s[1] / (1.0 - beta2.powi(t)));
        m / (v.sqrt() + epsilon)
    };
    match *optimizer {
        Optimizer::Sgd(o) => w - learning_rate * (g + o.weight_decay * w),
        Optimizer::Ftrl(o) => {
            let curvature = |n: f64| (o.beta + n.sqrt()) / learning_rate + o.l2;
            let z = if s[1] == 0.0 && w != 0.0 { -w * curvature(0.0) - w.signum() * o.l1 } else { s[0] };
            let n = s[1] + g * g;
            *s = [z + g - (n.sqrt() - s[1].sqrt()) / learning_rate * w, n];
            if s[0].abs() <= o.l1 { 0.0 } else { -(s[0] - s[0].signum() * o.l1) / curvature(n) }
        }
        Optimizer::Momentum(o) => {
            // At a constant learning rate, the papers' velocity is `-learning_rate` times the kernel's
            // velocity.
            s[0] = o.mu * s[0] - learning_rate * (g + o.weight_decay * w);
            w + s[0]
        }
        Optimizer::Nesterov(o) => {
            // Bengio et al. 2013: `w + mu^2 v - (1 + mu) learning_rate g`, where v is the velocity before the
            // update.
            let g = g + o.weight_decay * w;
            let next = w + o.mu * o.mu * s[0] - (1.0 + o.mu) * learning_rate * g;
            s[0] = o.mu * s[0] - learning_rate * g;
            next
        }
        Optimizer::Adagrad(o) => {
            let g = g + o.weight_decay * w;
            s[0] += g * g;
            w - learning_rate * g / (o.epsilon + s[0].sqrt())
        }
        Optimizer::Rmsprop(o) => {
            let g = g + o.weight_decay * w;
            s[0] = o.rho * s[0] + (1.0 - o.rho) * g * g;
            w - learning_rate * g / (s[0].sqrt() + o.epsilon)
        }
        Optimizer::Adam(o) => {
            w - learning_rate * corrected(g + o.weight_decay * w, s, o.beta1, o.beta2, o.epsilon)
        }
        Optimizer::Adamw(o) => {
            w - learning_rate * (corrected(g, s, o.beta1, o.beta2, o.epsilon) + o.weight_decay * w)
        }
        // Reddi et al. 2021, algorithm 2, which adds the mean model delta D = -g.
        Optimizer::FedAdagrad(o) => {
            s[0] = o.beta1 * s[0] - (1.0 - o.beta1) * g;
            s[1] += g * g;
            w + learning_rate * s[0] / (s[1].sqrt() + o.tau)
        }
        Optimizer::FedAdam(o) => {
            s[0] = o.beta1 * s[0] - (1.0 - o.beta1) * g;
            s[1] = o.beta2 * s[1] + (1.0 - o.beta2) * g * g;
            w + learning_rate * s[0] / (s[1].sqrt() + o.tau)
        }
        Optimizer::FedYogi(o) => {
            s[0] = o.beta1 * s[0] - (1.0 - o.beta1) * g;
            s[1] -= (1.0 - o.beta2) * g * g * (s[1] - g * g).signum();
            w + learning_rate * s[0] / (s[1].sqrt() + o.tau)
        }
        // Liu et al. 2024.
        Optimizer::Delayed(o) => {
            s[1] += g;
            if t % o.n as i32 == 0 {
                s[0] = o.mu * s[0] + s[1] / o.n;
                s[1] = 0.0;
                return w - learning_rate * (o.mu * s[0] + g / o.n);
            }
            w - learning_rate * g / o.n
        }
    }
}

/// Returns the optimizer's weight decay, if it has one.
fn weight_decay(optimizer: &mut Optimizer) -> Option<&mut f64> {
    let setting = optimizer.hyperparameters().into_iter().find(|setting| setting.name == "weight_decay");
    setting.map(|setting| setting.value)
}

/// Returns every optimizer that supports weight decay, with its decay set to `decay`. If `decay` is 0, the
/// other optimizers are included too.
fn optimizers_with_decay(decay: f64) -> Vec<Optimizer> {
    let with = |mut optimizer: Optimizer| match weight_decay(&mut optimizer) {
        Some(value) => {
            *value = decay;
            Some(optimizer)
        }
        None => (decay == 0.0).then_some(optimizer),
    };
    Optimizer::all().into_iter().filter_map(with).collect()
}

/// Returns every optimizer without weight decay, and again with weight decay if it supports that.
pub(super) fn optimizer_cases() -> Vec<Optimizer> {
    [optimizers_with_decay(0.0), optimizers_with_decay(0.03125)].concat()
}

/// A scalar oracle's state before the first update.
fn initial_oracle_state<T: Copy + Default + From<f32>>(optimizer: &Optimizer) -> [T; 2] {
    let mut state = [T::default(); 2];
    for (value, initial) in state.iter_mut().zip(optimizer.initial_state()) {
        *value = T::from(initial);
    }
    state
}

/// Returns random numbers of either sign, with magnitudes from 0.5 to 2.
pub(super) fn random_values(rng: &mut Rng, len: usize) -> Vec<f32> {
    let number = |_| (0.5 + 1.5 * rng.unit()) as f32 * if rng.bits() & 1 == 0 { 1.0 } else { -1.0 };
    (0..len).map(number).collect()
}

pub(super) fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

/// Applies `updates` updates to `values`, sliced at `cuts`. The gradients are drawn from `seed`, and the
/// learning rate rises slightly with each update.
fn train(
    optimizer: &Optimizer,
    values: &[f32],
    seed: u64,
    updates: usize,
    cuts: &[usize],
) -> (Vec<f32>, Vec<OptimizerState>) {
    let mut rng = Rng::new(seed, RngPurpose::Delivery);
    let bounds: Vec<(usize, usize)> = cuts.windows(2).map(|pair| (pair[0], pair[1])).collect();
    let mut states: Vec<OptimizerState> =
        bounds.iter().map(|&(from, to)| OptimizerState::new(optimizer, to - from)).collect();
    let mut current = values.to_vec();
    for update in 0..updates {
        let gradient = random_values(&mut rng, values.len());
        let learning_rate = 0.01 + update as f32 * 0.001;
        let mut next = vec![f32::NAN; values.len()]; // Any element that is not overwritten fails the test.
        for (&(from, to), state) in bounds.iter().zip(&mut states) {
            let (current, next) = (Some(&current[from..to]), &mut next[from..to]);
            let gradient = UpdateGradient::Materialized(&gradient[from..to]);
            optimizer.update(SliceUpdate { current, next, gradient, state, learning_rate });
        }
        current = next;
    }
    (current, states)
}

#[test]
fn twenty_updates_match_scalar_loop_bitwise() {
    for optimizer in optimizer_cases() {
        let mut rng = Rng::new(1, RngPurpose::Delivery);
        let decay = weight_decay(&mut { optimizer }).map(|decay| *decay as f32).filter(|&decay| decay != 0.0);
        // 1003 parameters cover both full SIMD vectors and a remainder. The first few are floating-point edge
        // cases.
        let mut values = random_values(&mut rng, 1003);
        values[0] = -0.0;
        values[1] = 0.0;
        values[2] = f32::INFINITY;
        values[3] = f32::MIN_POSITIVE / 8.0;
        let (mut expected, mut oracle_state) = (values.clone(), vec![initial_oracle_state(&optimizer); 1003]);
        let mut state = OptimizerState::new(&optimizer, 1003);
        for t in 1..=20 {
            let mut gradient = random_values(&mut rng, 1003);
            gradient[..2].fill(-0.0);
            let learning_rate = 0.1 / t as f32;
            let mut next = vec![f32::NAN; 1003];
            let next_values = &mut next;
            optimizer.update(SliceUpdate {
                current: Some(&values),
                next: next_values,
                gradient: UpdateGradient::Materialized(&gradient),
                state: &mut state,
                learning_rate,
            });
            values = next;
            for ((w, &g), s) in expected.iter_mut().zip(&gradient).zip(&mut oracle_state) {
                *w = oracle(&optimizer, *w, g, s, learning_rate, t, decay);
            }
            assert_eq!(bits(&values), bits(&expected), "{optimizer}, update {t}");
            for (i, vector) in state.vectors.iter().enumerate() {
                let expected: Vec<f32> = oracle_state.iter().map(|s| s[i]).collect();
                assert_eq!(
                    bits(vector),
                    bits(&expected),
                    "{optimizer}, {}, update {t}",
                    optimizer.state_names()[i]
                );
            }
        }
    }
}

#[test]
fn twenty_updates_follow_the_papers() {
    for optimizer in optimizer_cases() {
        let mut rng = Rng::new(2, RngPurpose::Delivery);
        let mut values: Vec<f32> = random_values(&mut rng, 100).iter().map(|w| w * 4.0).collect();
        let mut exact: Vec<f64> = values.iter().map(|&w| f64::from(w)).collect();
        let (mut state, mut oracle_state) =
            (OptimizerState::new(&optimizer, 100), vec![initial_oracle_state(&optimizer); 100]);
        let learning_rate = 0.01_f32;
        for t in 1..=20 {
            let gradient = random_values(&mut rng, 100);
            let mut next = vec![0.0; 100];
            let update = SliceUpdate {
                current: Some(&values),
                next: &mut next,
                gradient: UpdateGradient::Materialized(&gradient),
                state: &mut state,
                learning_rate,
            };
            optimizer.update(update);
            values = next;
            for ((w, &g), s) in exact.iter_mut().zip(&gradient).zip(&mut oracle_state) {
                *w = paper_oracle(&optimizer, *w, f64::from(g), s, f64::from(learning_rate), t);
            }
            for (&found, &expected) in values.iter().zip(&exact) {
                let error = (f64::from(found) - expected).abs();
                assert!(error <= 1e-5 * expected.abs(), "{optimizer}: {found} is not {expected} after {t}");
            }
        }
    }
}

#[test]
fn zero_weight_decay_matches_the_plain_formula() {
    // These cases would expose an added decay term of 0, because -0 + 0 * 1 is +0 and 0 * inf is NaN.
    for optimizer in &optimizers_with_decay(0.0) {
        for (w, g) in [(1.0, -0.0), (-0.0, -0.0), (-0.0, 0.0), (f32::INFINITY, 1.0)] {
            let (mut next, mut state) = ([f32::NAN], OptimizerState::new(optimizer, 1));
            let update = SliceUpdate {
                current: Some(&[w]),
                next: &mut next,
                gradient: UpdateGradient::Materialized(&[g]),
                state: &mut state,
                learning_rate: 0.125,
            };
            optimizer.update(update);
            let expected = oracle(optimizer, w, g, &mut initial_oracle_state(optimizer), 0.125, 1, None);
            assert_eq!(next[0].to_bits(), expected.to_bits(), "{optimizer} at {w} with {g}");
        }
    }
}

#[test]
fn adamw_without_decay_is_adam() {
    let values = random_values(&mut Rng::new(3, RngPurpose::Delivery), 100);
    let named =
        |name| optimizers_with_decay(0.0).into_iter().find(|optimizer| optimizer.name() == name).unwrap();
    let (adam, _) = train(&named("adam"), &values, 4, 20, &[0, 100]);
    let (adamw, _) = train(&named("adamw"), &values, 4, 20, &[0, 100]);
    assert_eq!(bits(&adam), bits(&adamw));
}

#[test]
fn zero_gradient_leaves_parameters_unchanged() {
    for optimizer in &optimizers_with_decay(0.0) {
        let current = [0.0, -0.0, 1.0, -3.5, f32::MIN_POSITIVE, f32::MAX];
        let (mut next, mut state) = ([f32::NAN; 6], OptimizerState::new(optimizer, 6));
        let gradient = [0.0; 6];
        let update = SliceUpdate {
            current: Some(&current),
            next: &mut next,
            gradient: UpdateGradient::Materialized(&gradient),
            state: &mut state,
            learning_rate: 0.1,
        };
        optimizer.update(update);
        assert_eq!(bits(&next), bits(&current), "{optimizer}");
    }
}

#[test]
fn every_optimizer_minimizes_a_quadratic() {
    let (curvature, bottom) = ([0.5, 1.0, 2.0, 5.0], [1.0, -2.0, 0.5, 3.0]);
    for optimizer in &optimizers_with_decay(0.0) {
        let mut values = vec![0.0_f32; 4];
        let mut state = OptimizerState::new(optimizer, 4);
        // Adagrad's steps shrink on their own. The other optimizers rely on the decaying learning rate.
        let peak = if matches!(optimizer.name(), "adagrad" | "fedadagrad" | "ftrl") { 1.0 } else { 0.1 };
        for t in 0..2000 {
            let gradient: Vec<f32> = (0..4).map(|i| curvature[i] * (values[i] - bottom[i])).collect();
            let learning_rate = peak * (1.0 - t as f32 / 2000.0);
            let mut next = vec![0.0; 4];
            let update = SliceUpdate {
                current: Some(&values),
                next: &mut next,
                gradient: UpdateGradient::Materialized(&gradient),
                state: &mut state,
                learning_rate,
            };
            optimizer.update(update);
            values = next;
        }
        let error = (0..4).map(|i| (values[i] - bottom[i]).abs()).fold(0.0, f32::max);
        assert!(error < 1e-3, "{optimizer} ends at {values:?}, {error} from {bottom:?}");
        assert_eq!(state.updates, 2000);
    }
}

#[test]
fn state_matches_its_declared_names_and_initial_values() {
    for optimizer in Optimizer::all() {
        let state = OptimizerState::new(&optimizer, 70);
        assert_eq!(state.vectors.len(), optimizer.state_vectors());
        assert_eq!(optimizer.state_names().len(), optimizer.state_vectors());
        assert!(state.vectors.iter().all(|vector| vector.len() == 70), "{optimizer}");
        assert_eq!(state.updates, 0);
        for (vector, initial) in state.vectors.iter().zip(optimizer.initial_state()) {
            assert!(vector.iter().all(|&x| x == initial), "{optimizer}");
        }
        let (_, states) = train(&optimizer, &[1.0; 70], 5, 3, &[0, 70]);
        assert_eq!(states[0].updates, 3);
        for (vector, initial) in states[0].vectors.iter().zip(optimizer.initial_state()) {
            assert!(vector.iter().all(|&x| x != initial), "{optimizer} leaves state untouched");
        }
    }
}

#[test]
fn mismatched_lengths_or_state_panic() {
    for optimizer in Optimizer::all() {
        // The lengths of `current`, `next`, the gradient and the state. The last case is a valid control.
        for (lengths, fits) in [
            ([3, 2, 3, 3], false),
            ([3, 3, 4, 3], false),
            ([3, 3, 3, 2], optimizer.state_vectors() == 0),
            ([3, 3, 3, 3], true),
        ] {
            let outcome = std::panic::catch_unwind(|| {
                let [current, mut next, gradient] = [0, 1, 2].map(|i| vec![0.0; lengths[i]]);
                let mut state = OptimizerState::new(&optimizer, lengths[3]);
                let (current, gradient) = (Some(&current[..]), UpdateGradient::Materialized(&gradient));
                optimizer.update(SliceUpdate {
                    current,
                    next: &mut next,
                    gradient,
                    state: &mut state,
                    learning_rate: 0.1,
                });
            });
            assert_eq!(outcome.is_ok(), fits, "{optimizer} with lengths {lengths:?}");
        }
        let other = if optimizer.state_vectors() == 1 { Optimizer::default() } else { Optimizer::all()[1] };
        let mut state = OptimizerState::new(&other, 1);
        let outcome = std::panic::catch_unwind(move || {
            let (current, mut next) = ([0.0], [0.0]);
            optimizer.update(SliceUpdate {
                current: Some(&current),
                next: &mut next,
                gradient: UpdateGradient::Materialized(&[1.0]),
                state: &mut state,
                learning_rate: 0.1,
            });
        });
        assert!(outcome.is_err(), "{optimizer} accepted the state of {other}");
    }
}

proptest! {
    #[test]
    fn sliced_update_is_bitwise_identical(
        len in 0_usize..300,
        at in prop::collection::vec(0_usize..300, 0..5),
        seed: u64,
        updates in 1_usize..6,
    ) {
        let mut cuts: Vec<usize> = at.iter().map(|&at| at.min(len)).chain([0, len]).collect();
        cuts.sort_unstable();
        let values = random_values(&mut Rng::new(seed, RngPurpose::Partition), len);
        for optimizer in optimizer_cases() {
            let (whole, states) = train(&optimizer, &values, seed, updates, &[0, len]);
            let (pieces, parts) = train(&optimizer, &values, seed, updates, &cuts);
            prop_assert_eq!(bits(&whole), bits(&pieces), "{} cut at {:?}", optimizer, cuts);
            for (i, vector) in states[0].vectors.iter().enumerate() {
                let joined: Vec<f32> = parts.iter().flat_map(|part| part.vectors[i].to_vec()).collect();
                prop_assert_eq!(bits(vector), bits(&joined));
            }
        }
    }
}
