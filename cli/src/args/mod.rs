//! Lists the commands, and which of their flags exclude each other.

mod checkpoint;
mod compare;
mod dashboard;
mod federated;
mod flower;
mod join;
mod keeping;
mod other_names;
mod recipe;
mod table;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use windlass_common::exit;

use crate::commands::compare::ModeSpec;
pub(crate) use checkpoint::{CheckpointCommand, CheckpointFlags, ExportFlags, VerifyFlags};
pub(crate) use compare::{CompareFlags, ModeRate, Paper, ReproduceFlags, Rows};
pub(crate) use dashboard::DashboardFlags;
pub(crate) use federated::{HostingName, StragglerWorkName, Time, WeightsName};
pub(crate) use flower::FlowerFlags;
pub(crate) use join::JoinFlags;
use keeping::excluded_by_resume;
pub(crate) use keeping::{Changes, KeepingFlags};
pub(crate) use recipe::{
    BatchFlag, Bound, MembershipFlag, ModeName, OwnVariable, RateFlag, RecipeFlags, SourceFlags,
};
pub(crate) use table::ScaleFlag;

/// Trains models on sharded parameter servers over QUIC.
#[derive(Debug, Parser)]
#[command(name = "windlass", version, max_term_width = 110, after_help = exit::HELP)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Reads the flags. A stored plan, and a run that is gone on with, exclude those that they answer.
///
/// # Errors
/// With what clap says of them, which is for people.
pub(crate) fn parse<T: Into<OsString> + Clone>(
    arguments: impl IntoIterator<Item = T>,
) -> Result<Cli, clap::Error> {
    let mut command = flower::with_defaults(join::with_defaults(Cli::command()));
    let matches = command.try_get_matches_from_mut(arguments).map_err(other_names::with_tip)?;
    // Those that take a recipe, as commands or below one.
    let (mut chosen, mut found) = (&mut command, matches.subcommand());
    while let Some((name, given)) = found {
        chosen = chosen.find_subcommand_mut(name).expect("it was found");
        let takes_recipe = given.try_contains_id("model").is_ok();
        if takes_recipe && let Some(text) = contradiction(chosen, given, name == "flower") {
            return Err(chosen.error(ErrorKind::ArgumentConflict, text));
        }
        found = given.subcommand();
    }
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    if let Some((_, given)) = matches.subcommand() {
        let recipe = match &mut cli.command {
            Command::Train(train) => Some(&mut train.source.recipe),
            Command::Join(join) => Some(&mut join.train.source.recipe),
            Command::Plan(plan) => Some(&mut plan.source.recipe),
            _ => None,
        };
        let is_given = |id: &str| given.value_source(id) == Some(ValueSource::CommandLine);
        recipe.into_iter().for_each(|recipe| recipe.spell_out_diloco(is_given));
    }
    match (&mut cli.command, matches.subcommand()) {
        (Command::Train(train), Some((_, given))) => {
            train.changes = Changes::of(train, given);
            train.names_model = given.value_source("model") == Some(ValueSource::CommandLine);
        }
        (Command::Compare(compare), Some((_, given)))
            if !compare.command.is_empty()
                && given.value_source("modes") != Some(ValueSource::CommandLine) =>
        {
            // Few scripts train clients.
            compare.modes.retain(|mode| !mode.is_federated());
        }
        (Command::Flower(flower), Some((_, given))) => {
            flower.train.changes = Changes::of(&flower.train, given)
        }
        (Command::Join(join), Some((_, given))) => join.train.changes = Changes::of(&join.train, given),
        _ => {}
    }
    Ok(cli)
}

/// What cannot be given beside a script.
const DECIDED_BY_SCRIPT: &[&str] = &[
    "model",
    "data",
    "passes",
    "batch",
    "optimizer",
    "weight_decay",
    "rate",
    "schedule",
    "warm_up",
    "plan",
    "worker_program",
    "grid",
    "grid_passes",
    "mode_rates",
    "clients",
    "rounds",
    "partition",
    "local_passes",
    "local_steps",
    "local_rate",
    "local_rate_decay",
    "local_momentum",
    "local_weight_decay",
    "clip_norm",
    "proximal",
    "stragglers",
    "dropout",
    "compute_threads",
];

