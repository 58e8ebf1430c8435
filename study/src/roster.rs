//! Derives the members of a study from the lines of its roster, and decides whom they admit.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use windlass_common::ids::WorkerId;
use windlass_common::plan::SITES_MAX;
use windlass_common::wire::{Presence, Site, SiteActivity, SiteKind};
use windlass_transport::Role;

use crate::error::StudyError;
use crate::invitation::{Kind, check_name};
use crate::runs::DEFAULT_RUN;

/// The most invitations of a study, including those of viewers.
const INVITATIONS_MAX: usize = 1024;

/// One line of the file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    #[serde(flatten)]
    pub(crate) line: Line,
    /// When it was written. Earlier versions omitted this.
    pub(crate) at: Option<u64>,
    /// The account of the process that wrote it, if the environment names one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) by: Option<String>,
}

/// What an entry records. Times are in seconds since 1970, and keys are fingerprints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub(crate) enum Line {
    /// Invitations are numbered, and get their slots, in the order of these lines.
    Invited {
        name: String,
        kind: Kind,
        key: String,
        expires: u64,
    },
    Enrolled {
        number: u32,
        key: String,
        validates_only: bool,
        expires: u64,
    },
    Revoked {
        number: u32,
    },
    Delivered {
        number: u32,
        model: String,
    },
    /// This run is the current one from now on.
    Started {
        run: String,
    },
}

/// Everyone who has been invited to a study, and the runs that they can take part in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    invitees: Vec<Invitee>,
    runs: Vec<String>,
    /// An index into `runs`.
    current_run: usize,
}

/// The recipient of one invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitee {
    /// The number of the invitation.
    pub number: u32,
    /// The name that the organizer has chosen.
    pub name: String,
    /// What the invitation allows.
    pub kind: Kind,
    /// The worker slot; `None` for a viewer.
    pub slot: Option<WorkerId>,
    /// The fingerprint of the key in the invitation.
    pub invitation_key: String,
    /// When it was invited, in seconds since 1970, if that was recorded.
    pub invited_at: Option<u64>,
    /// When the invitation expires, in seconds since 1970.
    pub invitation_expires: u64,
    /// The latest certificate, once the invitation has been used.
    pub enrollment: Option<Enrollment>,
    /// Whether the organizer has revoked it.
    pub is_revoked: bool,
    /// The results that it has stored, by their run and their id.
    pub delivered: BTreeSet<(String, String)>,
}

/// A certificate for the key that a site has generated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enrollment {
    /// The fingerprint of that key.
    pub key: String,
    /// Whether the site only evaluates the model.
    pub validates_only: bool,
    /// When the certificate expires, in seconds since 1970.
    pub expires: u64,
}

impl Invitee {
    /// When its certificate expires, or its invitation if it has not enrolled.
    pub fn expires(&self) -> u64 {
        self.enrollment.as_ref().map_or(self.invitation_expires, |enrollment| enrollment.expires)
    }
}

impl Entry {
    /// An entry that this process writes now.
    pub(crate) fn new(line: Line) -> Self {
        let by = ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
        Self { line, at: Some(crate::now_s()), by }
    }
}

