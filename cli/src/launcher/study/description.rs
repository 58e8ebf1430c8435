//! Reads and writes the file of `windlass describe`, from which a server plans a study without running its script.
//!
//! It is a safetensors file with the servers' variables in f32, the other tensors of the script's model file, and the
//! state that scripts fetch with the parameters. Its metadata says which is which.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};
use serde::{Deserialize, Serialize};
use windlass_common::codec::Precision;
use windlass_common::exit::Exit;
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{ShareStrategy, UpdateRule};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::run_dir::model_file::{self, STATE_TENSOR};

use crate::config::ModelSpec;
use crate::launcher::script::Declared;

/// The version of the metadata.
const FORMAT: u32 = 1;
/// The key of the metadata.
const KEY: &str = "windlass.description";
/// The key that marks a model file as having all of its script's tensors.
const COMPLETE: &str = "windlass.complete";

#[derive(Debug, Serialize, Deserialize)]
struct Metadata {
    format: u32,
    /// The names of the variables, in order.
    variables: Vec<String>,
    updates: Vec<UpdateRule>,
    #[serde(default)]
    precisions: Vec<Precision>,
    #[serde(default)]
    frozen: Vec<String>,
    untrained: String,
    /// Whether the script knows the length of an epoch.
    knows_examples: bool,
    /// The variable for each name in the model file. Tied tensors have several names.
    saved: BTreeMap<String, String>,
    /// The names from `windlass.declare`.
    #[serde(default)]
    classes: Vec<String>,
    #[serde(default)]
    features: Vec<String>,
}

/// A script's model, in memory.
pub(crate) struct Description {
    bytes: Vec<u8>,
    metadata: Metadata,
}

/// Writes the description of a script. `others` is a safetensors file with the tensors that are not variables.
pub(crate) fn write(out: &Path, declared: &Declared, others: &Path) -> Outcome<()> {
    let written = || -> anyhow::Result<()> {
        let (spec, spool) = (&declared.spec, declared.initial.as_ref());
        let [parameters, state] =
            spool.ok_or_else(|| anyhow::anyhow!("the script sent no parameters"))?.contents()?;
        let (parameters, state, others) = (parameters.load()?, state.load()?, std::fs::read(others)?);
        let (mut tensors, mut rest) = (SafeTensors::deserialize(&others)?.tensors(), &parameters[..]);
        for variable in &spec.variables {
            let data = rest.split_off(..4 * variable.len() as usize).unwrap_or_default();
            let shape = variable.shape.iter().map(|&size| size as usize).collect();
            tensors.push((variable.name.clone(), TensorView::new(Dtype::F32, shape, data)?));
        }
        tensors.push((STATE_TENSOR.into(), TensorView::new(Dtype::U8, vec![state.len()], &state)?));
        let metadata = Metadata {
            format: FORMAT,
            variables: spec.variables.iter().map(|variable| variable.name.clone()).collect(),
            updates: spec.updates.clone(),
            precisions: spec.precisions.clone(),
            frozen: spec.frozen.clone(),
            untrained: spec.untrained.clone(),
            knows_examples: spec.examples > 0,
            saved: spec.saved.clone(),
            classes: spec.classes.clone(),
            features: spec.features.clone(),
        };
        save(out, tensors, (KEY, serde_json::to_string(&metadata)?))
    };
    written().or_fail(Exit::System, format!("could not write {}", out.display()))
}

