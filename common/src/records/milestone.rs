//! Defines what only a script can tell about its run.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// A point that a worker's script has reached.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[serde(tag = "reached", rename_all = "lowercase")]
pub enum Milestone {
    /// The worker is about to take its first step. Rank 0 describes its model, unless that is sharded.
    /// `software` has the versions of Python and of the frameworks that the script has imported.
    Ready {
        model: Option<InitialModel>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        software: Vec<String>,
    },
    /// Rank 0 has the final parameters. In `coupled_steps` of its `steps`, it has waited for the other workers in the
    /// script's own collectives, which its mode did not require. `overlaps` is whether it has computed while its
    /// gradients or updates were sent, which earlier versions did not record.
    Finished { steps: u64, coupled_steps: u64, overlaps: Option<bool> },
    /// The worker's Trainer, Lightning or Keras has evaluated the model on its validation data, after `step` steps or
    /// rounds and local steps on `local_examples`. The metrics are means over `examples`, and `None` if they are not finite. Every worker reports every
    /// validation. One whose metrics already cover the examples of all workers is `pooled`.
    Validated {
        step: u64,
        #[serde(default, skip_serializing_if = "crate::text::is_default")]
        local_examples: u64,
        examples: u64,
        pooled: bool,
        metrics: Vec<(String, Option<f64>)>,
    },
    /// After `step` steps, the worker has waited for the others at the end of an epoch, and has then pulled this
    /// `version` from shard 0. `could_balance` is whether `--balance` would apply to that epoch.
    Waited { step: u64, version: u64, seconds: f64, could_balance: bool },
    /// All workers have turned out to train on the same examples.
    #[serde(rename = "identical batches")]
    IdenticalBatches,
}

/// The trainable parameters that a script starts with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct InitialModel {
    /// The number of parameters.
    pub parameters: u64,
    /// A digest of the shapes of the tensors, in order.
    pub shapes: String,
    /// A digest of their elements, which is comparable within one version of Windlass.
    pub weights: String,
}

impl InitialModel {
    /// Describes tensors of these shapes, whose elements have the digest `weights`.
    pub fn new(shapes: &[Vec<u64>], weights: String) -> Self {
        let digest = xxh3_64(&serde_json::to_vec(shapes).unwrap_or_default()) as u32;
        let parameters = shapes.iter().map(|shape| shape.iter().product::<u64>()).sum();
        Self { parameters, shapes: format!("{digest:08x}"), weights }
    }
}
