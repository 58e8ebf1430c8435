//! Chooses the hints that fit a script's entry point.
//!
//! The entry point is guessed from the command and from the text of the files that it names. The guess only words
//! the hint of a command that has already failed.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use windlass_common::plan::{Mode, Plan};

/// The lines at the end of a log that hold a traceback, and whatever libraries print when they exit.
const TRACEBACK_LINES: usize = 100;
const TORCHRUN_VARIABLES: [&str; 4] = ["RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"];
const SPAWN_CALLS: [&str; 3] = ["mp.spawn(", "multiprocessing.spawn(", "torch.multiprocessing import spawn"];

/// The hints for one script.
#[derive(Debug)]
pub(crate) struct ScriptHints {
    entry_point: EntryPoint,
    calls_spawn: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum EntryPoint {
    /// `python -m windlass`.
    Unmodified,
    Join,
    TrainClients,
    Keras,
    Flower,
    Unknown,
}

impl ScriptHints {
    pub(crate) fn new(command: &[OsString]) -> Self {
        let mut line = Vec::from_iter(command.iter().map(|word| word.to_string_lossy())).join(" ");
        line += &read_code(words(&line).filter(|word| word.ends_with(".sh")));
        let files = words(&line).chain(command.iter().filter_map(|word| word.to_str()));
        let source = read_code(files.filter(|word| word.ends_with(".py")))
            + &read_code(modules(&line).map(|module| module.replace('.', "/") + ".py"));
        Self::from_text(&line, &source)
    }

    /// For a script that has exited normally without joining.
    pub(crate) fn never_joined(&self) -> String {
        let hint = match self.entry_point {
            _ if self.calls_spawn => return self.replace_spawn(),
            EntryPoint::Unmodified => {
                "Windlass looked for a step of a PyTorch optimizer, a process group and a call of Keras's `fit()`; \
                 check that the script reaches one of these in its main process"
            }
            EntryPoint::Join => "check that the script reaches its call of `join()`",
            EntryPoint::TrainClients => "check that the script reaches its call of `train_clients()`",
            EntryPoint::Keras => {
                "Windlass looked for a call of `fit()` with `windlass.keras.Share()` among its callbacks; add that, or \
                 run the script with `python -m windlass`"
            }
            EntryPoint::Flower => {
                "check that the ServerApp starts a strategy or sends a message, and run the app with `windlass flower`"
            }
            EntryPoint::Unknown => {
                "call windlass.torch.join, windlass.jax.join, windlass.join or windlass.train_clients, use the \
                 windlass.keras.Share callback, or run a PyTorch or Keras script with `python -m windlass`"
            }
        };
        hint.to_owned()
    }

    /// For a script that has failed before joining, if its log shows that it expects another launcher.
    pub(crate) fn crashed(&self, log: &str) -> Option<String> {
        let last = || log.lines().rev().take(TRACEBACK_LINES);
        let lacks_variable = last()
            .any(|line| line.contains("Error") && TORCHRUN_VARIABLES.iter().any(|name| line.contains(name)));
        let has_spawned = last().any(|line| line.contains("torch/multiprocessing/spawn.py"));
        if has_spawned || self.calls_spawn && (lacks_variable || log.contains("EADDRINUSE")) {
            return Some(self.replace_spawn());
        }
        let hint = match self.entry_point {
            EntryPoint::Join => "add `--nproc-per-worker N`, which sets the variables of torchrun",
            EntryPoint::Unknown => {
                "start a script that is written for torchrun with `python -m windlass train.py`, or add \
                 `--nproc-per-worker N` if it calls `windlass.torch.join`"
            }
            _ => return None,
        };
        lacks_variable.then(|| hint.to_owned())
    }

    /// For `--target` with a script that has no evaluation function.
    pub(crate) fn unevaluated_target(&self, plan: &Plan) -> String {
        match self.add_evaluation(plan) {
            Some(remedy) => format!("{remedy}, or remove `--target`"),
            None => "remove `--target`, and have the script decide when to stop".to_owned(),
        }
    }

    /// For a comparison of a script that reports no metric.
    pub(crate) fn missing_metric(&self, plan: &Plan) -> String {
        let evaluation = match self.add_evaluation(plan) {
            Some(remedy) if plan.training.share.is_none() => return remedy.to_owned(),
            remedy => remedy.map(|remedy| format!("{remedy}, ")).unwrap_or_default(),
        };
        format!(
            "turn on the trainer's validation, call `windlass.log(val_loss=...)`, {evaluation}or match a \
             printed number with `--metric-pattern`"
        )
    }

