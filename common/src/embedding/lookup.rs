//! Turns a batch's ids into requests to the shards, and their replies into the batch's rows.

use super::spec::TableSpec;
use crate::ids::{ShardId, TableId};
use crate::wire::{LOOKUP_FLOATS_MAX, RowRequest};

/// A lookup in one or more tables. Each distinct id is requested once.
#[derive(Debug)]
pub struct Lookup {
    /// For each shard, its requests with the number of floats in their replies.
    requests: Vec<Vec<(RowRequest, usize)>>,
    /// For each list of ids, the row length and the location of each row. A location is a shard and an offset
    /// into that shard's replies.
    sources: Vec<(usize, Vec<(usize, usize)>)>,
}

impl Lookup {
    /// Plans a lookup of these ids, which may be in any order and may repeat.
    ///
    /// # Errors
    /// If a table is unknown.
    pub fn new(specs: &[TableSpec], shards: u32, wanted: &[(TableId, &[u64])]) -> Result<Self, String> {
        let mut lookup = Self { requests: vec![Vec::new(); shards as usize], sources: Vec::new() };
        let mut floats = vec![0; shards as usize];
        for &(table, ids) in wanted {
            let spec = specs.get(table.index()).ok_or_else(|| format!("the model has no {table}"))?;
            let (dim, mut sources) = (spec.dim as usize, vec![(0, 0); ids.len()]);
            let mut sorted = Vec::from_iter(ids.iter().copied().zip(0_usize..));
            sorted.sort_unstable_by_key(|&(id, _)| id);
            let mut distinct = vec![Vec::new(); shards as usize];
            for equal in sorted.chunk_by(|a, b| a.0 == b.0) {
                let shard = spec.shard_of(equal[0].0, shards).index();
                equal.iter().for_each(|&(_, position)| sources[position] = (shard, floats[shard]));
                distinct[shard].push(equal[0].0);
                floats[shard] += dim;
            }
            for (requests, ids) in lookup.requests.iter_mut().zip(distinct) {
                let request = |ids: &[u64]| (RowRequest { table, ids: ids.to_vec() }, ids.len() * dim);
                requests.extend(ids.chunks(LOOKUP_FLOATS_MAX / dim).map(request));
            }
            lookup.sources.push((dim, sources));
        }
        Ok(lookup)
    }

    /// The requests for a shard, each with the number of floats in its reply.
    pub fn requests(&self, shard: ShardId) -> &[(RowRequest, usize)] {
        &self.requests[shard.index()]
    }

    /// Gathers the rows for each list of ids from each shard's concatenated replies.
    ///
    /// # Panics
    /// Panics if a shard's replies are too short.
    pub fn assemble(&self, replies: &[Vec<f32>]) -> Vec<Vec<f32>> {
        let gather = |(dim, sources): &(usize, Vec<(usize, usize)>)| {
            let mut rows = Vec::with_capacity(dim * sources.len());
            sources
                .iter()
                .for_each(|&(shard, start)| rows.extend_from_slice(&replies[shard][start..][..*dim]));
            rows
        };
        self.sources.iter().map(gather).collect()
    }
}
