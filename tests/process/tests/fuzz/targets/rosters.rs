//! The roster of a study.

use std::hint::black_box;

use windlass_common::ids::WorkerId;
use windlass_study::{ROSTER_FILE, Roster};
use windlass_transport::Role;

use super::invitations::create_study;

pub(crate) fn examples() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().unwrap();
    create_study(directory.path());
    let roster = std::fs::read_to_string(directory.path().join(ROSTER_FILE)).unwrap()
        + r#"{"event":"enrolled","number":0,"key":"0a1b","validates_only":false,"expires":1800000000}
{"event":"enrolled","number":1,"key":"2c3d","validates_only":false,"expires":1800000000}
{"event":"enrolled","number":0,"key":"0a1b","validates_only":false,"expires":1900000000}
{"event":"revoked","number":1}
{"event":"delivered","number":0,"model":"4e5f"}
"#;
    vec![roster.into_bytes()]
}

pub(crate) fn check(input: &[u8]) -> bool {
    Roster::parse(input)
        .inspect(|roster| drop(black_box(roster.admit(Role::Worker(WorkerId(1)), "2c3d"))))
        .is_ok()
}
