//! Defines, in one table, which workloads and modes each flag applies to, and what it means when a run resumes.

use std::fmt::Display;

use windlass_common::codec::Codec;
use windlass_common::plan::{CUSTOM_MODEL, Fedavg, LocalWork, Membership, Mode, Plan};
use windlass_process::{Failure, Outcome};
use windlass_runs::ModeName;
use windlass_runs::evaluation::family::Family;
use windlass_worker::data::{OTHER_LABEL_COLUMNS, select_columns};
use windlass_worker::models::HashedModel;

use super::federated::{cohort_of, hosting, local_work, weights};
use super::hashed::HASH_BITS;
use super::model_choice;
use super::run_config::RunConfig;
use super::table::select_all;
use crate::args::{Flag, MembershipFlag, OrInf, ScaleFlag, Task};
use ModeName::{Async, Batchsync, Fedasync, Fedavg as FedavgMode, Fedbuff, Softsync, Ssp, Sync};
use OnResume::{Changes, Keeps, Rejected};
use Workloads::{All, ClientOptimizer, Custom, Hashed, NoScript, Recommender, Script, ServerOptimizer};

/// One row of the table.
pub(crate) struct Rule {
    pub(super) flag: Flag,
    workloads: Workloads,
    /// The modes that the flag applies to; empty for all modes.
    modes: &'static [ModeName],
    pub(super) on_resume: OnResume,
    /// A value that asks for nothing, and is therefore accepted in every mode.
    neutral: Option<&'static str>,
    /// Whether the built-in recommender supports the flag.
    supports_ratings: bool,
    /// Whether the built-in models with hashed features support it.
    supports_hashed: bool,
}

/// The workloads that a flag applies to.
#[derive(Clone, Copy)]
enum Workloads {
    All,
    Script,
    /// A script decides this itself.
    NoScript,
    /// A script brings its own optimizer. The servers run another only if it takes local steps, as federated
    /// clients do.
    ServerOptimizer,
    /// A script sets its clients' learning rate itself, unless it asks for one with `{lr}`.
    ClientOptimizer,
    /// Scripts and worker programs with a model of their own.
    Custom,
    /// The built-in recommender.
    Recommender,
    /// The built-in models with hashed features.
    Hashed,
}

/// What a flag means for a run that resumes.
pub(super) enum OnResume {
    /// The new value takes effect.
    Changes,
    /// The setting is fixed for the life of the run. The function tells whether the flag agrees with the plan.
    Keeps(fn(&RunConfig, &Plan) -> bool),
    /// The flag is only for a new run.
    Rejected,
}

const ANY: &[ModeName] = &[];
const ROUNDS: &[ModeName] = &[FedavgMode];
const FEDERATED: &[ModeName] = &[FedavgMode, Fedbuff, Fedasync];
const IMMEDIATE: &[ModeName] = &[Async, Ssp];
const BUFFERED: &[ModeName] = &[Fedbuff, Softsync, Batchsync];
const STALE: &[ModeName] = &[Async, Ssp, Softsync, Batchsync, Fedbuff, Fedasync];

/// The flags that may accompany `--plan`, because they are not about the plan's content.
#[rustfmt::skip]
const WITH_STORED_PLAN: [Flag; 7] =
    [Flag::Plan, Flag::Name, Flag::RunDir, Flag::InitFrom, Flag::Data, Flag::WorkerProgram, Flag::NprocPerWorker];

