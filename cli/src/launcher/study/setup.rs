//! Carries the calls that scripts make before training from the sites to the organizer's server, and back.

use std::convert::Infallible;
use std::time::Duration;

use tokio::task::block_in_place;
use tokio::time::{Instant, timeout};
use windlass_common::plan::Plan;
use windlass_common::wire::{RunState, SetupAnswer, SetupCall, SiteActivity};
use windlass_ps::study::StudySize;
use windlass_study::{Gate, Member, SetupProgress, SetupRule};

use super::failure;
use crate::error::{Failure, Outcome};
use crate::launcher::script::ScriptSetup;
use crate::ui::{remark, remark_once};

/// How often a member without a call asks for results, and how often a server checks its timeouts.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a call waits before the operator is told why.
const NOTICE_AFTER: Duration = Duration::from_secs(3);

/// Pools the calls of the organizer's direct members. This returns only if a result cannot be saved.
pub(super) async fn pool_calls(gate: &Gate, plan: &Plan) -> Outcome<Infallible> {
    while plan.pools_setup() && gate.setup().open_index().is_some() {
        let (result, contributors) = pooled_call(gate, plan).await;
        block_in_place(|| gate.setup().agree(result.clone())).map_err(failure)?;
        match result {
            SetupCall::Join | SetupCall::Train => {}
            _ if contributors.is_empty() => remark(&format!(
                "warning: no site has contributed to {result}, so each uses its own value [unpooled-mean]\n\
                 hint: the sites' own warnings have the reason"
            )),
            _ => remark(&format!("pooled {result} over {}", contributors.join(", "))),
        }
    }
    std::future::pending().await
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
            result_of(member, index, async || Ok(pooled_call(gate, plan).await.0), &activity).await?;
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
        if plan.aggregator.secure && matches!(call, SetupCall::Mean { .. }) {
            return Err(Failure::usage(
                "secure aggregation does not cover windlass.mean(), which would reveal this site's value",
            )
            .with_hint(
                "use statistics that the sites have agreed on, or store them in buffers of the model",
            ));
        }
        Ok(if is_trainer { call } else { call.withheld() })
    };
    while let Some(index) = script.open_index() {
        script.agree(result_of(member, index, &open_call, &activity).await?);
    }
    Ok(())
}

/// Waits for the result at this position. The first request has no call, so that a late member reveals nothing.
async fn result_of(
    member: &mut Member,
    index: usize,
    open_call: impl AsyncFn() -> Outcome<SetupCall>,
    activity: impl Fn(&RunState) -> SiteActivity,
) -> Outcome<SetupCall> {
    let (mut call, mut idle_at) = (None, Instant::now());
    loop {
        let activity = activity(member.state());
        let SetupAnswer { agreed, rival } =
            member.call_setup(index, call.clone(), activity).await.map_err(failure)?;
        if let Some(result) = agreed {
            return Ok(result);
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
            (Some(SetupCall::Mean { .. }), None) => {
                remark_once("waiting for the other sites to call windlass.mean()")
            }
            (Some(_), None) => {}
        }
        call = timeout(POLL_INTERVAL, open_call()).await.ok().transpose()?;
    }
}

/// Waits until enough members have made the open call, and returns its result and its contributors. Cancel safe.
async fn pooled_call(gate: &Gate, plan: &Plan) -> (SetupCall, Vec<String>) {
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
            SetupProgress::Waiting { places, waited } if waited >= NOTICE_AFTER => {
                remark_once(&format!("waiting to pool a mean: {places}"));
            }
            SetupProgress::Waiting { .. } | SetupProgress::Idle => {}
        }
        let _ = timeout(POLL_INTERVAL, changed).await;
    }
}
