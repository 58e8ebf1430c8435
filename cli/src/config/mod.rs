//! Makes a checked plan out of flags or of a stored plan.

mod federated;

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{
    Checkpoints, Cluster, Codecs, Data, FORMAT, Fedavg, Goal, Interval, LocalWork, Mode, Model, OWN_MODEL,
    Plan, Sampler, Training,
};
use windlass_common::schedule::{Schedule, Shape};

use crate::args::{BatchFlag, Bound, Changes, MembershipFlag, ModeName, RateFlag, RecipeFlags, SourceFlags};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::dataset::{self, TrainingSetup};
use crate::evaluation::scorer::Scorer;
pub(crate) use federated::heterogeneity;

/// The staleness bound of ssp, unless another is given.
const STALENESS: u64 = 4;
/// In sync the default rate grows with the gradients averaged per step, up to this many times.
const RATE_TIMES_MAX: u32 = 4;
/// Values of the placeholder model that flags are checked with. They are enough for every possible number of
/// shards, and so few that the largest possible cohort can be held.
const ANY_VALUES: u64 = 1 << 20;
/// Examples per worker and step, unless another number is given.
const BATCH: u32 = 64;
/// Passes over the data, unless another number is given.
const PASSES: f64 = 8.0;

/// The plan that the flags make, under this name, and the scorer for its model. The data is loaded here.
///
/// # Errors
/// Says in one sentence what is wrong with the flags, the plan's file or the data.
pub(crate) fn prepare(source: &SourceFlags, name: &str) -> Outcome<(Plan, Option<Scorer>)> {
    let Some(file) = &source.plan else {
        let mut plan = plan_of(&source.recipe, name)?;
        let TrainingSetup { model, data, scorer, sizes } = dataset::of_flags(source, &plan)?;
        (plan.model, plan.data, plan.clients.sizes) = (model, data, sizes);
        (plan.checkpoints, plan.log) = (source.checkpoints.plan(), source.checkpoints.log.into());
        if let Mode::Fedavg(fedavg) = &plan.mode
            && source.recipe.federated.rounds.is_none()
        {
            let rounds = federated::rounds(&plan, fedavg);
            plan.mode = Mode::Fedavg(Fedavg { rounds, ..fedavg.clone() });
        }
        if source.recipe.evaluate_every.is_none() {
            plan.training.evaluate_every = match plan.goal() {
                Goal::Examples(_) => plan.data.train_examples,
                Goal::Rounds(_) => 1,
            };
        }
        plan.check().or_exit(Exit::Usage)?;
        return Ok((plan, scorer));
    };
    let mut plan = Plan { name: name.to_owned(), ..crate::run_dir::read_plan(file)? };
    plan.check().or_exit(Exit::Usage)?;
    let scorer = scorer_of(&mut plan, source, file)?;
    Ok((plan, scorer))
}

/// The scorer for the model of the plan in this file. If the flags say where the data is, so does the plan
/// afterwards.
///
/// # Errors
/// If the data is not that of the plan, or its model is not built in and no worker program is named for it.
pub(crate) fn scorer_of(plan: &mut Plan, source: &SourceFlags, file: &Path) -> Outcome<Option<Scorer>> {
    let scorer = match dataset::is_built_in(&plan.model.name) {
        true => Some(dataset::of_plan(plan, source.data.as_deref())?),
        false if source.worker_program.is_some() || !source.command.is_empty() => None,
        false => {
            return Err(Failure::usage(format!(
                "the model {} of {} is not built in; name the worker that computes it with --worker-program",
                plan.model.name,
                file.display()
            )));
        }
    };
    if let Some(data) = &source.data {
        plan.data.path = dataset::text_of(data)?;
    }
    Ok(scorer)
}

