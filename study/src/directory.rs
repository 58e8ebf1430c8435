//! Keeps the organizer's files of a study: its address, its keys and its roster.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use windlass_common::ids::ServerId;
use windlass_transport::{Identity, PrivateKey, Role, RunAuthority};

use crate::error::StudyError;
use crate::history::Action;
use crate::invitation::{FORMAT, Invitation, Kind};
use crate::roster::{Entry, Line, Roster};
use crate::{files, now_s};

/// The roster's name in the study's directory.
pub const ROSTER_FILE: &str = "roster.jsonl";
const SETTINGS_FILE: &str = "study.toml";
const AUTHORITY_KEY_FILE: &str = "private/authority.key";
const SERVER_KEY_FILE: &str = "private/server.key";
const SERVER_LOCK_FILE: &str = "private/server.lock";
const ROSTER_BYTES_MAX: u64 = 16 << 20;

const DAY: Duration = Duration::from_secs(24 * 3600);
const INVITATION_LIFETIME: Duration = DAY.saturating_mul(7);
/// A viewer's invitation is its only certificate.
const VIEWER_LIFETIME: Duration = DAY.saturating_mul(90);
/// The server gets a new certificate whenever it starts.
const SERVER_LIFETIME: Duration = DAY.saturating_mul(3650);

#[derive(Debug, Serialize, Deserialize)]
struct Settings {
    name: String,
    address: String,
}

/// The directory of a study on its server.
#[derive(Debug)]
pub struct StudyDirectory {
    path: PathBuf,
    settings: Settings,
    /// The fingerprint of the authority's key.
    id: String,
    pub(crate) authority: RunAuthority,
}

impl StudyDirectory {
    /// Makes sure that only this process serves the study, until the returned file is closed.
    ///
    /// # Errors
    /// If another one does, or the directory cannot be written.
    pub fn lock(path: &Path) -> Result<File, StudyError> {
        files::lock(&path.join(SERVER_LOCK_FILE), || {
            format!("another `windlass serve` is using {}", path.display())
        })
    }

    /// Creates a study, or changes the address that its future invitations have.
    ///
    /// # Errors
    /// If its files cannot be read or written.
    pub fn create(path: &Path, name: &str, address: &str) -> Result<Self, StudyError> {
        let mut settings = Settings { name: name.to_owned(), address: address.to_owned() };
        if path.join(SETTINGS_FILE).exists() {
            // The certificates name the study, even if its directory has been renamed.
            settings.name = Self::open(path)?.settings.name;
        } else {
            files::load_or_generate_key(&path.join(AUTHORITY_KEY_FILE))?;
            files::write_private(&path.join(ROSTER_FILE), "")?;
        }
        let text = toml::to_string(&settings).expect("the settings are strings");
        files::write_private(&path.join(SETTINGS_FILE), &text)?;
        Self::open(path)
    }

    /// Opens an existing study.
    ///
    /// # Errors
    /// If there is none, or its files cannot be read.
    pub fn open(path: &Path) -> Result<Self, StudyError> {
        let file = path.join(SETTINGS_FILE);
        if !file.exists() {
            let hint = "create it with `windlass serve` first";
            return Err(StudyError::Usage(format!("{} is not a study; hint: {hint}", path.display())));
        }
        let settings: Settings = toml::from_str(&files::read_small(&file)?)
            .map_err(|error| StudyError::invalid(&file)(error.to_string()))?;
        let key = files::read_small(&path.join(AUTHORITY_KEY_FILE))?;
        let id = PrivateKey::from_pem(&key)?.public().fingerprint();
        let authority = RunAuthority::from_key(&settings.name, &key)?;
        Ok(Self { path: path.to_owned(), settings, id, authority })
    }

    /// The name of the study.
    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// The address that new invitations have.
    pub fn address(&self) -> &str {
        &self.settings.address
    }

    /// A new identity with which the organizer observes and stops the study.
    ///
    /// # Errors
    /// If the system gives no randomness.
    pub fn observer(&self) -> Result<Identity, StudyError> {
        Ok(self.authority.issue(Role::Observer)?)
    }

    /// The server's identity. Its key never changes, so that a restarted server can reset the old connections.
    pub(crate) fn server(&self) -> Result<Identity, StudyError> {
        let key = files::load_or_generate_key(&self.path.join(SERVER_KEY_FILE))?;
        Ok(key.identity(&self.authority.certify(
            Role::Server(ServerId(0)),
            &key.public(),
            SERVER_LIFETIME,
        )?)?)
    }

    /// Reads the roster.
    ///
    /// # Errors
    /// If it cannot be read, or is damaged.
    pub fn roster(&self) -> Result<Roster, StudyError> {
        self.replay(|_, _| {})
    }

