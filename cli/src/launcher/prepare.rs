//! Makes the plan and the directory of a new or resumed run, before any server starts.

use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::metric::{ACCURACY, AUC, Metric};
use windlass_common::plan::Mode;
use windlass_common::records::LauncherSummary;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_ps::aggregator::rule;
use windlass_report::metric_label;
use windlass_runs::run_dir::{
    self, CHECKPOINTS_DIRECTORY, DECISIONS_FILE, MODEL_FILE, PLAN_FILE, RunLocation, aborted_start,
    discovery, script_result, summary,
};
use windlass_transport::CongestionControl;

use super::initial_state::{self, InitialState};
use super::options::{LaunchOptions, Start};
use super::programs::Programs;
use super::script::{self, Declared, ScriptOptions, ScriptWorkers};
use super::signals::Interrupts;
use super::{memory_check, piped_data};
use crate::config::{ModelSpec, Planned, RunConfig, ScriptHints};

/// A run that is ready for its servers. The workers of a script are already running.
pub(crate) struct PreparedRun {
    pub(crate) planned: Planned,
    pub(crate) directory: PathBuf,
    pub(super) config: RunConfig,
    pub(super) options: LaunchOptions,
    pub(super) programs: Programs,
    pub(super) script: Option<ScriptWorkers>,
    /// What the earlier launches have recorded, if the run resumes.
    pub(super) resumed: Option<LauncherSummary>,
}

/// Checks the settings, makes the plan, and writes it to the run directory.
///
/// # Errors
/// If a flag, the data or the directory is invalid, a script exits before it joins, or on an interruption.
pub(crate) async fn prepare(
    config: &RunConfig,
    start: Start,
    options: LaunchOptions,
    interrupts: &mut Interrupts,
) -> Outcome<PreparedRun> {
    if options.node.is_none() {
        // The servers and workers inherit this variable, and would each fail on it.
        CongestionControl::from_environment().or_exit(Exit::Usage)?;
    }
    windlass_transport::network_threads_from_environment().or_exit(Exit::Usage)?;
    // The script's workers stay here until the run takes them over.
    let mut script = None;
    let prepared = match start {
        Start::New { name, directory, planned } => {
            let location = RunLocation::new(name.as_deref(), directory.as_deref(), &config.base_name())?;
            start_new(config, &location, planned, options, &mut script, interrupts).await
        }
        Start::Resume(directory) => resume(config, directory, options, &mut script, interrupts).await,
    };
    if let Some(mut workers) = script {
        // Otherwise they would print errors about losing the launcher, mixed with the real one.
        workers.children.kill().await;
    }
    prepared
}

