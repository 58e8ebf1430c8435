//! Names the connection that a lane belongs to.

use std::hash::{BuildHasher, RandomState};

use quinn::ConnectionId;

use crate::limits::LANES_MAX;

const MAGIC: [u8; 4] = *b"LANE";

/// Identifies a main connection. Both of its ends derive it from their TLS session (RFC 8446, section 7.5).
pub(super) type Token = [u8; 8];

/// Announces a lane in the connection id of its first packet, so that the server can choose a socket and a thread
/// before the handshake. It proves nothing: the lane must also present the certificate of the main connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneTicket {
    pub(super) token: Token,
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

pub(super) fn token_of(main: &quinn::Connection) -> Option<Token> {
    let mut token = Token::default();
    main.export_keying_material(&mut token, b"EXPERIMENTAL windlass lanes", &[]).ok().map(|()| token)
}
