//! Samples Dirichlet proportions in log space, so that very small concentrations do not underflow.

use std::f64::consts::PI;

use windlass_common::rng::Rng;

/// Returns the logarithm of a sample from the gamma distribution with this shape and scale 1 (Marsaglia and
/// Tsang 2000, "A Simple Method for Generating Gamma Variables").
///
/// With a small shape, the sample itself often underflows `f64`, but its logarithm does not. At shape 0.001,
/// half of all samples are below 10^-301. `libm` is used because its results are bitwise identical on every
/// machine.
fn sample_log_gamma(rng: &mut Rng, shape: f64) -> f64 {
    if shape < 1.0 {
        // Following section 6 of the paper, multiply a sample for `shape + 1` by `U^(1/shape)`, where `U` is
        // uniform.
        let larger = sample_log_gamma(rng, shape + 1.0);
        return larger + libm::log(rng.unit()) / shape;
    }
    let d = shape - 1.0 / 3.0;
    let c = 1.0 / libm::sqrt(9.0 * d);
    loop {
        let x = sample_normal(rng);
        let root = 1.0 + c * x;
        if root <= 0.0 {
            continue;
        }
        let v = root * root * root;
        let ln_v = libm::log(v);
        if libm::log(rng.unit()) < 0.5 * x * x + d - d * v + d * ln_v {
            return libm::log(d) + ln_v;
        }
    }
}

/// Draws one standard normal sample (Box and Muller 1958). The second sample of the pair is not used.
fn sample_normal(rng: &mut Rng) -> f64 {
    let radius = libm::sqrt(-2.0 * libm::log(rng.unit()));
    radius * libm::cos(2.0 * PI * rng.unit())
}

/// The unnormalized log weights of a Dirichlet sample, which can be normalized over any subset of the
/// entries.
#[derive(Debug)]
pub(super) struct DirichletLogWeights(Vec<f64>);

impl DirichletLogWeights {
    /// Draws one sample from the Dirichlet distribution with these concentrations, which must all be
    /// positive.
    pub(super) fn sample(rng: &mut Rng, concentrations: impl Iterator<Item = f64>) -> Self {
        Self(concentrations.map(|concentration| sample_log_gamma(rng, concentration)).collect())
    }

