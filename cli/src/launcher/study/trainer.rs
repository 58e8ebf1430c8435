//! Supervises the training process of a site.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::Plan;
use windlass_common::wire::Validation;
use windlass_process::{Failure, LOG_VARIABLE, Outcome, remark};
use windlass_study::Member;
use windlass_transport::Role;
use windlass_worker::client::SECURE_AGGREGATION_VARIABLE;

use super::CONNECT_TIMEOUT;
use crate::args::{MissingFlag, SiteFlags};
use crate::config::{Workload, placeholders};
use crate::launcher::children::{Children, Exited, Program};
use crate::launcher::programs::Programs;
use crate::launcher::script::{Admission, Script, ScriptOptions, ScriptSetup, ScriptWorkers};

/// A site's process has rank 0, whatever its slot in the study is.
const WORKER: WorkerId = WorkerId(0);
const ROLE: Role = Role::Worker(WORKER);
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The training process of a site.
pub(super) struct Trainer {
    pub(super) children: Children,
    source: Source,
    restarts_left: u32,
}

enum Source {
    Script(Box<Script>),
    BuiltIn(Program),
}

impl Trainer {
    /// Prepares to train in the member's run. `root` is the site's top directory.
    pub(super) fn new(member: &Member, plan: &Plan, root: &Path, flags: &SiteFlags) -> Outcome<Self> {
        let directory = &member.run_directory();
        let admission = Admission {
            coordinator: member.address_file().display().to_string(),
            identity: member.identity_file(),
            connect_timeout_s: CONNECT_TIMEOUT.as_secs(),
            is_secure: flags.secure_aggregation || plan.aggregator.secure,
        };
        if let Some(data) = &flags.data {
            let children = Children::new(directory)?;
            let source = Source::BuiltIn(built_in(admission, data.clone(), flags)?);
            return Ok(Self { children, source, restarts_left: flags.restarts });
        }
        let options = ScriptOptions {
            site_directory: Some(root.to_owned()),
            rows_min: flags.min_rows,
            ..ScriptOptions::for_site(flags.restarts, flags.processes.nproc_per_worker)
        };
        let ScriptWorkers { children, script } =
            ScriptWorkers::new(&command_for(plan, flags)?, plan, directory, options)?;
        script.admit_site(WORKER, admission);
        Ok(Self { children, source: Source::Script(Box::new(script)), restarts_left: flags.restarts })
    }

    /// Prepares a script to validate these model files of these rounds, without a server.
    pub(super) fn for_validation(
        plan: &Plan,
        directory: &Path,
        flags: &SiteFlags,
        models_to_validate: Vec<(u64, PathBuf)>,
    ) -> Outcome<Self> {
        let options = ScriptOptions {
            models_to_validate,
            ..ScriptOptions::for_site(flags.restarts, flags.processes.nproc_per_worker)
        };
        let ScriptWorkers { children, script } =
            ScriptWorkers::new(&command_for(plan, flags)?, plan, directory, options)?;
        Ok(Self { children, source: Source::Script(Box::new(script)), restarts_left: flags.restarts })
    }

    /// Runs such a script, and returns its results.
    pub(super) async fn validate(&mut self) -> Outcome<Vec<Validation>> {
        self.run().await?;
        self.script().and_then(Script::take_validations).ok_or_else(|| {
            Failure::new(Exit::Run, "the script exited without validating the models")
                .with_hint("let it reach its training loop, or call finish()")
        })
    }

    /// The calls of its script before training, if the run pools them.
    pub(super) fn setup(&self) -> Option<ScriptSetup> {
        self.script()?.setup()
    }

    fn script(&self) -> Option<&Script> {
        if let Source::Script(script) = &self.source { Some(script) } else { None }
    }

