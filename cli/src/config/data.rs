//! Completes a plan with its model and data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use windlass_common::exit::Exit;
use windlass_common::plan::{
    CUSTOM_MODEL, EVALUATE_AT_ENDS, EVALUATE_NEVER, FeatureScale, Fedavg, Goal, KEEP_ALL, Mode, Model,
    Partition, Plan, Schema,
};
use windlass_worker::data::{self, Dataset, Scaling};
use windlass_worker::models::by_name;

use super::budget::warn_if_never_evaluated;
use super::model_spec::ModelSpec;
use super::run_config::{RunConfig, Workload, data_source, utf8};
use super::settings::default_shards_per_server;
use super::table::note_row_number;
use super::{columns, federated, hashed, model_choice, privacy, recommender, rules};
use crate::args::ScaleFlag;
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::dataset::{self, is_built_in};
use crate::evaluation::scorer::Scorer;
use crate::evaluation::sparse::{self, SparseScorer};
use crate::run_dir::{MODEL_FILE, PLAN_FILE, model_file, read_plan};
use crate::ui::warning_names::with_name;
use crate::ui::{remark_once, shell};

/// A complete, checked plan.
#[derive(Clone, Debug)]
pub(crate) struct Planned {
    pub(crate) plan: Plan,
    /// The loaded data, if the model is a dense built-in classifier.
    pub(crate) scorer: Option<Arc<Scorer>>,
    /// The examples to evaluate on, if the model is the recommender or has hashed features.
    pub(crate) sparse: Option<Arc<dyn SparseScorer>>,
}

impl RunConfig {
    /// Makes the plan of a new run, which loads the data of a built-in model. `script` is what the script has
    /// declared, if the workload is one.
    ///
    /// # Errors
    /// If a flag is invalid, or the model and the data are missing or do not fit each other.
    pub(crate) fn plan(&self, name: &str, script: Option<&ModelSpec>) -> Outcome<Planned> {
        let draft = self.draft(name)?;
        if self.stored_plan.is_some() {
            return self.with_data_of(draft);
        }
        if let Some(model) = self.hashed_model_for_data(&draft) {
            let mut config = self.clone();
            config.settings.data.model = Some(model.to_owned());
            return config
                .plan(name, script)
                .inspect_err(|_| recommender::note_if_ratings(&data_source(&self.settings)));
        }
        let mut plan = self.skeleton(name, script)?;
        if let Some(script) = script {
            self.adapt_to_process_group(script, &mut plan)?;
            self.check_declaration(script, &plan)?;
        }
        // A script with a strategy reads the file itself, and it may have tensors of any type.
        if plan.training.share.is_none() && plan.ratings().is_none() && plan.hashed().is_none() {
            self.adopt_initial_model(&mut plan)?;
        }
        let custom =
            if let Workload::Executable { model, .. } = &self.workload { model.as_deref() } else { script };
        let sparse: Option<Arc<dyn SparseScorer>> = match plan.ratings().cloned() {
            Some(schema) => Some(Arc::new(self.add_ratings(&mut plan, schema)?)),
            None if plan.hashed().is_some() => Some(Arc::new(self.add_hashed(&mut plan)?)),
            None => None,
        };
        let scorer = match custom {
            Some(model) => self.add_custom_model(&mut plan, model).map(|()| None)?,
            None if sparse.is_some() => None,
            None => Some(Arc::new(self.add_built_in_model(&mut plan)?)),
        };
        rules::check_with_model(self, &plan)?;
        match custom {
            None => model_choice::check_metric(&plan)?,
            Some(_) if script.is_none() && plan.metric.is_some() => {
                return Err(Failure::usage("`--metric` requires a model that is evaluated")
                    .with_hint("remove the flag"));
            }
            Some(_) => {}
        }
        plan.cluster.servers = match plan.aggregator.is_none() {
            true => self.servers_for(&plan.model.variables, script),
            false => self.specified_servers().unwrap_or(1),
        };
        plan.cluster.shards_per_server =
            self.settings.cluster.shards_per_server.unwrap_or_else(|| default_shards_per_server(&plan));
        if let (Mode::Fedavg(fedavg), None) = (&plan.mode, federated::specified_rounds(self, script)) {
            let rounds = federated::rounds_for_epochs(&plan, fedavg);
            plan.mode = Mode::Fedavg(Fedavg { rounds, ..fedavg.clone() });
        }
        plan.training.evaluate_every = self.evaluation_interval(&plan, script);
        if let Some(budget) = self.budget {
            budget.apply(&mut plan);
        }
        plan.check().or_exit(Exit::Usage)?;
        privacy::complete(self.settings.privacy, script, &mut plan)?;
        if scorer.is_some() {
            self.lengthen_short_run(&mut plan);
            self.note_pixel_scaling(&plan);
            if let Some(warning) = plan.data.schema.precision_warning().filter(|_| !self.has_sample) {
                remark_once(&format!("warning: {}", with_name(&warning, "[feature-scale]")));
            }
        }
        self.warn_if_one_client_per_round(&plan);
        // A comparison checks its budget instead.
        if !plan.is_open() && !self.is_compared {
            warn_if_never_evaluated(self.settings.optimization.evaluate_every, plan.goal());
        }
        sparse.iter().flat_map(|scorer| scorer.remarks()).for_each(|text| remark_once(&text));
        Ok(Planned { plan, scorer, sparse })
    }