async fn start_new(
    config: &RunConfig,
    location: &RunLocation,
    planned: Option<Box<Planned>>,
    mut options: LaunchOptions,
    script: &mut Option<ScriptWorkers>,
    interrupts: &mut Interrupts,
) -> Outcome<PreparedRun> {
    // Check as much as possible before the directory exists, so that a corrected command can use the same one.
    let draft = config.draft(location.name())?;
    rule::check(config.rule_source(), &draft)?;
    if config.is_simulation() {
        options.adapt_to_simulation();
    }
    options.cluster.iter().try_for_each(|hosts| hosts.check(draft.cluster.workers, config.servers_max()))?;
    let claim = || {
        location
            .claim()
            .inspect(|(_, directory)| options.cluster.iter().for_each(|hosts| hosts.produces(directory)))
    };
    let programs = Programs::find(&config.workload)?;
    let initial_model = config.initial_model_file()?;
    options
        .checkpoints
        .as_deref()
        .map_or(Ok(()), windlass_ps::check_checkpoint_location)
        .or_exit(Exit::Usage)?;

    // Only a script knows its model, so it starts first. It needs the directory for its logs.
    let (mut claimed, mut declared) = (None, None);
    if let Some(command) = config.workload.script() {
        check_target_range(options.target, &draft.ranking_metric())?;
        let (_, directory) = claimed.insert(claim()?);
        script_result::clear(directory)?;
        let script_options = ScriptOptions::new(&options).starting(initial_model.clone());
        if memory_check::may_not_start(&draft) {
            let alone =
                script::inspect(command, &draft, directory, script_options.clone(), interrupts).await?;
            memory_check::check(&draft, (Some(&alone.spec), 0), 0, draft.cluster.workers)?;
        }
        let (workers, model) =
            ScriptWorkers::start(command, &draft, directory, script_options, interrupts).await?;
        (*script, declared) = (Some(workers), Some(model));
    }
    let (model_spec, declared) = split(declared);
    let mut planned = match planned {
        Some(planned) => *planned,
        None => {
            let (config, spec) = (config.clone(), model_spec.clone());
            interrupts.run_blocking(move || config.plan(&draft.name, spec.as_ref())).await?
        }
    };
    check_target(config, &options, &planned, model_spec.as_ref())?;
    check_memory(&options, &planned, model_spec.as_ref())?;

    let (name, directory) = claimed.map_or_else(claim, Ok)?;
    let plan = &mut planned.plan;
    plan.name = name;
    rule::adopt(config.rule_source(), plan)?;
    // All workers read the same data, so there are no per-worker statistics to pool.
    plan.data.schema.to_be_pooled = false;
    plan.check().or_exit(Exit::Usage)?;
    // A script with a strategy has loaded the file itself.
    let initial_model = initial_model.filter(|_| plan.training.share.is_none());
    // Without a plan next to it, the file is taken to be of a run like this one.
    let origin = config.initial_plan().ok().flatten();
    let load = |file: PathBuf| initial_state::load(&file, plan, origin.as_ref().unwrap_or(plan));
    let initial = initial_model.map(load).transpose()?.or(declared);
    let initial = initial.filter(|_| !plan.is_process_group());
    piped_data::save(plan, &directory)?;
    options.checkpoints = aborted_start::guard(&directory, || {
        run_dir::write_whole(&directory, PLAN_FILE, &plan.to_text())?;
        let checkpoints = claim_checkpoints(&options, &directory, &plan.name)?;
        if let Some(initial) = initial {
            initial_state::start_with(&initial, &directory, checkpoints.as_deref(), plan)?;
        }
        Ok(checkpoints)
    })?;
    let config = config.clone();
    Ok(PreparedRun { planned, directory, config, options, programs, script: script.take(), resumed: None })
}

