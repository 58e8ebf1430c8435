//! Runs a combiner: a server to its own sites, and one site to the server above it.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::wire::{Moments, RunState, SiteActivity};
use windlass_process::{OrExit, Outcome, remark};
use windlass_ps::study::pool_site_statistics;
use windlass_runs::run_dir::received::{record_result, stored_result};
use windlass_runs::run_dir::{self, BEST_FILE, MODEL_FILE, PLAN_FILE};
use windlass_study::{Kind, Member, Offer, StudyDirectory, StudyError, run_directory};
use windlass_worker::client::{JoinOptions, report_moments};

use super::delivery::{enter_run_unless_done, receive, wait_for_next_run};
use super::results::{Results, offer_of};
use super::server::Server;
use super::setup::relay_calls;
use super::uplink::Uplink;
use super::{CONNECT_TIMEOUT, failure, load_invitation};
use crate::args::{Given, ServeFlags};
use crate::config::study::combiner_plan;
use crate::launcher::signals::Interrupts;

/// The subdirectory with the combiner's membership in the study above, and that study's final model.
const UPSTREAM: &str = "upstream";
/// How long the combiner's own training may take to end, once it has the final model.
const ENDING: Duration = Duration::from_secs(5);
/// How long the next run is kept waiting for sites that lack the result of this one.
const LAST_DELIVERIES: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

struct Combiner<'a> {
    flags: &'a ServeFlags,
    given: &'a Given,
    name: String,
    member: Member,
}

/// Serves as a combiner until each of its sites has the final model of the study above.
pub(crate) async fn serve(
    study: StudyDirectory,
    (flags, given): (&ServeFlags, &Given),
    invitation: &Path,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let program = std::env::current_exe().or_exit(Exit::System)?;
    let (invitation, upstream) = (load_invitation(invitation, Kind::Combiner)?, flags.study.join(UPSTREAM));
    let member = Member::open(invitation, &upstream, (flags.via, false), remark).map_err(failure)?;
    remark(&format!("this combiner's key is {}", member.fingerprint()));
    let mut combiner = Combiner { flags, given, name: study.name().to_owned(), member };
    let plan = interrupts.race(combiner.enter_run()).await??;
    let server = Server::listen(study, &combiner.member.state().run, flags, &plan)?;
    let is_complete = combiner.member.run_directory().join(MODEL_FILE).exists();
    let ended_s = server.end_time_s().filter(|_| is_complete);
    if !is_complete {
        // The local server's result lacks a script's other tensors, and is never offered.
        let _ = std::fs::remove_file(server.directory.join(MODEL_FILE));
    }
    server.adopt(&plan)?;
    server.announce();
    let serving = async {
        let offer = combiner.take_part(&server, plan, is_complete).await;
        if flags.all_runs {
            combiner.await_next_run(&server, offer).await.map(|()| None)
        } else {
            offer.map(Some)
        }
    };
    if let Some(trained) = interrupts.race(serving).await.flatten().transpose() {
        return server.finish(trained, ended_s, interrupts).await;
    }
    server.close().await;
    // A new process has no connection, thread or message left from this run.
    let error = Command::new(program).args(std::env::args_os().skip(1)).exec();
    Err(error).or_fail(Exit::System, "could not restart for the next run")
}