/// A flag that cannot be given beside a script, `--plan` or `--resume`, and why.
fn contradiction(command: &clap::Command, given: &ArgMatches, is_app: bool) -> Option<String> {
    let is_given = |id: &str| {
        let is_known = command.get_arguments().any(|flag| flag.get_id() == id);
        is_known && given.value_source(id) == Some(ValueSource::CommandLine)
    };
    // The recipe is made of several groups, and clap excludes no group of groups.
    let recipe = KeepingFlags::augment_args(RecipeFlags::augment_args(clap::Command::new("recipe")));
    let is_recipe = |id: &str| recipe.get_arguments().any(|flag| flag.get_id() == id);
    let (is_resumed, is_planned) = (is_given("resume"), is_given("plan"));
    let is_scripted = is_app || is_given("command");
    // What workers have trained by themselves is applied as the flags say.
    let has_rounds = is_given("every") || has_diloco(given);
    let excluded = |id: &str| match id {
        "optimizer" | "rate" | "schedule" | "warm_up" | "weight_decay" if is_scripted && has_rounds => None,
        "clients" if is_app => None,
        _ if is_scripted && DECIDED_BY_SCRIPT.contains(&id) => Some("the script decides that"),
        _ if is_resumed => excluded_by_resume(id),
        _ if is_planned && is_recipe(id) => Some("the plan says that"),
        _ => None,
    };
    command.get_arguments().find_map(|flag| {
        let id = flag.get_id().as_str();
        let why = excluded(id).filter(|_| is_given(id))?;
        let with = match (is_scripted && DECIDED_BY_SCRIPT.contains(&id), is_resumed) {
            (true, _) if is_app => "<APP>",
            (true, _) => "-- <COMMAND>",
            (false, true) => "--resume <RUN_DIR>",
            (false, false) => "--plan <FILE>",
        };
        let flag = flag.get_long().unwrap_or_default();
        Some(format!("the argument '{with}' cannot be used with '--{flag}': {why}\n"))
    })
}

/// Whether this mode is among those that are asked for.
fn has_diloco(given: &ArgMatches) -> bool {
    let mode = given.try_get_one::<ModeName>("mode").ok().flatten();
    let modes = given.try_get_many::<ModeSpec>("modes").ok().flatten();
    mode == Some(&ModeName::Diloco) || modes.into_iter().flatten().any(ModeSpec::is_diloco)
}

const TRAIN_EXAMPLES: &str = "\
Examples:
  windlass train
  windlass train --model cnn --passes 8
  windlass train --model 2nn --mode ssp --staleness 4 --servers 2 --workers 4 --batch 64 --passes 3 --seed 7
  windlass train --mode sync --backup 1 --optimizer momentum:mu=0.9
  windlass train --mode fedavg --model 2nn --clients 100 --fraction 0.1 --local-passes 1 --batch 10 --rounds 100 --workers 2
  windlass train --plan runs/2nn-sync-1/plan.toml
  windlass train --resume runs/2nn-sync-1
  windlass train --resume runs/2nn-sync-1 --servers 3 --workers 5
  windlass train --resume runs/2nn-sync-1 --passes 16 --rate 0.05
  windlass train --from runs/2nn-sync-1 --data mine
  windlass train --workers 2 --mode diloco -- python gpt.py
";
const COMPARE_EXAMPLES: &str = "\
Examples:
  windlass compare --modes sync,async,ssp:4,fedavg,fedbuff --clients 100 --partition shards:2 --target 0.95
  windlass compare --modes sync,ssp:8,async --step-time exp:20ms --workers 4 --passes 1 --model softmax
  windlass compare --rate auto --seeds 3 --clients 100 --target 0.95 --out runs/by-seed
  windlass compare --modes sync,async --workers 4 -- python train.py
