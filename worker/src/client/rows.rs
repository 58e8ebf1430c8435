//! Looks up, updates and downloads the rows of embedding tables.

use std::time::Instant;

use bytemuck::cast_slice_mut;
use futures_util::future::try_join_all;
use windlass_common::embedding::{Lookup, Table, TableAssembler, route_gradients};
use windlass_common::ids::{ShardId, Step, TableId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Body, RowGradients, RowRequest};
use windlass_worker_core::collective::{Collective, Gathered};

use super::Client;
use super::control_stream::summarize;
use super::error::ClientError;
use super::route::{CallStream, ShardRouter};
use super::timing::HeldTime;

/// The maximum number of unanswered lookup requests per shard. This limits the replies that queue up on the
/// shard's server.
const LOOKUPS_IN_FLIGHT_MAX: usize = 32;

impl Client {
    /// Looks up embedding rows in one round trip, and returns the concatenated rows for each list of IDs. IDs
    /// may be in any order and may repeat. In sync mode, the rows belong to the same step as the parameters
    /// of the last pull.
    ///
    /// # Errors
    /// If a table is unknown, or the run has ended or rolled back.
    pub async fn lookup(&mut self, wanted: &[(TableId, &[u64])]) -> Result<Vec<Vec<f32>>, ClientError> {
        let lookup = Lookup::new(&self.plan().model.tables, self.route.shards(), wanted)
            .map_err(ClientError::invalid)?;
        let (started, mut rejoins) = (Instant::now(), 0);
        let replies = loop {
            // Only streams that end cleanly are used again.
            let (route, step, mut streams) =
                (&*self.route, self.core.step(), std::mem::take(&mut self.lookup_streams));
            streams.resize_with(route.shards() as usize, || None);
            let per_shard = (0..).map(ShardId).zip(&mut streams);
            let per_shard = per_shard
                .map(|(shard, stream)| lookup_on_shard(route, (shard, stream), step, lookup.requests(shard)));
            match route.unless_ended(try_join_all(per_shard)).await {
                Ok(replies) => {
                    self.lookup_streams = streams;
                    break replies;
                }
                Err(error) => self.recover(error, &mut rejoins).await?,
            }
        };
        if !self.watch.stage().is_idle() {
            self.timeline.record_lookup(started, Instant::now());
            self.timing.held_time = HeldTime::default();
            self.timing.record_exchange(started, self.timing.encode_time);
        }
        Ok(lookup.assemble(&replies))
    }

    /// Adds row gradients to the next push. The gradients of an id that repeats are summed.
    ///
    /// # Errors
    /// If the gradients do not fit the tables, or are too large.
    pub fn attach_rows(&mut self, gradients: Vec<RowGradients>) -> Result<(), ClientError> {
        self.attached_rows = self.route_rows(gradients)?.into();
        Ok(())
    }

    /// In an averaging run, takes a step with the sum of all workers' row gradients. This is a collective call.
    ///
    /// # Errors
    /// As [`attach_rows`](Self::attach_rows) and [`reduce`](Self::reduce).
    pub async fn update_rows(
        &mut self,
        gradients: Vec<RowGradients>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        let routed = self.route_rows(gradients)?;
        let call = Collective::update_rows(self.world.begin(tag)?, routed);
        self.run_world_collective(call, None, None).await
    }

    /// Downloads a table with its optimizer state, and returns each shard's part of it.
    ///
    /// # Errors
    /// See [`lookup`](Self::lookup).
    pub async fn fetch_table(&mut self, table: TableId) -> Result<Vec<Table>, ClientError> {
        let mut rejoins = 0;
        loop {
            let parts = (0..self.route.shards())
                .map(|shard| fetch_table_part(&self.route, &self.session.plan, ShardId(shard), table));
            match self.route.unless_ended(try_join_all(parts)).await {
                Err(error) => self.recover(error, &mut rejoins).await?,
                parts => return parts,
            }
        }
    }

    fn route_rows(&self, gradients: Vec<RowGradients>) -> Result<Vec<Vec<RowGradients>>, ClientError> {
        let (plan, shards) = (self.plan(), self.route.shards());
        let routed = route_gradients(&plan.model.tables, shards, gradients).map_err(ClientError::invalid)?;
        let limit = plan.push_row_bytes_max();
        match routed.iter().map(|rows| RowGradients::bytes(rows)).find(|&bytes| bytes > limit) {
            Some(bytes) => Err(ClientError::invalid(format!(
                "one step has {bytes} bytes of row gradients for a shard, over the limit of {limit}; hint: use a \
                 smaller batch, or raise `--shards-per-server`"
            ))),
            None => Ok(routed),
        }
    }
}

/// Sends lookup requests to one shard, and returns the concatenated rows of its replies.
async fn lookup_on_shard(
    route: &ShardRouter,
    (shard, stream): (ShardId, &mut Option<CallStream>),
    step: Step,
    wanted: &[(RowRequest, usize)],
) -> Result<Vec<f32>, ClientError> {
    let mut rows = Vec::with_capacity(wanted.iter().map(|(_, floats)| floats).sum());
    for window in wanted.chunks(LOOKUPS_IN_FLIGHT_MAX) {
        let CallStream { requests, replies } = match stream {
            Some(stream) => stream,
            None => stream.insert(route.open(shard, true).await?),
        };
        for (request, _) in window {
            requests.send(Body::Lookup { step, request: request.clone() }, None).await?;
        }
        for &(_, floats) in window {
            match replies.next().await? {
                Body::Rows { payload_bytes } if payload_bytes == 4 * floats as u64 => {}
                other => return Err(ClientError::protocol(shard, summarize(&other))),
            }
            let start = rows.len();
            rows.resize(start + floats, 0.0);
            replies.payload(cast_slice_mut(&mut rows[start..])).await?;
            route.record_progress();
        }
    }
    Ok(rows)
}

async fn fetch_table_part(
    route: &ShardRouter,
    plan: &Plan,
    shard: ShardId,
    table: TableId,
) -> Result<Table, ClientError> {
    let CallStream { mut requests, mut replies } = route.open(shard, false).await?;
    requests.send(Body::FetchTable { table }, None).await?;
    let (mut copies, invalid) =
        (TableAssembler::new(plan, shard), |problem| ClientError::protocol(shard, problem));
    loop {
        match replies.next().await? {
            Body::TableBlock { table, block, .. } => copies.add(table, block).map_err(invalid)?,
            Body::TableSent => return copies.take().get(table).cloned().map_err(invalid),
            other => return Err(invalid(summarize(&other))),
        }
        route.record_progress();
    }
}
