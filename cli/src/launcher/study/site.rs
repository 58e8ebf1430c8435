//! Runs a site: enrolls it, supervises its training process, and saves the final model.

use std::cell::Cell;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{CUSTOM_MODEL, Plan};
use windlass_common::wire::SiteActivity;
use windlass_process::LOG_VARIABLE;
use windlass_study::{Invitation, Member};
use windlass_transport::Role;
use windlass_worker::data::{self, DataError};

use super::{CONNECT_TIMEOUT, failure, has_final_model};
use crate::args::SiteFlags;
use crate::config::Workload;
use crate::error::{Failure, Outcome, interrupted};
use crate::launcher::children::{Children, Exited, Program};
use crate::launcher::programs::Programs;
use crate::launcher::script::{Admission, Script, ScriptOptions, ScriptWorkers};
use crate::launcher::signals::Interrupts;
use crate::run_dir::{self, MODEL_FILE, PLAN_FILE};
use crate::ui::{print, remark, shell, warn_about};

/// A site's process has rank 0, whatever its slot in the study is.
const WORKER: WorkerId = WorkerId(0);
const ROLE: Role = Role::Worker(WORKER);
/// How long the process gets to exit after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long after the process has failed the server may take to reveal that the study had ended, or why it was denied.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the server is kept waiting for a process that has missed the end of training to find that out.
const LINGER: Duration = Duration::from_secs(60);
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The training process of a site.
struct Trainer {
    children: Children,
    source: Source,
    restarts_left: u32,
}

enum Source {
    Script(Box<Script>),
    BuiltIn(Program),
}

/// Takes part in a study until this site has the final model.
pub(crate) async fn run(
    invitation: Invitation,
    directory: &Path,
    flags: &SiteFlags,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let (name, study) = (invitation.name.clone(), invitation.study.clone());
    let mut member = Member::open(invitation, directory, (flags.via.into(), flags.validate_only), remark)
        .map_err(failure)?;
    remark(&format!("{name} takes part in {study} with the key {}", member.fingerprint()));
    let mut trainer = None;
    let result = tokio::select! {
        result = take_part(&mut member, directory, flags, &mut trainer) => result,
        () = interrupts.next() => Err(interrupted().with_hint("repeat the command to rejoin the study")),
    };
    if let Some(mut trainer) = trainer {
        trainer.children.terminate(GRACE_PERIOD, interrupts.next()).await;
    }
    member.disconnect().await;
    result?;
    print(&format!("the study is complete; its model is {}\n", shell::path(&directory.join(MODEL_FILE))))
}

async fn take_part(
    member: &mut Member,
    directory: &Path,
    flags: &SiteFlags,
    slot: &mut Option<Trainer>,
) -> Outcome<()> {
    if has_final_model(member, directory).await? {
        return Ok(());
    }
    let plan = member.enroll().await.map_err(failure)?;
    check_workload(&plan, flags)?;
    if member.poll(SiteActivity::default()).await.map_err(failure)? {
        download(member, directory, &Cell::new(false)).await?;
        member.confirm().await;
        return Ok(());
    }
    flags.data.iter().try_for_each(|data| block_in_place(|| check_data(&plan, data, flags.validate_only)))?;
    let trainer = slot.insert(Trainer::new(member, &plan, directory, flags)?);
    let is_script = matches!(trainer.source, Source::Script(_));
    let is_training = Cell::new(true);
    let mut training = Box::pin(async {
        let trained = trainer.run().await;
        is_training.set(false);
        trained
    });
    let mut downloading = Box::pin(download(member, directory, &is_training));
    let trained = tokio::select! {
        downloaded = &mut downloading => {
            downloaded?;
            timeout(if is_script { LINGER } else { GRACE_PERIOD }, &mut training).await.ok()
        }
        trained = &mut training => match trained {
            Ok(()) => downloading.as_mut().await.map(|()| Some(Ok(())))?,
            Err(failure) => match timeout(VERDICT_TIMEOUT, &mut downloading).await {
                Ok(downloaded) => downloaded.map(|()| Some(Err(failure)))?,
                Err(_) => return Err(failure),
            },
        },
    };
    drop(downloading);
    member.confirm().await;
    match trained {
        Some(Err(failure)) if failure.exit == Exit::Input => Err(failure),
        // The built-in worker has nothing left to do, but a script may still save or evaluate its model.
        _ if !is_script => Ok(()),
        Some(trained) => trained,
        None => training.await,
    }
}

/// Saves the final model, together with the final plan, which `windlass eval` needs.
async fn download(member: &mut Member, directory: &Path, is_training: &Cell<bool>) -> Outcome<()> {
    let activity = || SiteActivity { is_training: is_training.get(), ..SiteActivity::default() };
    while !member.poll(activity()).await.map_err(failure)? {}
    run_dir::write_whole(directory, PLAN_FILE, &member.enroll().await.map_err(failure)?.to_text())?;
    member.download(&directory.join(MODEL_FILE), SiteActivity::default).await.map_err(failure)
}

