//! Tests that any slice of a product is decoded correctly from its factors.

use super::super::conformance::{bits, sample_values};
use super::*;
use crate::kernels::sparse::SparsityPattern;

/// A factor whose sparsity pattern is indexed both by row and by column.
struct TestFactor {
    values: Vec<f32>,
    /// The elements as 8-bit pixels, if the factor is to be encoded in that form.
    pixels: Option<Vec<u8>>,
    /// The positions of the nonzero elements.
    pattern: SparsityPattern,
}

impl TestFactor {
    fn new(values: Vec<f32>, columns: usize) -> Self {
        let mut pattern = SparsityPattern::default();
        pattern.index_rows(MatrixElements::Floats(&values), columns);
        pattern.index_columns();
        Self { values, pixels: None, pattern }
    }

    fn from_pixels(pixels: Vec<u8>, columns: usize) -> Self {
        let values = pixels.iter().map(|pixel| pixel.value()).collect();
        Self { pixels: Some(pixels), ..Self::new(values, columns) }
    }

    fn as_left(&self) -> SparseMatrix<'_> {
        let values = match &self.pixels {
            Some(pixels) => MatrixElements::Pixels(pixels),
            None => MatrixElements::Floats(&self.values),
        };
        SparseMatrix { values, pattern: &self.pattern }
    }

    fn as_right(&self) -> SparseMatrix<'_, &[f32]> {
        SparseMatrix { values: &self.values, pattern: &self.pattern }
    }
}

fn encoded(left: &TestFactor, right: &TestFactor, slice: &Range<usize>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let product = FactoredGradient { left: left.as_left(), right: right.as_right() };
    product.encode(slice.start as u64, slice.len(), &mut bytes);
    bytes
}

/// Returns sample values with two thirds of them set to zero.
fn sparse(seed: u64, len: usize) -> Vec<f32> {
    let mut values = sample_values(seed, len);
    values.iter_mut().enumerate().filter(|(i, _)| i * 7 % 3 > 0).for_each(|(_, value)| *value = 0.0);
    values
}

/// Computes the product directly from its definition.
fn expected<M: MultiplyAdd>(left: &TestFactor, right: &TestFactor) -> Vec<f32> {
    let (rows, columns) = (left.pattern.columns(), right.pattern.columns());
    let sum = |row: usize, column: usize| {
        let (left, right) = (left.values[row..].iter(), right.values[column..].iter());
        let terms = left.step_by(rows).zip(right.step_by(columns));
        terms.fold(0.0, |sum, (&a, &b)| M::add(sum, a, b))
    };
    (0..rows).flat_map(|row| (0..columns).map(move |column| sum(row, column))).collect()
}