/// The rules. A flag that is not listed, such as `--quiet`, is valid everywhere.
#[rustfmt::skip]
pub(super) const RULES: &[Rule] = &[
    rule(Flag::Plan,             NoScript,        ANY,       Rejected),
    rule(Flag::Name,             All,             ANY,       Rejected),
    rule(Flag::RunDir,           All,             ANY,       Rejected),
    rule(Flag::InitFrom,         All,             ANY,       Rejected),
    rule(Flag::WorkerProgram,    NoScript,        ANY,       Changes).dense_only(),
    rule(Flag::CheckpointEvery,  All,             ANY,       Changes),
    rule(Flag::Keep,             All,             ANY,       Changes),
    rule(Flag::Log,              All,             ANY,       Changes),

    rule(Flag::Mode,             All,             ANY,       Keeps(same_mode)),
    rule(Flag::SyncEvery,        Custom,          ANY,       Keeps(|c, p| c.settings.mode.sync_every == p.training.interval.map(|i| i.every))),
    rule(Flag::Staleness,        All,             &[Ssp],    Keeps(|c, p| c.settings.mode.staleness.is_none_or(|OrInf(s)| matches!(p.mode, Mode::Ssp { staleness, .. } if staleness == s)))),
    rule(Flag::Backup,           All,             &[Sync],   Keeps(|c, p| p.mode == Mode::Sync { backup: c.settings.mode.backup.unwrap_or(0) })),
    rule(Flag::Buffer,           All,             BUFFERED,  Keeps(|c, p| c.settings.mode.buffer.is_none_or(|b| matches!(p.mode, Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } if buffer == b)))),
    rule(Flag::StalenessScaling, All,             STALE,     Keeps(same_scaling)),
    rule(Flag::Compensate,       All,             IMMEDIATE, Keeps(|c, p| c.settings.mode.compensate.filter(|&lambda| lambda != 0.0) == p.mode.compensation())),
    rule(Flag::InFlight,         All,             IMMEDIATE, Keeps(|c, p| c.settings.mode.in_flight.unwrap_or(1) == p.training.interval.map_or(p.mode.in_flight(), |i| i.in_flight))),
    rule(Flag::Balance,          Script,          &[Async],  Keeps(|c, p| c.settings.mode.balance == p.training.balance)),

    rule(Flag::Model,            NoScript,        ANY,       Keeps(same_model)),
    rule(Flag::Variable,         NoScript,        ANY,       Keeps(|c, p| c.settings.custom.variables.is_empty() || c.settings.custom.variables == p.model.variables)).dense_only(),
    rule(Flag::Examples,         NoScript,        ANY,       Keeps(|c, p| c.settings.custom.examples.is_none_or(|n| n == p.data.train_examples))).dense_only(),
    rule(Flag::Data,             NoScript,        ANY,       Changes),
    rule(Flag::LabelColumn,      NoScript,        ANY,       Keeps(same_label_column)).not_for_ratings(),
    rule(Flag::Task,             NoScript,        ANY,       Keeps(|c, p| c.settings.data.task.is_none_or(|task| (task == Task::Regression) == p.is_regression()))),
    rule(Flag::DropColumn,       NoScript,        ANY,       Keeps(|c, p| select_all(&c.settings.data.drop_column, &p.data.schema.columns) == p.data.schema.dropped)).not_for_ratings(),
    // The scale of a dense model depends on the data, so it is compared once they are loaded.
    rule(Flag::Scale,            NoScript,        ANY,       Keeps(same_hashed_scale)).not_for_ratings(),
    rule(Flag::Missing,          NoScript,        ANY,       Keeps(|c, p| c.settings.data.missing.is_none() && Family::of_plan(p) == Family::Dense || c.schema().missing.is_some() == p.data.schema.missing.is_some())).not_for_ratings(),
    rule(Flag::Decimal,          NoScript,        ANY,       Keeps(|c, p| c.schema().decimal == p.data.schema.decimal)).not_for_ratings(),
    rule(Flag::Categories,       NoScript,        ANY,       Keeps(|c, p| c.agrees_with_categories(&p.data.schema.categories, &p.data.schema.columns))).dense_only(),
    rule(Flag::Classes,          All,             ANY,       Keeps(|c, p| c.settings.data.classes.is_empty() || c.settings.data.classes == p.data.schema.classes)).not_for_ratings(),
    rule(Flag::Validation,       NoScript,        ANY,       Keeps(|c, p| p.model.name == CUSTOM_MODEL || c.settings.data.validation == p.data.validation)),
    rule(Flag::Categorical,      Hashed,          ANY,       Keeps(same_categorical)),
    rule(Flag::HashBits,         Hashed,          FEDERATED, Keeps(|c, p| p.hashed().is_some_and(|h| h.hash_bits == c.settings.data.hash_bits.or(Some(HASH_BITS))))),
    rule(Flag::TestData,         NoScript,        ANY,       Changes),
    rule(Flag::UserColumn,       Recommender,     ANY,       Keeps(|c, p| p.ratings().is_some_and(|r| is_inherited(c, Flag::UserColumn) || c.settings.ratings.user_column == r.columns.user))),
    rule(Flag::ItemColumn,       Recommender,     ANY,       Keeps(|c, p| p.ratings().is_some_and(|r| is_inherited(c, Flag::ItemColumn) || c.settings.ratings.item_column == r.columns.item))),
    rule(Flag::RatingColumn,     Recommender,     ANY,       Keeps(|c, p| p.ratings().is_some_and(|r| is_inherited(c, Flag::RatingColumn) || c.settings.ratings.rating_column == r.columns.rating))),
    rule(Flag::RowPenalty,       Recommender,     ANY,       Keeps(|c, p| c.settings.ratings.row_penalty.is_none_or(|penalty| p.ratings().is_some_and(|r| r.row_penalty == penalty)))),

    rule(Flag::Workers,          All,             ANY,       Changes),
    rule(Flag::NprocPerWorker,   Script,          ANY,       Changes),
    rule(Flag::Servers,          All,             ANY,       Changes),
    rule(Flag::ShardsPerServer,  All,             ANY,       Changes),
    rule(Flag::Replicas,         All,             ANY,       Changes),
    rule(Flag::NoSharedMemory,   All,             ANY,       Changes),
    rule(Flag::ComputeThreads,   NoScript,        ANY,       Keeps(|c, p| c.settings.cluster.compute_threads == p.training.compute_threads)).dense_only(),
    rule(Flag::Membership,       All,             ANY,       Keeps(|c, p| p.is_process_group() && is_left_to_script(c, Flag::Membership) || (c.settings.cluster.membership == MembershipFlag::Fixed) == (p.cluster.membership == Membership::Fixed))),
    rule(Flag::WorkersMax,       All,             ANY,       Keeps(|c, p| c.settings.cluster.workers_max.is_none_or(|workers_max| p.cluster.membership == Membership::Elastic { workers_max }))),
    rule(Flag::JoinTimeout,      All,             ANY,       Changes),
    rule(Flag::RejoinTimeout,    All,             ANY,       Changes),
    rule(Flag::Lease,            All,             ANY,       Changes),
    rule(Flag::StallTimeout,     All,             ANY,       Changes),

    rule(Flag::Epochs,           NoScript,        ANY,       Changes),
    rule(Flag::BatchSize,        NoScript,        ANY,       Keeps(|c, p| p.mode.local().map_or(is_left_to_data(c, p, Flag::BatchSize) || c.batch_size_for(Family::of_plan(p)) == Some(p.training.batch), |local| local.batch == local_work(c).batch))),
    rule(Flag::Lr,               ServerOptimizer, ANY,       Changes),
    rule(Flag::Optimizer,        ServerOptimizer, ANY,       Keeps(same_optimizer)),
    rule(Flag::WeightDecay,      ServerOptimizer, ANY,       Keeps(|c, p| c.settings.optimization.weight_decay.is_none_or(|decay| { p.optimizer }.weight_decay_mut().copied() == Some(decay)))),
    rule(Flag::Schedule,         ServerOptimizer, ANY,       Changes),
    rule(Flag::Warmup,           ServerOptimizer, ANY,       Changes),
    rule(Flag::Seed,             All,             ANY,       Keeps(|c, p| c.has_random_seed() || c.settings.optimization.seed == p.seed)),
    rule(Flag::EvaluateEvery,    All,             ANY,       Keeps(|c, p| c.settings.optimization.evaluate_every.is_none_or(|n| n == p.training.evaluate_every))),
    rule(Flag::Metric,           All,             ANY,       Keeps(|c, p| c.settings.optimization.metric.as_ref().is_none_or(|metric| *metric == p.ranking_metric()))),
    rule(Flag::PushCodec,        All,             ANY,       Keeps(|c, p| is_planned(c.settings.compression.push_codec, p.codecs.push, p))),
    rule(Flag::PullCodec,        All,             ANY,       Keeps(|c, p| is_planned(c.settings.compression.pull_codec, p.codecs.pull, p))),
    rule(Flag::NoOverlap,        All,             ANY,       Changes).dense_only(),
    rule(Flag::Overlap,          Script,          &[Async, Ssp, Softsync, Batchsync], Changes),

    rule(Flag::Clients,          NoScript,        ANY,       Keeps(|c, p| c.settings.federated.clients.is_none_or(|n| n == p.clients.count))).not_for_ratings(),
    rule(Flag::Partition,        All,             ANY,       Keeps(|c, p| c.settings.federated.partition == p.clients.partition)).not_for_ratings(),
    rule(Flag::ClientHoldout,    NoScript,        ANY,       Keeps(|c, p| c.settings.federated.client_holdout == p.clients.held_out)).dense_only(),
    rule(Flag::FeatureNoise,     NoScript,        ANY,       Keeps(|c, p| c.settings.federated.feature_noise == p.clients.feature_noise)).dense_only(),
    rule(Flag::Rounds,           All,             ROUNDS,    Changes),
    rule(Flag::Fraction,         All,             ROUNDS,    Keeps(|c, p| c.settings.federated.fraction.is_none_or(|f| rounds(p, |r| r.cohort == cohort_of(f, initial_clients(c, p)))))),
    rule(Flag::Cohort,           All,             ROUNDS,    Keeps(|c, p| c.settings.federated.cohort.is_none_or(|n| rounds(p, |r| r.cohort == n)))),
    rule(Flag::Ask,              All,             ROUNDS,    Keeps(|c, p| c.settings.federated.ask.is_none_or(|n| rounds(p, |r| r.asked == n)))),
    rule(Flag::Quorum,           All,             ROUNDS,    Keeps(|c, p| c.settings.federated.quorum.is_none_or(|n| rounds(p, |r| r.quorum == n)))),
    rule(Flag::RoundDeadline,    All,             ROUNDS,    Keeps(|c, p| rounds(p, |r| r.deadline_ms.map(u128::from) == c.settings.federated.round_deadline.map(|time| time.as_millis())))),
    rule(Flag::Sampler,          All,             ROUNDS,    Keeps(|c, p| rounds(p, |r| r.sampler == c.settings.federated.sampler))).neutral("uniform"),
    rule(Flag::ClientWeighting,  All,             ROUNDS,    Keeps(|c, p| is_left_to_script(c, Flag::ClientWeighting) || rounds(p, |r| r.weights == weights(c, None)))).neutral("examples"),
    rule(Flag::Aggregate,        All,             ROUNDS,    Keeps(RunConfig::has_rule_of)).neutral("mean"),
    rule(Flag::WeightMax,        All,             ROUNDS,    Keeps(|c, p| c.settings.federated.weight_max == p.aggregation.weight_max)),
    rule(Flag::Hosting,          All,             ROUNDS,    Keeps(|c, p| is_left_to_script(c, Flag::Hosting) || rounds(p, |r| r.hosting == hosting(c, None)))),
    rule(Flag::LocalEpochs,      All,             FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.passes))).neutral("1"),
    rule(Flag::LocalSteps,       NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.steps))),
    rule(Flag::LocalLr,          ClientOptimizer, FEDERATED, Changes).neutral("0.1"),
    rule(Flag::LocalLrDecay,     NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.rate_decay))).neutral("1"),
    rule(Flag::LocalMomentum,    NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.momentum))).neutral("0"),
    rule(Flag::LocalWeightDecay, NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.weight_decay))).neutral("0"),
    rule(Flag::ClipNorm,         NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.clip_norm))),
    rule(Flag::Proximal,         NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.proximal))).neutral("0"),
    rule(Flag::Stragglers,       NoScript,        FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.stragglers))).neutral("0"),
    rule(Flag::StragglerWork,    All,             FEDERATED, Keeps(|c, p| same_local(c, p, |l| l.straggler_work))).neutral("kept"),

    rule(Flag::DpClip,           All,             ROUNDS,    Keeps(|c, p| c.settings.privacy.dp_clip == p.aggregator.privacy.map(|dp| dp.clip))),
    rule(Flag::DpEpsilon,        All,             ROUNDS,    Keeps(|c, p| c.settings.privacy.dp_epsilon == p.aggregator.privacy.and_then(|dp| dp.epsilon_max))),
    rule(Flag::DpNoise,          All,             ROUNDS,    Keeps(|c, p| c.settings.privacy.dp_noise.is_none_or(|z| p.aggregator.privacy.is_some_and(|dp| dp.noise == z)))),
    rule(Flag::DpDelta,          All,             ROUNDS,    Keeps(|c, p| p.aggregator.privacy.map_or(!c.given.has(Flag::DpDelta), |dp| dp.delta == c.settings.privacy.delta()))),

    rule(Flag::Simulate,         All,             ANY,       Rejected),
    rule(Flag::StepTime,         All,             ANY,       Keeps(|c, p| c.settings.emulation.step_time == p.heterogeneity.step_time)),
    rule(Flag::SlowWorkers,      All,             ANY,       Keeps(|c, p| c.settings.emulation.slow_workers == p.heterogeneity.slow_workers)),
    rule(Flag::SlowFactor,       All,             ANY,       Keeps(|c, p| c.settings.emulation.slow_factor == p.heterogeneity.slow_factor)),
    rule(Flag::SlowPattern,      All,             ANY,       Keeps(|c, p| c.settings.emulation.slow_pattern == p.heterogeneity.slow_pattern)),
    rule(Flag::ClientDropout,    NoScript,        FEDERATED, Keeps(|c, p| c.settings.emulation.client_dropout == p.heterogeneity.dropout)).neutral("0"),
    rule(Flag::LinkRate,         All,             ANY,       Keeps(|c, p| c.settings.emulation.link_rate == p.heterogeneity.link_rate)),
    rule(Flag::ServerLinkRate,   All,             ANY,       Keeps(|c, p| c.settings.emulation.server_link_rate == p.heterogeneity.server_link_rate)),
    rule(Flag::LinkLatency,      All,             ANY,       Keeps(|c, p| c.settings.emulation.link_latency == p.heterogeneity.link_latency)),
];