fn check_workload(plan: &Plan, flags: &SiteFlags) -> Outcome<()> {
    match (plan.model.name == CUSTOM_MODEL, flags.command.is_empty()) {
        (true, true) => Err(Failure::usage("this study trains the model of a script")
            .with_hint("replace `--data` with the script's command, such as `-- python train.py`")),
        (false, false) => {
            Err(Failure::usage(format!("this study trains the built-in model {:?}", plan.model.name))
                .with_hint("replace the script with `--data` and this site's CSV file"))
        }
        _ => Ok(()),
    }
}

/// Loads the data of a built-in model. The worker would report a problem only once the other sites are ready.
fn check_data(plan: &Plan, path: &Path, validates_only: bool) -> Outcome<()> {
    let loaded = match validates_only {
        true => data::load_test_examples(plan, path).map(|test| warn_about([&test])),
        false => data::load_for_plan(plan, path).map(|data| warn_about([&data.train, &data.test])),
    };
    loaded.map_err(|error| match error {
        // Their own hints name flags that a site does not have.
        DataError::Cell { .. } | DataError::NoValue { .. } | DataError::Undecided { .. } => {
            let message = error.to_string();
            Failure::new(Exit::Input, message.rsplit_once("; hint: ").map_or(&*message, |(problem, _)| problem))
                .with_hint("a study needs an unambiguous value in every numeric or boolean cell; correct the file, and repeat the command")
        }
        DataError::UnknownColumn { .. } | DataError::MissingColumn { .. } => Failure::of(Exit::Input, error)
            .with_hint(format!(
                "the study's columns are {} and {}",
                plan.data.schema.features.join(", "),
                plan.data.label_column
            )),
        _ => Failure::of(Exit::Input, error),
    })
}

impl Trainer {
    fn new(member: &Member, plan: &Plan, directory: &Path, flags: &SiteFlags) -> Outcome<Self> {
        let admission = Admission {
            coordinator: member.address_file().display().to_string(),
            identity: member.identity_file(),
            connect_timeout_s: CONNECT_TIMEOUT.as_secs(),
        };
        let (children, source) = match &flags.data {
            Some(data) => (Children::new(directory)?, Source::BuiltIn(built_in(admission, data.clone())?)),
            None => {
                let options = ScriptOptions::for_site(flags.restarts, flags.processes.nproc_per_worker);
                let ScriptWorkers { children, script } =
                    ScriptWorkers::new(&flags.command, plan, directory, options)?;
                script.admit_site(WORKER, admission);
                (children, Source::Script(Box::new(script)))
            }
        };
        Ok(Self { children, source, restarts_left: flags.restarts })
    }

    /// Runs the process until it succeeds, or fails in a way that a restart would repeat.
    async fn run(&mut self) -> Outcome<()> {
        loop {
            let program = match &self.source {
                Source::Script(script) => script.program(WORKER)?,
                Source::BuiltIn(program) => program.clone(),
            };
            self.children.start(ROLE, &program)?;
            let exited = self.children.next_exit().await;
            if exited.status.success() {
                return self.check_joined();
            }
            self.allow_restart(&exited)?;
            sleep(RESTART_DELAY).await;
        }
    }

    fn check_joined(&self) -> Outcome<()> {
        match &self.source {
            Source::Script(script) if !script.has_declared_model() => Err(Script::never_joined()),
            _ => Ok(()),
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
                Err(Failure::new(
                    if is_input { Exit::Input } else { Exit::Run },
                    format!("the training process {}", exited.how()),
                )
                .with_hint("once the problem is fixed, repeat the command to rejoin the study"))
            }
        }
    }
}

fn built_in(admission: Admission, data: PathBuf) -> Outcome<Program> {
    let flags: [(&str, OsString); 4] = [
        ("--identity", admission.identity.into()),
        ("--coordinator", admission.coordinator.into()),
        ("--connect-timeout", "24h".into()),
        ("--data", std::path::absolute(&data).unwrap_or(data).into()),
    ];
    let arguments =
        flags.into_iter().flat_map(|(flag, value)| [flag.into(), value]).chain(["--exit-with-stdin".into()]);
    let log = std::env::var_os(LOG_VARIABLE).unwrap_or_else(|| "warn,windlass_worker::federated=info".into());
    Ok(Program {
        file: Programs::find(&Workload::BuiltIn)?.worker,
        arguments: arguments.collect(),
        environment: vec![(LOG_VARIABLE.into(), log)],
        echoes_output: true,
        ..Program::default()
    })
}
