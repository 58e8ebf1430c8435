//! Blocking versions of the requests that a user's training script makes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use windlass_common::ids::WorkerId;
use windlass_common::records::Milestone;
use windlass_common::wire::{self, CallWork, ModelVariable, WorkerReport};
use windlass_worker_core::collective::{Compressor, Gathered, InPlace, Piece, Reduce, Tensors};

use super::{BlockingClient, reclaim_client};
use crate::client::error::ClientError;
use crate::client::group::Group;
use crate::client::io_driver::IoDriver;
use crate::client::run_watch::RunWatch;

impl BlockingClient {
    /// The run state that other threads can observe. See [`Client::watch`](crate::client::Client::watch).
    pub fn watch(&self) -> &Arc<RunWatch> {
        &self.watch
    }

    /// Like [`Client::group`](crate::client::Client::group), but returns a blocking handle, which can be
    /// moved to another thread.
    ///
    /// # Errors
    /// The same as for `Client::group`.
    pub fn group(&mut self, group: wire::Group) -> Result<BlockingGroup, ClientError> {
        Ok(BlockingGroup { group: self.client()?.group(group)?, driver: Arc::clone(&self.driver) })
    }

    /// The blocking version of [`Client::reduce`](crate::client::Client::reduce).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn reduce(&mut self, input: Reduce<'_>, out: &mut [f32], tag: &str) -> Result<Gathered, ClientError> {
        self.drive_until_interrupted(|client| client.reduce(input, out, tag))
    }

    /// The blocking version of [`Client::gather`](crate::client::Client::gather).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        self.drive_until_interrupted(|client| client.gather(bytes, receivers, tag))
    }

    /// The blocking version of [`Client::residuals`](crate::client::Client::residuals).
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn residuals(&mut self) -> Result<Vec<u8>, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        Ok(self.driver.drive(inner.client.residuals()))
    }

    /// The blocking version of [`Client::restore_residuals`](crate::client::Client::restore_residuals).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn restore_residuals(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        self.drive(|client| client.restore_residuals(bytes))
    }

    /// The blocking version of [`Client::publish`](crate::client::Client::publish).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn publish(&mut self, parameters: &[&[f32]], state: Option<&[&[u8]]>) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.publish(parameters, state))
    }

    /// The blocking version of [`Client::fetch`](crate::client::Client::fetch).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn fetch(
        &mut self,
        parameters: Option<&mut [f32]>,
        with_state: bool,
    ) -> Result<Vec<u8>, ClientError> {
        self.drive_until_interrupted(|client| client.fetch(parameters, with_state))
    }

    /// The blocking version of [`Client::fetch_changes`](crate::client::Client::fetch_changes).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn fetch_changes(
        &mut self,
        parameters: &mut [f32],
        with_state: bool,
        is_rounded: bool,
    ) -> Result<(Vec<u8>, Vec<bool>), ClientError> {
        self.drive_until_interrupted(|client| client.fetch_changes(parameters, with_state, is_rounded))
    }

    /// Calls [`Client::declare_constants`](crate::client::Client::declare_constants) on the underlying client.
    ///
    /// # Errors
    /// The same as for that method.
    pub fn declare_constants(&mut self, pieces: &[&[f32]]) -> Result<(), ClientError> {
        self.client()?.declare_constants(pieces)
    }

    /// Calls [`Client::constants`](crate::client::Client::constants) on the underlying client.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn constants(&mut self) -> Result<Vec<bool>, ClientError> {
        self.client().map(|client| client.constants())
    }

    /// Calls [`Client::forget_pull`](crate::client::Client::forget_pull) on the underlying client.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn forget_pull(&mut self) -> Result<(), ClientError> {
        self.client().map(|client| client.forget_pull())
    }

    /// The blocking version of [`Client::finish_training`](crate::client::Client::finish_training).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn finish_training(&mut self, index: u32, report: WorkerReport) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.finish_training(index, report))
    }

    /// The blocking version of [`Client::begin_training`](crate::client::Client::begin_training).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn begin_training(&mut self, index: u32, report: WorkerReport) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.begin_training(index, report))
    }

    /// The blocking version of [`Client::post`](crate::client::Client::post).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn post(&mut self, key: &str, value: &[u8]) -> Result<Vec<Option<Vec<u8>>>, ClientError> {
        self.drive_until_interrupted(|client| client.post(key, value))
    }

    /// The blocking version of [`Client::reach`](crate::client::Client::reach).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn reach(&mut self, milestone: Milestone) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.reach(milestone))
    }

    /// The blocking version of [`Client::await_epoch`](crate::client::Client::await_epoch).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn await_epoch(&mut self, epoch: u64, has_pulled: bool) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.await_epoch(epoch, has_pulled))
    }

    /// The blocking version of [`Client::pause`](crate::client::Client::pause).
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn pause(&mut self) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.pause().map(Ok))
    }

    /// The blocking version of [`Client::has_reply_arrived`](crate::client::Client::has_reply_arrived).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn has_reply_arrived(&mut self) -> Result<bool, ClientError> {
        self.drive_until_interrupted(|client| client.has_reply_arrived())
    }

    /// The blocking version of [`Client::report_wait`](crate::client::Client::report_wait).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn report_wait(&mut self, seconds: f64, could_balance: bool) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.report_wait(seconds, could_balance))
    }

    /// The blocking version of [`Client::report_step`](crate::client::Client::report_step).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn report_step(&mut self, work: CallWork) -> Result<(), ClientError> {
        self.drive(|client| client.report_step(work))
    }

    /// The blocking version of [`Client::leave_groups`](crate::client::Client::leave_groups).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn leave_groups(&mut self) -> Result<(), ClientError> {
        self.drive(|client| client.leave_groups())
    }

    /// The blocking version of [`Client::define_model`](crate::client::Client::define_model).
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn define_model(&mut self, variables: Vec<ModelVariable>) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.define_model(variables))
    }

    /// Sets the learning rate for later pushes. See [`Client::set_rate`](crate::client::Client::set_rate).
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn set_rate(&mut self, learning_rate: Option<f32>) -> Result<(), ClientError> {
        self.client().map(|client| client.set_rate(learning_rate))
    }
}

/// A [`Group`] with blocking methods. Pending calls fail when the run ends or the group's client is closed.
#[derive(Debug)]
pub struct BlockingGroup {
    group: Group,
    // Dropped last, because the group's streams belong to the driver's runtime.
    driver: Arc<IoDriver>,
}

impl BlockingGroup {
    /// Limits how long later calls wait for a member. See [`Group::set_timeout`].
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.group.set_timeout(timeout);
    }

    /// The blocking version of [`Group::reduce_in_place`].
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn reduce_in_place(
        &mut self,
        input: (InPlace, Vec<Piece>),
        compressor: &mut Compressor,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        self.driver.check_not_forked()?;
        self.driver.drive(self.group.reduce_in_place(input, compressor, tag))
    }

    /// The blocking version of [`Group::gather`].
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        self.driver.check_not_forked()?;
        self.driver.drive(self.group.gather(bytes, receivers, tag))
    }

    /// The blocking version of [`Group::exchange`].
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn exchange(
        &mut self,
        tensors: Tensors<'_>,
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<(), ClientError> {
        self.driver.check_not_forked()?;
        self.driver.drive(self.group.exchange(tensors, receivers, tag))
    }
}