const fn rule(flag: Flag, workloads: Workloads, modes: &'static [ModeName], on_resume: OnResume) -> Rule {
    Rule { flag, workloads, modes, on_resume, neutral: None, supports_ratings: true, supports_hashed: true }
}

/// The rule of a flag, if the table has one.
pub(crate) fn rule_of(flag: Flag) -> Option<&'static Rule> {
    RULES.iter().find(|rule| rule.flag == flag)
}

/// The properties of a run that decide which flags apply to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope {
    pub(crate) mode: ModeName,
    pub(crate) is_script: bool,
    pub(crate) has_custom_model: bool,
    /// Whether the script's command has `{lr}`, or may have it at a site.
    pub(crate) has_lr_placeholder: bool,
    /// The family of the model, or `None` if the data has yet to decide it.
    pub(crate) family: Option<Family>,
    /// Whether workers take local steps between synchronizations.
    pub(crate) has_interval: bool,
    /// The number of pushes that a worker may have in flight.
    pub(crate) in_flight: u32,
}

impl Scope {
    /// The scope of a new run.
    pub(super) fn of(config: &RunConfig) -> Self {
        Self {
            mode: config.settings.mode.name,
            is_script: config.workload.script().is_some(),
            has_custom_model: config.workload.has_custom_model(),
            has_lr_placeholder: config.script_lr.is_some() || config.has_sample,
            family: config.family(),
            has_interval: config.settings.mode.sync_every.is_some(),
            in_flight: config.settings.mode.in_flight.unwrap_or(1),
        }
    }

