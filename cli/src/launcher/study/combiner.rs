//! Runs a combiner: a server to its own sites, and one site to the server above it.

use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::wire::{Moments, SiteActivity};
use windlass_ps::study::pool_site_statistics;
use windlass_study::{Kind, Member, StudyDirectory};
use windlass_worker::client::{JoinOptions, report_moments};

use super::results::Results;
use super::server::Server;
use super::uplink::Uplink;
use super::{CONNECT_TIMEOUT, failure, has_final_model, load_invitation};
use crate::args::{Given, ServeFlags};
use crate::config::study::combiner_plan;
use crate::error::{OrExit, Outcome, interrupted};
use crate::launcher::signals::Interrupts;
use crate::run_dir::{self, MODEL_FILE, PLAN_FILE};
use crate::ui::remark;

/// The subdirectory with the combiner's membership in the study above, and that study's final model.
const UPSTREAM: &str = "upstream";
/// How long the combiner's own training may take to end, once it has the final model.
const ENDING: Duration = Duration::from_secs(5);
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
    let (invitation, upstream) = (load_invitation(invitation, Kind::Combiner)?, flags.study.join(UPSTREAM));
    let member = Member::open(invitation, &upstream, (flags.via.into(), false), remark).map_err(failure)?;
    remark(&format!("this combiner's key is {}", member.fingerprint()));
    let mut combiner = Combiner { flags, given, name: study.name().to_owned(), member };
    let starting = async {
        Ok(match has_final_model(&mut combiner.member, &upstream).await? {
            true => (run_dir::read_plan(&flags.study.join(PLAN_FILE))?, true),
            false => (combiner.fetch_plan().await?, false),
        })
    };
    let (plan, is_complete) = tokio::select! {
        started = starting => started?,
        () = interrupts.next() => return Err(interrupted()),
    };
    let server = Server::listen(study, flags, &plan)?;
    let (downloaded, model) = (upstream.join(MODEL_FILE), flags.study.join(MODEL_FILE));
    if !is_complete {
        // The local server's result lacks a script's other tensors, and is never offered.
        let _ = std::fs::remove_file(&model);
        server.adopt(&plan)?;
    }
    server.announce();
    let training = async {
        if !is_complete {
            combiner.train(&server, plan.clone(), &downloaded).await?;
            combiner.member.confirm().await;
        }
        std::fs::read(&downloaded)
            .and_then(|bytes| windlass_checkpoint::write_file(&model, &[&bytes]))
            .or_fail(Exit::System, format!("could not write {}", model.display()))?;
        Results::open(&flags.study, &plan, None).finish()
    };
    let trained = tokio::select! {
        trained = training => trained,
        () = interrupts.next() => Err(interrupted()),
    };
    server.finish(trained, interrupts).await
}

impl Combiner<'_> {
    async fn fetch_plan(&mut self) -> Outcome<Plan> {
        combiner_plan(&self.name, &self.member.enroll().await.map_err(failure)?, self.flags, self.given)
    }

    fn join_options(&self) -> Outcome<JoinOptions> {
        let address = self.member.address_file().display().to_string();
        let options = JoinOptions::new(address, &self.member.identity_file()).or_exit(Exit::Input)?;
        Ok(JoinOptions { connect_deadline: CONNECT_TIMEOUT, ..options })
    }

    /// Trains until the final model is in `downloaded`.
    async fn train(&mut self, server: &Server, mut plan: Plan, downloaded: &Path) -> Outcome<()> {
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
        let (mut local, mut download) =
            (Box::pin(local), Box::pin(self.member.download(downloaded, || *activity.lock())));
        tokio::select! {
            ended = &mut local => {
                ended?;
                download.await.map_err(failure)
            }
            done = &mut download => {
                done.map_err(failure)?;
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
