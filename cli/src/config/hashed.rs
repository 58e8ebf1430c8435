//! Completes the plan of a built-in model with hashed features, whose defaults depend on its data.

use std::path::Path;

use windlass_common::embedding::Factors;
use windlass_common::exit::Exit;
use windlass_common::optimizer::{Ftrl, Optimizer};
use windlass_common::plan::{HashedSchema, Partition, Plan};
use windlass_common::schedule::ScheduleShape;
use windlass_process::{Failure, OrExit, Outcome, remark_once};
use windlass_runs::evaluation::family::RunData;
use windlass_runs::evaluation::memo::Memo;
use windlass_runs::evaluation::{HashedScorer, client_rows};
use windlass_worker::data::hashed::{SquaredNorms, decompression_factor, part_size};
use windlass_worker::hashed::part_count;
use windlass_worker::models::HashedModel;

use super::hashed_defaults::{self, DataShape};
use super::recommender;
use super::run_config::{RunConfig, data_source, utf8};
use crate::args::{Flag, MissingFlag, ScaleFlag};
use crate::ui::format::{pluralize, with_commas};

/// The default of `--hash-bits`, as in Vowpal Wabbit.
pub(super) const HASH_BITS: u32 = 18;
/// The fraction of a run in which an annealed learning rate warms up.
const WARMUP: f64 = 0.1;

impl RunConfig {
    /// The optimizer of the flags, with the default of these models.
    pub(super) fn hashed_optimizer(&self, is_federated: bool) -> Outcome<Optimizer> {
        match self.optimizer()? {
            Optimizer::Ftrl(_) if is_federated => Err(Failure::usage(
                "`--optimizer ftrl` needs gradients, but federated clients train with SGD and push their updates",
            )
            .with_hint("omit the flag, or give it only to the other modes of a comparison with `--set`")),
            optimizer if is_federated || self.given.has(Flag::Optimizer) => Ok(optimizer),
            _ if self.given.has(Flag::WeightDecay) => {
                Err(Failure::usage("the default optimizer of this model, ftrl, does not support `--weight-decay`")
                    .with_hint("use its own penalties, as in `--optimizer ftrl:l1=1,l2=1`"))
            }
            _ => Ok(Optimizer::Ftrl(Ftrl::default())),
        }
    }

    /// Makes a draft that of a model with hashed features, without reading the data.
    pub(super) fn draft_hashed(&self, name: &str, plan: &mut Plan) -> Outcome<()> {
        let (data, local) = (&self.settings.data, plan.mode.local().copied());
        let unsupported = [
            ("--scale pixels", data.scale == Some(ScaleFlag::Pixels)),
            ("--missing error", data.missing == Some(MissingFlag::Error)),
            ("--batch-size inf", local.is_some_and(|local| local.batch.is_none())),
        ];
        if let Some((flag, _)) = unsupported.into_iter().find(|(_, is_given)| *is_given) {
            return Err(Failure::usage(format!("`{flag}` cannot be used with `--model {name}`"))
                .with_hint("remove the flag"));
        }
        let hash_bits = local.map(|_| data.hash_bits.unwrap_or(HASH_BITS));
        let factors = HashedModel::factors_of(name).or_exit(Exit::Usage)?;
        let factors = (factors > 0).then_some(Factors(factors as u32));
        plan.data.schema.hashed =
            Some(HashedSchema { hash_bits, factors, intercepts: vec![0.0], ..HashedSchema::default() });
        plan.optimizer = self.hashed_optimizer(local.is_some())?;
        plan.model = HashedModel::spec(name, plan).or_exit(Exit::Usage)?;
        Ok(())
    }

    /// Scans the data, and fills in the settings that depend on it.
    pub(super) fn add_hashed(&self, plan: &mut Plan) -> Outcome<HashedScorer> {
        let path = data_source(&self.settings);
        let norm = self.scan_hashed_data(plan, &path)?;
        plan.data.path = utf8(&path)?;
        if plan.hashed().is_some_and(|hashed| hashed.factors.is_none()) {
            plan.model.name =
                if plan.is_regression() { HashedModel::LINEAR } else { HashedModel::LOGISTIC }.into();
        }
        plan.model = HashedModel::spec(&plan.model.name, plan).or_exit(Exit::Usage)?;
        divide_among_clients(plan)?;
        let scorer = HashedScorer::new(plan, &path)?;
        if let Some(split) = scorer.split() {
            plan.clients.sizes = split.sizes();
        }
        self.add_defaults(plan, norm, &scorer)?;
        warn_about_costs(plan, &path, &scorer);
        Ok(scorer)
    }