    /// Overwrites `cdf` with the cumulative proportions, normalized over the entries for which `is_open`
    /// returns true. The CDF is exactly 1 from the last open entry onward, and the other entries have
    /// probability 0 unless they are open.
    ///
    /// At least one entry must be open.
    pub(super) fn write_cdf(&self, is_open: impl Fn(usize) -> bool, cdf: &mut Vec<f64>) {
        let open = self.0.iter().enumerate().filter(|&(index, _)| is_open(index));
        let largest = open.clone().fold(f64::NEG_INFINITY, |largest, (_, &ln)| largest.max(ln));
        let total: f64 = open.clone().map(|(_, &ln)| libm::exp(ln - largest)).sum();
        let last_open = open.map(|(index, _)| index).last().expect("at least one entry must be open");
        cdf.clear();
        let mut sum = 0.0;
        for (index, &ln) in self.0.iter().enumerate() {
            if is_open(index) {
                sum += libm::exp(ln - largest);
            }
            cdf.push(if index < last_open { (sum / total).min(1.0) } else { 1.0 });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use windlass_common::rng::RngPurpose;

    fn rng(seed: u64) -> Rng {
        Rng::new(seed, RngPurpose::PartitionPart(0))
    }

    fn sample_fractions(rng: &mut Rng, concentrations: &[f64]) -> Vec<f64> {
        let mut cdf = vec![];
        DirichletLogWeights::sample(rng, concentrations.iter().copied()).write_cdf(|_| true, &mut cdf);
        let starts = std::iter::once(0.0).chain(cdf.iter().copied());
        cdf.iter().zip(starts).map(|(end, start)| end - start).collect()
    }

    #[test]
    fn gamma_mean_and_variance_equal_the_shape() {
        for shape in [0.05, 0.5, 1.0, 2.5, 40.0] {
            let mut rng = rng(3);
            let n = 100_000;
            let values: Vec<f64> = (0..n).map(|_| sample_log_gamma(&mut rng, shape).exp()).collect();
            let mean = values.iter().sum::<f64>() / f64::from(n);
            let variance = values.iter().map(|v| (v - mean).powi(2)).sum::<f64>() / f64::from(n);
            // Allow four standard errors. For shape `a`, the standard error is `sqrt(a / n)` for the mean and
            // `sqrt((2 a^2 + 6 a) / n)` for the variance.
            let error = |moment: f64| 4.0 * (moment / f64::from(n)).sqrt();
            assert!((mean - shape).abs() < error(shape), "shape {shape}: mean {mean}");
            let bound = error(2.0 * shape * shape + 6.0 * shape);
            assert!((variance - shape).abs() < bound, "shape {shape}: variance {variance}");
        }
    }

    #[test]
    fn log_gamma_mean_matches_digamma() {
        // The expected mean is `digamma(shape)`: minus the Euler-Mascheroni constant for shape 1, and
        // -1000.5756 for shape 0.001.
        for (shape, expected, deviation) in
            [(1.0, -std::f64::consts::EULER_GAMMA, 1.2825), (0.001, -1000.5756, 1000.0)]
        {
            let mut rng = rng(5);
            let n = 50_000;
            let mean = (0..n).map(|_| sample_log_gamma(&mut rng, shape)).sum::<f64>() / f64::from(n);
            assert!((mean - expected).abs() < 4.0 * deviation / f64::from(n).sqrt(), "shape {shape}: {mean}");
        }
    }

    #[test]
    fn dirichlet_moments_match_the_concentrations() {
        let prior = [0.5, 0.3, 0.2];
        for total in [0.1, 1.0, 10.0] {
            let (mut rng, n) = (rng(7), 40_000);
            let draws: Vec<Vec<f64>> =
                (0..n).map(|_| sample_fractions(&mut rng, &prior.map(|p| total * p))).collect();
            for (class, p) in prior.into_iter().enumerate() {
                let mean = draws.iter().map(|q| q[class]).sum::<f64>() / f64::from(n);
                let variance = draws.iter().map(|q| (q[class] - p).powi(2)).sum::<f64>() / f64::from(n);
                let expected = p * (1.0 - p) / (total + 1.0);
                assert!((mean - p).abs() < 4.0 * (expected / f64::from(n)).sqrt(), "{total} {class}: {mean}");
                assert!((variance / expected - 1.0).abs() < 0.05, "{total} {class}: {variance}");
            }
        }
    }

    #[test]
    fn tiny_concentration_gives_a_one_hot_sample() {
        for seed in 0..100 {
            let shares = sample_fractions(&mut rng(seed), &[1e-9; 10]);
            assert!(shares.iter().any(|&share| share > 1.0 - 1e-9), "{shares:?}");
        }
    }

    #[test]
    fn cdf_is_renormalized_over_open_entries() {
        let weights = DirichletLogWeights(vec![0.0, 2.0_f64.ln(), -1e12, 3.0_f64.ln()]);
        let mut cdf = vec![];
        weights.write_cdf(|_| true, &mut cdf);
        assert!((cdf[0] - 1.0 / 6.0).abs() < 1e-12 && cdf[1] == cdf[2] && cdf[3] == 1.0, "{cdf:?}");
        weights.write_cdf(|index| index != 3 && index != 0, &mut cdf);
        assert_eq!(cdf, [0.0, 1.0, 1.0, 1.0]);
        // The only open entry gets probability 1, however small its weight is.
        weights.write_cdf(|index| index == 2, &mut cdf);
        assert_eq!(cdf, [0.0, 0.0, 1.0, 1.0]);
    }
}
