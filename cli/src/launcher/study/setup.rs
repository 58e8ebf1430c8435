//! Carries the calls that scripts make before training from the sites to the organizer's server, and back.

use std::convert::Infallible;
use std::time::Duration;

use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, timeout};
use windlass_common::plan::Plan;
use windlass_common::wire::{RunState, SetupAnswer, SetupCall, Site, SiteActivity};
use windlass_process::{Outcome, remark, remark_once};
use windlass_ps::study::StudySize;
use windlass_study::{Gate, MaskedCall, Member, SetupProgress, SetupRule};

use super::failure;
use crate::launcher::script::ScriptSetup;

/// How often a member without a call asks for results, and how often a server checks its timeouts.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a call waits before the operator is told why.
const NOTICE_AFTER: Duration = Duration::from_secs(3);

/// Pools the calls of the organizer's direct members. This returns only if a result cannot be saved.
pub(super) async fn pool_calls(gate: &Gate, plan: &Plan) -> Outcome<Infallible> {
    while plan.pools_setup() && gate.setup().open_index().is_some() {
        let (result, contributors) = agree_on_next(gate, plan).await?;
        match result {
            SetupCall::Join | SetupCall::Train => {}
            _ if contributors.is_empty() && plan.aggregator.secure => remark(&format!(
                "warning: too few sites have contributed to {result} for a masked sum, so each uses its own value \
                 [unpooled-mean]\n\
                 hint: the sites' own warnings have the reason"
            )),
            _ if contributors.is_empty() => remark(&format!(
                "warning: no site has contributed to {result}, so each uses its own value [unpooled-mean]\n\
                 hint: the sites' own warnings have the reason"
            )),
            _ => remark(&format!("pooled {result} over {}", contributors.join(", "))),
        }
    }
    std::future::pending().await
}

/// Pools the open call, and returns its result with the names of the sites that have contributed.
pub(super) async fn agree_on_next(gate: &Gate, plan: &Plan) -> Outcome<(SetupCall, Vec<String>)> {
    let (result, contributors) = match plan.aggregator.secure {
        true => masked_call(gate, plan).await?,
        false => pooled_call(gate, plan).await,
    };
    block_in_place(|| gate.setup().agree(result.clone())).map_err(failure)?;
    Ok((result, contributors.into_iter().map(|site| site.name).collect()))
}

/// Makes the pooled calls of a combiner's sites at the server above it, until the combiner has all results.
pub(super) async fn relay_calls(
    gate: &Gate,
    plan: &Plan,
    member: &mut Member,
    activity: impl Fn(&RunState) -> SiteActivity,
) -> Outcome<()> {
    while let Some(index) = gate.setup().open_index().filter(|_| plan.pools_setup()) {
        let result =
            result_of(member, plan, index, async || pooled_call(gate, plan).await.0, &activity).await?;
        block_in_place(|| gate.setup().agree(result)).map_err(failure)?;
    }
    Ok(())
}

/// Makes the calls of a site's script at its server, until the site has all results. A script that is slow, or
/// restarts, then no longer needs the server for them.
pub(super) async fn send_calls(
    script: Option<ScriptSetup>,
    plan: &Plan,
    member: &mut Member,
    activity: impl Fn(&RunState) -> SiteActivity,
) -> Outcome<()> {
    let Some(script) = script else { return Ok(()) };
    let is_trainer = member.state().is_trainer;
    let open_call = async || {
        let call = script.open_call().await;
        if is_trainer { call } else { call.withheld() }
    };
    while let Some(index) = script.open_index() {
        script.agree(result_of(member, plan, index, &open_call, &activity).await?);
    }
    Ok(())
}