    /// The scope of a run that resumes with this plan.
    pub(super) fn resuming(config: &RunConfig, plan: &Plan) -> Self {
        Self {
            mode: ModeName::of(&plan.mode),
            has_custom_model: plan.model.name == CUSTOM_MODEL,
            family: Some(Family::of_plan(plan)),
            has_interval: plan.training.interval.is_some(),
            in_flight: plan.mode.in_flight(),
            ..Self::of(config)
        }
    }
}

impl Rule {
    const fn neutral(self, value: &'static str) -> Self {
        Self { neutral: Some(value), ..self }
    }

    const fn not_for_ratings(self) -> Self {
        Self { supports_ratings: false, ..self }
    }

    const fn dense_only(self) -> Self {
        Self { supports_hashed: false, ..self.not_for_ratings() }
    }

    /// Checks that the flag applies to a run of this scope. `value` is what the user typed for it.
    pub(crate) fn check(&self, scope: Scope, value: Option<&str>) -> Outcome<()> {
        let flag = self.flag;
        self.check_workload(scope)?;
        if flag == Flag::Overlap && self.modes.contains(&scope.mode) {
            return check_overlap(scope);
        }
        // Workers that take local steps overlap their own pushes, in any mode.
        let is_exempt = flag == Flag::InFlight && scope.has_interval || self.is_neutral(value);
        if self.modes.is_empty() || self.modes.contains(&scope.mode) || is_exempt {
            return Ok(());
        }
        let mode = match scope.mode {
            ModeName::Sync if scope.has_interval => "sync or diloco".to_owned(),
            mode => mode.to_string(),
        };
        let modes: Vec<String> = self.modes.iter().map(ToString::to_string).collect();
        Err(Failure::usage(format!("`--{flag}` requires `--mode {}`", modes.join("|")))
            .with_hint(format!("it has no effect in {mode}, so remove it or change the mode")))
    }

