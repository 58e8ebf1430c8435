//! Describes a model's named tensors and their positions in the flat parameter buffer.
//!
//! A `Variable` is one tensor, with a name, a shape and an `Initializer`. A `Layout` is a validated list of
//! variables, stored contiguously in order. Initial parameters are deterministic for a given seed, however a
//! variable is sliced.

use serde::{Deserialize, Serialize};

use crate::ids::VariableId;
use crate::rng::{self, RngPurpose};

/// The maximum number of variables in a model.
pub const VARIABLES_MAX: usize = 65_536;
/// The maximum number of dimensions of a variable.
pub const DIMENSIONS_MAX: usize = 8;
/// The maximum length of a variable's name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;
/// The maximum number of parameters in a model, across all variables (16 TiB as f32).
pub const PARAMETERS_MAX: u64 = 1 << 42;

/// The method that initializes a variable's parameters.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Initializer {
    /// Sets every parameter to zero.
    Zeros,
    /// Samples from a normal distribution with mean 0 and standard deviation `sqrt(2 / fan_in)` (He et al.
    /// 2015, equation 10).
    HeNormal {
        /// The number of inputs that each output of the layer sums over.
        fan_in: u64,
    },
}

/// A named tensor of the model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Variable {
    /// The variable's name, such as `dense1/weight`, which is unique within the model.
    pub name: String,
    /// The size of each dimension, or empty for a scalar. Storage is row-major, so the last dimension is
    /// contiguous.
    pub shape: Vec<u64>,
    /// The initializer for the variable's parameters.
    pub initial: Initializer,
}

impl Variable {
    /// Creates a variable with the given name, shape and initializer.
    pub fn new(name: impl Into<String>, shape: &[u64], initial: Initializer) -> Self {
        Self { name: name.into(), shape: shape.to_vec(), initial }
    }

    /// Returns the number of parameters. Layout validation rules out overflow.
    pub fn len(&self) -> u64 {
        self.shape.iter().product()
    }

    /// Whether the variable has no parameters. A valid layout contains no such variable.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fills `values` with the variable's initial parameters, beginning at index `start`. A parameter's
    /// initial value does not depend on the range that is requested.
    ///
    /// # Panics
    /// Panics if `start` is odd. Slices start at multiples of 64, so they never cause this.
    pub fn fill_initial(&self, seed: u64, start: u64, values: &mut [f32]) {
        match self.initial {
            Initializer::Zeros => values.fill(0.0),
            Initializer::HeNormal { fan_in } => {
                let deviation = libm::sqrt(2.0 / fan_in as f64);
                rng::normal(seed, RngPurpose::InitialValues(&self.name), start, deviation, values);
            }
        }
    }
}

/// The reason why a list of variables is not a valid model.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum LayoutError {
    #[error("the model has {found} variables, but must have 1 to {VARIABLES_MAX}")]
    Count { found: usize },
    #[error("the name of variable {index} has {bytes} bytes, but must have 1 to {NAME_BYTES_MAX}")]
    Name { index: usize, bytes: usize },
    #[error("two variables are named {name}; hint: give each variable a unique name")]
    Duplicate { name: String },
    #[error(
        "variable {name} has shape {shape:?}, but a shape must have at most {DIMENSIONS_MAX} dimensions, \
         none of size 0"
    )]
    Shape { name: String, shape: Vec<u64> },
    #[error("the model exceeds the limit of {PARAMETERS_MAX} parameters at variable {name}")]
    TooLarge { name: String },
    #[error("variable {name} has fan_in 0, but He-normal initialization requires at least 1")]
    FanIn { name: String },
}

/// A model's variables and their offsets in the flat parameter buffer, which stores them contiguously in
/// order.
#[derive(Clone, Debug, PartialEq)]
pub struct Layout {
    variables: Vec<Variable>,
    /// The start offset of each variable, followed by the total number of parameters.
    offsets: Vec<u64>,
}

