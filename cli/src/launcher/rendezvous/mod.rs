//! Lets the ranks of `windlass join` find each other: through a shared directory, or at a known address.
//!
//! Each rank runs its own launcher, and rank n starts worker n. If the plan lists the nodes, the first rank
//! of node k starts server k, and otherwise rank k does. Rank 0 prepares and supervises the run. The other
//! ranks are *followers*, which only start and restart their own processes.
//!
//! - With a shared run directory, each rank records its node before the plan is made. Rank 0 writes all
//!   identities, tagged with the scheduler's launch id so that followers can ignore those of an earlier
//!   launch. Followers poll the directory for the address of server 0 and for the outcome of the run.
//! - At a known address, the user supplies `--coordinator` and the identities. A follower learns the outcome
//!   from the exit codes of its own processes, and from the `notices` that they leave.

mod node;
pub(crate) mod notices;
mod rank;
pub(crate) mod registration;
pub(crate) mod shared;

pub(crate) use node::{Node, Rendezvous};
pub(super) use node::{NodeSpec, listen_ip};
pub(super) use rank::LocalRank;
pub(crate) use rank::Rank;
