//! Completes the plan of a built-in model with hashed features, whose defaults depend on its data.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::optimizer::{Ftrl, Optimizer};
use windlass_common::plan::{HashedSchema, Plan};
use windlass_common::schedule::ScheduleShape;
use windlass_worker::data::hashed::{decompression_factor, part_size};
use windlass_worker::hashed::part_count;
use windlass_worker::models::HashedModel;

use super::recommender;
use super::run_config::{RunConfig, data_source, utf8};
use crate::args::{MissingFlag, ScaleFlag};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::hashed::HashedScorer;
use crate::ui::format::{pluralize, with_commas};
use crate::ui::remark_once;

/// The default of `--hash-bits`, as in Vowpal Wabbit.
pub(super) const HASH_BITS: u32 = 18;
/// The learning rate of the default optimizer.
pub(super) const FTRL_LR: f64 = 0.2;
/// By default, a worker takes at least this many steps per epoch, within limits on the batch size. A large batch
/// transfers a frequent feature's row once for many examples. Logistic regression with FTRL needs the fewest steps.
const LOGISTIC_STEPS_MIN: u64 = 60;
const STEPS_MIN: u64 = 200;
const BATCH_SIZE_MIN: u64 = 32;
const BATCH_SIZE_MAX: u64 = 16_384;
/// The default is one epoch, because rare ids overfit in the second. A small file gets more, up to so many examples.
const EXAMPLES_MIN: u64 = 64_000;
const EXAMPLES_MIN_WITH_RARE_IDS: u64 = 8_000;
const EPOCHS_MAX: u64 = 400;

impl RunConfig {
    /// The name of the model of a new run, if that is known to have hashed features.
    pub(super) fn hashed_model(&self) -> Option<String> {
        let name = self.requested_model().ok()??;
        (HashedModel::is_named(&name) && !self.workload.has_custom_model()).then_some(name)
    }

    /// The optimizer of the flags, with the default of these models.
    pub(super) fn hashed_optimizer(&self, is_federated: bool) -> Outcome<Optimizer> {
        match self.optimizer()? {
            Optimizer::Ftrl(_) if is_federated => Err(Failure::usage(
                "`--optimizer ftrl` needs gradients, but federated clients train with SGD and push their updates",
            )
            .with_hint("omit the flag, or give it only to the other modes of a comparison with `--set`")),
            optimizer if is_federated || self.given.has("optimizer") => Ok(optimizer),
            _ if self.given.has("weight-decay") => {
                Err(Failure::usage("the default optimizer of this model, ftrl, does not support `--weight-decay`")
                    .with_hint("use its own penalties, as in `--optimizer ftrl:l1=1,l2=1`"))
            }
            _ => Ok(Optimizer::Ftrl(Ftrl::default())),
        }
    }

    /// Makes a draft that of a model with hashed features, without reading the data.
    pub(super) fn draft_hashed(&self, name: &str, plan: &mut Plan) -> Outcome<()> {
        let (data, flags, local) =
            (&self.settings.data, &self.settings.optimization, plan.mode.local().copied());
        let unsupported = [
            ("--scale pixels", data.scale == Some(ScaleFlag::Pixels)),
            ("--missing error", self.given.has("missing") && data.missing == MissingFlag::Error),
            ("--batch-size inf", local.is_some_and(|local| local.batch.is_none())),
            ("--classes", name == HashedModel::LINEAR && !data.classes.is_empty()),
        ];
        if let Some((flag, _)) = unsupported.into_iter().find(|(_, is_given)| *is_given) {
            return Err(Failure::usage(format!("`{flag}` cannot be used with `--model {name}`"))
                .with_hint("remove the flag"));
        }
        let hash_bits = local.map(|_| data.hash_bits.unwrap_or(HASH_BITS));
        plan.data.schema.hashed =
            Some(HashedSchema { hash_bits, intercepts: vec![0.0], ..HashedSchema::default() });
        plan.optimizer = self.hashed_optimizer(local.is_some())?;
        plan.model = HashedModel::spec(name, plan).or_exit(Exit::Usage)?;
        if local.is_none() {
            // The steps of FTRL shrink by themselves, and a decay would also weaken its L1 penalty.
            plan.schedule.shape = flags.schedule.clone().unwrap_or(ScheduleShape::Constant);
            plan.schedule.warm_up = flags.warmup.unwrap_or(0.0);
            plan.schedule.rate = self.lr()?.unwrap_or(default_lr(plan.optimizer));
        }
        Ok(())
    }

