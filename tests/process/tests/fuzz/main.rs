//! Feeds corrupted wire messages, invitations and rosters to their parsers, which must neither panic nor allocate much.
//!
//! Each test tries 100,000 inputs. With `WINDLASS_SEED_TIMES=100` it tries ten million.

#![allow(
    unsafe_code,
    reason = "measuring memory requires an allocator, which passes all requests to the system's"
)]
#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::hint::black_box;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rkyv::util::AlignedVec;
use windlass_common::ids::WorkerId;
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Envelope, Header};
use windlass_process_tests::messages::{corrupt, one_of_each};
use windlass_study::{Invitation, Kind, ROSTER_FILE, Roster, StudyDirectory};
use windlass_tests::seeds::seeds;
use windlass_transport::Role;

const SEEDS: u64 = 100;
const INPUTS_PER_SEED: u64 = 1000;
/// The most bytes that a parser may allocate in total for one input. No input is larger than a few kilobytes.
const ALLOCATED_MAX: usize = 1 << 20;

thread_local! {
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

// SAFETY: every request goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get().saturating_add(layout.size()));
        // SAFETY: as above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Calls `parse`, which returns whether its input is valid, with corrupted copies of the examples.
fn fuzz(examples: &[Vec<u8>], parse: impl Fn(&[u8]) -> bool) {
    assert!(examples.iter().all(|example| parse(example)));
    let (mut inputs, mut valid, mut allocated_max) = (0_u64, 0, 0);
    for seed in seeds(SEEDS) {
        let mut rng = Rng::new(seed, RngPurpose::Disturbance);
        for _ in 0..INPUTS_PER_SEED {
            let mut input = examples[rng.below(examples.len() as u64) as usize].clone();
            corrupt(&mut input, &mut rng);
            ALLOCATED.set(0);
            let parsed = catch_unwind(AssertUnwindSafe(|| parse(&input)));
            allocated_max = allocated_max.max(ALLOCATED.get());
            assert!(
                parsed.is_ok() && allocated_max <= ALLOCATED_MAX,
                "seed {seed}, {allocated_max} bytes: {input:?}"
            );
            (inputs, valid) = (inputs + 1, valid + u64::from(parsed.unwrap()));
        }
    }
    println!("{inputs} inputs, {valid} of them valid; at most {allocated_max} bytes allocated for one");
    assert!(0 < valid && valid < inputs && allocated_max > 0);
}

/// A study with a site, a combiner and a viewer, and their invitations.
fn study(directory: &std::path::Path) -> Vec<Vec<u8>> {
    let study = StudyDirectory::create(directory, "study", "localhost:7171").unwrap();
    let members = [("oslo", Kind::Site), ("north", Kind::Combiner), ("board", Kind::Viewer)];
    let files = members.map(|(name, kind)| study.invite(&[name.to_owned()], kind, directory).unwrap());
    files.iter().flatten().map(|file| std::fs::read(file).unwrap()).collect()
}

#[test]
fn wire_messages() {
    let encode = |header: &Header| {
        let mut bytes = AlignedVec::new();
        header.encode(&mut bytes).map(|()| bytes.to_vec()).unwrap()
    };
    let examples =
        Vec::from_iter(one_of_each().into_iter().map(|body| encode(&Envelope::default().header(body))));
    fuzz(&examples, |input| {
        let decoded = Header::decode(input);
        decoded
            .inspect(|header| {
                drop(black_box((header.body.name(), header.body.payload_bytes(), encode(header))))
            })
            .is_ok()
    });
}

#[test]
fn invitations() {
    fuzz(&study(tempfile::tempdir().unwrap().path()), |input| {
        Invitation::parse(&String::from_utf8_lossy(input))
            .is_ok_and(|invitation| invitation.identity().is_ok())
    });
}

#[test]
fn rosters() {
    let directory = tempfile::tempdir().unwrap();
    study(directory.path());
    let roster = std::fs::read_to_string(directory.path().join(ROSTER_FILE)).unwrap()
        + r#"{"event":"enrolled","number":0,"key":"0a1b","validates_only":false,"expires":1800000000}
{"event":"enrolled","number":1,"key":"2c3d","validates_only":false,"expires":1800000000}
{"event":"enrolled","number":0,"key":"0a1b","validates_only":false,"expires":1900000000}
{"event":"revoked","number":1}
{"event":"delivered","number":0,"model":"4e5f"}
"#;
    fuzz(&[roster.into_bytes()], |input| {
        Roster::parse(input)
            .inspect(|roster| drop(black_box(roster.admit(Role::Worker(WorkerId(1)), "2c3d"))))
            .is_ok()
    });
}
