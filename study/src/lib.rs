//! Decides who takes part in a study, and connects its sites to its server.
//!
//! The organizer's side is a [`StudyDirectory`] with a [`Roster`], and the [`Gate`] that admits what the roster lists.
//! A site's side is a [`Member`], which it becomes with an [`Invitation`]. Training itself is the business of
//! `windlass-ps` and `windlass-worker`.

mod directory;
mod error;
mod files;
mod gate;
mod history;
mod invitation;
mod masked_mean;
mod member;
mod offer;
mod registry;
mod roster;
mod route;
mod runs;
mod setup;
mod validity;

pub use directory::{ROSTER_FILE, StudyDirectory};
pub use error::StudyError;
pub use gate::{CONNECTIONS_PER_KEY_MAX, Gate, GateOptions};
pub use history::Action;
pub use invitation::{Invitation, Kind, check_address, check_name};
pub use masked_mean::MaskedCall;
pub use member::Member;
pub use offer::{LATE_VALIDATIONS_FILE, Offer};
pub use roster::{Enrollment, Invitee, Roster};
pub use route::{Stage, Via, check_route};
pub use runs::{DEFAULT_RUN, run_directory};
pub use setup::{SetupPool, SetupProgress, SetupRule};

/// Shows a line of text to the operator.
pub type Notify = fn(&str);

/// The part of a key's fingerprint that operators compare: 128 bits.
pub fn short_fingerprint(fingerprint: &str) -> &str {
    fingerprint.get(..32).unwrap_or(fingerprint)
}

/// The time in seconds since 1970.
pub fn now_s() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