fn save(
    path: &Path,
    tensors: Vec<(String, TensorView<'_>)>,
    (key, value): (&str, String),
) -> anyhow::Result<()> {
    let bytes = safetensors::serialize(tensors, Some(HashMap::from([(key.to_owned(), value)])))?;
    Ok(windlass_checkpoint::write_file(path, &[&bytes])?)
}

impl Description {
    /// Reads a description; `None` if the file is a model without one.
    pub(crate) fn load(path: &Path) -> Outcome<Option<Self>> {
        let Some(text) = model_file::metadata(path, KEY)? else { return Ok(None) };
        let invalid = || {
            Failure::new(
                Exit::Input,
                format!("{} is damaged, or from another version of Windlass", path.display()),
            )
            .with_hint("run `windlass describe` again")
        };
        let metadata: Metadata = serde_json::from_str(&text).map_err(|_| invalid())?;
        let bytes = std::fs::read(path).or_fail(Exit::Input, format!("could not read {}", path.display()))?;
        let tensors = SafeTensors::deserialize(&bytes).map_err(|_| invalid())?;
        let is_variable =
            |name: &String| tensors.tensor(name).is_ok_and(|tensor| tensor.dtype() == Dtype::F32);
        let is_valid = metadata.format == FORMAT
            && metadata.variables.iter().chain(metadata.saved.values()).all(is_variable)
            && tensors.tensor(STATE_TENSOR).is_ok();
        if is_valid { Ok(Some(Self { bytes, metadata })) } else { Err(invalid()) }
    }

    fn tensors(&self) -> SafeTensors<'_> {
        SafeTensors::deserialize(&self.bytes).expect("it was checked when it was loaded")
    }

    /// What the script would declare to a launcher.
    pub(crate) fn spec(&self) -> ModelSpec {
        let (Metadata { variables, updates, untrained, knows_examples, classes, features, .. }, tensors) =
            (&self.metadata, self.tensors());
        let variable = |name: &String| {
            let shape = Vec::from_iter(tensors.tensor(name).ok()?.shape().iter().map(|&size| size as u64));
            Some(Variable::new(name, &shape, Initializer::Zeros))
        };
        ModelSpec {
            variables: variables.iter().filter_map(variable).collect(),
            updates: updates.clone(),
            precisions: self.metadata.precisions.clone(),
            frozen: self.metadata.frozen.clone(),
            untrained: untrained.clone(),
            examples: (*knows_examples).into(),
            classes: classes.clone(),
            features: features.clone(),
            share: Some(ShareStrategy::Updates),
            // The flags decide this later.
            rounds: Some(1),
            ..ModelSpec::default()
        }
    }

    /// The variables end to end, and the script's state.
    pub(super) fn initial(&self) -> [Vec<u8>; 2] {
        let tensors = self.tensors();
        let data = |name: &str| tensors.tensor(name).map_or(&[][..], |tensor| tensor.data());
        [
            Vec::from_iter(self.metadata.variables.iter().map(|name| data(name))).concat(),
            data(STATE_TENSOR).to_vec(),
        ]
    }

    /// The contents of the description's file.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Replaces the initial parameters with those in a model file of the same script.
    pub(super) fn with_parameters_of(self, model: &Path) -> Outcome<Self> {
        let replaced = || -> anyhow::Result<Vec<u8>> {
            let bytes = std::fs::read(model)?;
            let (trained, mut tensors) =
                (SafeTensors::deserialize(&bytes)?, BTreeMap::from_iter(self.tensors().tensors()));
            if let Some(name) = self.metadata.saved.keys().find(|name| trained.tensor(name).is_err()) {
                anyhow::bail!("it lacks the tensor {name}");
            }
            for (name, new) in trained.tensors() {
                let variable = self.metadata.saved.get(&name);
                // Tensors that are not variables reach the sites in the script's state, which only a script can write.
                let fits = |old: &&mut TensorView<'_>| {
                    (old.dtype(), old.shape()) == (new.dtype(), new.shape())
                        && (variable.is_some() || old.data() == new.data())
                };
                match tensors.get_mut(variable.unwrap_or(&name)).filter(fits) {
                    Some(old) => *old = new,
                    None => anyhow::bail!("its tensor {name} does not match the study's model"),
                }
            }
            let metadata = HashMap::from([(KEY.to_owned(), serde_json::to_string(&self.metadata)?)]);
            Ok(safetensors::serialize(tensors, Some(metadata))?)
        };
        let bytes = replaced()
            .or_fail(Exit::Input, format!("cannot start from {}", model.display()))
            .map_err(|failure| {
                failure.with_hint("load it in the script, and pass the file that `windlass describe` writes")
            })?;
        Ok(Self { bytes, ..self })
    }

    /// Turns a file of the servers' variables into the script's whole model, unless it already is that.
    pub(super) fn complete(&self, model: &Path) -> Outcome<()> {
        if model_file::metadata(model, COMPLETE)?.is_some() {
            return Ok(());
        }
        let completed = || -> anyhow::Result<()> {
            let (Metadata { variables, saved, .. }, bytes) = (&self.metadata, std::fs::read(model)?);
            let (trained, mut tensors) = (SafeTensors::deserialize(&bytes)?, self.tensors().tensors());
            tensors.retain(|(name, _)| name != STATE_TENSOR && !variables.contains(name));
            for (name, variable) in saved {
                tensors.push((name.clone(), trained.tensor(variable)?));
            }
            save(model, tensors, (COMPLETE, "true".into()))
        };
        completed().or_fail(Exit::System, format!("could not write {}", model.display()))
    }
}
