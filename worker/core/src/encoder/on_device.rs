//! Encodes a push of which a device has already encoded some variables, whose residuals stay there.

use std::sync::Arc;

use bytes::Bytes;
use windlass_common::codec::Planes;
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::add;

use super::{Encoder, Payload, Residual};
use crate::device::{CarriedResidual, DeviceFloats, planes_of};

/// The part of a push that a device has encoded.
#[derive(Clone, Debug)]
pub struct DevicePush {
    /// The encoding of each variable that is on the device. Pushes of the same variables share this list.
    pub variables: Arc<[Option<Planes<Bytes>>]>,
    /// The new residual of those variables, if the codec has one.
    pub residual: Option<Arc<dyn DeviceFloats>>,
}

impl Residual {
    /// Moves the part that is on a device to the host.
    pub(super) fn download(&mut self) {
        if let Some(residual) = self.on_device.take().and_then(|push| push.residual) {
            residual.download(&mut self.values);
        }
    }
}

impl Encoder {
    /// Returns what a device has to add to these [variables](DevicePush::variables) of a client's next push.
    pub fn carried_residual(
        &mut self,
        variables: &Arc<[Option<Planes<Bytes>>]>,
        client: ClientId,
        step: Step,
    ) -> CarriedResidual {
        self.return_to_step(client, step);
        let Some(residual) = self.residuals.get_mut(&client) else { return CarriedResidual::None };
        match &residual.on_device {
            Some(DevicePush { variables: earlier, residual: Some(floats) })
                if Arc::ptr_eq(earlier, variables) =>
            {
                CarriedResidual::OnDevice(Arc::clone(floats))
            }
            _ => {
                residual.download();
                CarriedResidual::OnHost(residual.values.to_vec())
            }
        }
    }

    /// Like [`encode_nonzero`](Self::encode_nonzero), but also omits the variables that `is_encoded`, which include those
    /// of the device. Zeros are omitted only with `omits_zeros`.
    pub fn encode_beside_device(
        &mut self,
        gradient: &mut [f32],
        (client, step): (ClientId, Step),
        (push, is_encoded): (DevicePush, &[bool]),
        omits_zeros: bool,
    ) -> (Vec<Payload>, Vec<bool>) {
        self.begin_push_on(Some(push), client, step);
        self.encode_others(gradient, (client, step), is_encoded, omits_zeros)
    }

    /// Like [`begin_slices`](Self::begin_slices), for a push in which the device encodes the slices of its variables.
    pub fn begin_slices_beside_device(&mut self, push: DevicePush, client: ClientId, step: Step) {
        self.begin_push_on(Some(push), client, step);
        self.prepare(None, client, step);
        if self.codec.is_biased() {
            // A shard's part is in flight even if the device encodes all of it.
            self.in_flight_payloads.iter_mut().for_each(|payloads| payloads.push((0..0, Payload::default())));
        }
    }

    /// Adds what the device has sent to a shard back to the pending residual, which moves to the host for that.
    pub(super) fn return_device_slices(&mut self, shard: usize) {
        let Some(push) = &mut self.pending_on_device else { return };
        if let Some(residual) = push.residual.take() {
            residual.download(&mut self.pending_residual);
        }
        for slice in self.slice_map.shard_slices(shard) {
            let Some([scales, codes]) = &push.variables[slice.variable.index()] else { continue };
            let (start, mut values) = (slice.start as usize, vec![0.0; slice.flat.len()]);
            let sent = planes_of([scales, codes], self.codec, start..start + values.len());
            self.codec.decode(&sent.concat(), &mut values).expect("a device encodes as this process does");
            add(&mut self.pending_residual[slice.flat.clone()], &values);
        }
    }
}
