//! Writes a model as one plain safetensors file, from pieces that come in any order.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use safetensors::tensor::{Dtype, TensorInfo};
use serde::Serialize;
use windlass_common::layout::Layout;
use windlass_common::plan::{FeatureScale, Schema};

use crate::header;
use crate::local::TemporaryFile;

/// The key under which a model's file has the names of its classes and features.
pub const SCHEMA_METADATA_KEY: &str = "windlass";

/// A model file that is being written. It appears under its name only when it is finished, and has the same bytes as
/// if the `safetensors` crate had written it.
#[derive(Debug)]
pub struct ModelWriter {
    path: PathBuf,
    header: Vec<u8>,
    /// The offset of each variable in the file.
    offsets: Vec<u64>,
    first_layer: Option<FirstLayer>,
    /// Created by the first write.
    file: Option<TemporaryFile>,
}

/// A first layer that takes scaled features. It stays in memory until it is complete and can be converted.
#[derive(Debug)]
struct FirstLayer {
    scale: FeatureScale,
    shape: Vec<u64>,
    /// The weights and the biases.
    tensors: [Vec<f32>; 2],
}

/// Writes the file of a model whose variables lie end to end in `parameters`. See [`ModelWriter::new`] for `schema`.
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
    /// converted so that it takes unscaled features.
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
        Ok(Self { path: path.to_owned(), header, offsets, first_layer, file: None })
    }

    /// Writes bytes of the variable with this index, at this offset in bytes within the variable.
    ///
    /// # Errors
    /// If the file cannot be written. The write can then be repeated.
    pub fn write(&mut self, variable: usize, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(tensor) = self.first_layer.as_mut().and_then(|layer| layer.tensors.get_mut(variable)) {
            bytemuck::cast_slice_mut(tensor)[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            return Ok(());
        }
        get_or_create_file(&mut self.file, &self.path)?
            .file()
            .write_all_at(bytes, self.offsets[variable] + offset)
    }

    /// Makes the writes so far durable.
    ///
    /// # Errors
    /// If they may be lost. They must then be repeated.
    pub fn sync(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), |file| file.file().sync_data())
    }

    /// Gives the file its name, once every variable has been written.
    ///
    /// # Errors
    /// If the file cannot be written. This can be repeated, after repeating the writes since the last [`Self::sync`].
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

/// The classes, the feature columns and their encoding, as JSON. They form one entry,
/// since several would be written in the order of a hash map, and equal models must give equal files.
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
        .expect("names are text");
    (!classes.is_empty()).then(|| HashMap::from([(SCHEMA_METADATA_KEY.to_owned(), names)]))
}
