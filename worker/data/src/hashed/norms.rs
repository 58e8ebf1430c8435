//! Measures the sizes of the training examples, which limit the learning rate of SGD.

use std::path::Path;

use windlass_common::plan::Plan;
use windlass_models::SparseBatch;

use super::TrainingFiles;
use crate::DataError;

/// The squared norm of each training example's features.
#[derive(Debug)]
pub struct SquaredNorms(Vec<f32>);

impl SquaredNorms {
    /// Reads the plan's training examples at `path`.
    ///
    /// # Errors
    /// If the files are not those of the plan.
    pub fn read(plan: &Plan, path: &Path) -> Result<Self, DataError> {
        let (mut example, mut norms) = (SparseBatch::default(), Vec::new());
        TrainingFiles::new(plan, path).for_each_example(|reader| {
            example.clear();
            reader.encode(&mut example)?;
            norms.push(example.features(0).map(|(_, value)| value * value).sum::<f32>().min(f32::MAX));
            Ok(())
        })?;
        Ok(Self(norms))
    }

    /// The largest of all.
    pub fn max(&self) -> f64 {
        self.0.iter().copied().fold(0.0, f32::max).into()
    }

    /// The mean over all examples, or that of the client for which it is highest.
    pub fn highest_mean(&self, clients: &[Vec<u32>]) -> f64 {
        let norm = |&example: &u32| f64::from(self.0[example as usize]);
        let overall = self.0.iter().copied().map(f64::from).sum::<f64>() / self.0.len() as f64;
        clients.iter().map(|own| own.iter().map(norm).sum::<f64>() / own.len() as f64).fold(overall, f64::max)
    }
}
