//! Accepts lanes, and attaches each to the connection that it names.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quinn::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::Lanes;
use super::ticket::{LaneTicket, Token, token_of};
use crate::limits::Limits;
use crate::quic_config::{self, PathKind};

/// The connections that an endpoint has accepted, to which peers may add lanes.
#[derive(Debug, Default)]
pub(crate) struct LaneRegistry(Mutex<HashMap<Token, Weak<Lanes>>>);

impl LaneRegistry {
    pub(crate) fn insert(&self, lanes: &Arc<Lanes>) {
        let mut known = self.0.lock();
        if known.len() == known.capacity() {
            known.retain(|_, lanes| lanes.strong_count() > 0);
        }
        known.extend(token_of(&lanes.main).map(|token| (token, Arc::downgrade(lanes))));
    }

    /// The lanes of the connection that a ticket names, if the ticket's slot is free.
    pub(crate) fn find(&self, ticket: LaneTicket) -> Option<Arc<Lanes>> {
        let lanes = self.0.lock().get(&ticket.token)?.upgrade()?;
        lanes.slots[usize::from(ticket.index)].get().is_none().then_some(lanes)
    }

    /// Completes a lane's handshake in a task of the current runtime.
    pub(crate) fn accept(
        &self,
        incoming: quinn::Incoming,
        ticket: LaneTicket,
        server: &ServerConfig,
        limits: &Limits,
    ) {
        let config = quic_config::with_path(server, limits, PathKind::Lane { count: ticket.count });
        let (Some(lanes), Ok(config)) = (self.find(ticket), config) else { return incoming.refuse() };
        lanes.is_requested.store(true, Relaxed);
        let (handshake, time_limit) = (incoming.accept_with(Arc::new(config)), limits.handshake_timeout);
        let attaching = async move {
            let connection = timeout(time_limit, handshake?).await??;
            if certificates_of(&connection)? != certificates_of(&lanes.main)? {
                return Err(io::Error::other("it has another certificate than its connection"));
            }
            lanes.attach(ticket, &connection);
            Ok(connection.open_bi().await?.0.finish()?)
        };
        tokio::spawn(async move {
            if let Err(error) = attaching.await {
                tracing::debug!(%error, "could not accept a lane");
            }
        });
    }
}

fn certificates_of(connection: &quinn::Connection) -> io::Result<Vec<CertificateDer<'static>>> {
    let certificates = connection.peer_identity().and_then(|any| any.downcast().ok());
    certificates.map(|chain| *chain).ok_or_else(|| io::Error::other("it has no certificate"))
}
