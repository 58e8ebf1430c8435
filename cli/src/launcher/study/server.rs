//! Runs the server of a study, from the sites' enrollment until each has the final model.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{block_in_place, spawn_blocking};
use windlass_checkpoint::ByteSource;
use windlass_checkpoint::file_digest;
use windlass_common::codec::Codec;
use windlass_common::exit::Exit;
use windlass_common::plan::{KEEP_ALL, Mode, Plan, UpdateRule};
use windlass_common::wire::{Moments, Status};
use windlass_ps::study::{GlobalModel, StudyLink, StudyReport, pool_site_statistics, serve_study};
use windlass_study::{FinalModel, Gate, GateOptions, StudyDirectory, check_address};
use windlass_transport::tunnel::WebCertificate;
use windlass_transport::{CongestionControl, Identity, Limits};
use windlass_worker::observer::{Observer, StatusEvent};

use super::description::Description;
use super::progress::{Narrator, report_waits};
use super::results::Results;
use super::{failure, retire_model};
use crate::args::{Given, ServeFlags};
use crate::config::study;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::launcher::model_history::ModelWriter;
use crate::launcher::signals::Interrupts;
use crate::launcher::{initial_state, memory_check};
use crate::run_dir::discovery::{self, RunDiscovery};
use crate::run_dir::{self, CHECKPOINTS_DIRECTORY, EVENTS_FILE, MODEL_FILE, PLAN_FILE, model_file};
use crate::ui::{print, remark, shell};

/// The study's copy of `--init-from`.
const INITIAL_FILE: &str = "initial.safetensors";
/// When the organizer is told which sites still lack the final model.
const REMINDER_AFTER: Duration = Duration::from_secs(10);
const WATCH_RETRY: Duration = Duration::from_secs(2);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// A study's server while it listens.
pub(super) struct Server {
    pub(super) gate: Gate,
    pub(super) directory: PathBuf,
    /// The address and the identity with which this machine observes the study.
    pub(super) observer: (String, Identity),
    announcement: String,
    _discovery: RunDiscovery,
}

/// The plan of a new study. This writes nothing.
pub(crate) fn plan(name: &str, flags: &ServeFlags, given: &Given) -> Outcome<Plan> {
    let initial = initial_file(flags)?;
    let description = initial.as_deref().map(Description::load).transpose()?.flatten();
    let plan = study::new_plan(name, flags, given, description.as_ref().map(Description::spec).as_ref())?;
    if let (Some(file), None) = (&initial, &description) {
        let hint = "for a script, pass the file that `windlass describe` writes";
        model_file::load(file, &plan).map_err(|failure| failure.with_hint(hint))?;
    }
    warn_about_compressed_buffers(&plan);
    Ok(plan)
}

/// Sites replace the buffers of the organizer's sample with their own only if no codec would round them.
fn warn_about_compressed_buffers(plan: &Plan) {
    // Training itself estimates these, as in `_strategies/scaling.py`.
    let is_running = |name: &str| {
        ["running_", "moving_", "batch_stats", "['mean']", "['var']"].iter().any(|part| name.contains(part))
    };
    let mut variables = plan.model.variables.iter().zip(&plan.model.updates);
    let buffer =
        variables.find(|(variable, rule)| **rule == UpdateRule::Change && !is_running(&variable.name));
    if let Some((buffer, _)) = buffer.filter(|_| [plan.codecs.push, plan.codecs.pull] != [Codec::F32; 2]) {
        remark(&format!(
            "warning: with a codec, the buffer {} keeps the value that it has in the initial model\n\
             hint: if the script computes it from its data, describe the model with realistic data, or do not compress",
            buffer.name
        ));
    }
}

fn initial_file(flags: &ServeFlags) -> Outcome<Option<PathBuf>> {
    let file =
        flags.init_from.as_ref().map(|path| if path.is_dir() { path.join(MODEL_FILE) } else { path.clone() });
    match file {
        Some(file) if !file.is_file() => {
            Err(Failure::new(Exit::Input, format!("{} does not exist", file.display())))
        }
        file => Ok(file),
    }
}

/// Saves the plan and the initial model of a new study.
pub(crate) fn create(flags: &ServeFlags, plan: &Plan) -> Outcome<()> {
    let copy = flags.study.join(INITIAL_FILE);
    if let Some(file) = initial_file(flags)? {
        std::fs::read(&file)
            .and_then(|bytes| windlass_checkpoint::write_file(&copy, &[&bytes]))
            .or_fail(Exit::System, format!("could not copy {} to {}", file.display(), copy.display()))?;
    }
    run_dir::write_whole(&flags.study, PLAN_FILE, &plan.to_text())
}

