//! The invitations to a study.

use std::path::Path;

use windlass_study::{Invitation, Kind, StudyDirectory};

pub(crate) fn examples() -> Vec<Vec<u8>> {
    create_study(tempfile::tempdir().unwrap().path())
}

pub(crate) fn check(input: &[u8]) -> bool {
    Invitation::parse(&String::from_utf8_lossy(input)).is_ok_and(|invitation| invitation.identity().is_ok())
}

/// Creates a study with a site, a combiner and a viewer, and returns their invitations.
pub(super) fn create_study(directory: &Path) -> Vec<Vec<u8>> {
    let study = StudyDirectory::create(directory, "study", "localhost:7171").unwrap();
    let members = [("oslo", Kind::Site), ("north", Kind::Combiner), ("board", Kind::Viewer)];
    let files = members.map(|(name, kind)| study.invite(&[name.to_owned()], kind, directory).unwrap());
    files.iter().flatten().map(|file| std::fs::read(file).unwrap()).collect()
}
