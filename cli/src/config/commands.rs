//! Decides which of the flags of `train` the other commands take, and so which ones their help lists.

use clap::ValueEnum;
use windlass_hosts::HostFlags;
use windlass_process::{Failure, Outcome};
use windlass_runs::ModeName;

use super::rules::{Scope, rule_of};
use crate::args::{self, Flag, Given, SERVE_CHANGEABLE, SERVE_FIXED, is_listed};

/// The flags that the measurement of `bench machine` depends on.
const OF_MEASUREMENT: &str = "plan model data label-column drop-column categories scale missing decimal classes \
                              validation feature-noise mode workers servers shards-per-server no-shared-memory \
                              compute-threads batch-size optimizer weight-decay push-codec pull-codec";

/// The hint for a flag that a command always rejects, or `None` if the command can take it.
fn rejection(command: &str, flag: &str) -> Option<&'static str> {
    Some(match (command, flag) {
        ("join" | "flower", _) if HostFlags::NAMES.contains(&flag) => {
            "only `train` and `compare` run on hosts"
        }
        ("join", "resume" | "run-dir" | "name") => "RUN names the run, and repeating the command resumes it",
        ("join", "simulate") => "a simulated cluster runs on one machine, so use `windlass train`",
        ("flower", "nproc-per-worker") => "a Flower client is one process, so raise `--workers` instead",
        ("flower", "partition") => "each client loads its own data, so partition it in the app",
        ("flower", "rounds") => "the ServerApp decides the rounds, so use `--run-config`",
        ("compare", "mode") => "list the modes with `--modes`",
        ("compare", "staleness") => "add the value to its mode, as in `--modes ssp:4`",
        ("compare", "backup") => "add the value to its mode, as in `--modes sync:1`",
        ("compare", "buffer") => "add the value to its mode, as in `--modes fedbuff:4`",
        ("compare", "variable" | "examples") => "run a custom worker with `windlass train --worker-program`",
        ("serve", "missing") => "each site passes it to `windlass site`",
        ("serve", _) if !is_listed(flag, SERVE_FIXED) && !is_listed(flag, SERVE_CHANGEABLE) => {
            "`windlass serve --help` lists the flags that apply to a study"
        }
        _ => return None,
    })
}

/// Checks that a command can take every flag that the user has typed.
///
/// # Errors
/// Names the first flag that the command always rejects.
pub(crate) fn check_command(command: &str, given: &Given) -> Outcome<()> {
    given.flags().try_for_each(|flag| match rejection(command, flag) {
        Some(hint) => {
            Err(Failure::usage(format!("`--{flag}` cannot be used with `windlass {command}`"))
                .with_hint(hint))
        }
        None => Ok(()),
    })
}

/// Whether some use of a command gives this flag an effect.
fn can_take_effect(command: &str, flag: &str) -> bool {
    let applies_to_app = |mode| {
        let scope = Scope {
            mode,
            is_script: true,
            has_custom_model: true,
            has_lr_placeholder: true,
            family: None,
            has_interval: false,
            in_flight: 1,
        };
        Flag::from_str(flag, false).ok().and_then(rule_of).is_none_or(|rule| rule.check(scope, None).is_ok())
    };
    match (command, flag) {
        _ if rejection(command, flag).is_some() => false,
        ("machine", _) => is_listed(flag, OF_MEASUREMENT),
        ("flower", "clients") => true,
        // An app reads its own data, and decides how long its clients train.
        ("flower", _)
            if is_listed(flag, "classes categorical hash-bits local-epochs sync-every straggler-work") =>
        {
            false
        }
        ("flower", _) => [ModeName::Fedavg, ModeName::Fedbuff].into_iter().any(applies_to_app),
        _ => true,
    }
}

/// The definition of the command line, in which the help of each command omits the flags that it has no use for.
pub(crate) fn command_line() -> clap::Command {
    fn hide_unusable(command: clap::Command) -> clap::Command {
        let name = command.get_name().to_owned();
        command.mut_subcommands(hide_unusable).mut_args(|flag| match flag.get_long() {
            Some(long) if long != "help" && !can_take_effect(&name, long) => flag.hide(true),
            _ => flag,
        })
    }
    hide_unusable(args::command())
}