    /// Runs the process until it succeeds, or fails in a way that a restart would repeat.
    pub(super) async fn run(&mut self) -> Outcome<()> {
        loop {
            let program = match &self.source {
                Source::Script(script) => script.program(WORKER)?,
                Source::BuiltIn(program) => program.clone(),
            };
            self.children.start(ROLE, &program)?;
            let exited = self.children.next_exit().await;
            if exited.status.success() {
                return match self.script() {
                    Some(script) if !script.has_declared_model() => Err(script.never_joined()),
                    _ => Ok(()),
                };
            }
            self.allow_restart(&exited)?;
            sleep(RESTART_DELAY).await;
        }
    }

    fn allow_restart(&mut self, exited: &Exited) -> Outcome<()> {
        let code = exited.status.code();
        match &self.source {
            Source::Script(script) if script.wants_restart(ROLE) => script.count_restart(ROLE),
            Source::BuiltIn(_) if code == Some(Exit::Network.code().into()) => Ok(()),
            _ if code.is_none() && self.restarts_left > 0 => {
                self.restarts_left -= 1;
                remark(&format!("the training process {}; restarting it", exited.how()));
                Ok(())
            }
            source => {
                let is_input =
                    matches!(source, Source::BuiltIn(_)) && code == Some(Exit::Input.code().into());
                let failure = Failure::new(
                    if is_input { Exit::Input } else { Exit::Run },
                    format!("the training process {}", exited.how()),
                )
                .with_hint("once the problem is fixed, repeat the command to rejoin the study");
                Err(match source {
                    Source::Script(script) => script.with_crash_hint(failure, ROLE),
                    Source::BuiltIn(_) => failure,
                })
            }
        }
    }
}

/// The site's command, with the run's learning rate. That is a number of a validated plan, and no shell reads it.
fn command_for(plan: &Plan, flags: &SiteFlags) -> Outcome<Vec<OsString>> {
    let mut command = flags.command.clone();
    match plan.script_lr() {
        Some(lr) if placeholders::has(&command, placeholders::LR) => {
            remark(&format!("the organizer has set the learning rate to {lr}"));
            placeholders::fill(&mut command, placeholders::LR, lr);
        }
        Some(lr) if !flags.validate_only => remark(&format!(
            "warning: the organizer has set the learning rate to {lr}, but this site uses its own [ignored-argument]\n\
             hint: to accept it, put {{lr}} in the script's arguments, as in `-- python train.py --lr {{lr}}`"
        )),
        None if placeholders::is_value(&command, placeholders::LR) => {
            return Err(Failure::usage(
                "the script's arguments have {lr}, but the run has no learning rate for it",
            )
            .with_hint("replace {lr} with a number, or ask the organizer for a run with `--local-lr`"));
        }
        _ => {}
    }
    Ok(command)
}

fn built_in(admission: Admission, data: PathBuf, site: &SiteFlags) -> Outcome<Program> {
    let flags: [(&str, OsString); 5] = [
        ("--min-rows", site.min_rows.to_string().into()),
        ("--identity", admission.identity.into()),
        ("--coordinator", admission.coordinator.into()),
        ("--connect-timeout", "24h".into()),
        ("--data", std::path::absolute(&data).unwrap_or(data).into()),
    ];
    let arguments = flags
        .into_iter()
        .flat_map(|(flag, value)| [flag.into(), value])
        .chain(site.drop_column.iter().map(|column| format!("--drop-column={column}").into()))
        .chain((site.missing == MissingFlag::Mean).then(|| "--fill-missing".into()))
        .chain(site.validate_only.then(|| "--validate-only".into()))
        .chain(["--exit-with-stdin".into()]);
    let log = std::env::var_os(LOG_VARIABLE).unwrap_or_else(|| "warn,windlass_worker::federated=info".into());
    let secure = admission.is_secure.then(|| (SECURE_AGGREGATION_VARIABLE.into(), "1".into()));
    Ok(Program {
        file: Programs::find(&Workload::BuiltIn)?.worker,
        arguments: arguments.collect(),
        environment: [(LOG_VARIABLE.into(), log)].into_iter().chain(secure).collect(),
        echoes_output: true,
        ..Program::default()
    })
}