/// The directory is left unchanged if the flags, the data or the model are wrong.
async fn resume(
    config: &RunConfig,
    directory: PathBuf,
    mut options: LaunchOptions,
    script: &mut Option<ScriptWorkers>,
    interrupts: &mut Interrupts,
) -> Outcome<PreparedRun> {
    interrupts.race(check_resumable(&directory)).await??;
    let before = run_dir::read_plan(&directory.join(PLAN_FILE))?;
    let draft = config.resumed_draft(&before)?;
    rule::check(config.rule_source(), &draft)?;
    if let Some(hosts) = &options.cluster {
        hosts.check(draft.cluster.workers, draft.cluster.servers)?;
        hosts.produces(&directory);
    }
    let programs = Programs::find(&config.workload)?;
    let is_finished = directory.join(MODEL_FILE).exists();
    let mut declared = None;
    if is_finished && before.is_process_group() {
        return Err(Failure::usage(format!("the run in {} has already finished", directory.display()))
            .with_hint("start a new run, in which the script can load its own checkpoint"));
    }
    if let Some(command) = config.workload.script() {
        let script_options = match is_finished {
            true => ScriptOptions::new(&options).extending(&directory),
            // `windlass join` repeats `--init-from`. The file may be gone, since the checkpoints have replaced it.
            false => ScriptOptions {
                init_from: config.initial_model_file().ok().flatten(),
                ..ScriptOptions::new(&options)
            },
        };
        let (workers, model) =
            ScriptWorkers::start(command, &draft, &directory, script_options, interrupts).await?;
        *script = Some(workers);
        model.spec.check_matches(&before)?;
        config.check_declaration(&model.spec, &draft)?;
        for (name, planned, asked) in config.changed_counts(&model.spec, &draft) {
            remark(&format!(
                "warning: the resumed run keeps its {planned} {name}, although the script asks for {asked} \
                 [resumed-settings]"
            ));
        }
        declared = Some(model);
    }
    let (model_spec, declared) = split(declared);
    let planning = config.clone();
    let mut planned = interrupts.run_blocking(move || planning.resumed_plan(&before)).await?;
    rule::adopt(config.rule_source(), &mut planned.plan)?;
    model_spec.iter().try_for_each(|script| config.adapt_to_process_group(script, &mut planned.plan))?;
    check_target(config, &options, &planned, model_spec.as_ref())?;
    check_memory(&options, &planned, model_spec.as_ref())?;

    run_dir::privacy::check_releases(&directory, &planned.plan)?;
    let summary = summary::read(&directory).ok().flatten().unwrap_or_default();
    let checkpoints = claim_checkpoints(&options, &directory, &planned.plan.name)?;
    options.checkpoints = checkpoints.or_else(|| windlass_ps::checkpoint_location(&directory));
    if is_finished {
        let loaded = declared.filter(|_| planned.plan.training.share.is_some());
        initial_state::extend_finished_run(
            &directory,
            options.checkpoints.as_deref(),
            &planned.plan,
            &summary,
            loaded,
        )?;
    }
    piped_data::save(&mut planned.plan, &directory)?;
    script_result::clear(&directory)?;
    discovery::clear(&directory);
    run_dir::write_whole(&directory, PLAN_FILE, &planned.plan.to_text())?;
    let (config, resumed) = (config.clone(), Some(summary.launcher));
    Ok(PreparedRun { planned, directory, config, options, programs, script: script.take(), resumed })
}

fn split(declared: Option<Declared>) -> (Option<ModelSpec>, Option<InitialState>) {
    match declared {
        Some(Declared { spec, initial }) => {
            let initial = initial.map(|spool| InitialState::Declared(spool, spec.tables_file.clone()));
            (Some(spec), initial)
        }
        None => (None, None),
    }
}

fn claim_checkpoints(options: &LaunchOptions, directory: &Path, name: &str) -> Outcome<Option<String>> {
    let claim = |location| windlass_ps::claim_checkpoint_location(directory, name, location);
    options.checkpoints.as_deref().map(claim).transpose().or_exit(Exit::Usage)
}

fn check_memory(options: &LaunchOptions, planned: &Planned, script: Option<&ModelSpec>) -> Outcome<()> {
    let (plan, script) = (&planned.plan, (script, planned.data.as_ref().map_or(0, |data| data.bytes().0)));
    match &options.node {
        None => {
            let slots = options.cluster.as_ref().map_or(vec![u32::MAX], |hosts| hosts.slots());
            let servers = plan.cluster.servers.div_ceil(slots.len() as u32);
            memory_check::check(plan, script, servers, plan.cluster.workers.min(slots[0]))
        }
        Some(_) => memory_check::check(plan, script, (!plan.cluster.dedicated).into(), 1),
    }
}

/// Checks `--target`, once the metric is known.
///
/// # Errors
/// If the metric is a fraction, and the target is not.
pub(crate) fn check_target_range(target: Option<f64>, metric: &Metric) -> Outcome<()> {
    let is_fraction = [ACCURACY, AUC].contains(&metric.name.as_str());
    let Some(target) = target.filter(|&target| is_fraction && (target <= 0.0 || target > 1.0)) else {
        return Ok(());
    };
    let name = metric_label(metric);
    Err(Failure::usage(format!("invalid `--target {target}`: expected an {name} above 0 and at most 1"))
        .with_hint("pass a fraction such as `0.95`, or choose another `--metric`"))
}

