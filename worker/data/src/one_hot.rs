//! Expands categories to one-hot inputs. A dataset stores only the number of each category.

use std::borrow::Cow;

use windlass_common::plan::{FeatureScale, Schema};

/// How the stored row of an example, which has one number per column, becomes the inputs of a model.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct OneHot {
    /// The number of categories of each categorical column. Its cells count them from 1, and 0 is unknown.
    categories: Vec<Option<usize>>,
    /// The scales to apply to the inputs, in order.
    pub(super) scales: Vec<FeatureScale>,
}

impl OneHot {
    /// Returns `None` if no column is categorical.
    pub(super) fn new(columns: &[String], schema: &Schema) -> Option<Self> {
        let categories =
            Vec::from_iter(columns.iter().map(|column| schema.categories.get(column).map(Vec::len)));
        categories.iter().any(Option::is_some).then_some(Self { categories, scales: Vec::new() })
    }

    /// The index of each column's first input.
    pub(super) fn offsets(&self) -> impl Iterator<Item = usize> {
        self.categories
            .iter()
            .scan(0, |next, count| Some(std::mem::replace(next, *next + count.unwrap_or(1))))
    }

    /// Appends the inputs of these rows.
    pub(super) fn expand<'a>(&self, rows: impl IntoIterator<Item = &'a [f32]>, inputs: &mut Vec<f32>) {
        let start = inputs.len();
        for (&cell, count) in rows.into_iter().flat_map(|row| row.iter().zip(&self.categories)) {
            let offset = inputs.len();
            inputs.resize(offset + count.unwrap_or(1), 0.0);
            match count {
                None => inputs[offset] = cell,
                Some(_) if cell > 0.0 => inputs[offset + cell as usize - 1] = 1.0,
                Some(_) => {}
            }
        }
        self.scales.iter().for_each(|scale| scale.apply(&mut inputs[start..]));
    }
}

/// The inputs of each example in `stored`, whose rows have `columns` numbers.
pub(super) fn input_rows<'a>(
    stored: &'a [f32],
    columns: usize,
    one_hot: Option<&'a OneHot>,
) -> impl Iterator<Item = Cow<'a, [f32]>> + Clone {
    stored.chunks_exact(columns).map(move |row| {
        let Some(one_hot) = one_hot else { return row.into() };
        let mut inputs = Vec::new();
        one_hot.expand([row], &mut inputs);
        inputs.into()
    })
}
