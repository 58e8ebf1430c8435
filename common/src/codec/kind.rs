//! Defines the `Codec` enum, with its text form and its wire form.

// The types that rkyv derives (archived types and resolvers) cannot have their own docs or `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::fmt;
use std::str::FromStr;

use rkyv::Archive;

use crate::text::written_as_text;

/// The encoding of tensor elements in a payload.
///
/// In flags and in the plan, a codec is written as `f32`, `bf16`, `f16`, `int8`, `int8-stochastic`,
/// `topk:1%`, `sign`, `factors`, `int4` or `native`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(derive(Debug))]
pub enum Codec {
    /// Little-endian IEEE 754 binary32, which is lossless.
    #[default]
    F32,
    /// The bfloat16 format, which has 8 bits of precision and the range of binary32.
    Bf16,
    /// IEEE 754 binary16, which has 11 bits of precision and a maximum of 65,504.
    F16,
    /// Quantization to one byte per element, with one scale per block of 64 elements.
    Int8 { rounding: Rounding },
    /// Top-k sparsification. The elements of largest magnitude in each variable are sent exactly, and the
    /// others decode to 0. For pulls, the parameters that have changed most in each block are sent instead
    /// (see [`Patch`](super::Patch)).
    TopK { share: TopKFraction },
    /// One sign bit per element, with one scale per variable.
    Sign,
    /// Sends a layer's weight gradient as its sufficient factors, if they are smaller than the gradient. All
    /// other tensors are sent uncompressed.
    Factors,
    /// Quantization to four bits per element, with one scale per block of 64 elements. For pulls, the change
    /// in the parameters is quantized.
    Int4,
    /// Sends each tensor in its own [precision](super::Precision). Where the tensor is unknown, that is float32.
    Native,
}

/// The rounding mode of a quantizing codec.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(derive(Debug))]
pub enum Rounding {
    /// Rounds to the nearest level, with ties to even.
    #[default]
    Nearest,
    /// Rounds up or down at random, favoring the nearer level so that the result is unbiased.
    Stochastic,
}

/// The fraction of a variable's elements that top-k selects, in millionths from 1 to 1,000,000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(derive(Debug))]
pub struct TopKFraction(u32);

impl TopKFraction {
    /// 100%, in millionths.
    const ALL: u32 = 1_000_000;

    /// Creates a fraction from millionths. Returns `None` outside the range from 1 to 1,000,000.
    pub fn from_millionths(millionths: u32) -> Option<Self> {
        (1..=Self::ALL).contains(&millionths).then_some(Self(millionths))
    }

    /// Returns the fraction in millionths, clamped to the range from 1 to 1,000,000 in case a peer sent an
    /// invalid number.
    pub fn as_millionths(self) -> u32 {
        self.0.clamp(1, Self::ALL)
    }

    /// Returns how many of `len` elements are selected. The count is rounded to the nearest integer and is at
    /// least 1, but never more than `len`.
    pub fn selected_count(self, len: u64) -> u64 {
        let fraction = u128::from(len) * u128::from(self.as_millionths());
        let nearest = (fraction + u128::from(Self::ALL / 2)) / u128::from(Self::ALL);
        (nearest as u64).max(1).min(len)
    }
}

impl Codec {
    /// Returns every codec that has a format of its own. Top-k has a fraction of 1%.
    pub fn all() -> [Self; 9] {
        let fraction = TopKFraction(TopKFraction::ALL / 100);
        let int8 = |rounding| Self::Int8 { rounding };
        [
            Self::F32,
            Self::Bf16,
            Self::F16,
            int8(Rounding::Nearest),
            int8(Rounding::Stochastic),
            Self::TopK { share: fraction },
            Self::Sign,
            Self::Factors,
            Self::Int4,
        ]
    }