impl Combiner<'_> {
    /// Enters the current run of the study above, and returns this combiner's plan for it.
    async fn enter_run(&mut self) -> Outcome<Plan> {
        let Some(upstream) = enter_run_unless_done(&mut self.member).await? else {
            let directory = run_directory(&self.flags.study, &self.member.state().run);
            return run_dir::read_plan(&directory.join(PLAN_FILE));
        };
        combiner_plan(&self.name, &upstream, self.flags, self.given)
    }

    /// Obtains the result of the study above, and returns what this combiner offers to its own sites.
    async fn take_part(&mut self, server: &Server, plan: Plan, is_complete: bool) -> Outcome<Offer> {
        if !is_complete {
            self.train(server, plan.clone()).await?;
        }
        if self.member.state().result.is_some() {
            let result = receive(&mut self.member, |_| SiteActivity::default()).await?;
            self.member.confirm(&result).await;
        }
        let downloads = self.member.run_directory();
        let result = stored_result(&downloads);
        let _ = std::fs::remove_file(server.directory.join(BEST_FILE));
        for (model, _) in result.clone().unwrap_or_default().models() {
            let copy = server.directory.join(model.file_name());
            std::fs::read(downloads.join(model.file_name()))
                .and_then(|bytes| windlass_checkpoint::write_file(&copy, &[&bytes]))
                .or_fail(Exit::System, format!("could not write {}", copy.display()))?;
        }
        result.iter().try_for_each(|result| record_result(&server.directory, result))?;
        let offer = Results::open(&server.directory, &plan, None).finish(&server.run)?;
        Ok(match result {
            Some(result) => offer_of(&server.directory, result),
            None => offer,
        })
    }

    /// Offers the result until the study above starts another run, or extends this one.
    async fn await_next_run(&mut self, server: &Server, offer: Outcome<Offer>) -> Outcome<()> {
        let offer = match offer {
            Ok(offer) => offer,
            Err(failure) => {
                let polled = timeout(ENDING, self.member.poll(SiteActivity::default())).await;
                return if matches!(polled, Ok(Err(StudyError::OtherRun(_)))) {
                    Ok(())
                } else {
                    Err(failure)
                };
            }
        };
        let result = offer.result.clone();
        server.offer(offer)?;
        remark("waiting for the next run; Ctrl-C stops this combiner");
        wait_for_next_run(&mut self.member, Some(result)).await?;
        let _ = timeout(LAST_DELIVERIES, server.gate.delivered(None)).await;
        Ok(())
    }

    async fn fetch_plan(&mut self) -> Outcome<Plan> {
        combiner_plan(&self.name, &self.member.enroll().await.map_err(failure)?, self.flags, self.given)
    }

    fn join_options(&self) -> Outcome<JoinOptions> {
        let address = self.member.address_file().display().to_string();
        let options = JoinOptions::new(address, &self.member.identity_file()).or_exit(Exit::Input)?;
        Ok(JoinOptions { connect_deadline: CONNECT_TIMEOUT, ..options })
    }

    /// Trains until the combiner has the result of the study above.
    async fn train(&mut self, server: &Server, mut plan: Plan) -> Outcome<()> {
        server.gate.start();
        let pooled = self.pool(server, &mut plan).await?;
        let ((models, from_uplink), (to_uplink, reports)) = (mpsc::channel(1), mpsc::unbounded_channel());
        let activity = Mutex::<SiteActivity>::default();
        let uplink = Uplink::new(self.join_options()?, models, reports);
        let local = async {
            tokio::try_join!(
                server.train(&plan, pooled, None, Some((from_uplink, to_uplink))),
                uplink.run(&activity)
            )
        };
        let on_poll = |state: &RunState| {
            server.gate.best_rounds().send_replace(state.best_rounds.clone());
            *activity.lock()
        };
        let download = async {
            relay_calls(&server.gate, &plan, &mut self.member, on_poll).await?;
            receive(&mut self.member, on_poll).await
        };
        let (mut local, mut download) = (Box::pin(local), Box::pin(download));
        tokio::select! {
            ended = &mut local => {
                ended?;
                download.await.map(drop)
            }
            done = &mut download => {
                done?;
                // Sites that are still training get the final model from the registry instead.
                let _ = timeout(ENDING, local).await;
                Ok(())
            }
            never = server.watch(|status| activity.lock().child_sites = status.site_counts()) => match never {},
        }
    }

    /// Contributes the feature statistics of this combiner's sites, unless the plan is complete without them. Returns
    /// how many sites took part.
    async fn pool(&mut self, server: &Server, plan: &mut Plan) -> Outcome<Option<usize>> {
        if !plan.data.schema.to_be_pooled {
            return Ok(None);
        }
        let (draft, options, (sums, mut summed)) = (plan.clone(), self.join_options()?, mpsc::channel(1));
        let (completed, is_completed) = tokio::sync::oneshot::channel();
        let below = pool_site_statistics(
            server.gate.training(),
            &draft,
            server.gate.sites(),
            remark,
            async |moments| {
                let sites = moments.len();
                let _ = sums.send(Moments::pooled(moments)).await;
                let _ = is_completed.await;
                Ok(Some(sites))
            },
        );
        let above = async {
            // Asking for the plan also renews the certificate.
            let mut total = None;
            while plan.data.schema.to_be_pooled {
                total = total.or(summed.try_recv().ok());
                if let Some(total) = &total {
                    let _ = timeout(10 * RETRY_PAUSE, report_moments(&options, Moments::clone(total))).await;
                }
                sleep(RETRY_PAUSE).await;
                *plan = self.fetch_plan().await?;
            }
            server.adopt(plan)?;
            let _ = completed.send(());
            Ok(total.is_some())
        };
        let (mut below, mut above) = (Box::pin(below), Box::pin(above));
        tokio::select! {
            pooled = &mut below => pooled,
            took_part = &mut above => if took_part? { below.await } else { Ok(None) },
        }
    }
}