    /// Loads the data of an existing plan, from `--data` if that is given.
    pub(super) fn with_data_of(&self, mut plan: Plan) -> Outcome<Planned> {
        let path = self.settings.data.path.as_deref();
        if plan.ratings().is_some() {
            recommender::check_partitions(&plan)?;
        } else if plan.hashed().is_some() {
            hashed::divide_among_clients(&mut plan)?;
        }
        let sparse = sparse::of_plan(&plan, path)?;
        let scorer = match &self.workload {
            _ if sparse.is_some() => None,
            _ if is_built_in(&plan.model.name) => Some(Arc::new(dataset::of_plan(&plan, path)?)),
            Workload::BuiltIn => {
                return Err(needs_its_workload(&plan).with_hint(
                    "add `--worker-program`; to repeat the run of a script, use its original command",
                ));
            }
            Workload::Script { .. } | Workload::Executable { .. } => None,
        };
        if let Some(path) = self.data_path()? {
            plan.data.path = path;
        }
        sparse.iter().flat_map(|scorer| scorer.remarks()).for_each(|text| remark_once(&text));
        Ok(Planned { plan, scorer, sparse })
    }

    /// The path of `--data` as a plan stores it.
    ///
    /// # Errors
    /// If it is not valid UTF-8.
    pub(crate) fn data_path(&self) -> Outcome<Option<String>> {
        self.settings.data.path.as_deref().map(utf8).transpose()
    }

    /// The model file that `--init-from` names, directly or by its run directory.
    ///
    /// # Errors
    /// If there is no such file.
    pub(crate) fn initial_model_file(&self) -> Outcome<Option<PathBuf>> {
        let Some(path) = &self.init_from else { return Ok(None) };
        let file = if path.is_dir() { path.join(MODEL_FILE) } else { path.clone() };
        let shown = shell::path(path);
        if file.is_file() {
            Ok(Some(file))
        } else if path.join(PLAN_FILE).exists() {
            Err(Failure::new(Exit::Input, format!("`--init-from {shown}` names an unfinished run")).with_hint(format!(
                "finish it with `--resume {shown}`, or run `windlass checkpoint export {shown} --to model.safetensors`"
            )))
        } else {
            Err(Failure::new(Exit::Input, format!("`--init-from {shown}` is neither a model file nor a run")))
        }
    }

    /// Whether each column of `--categories` has the same categories here.
    pub(super) fn agrees_with_categories(
        &self,
        categories: &BTreeMap<String, Vec<String>>,
        columns: &[String],
    ) -> bool {
        self.settings.data.categories.iter().all(|(flag, values)| {
            data::select_columns(flag, columns).iter().all(|column| categories.get(column) == Some(values))
        })
    }

    /// The built-in model of `--model`, or else of the run that `--init-from` names.
    pub(super) fn requested_model(&self) -> Outcome<Option<String>> {
        match &self.settings.data.model {
            Some(model) => Ok(Some(model.clone())),
            None => Ok(self.initial_plan()?.map(|plan| plan.model.name)),
        }
    }

