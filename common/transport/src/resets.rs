//! Lets a restarted server notify its peers immediately that their connections are gone.
//!
//! A process that listens on the same port with the same identity derives the same `ResetKeys`, and therefore
//! the same stateless reset tokens (RFC 9000, section 10.3). Its peers then need not wait for the idle
//! timeout.
//!
//! An endpoint must never reveal the token of another endpoint's live connection (section 21.11). Endpoints
//! that only open connections therefore use random keys. A server's main socket and its peer sockets each
//! prefix their connection ids with a distinct mark, which the token covers. Each endpoint resets only its
//! own ids and those of earlier processes.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use quinn::{ConnectionId, ConnectionIdGenerator, EndpointConfig};
use quinn_proto::{HashedConnectionIdGenerator, InvalidCid};
use ring::hmac;

use crate::identity::Identity;

/// The stateless reset keys that all endpoints listening on one port share.
#[derive(Debug)]
pub(crate) struct ResetKeys {
    /// The HMAC key from which QUIC stateless reset tokens are derived.
    token_key: Arc<hmac::Key>,
    /// The hash key with which an endpoint recognizes its connection ids, even after a restart.
    connection_id_key: u64,
    /// A random number that distinguishes this process from earlier ones.
    process: u16,
    /// The number of endpoints configured so far, which gives each a distinct connection id prefix.
    endpoints: AtomicU16,
}

impl ResetKeys {
    pub(crate) fn new(identity: &Identity, port: u16) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, identity.key().secret_der());
        let derived = |label: &str| hmac::sign(&secret, format!("windlass {label} {port}").as_bytes());
        let ids = derived("connection ids");
        Self {
            token_key: Arc::new(hmac::Key::new(hmac::HMAC_SHA256, derived("stateless reset").as_ref())),
            connection_id_key: u64::from_le_bytes(
                ids.as_ref()[..8].try_into().expect("the slice has exactly 8 bytes"),
            ),
            process: RandomState::new().hash_one(port) as u16,
            endpoints: AtomicU16::new(0),
        }
    }

    /// Adds the keys and a new mark to an endpoint's configuration.
    pub(crate) fn configure(&self, mut config: EndpointConfig) -> EndpointConfig {
        let (key, mark) = (self.connection_id_key, self.next_mark());
        config
            .reset_key(self.token_key.clone())
            .cid_generator(move || Box::new(MarkedIdGenerator::new(key, mark)));
        config
    }

    fn next_mark(&self) -> EndpointMark {
        [self.process, self.endpoints.fetch_add(1, Ordering::Relaxed)].map(u16::to_le_bytes)
    }
}

/// A connection id prefix that identifies the process, and the endpoint within the process.
type EndpointMark = [[u8; 2]; 2];

/// Generates connection ids that start with their endpoint's mark.
struct MarkedIdGenerator {
    /// The connection id prefix that identifies this process and endpoint.
    mark: EndpointMark,
    /// The generator for the part of each connection id that follows the mark.
    rest: HashedConnectionIdGenerator,
}

impl MarkedIdGenerator {
    fn new(key: u64, mark: EndpointMark) -> Self {
        Self { mark, rest: HashedConnectionIdGenerator::from_key(key) }
    }
}

impl ConnectionIdGenerator for MarkedIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[self.mark.as_flattened(), &self.rest.generate_cid()].concat())
    }

    /// Quinn resets an unknown connection only if this accepts its id.
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let (mark, rest) = id.split_at(size_of::<EndpointMark>().min(id.len()));
        let is_of_sibling = mark.starts_with(&self.mark[0]) && mark != self.mark.as_flattened();
        if is_of_sibling || id.len() != self.cid_len() {
            return Err(InvalidCid);
        }
        self.rest.validate(&ConnectionId::new(rest))
    }

    fn cid_len(&self) -> usize {
        size_of::<EndpointMark>() + self.rest.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::ServerId;

    use super::*;
    use crate::{Role, RunAuthority};

    #[test]
    fn an_endpoint_resets_the_connections_of_an_earlier_process_but_not_those_of_its_siblings() {
        let identity = RunAuthority::new("run").unwrap().issue(Role::Server(ServerId(0))).unwrap();
        let process = |process, port| ResetKeys { process, ..ResetKeys::new(&identity, port) };
        let endpoint = |keys: &ResetKeys| MarkedIdGenerator::new(keys.connection_id_key, keys.next_mark());
        let (first, restarted, elsewhere) = (process(1, 7171), process(2, 7171), process(3, 7172));
        let (mut own, sibling) = (endpoint(&first), endpoint(&first));
        let id = own.generate_cid();
        let resets =
            [own, sibling, endpoint(&restarted), endpoint(&elsewhere)].map(|ids| ids.validate(&id).is_ok());
        assert_eq!(resets, [true, false, true, false]);
        let token = |keys: &ResetKeys| hmac::sign(&keys.token_key, &id).as_ref().to_vec();
        assert!(token(&first) == token(&restarted) && token(&first) != token(&elsewhere));
    }
}
