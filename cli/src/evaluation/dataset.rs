//! Loads the data of a run, and checks that its model fits.

use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::plan::{Data, Model, OWN_MODEL, Partition, Plan, Schema};
use windlass_worker::data::built_in::{self, MNIST};
use windlass_worker::data::partition::ClassTable;
use windlass_worker::data::{self, Scaling, check_fit};
use windlass_worker::models::by_name;

use crate::args::{ScaleFlag, SourceFlags};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::scorer::Scorer;

/// The environment variable that says where the data is, unless --data does.
const DATA_VARIABLE: &str = "WINDLASS_DATA";

/// The model of a run and its data.
pub(crate) struct TrainingSetup {
    pub(crate) model: Model,
    pub(crate) data: Data,
    /// `None` for a model that is not built in.
    pub(crate) scorer: Option<Scorer>,
    /// The number of examples of each client; empty if they are not known.
    pub(crate) sizes: Vec<u32>,
}

/// Whether the model is built in, so that this program can compute it.
pub(crate) fn is_built_in(model: &str) -> bool {
    by_name(model).is_ok()
}

/// The model and the data that the flags name, dealt to clients as the plan says.
///
/// # Errors
/// If there is no such model or data, they do not fit each other, or the data cannot be dealt so.
pub(crate) fn of_flags(source: &SourceFlags, plan: &Plan) -> Outcome<TrainingSetup> {
    let recipe = &source.recipe;
    if let (Some(examples), false) = (recipe.examples, recipe.variables.is_empty()) {
        let data = Data {
            path: source.data.as_deref().map_or_else(|| Ok(String::new()), text_of)?,
            label_column: recipe.label_column.clone(),
            validation: 0,
            train_examples: examples,
            fingerprint: String::new(),
            schema: own_schema(source, plan)?,
        };
        let variables = recipe.variables.iter().map(|v| v.0.clone()).collect();
        return Ok(TrainingSetup {
            model: Model {
                updates: recipe.updates.clone(),
                untrained: recipe.untrained.clone(),
                ..Model::new(OWN_MODEL, variables)
            },
            data,
            scorer: None,
            sizes: Vec::new(),
        });
    }
    let model = by_name(&recipe.model).or_fail(Exit::Usage, "--model")?;
    let usual = || std::env::var_os(DATA_VARIABLE).map_or_else(|| MNIST.into(), PathBuf::from);
    let path = source.data.clone().unwrap_or_else(usual);
    let mut loaded = load(&path, plan)?;
    if plan.clients.partition == Partition::Own && recipe.table.classes.is_empty() {
        loaded = loaded.with_classes_to(model.input().classes).or_exit(Exit::Input)?;
    }
    check_fit(&recipe.model, model.input(), &loaded).map_err(|error| {
        let fitting = fitting(&recipe.model, &loaded.train);
        Failure::new(Exit::Input, format!("{error}; --model {fitting} fits, and so do other hidden layers"))
    })?;
    let train_examples = loaded.train.len() as u64;
    if u64::from(plan.clients.count) > train_examples {
        let flag = if recipe.clients.clients.is_some() { "--clients" } else { "--workers" };
        return Err(Failure::usage(format!(
            "{flag} is {}; {} has {train_examples} training examples, and each needs one",
            plan.clients.count,
            path.display()
        )));
    }
    let fingerprint = match plan.clients.partition {
        // Each worker has data of its own.
        Partition::Own => String::new(),
        _ => format!("{:016x}", loaded.fingerprint()),
    };
    // A convolution looks at features side by side, so that all must have the same scale.
    let is_common = model.variables().first().is_some_and(|first| first.shape.len() > 2);
    let scaling = recipe.table.scaling(ScaleFlag::Auto);
    let data = Data {
        path: text_of(&path)?,
        label_column: recipe.label_column.clone(),
        validation: plan.data.validation,
        train_examples,
        fingerprint,
        schema: schema(plan, &loaded, scaling, is_common),
    };
    let dealing = dealing(plan, &loaded)?;
    let sizes = dealing.as_ref().map_or_else(Vec::new, Dealing::sizes);
    let data = Data { train_examples: dealing.as_ref().map_or(train_examples, Dealing::examples), ..data };
    let scorer = Some(Scorer::new(recipe.model.clone(), loaded, dealing));
    Ok(TrainingSetup { model: Model::new(recipe.model.as_str(), model.variables()), data, scorer, sizes })
}