    /// The plan of the run that `--init-from` names, unless the model file has been copied out of it.
    pub(super) fn initial_plan(&self) -> Outcome<Option<Plan>> {
        let file = self.initial_model_file()?.map(|file| file.with_file_name(PLAN_FILE));
        file.filter(|file| file.exists()).map(|file| read_plan(&file)).transpose()
    }

    /// Warns if the test set is held out of other data than that of the initial run, because the split then differs.
    pub(super) fn warn_if_split_differs(&self, plan: &Plan, remedy: &str) {
        if let Ok(Some(initial)) = self.initial_plan()
            && !plan.data.fingerprint.is_empty()
            && initial.data.fingerprint != plan.data.fingerprint
        {
            remark_once(&format!(
                "warning: the training data differs from that of the `--init-from` run, so other rows are \
                 held out for testing; if that run trained on some of them, the test results will be too \
                 good [test-overlap]\n\
                 hint: {remedy}"
            ));
        }
    }

    /// Takes the features and their encoding from `--init-from`, and the classes unless a flag specifies them.
    fn adopt_initial_model(&self, plan: &mut Plan) -> Outcome<()> {
        let Some(file) = self.initial_model_file()? else { return Ok(()) };
        let (names, schema) = (model_file::names(&file)?, &mut plan.data.schema);
        if schema.classes.is_empty() {
            schema.classes = names.classes;
        } else if !names.classes.is_empty() && names.classes != schema.classes {
            remark_once(&format!(
                "warning: the outputs of the `--init-from` model stand for other classes than `--classes` \
                 lists, or for another order [changed-classes]\n\
                 hint: to continue from what it has learned, pass `--classes {}`",
                shell::word(&names.classes.join(","))
            ));
        }
        if names.features.is_empty() {
            return Ok(());
        }
        if !self.agrees_with_categories(&names.categories, &[]) {
            return Err(Failure::usage(
                "`--categories` differs from the categories of the `--init-from` model",
            )
            .with_hint("omit the flag, because the model's inputs are fixed"));
        }
        (schema.features, schema.booleans, schema.categories) =
            (names.features, names.booleans, names.categories);
        Ok(())
    }

    fn add_custom_model(&self, plan: &mut Plan, model: &ModelSpec) -> Outcome<()> {
        // The data of a custom model is read only to compute its scale.
        match (self.scaling(ScaleFlag::None), &self.settings.data.path) {
            (None, _) => {}
            (Some(_), None) => return Err(Failure::usage("`--scale` requires `--data` with a custom model")),
            (Some(scaling), Some(path)) => {
                let loaded = columns::load(plan, path, !self.given.has("label-column"))?;
                plan.data.schema = schema(plan, &loaded);
                plan.data.schema.scale = column_scale(&plan.data.schema, &loaded.train, scaling);
            }
        }
        plan.data.path = self.data_path()?.unwrap_or_default();
        plan.data.validation = 0;
        // A script may not know the size of its data.
        plan.data.train_examples = model.examples.max(self.workload.script().is_some().into());
        plan.model = Model {
            updates: model.updates.clone(),
            untrained: model.untrained.clone(),
            tables: model.tables.clone(),
            ..Model::new(CUSTOM_MODEL, model.variables.clone())
        };
        Ok(())
    }

    fn add_built_in_model(&self, plan: &mut Plan) -> Outcome<Scorer> {
        let requested = self.requested_model()?;
        let model =
            by_name(requested.as_ref().unwrap_or(&plan.model.name)).or_fail(Exit::Usage, "--model")?;
        let path = data_source(&self.settings);
        let mut loaded = columns::load(plan, &path, !self.given.has("label-column"))
            .inspect_err(|_| recommender::note_if_ratings(&path))?;
        let is_private = plan.clients.partition == Partition::Own;
        if is_private && plan.data.schema.classes.is_empty() {
            loaded = loaded.with_classes_to(model.input().classes).or_exit(Exit::Input)?;
        }
        plan.model = model_choice::choose(requested.as_deref(), plan, &loaded)?;
        let examples = loaded.train.len() as u64;
        if u64::from(plan.clients.count) > examples {
            let flag = if self.settings.federated.clients.is_some() { "--clients" } else { "--workers" };
            let (count, path) = (plan.clients.count, path.display());
            return Err(Failure::usage(format!(
                "{flag} is {count}, but {path} has only {examples} training examples"
            )));
        }
        let split = dataset::split(plan, &loaded)?;
        Self::note_omitted_examples(plan, examples);
        plan.data.path = utf8(&path)?;
        plan.data.fingerprint = if is_private { String::new() } else { dataset::fingerprint(&loaded) };
        if path.is_file() && plan.data.schema.test_path.is_none() {
            self.warn_if_split_differs(
                plan,
                "pass a `--data` directory with train.csv and a separate test.csv",
            );
        }
        plan.data.schema = schema(plan, &loaded);
        plan.data.schema.scale = self.scale_of(&plan.data.schema, &plan.model, &loaded.train);
        plan.clients.sizes = split.as_ref().map_or_else(Vec::new, |split| split.sizes());
        plan.data.train_examples = split.as_ref().map_or(examples, |split| split.examples());
        Ok(Scorer::new(plan.model.name.clone(), loaded, split))
    }

