//! Rejects and logs messages that a peer's role may not send.

use windlass_common::wire::{Body, ControlRequest, Reject};
use windlass_transport::Role;

/// Logs a forbidden message, and returns the response to it.
pub(crate) fn forbidden(peer: Role, body: &Body) -> Reject {
    tracing::warn!(%peer, kind = body.name(), "rejected a message that this role may not send");
    Reject::NotAllowed { role: peer.to_string() }
}

/// Rejects messages that ordinary workers may send but the sites of a study may not. Sites do not trust each
/// other, so no site may replace the model, exchange data with another site, or delay the start.
pub(crate) fn check_site(peer: Role, body: &Body) -> Result<(), Reject> {
    match body {
        Body::Ask { question: ControlRequest::Validated { .. }, .. } => Ok(()),
        Body::Ask { .. }
        | Body::Starting
        | Body::Rank(_)
        | Body::Upload { .. }
        | Body::Chunk(_)
        | Body::Lookup { .. }
        | Body::FetchTable { .. }
        | Body::TableBlock { .. } => Err(forbidden(peer, body)),
        _ => Ok(()),
    }
}

/// Rejects messages that a worker or viewer has no reason to send while the feature statistics are being
/// pooled.
pub(crate) fn check_before_plan(peer: Role, body: &Body) -> Result<(), Reject> {
    match (peer, body) {
        (Role::Server(_) | Role::Observer, _)
        | (Role::Viewer(_), Body::Watch | Body::WatchProfiles)
        | (
            Role::Worker(_),
            Body::JoinWorker { .. } | Body::Starting | Body::DataMoments(_) | Body::Abort { .. },
        ) => Ok(()),
        _ => Err(forbidden(peer, body)),
    }
}
