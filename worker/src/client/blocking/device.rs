//! The blocking requests for tensors that a device encodes and decodes.

use std::sync::Arc;

use bytes::Bytes;
use windlass_common::codec::{Codec, Planes};
use windlass_common::ids::ClientId;
use windlass_transport::{Arena, Connection};
use windlass_worker_core::device::{CarriedResidual, DeviceFloats};
use windlass_worker_core::{DevicePush, Work};

use super::{BlockingClient, reclaim_client};
use crate::client::device::{DeviceVariables, PulledVariable};
use crate::client::error::ClientError;
use crate::client::request::{Next, PushInput};

impl BlockingClient {
    /// Allocates memory that requests need not copy, if a server on this node can read it.
    pub fn arena(&self, bytes: usize) -> Option<Arc<Arena>> {
        // A simulated link carries only the bytes that the transport would not have omitted.
        let is_useful = !self.plan.is_simulated()
            && self.foreground()?.connections.iter().any(Connection::has_shared_memory);
        is_useful
            .then(|| Arena::new(bytes))?
            .inspect_err(|error| tracing::info!(%error, "copying instead of sharing a buffer"))
            .ok()
    }

    /// Registers where a device leaves each variable of a push, and where it expects each variable of a pull.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn device_variables(
        &mut self,
        sent: Vec<Option<Planes<Bytes>>>,
        pulled: Vec<Option<PulledVariable>>,
    ) -> Result<DeviceVariables, ClientError> {
        Ok(DeviceVariables::new((self.plan.codecs.pull, self.client()?.slice_map.clone()), sent, pulled))
    }

    /// Returns what a device has to add to the next gradients of a reduce, which have these lengths.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn reduce_residual(&mut self, lengths: &[usize]) -> Result<CarriedResidual, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        Ok(self.driver.drive(inner.client.reduce_residual(lengths)))
    }

    /// Returns what a device has to add to its variables of the next push.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn push_residual(&mut self, device: &DeviceVariables) -> Result<CarriedResidual, ClientError> {
        let (own, client) = (ClientId(self.worker.0), self.client()?);
        Ok(client.encoder.carried_residual(&device.sent, own, client.core.step()))
    }

    /// Like [`push_pull_shared`](Self::push_pull_shared), except for the variables that the device has encoded, with this
    /// new residual, and those that it decodes. `parameters` is outdated for the latter afterward.
    ///
    /// # Errors
    /// See [`Client::push_pull`](crate::client::Client::push_pull).
    pub fn push_pull_on_device(
        &mut self,
        gradient: &Bytes,
        (device, residual): (&mut DeviceVariables, Option<Arc<dyn DeviceFloats>>),
        work: (Work, Option<f32>),
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        ClientError::check_elements(self.values, gradient.len() / 4)?;
        let push = DevicePush { variables: Arc::clone(&device.sent), residual };
        let pushed = |client: &mut Self| match client.plan.codecs.push {
            Codec::F32 => Ok(PushInput::Shared(vec![gradient.clone()])),
            _ => Ok(PushInput::Device(gradient.clone(), push.clone())),
        };
        self.push_pull_until_counted(pushed, work, (parameters, Some(device)))
    }
}