    /// Checks that the flag applies to the workload of this scope, whatever its mode.
    pub(crate) fn check_workload(&self, scope: Scope) -> Outcome<()> {
        let not_with_script = || Failure::usage(format!("`--{}` cannot be used with a script", self.flag));
        match self.workloads {
            Script if !scope.is_script => Err(requires_script(self.flag)),
            NoScript if scope.is_script && self.flag == Flag::Plan => Err(not_with_script()
                .with_hint("omit it, and pass flags such as `--mode` and `--workers` directly")),
            NoScript if scope.is_script => Err(not_with_script()
                .with_hint("the script defines its own model, data and training loop, so set this in the script")),
            ClientOptimizer if scope.is_script && !scope.has_lr_placeholder => Err(not_with_script()
                .with_hint("set this in the script, or have it ask for the value, as in `-- python train.py --lr {lr}`")),
            ServerOptimizer if scope.is_script && !scope.has_interval && !scope.mode.is_federated() => Err(not_with_script().with_hint(
                "set it on the script's optimizer; the flag only sets the outer optimizer of `--mode diloco`, \
                 `--sync-every` and the federated modes",
            )),
            Recommender if scope.family != Some(Family::Ratings) => Err(Failure::usage(format!("`--{}` requires `--model mf:FACTORS`", self.flag))
                .with_hint("it applies only to ratings, so remove it or pass `--model mf:20`")),
            _ if scope.family == Some(Family::Ratings) && !self.supports_ratings => Err(not_for_ratings(self.flag)),
            Hashed if scope.family.is_some_and(|family| family != Family::Hashed) => Err(Failure::usage(format!("`--{}` requires `--model logistic`, `linear` or `fm:FACTORS`", self.flag))
                .with_hint("choose one of them, or remove the flag; dense models take `--categories COLUMN=VALUE,...`")),
            _ if scope.family == Some(Family::Hashed) && !self.supports_hashed => Err(Failure::usage(format!("`--{}` cannot be used with logistic, linear or fm", self.flag))
                .with_hint(if self.flag == Flag::Categories { "use `--categorical COLUMN`" } else { "remove the flag, which only dense models support" })),
            Custom if !scope.has_custom_model => Err(local_steps_need_a_script()),
            _ => Ok(()),
        }
    }

