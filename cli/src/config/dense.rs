//! Completes the plan of a dense model, whose inputs are the columns of its data.

use windlass_common::exit::Exit;
use windlass_common::plan::{CUSTOM_MODEL, FeatureScale, Model, Partition, Plan, Schema};
use windlass_process::{Failure, OrExit, Outcome, remark_once, shell};
use windlass_runs::evaluation::dataset;
use windlass_runs::evaluation::scorer::Scorer;
use windlass_runs::run_dir::model_file;
use windlass_worker::data::{self, Dataset, Scaling, TextFiles};
use windlass_worker::models::by_name;

use super::model_spec::ModelSpec;
use super::run_config::{RunConfig, data_source, utf8};
use super::table::note_row_number;
use super::{columns, model_choice, recommender};
use crate::args::{Flag, ScaleFlag};
use crate::ui::format::pluralize;

impl RunConfig {
    /// Takes the features and their encoding from `--init-from`, and the classes unless a flag specifies them.
    pub(super) fn adopt_initial_model(&self, plan: &mut Plan) -> Outcome<()> {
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

    pub(super) fn add_custom_model(&self, plan: &mut Plan, model: &ModelSpec) -> Outcome<()> {
        // The data of a custom model is read only to compute its scale.
        match (self.scaling(ScaleFlag::None), &self.settings.data.path) {
            (None, _) => {}
            (Some(_), None) => return Err(Failure::usage("`--scale` requires `--data` with a custom model")),
            (Some(scaling), Some(path)) => {
                let loaded = columns::load(plan, path, !self.given.has(Flag::LabelColumn))?;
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
            precisions: model.precisions.clone(),
            untrained: model.untrained.clone(),
            tables: model.tables.clone(),
            ..Model::new(CUSTOM_MODEL, model.variables.clone())
        };
        Ok(())
    }

    pub(super) fn add_dense(&self, plan: &mut Plan) -> Outcome<Scorer> {
        let requested = self.requested_model()?;
        let model =
            by_name(requested.as_ref().unwrap_or(&plan.model.name)).or_fail(Exit::Usage, "--model")?;
        let path = data_source(&self.settings);
        let mut loaded = self.load_dense(plan)?;
        let is_private = plan.clients.partition == Partition::Own;
        if is_private && plan.data.schema.classes.is_empty() {
            loaded = loaded.with_classes_to(model.input().classes).or_exit(Exit::Input)?;
        }
        plan.model = model_choice::choose(requested.as_deref(), self.task(), plan, &loaded)?;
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
        if TextFiles::of_plan(&path, plan).is_ok_and(|files| files.is_some_and(|files| files.test.is_empty()))
        {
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

    pub(super) fn count_dense_clients(&self, plan: &mut Plan) -> Outcome<usize> {
        if self.workload.has_custom_model() && self.settings.data.path.is_none() {
            return Ok(self.settings.cluster.workers as usize);
        }
        Ok(self.load_dense(plan)?.train.groups().map_or(0, |groups| groups.names.len()))
    }

    fn load_dense(&self, plan: &mut Plan) -> Outcome<data::Data> {
        let path = data_source(&self.settings);
        // The means of private data must enter neither the plan nor the model.
        let is_private = plan.clients.partition == Partition::Own || plan.aggregator.privacy.is_some();
        let fills_by_default = self.settings.data.missing.is_none() && !is_private && data::is_table(&path);
        if fills_by_default {
            plan.data.schema.missing = Some(Vec::new());
        }
        let loaded = columns::load(plan, &path, !self.given.has(Flag::LabelColumn))
            .inspect_err(|_| recommender::note_if_ratings(&path))?;
        if let (true, count @ 1..) = (fills_by_default, loaded.train.filled_cells()) {
            remark_once(&format!(
                "note: replaced {} with the mean of the column",
                pluralize(count, "missing value")
            ));
        }
        Ok(loaded)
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
