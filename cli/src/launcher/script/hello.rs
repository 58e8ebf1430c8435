//! Tells a script's process what it must know about its run before it declares its model.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::json;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{Cadence, Membership, Mode, Partition, Plan, ShareStrategy};
use windlass_runs::ModeName;

use super::options::ScriptOptions;
use super::resources::RankGpus;
use crate::launcher::options::OverlapRequest;

/// The launcher's first message to a process.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Hello {
    pub(super) rank: u32,
    pub(super) size: u32,
    pub(super) seed: u64,
    conventions: Conventions,
    mode: String,
    /// The strategy, if the run already has a plan with one.
    share: Option<ShareStrategy>,
    /// The setting that rules out averaging gradients, if there is one.
    averaging_obstacle: Option<&'static str>,
    partition: String,
    /// The number of data partitions: one for each worker that may join.
    clients: u32,
    /// Whether it is a site of a study. One that sends its parameters is being described.
    is_site: bool,
    /// Whether this launcher can pool means before training.
    pub(super) pools_setup: bool,
    /// The fewest rows whose statistics may leave a site.
    rows_min: u64,
    /// The names that a site's script must declare.
    classes: Vec<String>,
    features: Vec<String>,
    /// Whether the worker is on one of several nodes, whose files may differ.
    is_node: bool,
    /// Whether the script's unseeded generators get the run's seed. Those of a site do not, because its organizer
    /// could then subtract its noise.
    #[serde(skip)]
    pub(super) seeds_generators: bool,
    /// Whether a restart that the user has not asked for must leave the result unchanged.
    pub(super) recovers_exactly: bool,
    /// Whether the run uses `--dp-clip`.
    has_client_privacy: bool,
    is_compressed: bool,
    /// False with `--no-overlap`.
    overlaps: bool,
    overlap_request: OverlapRequest,
    /// Whether the run uses `--balance`.
    balances: bool,
    keeps_checkpoints: bool,
    /// Whether every update of the servers has one push from each worker.
    is_lockstep: bool,
    /// The interval between synchronizations. Without either, the worker pushes in every step.
    every_steps: Option<u64>,
    every_seconds: Option<u64>,
    /// The epochs of a federated round, unless there is an interval.
    local_epochs: u32,
    /// For a site, the names of its study's variables, in order.
    study_variables: Vec<String>,
    /// Whether the worker keeps training while its last push is answered.
    syncs_in_background: bool,
    /// The run directory, where the worker saves what it needs after a restart.
    pub(super) directory: PathBuf,
    /// Where the workers tell each other about the script's files, if each has a launcher of its own.
    pub(super) journal_directory: Option<PathBuf>,
    /// The name of the run directory in the user's command.
    directory_name: String,
    /// A site's top directory, which all runs of its study share.
    site_directory: Option<PathBuf>,
    /// The round and the file of each model of a complete run, if a site only validates those.
    models_to_validate: Vec<(u64, PathBuf)>,
    /// Where the worker saves the final model if the run is a federation.
    model_copy: Option<PathBuf>,
    init_from: Option<PathBuf>,
    extends: bool,
    /// Whether an earlier process of this worker has asked to be restarted without skipping any work.
    pub(super) starts_over: bool,
    /// Whether this process evaluates the model instead of training it.
    is_evaluator: bool,
    /// Whether the run may start from this process's parameters, so that it must send them with its declaration.
    pub(super) sends_parameters: bool,
    /// In federated modes without rounds, a limit on the updates of all clients together.
    client_updates: Option<u64>,
    /// The factor for the script's learning rates, which every process of a worker reads from the excerpt.
    #[serde(skip)]
    lr_factor: Option<f64>,
    is_compared: bool,
    /// What torchrun would tell a process about its node and its restarts.
    local_rank: u32,
    local_size: u32,
    pub(super) restarts: u32,
    restarts_max: u32,
    pub(super) name: String,
    #[serde(flatten)]
    gpus: RankGpus,
}

/// The rules that a run retains from the version that began it. python/windlass/_state/_conventions.py explains them.
#[derive(Clone, Debug, Default, Serialize)]
struct Conventions {
    omits_all_frozen: bool,
    stores_empty_tensors: bool,
    trains_integers: bool,
    retains_compiled_prefix: bool,
    has_fewer_server_optimizers: bool,
    counts_rounds_by_steps_alone: bool,
    leaves_workers_apart: bool,
}

