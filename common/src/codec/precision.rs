//! Defines the floating-point types in which a script may store a tensor.

// The types that rkyv derives (archived types and resolvers) cannot have their own docs or `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use serde::{Deserialize, Serialize};

use super::Codec;

/// The type of a tensor in its script. Any type without a codec of its own counts as float32.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize
)]
#[serde(rename_all = "lowercase")]
pub enum Precision {
    #[default]
    Float32,
    Bfloat16,
    Float16,
}

impl Precision {
    /// The precision of a type with this name in NumPy, JAX, Keras or PyTorch.
    pub fn of_dtype(name: &str) -> Self {
        match name {
            "bfloat16" => Self::Bfloat16,
            "float16" => Self::Float16,
            _ => Self::Float32,
        }
    }

    /// The precision of one tensor in a list, which may be empty if all of them are float32.
    pub fn at(list: &[Self], index: usize) -> Self {
        list.get(index).copied().unwrap_or_default()
    }

    /// Collects such a list.
    pub fn list(precisions: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let list = Vec::from_iter(precisions);
        if list.iter().all(|&precision| precision == Self::Float32) { Vec::new() } else { list }
    }
}

impl Codec {
    /// The codec in which a tensor of this precision is sent. It is never [`Codec::Native`].
    pub fn for_precision(self, precision: Precision) -> Self {
        match (self, precision) {
            (Self::Native, Precision::Float32) => Self::F32,
            (Self::Native, Precision::Bfloat16) => Self::Bf16,
            (Self::Native, Precision::Float16) => Self::F16,
            (codec, _) => codec,
        }
    }

    /// Whether this is a codec that a user has chosen in order to save bytes.
    pub fn compresses(self) -> bool {
        !matches!(self, Self::F32 | Self::Native)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::PayloadSlice;

    #[test]
    fn parameters_are_narrowed_only_if_no_bit_changes() {
        let slice = |precision| PayloadSlice { precision, ..PayloadSlice::new(0, 2) };
        let parts = [Precision::Bfloat16, Precision::Float16, Precision::Float32].map(slice);
        let encode = |brain: f32, half: f32| {
            PayloadSlice::encode_exactly(&[
                (parts[0], &[brain, -0.0]),
                (parts[1], &[half, 2.0]),
                (parts[2], &[0.1, 1.0]),
            ])
        };
        let halves = [0x3fc0_u16, 0x8000, 0x3c01, 0x4000].map(u16::to_le_bytes).concat();
        let expected = [halves, [0.1_f32, 1.0].map(f32::to_le_bytes).concat()].concat();
        assert_eq!(encode(1.5, 1.0 + 1.0 / 1024.0), Some(expected));
        for (brain, half) in [(1.0 + 1.0 / 1024.0, 1.0), (1.0, 1.0 + 1.0 / 2048.0), (1.0, 1e5)] {
            assert_eq!(encode(brain, half), None, "{brain} {half}");
        }
        assert_eq!(PayloadSlice::encode_exactly(&[(parts[2], &[1.0, 2.0])]), None);
        let codecs = [19, 27, 20].map(|bytes| PayloadSlice::exact_codec(&parts, 3, bytes).ok());
        assert_eq!(codecs, [Some(Codec::Native), Some(Codec::F32), None]);
    }
}
