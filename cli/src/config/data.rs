//! Completes a plan with its model and data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use windlass_common::exit::Exit;
use windlass_common::plan::{
    EVALUATE_AT_ENDS, EVALUATE_NEVER, FORMAT, Fedavg, Goal, HashedSchema, KEEP_ALL, Mode, Plan,
};
use windlass_process::warning_names::with_name;
use windlass_process::{Failure, OrExit, Outcome, remark_once, shell};
use windlass_runs::evaluation::dataset::is_built_in;
use windlass_runs::evaluation::family::RunData;
use windlass_runs::evaluation::{SAMPLE_ROWS_MAX, load_data};
use windlass_runs::run_dir::{MODEL_FILE, PLAN_FILE, read_plan};
use windlass_worker::data::{self, ReadRules, TextFiles};

use super::budget::{EVALUATIONS_PER_EPOCH, warn_if_never_evaluated};
use super::model_spec::ModelSpec;
use super::run_config::{RunConfig, Workload, data_source, utf8};
use super::{family, federated, model_choice, privacy, recommender, rules};
use crate::ui::format::pluralize;

/// A complete, checked plan.
#[derive(Clone, Debug)]
pub(crate) struct Planned {
    pub(crate) plan: Plan,
    /// The data to evaluate on, if the model is built in.
    pub(crate) data: Option<Arc<dyn RunData>>,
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
        let mut plan = if self.counts_clients() { draft } else { self.skeleton(name, script)? };
        if let Some(script) = script {
            self.adapt_to_process_group(script, &mut plan)?;
            self.check_declaration(script, &plan)?;
        }
        // A script with a strategy reads the file itself, and it may have tensors of any type.
        if plan.training.share.is_none() {
            self.adopt_initial_names(&mut plan)?;
        }
        if self.counts_clients() {
            let (partition, count) = (plan.clients.partition.clone(), self.count_clients(plan)?);
            // The trials of a comparison hold out more rows, and so may have fewer.
            if !self.is_compared {
                remark_once(&format!("note: `--partition {partition}` makes {}", pluralize(count, "client")));
            }
            return self.with_counted_clients(count).plan(name, script);
        }
        let custom =
            if let Workload::Executable { model, .. } = &self.workload { model.as_deref() } else { script };
        let data = match custom {
            Some(model) => self.add_custom_model(&mut plan, model).map(|()| None)?,
            None => Some(self.add_data(&mut plan)?),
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
            self.settings.cluster.shards_per_server.unwrap_or_else(|| plan.default_shards_per_server());
        plan.simulate_servers();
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
        if data.as_ref().is_some_and(|data| data.in_memory().is_some()) {
            self.lengthen_short_run(&mut plan);
            self.note_pixel_scaling(&plan);
            if let Some(warning) = plan.data.schema.precision_warning().filter(|_| !self.has_sample) {
                remark_once(&format!("warning: {}", with_name(&warning, "[feature-scale]")));
            }
        }
        self.note_unused_links(&plan);
        // A comparison checks its budget instead.
        if !plan.is_open() && !self.is_compared {
            warn_if_never_evaluated(self.settings.optimization.evaluate_every, plan.goal());
        }
        data.iter().flat_map(|data| data.remarks()).for_each(|text| remark_once(&text));
        Ok(Planned { plan, data })
    }

    /// Loads the data of an existing plan, from `--data` if that is given.
    pub(super) fn with_data_of(&self, mut plan: Plan) -> Outcome<Planned> {
        let path = self.settings.data.path.as_deref();
        family::divide_among_clients(&mut plan)?;
        let data = match &self.workload {
            _ if is_built_in(&plan.model.name) => Some(load_data(&plan, path)?),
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
        data.iter().flat_map(|data| data.remarks()).for_each(|text| remark_once(&text));
        Ok(Planned { plan, data })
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
    pub(crate) fn initial_plan(&self) -> Outcome<Option<Plan>> {
        let file = self.initial_model_file()?.map(|file| file.with_file_name(PLAN_FILE));
        file.filter(|file| file.exists()).map(|file| read_plan(&file)).transpose()
    }

    /// Whether the run continues a comparison or a model whose table was read by the earlier rules.
    pub(super) fn continues_legacy_tables(&self) -> bool {
        let initial = self.initial_plan().ok().flatten();
        self.legacy_tables
            || initial.is_some_and(|initial| initial.has_legacy_tables() && initial.trains_on_rows())
    }

    /// The format of the new plan. An initial model from before format 21 needs its own ids for values such as `01`.
    pub(super) fn plan_format(&self) -> u32 {
        let is_older = |initial: Plan| initial.format < ReadRules::ZEROS_FORMAT && initial.trains_on_rows();
        if self.initial_plan().ok().flatten().is_some_and(is_older) {
            ReadRules::ZEROS_FORMAT - 1
        } else {
            FORMAT
        }
    }

    /// Warns if the run holds out rows by another rule than the initial run, which may have trained on them.
    pub(super) fn warn_if_split_differs(&self, plan: &Plan, remedy: &str) {
        let Ok(Some(initial)) = self.initial_plan() else { return };
        let test_fraction = |plan: &Plan| {
            let is_capped = |hashed: &&HashedSchema| hashed.test_rows == SAMPLE_ROWS_MAX as u64;
            plan.hashed()
                .filter(is_capped)
                .map_or(1.0, |hashed| hashed.test_rows as f64 / hashed.rows() as f64)
        };
        let has_test_files = |files: Option<TextFiles>| files.is_some_and(|files| !files.test.is_empty());
        let has_capitals = initial.data.schema.features.iter().any(|name| *name != name.to_lowercase());
        let reason = if plan.has_legacy_tables() && initial.data.fingerprint != plan.data.fingerprint {
            "is from an earlier version, which held out rows by their position in other data"
        } else if has_capitals && initial.depends_on_header() && !plan.depends_on_header() {
            "is from an earlier version, which held out other rows"
        } else if initial.test_path().is_some()
            || TextFiles::of_plan(initial.data.path.as_ref(), &initial).is_ok_and(has_test_files)
        {
            "had a separate test set"
        } else if plan.data.validation > initial.data.validation
            || test_fraction(plan) > test_fraction(&initial)
        {
            "held out a smaller fraction of its rows"
        } else {
            return;
        };
        if !plan.data.fingerprint.is_empty() {
            remark_once(&format!(
                "warning: the `--init-from` run {reason}; if it trained on rows that are now held out, the test \
                 results will be too good [test-overlap]\n\
                 hint: {remedy}"
            ));
        }
    }

    fn evaluation_interval(&self, plan: &Plan, script: Option<&ModelSpec>) -> u64 {
        let needs_snapshots =
            script.is_none_or(|script| script.evaluates) || self.checkpoints.keep == KEEP_ALL;
        let per_epoch = if self.is_compared { EVALUATIONS_PER_EPOCH } else { 1 };
        self.settings.optimization.evaluate_every.unwrap_or(match plan.goal() {
            _ if !needs_snapshots => EVALUATE_NEVER,
            Goal::Rounds(_) => 1,
            Goal::Examples(_) if script.is_some_and(|script| script.examples == 0) => EVALUATE_AT_ENDS,
            Goal::Examples(_) => {
                family::evaluation_interval(plan).unwrap_or((plan.data.train_examples / per_epoch).max(1))
            }
        })
    }
}

/// The error for a plan with a custom model when neither a script nor a worker program is given.
pub(super) fn needs_its_workload(plan: &Plan) -> Failure {
    Failure::usage(format!("the run {} needs the script or program that it was started with", plan.name))
}
