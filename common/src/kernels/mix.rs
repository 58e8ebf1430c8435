//! Mixes a client's parameters into the server's current parameters, as in asynchronous federated
//! optimization.

use multiversion::multiversion;

/// Applies the FedAsync update `x = (1 - a) x + a x_new`, where a is `fraction`.
///
/// This is algorithm 1 of Xie et al. 2019, "Asynchronous Federated Optimization". The client started from
/// `base` and pushed its initial minus its final parameters, so `x_new = base - push`.
///
/// The update is computed as x + a ((base - push) - x). With a = 0 nothing changes, and if `base` is still
/// current, x moves by the fraction a of the client's change.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn mix(current: &[f32], next: &mut [f32], base: &[f32], push: &[f32], fraction: f32) {
    let lengths = [next.len(), base.len(), push.len()];
    assert!(lengths.iter().all(|&len| len == current.len()), "mixed values are equally long: {lengths:?}");
    for (((next, &x), &base), &push) in next.iter_mut().zip(current).zip(base).zip(push) {
        *next = mixed(x, base, push, fraction);
    }
}

/// Like [`mix`], but updates the current parameters in place.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn mix_in_place(values: &mut [f32], base: &[f32], push: &[f32], fraction: f32) {
    let lengths = [base.len(), push.len()];
    assert!(lengths.iter().all(|&len| len == values.len()), "mixed values are equally long: {lengths:?}");
    for ((x, &base), &push) in values.iter_mut().zip(base).zip(push) {
        *x = mixed(*x, base, push, fraction);
    }
}

#[inline(always)]
fn mixed(x: f32, base: f32, push: f32, fraction: f32) -> f32 {
    x + fraction * ((base - push) - x)
}

#[cfg(test)]
mod tests {
    use super::{mix, mix_in_place};

    /// Runs both kernels, checks that their results are bitwise identical, and returns the result.
    fn mixed(x: f32, base: f32, push: f32, fraction: f32) -> f32 {
        let (mut next, mut in_place) = ([f32::NAN], [x]);
        mix(&[x], &mut next, &[base], &[push], fraction);
        mix_in_place(&mut in_place, &[base], &[push], fraction);
        assert_eq!(next[0].to_bits(), in_place[0].to_bits());
        next[0]
    }

    #[test]
    fn matches_hand_computed_values() {
        // The client moved the parameter from 4 to 6. Meanwhile, the server's parameter became 5.
        assert_eq!(mixed(5.0, 4.0, -2.0, 0.5), 5.5);
        assert_eq!(mixed(5.0, 4.0, -2.0, 0.0), 5.0);
        assert_eq!(mixed(5.0, 4.0, -2.0, 1.0), 6.0);
        // If the base is still current, the parameter moves by the given fraction of the client's change.
        assert_eq!(mixed(4.0, 4.0, -2.0, 0.25), 4.5);
    }
}
