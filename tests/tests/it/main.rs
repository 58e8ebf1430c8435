//! Tests of the cores in simulated clusters, and of the structure of the source.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

mod checkpoints;
mod ci;
mod equalities;
mod imports;
mod law;
mod plans;
mod scenarios;
mod simulation;
mod slow;
mod tables;
