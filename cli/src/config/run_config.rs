//! Holds the resolved settings of one run.

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use windlass_common::codec::Codec;
use windlass_common::plan::{CUSTOM_MODEL, Cadence, Checkpoints, LogRetention, Plan};
use windlass_process::{Failure, Outcome, remark, shell};
use windlass_ps::aggregator::rule::python;
use windlass_runs::ModeName;
use windlass_runs::run_dir::{read_plan, script_name};
use windlass_worker::data::built_in::MNIST;
use windlass_worker::data::is_table;

use super::budget::Budget;
use super::model_spec::ModelSpec;
use super::placeholders;
use crate::args::{Flag, FlowerFlags, Given, LearningRate, MembershipFlag, SourceFlags, TrainingFlags};

/// The default learning rate grows with the number of gradients per step, up to this factor.
pub(super) const LR_FACTOR_MAX: u32 = 4;
/// The model for data with the shape of MNIST, and the placeholder until the data is loaded.
pub(super) const DEFAULT_MODEL: &str = "2nn";
/// The number of clients of a Flower app, unless `--clients` is given.
const FLOWER_CLIENTS: u32 = 10;
/// A random seed is below this, so that it fits in an int32 even after a script has added its rank.
const RANDOM_SEEDS: u64 = 1 << 30;

/// What the workers of a run execute.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Workload {
    /// `windlass-worker`, which trains a built-in model.
    BuiltIn,
    /// A user's script, which declares its model when it joins.
    Script { command: Vec<OsString> },
    /// A user's worker program. Without `model`, it trains a built-in model or that of a stored plan.
    Executable { program: PathBuf, model: Option<Box<ModelSpec>> },
}

impl Workload {
    /// The command of a script.
    pub(crate) fn script(&self) -> Option<&[OsString]> {
        if let Self::Script { command } = self { Some(command) } else { None }
    }

    /// The path of a user's worker program.
    pub(crate) fn program(&self) -> Option<&Path> {
        if let Self::Executable { program, .. } = self { Some(program) } else { None }
    }

    /// The command that the workers run, unless it is the built-in one.
    pub(crate) fn command(&self) -> Vec<String> {
        let words = self.script().unwrap_or_default().iter().map(OsString::as_os_str);
        words
            .chain(self.program().map(Path::as_os_str))
            .map(|word| word.to_string_lossy().into_owned())
            .collect()
    }

    /// The arguments that select this workload, with a leading space, for the end of a command line.
    pub(crate) fn arguments(&self) -> String {
        match self {
            Self::BuiltIn => String::new(),
            Self::Script { command } => command
                .iter()
                .fold(" --".to_owned(), |line, word| format!("{line} {}", shell::path(word.as_ref()))),
            Self::Executable { program, .. } => format!(" --worker-program {}", shell::path(program)),
        }
    }

    /// Replaces `{lr}` in a script's command. If it does, returns the learning rate and the previous command.
    pub(crate) fn fill_lr(&mut self, lr: Option<f64>) -> Option<(f64, Vec<String>)> {
        let before = self.command();
        let Self::Script { command } = self else { return None };
        let lr = lr.filter(|_| placeholders::has(command, placeholders::LR))?;
        placeholders::fill(command, placeholders::LR, lr);
        Some((lr, before))
    }

    /// Whether the workload brings its own model.
    pub(crate) fn has_custom_model(&self) -> bool {
        matches!(self, Self::Script { .. } | Self::Executable { model: Some(_), .. })
    }
}

/// Everything that decides the plan of a run.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    pub(crate) workload: Workload,
    /// The training flags, with presets expanded.
    pub(crate) settings: TrainingFlags,
    /// The flags that the user typed.
    pub(crate) given: Given,
    /// Whether the mode was given as the `diloco` preset.
    pub(super) is_diloco: bool,
    pub(super) checkpoints: Checkpoints,
    pub(super) log: LogRetention,
    /// The plan of `--plan`, which takes the place of `settings`.
    pub(crate) stored_plan: Option<Plan>,
    /// The model of `--init-from`.
    pub(crate) init_from: Option<PathBuf>,
    /// The number of ranks with a worker under `windlass join`.
    pub(super) ranks: Option<u32>,
    /// The value of `--server-nodes`, or 0.
    pub(crate) server_nodes: u32,
    /// Whether the run is part of a comparison, so that its length must not depend on its mode or its workers.
    pub(crate) is_compared: bool,
    /// Whether the other runs of that comparison read tables by the earlier rules.
    pub(crate) legacy_tables: bool,
    /// Whether the run stands for a script on its own, which would pay nothing for traffic.
    pub(crate) is_alone: bool,
    /// Whether `--data` is only a sample of what the workers have, as in a study.
    pub(crate) has_sample: bool,
    /// In a comparison, this replaces the length and the evaluation interval in `settings`.
    pub(crate) budget: Option<Budget>,
    /// In a comparison, the updates after which `train_clients` stops in a federated mode without rounds.
    pub(crate) client_updates: Option<u64>,
    /// The learning rate in the script's command, and that command with its placeholder.
    pub(crate) script_lr: Option<(f64, Vec<String>)>,
    /// In a comparison, the factor for the learning rates of a script without that placeholder.
    pub(crate) lr_factor: Option<f64>,
    /// The node of each slot of `--hosts`, or of each rank under a scheduler. It is empty if they are unknown.
    pub(crate) nodes: Vec<u32>,
}

