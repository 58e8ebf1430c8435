//! Assigns each example to the client that a CSV column identifies.

use super::DataPartitionError;
use crate::Groups;

/// Creates one partition for each distinct value of the column in the training data, in sorted order of the
/// values.
pub(super) fn partition(
    groups: Option<&Groups>,
    column: &str,
    clients: usize,
) -> Result<Vec<Vec<u32>>, DataPartitionError> {
    let groups = groups
        .filter(|groups| groups.column == column)
        .ok_or_else(|| DataPartitionError::NoColumn { column: column.to_owned() })?;
    let values = groups.names.len();
    if values != clients {
        return Err(DataPartitionError::ColumnClients { column: column.to_owned(), values, clients });
    }
    let mut partitions = vec![Vec::new(); clients];
    // The index cannot overflow, because loading rejects datasets with more than `u32::MAX` examples.
    for (example, &group) in (0_u32..).zip(&groups.of_example) {
        partitions[group as usize].push(example);
    }
    Ok(partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_distinct_value_becomes_a_client() {
        let groups = Groups {
            column: "writer".into(),
            of_example: vec![1, 0, 1, 2],
            names: vec!["ann".into(), "bob".into(), "cy".into()],
        };
        assert_eq!(partition(Some(&groups), "writer", 3).unwrap(), [vec![1], vec![0, 2], vec![3]]);
        let error = |groups, column, clients| partition(groups, column, clients).unwrap_err().to_string();
        assert_eq!(
            error(Some(&groups), "writer", 4),
            "column writer has 3 distinct values in the training data, but there are 4 clients; hint: \
             omit `--clients`, or pass `--clients 3`"
        );
        for other in [error(Some(&groups), "hand", 3), error(None, "hand", 3)] {
            assert_eq!(other, "partition column:hand requires CSV data with a column hand");
        }
    }
}
