//! Lets the ranks of `windlass join` find each other: through a shared directory, or at a known address.

mod node;
pub(crate) mod notices;
mod rank;
pub(crate) mod registration;
pub(crate) mod shared;

pub(crate) use node::{Node, Rendezvous};
pub(super) use node::{NodeSpec, listen_ip};
pub(super) use rank::LocalRank;
pub(crate) use rank::Rank;