    fn is_neutral(&self, value: Option<&str>) -> bool {
        let (Some(neutral), Some(value)) = (self.neutral, value) else { return false };
        value == neutral || value.parse::<f64>().is_ok_and(|number| neutral.parse() == Ok(number))
    }
}

/// Checks that a run in an asynchronous mode has an exchange to hide behind the backward pass.
fn check_overlap(scope: Scope) -> Outcome<()> {
    if scope.has_interval {
        return Err(Failure::usage("`--overlap` cannot be used with `--sync-every`")
            .with_hint("remove `--overlap`; `--in-flight 2` hides the exchange behind the local steps"));
    }
    if scope.in_flight > 1 {
        return Err(Failure::usage("`--overlap` cannot be used with `--in-flight 2`")
            .with_hint("remove `--overlap`, because `--in-flight 2` already hides the exchange"));
    }
    Ok(())
}

/// The error for a flag that only applies to scripts.
pub(crate) fn requires_script(flag: impl Display) -> Failure {
    Failure::usage(format!("`--{flag}` requires a script"))
        .with_hint("add `-- python train.py`, or remove the flag")
}

fn not_for_ratings(flag: Flag) -> Failure {
    Failure::usage(format!("`--{flag}` cannot be used with `--model mf`")).with_hint(match flag {
        Flag::LabelColumn => "use `--rating-column`",
        _ => "remove the flag, which does not apply to ratings",
    })
}