/// The functions that multiply the factors, with and without fused multiply-add.
const KERNELS: [fn(EncodedFactors<'_>, &mut [f32]); 2] = [multiply_with::<Fused>, multiply_with::<Unfused>];

#[test]
fn any_slice_decodes_to_the_product() {
    for (rows, columns) in
        [(1, 1), (9, 7), (40, 8), (30, 33), (13, 96), (11, 97), (20, 104), (25, 200), (6, 241)]
    {
        for terms in [1, 10, TERMS_PER_GROUP, TERMS_PER_GROUP + 1, 2 * TERMS_PER_GROUP + 6] {
            let left = match terms % 3 {
                0 => TestFactor::new(sparse(1, terms * rows), rows),
                _ => {
                    TestFactor::from_pixels((0..terms * rows).map(|i| (i * 7 % 3 * i) as u8).collect(), rows)
                }
            };
            let right = TestFactor::new(sparse(2, terms * columns), columns);
            let all = rows * columns;
            let expected = [expected::<Fused>(&left, &right), expected::<Unfused>(&left, &right)];
            for slice in [0..all, 0..all.min(64), 64..all, 64..all.min(192), all / 128 * 64..all] {
                if slice.start >= slice.end {
                    continue;
                }
                let bytes = encoded(&left, &right, &slice);
                let factors = EncodedFactors::read(&bytes, slice.len()).unwrap();
                assert_eq!(factors.check(slice.len()).is_some(), columns <= slice.len());
                for (multiply, expected) in KERNELS.iter().zip(&expected) {
                    let mut found = vec![f32::NAN; slice.len()];
                    multiply(factors, &mut found);
                    let expected = &expected[slice.clone()];
                    assert!(found == expected, "{rows} x {columns}, {terms} terms, {slice:?}");
                }
                // The kernel selected for this CPU must match one of the two variants.
                let mut found = vec![f32::NAN; slice.len()];
                multiply(factors, &mut found);
                assert!(expected.iter().any(|expected| found == expected[slice.clone()]));
            }
        }
    }
}

#[test]
fn factors_are_accepted_only_within_size_limits() {
    let mut seen = [0; 2];
    for (rows, columns, terms) in [
        (80, 90, 20),
        (80, 90, 40),
        (100, 200, 64),
        (100, 200, 70),
        (784, 200, 64),
        (9, 9, 9),
        (900, 900, 257),
    ] {
        // Factors without zeros have the largest encoding.
        let left = TestFactor::new(vec![1.0; terms * rows], rows);
        let right = TestFactor::new(vec![0.5; terms * columns], columns);
        for slice in [0..rows * columns, 64..rows * columns, 64..128.min(rows * columns)] {
            let bytes = encoded(&left, &right, &slice);
            let fits = fits_as_factors(slice.start as u64, slice.len(), terms, columns);
            let are_few = bytes.len() as u64 <= bytes_max(slice.len() as u64);
            assert_eq!(fits, are_few && terms <= TERMS_MAX);
            let mut out = vec![7.0; slice.len()];
            let error = CodecError::InvalidFactors { found: bytes.len(), values: slice.len() };
            assert_eq!(decode(&bytes, &mut out), if fits { Ok(()) } else { Err(error) });
            assert!(out.iter().all(|&value| value == if fits { terms as f32 / 2.0 } else { 7.0 }));
            seen[usize::from(fits)] += 1;
        }
    }
    assert!(seen.iter().all(|&times| times > 2), "{seen:?}");
}

#[test]
fn small_product_matches_documented_format() {
    let right = TestFactor::new(vec![0.0, 0.5, 4.0, 0.0], 2);
    let f = |value: f32| value.to_le_bytes();
    let bytes_of_right = [&[0b10][..], &f(0.5), &[0b01], &f(4.0)].concat();
    let floats = TestFactor::new(vec![1.0, 0.0, 3.0, 0.0, -2.0, 0.0], 3);
    let bytes_of_floats = [&[0b01][..], &f(1.0), &[0b10], &f(-2.0), &[0b01], &f(3.0)].concat();
    let pixels = TestFactor::from_pixels(vec![255, 0, 51, 0, 102, 0], 3);
    let bytes_of_pixels = vec![0b01, 255, 0b10, 102, 0b01, 51];
    for (left, kind, bytes_of_left, expected) in [
        (&floats, 0, bytes_of_floats, [0.0, 0.5, -8.0, 0.0, 0.0, 1.5]),
        (&pixels, 1, bytes_of_pixels, [0.0, 0.5, 1.6, 0.0, 0.0, 0.1]),
    ] {
        let bytes = encoded(left, &right, &(0..6));
        let heads = [2, 0, 0, 0, 2, 0, kind, 0, 0, 0, 0, 0];
        assert_eq!(bytes, [&heads[..], &bytes_of_right, &bytes_of_left].concat());
        let mut out = [0.0; 6];
        multiply(EncodedFactors::read(&bytes, 6).unwrap(), &mut out);
        assert_eq!(out, expected);
    }
}

#[test]
fn damaged_factors_are_decoded_or_rejected() {
    let left = TestFactor::new(sparse(1, 70 * 50), 50);
    let right = TestFactor::new(sparse(2, 70 * 70), 70);
    let values = 49 * 70;
    let mut bytes = encoded(&left, &right, &(64..64 + values));
    let mut out = vec![0.0; values];
    let mut rejected = 0;
    for at in (0..bytes.len()).step_by(11).chain(0..FACTOR_HEADER_BYTES) {
        for bit in [1, 0x80] {
            let mut damaged = bytes.clone();
            damaged[at] ^= bit;
            rejected += u32::from(decode(&damaged, &mut out).is_err());
        }
    }
    assert!(rejected > 100, "{rejected}");
    for cut in [0, 3, 4, 11, 12, 13, bytes.len() - 1] {
        assert!(decode(&bytes[..cut], &mut out).is_err(), "{cut}");
    }
    bytes.push(0);
    assert!(decode(&bytes, &mut out).is_err());
}

#[test]
fn values_may_be_written_in_parts() {
    let values = sample_values(1, 300);
    let (mut whole, mut parts) = (Vec::new(), Vec::new());
    encode(&values, &mut whole);
    for range in [128..300, 0..64, 64..128] {
        write(&values[range.clone()], range.start, 300, &mut parts);
    }
    assert_eq!(parts, whole);
    let mut out = [0.0; 300];
    decode(&parts, &mut out).unwrap();
    assert_eq!(bits(&out), bits(&values));
}
