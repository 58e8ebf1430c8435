//! Sums vectors without revealing any of them (Bonawitz et al. 2017, figure 4, without its signatures).
//!
//! The crate does no I/O. Each state of a [`site`] or the [`server`] takes messages as bytes, and is consumed by the
//! step that ends it, so that no key is used twice.
//!
//! | Step | Each site sends | The server replies with |
//! |---|---|---|
//! | 1 | two fresh public keys | the *roster* of all keys |
//! | 2 | encrypted shares of its seed and its mask key | the site's *mail*, which is the shares meant for it |
//! | 3 | its masked *upload* | the *survivors*, whose uploads are complete |
//! | 4 | its *answer*: seed shares for survivors, and key shares for the others | |
//!
//! Each step needs [`Terms::threshold`] sites. A server that follows the protocol learns only the survivors' sum.
//! Nothing authenticates the roster, so a server that forges keys learns more. The caller must authenticate the
//! sites, and must never put one vector into two sums that reach step 4. This code is unaudited.

mod error;
mod fixed_point;
mod mask;
mod message;
mod secrets;
pub mod server;
pub mod site;
mod terms;
#[cfg(test)]
mod tests;
mod wide;

pub use error::Error;
pub use fixed_point::{Sum, check_range};
pub use message::MESSAGE_BYTES_MAX;
pub use terms::{SITES_MAX, SITES_MIN, Terms, threshold};
pub use wide::STATISTIC_MAX;