    /// Whether the codec's error is biased enough that training needs error feedback to converge.
    pub fn is_biased(self) -> bool {
        match self {
            Self::F32 | Self::Bf16 | Self::F16 | Self::Int8 { rounding: Rounding::Stochastic } => false,
            Self::Factors | Self::Native => false,
            Self::Int8 { rounding: Rounding::Nearest } | Self::Int4 | Self::TopK { .. } | Self::Sign => true,
        }
    }

    /// Whether an element's encoding depends only on its own block of 64 elements. If so, a slice can be
    /// encoded without reading the rest of its variable.
    pub fn is_elementwise(self) -> bool {
        match self {
            Self::F32 | Self::Bf16 | Self::F16 | Self::Int8 { .. } | Self::Native => true,
            Self::TopK { .. } | Self::Sign | Self::Factors | Self::Int4 => false,
        }
    }
}

/// An error from parsing the text form of a codec.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseCodecError {
    #[error(
        "unknown codec {found:?}; hint: use native, f32, bf16, f16, int8, int8-stochastic, int4, sign, factors, \
         or topk with a fraction, such as topk:1%"
    )]
    Name { found: String },
    #[error(
        "invalid topk fraction {found:?}; hint: use 0.0001% to 100% in steps of 0.0001%, such as topk:1%, \
         or a number below 1, such as topk:0.01"
    )]
    Fraction { found: String },
}

impl FromStr for Codec {
    type Err = ParseCodecError;

    fn from_str(text: &str) -> Result<Self, ParseCodecError> {
        if let Some(fraction) = text.strip_prefix("topk:") {
            return Ok(Self::TopK { share: fraction.parse()? });
        }
        if text == "topk" {
            return Err(ParseCodecError::Fraction { found: String::new() });
        }
        let codec = Self::all().into_iter().chain([Self::Native]).find(|codec| codec.to_string() == text);
        codec.ok_or_else(|| ParseCodecError::Name { found: text.to_owned() })
    }
}

impl FromStr for TopKFraction {
    type Err = ParseCodecError;

    /// Parses `1%` or `0.01`. A bare `1` is rejected, because it could be meant as a percentage.
    fn from_str(text: &str) -> Result<Self, ParseCodecError> {
        let error = || ParseCodecError::Fraction { found: text.to_owned() };
        let (number, millionths_per_unit) = match text.strip_suffix('%') {
            Some(number) => (number, f64::from(Self::ALL) / 100.0),
            None => (text, f64::from(Self::ALL)),
        };
        if !number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
            return Err(error());
        }
        let millionths = number.parse::<f64>().map_err(|_| error())? * millionths_per_unit;
        let max = if text.ends_with('%') { Self::ALL } else { Self::ALL - 1 };
        let nearest = millionths.round();
        // Require a whole number of millionths, allowing only for the error of converting a decimal to f64.
        if (millionths - nearest).abs() > 1e-6 || nearest > f64::from(max) {
            return Err(error());
        }
        Self::from_millionths(nearest as u32).ok_or_else(error)
    }
}

impl fmt::Display for Codec {
    /// Writes the form that [`FromStr`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::F32 => f.write_str("f32"),
            Self::Bf16 => f.write_str("bf16"),
            Self::F16 => f.write_str("f16"),
            Self::Int8 { rounding: Rounding::Nearest } => f.write_str("int8"),
            Self::Int8 { rounding: Rounding::Stochastic } => f.write_str("int8-stochastic"),
            Self::TopK { share: fraction } => write!(f, "topk:{fraction}"),
            Self::Sign => f.write_str("sign"),
            Self::Factors => f.write_str("factors"),
            Self::Int4 => f.write_str("int4"),
            Self::Native => f.write_str("native"),
        }
    }
}

impl fmt::Display for TopKFraction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // This prints the shortest decimal that parses back to the same f64, which has at most four decimal
        // places.
        write!(f, "{}%", f64::from(self.as_millionths()) / 1e4)
    }
}

written_as_text!(Codec);

#[cfg(test)]
mod tests {
    use super::*;