/// The plan of an existing study, with the settings that have changed.
pub(crate) fn resumed_plan(flags: &ServeFlags, given: &Given) -> Outcome<Plan> {
    study::with_settings(run_dir::read_plan(&flags.study.join(PLAN_FILE))?, flags, given)
}

/// Serves a study that has no upstream server.
pub(crate) async fn serve(
    study: StudyDirectory,
    flags: &ServeFlags,
    plan: Plan,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let directory = &flags.study;
    let server = Server::listen(study, flags, &plan)?;
    if plan.study_rounds() > run_dir::read_plan(&directory.join(PLAN_FILE))?.study_rounds() {
        retire_model(directory)?;
    }
    run_dir::write_whole(directory, PLAN_FILE, &plan.to_text())?;
    server.announce();
    let initial = Some(directory.join(INITIAL_FILE)).filter(|file| file.exists());
    let description = initial.as_deref().map(Description::load).transpose()?.flatten().map(Arc::new);
    let training = async {
        let mut plan = plan;
        if !directory.join(MODEL_FILE).exists() {
            let pooled = server.pool(&mut plan).await?;
            // The event log begins when the server first starts training.
            if let Some(file) = initial.filter(|_| !directory.join(EVENTS_FILE).exists()) {
                block_in_place(|| start_from(&file, description.as_deref(), directory, &plan))?;
            }
            server.train(&plan, pooled, description.clone(), None).await?;
        }
        description.iter().try_for_each(|description| description.complete(&directory.join(MODEL_FILE)))?;
        Results::open(directory, &plan, None).finish()
    };
    let trained = tokio::select! {
        trained = training => trained,
        () = interrupts.next() => Err(interrupted()),
    };
    server.finish(trained, interrupts).await
}

/// Writes the checkpoint that the first round starts from.
fn start_from(file: &Path, description: Option<&Description>, directory: &Path, plan: &Plan) -> Outcome<()> {
    let Some([parameters, state]) = description.map(Description::initial) else {
        return initial_state::start_with(&initial_state::load(file, plan)?, directory, None, plan);
    };
    let checkpoints = directory.join(CHECKPOINTS_DIRECTORY).display().to_string();
    let (parameters, state) = (ByteSource::Memory(&parameters), ByteSource::Memory(&state));
    windlass_ps::write_initial_checkpoint(
        directory,
        &checkpoints,
        plan,
        parameters,
        state,
        Vec::new(),
        windlass_ps::InitialProgress::default(),
    )
    .or_fail(Exit::System, "could not write the initial parameters")
}

