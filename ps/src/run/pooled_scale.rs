//! Takes the scale of features from the data of all owners, before the run begins.
//!
//! Only sums over an owner's examples leave its machine. The plan is complete then, and every process joins
//! the run anew.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use rkyv::util::AlignedVec;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Body, Envelope, HEADER_BYTES_MAX, Header, Moments};
use windlass_process::{Failure, OrExit};
use windlass_transport::{Endpoint, FrameReceiver, FrameSender, Incoming, Role};

use crate::connections::flow_control::ConnectionTable;
use crate::runtime::Interrupted;

/// Time between two notices to those who wait for the others.
const NOTICE: Duration = Duration::from_secs(2);
/// Owners whose sums may wait to be taken in.
const WAITING_MAX: usize = 64;

/// The plan with the scale of all owners' features. Whoever joins meanwhile is told to wait.
///
/// # Errors
/// If a planned worker has not told its sums when the time for joining is over, unless a federation has a quorum
/// without it, or if the process is to end.
pub(crate) async fn pooled(
    endpoint: &Endpoint,
    mut plan: Plan,
    interrupted: &mut Interrupted<'_>,
) -> Result<Plan, Failure> {
    let within = plan.cluster.join_deadline_s;
    let deadline = Instant::now() + Duration::from_secs(within);
    let (text, guests) = (plan.to_text(), Arc::new(ConnectionTable::new(&plan)));
    let (tell, mut told) = mpsc::channel(WAITING_MAX);
    let mut found: BTreeMap<WorkerId, Moments> = BTreeMap::new();
    let missing = |found: &BTreeMap<WorkerId, Moments>| {
        let missing = plan.cluster.worker_ids().filter(|worker| !found.contains_key(worker));
        missing.map(|worker| worker.to_string()).collect::<Vec<_>>().join(", ")
    };
    let failed = |exit, reason: String| Err(anyhow!(reason)).or_exit(exit);
    while !missing(&found).is_empty() {
        tokio::select! {
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => {
                    let (text, tell, guests) = (text.clone(), tell.clone(), Arc::clone(&guests));
                    incoming.spawn(|incoming| ask(incoming, text, tell, guests));
                }
                None => return failed(Exit::Network, "the socket of server 0 was closed".into()),
            },
            Some((worker, moments)) = told.recv() => {
                let is_finite = moments.sums.iter().chain(&moments.squares).all(|sum| sum.is_finite());
                if !is_finite {
                    tracing::warn!(%worker, "ignoring feature statistics that are not finite");
                }
                let moments = if is_finite { moments } else { Moments::default() };
                tracing::info!(%worker, examples = moments.examples, "received the feature statistics of a data owner");
                found.insert(worker, moments);
            }
            () = sleep_until(deadline) => {
                if has_quorum(&plan, &found) {
                    tracing::warn!(missing = missing(&found), "computing the feature scale without some sites");
                    break;
                }
                return failed(Exit::Run, format!("{} did not join within {within} s", missing(&found)));
            }
            () = &mut *interrupted => return failed(Exit::Interrupted, "server 0 was interrupted".into()),
        }
    }
    plan.data.schema.pool(found.into_values().map(|m| (m.examples, m.sums, m.squares)));
    guests.close("the plan is complete");
    Ok(plan)
}

/// Whether a federation can start with the sites that have usable data.
fn has_quorum(plan: &Plan, found: &BTreeMap<WorkerId, Moments>) -> bool {
    let usable = found.values().filter(|moments| moments.examples > 0).count();
    plan.is_federation() && matches!(&plan.mode, Mode::Fedavg(fedavg) if usable >= fedavg.quorum as usize)
}

/// Asks a worker for its sums, and keeps any other process waiting.
async fn ask(
    incoming: Incoming,
    plan: String,
    tell: mpsc::Sender<(WorkerId, Moments)>,
    guests: Arc<ConnectionTable>,
) {
    let Ok(connection) = incoming.finish().await else { return };
    guests.add(&connection);
    let Ok((mut sender, mut receiver)) = connection.accept_stream().await else { return };
    let peer = connection.peer();
    let Some(joining) = next(&mut receiver).await else { return };
    if let (Body::JoinWorker { .. }, Role::Worker(_)) = (joining, peer)
        && !send(&mut sender, Body::DescribeData { plan }).await
    {
        return;
    }
    let listening = async {
        while let Some(body) = next(&mut receiver).await {
            if let (Body::DataMoments(moments), Role::Worker(worker)) = (body, peer) {
                let _ = tell.send((worker, moments)).await;
            }
        }
    };
    let missing = "computed the feature scale over all data owners";
    let telling = async {
        while send(&mut sender, Body::NotYet { missing: missing.into() }).await {
            sleep(NOTICE).await;
        }
    };
    tokio::select! {
        () = listening => {}
        () = telling => {}
    }
}

async fn send(sender: &mut FrameSender, body: Body) -> bool {
    let mut buffer = AlignedVec::new();
    Envelope::default().header(body).encode(&mut buffer).is_ok() && sender.send(&buffer, []).await.is_ok()
}

async fn next(receiver: &mut FrameReceiver) -> Option<Body> {
    let mut buffer = AlignedVec::new();
    let bytes = receiver.header(HEADER_BYTES_MAX, &mut buffer).await.ok()??;
    Header::decode(bytes).ok().map(|header| header.body)
}
