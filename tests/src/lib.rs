//! Deterministic tests that check that a cluster trains the same model as a single process would.
//!
//! The real cores run without sockets, threads or a real clock, so a seed reproduces any failure.
//!
//! - [`cluster`] connects the cores with in-memory messages. `sim` also simulates the network, the disk and
//!   server faults.
//! - [`oracle`] computes the expected results, and `check` verifies the invariants of a run.
//! - [`scenario`] runs commands from text files against one core.
//!
//! The tests themselves are in `tests/tests`, and the scenario files are in `tests/scenarios`. Each patch in
//! `tests/mutations` deliberately breaks one rule.
//!
//! `WINDLASS_SEED=17` replays one seed, `WINDLASS_SEED_TIMES=20` runs twenty times as many seeds, and
//! `UPDATE_SCENARIOS=1` rewrites the scenario files with the actual output.

pub mod audit;
pub mod check;
pub mod cluster;
pub mod oracle;
pub mod pieces;
pub mod problem;
pub mod scenario;
pub mod seeds;
pub mod sim;
pub mod tables;
