//! Resolves the arguments into a [`RunConfig`], validates it, and turns it into a plan.

mod aggregator;
pub(crate) mod budget;
mod columns;
mod commands;
mod data;
mod declaration;
mod dense;
mod family;
mod federated;
mod hashed;
mod hashed_data;
mod hashed_defaults;
mod learning_rate;
mod memory;
pub(crate) mod mnist;
mod model_choice;
mod model_spec;
mod notes;
pub(crate) mod placeholders;
mod plan;
pub(crate) mod privacy;
mod process_group;
mod recommender;
mod resume;
pub(crate) mod rules;
mod run_config;
mod script_hints;
mod settings;
mod simulation;
pub(crate) mod study;
mod table;
mod task;

pub(crate) use aggregator::rule_argument;
pub(crate) use budget::warn_if_never_evaluated;
pub(crate) use commands::{check_command, command_line};
pub(crate) use data::Planned;
pub(crate) use family::{batch_size, lower_lr_flag};
pub(crate) use memory::{Memory, MemoryFloor};
pub(crate) use model_spec::ModelSpec;
pub(crate) use rules::requires_script;
pub(crate) use run_config::{RunConfig, Workload, built_in_name, workload};
pub(crate) use script_hints::ScriptHints;

#[cfg(test)]
mod tests;