/// Waits for the result at this position. The first request has no call, so that a late member reveals nothing.
pub(super) async fn result_of(
    member: &mut Member,
    plan: &Plan,
    index: usize,
    open_call: impl AsyncFn() -> SetupCall,
    activity: impl Fn(&RunState) -> SiteActivity,
) -> Outcome<SetupCall> {
    let (mut call, mut idle_at) = (None, Instant::now());
    let (mut hidden, mut masked, mut reply) = (None, None::<MaskedCall>, None);
    loop {
        let activity = activity(member.state());
        let SetupAnswer { agreed, rival, request } =
            member.call_setup(index, call.clone(), reply.take(), activity).await.map_err(failure)?;
        if let Some(result) = agreed {
            return Ok(result);
        }
        if let Some(request) = request {
            reply = masked.as_mut().and_then(|masked| masked.reply(request));
            if reply.is_some() {
                continue;
            }
            // The server repeats its request at once.
            sleep(POLL_INTERVAL).await;
        }
        match (call, rival) {
            (None, _) => idle_at = Instant::now(),
            _ if idle_at.elapsed() < NOTICE_AFTER => {}
            (Some(own), Some(rival)) => remark_once(&format!(
                "warning: the script here is at {own}, but that of another site is at {rival} \
                 [mismatched-nodes]\n\
                 hint: the study waits until a quorum makes the same calls, so correct one script and \
                 restart its site"
            )),
            (Some(_), None) if !plan.pools_setup() => remark_once("waiting for the other sites"),
            (Some(SetupCall::Mean { .. }), None) => {
                remark_once("waiting for the other sites to call windlass.mean()")
            }
            (Some(_), None) => {}
        }
        call = timeout(POLL_INTERVAL, open_call()).await.ok();
        if let Some(call) = call.as_mut().filter(|_| plan.aggregator.secure) {
            // A script that has restarted may make another call.
            if hidden.replace(call.clone()).as_ref() != Some(call) {
                masked = MaskedCall::new(index, call).map_err(failure)?;
            }
            *call = call.blank();
        }
    }
}

/// Like [`pooled_call`], if the members have announced only blank calls.
async fn masked_call(gate: &Gate, plan: &Plan) -> Outcome<(SetupCall, Vec<Site>)> {
    let patience = Duration::from_secs(plan.cluster.lease_s.max(plan.cluster.rejoin_deadline_s));
    loop {
        let (blank, mut contributors) = pooled_call(gate, plan).await;
        let (roster, released) = (gate.sites().borrow().clone(), gate.setup().released());
        let quorum = plan.study_quorum(StudySize::new(plan, roster.iter()).members);
        // A site without data would count toward the quorum, but hide nothing.
        if contributors.len() < quorum && released.is_empty() {
            return Ok((blank.withheld(), Vec::new()));
        }
        let present = Vec::from_iter(contributors.iter().map(|site| site.worker));
        let is_missing = |site: &&Site| released.contains(&site.worker) && !present.contains(&site.worker);
        if let Some(site) = roster.iter().find(is_missing) {
            remark_once(&format!(
                "waiting for {}, because a sum of statistics that includes it was lost, and one over other sites \
                 could reveal its part",
                site.name
            ));
        } else if let Some((result, sites)) =
            gate.setup().masked_mean(&blank, present, quorum, patience).await.map_err(failure)?
        {
            contributors.retain(|site| sites.contains(&site.worker));
            return Ok((result, contributors));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until enough members have made the open call, and returns its result and its contributors. Cancel safe.
async fn pooled_call(gate: &Gate, plan: &Plan) -> (SetupCall, Vec<Site>) {
    loop {
        let (changed, roster) = (gate.setup().changed(), gate.sites().borrow().clone());
        let size = StudySize::new(plan, roster.iter());
        let rule = SetupRule {
            quorum: plan.study_quorum(size.members),
            awaited: size.awaited,
            join_timeout: Duration::from_secs(plan.cluster.join_deadline_s),
            rejoin_timeout: Duration::from_secs(plan.cluster.rejoin_deadline_s),
        };
        match gate.setup().progress(&roster, rule) {
            SetupProgress::Ready { result, contributors } => return (result, contributors),
            SetupProgress::Waiting { places, missing, waited } if waited >= NOTICE_AFTER => {
                remark_once(&match plan.pools_setup() {
                    true => format!("waiting to pool a mean: {places}"),
                    false if missing.is_empty() => {
                        "waiting for the feature statistics of further sites".into()
                    }
                    false => format!("waiting for the feature statistics of {}", missing.join(", ")),
                });
            }
            SetupProgress::Waiting { .. } | SetupProgress::Idle => {}
        }
        let _ = timeout(POLL_INTERVAL, changed).await;
    }
}
