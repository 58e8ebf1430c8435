//! Provides the plans that unit tests start from.

use windlass_common::plan::{Model, Plan};
use windlass_worker::models::by_name;

/// The plan of a built-in model in sync.
pub(crate) fn built_in_plan() -> Plan {
    Plan::parse(include_str!("../../../tests/released/efa2f69/runs/sync/plan.toml")).unwrap()
}

/// The same with another model.
pub(crate) fn plan_of_model(model: &str) -> Plan {
    Plan { model: Model::new(model, by_name(model).unwrap().variables()), ..built_in_plan() }
}

/// The plan of a script in `sync`, `async` or `fedavg`.
pub(crate) fn script_plan(mode: &str) -> Plan {
    let file = format!("{}/../../tests/released/50f06f93/runs/{mode}/plan.toml", env!("CARGO_MANIFEST_DIR"));
    crate::run_dir::read_plan(file.as_ref()).unwrap()
}