    /// Everything that the roster records, oldest first.
    ///
    /// # Errors
    /// As [`Self::roster`].
    pub fn history(&self) -> Result<Vec<Action>, StudyError> {
        let mut actions = Vec::new();
        self.replay(|entry, before| actions.extend(Action::new(entry, before)))?;
        Ok(actions)
    }

    /// Makes a run the current one.
    ///
    /// # Errors
    /// If its name is invalid, or the roster cannot be written.
    pub fn begin_run(&self, run: &str) -> Result<(), StudyError> {
        let changed = self.change(|roster| {
            let is_current = !roster.runs().is_empty() && roster.current_run() == run;
            Ok(if is_current { Vec::new() } else { vec![Line::Started { run: run.to_owned() }] })
        });
        changed.map(drop)
    }

    fn replay(&self, visit: impl FnMut(&Entry, &Roster)) -> Result<Roster, StudyError> {
        let path = self.path.join(ROSTER_FILE);
        let file = File::open(&path).and_then(|file| file.lock_shared().map(|()| file));
        let bytes = files::read_at_most(&file.map_err(StudyError::reading(&path))?, &path, ROSTER_BYTES_MAX)?;
        Roster::replay(&bytes, visit).map_err(StudyError::invalid(&path))
    }

    /// Invites all of these names or none, and writes `NAME.invite` files to `out`. An expired invitation or
    /// certificate of the same name is revoked.
    ///
    /// # Errors
    /// If a name is invalid or taken, the study is full, or a file cannot be written.
    pub fn invite(&self, names: &[String], kind: Kind, out: &Path) -> Result<Vec<PathBuf>, StudyError> {
        let mut invitations = Vec::new();
        self.change(|roster| {
            let (mut draft, mut lines) = (roster.clone(), Vec::new());
            for name in names {
                let expired = draft.find(name).filter(|earlier| earlier.expires() <= now_s());
                let revoked = expired.map(|earlier| Line::Revoked { number: earlier.number });
                let (invitation, invited) = self.invitation(draft.invitees().len() as u32, name, kind)?;
                for line in revoked.into_iter().chain([invited]) {
                    draft.apply(Entry::new(line.clone())).map_err(StudyError::Usage)?;
                    lines.push(line);
                }
                invitations.push((out.join(format!("{name}.invite")), invitation));
            }
            self.check_replaceable(&invitations)?;
            // A file without its line admits nobody, but a line without its file would use up a slot.
            invitations
                .iter()
                .try_for_each(|(path, invitation)| files::write_private(path, &invitation.to_text()))?;
            Ok(lines)
        })?;
        Ok(invitations.into_iter().map(|(path, _)| path).collect())
    }

