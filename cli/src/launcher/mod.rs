//! Starts and supervises the processes of a run, for `train`, `join` and `compare` alike.
//!
//! [`prepare()`] makes the plan and the run directory, and `PreparedRun::execute` trains. Under `windlass join`,
//! rank 0 does both, and the other ranks [`follow`] it.

mod cgroup;
pub(crate) mod checkpoint_request;
mod children;
mod execute;
mod exit_policy;
mod finish;
mod follower;
pub(crate) mod identities;
mod initial_state;
mod json_lines;
pub(crate) mod limit;
mod memory_check;
pub(crate) mod model_history;
mod next_commands;
mod options;
mod piped_data;
mod prepare;
mod processes;
mod programs;
pub(crate) mod rendezvous;
mod restarts;
pub(crate) mod script;
pub(crate) mod signals;
pub(crate) mod study;
mod supervisor;

pub(crate) use execute::source_files;
pub(crate) use follower::follow;
pub(crate) use json_lines::print_summary_line;
pub(crate) use memory_check::limit_tables_to_memory;
pub(crate) use next_commands::new_run_command;
pub(crate) use options::{LaunchOptions, OverlapRequest, Start};
pub(crate) use prepare::{check_target_range, prepare};
pub(crate) use supervisor::{IncompleteRecord, can_roll_back, or_never};
