//! Defines the roles of processes in a run, as their certificates state them.

use std::fmt;
use std::str::FromStr;

use windlass_common::ids::{ServerId, WorkerId};

/// The role of a process in its run. It is read from the verified certificate, never from a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A parameter-server process.
    Server(ServerId),
    /// A worker process, which computes gradients.
    Worker(WorkerId),
    /// A process that watches a run, and may ask for a checkpoint or an early end.
    Observer,
    /// The holder of a study's invitation with this number, who may only enroll.
    Invite(u32),
    /// A read-only member of a study, by the number of its invitation.
    Viewer(u32),
}

/// The error for a string that is not a valid role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid role \"{0}\"; hint: use server-N, worker-N or observer")]
pub struct RoleError(String);

/// The suffix that turns a role into the DNS name in its certificate.
const DOMAIN: &str = ".windlass";

impl Role {
    /// The DNS name that represents this role in a certificate, such as `server-0.windlass`.
    pub fn dns_name(self) -> String {
        format!("{self}{DOMAIN}")
    }

    /// Parses a role from a certificate's DNS name, or returns `None` if the name is not a role.
    pub(crate) fn from_dns_name(name: &str) -> Option<Self> {
        name.strip_suffix(DOMAIN)?.parse().ok()
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(ServerId(number)) => write!(f, "server-{number}"),
            Self::Worker(WorkerId(number)) => write!(f, "worker-{number}"),
            Self::Observer => f.write_str("observer"),
            Self::Invite(number) => write!(f, "invite-{number}"),
            Self::Viewer(number) => write!(f, "viewer-{number}"),
        }
    }
}

impl FromStr for Role {
    type Err = RoleError;

    fn from_str(text: &str) -> Result<Self, RoleError> {
        let role = match text.split_once('-') {
            None if text == "observer" => Some(Self::Observer),
            Some(("server", number)) => number.parse().ok().map(|n| Self::Server(ServerId(n))),
            Some(("worker", number)) => number.parse().ok().map(|n| Self::Worker(WorkerId(n))),
            Some(("invite", number)) => number.parse().ok().map(Self::Invite),
            Some(("viewer", number)) => number.parse().ok().map(Self::Viewer),
            _ => None,
        };
        // Only the canonical form that `Display` writes is accepted. Otherwise, "server-007" and "server-+7"
        // would be aliases for "server-7".
        role.filter(|role| role.to_string() == text).ok_or_else(|| RoleError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_round_trips_through_text_and_dns_name() {
        for (role, text) in [
            (Role::Server(ServerId(0)), "server-0"),
            (Role::Worker(WorkerId(4_294_967_295)), "worker-4294967295"),
            (Role::Observer, "observer"),
        ] {
            assert_eq!(role.to_string(), text);
            assert_eq!(text.parse(), Ok(role));
            assert_eq!(Role::from_dns_name(&role.dns_name()), Some(role));
        }
        for text in
            ["", "server", "server-", "server-01", "server-+1", "worker-4294967296", "worker--1", "Observer"]
        {
            let error = text.parse::<Role>().unwrap_err();
            assert!(error.to_string().contains("use server-N, worker-N or observer"), "{error}");
        }
        assert_eq!(Role::from_dns_name("server-0.example"), None);
        assert_eq!(Role::from_dns_name("server-0"), None);
    }
}
