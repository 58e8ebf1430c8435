//! Writes a model, or the values of a checkpoint, as one plain safetensors file.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use safetensors::tensor::{Dtype, SafeTensorError, View};
use serde::Serialize;
use windlass_common::blob::bytes_of_floats;
use windlass_common::plan::{Scale, Schema};

use crate::checkpoint::{Checkpoint, Kind, Request};
use crate::error::Damage;
use crate::local::write_whole;
use crate::name;

/// Why a checkpoint was not exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The checkpoint cannot be read, or does not hold these variables.
    #[error(transparent)]
    Damage(#[from] Damage),
    /// The file cannot be written.
    #[error("could not write {path}")]
    Write {
        /// The file.
        path: String,
        /// What the system says.
        source: io::Error,
    },
}

/// Writes the variables' values under their own names and in these shapes, whole or not at all, for features
/// as they are. A run's result with the same values has the same bytes. The values are in memory once, beside
/// one shard's file.
///
/// # Errors
/// If the checkpoint is damaged or has other variables than these; or if the file cannot be written.
pub fn export<'a>(
    checkpoint: &Checkpoint,
    shapes: impl IntoIterator<Item = (&'a str, &'a [u64])>,
    schema: &Schema,
    path: &Path,
) -> Result<(), ExportError> {
    let mut tensors = Vec::new();
    for (variable, shape) in shapes {
        let count =
            shape.iter().try_fold(1_u64, |product, &side| product.checked_mul(side)).ok_or_else(|| {
                let file = name::manifest_file(checkpoint.manifest().number);
                Damage::malformed(&file, format!("variable {variable} cannot have the shape {shape:?}"))
            })?;
        tensors.push((variable, shape, count));
    }
    // Memory for the values is taken only after this check that the checkpoint holds as many.
    checkpoint.manifest().fits(tensors.iter().map(|&(variable, _, count)| (variable, count)))?;
    let mut values: Vec<Vec<f32>> = tensors.iter().map(|&(_, _, count)| vec![0.0; count as usize]).collect();
    let mut requests: Vec<Request<'_>> = tensors
        .iter()
        .zip(&mut values)
        .map(|(&(variable, ..), out)| Request { variable, kind: Kind::Values, start: 0, out, updates: 0 })
        .collect();
    checkpoint.read_all(&mut requests)?;
    let tensors = tensors.iter().zip(&values);
    let tensors =
        tensors.map(|(&(name, shape, _), values)| ModelTensor { name, shape, slices: vec![values] });
    write_model(path, tensors.collect(), schema.scale.as_ref(), metadata(schema))
        .map_err(|source| ExportError::Write { path: path.display().to_string(), source })
}

/// Writes a model file, whole or not at all. Only one tensor at a time is copied. With `scale`, the first layer is
/// converted so that it takes unscaled features.
///
/// # Errors
/// If the file cannot be written.
pub fn write_model(
    path: &Path,
    tensors: Vec<ModelTensor<'_>>,
    scale: Option<&Scale>,
    metadata: Option<HashMap<String, String>>,
) -> io::Result<()> {
    let mut first_layer = Vec::new();
    if let (Some(scale), [weight, bias, ..]) = (scale, &tensors[..]) {
        let (mut weights, mut biases) = (weight.slices.concat(), bias.slices.concat());
        scale.fold(weight.shape, &mut weights, &mut biases);
        first_layer = vec![weights, biases];
    }
    let view = |(index, ModelTensor { name, shape, slices })| {
        let slices = first_layer.get(index).map_or(slices, |folded: &Vec<f32>| vec![folded]);
        (name, Tensor { shape: Vec::from_iter(shape.iter().map(|&side| side as usize)), slices })
    };
    let views = Vec::from_iter(tensors.into_iter().enumerate().map(view));
    write_whole(path, |temporary| {
        // The library replaces our file, which follows the umask, by one that only its owner can read.
        let permissions = fs::metadata(temporary)?.permissions();
        safetensors::serialize_to_file(views, metadata, temporary).map_err(|error| match error {
            SafeTensorError::IoError(error) => error,
            other => io::Error::other(other),
        })?;
        let file = File::open(temporary)?;
        if file.metadata()?.permissions() != permissions {
            file.set_permissions(permissions)?;
        }
        Ok(file)
    })
}

/// The key under which a model's file has the names of its classes and features.
pub const NAMES: &str = "windlass";

/// What a model's file says beside its values: the classes in the order of the outputs and the features in
/// that of the inputs, as JSON. It is one entry, since the library writes several in the order of a hash map,
/// and equal models must give equal files.
pub fn metadata(schema: &Schema) -> Option<HashMap<String, String>> {
    #[derive(Serialize)]
    struct Names<'a> {
        classes: &'a [String],
        features: &'a [String],
    }
    let Schema { classes, features, .. } = schema;
    let names = serde_json::to_string(&Names { classes, features }).expect("names are text");
    (!classes.is_empty()).then(|| HashMap::from([(NAMES.to_owned(), names)]))
}

/// A variable of a model file.
#[derive(Debug)]
pub struct ModelTensor<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its shape.
    pub shape: &'a [u64],
    /// Its elements row by row, in consecutive slices.
    pub slices: Vec<&'a [f32]>,
}

/// A [`ModelTensor`] as the `safetensors` crate takes it.
struct Tensor<'a> {
    shape: Vec<usize>,
    slices: Vec<&'a [f32]>,
}

impl View for Tensor<'_> {
    fn dtype(&self) -> Dtype {
        Dtype::F32
    }

    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn data(&self) -> Cow<'_, [u8]> {
        match self.slices[..] {
            [whole] => bytes_of_floats(whole).into(),
            _ => Vec::from_iter(self.slices.iter().map(|slice| bytes_of_floats(slice))).concat().into(),
        }
    }

    fn data_len(&self) -> usize {
        self.slices.iter().map(|slice| size_of_val(*slice)).sum()
    }
}
