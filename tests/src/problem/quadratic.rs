//! A quadratic problem without rounding error, so that mathematically equal results are bitwise identical.

use windlass_common::ids::{Step, WorkerId};
use windlass_common::layout::{Initializer, Variable};

use super::Problem;

/// A problem with loss `(w - x)^2 / 2` per parameter and example, where the targets `x` are small integers.
///
/// The examples of a step are numbered across all workers. With `n` workers and batch size `B`, worker `k`
/// gets examples `k * B` to `(k + 1) * B - 1`. One worker with batch size `n * B` therefore sees the same
/// examples as `n` workers with batch size `B`.
#[derive(Clone, Copy, Debug)]
pub struct Quadratic {
    /// The number of workers `n`, which must be a power of two.
    pub workers: u32,
    /// The batch size `B` of each worker, which must be a power of two.
    pub batch: u32,
}

impl Quadratic {
    /// The number of elements in the first variable, which is large enough to be split across shards.
    pub const LARGE_VARIABLE_SIZE: u64 = 1100;
    /// The number of elements in each of the other variables.
    pub const SMALL_VARIABLE_SIZE: u64 = 70;

    /// Returns the target `x` of one parameter in one example.
    fn target(example: u64, value: u64) -> f32 {
        let mixed =
            (example + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ value.wrapping_mul(0xd1b5_4a32_d192_ed03);
        ((mixed >> 40) % 9) as f32 - 4.0
    }

    fn first_example(&self, worker: WorkerId, step: Step) -> u64 {
        let (workers, batch) = (u64::from(self.workers), u64::from(self.batch));
        step.0 * workers * batch + u64::from(worker.0) * batch
    }
}

impl Problem for Quadratic {
    fn variables(&self) -> Vec<Variable> {
        let short = (0..4)
            .map(|i| Variable::new(format!("short{i}"), &[Self::SMALL_VARIABLE_SIZE], Initializer::Zeros));
        [Variable::new("long", &[Self::LARGE_VARIABLE_SIZE], Initializer::Zeros)]
            .into_iter()
            .chain(short)
            .collect()
    }

    fn examples(&self, _: WorkerId, _: Step) -> u32 {
        self.batch
    }

    fn gradient(&self, worker: WorkerId, step: Step, parameters: &[f32], gradient: &mut [f32]) -> f32 {
        assert!(
            self.batch.is_power_of_two() && self.workers.is_power_of_two(),
            "an exact mean needs powers of two"
        );
        let first = self.first_example(worker, step);
        for (i, (g, w)) in gradient.iter_mut().zip(parameters).enumerate() {
            let sum: f32 = (0..u64::from(self.batch)).map(|j| w - Self::target(first + j, i as u64)).sum();
            *g = sum / self.batch as f32;
        }
        parameters.iter().map(|w| w * w).sum::<f32>() / parameters.len() as f32
    }
}