impl Conventions {
    const BEFORE_FORMAT_4: Self = Self {
        omits_all_frozen: true,
        stores_empty_tensors: true,
        trains_integers: true,
        retains_compiled_prefix: true,
        has_fewer_server_optimizers: true,
        counts_rounds_by_steps_alone: true,
        leaves_workers_apart: true,
    };
}

impl Hello {
    /// The message for worker 0.
    pub(super) fn new(plan: &Plan, run: &Path, options: &ScriptOptions) -> Self {
        let interval = plan.training.interval;
        let every = interval.map(|interval| interval.every);
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let local = options.local_rank(WorkerId(0), plan.cluster.workers);
        // A site that sends its parameters is only being described, by the organizer.
        let has_private_data = options.is_site && !options.sends_parameters
            || options.node.is_some() && plan.is_federation() && plan.clients.partition == Partition::Own;
        let (conventions, averaging_obstacle) = match plan.format {
            ..4 => (Conventions::BEFORE_FORMAT_4, Some("the strategy that it began with")),
            format => (
                Conventions {
                    counts_rounds_by_steps_alone: format < 21,
                    leaves_workers_apart: format < 21,
                    ..Conventions::default()
                },
                plan.averaging_obstacle(),
            ),
        };
        let hello = Self {
            rank: 0,
            size: plan.cluster.workers,
            seed: plan.seed,
            conventions,
            mode: ModeName::of(&plan.mode).to_string(),
            share: plan.training.share,
            averaging_obstacle,
            partition: plan.clients.partition.to_string(),
            clients: plan.cluster.workers_max(),
            is_site: false,
            pools_setup: plan.study.map_or(options.node.is_none(), |_| plan.pools_setup()),
            rows_min: options.rows_min,
            classes: plan.data.schema.classes.clone(),
            features: plan.data.schema.features.clone(),
            is_node: options.node.is_some() || options.cluster.is_some(),
            seeds_generators: !has_private_data,
            recovers_exactly: options.recovers_exactly
                && plan.cluster.membership == Membership::Fixed
                && !plan.tolerates_lost_workers(),
            has_client_privacy: plan.aggregator.privacy.is_some(),
            is_compressed: plan.codecs.compress(),
            overlaps: plan.training.overlap,
            overlap_request: options.overlap,
            balances: plan.training.balance,
            keeps_checkpoints: plan.checkpoints.every != Cadence::Never,
            is_lockstep: is_lockstep(plan),
            every_steps: if let Some(Cadence::Steps(steps)) = every { Some(steps) } else { None },
            every_seconds: if let Some(Cadence::Seconds(seconds)) = every { Some(seconds) } else { None },
            local_epochs: plan.mode.local().map_or(1, |local| local.passes),
            study_variables: match plan.study {
                Some(_) => plan.model.variables.iter().map(|variable| variable.name.clone()).collect(),
                None => Vec::new(),
            },
            syncs_in_background: interval.map_or(plan.mode.in_flight(), |interval| interval.in_flight) > 1,
            directory: absolute(run),
            journal_directory: options.node.as_ref().map(|_| absolute(run)),
            directory_name: absolute(run).file_name().unwrap_or_default().to_string_lossy().into_owned(),
            site_directory: options.site_directory.as_deref().map(absolute),
            models_to_validate: options.models_to_validate.clone(),
            model_copy: options.node.as_ref().and_then(|node| node.model_copy(&absolute(run))),
            init_from: options.init_from.as_deref().map(absolute),
            extends: options.extends,
            starts_over: false,
            is_evaluator: false,
            sends_parameters: options.sends_parameters,
            client_updates: options.client_updates,
            lr_factor: options.lr_factor,
            is_compared: options.is_compared,
            local_rank: local.index,
            local_size: local.count,
            restarts: 0,
            restarts_max: options.restarts,
            name: plan.name.clone(),
            gpus: options.rank_gpus(WorkerId(0), plan.cluster.workers),
        };
        if options.is_site { hello.for_site() } else { hello }
    }