    /// Scans the data, and fills in the settings that depend on it.
    pub(super) fn add_hashed(&self, plan: &mut Plan) -> Outcome<HashedScorer> {
        let path = data_source(&self.settings);
        plan.data.path = utf8(&path)?;
        self.scan_hashed_data(plan, &path)?;
        if plan.is_regression() && plan.model.name == HashedModel::LOGISTIC {
            plan.model.name = HashedModel::LINEAR.into();
        }
        plan.model = HashedModel::spec(&plan.model.name, plan).or_exit(Exit::Usage)?;
        divide_among_clients(plan)?;
        let (examples, flags) = (plan.data.train_examples, &self.settings.optimization);
        if flags.batch_size.is_none() {
            plan.training.batch = default_batch_size(plan);
        }
        let scorer = HashedScorer::new(plan, &path)?;
        if flags.epochs.is_none() {
            let has_rare_ids = scorer.used_rows() as u64 > (examples / 20).max(200);
            let wanted = if has_rare_ids { EXAMPLES_MIN_WITH_RARE_IDS } else { EXAMPLES_MIN };
            let epochs = wanted.div_ceil(examples).min(EPOCHS_MAX) as f64;
            // One epoch may be a single round, and local SGD learns rare features slowly.
            let needs_rounds = plan.mode.local().is_some() && !self.is_compared;
            plan.training.passes = if needs_rounds { epochs.max(plan.training.passes) } else { epochs };
        }
        warn_about_costs(plan, &path, &scorer);
        Ok(scorer)
    }
}

/// The default learning rate in the modes that push gradients.
pub(super) fn default_lr(optimizer: Optimizer) -> f64 {
    match optimizer {
        Optimizer::Ftrl(_) => FTRL_LR,
        Optimizer::Adam(_) | Optimizer::Adamw(_) => 0.01,
        _ => 0.1,
    }
}

fn default_batch_size(plan: &Plan) -> u32 {
    let is_quick = plan.model.name == HashedModel::LOGISTIC && matches!(plan.optimizer, Optimizer::Ftrl(_));
    let batches = u64::from(plan.cluster.workers) * if is_quick { LOGISTIC_STEPS_MIN } else { STEPS_MIN };
    // With many features, classes or factors, the rows of a batch take no more memory than the shuffle buffer.
    let dim = plan.model.tables.first().map_or(1, |table| u64::from(table.dim));
    let fitting = plan.hashed().map_or(u64::MAX, |hashed| hashed.shuffle_rows / dim);
    1 << (plan.data.train_examples / batches).min(fitting).clamp(BATCH_SIZE_MIN, BATCH_SIZE_MAX).ilog2()
}

/// The default examples between evaluations. A long epoch has several, but each looks up many rows.
pub(super) fn evaluation_interval(plan: &Plan) -> u64 {
    const INTERVAL_MIN: u64 = 5_000_000;
    recommender::evaluation_interval(plan).min(INTERVAL_MIN.max(plan.data.train_examples / 10))
}

/// Sets the sizes of the clients, and checks that each gets an example.
pub(super) fn divide_among_clients(plan: &mut Plan) -> Outcome<()> {
    let (examples, count) = (plan.data.train_examples, plan.clients.count);
    if u64::from(count) > examples {
        let message =
            format!("{count} workers or clients cannot share {}", pluralize(examples, "training example"));
        return Err(Failure::usage(message).with_hint("lower `--workers` or `--clients`"));
    }
    plan.clients.sizes = (0..count).map(|client| part_size(plan, client, count) as u32).collect();
    Ok(())
}

fn warn_about_costs(plan: &Plan, path: &Path, scorer: &HashedScorer) {
    if let Some(factor) = decompression_factor(plan, part_count(plan)) {
        remark_once(&format!(
            "warning: a compressed file cannot be read from its middle, so an epoch decodes {} about {factor:.0} \
             times [slow-decompression]\nhint: decompress it, or split it into more files",
            path.display()
        ));
    }
    if let Some(bits) = plan.hashed().and_then(|hashed| hashed.hash_bits)
        && scorer.used_rows() > 1 << (bits - 1)
    {
        remark_once(&format!(
            "warning: the features fill most of the {} rows of the federated model, so many share a weight \
             [hash-collisions]\n\
             hint: raise `--hash-bits`, which also raises the traffic",
            with_commas(1 << bits)
        ));
    }
}