";
const REPRODUCE_EXAMPLES: &str = "\
Examples:
  windlass reproduce mcmahan --table 1 --rows 2nn --cell C=0.1,B=10,partition=iid
  windlass reproduce mcmahan --table 1 --rows 2nn --cell B=10 --seeds 3
";
const PLAN_EXAMPLES: &str = "\
Examples:
  windlass plan --model cnn --servers 4 > plan.toml
  windlass plan --model cnn --servers 4 --table
  windlass plan --table -- python train.py
";
const IDENTITIES_EXAMPLES: &str = "\
A run by hand, on one machine or several:
  windlass plan --out plan.toml && windlass identities --out ids --servers 1 --workers 1
  windlass-ps --identity ids/server-0.pem --plan plan.toml --run-dir runs/by-hand
  windlass-worker --identity ids/worker-0.pem --coordinator 127.0.0.1:7171
  windlass watch --identity ids/observer.pem --coordinator 127.0.0.1:7171
";
const CHECKPOINT_EXAMPLES: &str = "\
Examples:
  windlass checkpoint now runs/2nn-sync-1
  windlass checkpoint list runs/2nn-sync-1
  windlass checkpoint verify runs/2nn-sync-1
  windlass checkpoint export runs/2nn-sync-1 --number 12 --to model.safetensors
";
const DRAIN_EXAMPLES: &str = "\
Examples:
  windlass drain 1 runs/2nn-sync-1
  windlass drain 2 host0:7171 --identity ids/observer.pem
";
const BENCH_EXAMPLES: &str = "\
Examples:
  windlass bench machine --model 2nn --mode async --workers 2
  windlass bench machine --plan runs/2nn-async-1/plan.toml
";
const TOP_EXAMPLES: &str = "\
Examples:
  windlass top runs/2nn-sync-1
  windlass top host0:7171 --identity ids/observer.pem
  windlass top runs/2nn-sync-1 --once --json
";

fn help(examples: &str) -> String {
    format!("{examples}\n{}", exit::HELP)
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Train a model here: starts servers and workers on free ports, shows the progress, scores the result
    #[command(after_help = help(TRAIN_EXAMPLES))]
    Train(Box<TrainFlags>),
    /// Take part in a training over several machines: the same command on each, started by srun, mpirun or an Indexed Job
    #[command(after_help = help(join::EXAMPLES))]
    Join(Box<JoinFlags>),
    /// Train in several modes under the same conditions, and report what each gains and loses
    #[command(after_help = help(COMPARE_EXAMPLES))]
    Compare(Box<CompareFlags>),
    /// Train a Flower app as it stands, by federated averaging on these servers
    #[command(after_help = help(flower::EXAMPLES))]
    Flower(Box<FlowerFlags>),
    /// Repeat the experiments of a paper, and set the figures beside its own
    #[command(after_help = help(REPRODUCE_EXAMPLES))]
    Reproduce(ReproduceFlags),
    /// Check flags and write the plan of a run, with the placement of its model, without starting anything
    #[command(after_help = help(PLAN_EXAMPLES))]
    Plan(Box<PlanFlags>),
    /// Score the result of a run on the test data
    #[command(after_help = exit::HELP)]
    Eval(EvalFlags),
    /// Write the class and its probability for each row of a CSV file, as CSV
    #[command(after_help = exit::HELP)]
    Predict(PredictFlags),
    /// Make the identities (certificates and keys) of a run whose processes are started by hand
    #[command(after_help = help(IDENTITIES_EXAMPLES))]
    Identities(IdentitiesFlags),
    /// Show the progress of a run in lines, and end as it ends
    #[command(after_help = exit::HELP)]
    Watch(WatchFlags),
    /// Keep a checkpoint of a run now; list, verify or export those that it has
    #[command(after_help = help(CHECKPOINT_EXAMPLES))]
    Checkpoint(CheckpointFlags),
    /// Empty a server of a run with standbys (--replicas 1) without stopping the training, so that it may be ended
    #[command(after_help = help(DRAIN_EXAMPLES))]
    Drain(DrainFlags),
    /// Show a run live: its workers and shards, who waits for whom, what is wrong and what to do. The key q ends it
    #[command(after_help = help(TOP_EXAMPLES))]
    Top(TopFlags),
    /// Show runs in a browser, while they train and afterwards
    #[command(after_help = help(dashboard::EXAMPLES))]
    Dashboard(DashboardFlags),
    /// Measure what this machine can do at best, for runs to be set beside it
    #[command(after_help = help(BENCH_EXAMPLES))]
    Bench(BenchFlags),
}