    /// The message for one worker. On another host, this also creates its directory.
    pub(super) fn for_worker(&self, worker: WorkerId, options: &ScriptOptions) -> Self {
        let local = options.local_rank(worker, self.size);
        let hello = Self {
            rank: worker.0,
            local_rank: local.index,
            local_size: local.count,
            gpus: options.rank_gpus(worker, self.size),
            ..self.clone()
        };
        let Some(host) = options.remote(worker) else { return hello };
        Self {
            directory: host
                .create_state_directory(&self.directory, options.sends_parameters && !options.extends),
            // The result of a run is only on the first host. The others get it from the servers.
            init_from: options.init_from.clone().filter(|_| !options.extends).map(|file| host.resolve(&file)),
            extends: false,
            ..hello
        }
    }

    /// A site trains on all of its data, as the only worker that it knows of.
    fn for_site(self) -> Self {
        Self {
            size: 1,
            clients: 1,
            local_size: 1,
            partition: Partition::Own.to_string(),
            is_site: true,
            is_lockstep: false,
            keeps_checkpoints: false,
            gpus: RankGpus::default(),
            ..self
        }
    }

    /// What the processes of a worker that do not connect must know, as JSON.
    pub(super) fn excerpt_for(&self, worker: WorkerId) -> String {
        let excerpt = json!({
            "rank": worker.0,
            "size": self.size,
            "seed": self.seed,
            "partition": self.partition,
            "clients": self.clients,
            "mode": self.mode,
            "is_site": self.is_site,
            "share": self.share,
            "averaging_obstacle": self.averaging_obstacle,
            "lr_factor": self.lr_factor,
        });
        excerpt.to_string()
    }

    pub(super) fn wanting_parameters(&self, sends_parameters: bool) -> Self {
        Self { sends_parameters, ..self.clone() }
    }

    pub(super) fn for_evaluator(&self) -> Self {
        Self { is_evaluator: true, ..self.clone() }
    }
}

fn is_lockstep(plan: &Plan) -> bool {
    let is_timed =
        plan.training.interval.is_some_and(|interval| matches!(interval.every, Cadence::Seconds(_)));
    match &plan.mode {
        Mode::Sync { backup } => *backup == 0 && !is_timed,
        Mode::Fedavg(fedavg) => fedavg.quorum == plan.clients.count && fedavg.deadline_ms.is_none(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::script_plan;

    fn hello(flags: &str) -> Value {
        let hello = Hello::new(&script_plan(flags, "updates"), Path::new("run"), &ScriptOptions::default());
        serde_json::to_value(hello).unwrap()
    }

    #[test]
    fn the_greeting_describes_the_run() {
        for (flags, field, value) in [
            ("", "share", json!("updates")),
            ("", "averaging_obstacle", json!(null)),
            ("--sync-every 5", "averaging_obstacle", json!("--sync-every")),
            ("--partition shards:2", "partition", json!("shards:2")),
            ("", "clients", json!(3)),
            ("--membership elastic --workers-max 5", "clients", json!(5)),
            ("", "is_compressed", json!(false)),
            ("--pull-codec bf16", "is_compressed", json!(true)),
            ("--checkpoint-every never", "keeps_checkpoints", json!(false)),
        ] {
            assert_eq!(hello(flags)[field], value, "{flags}");
        }
    }

    #[test]
    fn plans_before_format_21_count_rounds_by_steps_alone() {
        for (format, expected) in [(3, true), (20, true), (21, false)] {
            let plan = Plan { format, ..script_plan("--sync-every 5", "updates") };
            let hello = Hello::new(&plan, Path::new("run"), &ScriptOptions::default());
            assert_eq!(hello.conventions.counts_rounds_by_steps_alone, expected, "{format}");
        }
    }

    #[test]
    fn workers_are_in_lockstep_if_every_update_needs_all_of_them() {
        for flags in
            ["", "--mode diloco", "--mode fedavg", "--mode fedavg --membership elastic --workers-max 5"]
        {
            assert_eq!(hello(flags)["is_lockstep"], true, "{flags}");
        }
        let partial =
            ["--cohort 2", "--quorum 2", "--round-deadline 1s"].map(|flag| format!("--mode fedavg {flag}"));
        let others = ["--backup 1", "--sync-every 5s", "--mode async", "--mode fedbuff"];
        for flags in partial.iter().map(String::as_str).chain(others) {
            assert_eq!(hello(flags)["is_lockstep"], false, "{flags}");
        }
    }
}
