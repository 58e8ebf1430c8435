//! Tells server 0 how large the features of an owner's data are, if the plan is not complete without that.

use std::sync::Arc;
use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Body, Envelope, Moments};
use windlass_transport::{Endpoint, Priority, Role};

use super::control_stream::{COORDINATOR, join_request, open_stream, receive_header, send};
use super::error::ClientError;
use super::timeouts::Timeouts;

/// Computes the moments of this worker's data, which the plan names.
pub(crate) type MomentsFn = Arc<dyn Fn(&Plan) -> Moments + Send + Sync>;

/// The moments of this worker's data that the plan with this text asks for.
pub(super) async fn compute(plan: &str, compute_moments: Option<MomentsFn>) -> Result<Moments, ClientError> {
    let plan = Plan::parse(plan)?;
    let task =
        tokio::task::spawn_blocking(move || compute_moments.map(|compute_moments| compute_moments(&plan)));
    // If it panicked it has printed why, and the data are missing all the same.
    Ok(task.await.ok().flatten().unwrap_or_default())
}

/// Sends the moments that the coordinator has asked for, and waits until it has those of all owners.
///
/// # Errors
/// If the coordinator cannot be reached, or says nothing for too long.
pub(super) async fn report(
    endpoint: &Endpoint,
    coordinator: &str,
    moments: Moments,
    (connect_timeout, timeouts): (Duration, Timeouts),
) -> Result<(), ClientError> {
    let connection = endpoint.connect_to(coordinator, Role::Server(ServerId(0)), connect_timeout).await?;
    let (mut sender, mut receiver) =
        open_stream(&connection, Priority::High, COORDINATOR, timeouts.silence).await?;
    let worker = if let Role::Worker(worker) = endpoint.role() { worker } else { WorkerId(0) };
    let envelope = Envelope { worker, ..Envelope::default() };
    let mut buffer = AlignedVec::new();
    for body in [join_request(true), Body::DataMoments(moments)] {
        send(&mut sender, &mut buffer, envelope.header(body), COORDINATOR).await?;
    }
    loop {
        match receive_header(&mut receiver, &mut buffer, COORDINATOR, timeouts.silence).await {
            Ok(_) => {}
            Err(error @ ClientError::Silent { .. }) => return Err(error),
            // Everyone joins anew, now that the plan is complete.
            Err(_) => return Ok(()),
        }
    }
}
