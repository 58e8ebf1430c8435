//! Reports to the coordinator that a worker's process is alive while it is still loading its model and data,
//! and cannot join yet.

use std::convert::Infallible;
use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::ids::ServerId;
use windlass_common::wire::{Body, Envelope};
use windlass_transport::{Endpoint, Limits, Priority, Role};

use crate::client::control_stream::{COORDINATOR, open_stream, send};
use crate::client::{ClientError, JoinOptions};

/// The delay between connection attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Suspends the join and rejoin timeouts of the worker that `options` identifies, until the future is
/// dropped. This is intended for the launcher of the worker's process. The stall timeout still applies.
///
/// # Errors
/// If a socket cannot be opened.
pub async fn report_loading(options: &JoinOptions) -> Result<Infallible, ClientError> {
    let endpoint = Endpoint::client(&options.identity, &Limits::default())?;
    loop {
        // The coordinator may not be up yet, and a rollback closes all of its connections.
        if let Err(error) = report_until_closed(&endpoint, options).await {
            tracing::debug!(%error, "could not report that a worker is loading");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn report_until_closed(endpoint: &Endpoint, options: &JoinOptions) -> Result<(), ClientError> {
    let coordinator = Role::Server(ServerId(0));
    let connection = endpoint.connect_to(&options.coordinator, coordinator, options.connect_deadline).await?;
    let (mut sender, _receiver) =
        open_stream(&connection, Priority::High, COORDINATOR, options.patience.silence).await?;
    send(&mut sender, &mut AlignedVec::new(), Envelope::default().header(Body::Starting), COORDINATOR)
        .await?;
    connection.closed().await;
    Ok(())
}
