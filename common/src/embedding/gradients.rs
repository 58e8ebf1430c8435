//! Sums the gradients of equal ids in a fixed order, and routes them to their shards.

use super::spec::TableSpec;
use crate::wire::RowGradients;

/// Returns the distinct ids in ascending order, and each id's gradients summed in order of occurrence.
pub fn sum_duplicates(ids: &[u64], gradients: &[f32], dim: usize) -> (Vec<u64>, Vec<f32>) {
    weighted_sum(ids.iter().zip(gradients.chunks_exact(dim)).map(|(&id, row)| (id, row, 1.0)).collect(), dim)
}

/// As [`sum_duplicates`], for terms that consist of an id, a gradient and its weight.
pub(super) fn weighted_sum(mut terms: Vec<(u64, &[f32], f32)>, dim: usize) -> (Vec<u64>, Vec<f32>) {
    terms.sort_by_key(|&(id, ..)| id);
    let (mut ids, mut sums) = (Vec::with_capacity(terms.len()), Vec::with_capacity(terms.len() * dim));
    for (id, gradient, weight) in terms {
        if ids.last() == Some(&id) {
            let start = sums.len() - dim;
            sums[start..].iter_mut().zip(gradient).for_each(|(sum, g)| *sum += weight * g);
        } else {
            ids.push(id);
            sums.extend(gradient.iter().map(|g| weight * g));
        }
    }
    (ids, sums)
}

/// Divides a step's gradients among the shards. The ids may be in any order, and may repeat.
///
/// Every shard gets an entry for each table, even without ids, because it counts the table's steps.
///
/// # Errors
/// If a table is unknown or occurs twice, or the gradients do not have a row for each id.
pub fn route_gradients(
    specs: &[TableSpec],
    shards: u32,
    mut gradients: Vec<RowGradients>,
) -> Result<Vec<Vec<RowGradients>>, String> {
    gradients.sort_by_key(|rows| rows.table);
    if !gradients.is_sorted_by(|a, b| a.table < b.table) {
        return Err("a step has two sets of gradients for one embedding table".into());
    }
    let mut routed = vec![Vec::new(); shards as usize];
    for mut rows in gradients {
        let spec = specs.get(rows.table.index()).ok_or_else(|| format!("the model has no {}", rows.table))?;
        let dim = spec.dim as usize;
        rows.check_length(dim)?;
        if !rows.ids.is_sorted_by(|a, b| a < b) {
            (rows.ids, rows.gradients) = sum_duplicates(&rows.ids, &rows.gradients, dim);
        }
        let mut parts =
            vec![RowGradients { ids: Vec::new(), gradients: Vec::new(), ..rows }; shards as usize];
        for (&id, gradient) in rows.ids.iter().zip(rows.gradients.chunks_exact(dim)) {
            let part = &mut parts[spec.shard_of(id, shards).index()];
            part.ids.push(id);
            part.gradients.extend_from_slice(gradient);
        }
        routed.iter_mut().zip(parts).for_each(|(of_shard, part)| of_shard.push(part));
    }
    Ok(routed)
}