/// A fully connected model for these examples, in place of one that does not fit them.
fn fitting(model: &str, examples: &data::Dataset) -> String {
    let (features, classes) = (examples.feature_count(), examples.classes());
    match model {
        "softmax" => format!("mlp:{features}-{classes}"),
        _ => format!("mlp:{features}-{}-{classes}", (features + classes).clamp(16, 200)),
    }
}

/// The names and the scale of the data.
fn schema(plan: &Plan, loaded: &data::Data, scaling: Option<Scaling>, is_common: bool) -> Schema {
    let data::Names { classes, features, missing } = loaded.names.clone();
    if let Some(column) = loaded.train.numbering().and_then(|feature| features.get(feature)) {
        crate::ui::remark(&format!(
            "note: the column {column} seems to number the rows, which tells a model nothing of new ones; leave it out with \
             --drop-column {column:?}"
        ));
    }
    let scale = scaling.and_then(|scaling| loaded.train.scale(scaling, is_common));
    let missing = plan.data.schema.missing.as_ref().map(|_| missing);
    Schema { classes, features, missing, scale, ..plan.data.schema.clone() }
}

/// The schema for a model that is not built in. Its data are looked at only if a flag asks for their scale.
fn own_schema(source: &SourceFlags, plan: &Plan) -> Outcome<Schema> {
    match (source.recipe.table.scaling(ScaleFlag::None), &source.data) {
        (None, _) => Ok(plan.data.schema.clone()),
        (Some(_), None) => {
            Err(Failure::usage("--scale needs the data that it is to be taken from: add --data"))
        }
        (scaling, Some(path)) => Ok(schema(plan, &load(path, plan)?, scaling, false)),
    }
}

/// How the data is dealt to clients; `None` if each worker has data of its own.
fn dealing(plan: &Plan, loaded: &data::Data) -> Outcome<Option<Dealing>> {
    if plan.clients.partition == Partition::Own {
        return Ok(None);
    }
    let (dealt, held) = data::dealt(plan, loaded).or_exit(Exit::Usage)?;
    let table = ClassTable::new(&dealt, loaded.train.labels(), loaded.train.classes());
    Ok(Some(Dealing { table, held, clients: dealt.clients }))
}

/// How the data is dealt to clients.
#[derive(Debug)]
pub(crate) struct Dealing {
    /// The number of examples of each client in each class.
    pub(crate) table: ClassTable,
    /// The examples that each client trains on.
    pub(crate) clients: Vec<Vec<u32>>,
    /// The training examples that are held out of each client's to score the model on.
    pub(crate) held: Vec<Vec<u32>>,
}

impl Dealing {
    pub(crate) fn sizes(&self) -> Vec<u32> {
        self.table.sizes().iter().map(|&size| u32::try_from(size).unwrap_or(u32::MAX)).collect()
    }

    fn examples(&self) -> u64 {
        self.table.sizes().iter().sum()
    }
}

/// The scorer for the model of a stored plan, with the plan's data or a copy of it elsewhere.
///
/// # Errors
/// If the data is not that of the plan, or the plan's model is not the one that is built in here.
pub(crate) fn of_plan(plan: &Plan, elsewhere: Option<&Path>) -> Outcome<Scorer> {
    let loaded = load_for(plan, elsewhere)?;
    let fingerprint = format!("{:016x}", loaded.fingerprint());
    if !plan.data.fingerprint.is_empty() && fingerprint != plan.data.fingerprint {
        return Err(Failure::new(
            Exit::Input,
            format!(
                "the data in {} is not that of the plan: its fingerprint is {fingerprint}, the plan says {}",
                loaded.source.display(),
                plan.data.fingerprint
            ),
        ));
    }
    scorer(plan, loaded, true)
}

