//! Loads and saves model parameters as safetensors files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytemuck::cast_slice_mut;
use safetensors::Dtype;
use safetensors::tensor::Metadata;
use serde::Deserialize;
use windlass_checkpoint::{
    Checkpoint, ExportError, HeaderError, SCHEMA_METADATA_KEY, SafetensorsHeader, tables_path, write_model,
};
use windlass_common::exit::Exit;
use windlass_common::layout::Layout;
use windlass_common::plan::{CUSTOM_MODEL, Plan, Schema};
use windlass_process::{Failure, OrExit, Outcome};

use crate::run_dir::{MODEL_FILE, PLAN_FILE, read_plan};

/// In a file of `windlass describe`, the tensor with the script's state.
pub const STATE_TENSOR: &str = "windlass.state";

/// Loads the parameters of the plan's model as one flat buffer.
///
/// # Errors
/// If the file cannot be read, or its tensors do not match the plan's model.
pub fn load(file: &Path, plan: &Plan) -> Outcome<Vec<f32>> {
    load_with(locate_all, file, plan)
}

/// As [`load`], but ignores further tensors, such as the frozen ones in a script's final model.
///
/// # Errors
/// If the file cannot be read, or lacks a tensor of the plan's model.
pub fn load_trained(file: &Path, plan: &Plan) -> Outcome<Vec<f32>> {
    load_with(locate, file, plan)
}

fn load_with(
    locate: fn(&Metadata, &Layout) -> Result<Vec<u64>, String>,
    path: &Path,
    plan: &Plan,
) -> Outcome<Vec<f32>> {
    let ((file, header), layout) = (open(path)?, plan.layout().or_exit(Exit::Input)?);
    let offsets = locate(&header.metadata, &layout).map_err(|problem| invalid(path, &problem))?;
    // Allocate only after the file is known to be as large as the model.
    let mut parameters = vec![0.0_f32; layout.total() as usize];
    for (range, offset) in layout.ranges().zip(offsets) {
        file.read_exact_at(cast_slice_mut(&mut parameters[range]), header.data_start + offset)
            .or_fail(Exit::Input, unread(path))?;
    }
    Ok(parameters)
}

fn open(path: &Path) -> Outcome<(File, SafetensorsHeader)> {
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (bytes, file) = opened.or_fail(Exit::Input, unread(path))?;
    match SafetensorsHeader::read(&file, bytes) {
        Ok(header) => Ok((file, header)),
        Err(HeaderError::Unreadable(error)) => Err(error).or_fail(Exit::Input, unread(path)),
        Err(problem) => Err(invalid(path, &problem.to_string())),
    }
}

fn unread(path: &Path) -> String {
    format!("could not read {}", path.display())
}

fn invalid(path: &Path, problem: &str) -> Failure {
    Failure::new(Exit::Input, format!("{}: {problem}", path.display()))
}

/// Finds the plan and the file of a trained built-in model. `path` is a run directory, which selects its final
/// model, or a model file in a run directory.
///
/// # Errors
/// If there is no such run or model, or the model is not built in.
pub fn find_built_in(path: &Path) -> Outcome<(Plan, PathBuf)> {
    let (run, file) = match path.parent().filter(|_| path.is_file()) {
        Some(directory) => (directory, path.to_owned()),
        None => (path, path.join(MODEL_FILE)),
    };
    let failure = |message: String, hint: &str| Err(Failure::new(Exit::Input, message).with_hint(hint));
    if !run.join(PLAN_FILE).exists() {
        return failure(
            format!("{} is not a run directory: it has no {PLAN_FILE}", run.display()),
            "pass the directory that `windlass train` printed, or a model file in it",
        );
    }
    let plan = read_plan(&run.join(PLAN_FILE))?;
    if !file.exists() {
        return failure(
            format!("the run in {} has no final model: {MODEL_FILE} is missing", run.display()),
            "finish the run with `windlass train --resume`, or save a model with `windlass checkpoint export`",
        );
    }
    if plan.model.name == CUSTOM_MODEL {
        return failure(
            format!(
                "the run in {} trained a custom model, and this command requires a built-in one",
                run.display()
            ),
            "load the safetensors file in the program that defines the model",
        );
    }
    Ok((plan, file))
}

/// The class and feature names in a model file's metadata; empty if it has none.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub struct ModelNames {
    pub classes: Vec<String>,
    pub features: Vec<String>,
    #[serde(default)]
    pub booleans: BTreeSet<String>,
    #[serde(default)]
    pub categories: BTreeMap<String, Vec<String>>,
}

/// Reads the class and feature names from a model file.
///
/// # Errors
/// If the file cannot be read, or is not a safetensors file.
pub fn names(file: &Path) -> Outcome<ModelNames> {
    let invalid = || format!("{} is not a valid model file", file.display());
    let names = metadata(file, SCHEMA_METADATA_KEY)?
        .map(|text| serde_json::from_str(&text))
        .transpose()
        .or_fail(Exit::Input, invalid())?;
    Ok(names.unwrap_or_default())
}

/// Reads one entry of a model file's metadata.
///
/// # Errors
/// If the file cannot be read, or is not a safetensors file.
pub fn metadata(file: &Path, key: &str) -> Outcome<Option<String>> {
    let (_, SafetensorsHeader { metadata, .. }) = open(file)?;
    Ok(metadata.metadata().as_ref().and_then(|entries| entries.get(key)).cloned())
}

