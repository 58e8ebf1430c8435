//! Accepts lanes, and attaches each to the connection that it names.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quinn::{ConnectionId, ServerConfig};
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::{LANES_MAX, Lanes};
use crate::limits::Limits;
use crate::quic_config::{self, PathKind};

const MAGIC: [u8; 4] = *b"LANE";

/// Identifies a main connection. Both of its ends derive it from their TLS session (RFC 8446, section 7.5).
type Token = [u8; 8];

/// Announces a lane in the connection id of its first packet, so that the server can choose a socket and a thread
/// before the handshake. It proves nothing: the lane must also present the certificate of the main connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneTicket {
    token: Token,
    pub(super) index: u8,
    pub(super) count: u8,
}

impl LaneTicket {
    pub(super) fn new(main: &quinn::Connection, index: usize, count: usize) -> Option<Self> {
        Some(Self { token: token_of(main)?, index: index.try_into().ok()?, count: count.try_into().ok()? })
    }

    /// The ticket of an incoming connection, if it is a lane.
    pub(crate) fn of(incoming: &quinn::Incoming) -> Option<Self> {
        let id = incoming.orig_dst_cid();
        let (&token, rest) = id.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let &[index, count] = rest.first_chunk()?;
        (index < count && usize::from(count) <= LANES_MAX).then_some(Self { token, index, count })
    }

    pub(super) fn to_connection_id(self) -> ConnectionId {
        let random = RandomState::new().hash_one(self.token).to_le_bytes();
        ConnectionId::new(&[&MAGIC[..], &self.token, &[self.index, self.count], &random[..6]].concat())
    }
}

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

fn token_of(main: &quinn::Connection) -> Option<Token> {
    let mut token = Token::default();
    main.export_keying_material(&mut token, b"EXPERIMENTAL windlass lanes", &[]).ok().map(|()| token)
}

fn certificates_of(connection: &quinn::Connection) -> io::Result<Vec<CertificateDer<'static>>> {
    let certificates = connection.peer_identity().and_then(|any| any.downcast().ok());
    certificates.map(|chain| *chain).ok_or_else(|| io::Error::other("it has no certificate"))
}
