//! Blocking versions of the client's embedding table requests.

use windlass_common::embedding::{Table, Tables};
use windlass_common::ids::TableId;
use windlass_common::wire::RowGradients;
use windlass_worker_core::collective::Gathered;

use super::BlockingClient;
use crate::client::error::ClientError;

impl BlockingClient {
    /// The blocking version of [`Client::lookup`](crate::client::Client::lookup).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn lookup(&mut self, wanted: &[(TableId, &[u64])]) -> Result<Vec<Vec<f32>>, ClientError> {
        self.drive_until_interrupted(|client| client.lookup(wanted))
    }

    /// Attaches embedding row gradients to the next push. See
    /// [`Client::attach_rows`](crate::client::Client::attach_rows).
    ///
    /// # Errors
    /// The same as for `Client::attach_rows`.
    pub fn attach_rows(&mut self, gradients: Vec<RowGradients>) -> Result<(), ClientError> {
        self.client()?.attach_rows(gradients)
    }

    /// The blocking version of [`Client::update_rows`](crate::client::Client::update_rows).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn update_rows(&mut self, gradients: Vec<RowGradients>, tag: &str) -> Result<Gathered, ClientError> {
        self.drive_until_interrupted(|client| client.update_rows(gradients, tag))
    }

    /// The blocking version of [`Client::fetch_table`](crate::client::Client::fetch_table).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn fetch_table(&mut self, table: TableId) -> Result<Vec<Table>, ClientError> {
        self.drive_until_interrupted(|client| client.fetch_table(table))
    }

    /// The blocking version of [`Client::publish_with_tables`](crate::client::Client::publish_with_tables).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn publish_with_tables(
        &mut self,
        parameters: &[&[f32]],
        state: Option<&[&[u8]]>,
        tables: &Tables,
    ) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.publish_with_tables(parameters, state, tables))
    }
}