/// Saves a model in the format in which server 0 saves the final model.
///
/// # Errors
/// If the file cannot be written.
pub fn write(file: &Path, plan: &Plan, parameters: &[f32]) -> Outcome<()> {
    let layout = plan.layout().or_exit(Exit::Input)?;
    // These parameters are converted already.
    let schema = Schema { scale: None, hashed: None, ..plan.data.schema.clone() };
    write_model(file, &layout, &schema, parameters)
        .or_fail(Exit::System, format!("could not write {}", file.display()))
}

/// Saves a checkpoint as a model file. That file marks a run as complete, so its embedding tables come first.
pub fn export(checkpoint: &Checkpoint, plan: &Plan, file: &Path) -> Result<(), ExportError> {
    if plan.has_tables() {
        checkpoint.export_tables(&plan.model.tables, &tables_path(file))?;
    }
    let shapes = plan.model.variables.iter().map(|variable| (variable.name.as_str(), &variable.shape[..]));
    windlass_checkpoint::export(checkpoint, shapes, &plan.result_schema(), file)
}

/// As [`locate`], for a file that may have no other tensors.
fn locate_all(tensors: &Metadata, layout: &Layout) -> Result<Vec<u64>, String> {
    if let Some(unknown) =
        tensors.offset_keys().into_iter().find(|name| name != STATE_TENSOR && layout.find(name).is_none())
    {
        return Err(format!("unexpected tensor `{unknown}`, which the model does not have"));
    }
    locate(tensors, layout)
}

/// The offset of each variable among the tensors of a file.
fn locate(tensors: &Metadata, layout: &Layout) -> Result<Vec<u64>, String> {
    let mut offsets = Vec::new();
    for variable in layout.variables() {
        let name = &variable.name;
        let tensor =
            tensors.info(name).ok_or_else(|| format!("missing tensor `{name}`, which the model requires"))?;
        let shape: Vec<u64> = tensor.shape.iter().map(|&d| d as u64).collect();
        if shape != variable.shape {
            return Err(format!(
                "tensor `{name}` has shape {shape:?}, but the model expects {:?}",
                variable.shape
            ));
        }
        if tensor.dtype != Dtype::F32 {
            return Err(format!("tensor `{name}` has dtype {:?}, but only F32 is supported", tensor.dtype));
        }
        offsets.push(tensor.data_offsets.0 as u64);
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use safetensors::tensor::TensorView;
    use windlass_common::layout::{Initializer, Variable};

    use super::*;
    use crate::testing::built_in_plan;

    fn plan() -> Plan {
        let mut plan = built_in_plan();
        plan.model.name = "own".into();
        plan.model.variables = vec![
            Variable::new("w", &[2, 2], Initializer::Zeros),
            Variable::new("b", &[1], Initializer::Zeros),
        ];
        plan
    }

    fn file(tensors: &[(&str, Dtype, &[usize], &[f32])]) -> Vec<u8> {
        let bytes: Vec<Vec<u8>> =
            tensors.iter().map(|t| t.3.iter().flat_map(|v| v.to_le_bytes()).collect()).collect();
        let views: BTreeMap<_, _> = tensors
            .iter()
            .zip(&bytes)
            .map(|((name, dtype, shape, _), bytes)| {
                (*name, TensorView::new(*dtype, shape.to_vec(), bytes).unwrap())
            })
            .collect();
        safetensors::serialize(views, None).unwrap()
    }

    /// Loads a file with these bytes. An error is returned without the path that it starts with.
    fn parse(bytes: &[u8], plan: &Plan) -> Result<Vec<f32>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let path = format!("{}: ", file.path().display());
        load(file.path(), plan).map_err(|failure| failure.message().strip_prefix(&path).unwrap().to_owned())
    }

    #[test]
    fn parameters_are_loaded_in_the_order_of_the_plan() {
        let bytes =
            file(&[("b", Dtype::F32, &[1], &[5.0]), ("w", Dtype::F32, &[2, 2], &[1.0, 2.0, 3.0, 4.0])]);
        assert_eq!(parse(&bytes, &plan()), Ok(vec![1.0, 2.0, 3.0, 4.0, 5.0]));
    }

    #[test]
    fn mismatched_tensors_are_rejected_by_name() {
        let (w, b) = (
            ("w", Dtype::F32, &[2_usize, 2][..], &[0.0; 4][..]),
            ("b", Dtype::F32, &[1_usize][..], &[0.0][..]),
        );
        let error = |tensors: &[_]| parse(&file(tensors), &plan()).unwrap_err();
        assert_eq!(error(&[w]), "missing tensor `b`, which the model requires");
        assert_eq!(
            error(&[w, b, ("c", b.1, b.2, b.3)]),
            "unexpected tensor `c`, which the model does not have"
        );
        assert_eq!(
            error(&[("w", w.1, &[4], w.3), b]),
            "tensor `w` has shape [4], but the model expects [2, 2]"
        );
        assert!(error(&[("w", Dtype::I32, w.2, w.3), b]).contains("I32"));
        let whole = file(&[w, b]);
        for end in 0..whole.len() {
            assert!(parse(&whole[..end], &plan()).is_err(), "{end}");
        }
    }
}
