//! Runs the server of a study, from the sites' enrollment until each has the final model.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tokio::sync::mpsc;
use tokio::task::{block_in_place, spawn_blocking};
use windlass_common::exit::{Exit, FailureKind};
use windlass_common::plan::{KEEP_ALL, Mode, Plan};
use windlass_common::wire::{Moments, Status};
use windlass_process::{Failure, OrExit, Outcome, remark, shell};
use windlass_ps::aggregator::AggregatorThread;
use windlass_ps::study::{GlobalModel, StudyLink, StudyReport, pool_site_statistics, serve_study};
use windlass_runs::run_dir::discovery::{self, RunDiscovery};
use windlass_runs::run_dir::{self, EVENTS_FILE, INITIAL_FILE, MODEL_FILE, PLAN_FILE};
use windlass_study::{
    DEFAULT_RUN, Gate, GateOptions, Offer, SetupPool, StudyDirectory, check_address, run_directory,
};
use windlass_transport::tunnel::WebCertificate;
use windlass_transport::{CongestionControl, Identity, Limits};
use windlass_worker::observer::{Observer, StatusEvent};

use super::delivery::retire_model;
use super::description::Description;
use super::preparation::start_from;
use super::privacy::report_spent;
use super::progress::{Narrator, report_waits};
use super::results::Results;
use super::run_flags::RunFlags;
use super::setup::pool_calls;
use super::{failure, feature_scale, print_result};
use crate::args::ServeFlags;
use crate::config::rule_argument;
use crate::launcher::memory_check;
use crate::launcher::model_history::ModelWriter;
use crate::launcher::signals::Interrupts;
use crate::ui::privacy;

/// When the organizer is told which sites still lack the final model.
const REMINDER_AFTER: Duration = Duration::from_secs(10);
const WATCH_RETRY: Duration = Duration::from_secs(2);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// A study's server while it listens.
pub(super) struct Server {
    pub(super) gate: Gate,
    /// The name and the directory of the run.
    pub(super) run: String,
    pub(super) directory: PathBuf,
    /// The command that starts this server again.
    command: String,
    keeps_serving: bool,
    /// The custom aggregation rule.
    rule: Option<AggregatorThread>,
    /// The address and the identity with which this machine observes the study.
    pub(super) observer: (String, Identity),
    announcement: String,
    _discovery: RunDiscovery,
}

/// Serves a study that has no upstream server.
pub(crate) async fn serve(
    study: StudyDirectory,
    run: &RunFlags,
    plan: Plan,
    rule: Option<AggregatorThread>,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let directory = &run.directory;
    run_dir::privacy::check_releases(directory, &plan)?;
    let server = Server { rule, ..Server::listen(study, &run.name, &run.flags, &plan)? };
    note_unfinished_run(run);
    if plan.study_rounds() > run_dir::read_plan(&directory.join(PLAN_FILE))?.study_rounds() {
        retire_model(directory)?;
    }
    run_dir::write_whole(directory, PLAN_FILE, &plan.to_text())?;
    let ended_s = server.end_time_s();
    server.announce();
    privacy::describe(&plan).iter().for_each(|text| remark(text));
    let initial = Some(directory.join(INITIAL_FILE)).filter(|file| file.exists());
    let description = initial.as_deref().map(Description::load).transpose()?.flatten().map(Arc::new);
    let training = async {
        let mut plan = plan.clone();
        if !directory.join(MODEL_FILE).exists() {
            server.gate.start();
            let pooled = server.pool(&mut plan).await?;
            // The event log begins when the server first starts training.
            if let Some(file) = initial.filter(|_| !directory.join(EVENTS_FILE).exists()) {
                block_in_place(|| start_from(&file, description.as_deref(), directory, &plan))?;
            }
            tokio::select! {
                trained = server.train(&plan, pooled, description.clone(), None) => trained?,
                failed = pool_calls(&server.gate, &plan) => match failed? {},
            }
        }
        description.iter().try_for_each(|description| description.complete(&directory.join(MODEL_FILE)))?;
        Results::open(directory, &plan, None).finish(&run.name)
    };
    let trained = interrupts.race(training).await.flatten();
    report_spent(run, &plan);
    server.finish(trained, ended_s, interrupts).await
}

fn note_unfinished_run(run: &RunFlags) {
    let previous = run.roster.current_run();
    let directory = run_directory(&run.flags.study, previous);
    if previous != run.name && directory.join(PLAN_FILE).exists() && !directory.join(MODEL_FILE).exists() {
        remark(&format!("note: the run {previous} is not complete; `--run {previous}` resumes it later"));
    }
}

