//! Tests that training with biased codecs converges with error feedback, and does not converge without it.
//!
//! The problems are least squares, `f(x) = mean over i of (a_i x - b_i)^2 / 2`, with one example per step.
//! All examples can be fitted exactly, so only the codec can prevent convergence.

use super::*;
use crate::rng::Rng;

struct LeastSquaresProblem {
    /// The features `a_i` and the target `b_i` of each example.
    examples: Vec<(Vec<f32>, f32)>,
    /// The initial parameters.
    start: Vec<f32>,
    solution: Vec<f32>,
    learning_rate: f32,
}

impl LeastSquaresProblem {
    fn gradient(&self, x: &[f64], step: u64) -> Vec<f64> {
        let chosen =
            Rng::new(5, RngPurpose::NextClient { worker: 0, step }).below(self.examples.len() as u64);
        let (a, b) = &self.examples[chosen as usize];
        let error = a.iter().zip(x).map(|(&a, x)| f64::from(a) * x).sum::<f64>() - f64::from(*b);
        a.iter().map(|&a| error * f64::from(a)).collect()
    }

    fn distance(&self, x: &[f64]) -> f64 {
        x.iter().zip(&self.solution).map(|(x, s)| (x - f64::from(*s)).powi(2)).sum::<f64>().sqrt()
    }

    fn initial_point(&self) -> Vec<f64> {
        self.start.iter().map(|&x| f64::from(x)).collect()
    }

    /// Trains with the real codec. The parameters stay in f64, so that only the codec differs from the
    /// oracle.
    fn train(&self, codec: Codec, feedback: bool, steps: u64) -> Vec<f64> {
        let mut x = self.initial_point();
        let (mut residual, mut decoded) = (vec![0.0_f32; x.len()], vec![0.0_f32; x.len()]);
        let (mut scratch, mut bytes) = (CodecScratch::default(), Vec::new());
        for step in 0..steps {
            let mut p: Vec<f32> =
                self.gradient(&x, step).iter().map(|g| (f64::from(self.learning_rate) * g) as f32).collect();
            if feedback {
                p.iter_mut().zip(&residual).for_each(|(p, e)| *p += e);
            }
            let purpose = RngPurpose::PushRounding { source: 0, variable: 0, step };
            let chosen = codec.prepare(&p, 1, purpose, &mut scratch);
            bytes.clear();
            chosen.encode_with_residual(0, &p, &mut residual, &mut bytes);
            codec.decode(&bytes, &mut decoded).unwrap();
            x.iter_mut().zip(&decoded).for_each(|(x, &sent)| *x -= f64::from(sent));
        }
        x
    }

    /// Trains with a direct f64 implementation of algorithm 2 of Karimireddy et al., without the codec
    /// kernels or any encoding.
    fn oracle(&self, compress: impl Fn(&[f64]) -> Vec<f64>, feedback: bool, steps: u64) -> Vec<f64> {
        let mut x = self.initial_point();
        let mut e = vec![0.0; x.len()];
        for step in 0..steps {
            let g = self.gradient(&x, step);
            let feedback_weight = if feedback { 1.0 } else { 0.0 };
            let p: Vec<f64> =
                (0..x.len()).map(|i| f64::from(self.learning_rate) * g[i] + feedback_weight * e[i]).collect();
            let sent = compress(&p);
            for i in 0..x.len() {
                x[i] -= sent[i];
                e[i] = p[i] - sent[i];
            }
        }
        x
    }
}

fn scaled_sign(p: &[f64]) -> Vec<f64> {
    let mean = p.iter().map(|p| p.abs()).sum::<f64>() / p.len() as f64;
    p.iter().map(|&p| if p < 0.0 { -mean } else { mean }).collect()
}

fn top_one(p: &[f64]) -> Vec<f64> {
    let mut largest = 0;
    for i in 1..p.len() {
        if p[i].abs() > p[largest].abs() {
            largest = i;
        }
    }
    (0..p.len()).map(|i| if i == largest { p[i] } else { 0.0 }).collect()
}