    pub(super) fn count_hashed_clients(&self, plan: &mut Plan) -> Outcome<usize> {
        let path = data_source(&self.settings);
        self.scan_hashed_data(plan, &path)?;
        plan.data.path = utf8(&path)?;
        Ok(client_rows(plan, &path)?.groups().map_or(0, |groups| groups.names.len()))
    }

    fn add_defaults(&self, plan: &mut Plan, norm: f64, scorer: &HashedScorer) -> Outcome<()> {
        let shape = DataShape::new(plan, norm, || scorer.examples_and_singletons());
        let flags = &self.settings.optimization;
        if flags.batch_size.is_none() {
            plan.training.batch = hashed_defaults::batch_size(plan);
        }
        plan.training.passes =
            flags.epochs.unwrap_or(shape.epochs(plan.mode.local().is_some() && !self.is_compared));
        let sgd_lr = |plan: &Plan, batch_size| shape.sgd_lr(batch_size, || extreme_norms(plan, scorer));
        if let Some(local) = plan.mode.local().copied() {
            let rate = if self.given.has(Flag::LocalLr) {
                local.rate
            } else {
                sgd_lr(plan, local.batch.unwrap_or(u32::MAX))?
            };
            plan.mode.local_mut().into_iter().for_each(|local| local.rate = rate);
            return Ok(());
        }
        let is_annealed =
            shape.is_annealed(plan.optimizer) && flags.schedule != Some(ScheduleShape::Constant);
        let (schedule, warmup) = match is_annealed {
            true => ("cosine".parse().expect("the schedule exists"), WARMUP),
            false => (ScheduleShape::Constant, 0.0),
        };
        plan.schedule.shape = flags.schedule.clone().unwrap_or(schedule);
        plan.schedule.warm_up = flags.warmup.unwrap_or(warmup);
        let lr = self.lr()?.or(shape.adaptive_lr(plan.optimizer, is_annealed));
        plan.schedule.rate = lr.map_or_else(|| sgd_lr(plan, plan.training.batch), Ok)?;
        Ok(())
    }
}

/// The highest mean squared norm of a client's examples, and the largest of a single one.
fn extreme_norms(plan: &Plan, scorer: &HashedScorer) -> Outcome<[f64; 2]> {
    static NORMS: Memo<SquaredNorms> = Memo::new();
    let read = || SquaredNorms::read(plan, Path::new(&plan.data.path)).or_exit(Exit::Input);
    let norms = NORMS.get(format!("{:?}", plan.data), read)?;
    Ok([norms.highest_mean(scorer.split().map_or(&[], |split| &split.clients)), norms.max()])
}

/// The default examples between evaluations. A long epoch has several, but each looks up many rows.
pub(super) fn evaluation_interval(plan: &Plan) -> u64 {
    const INTERVAL_MIN: u64 = 5_000_000;
    recommender::evaluation_interval(plan).min(INTERVAL_MIN.max(plan.data.train_examples / 10))
}

/// Sets the sizes of clients that are iid, and checks that each gets an example.
pub(super) fn divide_among_clients(plan: &mut Plan) -> Outcome<()> {
    let (examples, count) = (plan.data.train_examples, plan.clients.count);
    if u64::from(count) > examples {
        let message =
            format!("{count} workers or clients cannot share {}", pluralize(examples, "training example"));
        return Err(Failure::usage(message).with_hint("lower `--workers` or `--clients`"));
    }
    if plan.clients.partition == Partition::Iid {
        plan.clients.sizes = (0..count).map(|client| part_size(plan, client, count) as u32).collect();
    }
    Ok(())
}

fn warn_about_costs(plan: &Plan, path: &Path, scorer: &HashedScorer) {
    if let Some(factor) = decompression_factor(plan, part_count(plan)).filter(|_| scorer.split().is_none()) {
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
