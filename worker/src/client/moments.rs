//! Reports the feature statistics of a worker's own data to server 0, if it needs them to complete the plan.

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

/// A callback that computes the feature statistics of this worker's data, as specified by the plan.
pub(crate) type MomentsFn = Arc<dyn Fn(&Plan) -> Moments + Send + Sync>;

/// Parses the plan's text and computes the feature statistics of this worker's data on a blocking thread.
pub(super) async fn compute(plan: &str, compute_moments: Option<MomentsFn>) -> Result<Moments, ClientError> {
    let plan = Plan::parse(plan)?;
    let task =
        tokio::task::spawn_blocking(move || compute_moments.map(|compute_moments| compute_moments(&plan)));
    // If the callback panicked, the message has already been printed. Treat the data as missing.
    Ok(task.await.ok().flatten().unwrap_or_default())
}

/// Sends the feature statistics that the coordinator requested, and waits until it has received them from all
/// data owners.
///
/// # Errors
/// If the coordinator cannot be reached, or is silent for too long.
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
            // The stream ends when the plan is complete, and all workers then join again.
            Err(_) => return Ok(()),
        }
    }
}
