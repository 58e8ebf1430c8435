//! The requests for embedding tables, for threads that compute.

use windlass_common::embedding::{Table, Tables};
use windlass_common::ids::TableId;
use windlass_common::wire::RowGradients;
use windlass_worker_core::collective::Gathered;

use super::{BlockingClient, reclaim_client};
use crate::client::error::ClientError;

impl BlockingClient {
    /// As [`Client::lookup`](crate::client::Client::lookup).
    ///
    /// # Errors
    /// As there.
    pub fn lookup(&mut self, wanted: &[(TableId, &[u64])]) -> Result<Vec<Vec<f32>>, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.lookup(wanted)))
    }

    /// As [`Client::attach_rows`](crate::client::Client::attach_rows).
    ///
    /// # Errors
    /// As there.
    pub fn attach_rows(&mut self, gradients: Vec<RowGradients>) -> Result<(), ClientError> {
        self.client()?.attach_rows(gradients)
    }

    /// As [`Client::update_rows`](crate::client::Client::update_rows).
    ///
    /// # Errors
    /// As there.
    pub fn update_rows(&mut self, gradients: Vec<RowGradients>, tag: &str) -> Result<Gathered, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.update_rows(gradients, tag)))
    }

    /// As [`Client::fetch_table`](crate::client::Client::fetch_table).
    ///
    /// # Errors
    /// As there.
    pub fn fetch_table(&mut self, table: TableId) -> Result<Vec<Table>, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.fetch_table(table)))
    }

    /// As [`Client::publish_with_tables`](crate::client::Client::publish_with_tables).
    ///
    /// # Errors
    /// As there.
    pub fn publish_with_tables(
        &mut self,
        parameters: &[&[f32]],
        state: Option<&[&[u8]]>,
        tables: &Tables,
    ) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.publish_with_tables(parameters, state, tables)))
    }
}
