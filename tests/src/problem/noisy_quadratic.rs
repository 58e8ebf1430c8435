//! A quadratic problem with many small variables, so that shards differ, and with rounding in every
//! operation, so that a wrong order changes the result.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::layout::{Initializer, Variable};

use super::{ClientWorkload, Problem};

/// The number of elements in each small variable. The list repeats if there are more variables.
const SMALL_VARIABLE_SIZES: [u64; 9] = [7, 3, 12, 1, 5, 9, 2, 4, 6];

/// A problem with loss `c * (w - x)^2 / 2` per parameter, where `c` and `x` depend on the worker, the step
/// and the parameter's index.
#[derive(Clone, Debug)]
pub struct NoisyQuadratic {
    /// Whether the model also has a variable of 1100 elements, which is split across all shards.
    pub has_large_variable: bool,
    /// The number of small variables. Each shard needs at least one variable.
    pub small_variables: u32,
    /// The smallest batch size. Other batches are up to four times as large.
    pub batch: u32,
}

pub(super) fn mix_hash(a: u64, b: u64, c: u64) -> u64 {
    let mut x = a.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ b.wrapping_mul(0xd1b5_4a32_d192_ed03) ^ (c << 17);
    x ^= x >> 29;
    x = x.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x ^ (x >> 32)
}

/// Maps the low 16 bits to a number that is at least 0 and less than 1.
pub(super) fn unit_fraction(bits: u64) -> f32 {
    (bits & 0xffff) as f32 / 65_536.0
}

fn fill_gradient(source_id: u64, step: u64, parameters: &[f32], gradient: &mut [f32]) -> f32 {
    let mut loss = 0.0;
    for (i, (g, w)) in gradient.iter_mut().zip(parameters).enumerate() {
        let bits = mix_hash(source_id, step, i as u64);
        let distance = w - (unit_fraction(bits) * 4.0 - 2.0);
        *g = (0.1 + unit_fraction(bits >> 16)) * distance;
        loss += *g * distance / 2.0;
    }
    loss / parameters.len() as f32
}

impl Problem for NoisyQuadratic {
    fn variables(&self) -> Vec<Variable> {
        let lengths = SMALL_VARIABLE_SIZES.iter().cycle().take(self.small_variables as usize).copied();
        let small = (0..).zip(lengths);
        let small = small.map(|(i, len)| {
            Variable::new(format!("small{i}"), &[len], Initializer::HeNormal { fan_in: 1 + len })
        });
        let long = self
            .has_large_variable
            .then(|| Variable::new("long", &[1100], Initializer::HeNormal { fan_in: 10 }));
        long.into_iter().chain(small).collect()
    }

    fn examples(&self, worker: WorkerId, step: Step) -> u32 {
        self.batch * (1 + ((u64::from(worker.0) + step.0) % 4) as u32)
    }

    fn gradient(&self, worker: WorkerId, step: Step, parameters: &[f32], gradient: &mut [f32]) -> f32 {
        fill_gradient(u64::from(worker.0), step.0, parameters, gradient)
    }

    fn client(&self, client: ClientId) -> ClientWorkload {
        let examples = self.batch * (1 + client.0 % 5);
        ClientWorkload { examples, steps: 1 + u64::from(client.0 % 3), batch: self.batch }
    }

    fn local_gradient(
        &self,
        client: ClientId,
        round: Step,
        step: u64,
        parameters: &[f32],
        gradient: &mut [f32],
    ) -> f32 {
        fill_gradient(u64::from(client.0) + 1_000_003, round.0 * 8 + step, parameters, gradient)
    }
}