/// `windlass bench`
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchFlags {
    #[command(subcommand)]
    pub(crate) what: BenchCommand,
}

/// What is measured.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure for some seconds, with every core, the processor time that a push of such a training costs at least: its
    /// gradient, its bytes over bare QUIC, its codecs and the update. The figures are kept, and trainings with the same flags say
    /// at their end how near they came to them
    #[command(after_help = help(BENCH_EXAMPLES))]
    Machine(Box<SourceFlags>),
}

/// A run that is under way.
#[derive(Clone, Debug, Args)]
pub(crate) struct RunFlags {
    /// Directory of a run of `windlass train` or `windlass join`, or HOST:PORT of server 0 of any run
    #[arg(value_name = "ADDRESS")]
    pub(crate) address: String,
    /// Identity file of an observer of the run [default: that of the run directory; with HOST:PORT the text in
    /// WINDLASS_IDENTITY]
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

/// `windlass drain`
#[derive(Clone, Debug, Args)]
pub(crate) struct DrainFlags {
    /// Number of the server; server 0 has the coordinator and cannot be emptied
    #[arg(value_name = "SERVER")]
    pub(crate) server: u32,
    #[command(flatten)]
    pub(crate) run: RunFlags,
}

/// `windlass train`
#[derive(Clone, Debug, Args)]
pub(crate) struct TrainFlags {
    #[command(flatten)]
    pub(crate) source: SourceFlags,
    /// Go on with the run in this directory from its newest sound checkpoint, or from its beginning if it has none. Other
    /// numbers of servers, shards and workers are possible, another --rate and --schedule, and more --passes in all, also
    /// of a run that is finished
    #[arg(long, value_name = "RUN_DIR", help_heading = "This run")]
    pub(crate) resume: Option<PathBuf>,
    /// Begin with the values of this model, a file or the directory of a finished run, whose classes and columns the data are
    /// matched to [default: random values]
    #[arg(long, value_name = "MODEL", help_heading = "This run")]
    pub(crate) from: Option<PathBuf>,
    /// Whether --model was given
    #[arg(skip)]
    pub(crate) names_model: bool,
    /// The place of this machine among those that run a script together
    #[arg(skip)]
    pub(crate) rank: Option<u32>,
    /// Where checkpoints are kept: a folder, or s3://BUCKET/PREFIX [default: the folder checkpoints of the run directory;
    /// with --resume, where they were]
    #[arg(long, value_name = "LOCATION", help_heading = "Checkpoints")]
    pub(crate) checkpoints: Option<String>,
    /// What --resume changes of the plan
    #[arg(skip)]
    pub(crate) changes: Changes,
    /// Directory for what the run leaves: plan, events, model, summary, logs of the processes [default: runs/NAME]
    #[arg(long, value_name = "DIR", help_heading = "This run")]
    pub(crate) run_dir: Option<PathBuf>,
    /// End when the test accuracy has reached this, from 0 to 1
    #[arg(long, value_name = "ACCURACY", help_heading = "This run")]
    pub(crate) target: Option<f64>,
    /// How often each worker that dies is restarted; where checkpoints are kept, each server too
    #[arg(long, value_name = "TIMES", default_value_t = 2, help_heading = "This run")]
    pub(crate) restarts: u32,
    /// How long each process tries to reach the coordinator, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, help_heading = "This run",
          value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) connect_deadline: u64,
    /// Show the run in a browser, at the address that is printed, until it ends
    #[arg(long, help_heading = "This run")]
    pub(crate) dashboard: bool,
    /// Show no progress, only the closing summary
    #[arg(long, short, help_heading = "This run")]
    pub(crate) quiet: bool,
    /// Print a JSON object per line: one for each evaluation, as soon as it is made, and a last one with the summary;
    /// docs/formats.md tells their fields
    #[arg(long, help_heading = "This run")]
    pub(crate) json: bool,
}