impl RunConfig {
    /// Resolves the flags of `train`, `join`, `plan` or `bench`.
    ///
    /// # Errors
    /// If the file of `--plan` is invalid, or the flags name no workload.
    pub(crate) fn new(flags: &SourceFlags, given: Given) -> Outcome<Self> {
        let workload = workload(&flags.training, flags.worker_program.as_deref())?;
        Self::with_workload(workload, flags, given)
    }

    /// Resolves the flags of `windlass flower`, which runs the app through a script.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub(crate) fn for_flower(flags: &FlowerFlags, given: &Given) -> Outcome<Self> {
        let source = &flags.train.source;
        if !source.training.command.is_empty() {
            return Err(Failure::usage("`windlass flower` takes no command after `--`")
                .with_hint("run a script with `windlass train -- COMMAND`"));
        }
        let clients = source.training.federated.clients.unwrap_or(FLOWER_CLIENTS).to_string();
        let mut command = vec![python(), "-m".into(), "windlass.flower".into(), flags.app.clone().into()];
        command.extend(["--clients", &clients, "--run-config", &flags.run_config].map(OsString::from));
        Self::with_workload(Workload::Script { command }, source, given.filter(|flag| flag != "clients"))
    }

    fn with_workload(mut workload: Workload, flags: &SourceFlags, given: Given) -> Outcome<Self> {
        let lr = given.has(Flag::LocalLr).then_some(flags.training.federated.local_lr);
        let script_lr = workload.fill_lr(lr);
        if placeholders::is_value(workload.script().unwrap_or_default(), placeholders::LR) {
            return Err(Failure::usage("the script's arguments have {lr}, but there is no `--local-lr`")
                .with_hint("pass `--local-lr` in a federated mode, or replace {lr} with a number"));
        }
        let has_no_checkpoints = flags.training.emulation.simulate && !given.has(Flag::CheckpointEvery);
        Ok(Self {
            script_lr,
            checkpoints: Checkpoints {
                every: if has_no_checkpoints { Cadence::Never } else { flags.checkpoint_every },
                adaptive: !given.has(Flag::CheckpointEvery) && !has_no_checkpoints,
                keep: flags.keep,
            },
            log: flags.log,
            stored_plan: flags.plan.as_deref().map(read_plan).transpose()?,
            ..Self::without_checkpoints(workload, flags.training.clone(), given)
        })
    }

    /// A run that starts over after a failure, as those of `compare` and `reproduce` do.
    pub(crate) fn without_checkpoints(workload: Workload, mut settings: TrainingFlags, given: Given) -> Self {
        let is_diloco = settings.mode.name == ModeName::Diloco;
        if is_diloco {
            expand_diloco(&mut settings, &given);
        }
        if workload.script().is_some() && settings.compression.push_codec == Codec::Factors {
            remark("note: a script's gradients cannot be sent as factors, so they are sent as bf16");
            settings.compression.push_codec = Codec::Bf16;
        }
        Self {
            workload,
            settings,
            given,
            is_diloco,
            checkpoints: Checkpoints::default(),
            log: LogRetention::Newest,
            stored_plan: None,
            init_from: None,
            ranks: None,
            server_nodes: 0,
            is_compared: false,
            legacy_tables: false,
            is_alone: false,
            has_sample: false,
            budget: None,
            client_updates: None,
            script_lr: None,
            lr_factor: None,
            nodes: Vec::new(),
        }
    }

    /// Whether the run trains a script, and the user has not chosen its seed.
    pub(crate) fn has_random_seed(&self) -> bool {
        self.workload.script().is_some() && !self.given.has(Flag::Seed) && self.stored_plan.is_none()
    }

    /// Derives such a seed from `entropy`, or else from the operating system's. A resumed run retains its own.
    pub(crate) fn with_random_seed(mut self, entropy: Option<u64>) -> Self {
        if self.has_random_seed() {
            let entropy = entropy.unwrap_or_else(|| RandomState::new().hash_one(()));
            self.settings.optimization.seed = entropy % RANDOM_SEEDS;
        }
        self
    }

    /// The number of nodes without a worker that `--server-nodes` or `--plan` specifies, or 0.
    pub(crate) fn server_nodes(&self) -> u32 {
        let planned = self.stored_plan.as_ref().map(|plan| plan.cluster).filter(|cluster| cluster.dedicated);
        planned.map_or(self.server_nodes, |cluster| cluster.shard_servers())
    }

    /// The number of workers, if `--workers` or `--plan` specifies it.
    pub(crate) fn specified_workers(&self) -> Option<u32> {
        let planned = self.stored_plan.as_ref().map(|plan| plan.cluster.workers);
        planned.or(self.given.has(Flag::Workers).then_some(self.settings.cluster.workers))
    }

    /// The most workers that may join, if `--workers-max` or `--plan` specifies it.
    pub(crate) fn specified_workers_max(&self) -> Option<u32> {
        let planned = self.stored_plan.as_ref().map(|plan| plan.cluster.workers_max());
        planned.or(self.settings.cluster.workers_max)
    }

    /// The number of servers, if `--servers`, `--server-nodes` or `--plan` specifies it.
    pub(crate) fn specified_servers(&self) -> Option<u32> {
        let with_coordinator = (self.server_nodes > 0).then_some(self.server_nodes + 1);
        self.stored_plan
            .as_ref()
            .map(|plan| plan.cluster.servers)
            .or(with_coordinator)
            .or(self.settings.cluster.servers)
    }

    /// Spreads the run over this many ranks, each with at most one worker and at most one server.
    ///
    /// # Errors
    /// If more servers are specified than there are ranks, or no rank is left for a worker.
    pub(crate) fn with_ranks(mut self, ranks: u32) -> Outcome<Self> {
        let server_nodes = self.server_nodes();
        if server_nodes >= ranks {
            return Err(Failure::usage(format!(
                "`--server-nodes {server_nodes}` leaves none of the {ranks} ranks for a worker"
            ))
            .with_hint("start one rank for each worker and one for each server node"));
        }
        if let Some(servers) = self.specified_servers().filter(|&servers| servers > ranks) {
            return Err(Failure::usage(format!("the run has {servers} servers but only {ranks} ranks"))
                .with_hint(format!(
                    "each rank hosts at most one server, so use `--servers {ranks}` or fewer"
                )));
        }
        (self.ranks, self.settings.cluster.workers) = (Some(ranks - server_nodes), ranks - server_nodes);
        Ok(self)
    }

    /// The default name of the run, without its number.
    pub(crate) fn base_name(&self) -> String {
        if let Some(plan) = &self.stored_plan {
            return plan.name.clone();
        }
        let model = match &self.workload {
            Workload::Script { command } => script_name(command),
            Workload::Executable { model: Some(_), .. } => CUSTOM_MODEL.to_owned(),
            _ => built_in_name(&self.settings),
        };
        format!("{model}-{}", self.settings.mode.name)
    }
}

