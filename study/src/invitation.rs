//! Reads and writes the file with which a site, a combiner or a viewer enters a study.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use windlass_transport::Identity;

use crate::error::StudyError;
use crate::files;
use crate::validity::{self, INVITE_AGAIN};

/// The version of the file.
pub(crate) const FORMAT: u32 = 1;
const NAME_BYTES_MAX: usize = 64;

/// What an invitation allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// To train or validate.
    Site,
    /// To contribute the mean of its own sites.
    Combiner,
    /// To watch.
    Viewer,
}

/// The contents of an invitation. They are a secret until it has been used, and a viewer's remain one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub(crate) format: u32,
    /// The name of the study.
    pub study: String,
    /// The fingerprint of the study's certificate authority.
    pub(crate) study_id: String,
    /// The invitation's number in the roster.
    pub(crate) number: u32,
    /// The name of the recipient.
    pub name: String,
    /// What it allows.
    pub kind: Kind,
    /// The server's `host:port`.
    pub address: String,
    /// A certificate, its key and the authority's certificate, as PEM.
    pub(crate) identity: String,
}

impl Invitation {
    /// Reads an invitation, which may have expired.
    ///
    /// # Errors
    /// If the file cannot be read, or is not an invitation.
    pub fn load(path: &Path) -> Result<Self, StudyError> {
        Self::parse(&files::read_small(path)?).map_err(StudyError::invalid(path))
    }

    /// As [`Self::load`], from its text.
    ///
    /// # Errors
    /// Says what is wrong, without quoting the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let invalid =
            |_| "it is not an invitation; hint: pass a file that `windlass invite` has written".to_owned();
        let Versioned { format } = toml::from_str(text).map_err(invalid)?;
        if format != FORMAT {
            return Err(format!("it has format {format}; hint: install the organizer's version of Windlass"));
        }
        let invitation: Self = toml::from_str(text).map_err(invalid)?;
        check_name(&invitation.name)?;
        check_address(&invitation.address)?;
        Ok(Self { study: invitation.study.replace(char::is_control, " "), ..invitation })
    }

    /// The text of the file.
    pub fn to_text(&self) -> String {
        toml::to_string(self).expect("an invitation has only strings and numbers")
    }

    /// The identity in the invitation.
    ///
    /// # Errors
    /// If it has expired or is damaged.
    pub fn identity(&self) -> Result<Identity, StudyError> {
        let subject = format!("the invitation of {}", self.name);
        Identity::from_pem(&self.identity).map_err(|error| {
            match validity::explain(error, &subject, INVITE_AGAIN) {
                StudyError::Identity(_) => {
                    StudyError::Rejected(format!("{subject} is damaged; hint: {INVITE_AGAIN}"))
                }
                explained => explained,
            }
        })
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Site => "site",
            Self::Combiner => "combiner",
            Self::Viewer => "viewer",
        })
    }
}

/// Checks the name of a member, which is also that of a file.
///
/// # Errors
/// Says which names are valid.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain && name.len() <= NAME_BYTES_MAX && name.starts_with(char::is_alphanumeric) {
        return Ok(());
    }
    let shown: String = name.chars().take(NAME_BYTES_MAX).collect();
    Err(format!(
        "invalid name {shown:?}; hint: use up to {NAME_BYTES_MAX} letters, digits, dashes, underscores and dots, \
         starting with a letter or a digit"
    ))
}

/// Checks the `host:port` at which sites reach a server, and returns the port.
///
/// # Errors
/// Says which addresses are valid.
pub fn check_address(address: &str) -> Result<u16, String> {
    let is_name = |host: &str| {
        (1..=253).contains(&host.len())
            && host.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c))
    };
    let port = match address.parse::<std::net::SocketAddr>() {
        Ok(socket) => (!socket.ip().is_unspecified()).then_some(socket.port()),
        Err(_) => {
            address.rsplit_once(':').filter(|(host, _)| is_name(host)).and_then(|(_, port)| port.parse().ok())
        }
    };
    let hint = "use the HOST:PORT at which the sites reach the server, such as fl.example.org:7171";
    port.filter(|&port| port > 0).ok_or_else(|| format!("invalid address; hint: {hint}"))
}