/// `windlass plan`
#[derive(Clone, Debug, Args)]
pub(crate) struct PlanFlags {
    #[command(flatten)]
    pub(crate) source: SourceFlags,
    /// Write the plan to this file, which must not exist yet, instead of standard output
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub(crate) out: Option<PathBuf>,
    /// Write the table of the placement to standard output, and the plan only to the file of --out [without it: the
    /// table goes to standard error]
    #[arg(long, help_heading = "Output")]
    pub(crate) table: bool,
}

/// `windlass eval`
#[derive(Clone, Debug, Args)]
pub(crate) struct EvalFlags {
    /// Directory of a finished run
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// Folder with test data, or a CSV file, all rows of which are scored [default: the test data of the run]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
    /// Add the figures of each class
    #[arg(long)]
    pub(crate) by_class: bool,
    /// Print one JSON object instead of words
    #[arg(long)]
    pub(crate) json: bool,
}

/// `windlass predict`
#[derive(Clone, Debug, Args)]
pub(crate) struct PredictFlags {
    /// Directory of a finished run
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// CSV file with the columns that the run was trained on; it needs no labels
    #[arg(long, value_name = "FILE")]
    pub(crate) data: PathBuf,
}

/// `windlass identities`
#[derive(Clone, Debug, Args)]
pub(crate) struct IdentitiesFlags {
    /// Directory for the files server-N.pem, worker-N.pem and observer.pem; those that exist are never replaced
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// Number of server processes
    #[arg(long, value_name = "COUNT", default_value_t = 2,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(windlass_common::plan::SERVERS_MAX)))]
    pub(crate) servers: u32,
    /// Number of worker processes
    #[arg(long, value_name = "COUNT", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(windlass_common::plan::WORKERS_MAX)))]
    pub(crate) workers: u32,
    /// Name that the certificate of the run's authority carries
    #[arg(long, value_name = "RUN", default_value = "by-hand")]
    pub(crate) name: String,
}

/// `windlass watch`
#[derive(Clone, Debug, Args)]
pub(crate) struct WatchFlags {
    /// Directory of a run of `windlass train` or `windlass join`
    #[arg(value_name = "RUN", required_unless_present = "coordinator", conflicts_with = "coordinator")]
    pub(crate) run: Option<String>,
    /// Address of server 0, for a run that was started by hand
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) coordinator: Option<String>,
    /// Identity file of an observer of the run [default: that of RUN; with HOST:PORT the text in WINDLASS_IDENTITY]
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
    /// Folder or CSV file with the run's data, to evaluate its snapshots here [default: no evaluation]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
    /// How long to wait for the coordinator and all servers, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) connect_deadline: u64,
    /// Show no progress, only the outcome
    #[arg(long, short)]
    pub(crate) quiet: bool,
}

/// `windlass top`
#[derive(Clone, Debug, Args)]
pub(crate) struct TopFlags {
    #[command(flatten)]
    pub(crate) run: RunFlags,
    /// Print how the run stands now, and end
    #[arg(long)]
    pub(crate) once: bool,
    /// Print one JSON object per line instead of a screen, one a second; docs/formats.md tells its fields
    #[arg(long)]
    pub(crate) json: bool,
    /// How long to wait for the coordinator, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) connect_deadline: u64,
}

#[cfg(test)]
mod tests;
