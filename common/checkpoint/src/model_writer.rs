//! Writes a model as a single plain safetensors file, from chunks that arrive in any order.
//!
//! `ModelWriter` writes each chunk at its final offset in a temporary file, and renames that file when it is
//! complete. If the features were scaled for training, the scale is folded into the first layer. Identical
//! models produce identical files.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use safetensors::tensor::{Dtype, TensorInfo};
use serde::Serialize;
use windlass_common::embedding::{Conversion, Factors};
use windlass_common::layout::Layout;
use windlass_common::plan::{FeatureScale, HashedSchema, Schema};

use crate::header;
use crate::local::TemporaryFile;

/// The safetensors metadata key under which a model file stores its class and feature names.
pub const SCHEMA_METADATA_KEY: &str = "windlass";

/// Writes a model file incrementally. The file appears at its path only when it is finished, and is
/// byte-identical to what the `safetensors` crate would write.
#[derive(Debug)]
pub struct ModelWriter {
    path: PathBuf,
    /// The encoded safetensors header, which `finish` writes at the start of the file.
    header: Vec<u8>,
    /// The offset of each variable in the file.
    offsets: Vec<u64>,
    /// The buffered first layer, if a feature scale must be folded into it.
    first_layer: Option<FirstLayer>,
    /// The factors and the row length of the second variable, if it has the rows of a factorization machine.
    factors: Option<(Factors, usize)>,
    /// The temporary file, which is created on the first write.
    file: Option<TemporaryFile>,
}

/// A first layer that was trained on scaled features. It is buffered until it is complete and the scale can
/// be folded into it.
#[derive(Debug)]
struct FirstLayer {
    /// The scaling that was applied to the input features during training.
    scale: FeatureScale,
    /// The shape of the weight tensor.
    shape: Vec<u64>,
    /// The weights and the biases.
    tensors: [Vec<f32>; 2],
}

/// Writes a model file from the concatenated variables in `parameters`. See [`ModelWriter::new`] for
/// `schema`.
///
/// # Errors
/// If the file cannot be written.
pub fn write_model(path: &Path, layout: &Layout, schema: &Schema, parameters: &[f32]) -> io::Result<()> {
    let variables = Vec::from_iter(layout.variables().iter().map(|v| (&v.name[..], &v.shape[..])));
    let mut writer = ModelWriter::new(path, &variables, schema)?;
    for (variable, range) in layout.ranges().enumerate() {
        writer.write(variable, 0, bytemuck::cast_slice(&parameters[range]))?;
    }
    writer.finish()
}

impl ModelWriter {
    /// Prepares a file for variables with these names and shapes. If the schema has a scale, the first layer is
    /// converted so that it takes unscaled features. The offsets of a factorization machine become its factors.
    ///
    /// # Errors
    /// If the header would be too large.
    pub fn new(path: &Path, variables: &[(&str, &[u64])], schema: &Schema) -> io::Result<Self> {
        let elements = |shape: &[u64]| shape.iter().product::<u64>() as usize;
        let mut by_name = Vec::from_iter(variables.iter().enumerate());
        by_name.sort_by_key(|(_, (name, _))| name);
        let (mut starts, mut tensors, mut end) = (vec![0; variables.len()], Vec::new(), 0);
        for (index, &(name, shape)) in by_name {
            starts[index] = end;
            end += 4 * elements(shape);
            let shape = shape.iter().map(|&side| side as usize).collect();
            tensors.push((
                name.to_owned(),
                TensorInfo { dtype: Dtype::F32, shape, data_offsets: (starts[index], end) },
            ));
        }
        let header = header::encode(schema_metadata(schema), tensors).map_err(io::Error::other)?;
        let offsets = starts.iter().map(|start| (header.len() + start) as u64).collect();
        let first_layer = match (&schema.scale, variables) {
            (Some(scale), &[(_, weights), (_, biases), ..]) => Some(FirstLayer {
                scale: scale.clone(),
                shape: weights.to_vec(),
                tensors: [weights, biases].map(|shape| vec![0.0; elements(shape)]),
            }),
            _ => None,
        };
        let factors = schema.hashed.as_ref().and_then(HashedSchema::dense_factors);
        Ok(Self { path: path.to_owned(), header, offsets, first_layer, factors, file: None })
    }

    /// Writes `bytes` at byte `offset` within the variable whose index is `variable`.
    ///
    /// # Errors
    /// If the file cannot be written. The write can be retried.
    pub fn write(&mut self, variable: usize, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(tensor) = self.first_layer.as_mut().and_then(|layer| layer.tensors.get_mut(variable)) {
            bytemuck::cast_slice_mut(tensor)[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            return Ok(());
        }
        let converted = self.factors.filter(|_| variable == 1).map(|(factors, dim)| {
            let mut elements = vec![0.0; bytes.len() / 4];
            bytemuck::cast_slice_mut(&mut elements).copy_from_slice(bytes);
            factors.convert(Conversion::Save, dim, offset / 4, &mut elements);
            elements
        });
        let bytes = converted.as_deref().map_or(bytes, bytemuck::cast_slice);
        get_or_create_file(&mut self.file, &self.path)?
            .file()
            .write_all_at(bytes, self.offsets[variable] + offset)
    }

    /// Makes all previous writes durable.
    ///
    /// # Errors
    /// If syncing fails. The writes since the last successful sync may be lost, and must be repeated.
    pub fn sync(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), |file| file.file().sync_data())
    }

    /// Completes the file and moves it to its final path. Call this after every variable has been written.
    ///
    /// # Errors
    /// If the file cannot be written. The call can be retried after repeating the writes since the last
    /// [`Self::sync`].
    pub fn finish(&mut self) -> io::Result<()> {
        let temporary = get_or_create_file(&mut self.file, &self.path)?;
        temporary.file().write_all_at(&self.header, 0)?;
        if let Some(FirstLayer { scale, shape, tensors }) = &self.first_layer {
            let [mut weights, mut biases] = tensors.clone();
            scale.fold(shape, &mut weights, &mut biases);
            for (tensor, &offset) in [weights, biases].iter().zip(&self.offsets) {
                temporary.file().write_all_at(bytemuck::cast_slice(tensor), offset)?;
            }
        }
        temporary.persist()
    }
}

fn get_or_create_file<'a>(
    file: &'a mut Option<TemporaryFile>,
    path: &Path,
) -> io::Result<&'a mut TemporaryFile> {
    match file {
        Some(file) => Ok(file),
        None => Ok(file.insert(TemporaryFile::create(path)?)),
    }
}

/// Serializes the classes, the feature columns and their encoding as JSON metadata. They form a single entry,
/// because multiple entries would be written in hash map order, and identical models must produce identical
/// files.
fn schema_metadata(schema: &Schema) -> Option<HashMap<String, String>> {
    #[derive(Serialize)]
    struct Names<'a> {
        classes: &'a [String],
        features: &'a [String],
        #[serde(skip_serializing_if = "BTreeSet::is_empty")]
        booleans: &'a BTreeSet<String>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        categories: &'a BTreeMap<String, Vec<String>>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        missing: BTreeMap<String, f32>,
    }
    let Schema { classes, features, booleans, categories, missing, .. } = schema;
    let fill_values = schema.input_columns().into_iter().zip(missing.iter().flatten().copied());
    let missing = fill_values.filter(|(column, _)| !categories.contains_key(column)).collect();
    let names = serde_json::to_string(&Names { classes, features, booleans, categories, missing })
        .expect("the schema can be serialized as JSON");
    (!classes.is_empty()).then(|| HashMap::from([(SCHEMA_METADATA_KEY.to_owned(), names)]))
}
