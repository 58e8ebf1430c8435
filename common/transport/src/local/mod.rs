//! Speeds up connections within a node by giving each peer a dedicated socket and thread, and by reading
//! large datagrams one at a time.

pub(crate) mod one_datagram;
pub(crate) mod peer_sockets;
pub(crate) mod runtime_thread;