impl Roster {
    /// Reads the contents of the file. A last line without a newline was never acknowledged, and is ignored.
    ///
    /// # Errors
    /// Names the first invalid line.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        Self::replay(bytes, |_, _| {})
    }

    /// Like [`Self::parse`], but shows `visit` each entry with the roster before it.
    pub(crate) fn replay(bytes: &[u8], mut visit: impl FnMut(&Entry, &Self)) -> Result<Self, String> {
        let mut roster = Self::default();
        let lines = bytes.split_inclusive(|&byte| byte == b'\n').filter(|line| line.ends_with(b"\n"));
        for (number, line) in (1..).zip(lines) {
            let entry = serde_json::from_slice(line).map_err(|_| "it is not an entry of a roster".to_owned());
            entry
                .inspect(|entry| visit(entry, &roster))
                .and_then(|entry| roster.apply(entry))
                .map_err(|problem| format!("line {number}: {problem}"))?;
        }
        Ok(roster)
    }

    /// The names of all runs, in the order in which they first started.
    pub fn runs(&self) -> &[String] {
        &self.runs
    }

    /// The run that was served last.
    pub fn current_run(&self) -> &str {
        self.runs.get(self.current_run).map_or(DEFAULT_RUN, String::as_str)
    }

    /// The number by which certificates name the current run.
    pub(crate) fn run_number(&self) -> u32 {
        self.current_run as u32
    }

    /// All invitations, in order.
    pub fn invitees(&self) -> &[Invitee] {
        &self.invitees
    }

    /// The invitation of this name that has not been revoked.
    pub fn find(&self, name: &str) -> Option<&Invitee> {
        self.invitees.iter().find(|invitee| invitee.name == name && !invitee.is_revoked)
    }

    /// The invitee that a certificate with this role and key belongs to.
    ///
    /// # Errors
    /// Tells the holder why it is not admitted.
    pub fn admit(&self, role: Role, key: &str) -> Result<&Invitee, String> {
        let is_holder = |invitee: &&Invitee| match role {
            Role::Invite(number) | Role::Viewer(number) => {
                let is_viewer = matches!(role, Role::Viewer(_));
                (invitee.number, invitee.kind == Kind::Viewer, &*invitee.invitation_key)
                    == (number, is_viewer, key)
            }
            Role::Worker(slot) => {
                invitee.slot == Some(slot) && invitee.enrollment.as_ref().is_some_and(|e| e.key == key)
            }
            Role::Server(_) | Role::Observer => false,
        };
        match self.invitees.iter().find(is_holder) {
            Some(invitee) if invitee.is_revoked => Err(format!("the organizer has revoked {}", invitee.name)),
            Some(invitee) => Ok(invitee),
            None => Err("this key is not in the roster of the study".into()),
        }
    }

    /// What the coordinator needs to know: the latest invitation of each site and combiner.
    pub fn sites(&self, activity_of: impl Fn(WorkerId) -> SiteActivity) -> Vec<Site> {
        let site = |invitee: &Invitee| {
            let kind = match (invitee.kind, &invitee.enrollment) {
                _ if invitee.is_revoked && self.is_superseded(invitee) => return None,
                (Kind::Combiner, _) => SiteKind::Combiner,
                (_, Some(Enrollment { validates_only: true, .. })) => SiteKind::Validator,
                _ => SiteKind::Trainer,
            };
            let (worker, name) = (invitee.slot?, invitee.name.clone());
            let SiteActivity { is_training, child_sites } = activity_of(worker);
            let presence = match invitee.enrollment {
                None => Presence::Invited,
                Some(_) if is_training => Presence::Training,
                Some(_) => Presence::Enrolled,
            };
            Some(Site { worker, name, kind, is_revoked: invitee.is_revoked, presence, below: child_sites })
        };
        self.invitees.iter().filter_map(site).collect()
    }

    /// The invitee of an admitted connection, unless the file has been replaced since.
    pub(crate) fn invitee_numbered(&self, number: u32) -> Result<&Invitee, StudyError> {
        self.invitees
            .get(number as usize)
            .ok_or_else(|| StudyError::Rejected(format!("there is no invitation {number}")))
    }

    fn is_superseded(&self, invitee: &Invitee) -> bool {
        self.invitees.iter().any(|later| later.number > invitee.number && later.name == invitee.name)
    }

    /// Adds an entry, unless it contradicts the earlier ones.
    pub(crate) fn apply(&mut self, entry: Entry) -> Result<(), String> {
        if entry.at.is_none() && self.runs.is_empty() {
            // The versions that recorded no times had a single run.
            self.runs.push(DEFAULT_RUN.into());
        }
        match entry.line {
            Line::Invited { name, kind, key, expires } => {
                self.invite(name, kind, key, expires)?.invited_at = entry.at
            }
            Line::Enrolled { number, key, validates_only, expires } => {
                return self.invitee(number)?.enroll(Enrollment { key, validates_only, expires });
            }
            Line::Revoked { number } => self.invitee(number)?.is_revoked = true,
            Line::Delivered { number, model } => {
                let run = self.current_run().to_owned();
                self.invitee(number)?.delivered.insert((run, model));
            }
            Line::Started { run } => {
                check_name(&run)?;
                self.current_run =
                    self.runs.iter().position(|known| *known == run).unwrap_or(self.runs.len());
                if self.current_run == self.runs.len() {
                    self.runs.push(run);
                }
            }
        }
        Ok(())
    }

    fn invitee(&mut self, number: u32) -> Result<&mut Invitee, String> {
        self.invitees.get_mut(number as usize).ok_or_else(|| format!("there is no invitation {number}"))
    }

    fn invite(
        &mut self,
        name: String,
        kind: Kind,
        key: String,
        expires: u64,
    ) -> Result<&mut Invitee, String> {
        check_name(&name)?;
        if self.find(&name).is_some() {
            return Err(format!(
                "{name} has already been invited; hint: to replace its invitation, revoke it first"
            ));
        }
        let slots = self.invitees.iter().filter(|invitee| invitee.slot.is_some()).count() as u32;
        let slot = (kind != Kind::Viewer).then_some(WorkerId(slots));
        if slot.is_some() && slots == SITES_MAX {
            let hint = "put further sites behind a combiner, or start a new study";
            return Err(format!(
                "a study can invite at most {SITES_MAX} sites, including revoked ones; hint: {hint}"
            ));
        }
        if self.invitees.len() == INVITATIONS_MAX {
            return Err(format!("a study can have at most {INVITATIONS_MAX} invitations"));
        }
        Ok(self.invitees.push_mut(Invitee {
            number: self.invitees.len() as u32,
            name,
            kind,
            slot,
            invitation_key: key,
            invited_at: None,
            invitation_expires: expires,
            enrollment: None,
            is_revoked: false,
            delivered: BTreeSet::new(),
        }))
    }
}

impl Invitee {
    /// Binds the invitation to the first key that uses it, or renews that key's certificate.
    fn enroll(&mut self, new: Enrollment) -> Result<(), String> {
        let name = &self.name;
        match &self.enrollment {
            _ if self.is_revoked => Err(format!("the organizer has revoked {name}")),
            _ if self.kind == Kind::Viewer => Err(format!("{name} is a viewer")),
            Some(first) if first.key != new.key => Err(format!(
                "the invitation of {name} was already used, by the key {}; hint: if that is not your key, ask the \
                 organizer to revoke {name} and invite it again",
                crate::short_fingerprint(&first.key)
            )),
            Some(first) if first.validates_only != new.validates_only => Err(format!(
                "{name} enrolled {} `--validate-only`; hint: to change that, ask the organizer for a new invitation",
                if first.validates_only { "with" } else { "without" }
            )),
            _ => {
                self.enrollment = Some(new);
                Ok(())
            }
        }
    }
}
