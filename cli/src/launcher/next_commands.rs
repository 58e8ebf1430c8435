//! Suggests the commands that resume a run, or start it over.

use std::ffi::OsString;

use windlass_common::exit::{Exit, FailureKind};
use windlass_common::plan::Plan;
use windlass_process::{Failure, shell};

use super::prepare::PreparedRun;
use super::supervisor::RunOutcome;
use crate::config::{Planned, RunConfig, lower_lr_flag};

/// The hint of a run that has failed or was interrupted.
pub(super) fn hints(failure: &Failure, run: &PreparedRun, outcome: &RunOutcome) -> Vec<String> {
    let PreparedRun { planned: Planned { plan, .. }, config, options, .. } = run;
    let resume = resume_hint(failure, run, outcome);
    let has_lost_script = config.workload.script().is_some()
        && outcome.restarts.has_lost_process
        && failure.exit == Exit::Run
        && failure.kind.is_none();
    if !has_lost_script || options.is_compared {
        return Vec::from_iter(resume);
    }
    let start_over = match (options.node.is_some(), config.given.has("resume")) {
        (true, _) => "to start over, run the same command with a new run directory on every node".to_owned(),
        (false, true) => {
            "to start over, repeat the command that began the run, with a new run directory".to_owned()
        }
        (false, false) => format!("start over with: {}", new_run_command(config, plan)),
    };
    let hints = match outcome.has_obstacle {
        false => [resume, Some(start_over), None],
        true => {
            let caveat = "a resumed script may repeat steps, and overwrite files such as its best model";
            let resume = resume.map(|hint| match plan.is_process_group() {
                true => hint,
                false => format!("{caveat}; {hint}"),
            });
            let restarts = "to restart such a script automatically, pass `--restarts 2`".to_owned();
            [Some(start_over), resume, Some(restarts)]
        }
    };
    hints.into_iter().flatten().collect()
}

/// The command of this process for a new run directory, with the seed of its run.
pub(crate) fn new_run_command(config: &RunConfig, plan: &Plan) -> String {
    let seed = config.has_random_seed().then_some(plan.seed);
    let mut words = for_new_run(std::env::args_os().skip(1), seed);
    let flags_end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    let has_step_time =
        words[..flags_end].iter().any(|word| word.to_string_lossy().starts_with("--step-time"));
    if let Some(measured) = plan.heterogeneity.step_time.filter(|_| !has_step_time) {
        words.splice(flags_end..flags_end, ["--step-time".into(), measured.to_string().into()]);
    }
    shell::command_line(words)
}

/// Omits the flags that name the run's directory, and adds the seed.
fn for_new_run(mut arguments: impl Iterator<Item = OsString>, seed: Option<u64>) -> Vec<OsString> {
    let (mut flags, mut script) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy();
        match text.split_once('=').map_or((&*text, false), |(flag, _)| (flag, true)) {
            ("--run-dir" | "--name", true) => {}
            ("--run-dir" | "--name", false) => drop(arguments.next()),
            ("--", false) => script.extend([argument].into_iter().chain(&mut arguments)),
            _ => flags.push(argument),
        }
    }
    flags.extend(seed.into_iter().flat_map(|seed| ["--seed".into(), seed.to_string().into()]));
    [flags, script].concat()
}

/// How to resume a run, unless it would fail in the same way.
fn resume_hint(failure: &Failure, run: &PreparedRun, outcome: &RunOutcome) -> Option<String> {
    let PreparedRun { planned: Planned { plan, .. }, directory, config, options, .. } = run;
    if options.is_compared {
        return Some("run the same command again to reuse the finished runs".to_owned());
    }
    if plan.clients.driven_by_app || config.is_simulation() {
        return None;
    }
    let is_joined = options.node.is_some();
    let mut unstored = options.unstored_arguments();
    if failure.kind == Some(FailureKind::CannotOverlap) {
        unstored = unstored.replacen(" --overlap", "", 1);
    }
    let (run, arguments) = (shell::path(directory), unstored + &config.code_arguments());
    if failure.kind == Some(FailureKind::Diverged) {
        // A script sets its own learning rate.
        let can_lower = !is_joined && config.workload.script().is_none();
        return can_lower.then(|| {
            format!("resume with: windlass train --resume {run} {}{arguments}", lower_lr_flag(plan))
        });
    }
    let caveat = if plan.is_process_group() {
        "the script starts over unless it loads its own checkpoint; "
    } else {
        ""
    };
    outcome.can_resume.then(|| match is_joined {
        true => format!("{caveat}to resume, run the same command again on every node"),
        false => format!("{caveat}resume with: windlass train --resume {run}{arguments}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_run_keeps_the_seed_and_the_arguments_of_the_script_but_not_the_directory() {
        let command = "train --run-dir a --workers 3 --name=b -- python train.py --name c";
        let arguments = for_new_run(command.split(' ').map(OsString::from), Some(7));
        let expected = "windlass train --workers 3 --seed 7 -- python train.py --name c";
        assert_eq!(shell::command_line(arguments), expected);
    }
}