impl Layout {
    /// Validates the variables and computes their offsets.
    ///
    /// # Errors
    /// Fails if the number of variables is out of range, or identifies the first invalid variable.
    pub fn new(variables: Vec<Variable>) -> Result<Self, LayoutError> {
        if variables.is_empty() || variables.len() > VARIABLES_MAX {
            return Err(LayoutError::Count { found: variables.len() });
        }
        let mut names = std::collections::BTreeSet::new();
        let mut offsets = vec![0];
        let mut total = 0_u64;
        for (index, variable) in variables.iter().enumerate() {
            let name = || variable.name.clone();
            if variable.name.is_empty() || variable.name.len() > NAME_BYTES_MAX {
                return Err(LayoutError::Name { index, bytes: variable.name.len() });
            }
            if !names.insert(&variable.name) {
                return Err(LayoutError::Duplicate { name: name() });
            }
            if variable.shape.len() > DIMENSIONS_MAX || variable.shape.contains(&0) {
                return Err(LayoutError::Shape { name: name(), shape: variable.shape.clone() });
            }
            if variable.initial == (Initializer::HeNormal { fan_in: 0 }) {
                return Err(LayoutError::FanIn { name: name() });
            }
            let values = variable.shape.iter().try_fold(1_u64, |product, &d| product.checked_mul(d));
            total = values
                .and_then(|v| total.checked_add(v))
                .filter(|&t| t <= PARAMETERS_MAX)
                .ok_or_else(|| LayoutError::TooLarge { name: name() })?;
            offsets.push(total);
        }
        Ok(Self { variables, offsets })
    }

    /// The variables in order.
    pub fn variables(&self) -> &[Variable] {
        &self.variables
    }

    /// Returns the total number of parameters across all variables.
    pub fn total(&self) -> u64 {
        *self.offsets.last().expect("a layout has at least one variable")
    }

    /// Returns the variable's range in the model's flat parameter buffer.
    ///
    /// # Panics
    /// Panics if the model has no such variable.
    pub fn range(&self, variable: VariableId) -> std::ops::Range<usize> {
        let i = variable.index();
        self.offsets[i] as usize..self.offsets[i + 1] as usize
    }

    /// Returns each variable's range in the flat parameter buffer, in order.
    pub fn ranges(&self) -> impl Iterator<Item = std::ops::Range<usize>> {
        self.offsets.windows(2).map(|ends| ends[0] as usize..ends[1] as usize)
    }

    /// Looks up a variable by name.
    pub fn find(&self, name: &str) -> Option<VariableId> {
        self.variables.iter().position(|v| v.name == name).map(|i| VariableId(i as u32))
    }

    /// Returns the initial parameters of the whole model, in layout order.
    pub fn initial_values(&self, seed: u64) -> Vec<f32> {
        let mut values = vec![0.0; self.total() as usize];
        for (variable, range) in self.variables.iter().zip(self.ranges()) {
            variable.fill_initial(seed, 0, &mut values[range]);
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dense(name: &str, shape: &[u64]) -> Variable {
        Variable::new(name, shape, Initializer::HeNormal { fan_in: shape[0] })
    }

    #[test]
    fn variables_are_contiguous() {
        let layout = Layout::new(vec![dense("w", &[784, 10]), dense("b", &[10])]).unwrap();
        assert_eq!(layout.total(), 7850);
        assert_eq!(layout.range(VariableId(1)), 7840..7850);
        assert_eq!(layout.find("b"), Some(VariableId(1)));
        assert_eq!(layout.find("c"), None);
    }

    #[test]
    fn invalid_layouts_have_descriptive_errors() {
        let error = |v| Layout::new(v).unwrap_err().to_string();
        assert!(error(vec![]).contains("0 variables"));
        assert!(error(vec![dense("w", &[2]), dense("w", &[2])]).contains("named w"));
        assert!(error(vec![Variable::new("w", &[3, 0], Initializer::Zeros)]).contains("[3, 0]"));
        assert!(error(vec![Variable::new("w", &[u64::MAX, 2], Initializer::Zeros)]).contains("exceeds"));
        assert!(
            error(vec![Variable::new("w", &[2], Initializer::HeNormal { fan_in: 0 })]).contains("fan_in")
        );
        assert!(error(vec![Variable::new("", &[2], Initializer::Zeros)]).contains("0 bytes"));
    }
}