impl Server {
    /// Makes a run the current one, and opens the study's ports.
    pub(super) fn listen(study: StudyDirectory, run: &str, flags: &ServeFlags, plan: &Plan) -> Outcome<Self> {
        memory_check::check(plan, (None, 0), 1, 0)?;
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
            setup: SetupPool::open(&run_directory(&flags.study, run)).map_err(failure)?,
            notify: remark,
        };
        let (directory, identity) = (run_directory(&flags.study, run), study.observer().map_err(failure)?);
        let name = match run {
            DEFAULT_RUN => plan.name.clone(),
            _ => format!("the run {run} of {}", study.name()),
        };
        run_dir::create(&directory)?;
        // The files of a server that was killed would lead the observers of its run to this one.
        discovery::clear(&discovery::current_run(&flags.study));
        study.begin_run(run).map_err(failure)?;
        let has_members = !study.roster().map_err(failure)?.invitees().is_empty();
        let gate = Gate::open(study, plan.to_text(), options).map_err(failure)?;
        let local =
            if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen };
        discovery::clear(&directory);
        let discovery = RunDiscovery::open(&directory, &local.to_string(), &identity)?;
        let mut announcement = format!("serving {name} at {address}, on UDP and TCP port {}", listen.port());
        if !has_members {
            announcement +=
                &format!("\ninvite sites with: windlass invite {} NAME...", shell::path(&flags.study));
        }
        Ok(Self {
            gate,
            run: run.to_owned(),
            directory,
            command: format!("windlass serve {}", shell::path(&flags.study))
                + &rule_argument(flags.source.training.federated.aggregate.custom.as_ref()),
            rule: None,
            keeps_serving: flags.keep_serving,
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
        if plan.aggregator.secure {
            let (pooled, sites) = feature_scale::pool_masked(&self.gate, plan).await?;
            feature_scale::apply(&pooled, &mut plan.data.schema);
            return self.adopt(plan).map(|()| sites);
        }
        let draft = plan.clone();
        let complete = async |moments: Vec<Moments>| {
            let sites = moments.len();
            feature_scale::apply(&Moments::pooled(moments), &mut plan.data.schema);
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
        let best_rounds = self.gate.best_rounds();
        let recording = spawn_blocking(move || {
            while let Some(report) = reported.blocking_recv() {
                if let StudyReport::Event { line, .. } = &report {
                    narrator.line(&line.event).iter().for_each(|line| remark(line));
                }
                results.add(&report);
                match &to_uplink {
                    Some(uplink) => _ = uplink.send(report),
                    None => _ = best_rounds.send_replace(results.best_rounds()),
                }
            }
        });
        let (address, identity) = &self.observer;
        let _history = (plan.checkpoints.keep == KEEP_ALL)
            .then(|| ModelWriter::start(&self.directory, address, identity));
        let models = models.unwrap_or_else(|| mpsc::channel(1).1);
        let link = StudyLink { sites: self.gate.sites(), pooled_site_count, models, reports };
        let served = tokio::select! {
            served = serve_study(self.gate.training(), plan.clone(), &self.directory, link, self.rule.clone()) => served,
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

    /// When the run ended, in seconds since 1970, if it is complete.
    pub(super) fn end_time_s(&self) -> Option<u64> {
        let written = self.directory.join(MODEL_FILE).metadata().ok()?.modified().ok()?;
        Some(written.duration_since(UNIX_EPOCH).ok()?.as_secs())
    }

    /// Offers the result until every site has it, and closes the ports.
    pub(super) async fn finish(
        self,
        trained: Outcome<Offer>,
        ended_s: Option<u64>,
        interrupts: &mut Interrupts,
    ) -> Outcome<()> {
        let again = &self.command;
        let result = match trained {
            Ok(offer) => interrupts.race(self.deliver(offer, ended_s)).await.unwrap_or_else(|_| {
                remark(&format!("to offer the model again, run `{again}`"));
                Ok(())
            }),
            Err(failure) if failure.exit == Exit::Interrupted => {
                Err(failure.with_hint(format!("the sites wait until you resume the study with `{again}`")))
            }
            Err(failure) if failure.kind == Some(FailureKind::Diverged) => Err(failure.with_hint(
                "if only some sites' updates were rejected, fix or replace those sites, and start another run",
            )),
            Err(failure) => Err(failure),
        };
        self.close().await;
        result
    }

    /// Closes the ports.
    pub(super) async fn close(self) {
        self.gate.close().await;
    }

    /// Ends training, and lets the sites fetch the result.
    pub(super) fn offer(&self, offer: Offer) -> Outcome<()> {
        print_result(&self.run, &self.directory, Some(&offer.result))?;
        self.gate.offer(offer);
        Ok(())
    }

    /// Offers the result until every site has it. `ended_s` is the end of a run that was complete before this server
    /// started. Such a server is there for latecomers, so it also waits for the sites that were invited since then, or
    /// for all invited sites if it has nothing else to do.
    async fn deliver(&self, offer: Offer, ended_s: Option<u64>) -> Outcome<()> {
        self.offer(offer)?;
        if self.keeps_serving {
            remark("offering the result until Ctrl-C");
            return std::future::pending().await;
        }
        let invited_since =
            ended_s.map(|since| if self.gate.undelivered(ended_s).is_empty() { 0 } else { since });
        let remind = async {
            tokio::time::sleep(REMINDER_AFTER).await;
            remark(&format!(
                "waiting for {} to fetch the model; Ctrl-C stops waiting",
                self.gate.undelivered(invited_since).join(", ")
            ));
            std::future::pending().await
        };
        tokio::select! {
            () = self.gate.delivered(invited_since) => Ok(()),
            never = remind => never,
        }
    }
}

/// The address that accepts IPv4, and IPv6 too if this machine has it.
fn everywhere(port: u16) -> SocketAddr {
    match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => (Ipv6Addr::UNSPECIFIED, port).into(),
        Err(_) => (Ipv4Addr::UNSPECIFIED, port).into(),
    }
}
