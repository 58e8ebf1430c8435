//! Python bindings for the plan of a run, and for its sequence of trainings.

use pyo3::prelude::*;
use windlass_common::codec::{Codec, Precision};
use windlass_common::wire::ModelVariable;

use crate::client::Client;

#[pymethods]
impl Client {
    /// Starts the run again with these variables: a name, a shape, the name of a type, whether it is a running
    /// statistic, and whether it is frozen.
    fn define_model(
        &self,
        py: Python<'_>,
        variables: Vec<(String, Vec<u64>, String, bool, bool)>,
    ) -> PyResult<()> {
        let variable = |(name, shape, dtype, is_statistic, is_frozen): (_, _, String, _, _)| ModelVariable {
            name,
            shape,
            is_statistic,
            is_frozen,
            precision: Precision::of_dtype(&dtype),
        };
        self.call(py, |joined| joined.client.define_model(variables.into_iter().map(variable).collect()))
    }

    /// How often `define_model` had been called when this client joined.
    fn model_revision(&self) -> u32 {
        self.plan.training.process_group.unwrap_or_default().revision
    }

    /// The fewest parameters that give each shard a part of the model.
    fn parameters_min(&self) -> u64 {
        u64::from(self.plan.cluster.shards()) * windlass_common::placement::BLOCK
    }

    /// The most calls that groups may have in progress.
    fn concurrent_calls_max(&self) -> u32 {
        self.plan.cluster.concurrent_calls_max()
    }

    /// The indices of the running statistics for which a push holds the values, rather than their change.
    fn mixed_variables(&self) -> Vec<usize> {
        let statistics = self.plan.model.statistics().into_iter().enumerate();
        statistics
            .filter(|&(_, is_one)| is_one && self.plan.mode.mixes_statistics())
            .map(|(i, _)| i)
            .collect()
    }

    /// For each variable, the name of the type that a pull rounds it to. A name is empty if there is no such type.
    fn pulled_dtypes(&self) -> Vec<&'static str> {
        let (model, statistics) = (&self.plan.model, self.plan.model.statistics());
        let dtype = |index| match self.plan.codecs.pull.for_precision(Precision::at(&model.precisions, index))
        {
            _ if statistics.get(index) == Some(&true) => "float32",
            Codec::F32 => "float32",
            Codec::Bf16 => "bfloat16",
            Codec::F16 => "float16",
            _ => "",
        };
        (0..model.variables.len()).map(dtype).collect()
    }

    /// For each variable that travels in its own half-precision type, the name of that type.
    fn half_dtypes(&self) -> Vec<Option<&'static str>> {
        let (model, codecs) = (&self.plan.model, self.plan.codecs);
        let dtype = |index| match Precision::at(&model.precisions, index) {
            _ if ![codecs.push, codecs.pull].contains(&Codec::Native) => None,
            Precision::Float32 => None,
            Precision::Bfloat16 => Some("bfloat16"),
            Precision::Float16 => Some("float16"),
        };
        (0..model.variables.len()).map(dtype).collect()
    }

    /// The seed in the run's plan.
    fn seed(&self) -> u64 {
        self.plan.seed
    }

    /// Whether the run has no planned length, and ends when its scripts do.
    fn is_open(&self) -> bool {
        self.plan.is_open()
    }

    /// How long an interrupted run may take for its final checkpoint.
    fn final_checkpoint_seconds(&self) -> u64 {
        self.plan.final_checkpoint_timeout_s()
    }

    /// As `result`, without the parameters.
    fn wait_for_all(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, |joined| joined.client.wait_for_all())
    }

    /// Reports that this worker has finished a training, and waits until all have.
    fn finish_training(&self, py: Python<'_>, index: u32) -> PyResult<()> {
        self.call(py, |joined| joined.client.finish_training(index, joined.report()))
    }

    /// Waits until all workers begin a further training.
    fn begin_training(&self, py: Python<'_>, index: u32) -> PyResult<()> {
        self.call(py, |joined| {
            joined.client.begin_training(index, joined.report())?;
            joined.resume(&self.pace);
            Ok(())
        })
    }

    /// The index of the run's current training, or of the one that has just finished.
    fn training(&self) -> u32 {
        self.watch.stage().training()
    }

    /// Whether the run is between two trainings, or after the last.
    fn is_idle(&self) -> bool {
        self.watch.stage().is_idle()
    }

    /// Whether an observer has asked the workers to stop training.
    fn is_stopping(&self) -> bool {
        self.watch.is_stopping()
    }

    /// Whether the run is about to end, after a final checkpoint.
    fn is_ending(&self) -> bool {
        self.watch.is_ending()
    }

    /// This worker's number in the run. A site's rank is 0 instead.
    fn worker(&self) -> u32 {
        self.worker.0
    }
}
