//! Lists the flags of `windlass flower`, which makes a training of a script of them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;

use super::TrainFlags;

pub(super) const EXAMPLES: &str = "\
Examples:
  windlass flower quickstart-pytorch
  windlass flower quickstart-sklearn --clients 20 --run-config num-server-rounds=5 --workers 4
  windlass flower quickstart-sklearn --mode fedbuff
";

/// `windlass flower`
#[derive(Clone, Debug, Args)]
pub(crate) struct FlowerFlags {
    /// Folder of the app, with its pyproject.toml
    #[arg(value_name = "APP")]
    pub(crate) app: PathBuf,
    /// Settings of the app in place of its own, such as 'num-server-rounds=5 local-epochs=2'
    #[arg(
        long,
        value_name = "SETTINGS",
        default_value = "",
        hide_default_value = true,
        help_heading = "A script of your own"
    )]
    pub(crate) run_config: String,
    #[command(flatten)]
    pub(crate) train: TrainFlags,
}

impl FlowerFlags {
    /// The same as a training, whose script runs the app.
    pub(crate) fn training(self) -> TrainFlags {
        let Self { app, run_config, mut train } = self;
        let clients = train.source.recipe.clients.clients.take().unwrap_or(10);
        let mut command: Vec<OsString> = vec![python(), "-m".into(), "windlass.flower".into(), app.into()];
        command.extend([
            "--clients".into(),
            clients.to_string().into(),
            "--run-config".into(),
            run_config.into(),
        ]);
        train.source.command = command;
        train
    }
}

/// The Python that this program was installed with, or else the one in `PATH`.
fn python() -> OsString {
    let beside = std::env::current_exe().ok().map(|program| program.with_file_name("python"));
    beside.filter(|python| Path::exists(python)).map_or_else(|| "python3".into(), OsString::from)
}

/// Apps are federated.
pub(super) fn with_defaults(command: clap::Command) -> clap::Command {
    command.mut_subcommand("flower", |flower| {
        flower
            .mut_arg("mode", |flag| flag.default_value("fedavg"))
            .mut_arg("clients", |flag| {
                flag.help("Number of clients, which Flower calls supernodes [default: 10]")
                    .hide_default_value(true)
            })
            .mut_arg("command", |flag| flag.hide(true))
    })
}
