//! Reads a study's roster as a record of who did what, and when.

use crate::roster::{Entry, Line, Roster};
use crate::short_fingerprint;

/// Something that the organizer or a member has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// The time in seconds since 1970, by the server's clock. Earlier versions recorded none.
    pub at: Option<u64>,
    /// The member's name, or the organizer's account.
    pub who: String,
    /// A phrase such as `invited the site oslo`.
    pub what: String,
}

impl Action {
    /// Describes an entry, given the roster before it. Returns `None` if it names an unknown invitation.
    pub(crate) fn new(entry: &Entry, before: &Roster) -> Option<Self> {
        let organizer =
            entry.by.as_ref().map_or("organizer".to_owned(), |account| format!("organizer ({account})"));
        let invitee = |number: &u32| before.invitees().get(*number as usize);
        let (who, what) = match &entry.line {
            Line::Invited { name, kind, .. } => (organizer, format!("invited the {kind} {name}")),
            Line::Revoked { number } => (organizer, format!("revoked {}", invitee(number)?.name)),
            Line::Started { run } if before.runs().contains(run) => {
                (organizer, format!("returned to the run {run}"))
            }
            Line::Started { run } => (organizer, format!("started the run {run}")),
            Line::Enrolled { number, key, .. } => {
                let member = invitee(number)?;
                let verb = if member.enrollment.is_some() { "renewed its certificate" } else { "enrolled" };
                (member.name.clone(), format!("{verb} with the key {}", short_fingerprint(key)))
            }
            Line::Delivered { number, .. } => (
                invitee(number)?.name.clone(),
                format!("received the model of the run {}", before.current_run()),
            ),
        };
        Some(Self { at: entry.at, who, what })
    }
}