/// The error for `--sync-every` or `--mode diloco` with a built-in model.
fn local_steps_need_a_script() -> Failure {
    Failure::usage("`--sync-every` and `--mode diloco` require a script")
        .with_hint("a built-in model takes local steps with `--mode fedavg` and `--local-steps`")
}

/// The rules of the flags that the user typed.
pub(super) fn typed(config: &RunConfig) -> impl Iterator<Item = &'static Rule> {
    RULES.iter().filter(|rule| config.given.has(rule.flag))
}

/// Checks that every flag that the user typed applies to a new run.
pub(super) fn check(config: &RunConfig) -> Outcome<()> {
    let scope = Scope::of(config);
    // Only rank 0 needs the run of `--init-from`. It reports an unreadable one when it completes the plan.
    let is_model_unknown =
        is_inherited(config, Flag::Model) && !scope.has_custom_model && config.requested_model().is_err();
    for rule in typed(config) {
        // A plan only names its custom rule, so the launcher needs the flag too.
        if config.stored_plan.is_some() && rule.flag == Flag::Aggregate && config.rule_source().is_some() {
            continue;
        }
        if config.stored_plan.is_some() && !scope.is_script && !WITH_STORED_PLAN.contains(&rule.flag) {
            return Err(Failure::usage(format!("`--{}` cannot be used with `--plan`", rule.flag))
                .with_hint("the plan already has this setting, so edit the file or use flags only"));
        }
        if !(is_model_unknown && matches!(rule.workloads, Recommender)) {
            rule.check(scope, config.given.value(rule.flag))?;
        }
    }
    if scope.has_interval && !scope.has_custom_model {
        return Err(local_steps_need_a_script());
    }
    Ok(())
}

/// Checks the typed flags again, once the data has decided the model.
pub(super) fn check_with_model(config: &RunConfig, plan: &Plan) -> Outcome<()> {
    let scope = Scope { family: Some(Family::of_plan(plan)), ..Scope::of(config) };
    typed(config).try_for_each(|rule| rule.check_workload(scope))
}

/// Whether a flag is omitted, so that its setting follows from the data of a model with hashed features.
fn is_left_to_data(config: &RunConfig, plan: &Plan, flag: Flag) -> bool {
    plan.hashed().is_some() && !config.given.has(flag)
}

