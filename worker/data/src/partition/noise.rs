//! Adds Gaussian noise to the features, with a variance that grows with the client index.

use windlass_common::rng::{self, RngPurpose};

/// The number of noise samples that are generated at a time, on the stack. It is even because normal deviates
/// are generated in pairs.
const CHUNK_ELEMENTS: usize = 256;

/// Per-client Gaussian noise on the features. For client k of K, counting from 0, the variance is
/// `sigma * (k + 1) / K` (Li et al. 2022, NIID-Bench, "noise-based feature imbalance").
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FeatureNoise {
    /// The variance of the last client's noise. It must not be negative.
    pub sigma: f64,
    /// Number of clients.
    pub clients: u32,
}

impl FeatureNoise {
    /// Returns the noise variance of the client with the given zero-based index.
    pub fn variance(&self, client: u32) -> f64 {
        self.sigma * (f64::from(client) + 1.0) / f64::from(self.clients)
    }

    /// Adds noise to the features of one example, which `client` owns.
    ///
    /// The noise depends only on the seed, the example's index and the client's variance, so an example gets
    /// the same noise every time. Features are not clipped to their original range.
    pub fn add(&self, seed: u64, client: u32, example: u32, features: &mut [f32]) {
        let deviation = libm::sqrt(self.variance(client));
        if deviation == 0.0 {
            return;
        }
        let mut noise = [0.0; CHUNK_ELEMENTS];
        for (part, values) in (0_u64..).zip(features.chunks_mut(CHUNK_ELEMENTS)) {
            let noise = &mut noise[..values.len()];
            rng::normal(
                seed,
                RngPurpose::FeatureNoise { example },
                part * CHUNK_ELEMENTS as u64,
                deviation,
                noise,
            );
            for (value, &noise) in values.iter_mut().zip(&*noise) {
                *value += noise;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOISE: FeatureNoise = FeatureNoise { sigma: 0.4, clients: 10 };

    fn noise(seed: u64, client: u32, example: u32) -> Vec<f32> {
        let mut features = vec![0.0; 785];
        NOISE.add(seed, client, example, &mut features);
        features
    }

    #[test]
    fn an_example_has_the_same_noise_every_time() {
        assert_eq!(noise(1, 3, 7), noise(1, 3, 7));
        assert_ne!(noise(1, 3, 7), noise(1, 3, 8));
        assert_ne!(noise(1, 3, 7), noise(2, 3, 7));
        let mut whole = vec![0.0; 785];
        let deviation = NOISE.variance(3).sqrt();
        rng::normal(1, RngPurpose::FeatureNoise { example: 7 }, 0, deviation, &mut whole);
        assert_eq!(noise(1, 3, 7), whole, "the chunks are parts of one stream");
    }

    #[test]
    fn noise_variance_grows_with_the_client_index() {
        for (client, expected) in [(0, 0.04), (4, 0.2), (9, 0.4)] {
            assert!((NOISE.variance(client) - expected).abs() < 1e-12);
            let values: Vec<f32> = (0..100).flat_map(|example| noise(5, client, example)).collect();
            let n = values.len() as f64;
            let variance = values.iter().map(|&v| f64::from(v).powi(2)).sum::<f64>() / n;
            assert!((variance / expected - 1.0).abs() < 0.03, "client {client}: {variance}");
        }
    }

    #[test]
    fn noise_is_additive() {
        let (mut features, zero) = (vec![0.5; 785], FeatureNoise { sigma: 0.0, clients: 3 });
        zero.add(1, 2, 7, &mut features);
        assert_eq!(features, vec![0.5; 785]);
        NOISE.add(1, 3, 7, &mut features);
        assert!(features.iter().zip(noise(1, 3, 7)).all(|(&value, noise)| value == 0.5 + noise));
    }
}