    /// Only an earlier invitation to the same study may be overwritten.
    fn check_replaceable(&self, invitations: &[(PathBuf, Invitation)]) -> Result<(), StudyError> {
        let is_own = |path: &Path| Invitation::load(path).is_ok_and(|earlier| earlier.study_id == self.id);
        match invitations.iter().find(|(path, _)| path.exists() && !is_own(path)) {
            Some((path, _)) => Err(StudyError::Usage(format!(
                "{} already exists; hint: remove it, or choose another directory with `--out`",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    fn invitation(&self, number: u32, name: &str, kind: Kind) -> Result<(Invitation, Line), StudyError> {
        let (role, lifetime) = match kind {
            Kind::Site | Kind::Combiner => (Role::Invite(number), INVITATION_LIFETIME),
            Kind::Viewer => (Role::Viewer(number), VIEWER_LIFETIME),
        };
        let key = PrivateKey::generate()?;
        let identity = key.identity(&self.authority.certify(role, &key.public(), lifetime)?)?;
        let invitation = Invitation {
            format: FORMAT,
            study: self.settings.name.clone(),
            study_id: self.id.clone(),
            number,
            name: name.to_owned(),
            kind,
            address: self.settings.address.clone(),
            identity: identity.to_pem().to_owned(),
        };
        let expires = now_s() + lifetime.as_secs();
        Ok((
            invitation,
            Line::Invited { name: name.to_owned(), kind, key: key.public().fingerprint(), expires },
        ))
    }

    /// Revokes all of these names or none.
    ///
    /// # Errors
    /// If one is not a member, or the roster cannot be written.
    pub fn revoke(&self, names: &[String]) -> Result<(), StudyError> {
        let changed = self.change(|roster| {
            let revoked = |name: &String| match roster.find(name) {
                Some(invitee) => Ok(Line::Revoked { number: invitee.number }),
                None => Err(StudyError::Usage(format!(
                    "the study has no member named {name:?}; hint: `windlass sites` lists its members"
                ))),
            };
            names.iter().map(revoked).collect()
        });
        changed.map(drop)
    }

    /// Appends the lines that `decide` returns, under a lock and durably. Returns the new roster.
    pub(crate) fn change(
        &self,
        decide: impl FnOnce(&Roster) -> Result<Vec<Line>, StudyError>,
    ) -> Result<Roster, StudyError> {
        let path = self.path.join(ROSTER_FILE);
        let file = OpenOptions::new().read(true).append(true).open(&path);
        let mut file =
            file.and_then(|file| file.lock().map(|()| file)).map_err(StudyError::writing(&path))?;
        let bytes = files::read_at_most(&file, &path, ROSTER_BYTES_MAX)?;
        let (mut roster, mut text) =
            (Roster::parse(&bytes).map_err(StudyError::invalid(&path))?, String::new());
        for entry in decide(&roster)?.into_iter().map(Entry::new) {
            text += &(serde_json::to_string(&entry).expect("an entry has only strings and numbers") + "\n");
            roster.apply(entry).map_err(StudyError::Rejected)?;
        }
        let whole = bytes.iter().rposition(|&byte| byte == b'\n').map_or(0, |at| at as u64 + 1);
        let append = |file: &mut File| -> io::Result<()> {
            file.set_len(whole)?;
            file.write_all(text.as_bytes())
                .and_then(|()| file.sync_data())
                .inspect_err(|_| drop(file.set_len(whole)))
        };
        if !text.is_empty() {
            append(&mut file).map_err(StudyError::writing(&path))?;
        }
        Ok(roster)
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::WorkerId;

    use super::*;

    fn study() -> (tempfile::TempDir, StudyDirectory) {
        let directory = tempfile::tempdir().unwrap();
        let study = StudyDirectory::create(directory.path(), "study", "localhost:7171").unwrap();
        (directory, study)
    }

    fn invite(study: &StudyDirectory, name: &str, kind: Kind) -> Result<Vec<PathBuf>, StudyError> {
        study.invite(&[name.to_owned()], kind, &study.path)
    }

    fn slots(study: &StudyDirectory) -> Vec<Option<u32>> {
        study
            .roster()
            .unwrap()
            .invitees()
            .iter()
            .map(|invitee| invitee.slot.map(|WorkerId(slot)| slot))
            .collect()
    }

    #[test]
    fn slots_are_never_reused_and_viewers_take_none() {
        let (_directory, study) = study();
        invite(&study, "board", Kind::Viewer).unwrap();
        for _ in 0..64 {
            invite(&study, "oslo", Kind::Site).unwrap();
            study.revoke(&["oslo".into()]).unwrap();
        }
        assert!(invite(&study, "lund", Kind::Site).unwrap_err().to_string().contains("at most 64 sites"));
        assert_eq!(slots(&study), Vec::from_iter([None].into_iter().chain((0..64).map(Some))));
    }

    #[test]
    fn a_line_that_a_crash_has_cut_off_is_ignored_and_overwritten() {
        let (_directory, study) = study();
        invite(&study, "oslo", Kind::Site).unwrap();
        let mut file = OpenOptions::new().append(true).open(study.path.join(ROSTER_FILE)).unwrap();
        file.write_all(br#"{"event":"revoked","num"#).unwrap();
        assert!(study.roster().unwrap().find("oslo").is_some());
        invite(&study, "lund", Kind::Site).unwrap();
        assert_eq!(slots(&study), [Some(0), Some(1)]);

        file.write_all(b"damaged\n").unwrap();
        assert!(study.roster().unwrap_err().to_string().contains("line 3"));
    }

    #[test]
    fn a_site_whose_certificate_has_expired_can_be_invited_again() {
        let (_directory, study) = study();
        invite(&study, "oslo", Kind::Site).unwrap();
        let enrolled =
            Line::Enrolled { number: 0, key: "key".into(), validates_only: false, expires: now_s() - 1 };
        study.change(|_| Ok(vec![enrolled])).unwrap();
        invite(&study, "oslo", Kind::Site).unwrap();
        let roster = study.roster().unwrap();
        assert_eq!(roster.find("oslo").unwrap().number, 1);
        assert!(roster.admit(Role::Worker(WorkerId(0)), "key").is_err());
    }

    #[test]
    fn concurrent_invitations_get_distinct_numbers() {
        let (_directory, study) = study();
        let number = |index| {
            let files = invite(&study, &format!("site{index}"), Kind::Site).unwrap();
            (format!("site{index}"), Invitation::load(&files[0]).unwrap().number)
        };
        std::thread::scope(|scope| {
            for thread in Vec::from_iter((0..16).map(|index| scope.spawn(move || number(index)))) {
                let (name, number) = thread.join().unwrap();
                assert_eq!(study.roster().unwrap().find(&name).unwrap().number, number);
            }
        });
    }
}