impl Server {
    /// Opens the study's ports.
    pub(super) fn listen(study: StudyDirectory, flags: &ServeFlags, plan: &Plan) -> Outcome<Self> {
        memory_check::check(plan, None, 1, 0)?;
        let address = flags.address.clone().unwrap_or_default();
        let listen = flags
            .listen
            .map_or_else(|| check_address(&address).map(everywhere), Ok)
            .map_err(Failure::usage)?;
        let congestion_control = CongestionControl::from_environment().or_exit(Exit::Usage)?;
        let options = GateOptions {
            listen,
            limits: Limits { congestion_control, ..windlass_ps::limits() },
            web_certificate: flags
                .web_cert
                .as_deref()
                .map(WebCertificate::load)
                .transpose()
                .or_exit(Exit::Input)?,
            certificate_lifetime: flags.certificate_lifetime.unwrap_or(CERTIFICATE_LIFETIME),
            allows_validators: matches!(plan.mode, Mode::Fedavg(_)),
            notify: remark,
        };
        let (directory, identity) = (flags.study.clone(), study.observer().map_err(failure)?);
        let has_members = !study.roster().map_err(failure)?.invitees().is_empty();
        let gate = Gate::open(study, plan.to_text(), options).map_err(failure)?;
        let local =
            if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen };
        discovery::clear(&directory);
        let discovery = RunDiscovery::open(&directory, &local.to_string(), &identity)?;
        let mut announcement =
            format!("serving {} at {address}, on UDP and TCP port {}", plan.name, listen.port());
        if !has_members {
            announcement +=
                &format!("\ninvite sites with: windlass invite {} NAME...", shell::path(&directory));
        }
        Ok(Self {
            gate,
            directory,
            observer: (local.to_string(), identity),
            announcement,
            _discovery: discovery,
        })
    }

    /// Says that the study is being served. Scripts wait for this, so the directory must be up to date by then.
    pub(super) fn announce(&self) {
        self.announcement.lines().for_each(remark);
    }

    /// Takes the scale of the features from the sites, if the plan lacks it. Returns how many took part.
    async fn pool(&self, plan: &mut Plan) -> Outcome<Option<usize>> {
        if !plan.data.schema.to_be_pooled {
            return Ok(None);
        }
        let draft = plan.clone();
        let complete = async |moments: Vec<Moments>| {
            let sites = moments.len();
            Moments::pooled(moments).standardize(&mut plan.data.schema);
            plan.data.schema.precision_warning().inspect(|warning| remark(&format!("warning: {warning}")));
            self.adopt(plan).map(|()| Some(sites))
        };
        pool_site_statistics(self.gate.training(), &draft, self.gate.sites(), remark, complete).await
    }

    /// Saves a plan, and gives it to the sites from now on.
    pub(super) fn adopt(&self, plan: &Plan) -> Outcome<()> {
        run_dir::write_whole(&self.directory, PLAN_FILE, &plan.to_text())?;
        self.gate.set_plan(plan.to_text());
        Ok(())
    }

    /// Runs the rounds. A combiner passes the channels of its uplink.
    pub(super) async fn train(
        &self,
        plan: &Plan,
        pooled_site_count: Option<usize>,
        description: Option<Arc<Description>>,
        uplink: Option<(mpsc::Receiver<GlobalModel>, mpsc::UnboundedSender<StudyReport>)>,
    ) -> Outcome<()> {
        let ((models, to_uplink), (reports, mut reported)) = (uplink.unzip(), mpsc::unbounded_channel());
        let (mut narrator, mut results) =
            (Narrator::new(plan), Results::open(&self.directory, plan, description));
        let recording = spawn_blocking(move || {
            while let Some(report) = reported.blocking_recv() {
                if let StudyReport::Event { line, .. } = &report {
                    narrator.line(&line.event).iter().for_each(|line| remark(line));
                }
                results.add(&report);
                if let Some(uplink) = &to_uplink {
                    let _ = uplink.send(report);
                }
            }
        });
        let (address, identity) = &self.observer;
        let _history = (plan.checkpoints.keep == KEEP_ALL)
            .then(|| ModelWriter::start(&self.directory, address, identity));
        let models = models.unwrap_or_else(|| mpsc::channel(1).1);
        let link = StudyLink { sites: self.gate.sites(), pooled_site_count, models, reports };
        let served = tokio::select! {
            served = serve_study(self.gate.training(), plan.clone(), &self.directory, link) => served,
            never = self.watch(report_waits()) => match never {},
        };
        recording.await.or_exit(Exit::System)?;
        served
    }

    /// Calls `observe` with each status of this server.
    pub(super) async fn watch(&self, mut observe: impl FnMut(&Status)) -> Infallible {
        let (address, identity) = &self.observer;
        loop {
            if let Ok(mut statuses) = Observer::watch(address, identity, WATCH_RETRY).await {
                while let Ok(StatusEvent::Status(status)) = statuses.next().await {
                    observe(&status);
                }
            }
            tokio::time::sleep(WATCH_RETRY).await;
        }
    }

    /// Offers the final model until every site has it, and closes the ports.
    pub(super) async fn finish(self, trained: Outcome<()>, interrupts: &mut Interrupts) -> Outcome<()> {
        let again = format!("windlass serve {}", shell::path(&self.directory));
        let result = match trained {
            Ok(()) => self.deliver(&again, interrupts).await,
            Err(failure) if failure.exit == Exit::Interrupted => {
                Err(failure.with_hint(format!("the sites wait until you resume the study with `{again}`")))
            }
            failed => failed,
        };
        self.gate.close().await;
        result
    }

    async fn deliver(&self, again: &str, interrupts: &mut Interrupts) -> Outcome<()> {
        let path = self.directory.join(MODEL_FILE);
        let digest = block_in_place(|| file_digest(&path))
            .or_fail(Exit::Input, format!("could not read {}", path.display()))?;
        print(&format!("the study is complete; its model is {}\n", shell::path(&path)))?;
        self.gate.offer(FinalModel { path, digest });
        let remind = async {
            tokio::time::sleep(REMINDER_AFTER).await;
            remark(&format!(
                "waiting for {} to fetch the model; Ctrl-C stops waiting",
                self.gate.undelivered().join(", ")
            ));
            std::future::pending().await
        };
        tokio::select! {
            () = self.gate.delivered() => {}
            () = remind => {}
            () = interrupts.next() => remark(&format!("to offer the model again, run `{again}`")),
        }
        Ok(())
    }
}

/// The address that accepts IPv4, and IPv6 too if this machine has it.
fn everywhere(port: u16) -> SocketAddr {
    match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => (Ipv6Addr::UNSPECIFIED, port).into(),
        Err(_) => (Ipv4Addr::UNSPECIFIED, port).into(),
    }
}