/// Checks that the flags with which a run is joined again are those that it was begun with. Its cluster may be
/// another. What follows from the number of workers or from the data, if no flag says it, stays as it was.
///
/// # Errors
/// Says what would be another.
pub(crate) fn check_again(source: &SourceFlags, begun: &Plan) -> Outcome<()> {
    let recipe = &source.recipe;
    let mut now = match &source.plan {
        Some(file) => crate::run_dir::read_plan(file)?,
        None => plan_of(recipe, &begun.name)?,
    };
    if std::mem::discriminant(&now.mode) == std::mem::discriminant(&begun.mode) {
        now.mode = begun.mode.clone();
    }
    if now.model.name == begun.model.name || begun.model.name == OWN_MODEL {
        now.model = begun.model.clone();
    }
    if recipe.rate.is_none() {
        now.schedule.rate = begun.schedule.rate;
    }
    if recipe.evaluate_every.is_none() {
        now.training.evaluate_every = begun.training.evaluate_every;
    }
    (now.clients, now.data) = (begun.clients.clone(), begun.data.clone());
    if !source.command.is_empty() {
        // The script decides these, and is the same.
        (now.optimizer, now.schedule) = (begun.optimizer, begun.schedule.clone());
        now.training = begun.training;
    }
    match begun.differs_in_training(&now) {
        None => Ok(()),
        Some(what) => Err(Failure::usage(format!(
            "the run {} goes on as it was begun, and these flags would change {what}; take the flags that it was begun with, or \
             name another directory",
            begun.name
        ))),
    }
}

/// The plan with other learning rates and another length, as far as the flags give them. All else stays, so
/// that its run can be gone on with.
///
/// # Errors
/// If a flag is not for the mode of the plan.
pub(crate) fn paced(before: &Plan, changes: &Changes) -> Outcome<Plan> {
    let mut plan = before.clone();
    if let Some(rate) = changes.rate {
        plan.schedule.rate = number(rate)?;
    }
    plan.schedule.shape = changes.schedule.clone().unwrap_or(plan.schedule.shape);
    plan.schedule.warm_up = changes.warm_up.unwrap_or(plan.schedule.warm_up);
    plan.training.passes = changes.passes.unwrap_or(plan.training.passes);
    let mode = before.mode.to_string();
    let not_for =
        |flag: &str| Failure::usage(format!("{flag} is not for {mode}, which this run is: leave it out"));
    if let Some(rate) = changes.local_rate {
        plan.mode.local_mut().ok_or_else(|| not_for("--local-rate"))?.rate = rate;
    }
    match (before.mode.clone(), changes.rounds) {
        (Mode::Fedavg(fedavg), rounds) if rounds.is_some() || changes.passes.is_some() => {
            let rounds = rounds.unwrap_or_else(|| federated::rounds(&plan, &fedavg));
            let local = plan.mode.local().copied().unwrap_or_default();
            plan.mode = Mode::Fedavg(Fedavg { rounds, local, ..fedavg });
        }
        (_, Some(_)) => return Err(not_for("--rounds")),
        _ => {}
    }
    Ok(plan)
}

fn number(rate: RateFlag) -> Outcome<f64> {
    match rate {
        RateFlag::Value(rate) => Ok(rate),
        RateFlag::Auto => {
            Err(Failure::usage("--rate auto is for windlass compare; give a number, or leave it out"))
        }
    }
}

/// A flag with a learning rate at which the training of this plan may do better if it has diverged: a tenth of
/// the present one, and no more than the usual one.
pub(crate) fn lower_rate(plan: &Plan) -> String {
    let (flag, rate, usual) = match plan.mode.local() {
        Some(local) => ("--local-rate", local.rate, LocalWork::default().rate),
        None => {
            ("--rate", plan.schedule.rate, default_rate(&plan.optimizer, &plan.mode, plan.cluster.workers))
        }
    };
    let lower = (rate / 10.0).min(usual);
    // In two digits, since a tenth of 0.7 is 0.06999999999999999.
    format!("{flag} {}", format!("{lower:.1e}").parse().unwrap_or(lower))
}

fn model_name(recipe: &RecipeFlags) -> &str {
    if recipe.variables.is_empty() { &recipe.model } else { OWN_MODEL }
}

/// The default name of a run: its model and mode.
pub(crate) fn base_name(recipe: &RecipeFlags) -> String {
    let (model, mode) = (model_name(recipe), recipe.mode.name());
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
    format!("{}-{mode}", model.chars().take(100).map(plain).collect::<String>())
}

