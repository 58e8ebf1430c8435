//! Completes the plan of the built-in recommender, whose defaults depend on its ratings.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{Mode, Model, Plan, RatingColumns, RatingScale, RatingSchema};
use windlass_process::{Failure, OrExit, Outcome, remark_once};
use windlass_runs::evaluation::ratings::RatingScorer;
use windlass_runs::evaluation::recommender::{columns_in, note_columns};
use windlass_runs::run_dir::{PLAN_FILE, read_plan};
use windlass_worker::data::ratings::{
    RatingData, RatingReader, Ratings, TestRatings, rating_files, read_header,
};
use windlass_worker::data::{ReadRules, TableFile};
use windlass_worker::models::MatrixFactorization;

use super::run_config::{LR_FACTOR_MAX, RunConfig, utf8};
use super::table::note_other_files;
use crate::args::Flag;
use crate::ui::format::pluralize;

/// The default batch size. A rating is so cheap that smaller batches would spend their time on round trips.
pub(super) const BATCH_SIZE: u32 = 256;
/// The learning rate of the default optimizer.
const ADAGRAD_LR: f64 = 0.15;
const EPOCHS: f64 = 20.0;
/// A small file gets more epochs, so that each worker takes this many steps.
const STEPS_MIN: f64 = 400.0;
/// This gives MovieLens 100K a weight decay of 0.05.
const DECAY_PER_NOISE: f64 = 0.2;
const DECAY_MAX: f64 = 0.07;
/// A bias is then estimated as if its row had this many more ratings at the mean.
const ROW_PENALTY: f64 = 3.0;

impl RunConfig {
    /// The optimizer of the flags, with the recommender's defaults.
    pub(super) fn recommender_optimizer(&self, default_decay: f64) -> Outcome<Optimizer> {
        let (typed, decay) = (self.given.value(Flag::Optimizer), self.settings.optimization.weight_decay);
        let mut optimizer = match typed {
            Some(text) if text.contains("decay") => return self.optimizer(),
            Some(_) => self.optimizer()?,
            None => "adagrad".parse().expect("the optimizer exists"),
        };
        if let Some(current) = optimizer.weight_decay_mut() {
            *current = decay.unwrap_or(default_decay);
        }
        optimizer.check().or_fail(Exit::Usage, "--weight-decay")?;
        Ok(optimizer)
    }

    /// The path of `--test-data` as a plan stores it.
    pub(super) fn test_path(&self) -> Outcome<Option<String>> {
        self.settings.data.test_data.as_deref().map(utf8).transpose()
    }

    /// Makes a draft that of the recommender, without reading the ratings.
    pub(super) fn draft_recommender(&self, name: &str, plan: &mut Plan) -> Outcome<()> {
        let flags = self.settings.ratings.clone();
        let columns =
            RatingColumns { user: flags.user_column, item: flags.item_column, rating: flags.rating_column };
        let (test_path, row_penalty) =
            (plan.data.schema.test_path.take(), flags.row_penalty.unwrap_or(ROW_PENALTY));
        plan.data.schema.ratings =
            Some(RatingSchema { test_path, columns, row_penalty, ..RatingSchema::default() });
        plan.optimizer = self.recommender_optimizer(0.0)?;
        plan.model = MatrixFactorization::new(name, plan.optimizer).or_exit(Exit::Usage)?.spec();
        plan.schedule.rate = self.lr()?.unwrap_or(default_lr(plan));
        Ok(())
    }

    /// Loads the ratings, and fills in the settings that depend on them.
    pub(super) fn add_ratings(&self, plan: &mut Plan, mut schema: RatingSchema) -> Outcome<RatingScorer> {
        let path =
            self.settings.data.path.clone().or_else(|| Some(std::env::var_os("WINDLASS_DATA")?.into()));
        let path = path.ok_or_else(|| {
            Failure::usage(format!("the model {} requires `--data`", plan.model.name))
                .with_hint("pass a file with a user, an item and a rating on each line")
        })?;
        let files = rating_files(&path, &schema, ReadRules::of(plan)).or_exit(Exit::Input)?;
        note_other_files(&files, schema.test_path.as_ref());
        let first = &files.train[0];
        if let Some(initial) = self.initial_plan()? {
            let (typed, inherited) = (schema.columns, columns_in(first, &initial, remark_once));
            schema.columns = RatingColumns {
                user: typed.user.or(inherited.user),
                item: typed.item.or(inherited.item),
                rating: typed.rating.or(inherited.rating),
            };
        }
        // This also rejects positions that do not fit the file.
        let described = RatingReader::open(first, &schema.columns).or_exit(Exit::Input)?.describe_columns();
        schema.header = read_header(first, &schema.columns);
        let data = RatingData::load(plan, &schema, &path).or_exit(Exit::Input)?;
        // With validation, a mistake in the test file would otherwise show only after training.
        if let (TestRatings::Files(_, columns), [file, ..]) = (&data.test, &files.test[..]) {
            note_columns(file, Some(RatingReader::open(file, columns).or_exit(Exit::Input)?), remark_once);
        }
        schema.scale = self.rating_scale(&plan.model, &data.train, &path)?;
        let count = data.train.values.len() as u64;
        let [users, items] = data.train.distinct_keys().map(|keys| keys.len() as u64);
        let global_batch = u64::from(plan.training.batch) * u64::from(plan.cluster.workers);
        let default_epochs = (STEPS_MIN * global_batch as f64 / count as f64).ceil().clamp(EPOCHS, STEPS_MIN);
        plan.training.passes = self.settings.optimization.epochs.unwrap_or(default_epochs);
        plan.optimizer = self.recommender_optimizer(default_weight_decay(users, items, count))?;
        (plan.data.path, plan.data.train_examples, plan.data.fingerprint) =
            (utf8(&path)?, count, data.train.fingerprint());
        plan.data.schema.ratings = Some(schema.clone());
        check_partitions(plan)?;
        remark_once(&format!(
            "note: the training set has {} by {} for {} (columns: {described})",
            pluralize(count, "rating"),
            pluralize(users, "user"),
            pluralize(items, "item"),
        ));
        if files.test.is_empty() {
            self.warn_if_split_differs(plan, "pass `--test-data` with ratings that neither run trains on");
        }
        if let Some((kind, _)) = [("user", users), ("item", items)].iter().find(|(_, ids)| *ids == count) {
            remark_once(&format!(
                "warning: every {kind} has only one rating, so the file may have been misread \
                 [suspicious-data]\n\
                 hint: each line needs a user, an item and a rating; choose them with `--user-column`, \
                 `--item-column` and `--rating-column`"
            ));
        }
        RatingScorer::new(plan, &schema, data)
    }

