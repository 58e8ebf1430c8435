//! Loads the data of an existing plan, and checks that it fits the plan's model.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::{Partition, Plan};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_worker::data::partition::ClassTable;
use windlass_worker::data::{self, Data, built_in, check_input_shape};
use windlass_worker::models::by_name;

use super::family::Family;
use super::scorer::{ClientSplit, Scorer};

/// Whether this program can compute the model.
pub fn is_built_in(model: &str) -> bool {
    Family::of_model(model) != Family::Dense || by_name(model).is_ok()
}

/// The hash with which a plan identifies its data.
pub fn fingerprint(data: &Data) -> String {
    format!("{:016x}", data.fingerprint())
}

/// Partitions the data among the plan's clients; `None` if each worker has its own data.
///
/// # Errors
/// If the partition is impossible for this data.
pub fn split(plan: &Plan, data: &Data) -> Outcome<Option<ClientSplit>> {
    if plan.clients.partition == Partition::Own {
        return Ok(None);
    }
    let (partitioned, held_out) = data::partition_for_plan(plan, data).or_exit(Exit::Usage)?;
    let table = ClassTable::new(&partitioned, data.train.labels(), data.train.classes());
    let names = data.train.groups().map(|groups| groups.names.clone()).unwrap_or_default();
    Ok(Some(ClientSplit { names, table, held_out, clients: partitioned.clients }))
}

/// Loads the plan's data, or a copy of it at `path`.
///
/// # Errors
/// If the data is not the plan's, or the plan's model differs from the built-in one of that name.
pub fn of_plan(plan: &Plan, path: Option<&Path>) -> Outcome<Scorer> {
    let data = load(plan, path)?;
    let (found, expected) = (fingerprint(&data), &plan.data.fingerprint);
    if !expected.is_empty() && found != *expected {
        let source = data.source.display();
        let message =
            format!("the data in {source} is not the run's: its fingerprint is {found}, not {expected}");
        return Err(Failure::new(Exit::Input, message).with_hint("pass the original data with `--data`"));
    }
    let split = split(plan, &data)?;
    scorer(plan, data, split)
}

/// Checks that the data fits the plan's model.
pub(super) fn scorer(plan: &Plan, data: Data, split: Option<ClientSplit>) -> Outcome<Scorer> {
    let name = &plan.model.name;
    let model = by_name(name).or_exit(Exit::Input)?;
    if model.variables() != plan.model.variables {
        let message =
            format!("the plan's model {name} has different tensors from the built-in model of that name");
        return Err(Failure::new(Exit::Input, message));
    }
    check_input_shape(name, model.input(), &data).or_exit(Exit::Input)?;
    Ok(Scorer::new(name.clone(), data, split))
}

fn load(plan: &Plan, path: Option<&Path>) -> Outcome<Data> {
    data::load_for_plan(plan, locate(plan, path)?).or_exit(Exit::Input)
}

/// The path of the run's `--test-data`.
pub fn test_path(plan: &Plan) -> Option<&Path> {
    plan.test_path().map(Path::new)
}

/// As [`test_path`], to change it.
pub fn test_path_mut(plan: &mut Plan) -> Option<&mut String> {
    let schema = &mut plan.data.schema;
    schema.ratings.as_mut().map_or(&mut schema.test_path, |ratings| &mut ratings.test_path).as_mut()
}

/// The `path` of `--data`, or else that of the plan.
///
/// # Errors
/// If the plan's data is needed and has moved.
pub fn locate<'a>(plan: &'a Plan, path: Option<&'a Path>) -> Outcome<&'a Path> {
    let planned = Path::new(&plan.data.path);
    if path.is_none() && !built_in::exists(planned) {
        return Err(Failure::new(Exit::Input, format!("the run's data is no longer at {}", plan.data.path))
            .with_hint("pass its new location with `--data`"));
    }
    Ok(path.unwrap_or(planned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn missing_data_gets_a_hint() {
        let failure = of_plan(&plan_of_model("softmax"), None).unwrap_err();
        assert_eq!(
            failure.to_string(),
            "the run's data is no longer at data/mnist; hint: pass its new location with `--data`"
        );
    }

    #[test]
    fn data_and_model_must_be_those_of_the_plan() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["train.csv", "test.csv"] {
            std::fs::write(directory.path().join(name), "a,b,label\n1,2,x\n3,4,y\n").unwrap();
        }
        let (mut plan, path) = (plan_of_model("mlp:2-2"), Some(directory.path()));
        let error = |plan: &Plan| of_plan(plan, path).unwrap_err().message();
        assert!(error(&plan).contains("is not the run's"));
        plan.data.fingerprint = fingerprint(&load(&plan, path).unwrap());
        of_plan(&plan, path).unwrap();
        plan.model = plan_of_model("mlp:3-2").model;
        assert!(error(&plan).contains("expects 3 features"));
        plan.model.variables.pop();
        assert!(error(&plan).contains("different tensors"));
    }
}