/// The plan as far as the flags alone make it, with a placeholder for its model and data. It is checked here,
/// so that wrong flags are refused before any data is loaded.
fn plan_of(recipe: &RecipeFlags, name: &str) -> Outcome<Plan> {
    if recipe.workers_max.is_some() && recipe.membership == MembershipFlag::Fixed {
        return Err(Failure::usage(
            "--workers-max is for --membership elastic, where workers may join later",
        ));
    }
    if recipe.every.is_some() && recipe.variables.is_empty() {
        return Err(Failure::usage(
            "--every and --mode diloco are for a script of your own (-- python train.py); built-in models train by \
             themselves in --mode fedavg",
        ));
    }
    let mode = mode(recipe)?;
    let optimizer = optimizer(recipe)?;
    let is_federated = recipe.mode.is_federated();
    let rate = match recipe.rate {
        Some(rate) => number(rate)?,
        None => default_rate(&optimizer, &mode, recipe.workers),
    };
    let variable =
        windlass_common::layout::Variable::new("any", &[ANY_VALUES], windlass_common::layout::Initial::Zeros);
    let plan = Plan {
        format: FORMAT,
        name: name.to_owned(),
        seed: recipe.seed,
        mode,
        cluster: Cluster {
            servers: recipe.servers,
            shards_per_server: recipe.shards_per_server,
            replicas: recipe.replicas,
            workers: recipe.workers,
            membership: recipe.membership(),
            join_deadline_s: recipe.join_deadline,
            rejoin_deadline_s: recipe.rejoin_deadline,
            lease_s: recipe.lease,
            stall_deadline_s: recipe.stall_deadline,
        },
        clients: federated::clients(recipe),
        log: Default::default(),
        heterogeneity: federated::heterogeneity(recipe),
        training: Training {
            batch: recipe.batch.and_then(|BatchFlag(batch)| batch).unwrap_or(BATCH),
            passes: recipe.passes.unwrap_or(PASSES),
            compute_threads: recipe.compute_threads,
            evaluate_every: recipe.evaluate_every.unwrap_or(1),
            overlap: !recipe.no_overlap,
            interval: recipe.every.map(|every| Interval { every, in_flight: recipe.in_flight.unwrap_or(1) }),
        },
        codecs: Codecs { push: recipe.push_codec, pull: recipe.pull_codec },
        optimizer,
        schedule: Schedule {
            rate,
            warm_up: recipe.warm_up.unwrap_or(if is_federated { 0.0 } else { Schedule::default().warm_up }),
            shape: recipe.schedule.clone().unwrap_or(if is_federated {
                Shape::Constant
            } else {
                Shape::default()
            }),
        },
        checkpoints: Checkpoints::default(),
        data: Data {
            path: String::new(),
            label_column: recipe.label_column.clone(),
            validation: recipe.clients.validation,
            train_examples: 1,
            fingerprint: String::new(),
            schema: recipe.table.schema(),
        },
        model: Model::new(model_name(recipe), vec![variable]),
    };
    check_without_data(plan.clone())?;
    Ok(plan)
}

/// Checks all but the sizes of clients, which `--sampler by-size` needs and only the data can tell.
fn check_without_data(mut plan: Plan) -> Outcome<()> {
    if let Mode::Fedavg(Fedavg { sampler: sampler @ Sampler::BySize, .. }) = &mut plan.mode {
        *sampler = Sampler::Uniform;
    }
    plan.check().or_exit(Exit::Usage)
}