    fn top_k(millionths: u32) -> Codec {
        Codec::TopK { share: TopKFraction::from_millionths(millionths).unwrap() }
    }

    #[test]
    fn codecs_round_trip_through_text() {
        let texts = Codec::all().map(|codec| codec.to_string());
        assert_eq!(
            texts,
            ["f32", "bf16", "f16", "int8", "int8-stochastic", "topk:1%", "sign", "factors", "int4"]
        );
        for codec in Codec::all().into_iter().chain([Codec::Native]) {
            assert_eq!(codec.to_string().parse(), Ok(codec));
        }
        for (text, millionths) in [
            ("topk:0.01", 10_000),
            ("topk:.5", 500_000),
            ("topk:0.1%", 1_000),
            ("topk:0.0001%", 1),
            ("topk:0.000001", 1),
            ("topk:12.3456%", 123_456),
            ("topk:100%", 1_000_000),
        ] {
            assert_eq!(text.parse(), Ok(top_k(millionths)), "{text}");
        }
        for millionths in (1..=1_000_000).step_by(7) {
            let codec = top_k(millionths);
            assert_eq!(codec.to_string().parse(), Ok(codec), "{codec}");
        }
    }

    #[test]
    fn parse_errors_list_the_valid_choices() {
        let error = |text: &str| text.parse::<Codec>().unwrap_err().to_string();
        let unknown = error("int3");
        assert!(unknown.starts_with("unknown codec \"int3\""), "{unknown}");
        for codec in Codec::all() {
            assert!(unknown.contains(&codec.to_string()), "{unknown} lacks {codec}");
        }
        for text in ["", "F32", "int8:stochastic", "sign ", "top-k:1%"] {
            assert!(error(text).starts_with("unknown codec"), "{text}");
        }
        for fraction in [
            "",
            "0",
            "0%",
            "1",
            "2",
            "101%",
            "100.0001%",
            "-1%",
            "+1%",
            "1e-2",
            "nan",
            "inf",
            "1%%",
            "%",
            ".",
            "0.00001%",
            "0.0000015",
            "1.00005%",
        ] {
            let error = error(&format!("topk:{fraction}"));
            assert!(
                error.starts_with(&format!("invalid topk fraction {fraction:?}"))
                    && error.contains("topk:1%"),
                "{error}"
            );
        }
        assert!(error("topk").contains("topk:0.01"));
    }

    #[test]
    fn codecs_round_trip_through_toml() {
        #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        struct Table {
            codec: Codec,
        }
        for codec in Codec::all() {
            let written = toml::to_string(&Table { codec }).unwrap();
            assert_eq!(written, format!("codec = \"{codec}\"\n"));
            assert_eq!(toml::from_str(&written), Ok(Table { codec }));
        }
        let error = toml::from_str::<Table>("codec = \"zip\"").unwrap_err().to_string();
        assert!(error.contains("int8-stochastic"), "{error}");
    }

    #[test]
    fn codecs_round_trip_through_rkyv() {
        for codec in Codec::all() {
            let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(&codec).unwrap();
            assert_eq!(rkyv::from_bytes::<Codec, rkyv::rancor::Error>(&bytes).unwrap(), codec);
        }
    }

    #[test]
    fn selected_count_is_rounded_and_at_least_one() {
        let fraction = |millionths| TopKFraction::from_millionths(millionths).unwrap();
        assert_eq!(
            [0, 1, 49, 50, 149, 150, 199_210].map(|n| fraction(10_000).selected_count(n)),
            [0, 1, 1, 1, 1, 2, 1992]
        );
        assert_eq!(fraction(1_000_000).selected_count(u64::MAX), u64::MAX);
        assert_eq!(fraction(1).selected_count(1_499_999), 1);
        assert_eq!(fraction(1).selected_count(1_500_000), 2);
        assert_eq!(
            (TopKFraction::from_millionths(0), TopKFraction::from_millionths(1_000_001)),
            (None, None)
        );
    }
}