    fn from_text(command: &str, source: &str) -> Self {
        let runs = |name| modules(command).any(|module| module == name);
        let has = |parts: &[&str]| parts.iter().any(|part| source.contains(part));
        let candidates = [
            (EntryPoint::Unmodified, runs("windlass")),
            (EntryPoint::TrainClients, has(&["train_clients("])),
            (
                EntryPoint::Flower,
                runs("windlass.flower") || has(&["windlass.flower", "import flwr", "from flwr "]),
            ),
            (EntryPoint::Join, has(&["windlass.join(", "windlass.torch.join(", "windlass.jax.join("])),
            (EntryPoint::Keras, has(&["windlass.keras"]) || has(&["keras"]) && has(&[".fit("])),
        ];
        let found = candidates.into_iter().find_map(|(entry_point, fits)| fits.then_some(entry_point));
        Self { entry_point: found.unwrap_or(EntryPoint::Unknown), calls_spawn: has(&SPAWN_CALLS) }
    }

    /// How the script gets an evaluation function, if it can have one.
    fn add_evaluation(&self, plan: &Plan) -> Option<&'static str> {
        match self.entry_point {
            _ if plan.is_process_group() || plan.clients.driven_by_app => None,
            EntryPoint::Unmodified => None,
            EntryPoint::Flower => Some("give the app's strategy an `evaluate_fn`"),
            _ if plan.training.share.is_none() => Some("pass `evaluate=` to `train_clients()`"),
            EntryPoint::Join if matches!(plan.mode, Mode::Fedavg(_)) => {
                Some("pass `validate=` or `evaluate=` to `join()`")
            }
            EntryPoint::Join => Some("pass `evaluate=` to `join()`"),
            EntryPoint::Keras => Some("give `windlass.keras.Share()` an evaluation function"),
            EntryPoint::TrainClients | EntryPoint::Unknown => Some("give Windlass an evaluation function"),
        }
    }

    fn replace_spawn(&self) -> String {
        let launch = match self.entry_point {
            EntryPoint::Unmodified => "",
            EntryPoint::Join => ", which `--nproc-per-worker N` sets",
            _ => ", and run the script with `python -m windlass`",
        };
        format!(
            "the launcher starts one process per rank, so instead of `mp.spawn`, call the function directly \
             with the environment variables RANK and WORLD_SIZE{launch}"
        )
    }
}

fn words(command: &str) -> impl Iterator<Item = &str> {
    command.split_whitespace().map(|word| word.trim_matches(['"', '\'']))
}

/// The Python modules that a command runs with `-m`.
fn modules(command: &str) -> impl Iterator<Item = &str> {
    words(command).zip(words(command).skip(1)).filter_map(|(before, word)| {
        let follows_flag = before.starts_with('-') && !before.starts_with("--") && before.ends_with('m');
        if follows_flag { Some(word) } else { word.strip_prefix("-m") }
    })
}

/// The lines of those files that can be read, except for comments.
fn read_code(files: impl Iterator<Item = impl AsRef<Path>>) -> String {
    let texts = Vec::from_iter(files.filter(|file| file.as_ref().is_file()).flat_map(fs::read_to_string));
    let lines = texts.iter().flat_map(|text| text.lines()).filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(|line| ["\n", line]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::script_plan;

    fn all_hints(command: &str, source: &str, plan: &Plan) -> String {
        let hints = ScriptHints::from_text(command, source);
        let crashed = hints.crashed("KeyError: 'RANK'").unwrap_or_default();
        [hints.never_joined(), crashed, hints.unevaluated_target(plan), hints.missing_metric(plan)].join("\n")
    }

    #[test]
    fn only_a_script_that_calls_join_is_advised_its_arguments() {
        let mut plan = script_plan("", "average");
        for (command, source, is_advised) in [
            ("python a.py", "windlass.torch.join(model)", true),
            ("python a.py", "windlass.keras.Share()", false),
            ("python a.py", "os.path.join(a, b)", false),
            ("python -m windlass a.py", "", false),
            ("python -m windlass.flower app", "", false),
        ] {
            assert_eq!(
                all_hints(command, source, &plan).contains("evaluate="),
                is_advised,
                "{command} {source}"
            );
        }
        plan.training.process_group = Some(Default::default());
        assert!(!all_hints("python a.py", "", &plan).contains("evaluat"));
    }

    #[test]
    fn the_module_is_advised_only_to_a_command_without_it() {
        let plan = script_plan("", "average");
        for source in ["", "mp.spawn(train)"] {
            assert!(all_hints("python a.py", source, &plan).contains("-m windlass"));
            for flags in ["-m windlass", "-um windlass", "-u -mwindlass"] {
                assert!(!all_hints(&format!("python {flags} a.py"), source, &plan).contains("-m windlass"));
            }
        }
    }

    #[test]
    fn spawn_is_blamed_only_for_failures_that_involve_it() {
        let [direct, imported] =
            ["mp.spawn(train)", ""].map(|source| ScriptHints::from_text("python a.py", source));
        assert!(direct.never_joined().contains("mp.spawn"));
        assert!(direct.crashed("name: EADDRINUSE").unwrap().contains("mp.spawn"));
        assert!(imported.crashed("File torch/multiprocessing/spawn.py").unwrap().contains("mp.spawn"));
        assert_eq!(direct.crashed("FileNotFoundError: data.csv"), None);
        assert_eq!(imported.crashed("name: EADDRINUSE"), None);
    }
}