fn mode(recipe: &RecipeFlags) -> Outcome<Mode> {
    let name = recipe.mode;
    let scaling = recipe.staleness_rate.unwrap_or_default();
    if recipe.staleness.is_some() && name != ModeName::Ssp {
        return Err(Failure::usage(
            "--staleness is the bound of --mode ssp; sync has none and async knows none: leave it out, or train with --mode ssp",
        ));
    }
    if recipe.backup.is_some() && name != ModeName::Sync {
        return Err(Failure::usage(
            "--backup leaves the slowest workers out of a step of --mode sync; async and ssp wait for nobody's step: \
             leave it out, or train with --mode sync",
        ));
    }
    if recipe.staleness_rate.is_some() && matches!(name, ModeName::Sync | ModeName::Fedavg) {
        return Err(Failure::usage(format!(
            "--staleness-rate is for modes in which a push can be stale; in {} none is: leave it out",
            name.name()
        )));
    }
    let compensation = recipe.compensate;
    for (is_given, flag) in
        [(compensation.is_some(), "--compensate"), (recipe.in_flight.is_some(), "--in-flight")]
    {
        // Workers that train by themselves see to it that a round is under way.
        let is_local = recipe.every.is_some() && flag == "--in-flight";
        if is_given && !is_local && !matches!(name, ModeName::Async | ModeName::Ssp) {
            return Err(Failure::usage(format!(
                "{flag} is for modes in which each gradient is applied at once; {} does not: leave it out, or train with \
                 --mode async or ssp",
                name.name()
            )));
        }
    }
    let in_flight = if recipe.every.is_some() { 1 } else { recipe.in_flight.unwrap_or(1) };
    if let Some(mode) = federated::mode(recipe, scaling)? {
        return Ok(mode);
    }
    Ok(match name {
        ModeName::Sync => Mode::Sync { backup: recipe.backup.unwrap_or(0) },
        ModeName::Async => Mode::Async { scaling, compensation, in_flight },
        ModeName::Ssp => {
            let Bound(staleness) = recipe.staleness.unwrap_or(Bound(Some(STALENESS)));
            Mode::Ssp { staleness, scaling, compensation, in_flight }
        }
        _ => unreachable!("the others have been made"),
    })
}

fn optimizer(recipe: &RecipeFlags) -> Outcome<Optimizer> {
    let (mut optimizer, Some(decay)) = (recipe.optimizer, recipe.weight_decay) else {
        return Ok(recipe.optimizer);
    };
    let name = optimizer.name();
    let default = Optimizer::all().into_iter().find(|o| o.name() == name);
    let usual = default.and_then(|mut o| o.weight_decay_mut().copied()).unwrap_or(0.0);
    let Some(given) = optimizer.weight_decay_mut() else {
        return Err(Failure::usage(format!(
            "--weight-decay is not for --optimizer {name}, which has none: leave it out"
        )));
    };
    if *given != usual && *given != decay {
        return Err(Failure::usage(format!(
            "--weight-decay {decay} and the weight_decay={given} of --optimizer contradict each other: give one of them"
        )));
    }
    *given = decay;
    optimizer.check().or_fail(Exit::Usage, "--weight-decay")?;
    Ok(optimizer)
}

/// The peak rate of a run that is given none. The mean of n gradients allows a rate n times higher (Goyal et
/// al. 2017, section 2.1), up to a limit. Optimizers that scale the gradient themselves have the same rate
/// for any n.
fn default_rate(optimizer: &Optimizer, mode: &Mode, workers: u32) -> f64 {
    let averaged = match mode {
        Mode::Sync { backup } => workers.saturating_sub(*backup).clamp(1, RATE_TIMES_MAX),
        Mode::Softsync { buffer, .. } => (*buffer).clamp(1, RATE_TIMES_MAX),
        Mode::Async { .. } | Mode::Ssp { .. } => 1,
        Mode::Fedavg(_) | Mode::Fedbuff { .. } => return federated_rate(optimizer),
        Mode::Fedasync { .. } => return 0.6,
    };
    match optimizer {
        Optimizer::Sgd(_) => f64::from(averaged) / 10.0,
        // With momentum 0.9 the velocity adds up to ten gradients.
        Optimizer::Momentum(_) | Optimizer::Nesterov(_) => f64::from(averaged) / 100.0,
        Optimizer::Adagrad(_) => 0.01,
        Optimizer::Rmsprop(_) | Optimizer::Adam(_) | Optimizer::Adamw(_) => 0.001,
        // What workers have learned by themselves is taken over, as in federated modes.
        Optimizer::Delayed(_) => 1.0,
        // 10^-1.5, the best server rate of several tasks in Reddi et al. 2021, in round figures.
        Optimizer::FedAdagrad(_) | Optimizer::FedAdam(_) | Optimizer::FedYogi(_) => 0.03,
    }
}

/// The default server rate in federated modes. It is 1, which takes over what clients have learned, unless
/// the optimizer scales the update itself.
fn federated_rate(optimizer: &Optimizer) -> f64 {
    match optimizer {
        Optimizer::Sgd(_) | Optimizer::Momentum(_) | Optimizer::Nesterov(_) => 1.0,
        _ => default_rate(optimizer, &Mode::Sync { backup: 0 }, 1),
    }
}

#[cfg(test)]
mod tests;
