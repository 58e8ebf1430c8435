//! Explains why a member's invitation or certificate is not valid at this time.
//!
//! A member cannot tell an old certificate from a wrong clock, so each message shows what its clock reads.

use time::{Duration, UtcDateTime};
use windlass_transport::IdentityError;

use crate::error::StudyError;
use crate::now_s;

/// The remedy for a certificate that is not valid when it is issued.
pub(crate) const CHECK_SERVER_CLOCK: &str = "ask the organizer to check the server's clock";
/// The remedy for an identity that cannot be renewed.
pub(crate) const INVITE_AGAIN: &str = "ask the organizer for a new invitation";

/// Explains an error in the identity that `subject` describes. `remedy` applies if it really has expired.
pub(crate) fn explain(error: IdentityError, subject: &str, remedy: &str) -> StudyError {
    let now = UtcDateTime::UNIX_EPOCH.saturating_add(Duration::seconds(now_s().cast_signed()));
    let clock =
        format!("this machine's clock, which reads {} {:02}:{:02} UTC", now.date(), now.hour(), now.minute());
    if error.is_expired() {
        StudyError::Rejected(format!(
            "{subject} has expired according to {clock}; hint: correct the clock if it is ahead, and otherwise {remedy}"
        ))
    } else if error.is_not_yet_valid() {
        StudyError::NotYetValid(format!(
            "{subject} is not valid yet according to {clock}; hint: correct the clock if it is behind, and otherwise \
             {CHECK_SERVER_CLOCK}"
        ))
    } else {
        StudyError::Identity(error)
    }
}
