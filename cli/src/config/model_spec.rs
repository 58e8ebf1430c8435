//! Describes a model that is not built in, as a script or the `--variable` flags declare it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer};
use windlass_common::codec::Precision;
use windlass_common::embedding::TableSpec;
use windlass_common::exit::Exit;
use windlass_common::layout::{Initializer, PARAMETERS_MAX, Variable};
use windlass_common::plan::{Plan, ShareStrategy, UpdateRule};
use windlass_process::{Failure, Outcome};

/// What a custom workload trains. A script sends this as one line of JSON when it joins.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default)]
pub(crate) struct ModelSpec {
    /// The parameter tensors, in order.
    #[serde(deserialize_with = "names_and_shapes")]
    pub(crate) variables: Vec<Variable>,
    /// The embedding tables, in order.
    pub(crate) tables: Vec<TableSpec>,
    /// The file with their initial rows, if the script sends its parameters.
    pub(crate) tables_file: Option<PathBuf>,
    /// Examples per epoch; 0 if unknown.
    pub(crate) examples: u64,
    /// The script's optimizer, if the servers run it.
    pub(crate) optimizer: Option<String>,
    /// How each tensor is updated; empty if all are updated the same way.
    pub(crate) updates: Vec<UpdateRule>,
    /// The type of each tensor; empty if all are float32.
    #[serde(rename = "dtypes", deserialize_with = "precisions_of_dtypes")]
    pub(crate) precisions: Vec<Precision>,
    /// The variables that are frozen parameters.
    pub(crate) frozen: Vec<String>,
    /// A digest of the frozen parameters.
    pub(crate) untrained: String,
    /// The strategy of a script that trains in its own loop; `None` for `train_clients`.
    pub(crate) share: Option<ShareStrategy>,
    /// The length of the opaque state that follows the initial parameters.
    pub(crate) state_bytes: u64,
    /// The memory that the script's process shares with no other, or 0 if the system does not tell.
    pub(crate) process_bytes: u64,
    /// The host memory of each worker, as far as the script knows it.
    pub(crate) host_bytes: HostBytes,
    /// The default of the servers' learning rate.
    pub(crate) lr: Option<f64>,
    /// The number of clients, in federated modes.
    pub(crate) clients: Option<u32>,
    /// The number of rounds, in federated modes.
    pub(crate) rounds: Option<u64>,
    /// The fraction of the clients in each round.
    pub(crate) fraction: Option<f64>,
    /// The default number of clients in each round, which takes precedence over `fraction`.
    pub(crate) cohort: Option<u32>,
    /// The default number of updates that a round needs.
    pub(crate) quorum: Option<u32>,
    /// Whether clients have state between rounds, and so must stay on their worker.
    pub(crate) has_client_state: bool,
    /// Whether this is a Flower app with its own loop. The variables are then a placeholder.
    pub(crate) drives_clients: bool,
    /// The name of a Flower strategy that aggregates the rounds itself.
    pub(crate) aggregates: Option<String>,
    /// For `windlass describe`, the variable behind each name in the script's model file.
    pub(crate) saved: BTreeMap<String, String>,
    /// The names that the script has passed to `windlass.declare`.
    pub(crate) classes: Vec<String>,
    pub(crate) features: Vec<String>,
    /// Whether the script has an evaluation function.
    pub(crate) evaluates: bool,
    /// Whether each worker validates the global models that it receives.
    pub(crate) validates: bool,
    /// If the script has opened a process group, the timeout of its collectives. The variables are then a placeholder.
    pub(crate) process_group_timeout_s: Option<u32>,
}

/// The bytes of a worker's tensors that are not on a GPU.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
pub(crate) struct HostBytes {
    /// Its parameters and buffers.
    pub(crate) now: u64,
    /// The gradients and the optimizer state that training adds.
    pub(crate) added: u64,
    /// The optimizer state on any device, which the checkpoints of an averaging run hold.
    pub(crate) saved: u64,
}

impl ModelSpec {
    /// Stands in for a model that is not known yet, so that flags can be checked early. It is large enough for
    /// any number of shards, and small enough for any cohort.
    pub(super) fn placeholder() -> Self {
        let variables = vec![Variable::new("any", &[1 << 20], Initializer::Zeros)];
        Self { variables, examples: 1, rounds: Some(1), ..Self::default() }
    }

    /// Whether a client's data or state exists only on one worker.
    pub(super) fn needs_fixed_hosting(&self) -> bool {
        self.share.is_some() || self.has_client_state
    }

    /// Checks that this is the model and the strategy of a run that is about to resume.
    ///
    /// # Errors
    /// If the strategy, a tensor or the frozen parameters differ.
    pub(crate) fn check_matches(&self, plan: &Plan) -> Outcome<()> {
        match (plan.is_process_group(), self.process_group_timeout_s) {
            (true, Some(_)) => return Ok(()),
            (false, None) => self.check_share(plan)?,
            _ => {
                let message = "cannot resume: only one of the run and the script uses a process group";
                let hint = "pass `--nproc-per-worker` again if the run had it, or else start a new run";
                return Err(Failure::new(Exit::Run, message).with_hint(hint));
            }
        }
        let stored = &plan.model;
        let tensors =
            self.variables.iter().map(|variable| (variable.name.as_str(), variable.shape.as_slice()));
        let difference = match stored.first_difference(tensors) {
            Some((in_run, in_script)) => format!("the run has {in_run}, but the script has {in_script}"),
            None if self.untrained != stored.untrained => {
                "the script's frozen parameters differ from the run's".into()
            }
            None => match stored.first_table_difference(&self.tables) {
                Some((in_run, in_script)) => format!("the run has {in_run}, but the script has {in_script}"),
                None => return Ok(()),
            },
        };
        Err(Failure::new(Exit::Run, format!("cannot resume with a different model: {difference}"))
            .with_hint("build the same model as before, or start a new run"))
    }

    fn check_share(&self, plan: &Plan) -> Outcome<()> {
        // Before format 4, a plan has no strategy, and only `train_clients` could train in a federated mode.
        let is_unknown = plan.training.share.is_none() && plan.mode.local().is_none();
        if is_unknown || self.share == plan.training.share {
            return Ok(());
        }
        let [in_run, in_script] = [plan.training.share, self.share]
            .map(|share| share.map_or("train_clients()".to_owned(), |share| format!("share=\"{share}\"")));
        let message = format!(
            "cannot resume with a different strategy: the run uses {in_run}, but the script uses {in_script}"
        );
        Err(Failure::new(Exit::Run, message)
            .with_hint("resume with the script and the flags that started the run, or start a new run"))
    }

    /// The number of parameters; `None` if it exceeds what a plan allows.
    pub(crate) fn parameter_count(&self) -> Option<u64> {
        let elements =
            |shape: &[u64]| shape.iter().try_fold(1_u64, |product, &size| product.checked_mul(size));
        let total = self.variables.iter().try_fold(0_u64, |sum, v| sum.checked_add(elements(&v.shape)?));
        total.filter(|&total| total <= PARAMETERS_MAX)
    }
}

fn precisions_of_dtypes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Precision>, D::Error> {
    Ok(Precision::list(
        Vec::<String>::deserialize(deserializer)?.iter().map(|name| Precision::of_dtype(name)),
    ))
}

fn names_and_shapes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Variable>, D::Error> {
    let pairs = Vec::<(String, Vec<u64>)>::deserialize(deserializer)?;
    // The script sends its initial parameters separately.
    Ok(pairs.into_iter().map(|(name, shape)| Variable { name, shape, initial: Initializer::Zeros }).collect())
}