/// As [`of_plan`], with any data that fits the model. The second result says whether it is the plan's own.
///
/// # Errors
/// If the data does not fit, or the plan's model is not the one that is built in here.
pub(crate) fn of_plan_on_any(plan: &Plan, elsewhere: Option<&Path>) -> Outcome<(Scorer, bool)> {
    if let Some(path) = elsewhere.filter(|_| !plan.data.schema.classes.is_empty())
        && (path.is_file() || data::load_for(plan, path).is_err())
    {
        let (test, names) = (data::test_examples(plan, path).or_exit(Exit::Input)?, data::Names::default());
        let loaded = data::Data { train: test.clone(), test, source: path.to_owned(), names };
        return Ok((scorer(plan, loaded, false)?, false));
    }
    let loaded = load_for(plan, elsewhere)?;
    let same = format!("{:016x}", loaded.fingerprint()) == plan.data.fingerprint;
    Ok((scorer(plan, loaded, same)?, same))
}

fn scorer(plan: &Plan, loaded: data::Data, is_same: bool) -> Outcome<Scorer> {
    let model = by_name(&plan.model.name).or_exit(Exit::Input)?;
    if model.variables() != plan.model.variables {
        let sentence =
            format!("the plan's model {} has other variables than the one built in here", plan.model.name);
        return Err(Failure::new(Exit::Input, sentence));
    }
    check_fit(&plan.model.name, model.input(), &loaded).or_exit(Exit::Input)?;
    let dealing = if is_same { dealing(plan, &loaded)? } else { None };
    Ok(Scorer::new(plan.model.name.clone(), loaded, dealing))
}

fn load_for(plan: &Plan, elsewhere: Option<&Path>) -> Outcome<data::Data> {
    let path = elsewhere.unwrap_or(Path::new(&plan.data.path));
    if elsewhere.is_none() && !built_in::exists(path) {
        let sentence = format!(
            "the plan says that the data is in {}, and there is nothing; name the place with --data",
            plan.data.path
        );
        return Err(Failure::new(Exit::Input, sentence));
    }
    load(path, plan)
}

fn load(path: &Path, plan: &Plan) -> Outcome<data::Data> {
    data::load_for(plan, path).or_exit(Exit::Input)
}

/// A path as text, since a plan holds nothing else.
pub(crate) fn text_of(path: &Path) -> Outcome<String> {
    let text = path.to_str().ok_or_else(|| {
        Failure::usage(format!("--data is {}; a plan holds only paths that are valid UTF-8", path.display()))
    })?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn data_that_is_gone_is_said_with_the_way_out() {
        let sentence = of_plan(&plan_of_model("softmax", 1, 1), None).unwrap_err().message();
        assert_eq!(
            sentence,
            "the plan says that the data is in nowhere, and there is nothing; name the place with --data"
        );
    }

    #[test]
    fn other_data_than_the_plans_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        for part in ["train.csv", "test.csv"] {
            std::fs::write(folder.path().join(part), "a,b,label\n1,2,x\n3,4,y\n").unwrap();
        }
        let mut plan = plan_of_model("mlp:2-2", 1, 1);
        let failure = of_plan(&plan, Some(folder.path())).unwrap_err();
        assert!(failure.message().contains("is not that of the plan"), "{}", failure.message());
        let (_, same) = of_plan_on_any(&plan, Some(folder.path())).unwrap();
        assert!(!same);
        let loaded = load(folder.path(), &plan).unwrap();
        plan.data.fingerprint = format!("{:016x}", loaded.fingerprint());
        of_plan(&plan, Some(folder.path())).unwrap();
        plan.model = plan_of_model("mlp:3-2", 1, 1).model;
        assert!(of_plan(&plan, Some(folder.path())).unwrap_err().message().contains("takes 3 features"));
        plan.model.variables.pop();
        assert!(of_plan(&plan, Some(folder.path())).unwrap_err().message().contains("other variables"));
    }
}