fn same_categorical(config: &RunConfig, plan: &Plan) -> bool {
    let schema = &plan.data.schema;
    select_all(&config.settings.data.categorical, &schema.columns).iter().all(|column| {
        schema.features.contains(column)
            && plan.hashed().is_some_and(|hashed| !hashed.numeric.contains_key(column))
    })
}

fn same_hashed_scale(config: &RunConfig, plan: &Plan) -> bool {
    let Some((hashed, flag)) = plan.hashed().zip(config.settings.data.scale) else { return true };
    let is_unscaled = hashed.numeric.values().all(|&moments| moments == [0.0, 1.0]);
    hashed.numeric.is_empty() || is_unscaled == (flag == ScaleFlag::None)
}

fn same_mode(config: &RunConfig, plan: &Plan) -> bool {
    config.settings.mode.name == ModeName::of(&plan.mode)
        && (!config.is_diloco || plan.training.interval.is_some())
}

/// Whether a flag is omitted, so that its setting follows from what the script declared when the run began.
fn is_left_to_script(config: &RunConfig, flag: Flag) -> bool {
    config.workload.script().is_some() && !config.given.has(flag)
}

/// Whether a flag is omitted, so that its setting comes from the run that `--init-from` names.
fn is_inherited(config: &RunConfig, flag: Flag) -> bool {
    config.init_from.is_some() && !config.given.has(flag)
}

fn same_label_column(config: &RunConfig, plan: &Plan) -> bool {
    let planned = plan.data.label_column.as_str();
    select_columns(&config.settings.data.label_column, &plan.data.schema.columns) == [planned]
        || !config.given.has(Flag::LabelColumn) && OTHER_LABEL_COLUMNS.contains(&planned)
}

fn same_optimizer(config: &RunConfig, plan: &Plan) -> bool {
    plan.mode.local().is_some() && is_left_to_script(config, Flag::Optimizer)
        || config.optimizer_for(plan).is_ok_and(|optimizer| optimizer == plan.optimizer)
}

fn same_scaling(config: &RunConfig, plan: &Plan) -> bool {
    let is_default = !config.given.has(Flag::StalenessScaling) && plan.looks_ahead();
    is_default || plan.mode.scaling() == Some(config.staleness_scaling())
}

fn same_model(config: &RunConfig, plan: &Plan) -> bool {
    match config.workload.has_custom_model() {
        true => plan.model.name == CUSTOM_MODEL,
        false if is_inherited(config, Flag::Model) => true,
        false => match &config.settings.data.model {
            Some(name) => {
                *name == plan.model.name
                    || name == HashedModel::LOGISTIC && plan.model.name == HashedModel::LINEAR
                    || name == HashedModel::LINEAR
                        && plan.model.name == HashedModel::LOGISTIC
                        && config.task() == Some(Task::Classification)
            }
            None => model_choice::is_default(&plan.model.name),
        },
    }
}

/// The number of clients that `--fraction` refers to. The spare clients of an elastic run do not count.
fn initial_clients(config: &RunConfig, plan: &Plan) -> u32 {
    let has_spare =
        config.settings.federated.clients.is_none() && plan.clients.count == plan.cluster.workers_max();
    if has_spare && plan.cluster.membership != Membership::Fixed {
        plan.cluster.workers
    } else {
        plan.clients.count
    }
}

fn rounds(plan: &Plan, test: impl Fn(&Fedavg) -> bool) -> bool {
    matches!(&plan.mode, Mode::Fedavg(fedavg) if test(fedavg))
}

fn same_local<T: PartialEq>(config: &RunConfig, plan: &Plan, field: fn(&LocalWork) -> T) -> bool {
    plan.mode.local().is_none_or(|local| field(local) == field(&local_work(config)))
}

/// Whether a flag's codec is that of a plan. For a float32 model, `native` and `f32` are the same.
fn is_planned(flag: Codec, planned: Codec, plan: &Plan) -> bool {
    flag == planned || plan.model.precisions.is_empty() && !flag.compresses() && !planned.compresses()
}