fn check_target(
    config: &RunConfig,
    options: &LaunchOptions,
    planned: &Planned,
    script: Option<&ModelSpec>,
) -> Outcome<()> {
    let plan = &planned.plan;
    check_target_range(options.target, &plan.ranking_metric())?;
    if options.target.is_some() && plan.aggregator.privacy.is_some() {
        return Err(Failure::usage(
            "`--dp-clip` does not cover the metrics that would choose the last round",
        )
        .with_hint("remove `--target`"));
    }
    let is_built_in = planned.data.is_some();
    let has_rounds = matches!(plan.mode, Mode::Fedavg(_));
    let is_evaluated =
        is_built_in || script.is_some_and(|script| script.evaluates || script.validates && has_rounds);
    if options.target.is_some() && !is_evaluated {
        let hint = match config.workload.script() {
            Some(command) => ScriptHints::new(command).unevaluated_target(plan),
            None => "use a built-in model, or remove `--target`".to_owned(),
        };
        return Err(Failure::usage("`--target` requires a model that is evaluated").with_hint(hint));
    }
    Ok(())
}

async fn check_resumable(directory: &Path) -> Outcome<()> {
    let cannot =
        |why: &str| Failure::new(Exit::Input, format!("cannot resume {}: {why}", directory.display()));
    if !directory.join(PLAN_FILE).is_file() {
        return Err(cannot("it has no plan.toml").with_hint("pass a run directory, such as runs/2nn-sync-1"));
    }
    if aborted_start::exists(directory) {
        return Err(cannot("it ended before its initial parameters were saved")
            .with_hint("run the command that started it again"));
    }
    let has_checkpoints = directory.join(CHECKPOINTS_DIRECTORY).exists()
        || windlass_ps::checkpoint_location(directory).is_some();
    if has_checkpoints && !windlass_ps::has_run_started(directory) {
        return Err(cannot(&format!("it has checkpoints but no {DECISIONS_FILE}"))
            .with_hint("copy the whole run directory"));
    }
    discovery::check_not_running(directory).await
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::ServerId;
    use windlass_runs::run_dir::discovery::RunDiscovery;
    use windlass_transport::{Endpoint, Limits, Role, RunAuthority};

    use super::*;

    async fn rejection(directory: &Path) -> (Exit, String) {
        let failure = check_resumable(directory).await.unwrap_err();
        (failure.exit, failure.message())
    }

    #[tokio::test]
    async fn incomplete_and_live_run_directories_cannot_resume() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path();
        let (exit, message) = rejection(&run.join("nowhere")).await;
        assert!(exit == Exit::Input && message.ends_with("nowhere: it has no plan.toml"), "{message}");
        std::fs::write(run.join(PLAN_FILE), "").unwrap();
        check_resumable(run).await.expect("a run without checkpoints starts over");
        std::fs::create_dir(run.join(CHECKPOINTS_DIRECTORY)).unwrap();
        let (exit, message) = rejection(run).await;
        assert!(exit == Exit::Input && message.contains("checkpoints but no decisions.jsonl"), "{message}");

        std::fs::write(run.join(DECISIONS_FILE), "{}\n").unwrap();
        let authority = RunAuthority::new("run").unwrap();
        let server = authority.issue(Role::Server(ServerId(0))).unwrap();
        let endpoint = Endpoint::bind("127.0.0.1:0".parse().unwrap(), &server, &Limits::default()).unwrap();
        let address = endpoint.local_address().unwrap().to_string();
        let accepting = tokio::spawn(async move {
            let mut alive = Vec::new();
            while let Some(incoming) = endpoint.accept().await {
                alive.push(incoming.finish().await);
            }
        });
        let _discovery =
            RunDiscovery::open(run, &address, &authority.issue(Role::Observer).unwrap()).unwrap();
        let (exit, message) = rejection(run).await;
        assert!(
            exit == Exit::Usage && message.contains(&format!("server 0 answers at {address}")),
            "{message}"
        );
        accepting.abort();
        let _ = accepting.await;
        check_resumable(run).await.expect("the files are stale once the server is gone");
    }
}