/// What a run of a built-in model is named after: the model, or the CSV data that will determine it.
pub(crate) fn built_in_name(flags: &TrainingFlags) -> String {
    let name = match (&flags.data.model, data_source(flags)) {
        (Some(model), _) => model.clone(),
        (None, path) if is_table(&path) => {
            path.file_stem().map_or("table".into(), |stem| stem.to_string_lossy().into_owned())
        }
        (None, _) => DEFAULT_MODEL.to_owned(),
    };
    name.chars().take(100).map(|c| if is_plain(c) { c } else { '-' }).collect()
}

/// The path from which a new run of a built-in model loads its data.
pub(super) fn data_source(flags: &TrainingFlags) -> PathBuf {
    let default = || std::env::var_os("WINDLASS_DATA").map_or_else(|| MNIST.into(), PathBuf::from);
    flags.data.path.clone().unwrap_or_else(default)
}

/// The workload that the flags describe.
pub(crate) fn workload(flags: &TrainingFlags, program: Option<&Path>) -> Outcome<Workload> {
    let variables = flags.custom.variables.clone();
    let model =
        flags.custom.examples.map(|examples| ModelSpec { variables, examples, ..ModelSpec::default() });
    match program {
        _ if !flags.command.is_empty() => Ok(Workload::Script { command: flags.command.clone() }),
        Some(program) => Ok(Workload::Executable { program: program.to_owned(), model: model.map(Box::new) }),
        None if model.is_some() => Err(Failure::usage("`--variable` requires `--worker-program`")),
        None => Ok(Workload::BuiltIn),
    }
}

/// Replaces `--mode diloco` with the settings that it stands for, except those that the user typed.
fn expand_diloco(settings: &mut TrainingFlags, given: &Given) {
    settings.mode.name = ModeName::Sync;
    settings.mode.sync_every.get_or_insert(Cadence::Steps(100));
    settings.optimization.lr.get_or_insert(LearningRate::Value(0.7));
    if !given.has(Flag::Membership) && !settings.emulation.simulate {
        settings.cluster.membership = MembershipFlag::Elastic;
    }
    if !given.has(Flag::Optimizer) {
        settings.optimization.optimizer = "nesterov".parse().expect("the optimizer exists");
    }
    let codecs = &mut settings.compression;
    for (flag, codec) in
        [(Flag::PushCodec, &mut codecs.push_codec), (Flag::PullCodec, &mut codecs.pull_codec)]
    {
        if !given.has(flag) {
            *codec = "int8".parse().expect("the codec exists");
        }
    }
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '.'
}

/// A data path as a plan stores it.
pub(super) fn utf8(path: &Path) -> Outcome<String> {
    let text = path.to_str().map(str::to_owned);
    text.ok_or_else(|| Failure::usage(format!("the data path {} is not valid UTF-8", path.display())))
}
