//! Converts the rows of a factorization machine between the form in which they are trained and saved.
//!
//! A row has a weight and the factors for each output. Servers start every row at zero, where factors would get no
//! gradient, so a factor is trained as an offset from a small pseudorandom number. A saved model has their sum. A
//! factor whose offset is still zero has not been trained, and is saved as zero.

use serde::{Deserialize, Serialize};

use super::hash::initial_element;
use super::record::{self, RecordKind, RecordLayout};

/// The range of the pseudorandom numbers.
const RANGE: f32 = 0.05;

/// The number of factors that follow each weight in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Factors(pub u32);

/// The direction of a conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// From offsets to factors.
    Save,
    /// From factors to offsets.
    Load,
}

impl Factors {
    /// Writes the numbers that the elements of an id's row are offsets from.
    pub fn fill_origin(self, id: u64, row: &mut [f32]) {
        super::fill_initial(0, id, RANGE, row);
        row.iter_mut().step_by(1 + self.0 as usize).for_each(|weight| *weight = 0.0);
    }

    /// Converts consecutive elements of a matrix with `dim` columns, whose row numbers are the ids. `start` is the
    /// position of the first element.
    pub fn convert(self, conversion: Conversion, dim: usize, start: u64, elements: &mut [f32]) {
        for (position, element) in (start..).zip(elements).filter(|(_, element)| **element != 0.0) {
            self.convert_element(conversion, position / dim as u64, position % dim as u64, element);
        }
    }

    /// Converts the row of an id.
    pub fn convert_row(self, conversion: Conversion, id: u64, row: &mut [f32]) {
        for (column, element) in (0..).zip(row).filter(|(_, element)| **element != 0.0) {
            self.convert_element(conversion, id, column, element);
        }
    }

    /// Converts the records of rows.
    pub fn convert_records(self, conversion: Conversion, layout: RecordLayout, records: &mut [u32]) {
        for row in records.chunks_exact_mut(layout.words(RecordKind::Row)) {
            self.convert_row(conversion, record::id(row), layout.floats_mut(row).0);
        }
    }

    fn convert_element(self, conversion: Conversion, id: u64, column: u64, element: &mut f32) {
        if !column.is_multiple_of(1 + u64::from(self.0)) {
            let origin = initial_element(0, id, RANGE, column);
            *element += if conversion == Conversion::Save { origin } else { -origin };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_factors_are_the_origin_plus_the_trained_offsets() {
        let (factors, offsets) = (Factors(2), [0.5, 0.25, 0.0, -1.0, 2.0, 3.0]);
        let (mut origin, mut row) = ([9.0; 6], offsets);
        factors.fill_origin(1, &mut origin);
        factors.convert_row(Conversion::Save, 1, &mut row);
        assert_eq!(row, [0.5, 0.25 + origin[1], 0.0, -1.0, 2.0 + origin[4], 3.0 + origin[5]]);
        assert!(origin[1] != 0.0 && origin[2] != 0.0);

        // A matrix may be converted in pieces that end within a row.
        let mut matrix = [[0.0; 6], offsets].concat();
        let (first, second) = matrix.split_at_mut(8);
        factors.convert(Conversion::Save, 6, 0, first);
        factors.convert(Conversion::Save, 6, 8, second);
        assert_eq!(matrix, [[0.0; 6], row].concat());

        factors.convert_row(Conversion::Load, 1, &mut row);
        assert!(row.iter().zip(offsets).all(|(found, offset)| (found - offset).abs() < 1e-6));
    }
}
