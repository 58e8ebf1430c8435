//! Partitions the training examples among clients by their labels, or by a column.

use std::path::Path;

use windlass_common::plan::Plan;
use windlass_models::SparseBatch;

use super::TrainingFiles;
use crate::dictionary::DictionaryColumn;
use crate::partition::{ClassTable, ClientPartitions, DataPartitionError, partition_labels};
use crate::{DataError, Groups, ReadRules};

/// A continuous label is cut into this many ranges with equally many examples, which stand in for its classes.
const LABEL_RANGES: usize = 10;

/// What decides the client of each training example.
#[derive(Clone, Debug)]
pub struct ClientRows {
    /// The class of each example, and their number.
    labels: Vec<u32>,
    classes: usize,
    groups: Option<Groups>,
}

impl ClientRows {
    /// Reads the plan's training examples at `path`, and appends them to `examples` if that is given.
    ///
    /// # Errors
    /// If the files are not those of the plan, or a row names no client.
    pub fn read(plan: &Plan, path: &Path, mut examples: Option<&mut SparseBatch>) -> Result<Self, DataError> {
        let (column, mut labels, mut owners) =
            (plan.clients.partition.group_column(), Vec::new(), DictionaryColumn::default());
        let mut decimal = None;
        TrainingFiles::new(plan, path).for_each_example(|reader| {
            labels.push(reader.label()?);
            if let Some(name) = column {
                let position =
                    reader.format.client_column.map_or_else(|| reader.format.find_column(name), Ok)?;
                owners.add_client(&reader.rows, position)?;
                decimal = Some(reader.format.decimal);
            }
            examples.iter_mut().try_for_each(|examples| reader.encode(examples))
        })?;
        owners.merge_equivalent(decimal, ReadRules::of(plan));
        let (labels, classes) = match plan.is_regression() {
            true => ranges_of(&labels),
            false => (labels.into_iter().map(|class| class as u32).collect(), plan.data.schema.classes.len()),
        };
        Ok(Self { labels, classes, groups: column.map(|name| owners.into_groups(name.to_owned())) })
    }

    /// The values of the column that identifies the clients, if there is one.
    pub fn groups(&self) -> Option<&Groups> {
        self.groups.as_ref()
    }

    /// Assigns every example to one of the plan's clients, and counts their classes.
    ///
    /// # Errors
    /// If the partition is impossible for this data.
    pub fn partition(&self, plan: &Plan) -> Result<(ClientPartitions, ClassTable), DataPartitionError> {
        let (clients, labels) = (&plan.clients, (&self.labels[..], self.classes));
        let mut partitions =
            partition_labels(&clients.partition, plan.seed, labels, self.groups(), clients.count)?;
        // The plan's number of examples also decides which rows are held out, so none may be left over.
        for (example, client) in partitions.unused.drain(..).zip(&mut partitions.clients) {
            client.insert(client.partition_point(|&other| other < example), example);
        }
        let table = ClassTable::new(&partitions, &self.labels, self.classes);
        Ok((partitions, table))
    }
}

/// The range of each label, and the number of ranges. With few distinct labels, each is a range.
fn ranges_of(labels: &[f32]) -> (Vec<u32>, usize) {
    let mut starts = labels.to_vec();
    starts.sort_unstable_by(f32::total_cmp);
    if starts.chunk_by(|a, b| a == b).count() > LABEL_RANGES {
        starts = (0..LABEL_RANGES).map(|range| starts[range * starts.len() / LABEL_RANGES]).collect();
    }
    starts.dedup();
    let range_of = |label: &f32| starts.partition_point(|start| start <= label) as u32 - 1;
    (labels.iter().map(range_of).collect(), starts.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_continuous_label_is_cut_into_tenths_and_stars_stay_apart() {
        let (ranges, count) = ranges_of(&Vec::from_iter((0..100).rev().map(|n| (n * n) as f32)));
        assert_eq!((ranges, count), ((0..100).rev().map(|n| n / 10).collect(), 10));
        let stars = [vec![5.0; 97], vec![1.0, 3.0, 2.0]].concat();
        assert_eq!(ranges_of(&stars), ([vec![3; 97], vec![0, 2, 1]].concat(), 4));
    }
}