    /// A model of `--init-from` keeps its own scale, because its rows are in those units.
    fn rating_scale(&self, model: &Model, train: &Ratings, path: &Path) -> Outcome<RatingScale> {
        let scale = train.scale();
        if let Some(file) = self.initial_model_file()? {
            let initial = initial_scale(&file, model)?;
            return Ok(RatingScale {
                min: scale.min.min(initial.min),
                max: scale.max.max(initial.max),
                ..initial
            });
        }
        if scale.min == scale.max {
            return Err(Failure::new(
                Exit::Input,
                format!("all training ratings in {} are {}", path.display(), scale.min),
            )
            .with_hint("mf needs explicit ratings, and cannot learn from clicks or purchases alone"));
        }
        Ok(scale)
    }
}

/// The default peak learning rate. That of SGD makes up for the average over the workers.
pub(super) fn default_lr(plan: &Plan) -> f64 {
    match (plan.optimizer, &plan.mode) {
        (Optimizer::Sgd(_), Mode::Sync { backup }) => {
            f64::from(plan.cluster.workers.saturating_sub(*backup).clamp(1, LR_FACTOR_MAX)) / 100.0
        }
        (optimizer, _) => base_lr(optimizer),
    }
}

/// The default learning rate for steps that use a single gradient.
pub(super) fn base_lr(optimizer: Optimizer) -> f64 {
    if matches!(optimizer, Optimizer::Adagrad(_)) { ADAGRAD_LR } else { 0.01 }
}

/// The default examples between evaluations: one epoch, or more if a small file is trained for many.
pub(super) fn evaluation_interval(plan: &Plan) -> u64 {
    plan.data.train_examples.saturating_mul((plan.training.passes / EPOCHS).max(1.0) as u64)
}

/// Checks that every worker gets a rating.
pub(super) fn check_partitions(plan: &Plan) -> Outcome<()> {
    let (count, workers) = (plan.data.train_examples, plan.clients.count);
    if u64::from(workers) > count {
        return Err(Failure::usage(format!(
            "{workers} workers cannot share {}",
            pluralize(count, "training rating")
        ))
        .with_hint("lower `--workers`"));
    }
    Ok(())
}

/// Points to the recommender if a file that a classifier has rejected has the columns of ratings.
pub(super) fn note_if_ratings(path: &Path) {
    if path.is_file()
        && RatingReader::open(&TableFile::new(path), &RatingColumns::default())
            .is_ok_and(|reader| reader.has_header())
    {
        remark_once(&format!(
            "note: {} looks like a ratings file; to train a recommender, pass `--model mf:20`",
            path.display()
        ));
    }
}

/// The penalty has to outweigh the largest singular value of the sampling noise, which shrinks with the square root of
/// the ratings per user and per item.
fn default_weight_decay(users: u64, items: u64, ratings: u64) -> f64 {
    let noise = ((users as f64).sqrt() + (items as f64).sqrt()) / (ratings as f64).sqrt();
    ((DECAY_PER_NOISE * noise).min(DECAY_MAX) * 1e3).round() / 1e3
}

fn initial_scale(file: &Path, model: &Model) -> Outcome<RatingScale> {
    let hint = format!("pass a run of {} to `--init-from`, or a model file in its directory", model.name);
    let plan = read_plan(&file.with_file_name(PLAN_FILE)).map_err(|failure| failure.with_hint(&hint))?;
    match plan.ratings() {
        Some(schema) if plan.model.name == model.name => Ok(schema.scale),
        _ => Err(Failure::new(Exit::Input, format!("{} is not a model of {}", file.display(), model.name))
            .with_hint(hint)),
    }
}