/// The third counterexample of Karimireddy et al. 2019: the examples are (1, -1) + (1, 1) / 2 and (-1, 1) +
/// (1, 1) / 2, so that the signs of every gradient are those of (1, -1) or (-1, 1), and the sum of x never
/// changes.
fn sign_counterexample() -> LeastSquaresProblem {
    LeastSquaresProblem {
        examples: vec![(vec![1.5, -0.5], 0.0), (vec![-0.5, 1.5], 0.0)],
        start: vec![1.0, 1.0],
        solution: vec![0.0, 0.0],
        learning_rate: 0.05,
    }
}

/// A problem in which the first parameter has the largest gradient for every example, with varying sign, so
/// top-1 without error feedback never sends any other element.
fn top_k_counterexample() -> LeastSquaresProblem {
    let solution: Vec<f32> = (0..16).map(|i| if i == 0 { 0.0 } else { (i % 5) as f32 - 1.75 }).collect();
    let example = |i: usize, side: f32| {
        let mut a = vec![0.0; 16];
        (a[0], a[i]) = (2.0 * side, 1.0);
        (a, solution[i])
    };
    let examples = (1..16).flat_map(|i| [example(i, 1.0), example(i, -1.0)]).collect();
    LeastSquaresProblem { examples, start: vec![0.0; 16], solution: solution.clone(), learning_rate: 0.02 }
}

fn top_one_codec(values: u32) -> Codec {
    Codec::TopK { share: TopKFraction::from_millionths(1_000_000 / values).unwrap() }
}

#[test]
fn sign_converges_with_error_feedback_and_never_without() {
    let problem = sign_counterexample();
    let distance = |feedback, steps| problem.distance(&problem.train(Codec::Sign, feedback, steps));
    assert!(distance(true, 4_000) < 1e-4, "{}", distance(true, 4_000));
    // Among the points whose coordinates sum to 2, the starting point is the closest to the solution.
    let without = problem.train(Codec::Sign, false, 4_000);
    assert!((without[0] + without[1] - 2.0).abs() < 1e-3, "{without:?}");
    assert!(problem.distance(&without) > 2_f64.sqrt() - 1e-3, "{without:?}");
}

#[test]
fn top_k_converges_with_error_feedback_and_never_without() {
    let problem = top_k_counterexample();
    let begin = problem.distance(&problem.initial_point());
    let with = problem.distance(&problem.train(top_one_codec(16), true, 30_000));
    assert!(with < 1e-3 * begin, "from {begin} to {with}");
    let without = problem.train(top_one_codec(16), false, 30_000);
    assert_eq!(without[1..], problem.initial_point()[1..], "only the first parameter may change");
    assert!(problem.distance(&without) >= begin);
}

#[test]
fn dense_codecs_converge_with_error_feedback() {
    for problem in [sign_counterexample(), top_k_counterexample()] {
        let begin = problem.distance(&problem.initial_point());
        for text in ["f32", "bf16", "f16", "int8", "int8-stochastic"] {
            let end = problem.distance(&problem.train(text.parse().unwrap(), true, 30_000));
            assert!(end < 1e-3 * begin, "{text}: from {begin} to {end}");
        }
    }
}

#[test]
fn kernels_match_reference_algorithm() {
    // The kernels round each residual to f32, but over this few steps the error is too small to change a
    // selected element or sign.
    for feedback in [true, false] {
        let signs = sign_counterexample();
        let (found, expected) =
            (signs.train(Codec::Sign, feedback, 300), signs.oracle(scaled_sign, feedback, 300));
        assert!(
            found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4),
            "{found:?}, not {expected:?}"
        );
        let many = top_k_counterexample();
        let (found, expected) =
            (many.train(top_one_codec(16), feedback, 300), many.oracle(top_one, feedback, 300));
        assert!(
            found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4),
            "{found:?}, not {expected:?}"
        );
        assert!(many.distance(&expected) != many.distance(&many.initial_point()));
    }
    // Given enough steps, the oracle converges on both problems with error feedback.
    let many = top_k_counterexample();
    assert!(many.distance(&many.oracle(top_one, true, 30_000)) < 1e-2);
    let signs = sign_counterexample();
    assert!(signs.distance(&signs.oracle(scaled_sign, true, 4_000)) < 1e-3);
    assert!(signs.distance(&signs.oracle(scaled_sign, false, 4_000)) > 1.41);
}