    /// The scale that the flags give to the features of a built-in model.
    pub(super) fn scale_of(&self, schema: &Schema, model: &Model, train: &Dataset) -> Option<FeatureScale> {
        // A convolution mixes neighboring features, so they must all have the same scale.
        let is_shared = model.variables.first().is_some_and(|first| first.shape.len() > 2);
        let scaling = match self.scaling(ScaleFlag::Auto)? {
            // A sample only defines the columns, so its values may not decide whether they are standardized.
            Scaling::Auto if self.has_sample && !is_shared => Scaling::Standard,
            scaling => scaling,
        };
        if is_shared { train.scale(scaling, true) } else { column_scale(schema, train, scaling) }
    }

    fn scaling(&self, default: ScaleFlag) -> Option<Scaling> {
        match self.settings.data.scale.unwrap_or(default) {
            ScaleFlag::Auto => Some(Scaling::Auto),
            ScaleFlag::Standard => Some(Scaling::Standard),
            ScaleFlag::Pixels => Some(Scaling::Pixels),
            ScaleFlag::None => None,
        }
    }

    fn evaluation_interval(&self, plan: &Plan, script: Option<&ModelSpec>) -> u64 {
        let needs_snapshots =
            script.is_none_or(|script| script.evaluates) || self.checkpoints.keep == KEEP_ALL;
        self.settings.optimization.evaluate_every.unwrap_or(match plan.goal() {
            _ if !needs_snapshots => EVALUATE_NEVER,
            Goal::Rounds(_) => 1,
            Goal::Examples(_) if plan.hashed().is_some() => hashed::evaluation_interval(plan),
            Goal::Examples(_) if plan.ratings().is_some() => recommender::evaluation_interval(plan),
            Goal::Examples(_) if script.is_some_and(|script| script.examples == 0) => EVALUATE_AT_ENDS,
            Goal::Examples(_) => (plan.data.train_examples / self.evaluations_per_epoch).max(1),
        })
    }
}

/// The error for a plan with a custom model when neither a script nor a worker program is given.
pub(super) fn needs_its_workload(plan: &Plan) -> Failure {
    Failure::usage(format!("the run {} needs the script or program that it was started with", plan.name))
}

/// The scale for a model whose inputs can be scaled independently.
fn column_scale(schema: &Schema, train: &Dataset, scaling: Scaling) -> Option<FeatureScale> {
    if !schema.has_encoded_columns() || scaling == Scaling::Pixels {
        return train.scale(scaling, false);
    }
    // `Scaling::Auto` would mistake many zeros and ones for pixels.
    let mut scale = train.scale(Scaling::Standard, false)?;
    // Standardizing would turn a rare category into a very large input.
    scale.exempt(&schema.indicators());
    Some(scale)
}

/// The plan's schema with the names in the loaded data.
fn schema(plan: &Plan, loaded: &data::Data) -> Schema {
    let data::DataNames { classes, features, missing } = loaded.names.clone();
    let missing = plan.data.schema.missing.as_ref().map(|_| missing);
    let schema = Schema { classes, features, missing, ..plan.data.schema.clone() };
    if let Some(column) =
        loaded.train.numbering().and_then(|input| schema.input_columns().into_iter().nth(input))
    {
        note_row_number(&column);
    }
    schema
}
