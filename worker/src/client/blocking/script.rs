//! The requests of a user's script, for threads that compute.

use std::sync::Arc;
use std::time::Duration;

use windlass_common::ids::WorkerId;
use windlass_common::wire::{self, CallWork, ModelVariable, WorkerReport};
use windlass_worker_core::collective::{Compressor, Gathered, Reduce, Tensors};

use super::{BlockingClient, reclaim_client};
use crate::client::error::ClientError;
use crate::client::group::Group;
use crate::client::io_driver::IoDriver;
use crate::client::run_watch::RunWatch;

impl BlockingClient {
    /// As [`Client::watch`](crate::client::Client::watch).
    pub fn watch(&self) -> &Arc<RunWatch> {
        &self.watch
    }

    /// As [`Client::group`](crate::client::Client::group). The handle can be moved to another thread.
    ///
    /// # Errors
    /// As there.
    pub fn group(&mut self, group: wire::Group) -> Result<BlockingGroup, ClientError> {
        Ok(BlockingGroup { group: self.client()?.group(group)?, driver: Arc::clone(&self.driver) })
    }

    /// As [`Client::reduce`](crate::client::Client::reduce).
    ///
    /// # Errors
    /// As there.
    pub fn reduce(&mut self, input: Reduce<'_>, out: &mut [f32], tag: &str) -> Result<Gathered, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.reduce(input, out, tag)))
    }

    /// As [`Client::gather`](crate::client::Client::gather).
    ///
    /// # Errors
    /// As there.
    pub fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.gather(bytes, receivers, tag)))
    }

    /// As [`Client::residuals`](crate::client::Client::residuals).
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn residuals(&mut self) -> Result<Vec<u8>, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        Ok(self.driver.drive(inner.client.residuals()))
    }

    /// As [`Client::restore_residuals`](crate::client::Client::restore_residuals).
    ///
    /// # Errors
    /// As there.
    pub fn restore_residuals(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.client.restore_residuals(bytes))
    }

    /// As [`Client::publish`](crate::client::Client::publish).
    ///
    /// # Errors
    /// As there.
    pub fn publish(&mut self, parameters: &[&[f32]], state: Option<&[&[u8]]>) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.publish(parameters, state)))
    }

    /// As [`Client::fetch`](crate::client::Client::fetch).
    ///
    /// # Errors
    /// As there.
    pub fn fetch(
        &mut self,
        parameters: Option<&mut [f32]>,
        with_state: bool,
    ) -> Result<Vec<u8>, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.fetch(parameters, with_state)))
    }

    /// As [`Client::forget_pull`](crate::client::Client::forget_pull).
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn forget_pull(&mut self) -> Result<(), ClientError> {
        self.client().map(|client| client.forget_pull())
    }

    /// As [`Client::finish_training`](crate::client::Client::finish_training).
    ///
    /// # Errors
    /// As there.
    pub fn finish_training(&mut self, index: u32, report: WorkerReport) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.finish_training(index, report)))
    }

    /// As [`Client::begin_training`](crate::client::Client::begin_training).
    ///
    /// # Errors
    /// As there.
    pub fn begin_training(&mut self, index: u32, report: WorkerReport) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.begin_training(index, report)))
    }

    /// As [`Client::post`](crate::client::Client::post).
    ///
    /// # Errors
    /// As there.
    pub fn post(&mut self, key: &str, value: &[u8]) -> Result<Vec<Option<Vec<u8>>>, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.post(key, value)))
    }

    /// As [`Client::report_step`](crate::client::Client::report_step).
    ///
    /// # Errors
    /// As there.
    pub fn report_step(&mut self, work: CallWork) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.client.report_step(work))
    }

    /// As [`Client::leave_groups`](crate::client::Client::leave_groups).
    ///
    /// # Errors
    /// As there.
    pub fn leave_groups(&mut self) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.client.leave_groups())
    }

    /// As [`Client::define_model`](crate::client::Client::define_model).
    ///
    /// # Errors
    /// As there.
    pub fn define_model(&mut self, variables: Vec<ModelVariable>) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.define_model(variables)))
    }

    /// As [`Client::set_rate`](crate::client::Client::set_rate).
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn set_rate(&mut self, learning_rate: Option<f32>) -> Result<(), ClientError> {
        self.client().map(|client| client.set_rate(learning_rate))
    }
}

/// A [`Group`] whose methods wait. Its calls end when the run ends or its client is closed.
#[derive(Debug)]
pub struct BlockingGroup {
    group: Group,
    // Dropped last, because the group's streams belong to its runtime.
    driver: Arc<IoDriver>,
}

impl BlockingGroup {
    /// As [`Group::set_timeout`].
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.group.set_timeout(timeout);
    }

    /// As [`Group::reduce`].
    ///
    /// # Errors
    /// As there.
    pub fn reduce(
        &mut self,
        input: Reduce<'_>,
        out: &mut [f32],
        compressor: &mut Compressor,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        self.check_not_forked()?;
        self.driver.drive(self.group.reduce(input, out, compressor, tag))
    }

    /// As [`Group::gather`].
    ///
    /// # Errors
    /// As there.
    pub fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        self.check_not_forked()?;
        self.driver.drive(self.group.gather(bytes, receivers, tag))
    }

    /// As [`Group::exchange`].
    ///
    /// # Errors
    /// As there.
    pub fn exchange(
        &mut self,
        tensors: Tensors<'_>,
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<(), ClientError> {
        self.check_not_forked()?;
        self.driver.drive(self.group.exchange(tensors, receivers, tag))
    }

    fn check_not_forked(&self) -> Result<(), ClientError> {
        match self.driver.is_forked() {
            true => Err(ClientError::Forked { process: self.driver.process_id }),
            false => Ok(()),
        }
    }
}
