//! Computes feature scaling from the data of all owners before the run starts.
//!
//! Only the moments of an owner's examples leave its machine. The pooled moments complete the plan, after
//! which every process rejoins the run.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use rkyv::util::AlignedVec;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Body, Envelope, HEADER_BYTES_MAX, Header, Moments, Reject, Site};
use windlass_process::{Failure, OrExit};
use windlass_ps_core::coordinator::{StudySize, waiting_for_sites};
use windlass_transport::{Endpoint, FrameReceiver, FrameSender, Incoming, Role};

use crate::connections::flow_control::ConnectionTable;
use crate::connections::permissions::check_before_plan;
use crate::runtime::InterruptSignal;

/// The interval between notices to peers that are waiting for the remaining data owners.
const NOTICE_INTERVAL: Duration = Duration::from_secs(2);
/// The capacity of the queue for moments received from data owners.
const QUEUED_MOMENTS_MAX: usize = 64;
/// A site whose standard deviation of a feature is this many times the median probably has an error in its data.
const OUTLIER_FACTOR: f64 = 500.0;

/// Returns the plan with feature scaling computed over all data owners. Peers that join in the meantime are
/// asked to wait.
///
/// # Errors
/// If the process is interrupted, or if a planned worker has not sent its moments by the join timeout. A
/// federation that has a quorum continues without the missing workers.
pub(crate) async fn pool_feature_statistics(
    endpoint: &Endpoint,
    mut plan: Plan,
    interrupted: &mut InterruptSignal<'_>,
) -> Result<Plan, Failure> {
    let timeout_s = plan.cluster.join_deadline_s;
    let deadline = Instant::now() + Duration::from_secs(timeout_s);
    let mut collector = MomentsCollector::new(endpoint, &plan);
    let missing = |found: &BTreeMap<WorkerId, Moments>| {
        let missing = plan.cluster.worker_ids().filter(|worker| !found.contains_key(worker));
        missing.map(|worker| worker.to_string()).collect::<Vec<_>>().join(", ")
    };
    let failed = |exit, reason: String| Err(anyhow!(reason)).or_exit(exit);
    while !missing(&collector.moments_by_worker).is_empty() {
        tokio::select! {
            received = collector.receive() => received?,
            () = sleep_until(deadline) => {
                if has_quorum(&plan, &collector.moments_by_worker) {
                    tracing::warn!(missing = missing(&collector.moments_by_worker), "computing the feature scale without some sites");
                    break;
                }
                return failed(Exit::Run, format!("{} did not join within {timeout_s} s", missing(&collector.moments_by_worker)));
            }
            () = &mut *interrupted => return failed(Exit::Interrupted, "server 0 was interrupted".into()),
        }
    }
    Moments::pooled(collector.moments_by_worker.into_values()).standardize(&mut plan.data.schema);
    plan.data.schema.precision_warning().inspect(|warning| tracing::warn!("{warning}"));
    collector.connections.close("the plan is complete");
    Ok(plan)
}

/// Collects feature statistics from a study's sites, using the same quorum and timeout rule as the start of
/// training. The sites then wait while `complete` turns their statistics into the final plan. `notify` shows
/// a message to the organizer.
///
/// # Errors
/// If `complete` fails, or the endpoint is closed.
pub async fn pool_site_statistics<T>(
    endpoint: &Endpoint,
    plan: &Plan,
    mut sites: watch::Receiver<Vec<Site>>,
    notify: fn(&str),
    complete: impl AsyncFnOnce(Vec<Moments>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let (mut collector, mut deadline, mut shown) =
        (MomentsCollector::new(endpoint, plan), None, String::new());
    let usable = loop {
        let roster = sites.borrow_and_update().clone();
        let members = Vec::from_iter(roster.iter().filter(|site| site.trains()));
        let moments_of = |site: &Site| {
            collector.moments_by_worker.get(&site.worker).filter(|moments| moments.examples > 0)
        };
        let usable = Vec::from_iter(members.iter().filter_map(|&site| Some((site, moments_of(site)?))));
        let size = StudySize::new(plan, roster.iter());
        let quorum = plan.study_quorum(size.members);
        let timeout = Instant::now() + Duration::from_secs(plan.cluster.join_deadline_s);
        deadline = (usable.len() >= quorum).then(|| deadline.unwrap_or(timeout));
        if deadline.is_some_and(|deadline| usable.len() >= size.awaited || Instant::now() >= deadline) {
            outlier_warnings(&plan.data.schema.input_columns(), &usable)
                .iter()
                .for_each(|warning| notify(warning));
            break Vec::from_iter(usable.into_iter().map(|(_, moments)| moments.clone()));
        }
        let absent = Vec::from_iter(members.iter().copied().filter(|site| moments_of(site).is_none()));
        let waiting = waiting_for_sites(usable.len(), size.awaited.max(quorum), &absent, &[]);
        tokio::select! {
            () = sleep(NOTICE_INTERVAL), if waiting != shown => {
                notify(&waiting);
                shown = waiting;
            }
            received = collector.receive() => received?,
            Ok(()) = sites.changed() => {}
            () = sleep_until(deadline.unwrap_or(timeout)) => {}
        }
    };
    let mut completing = pin!(complete(usable));
    let completed = loop {
        tokio::select! {
            completed = &mut completing => break completed,
            received = collector.receive() => received?,
        }
    };
    collector.connections.close("the plan is complete");
    completed
}

/// Warns of features that vary so much more at one site that scaling would flatten them at the others.
fn outlier_warnings(features: &[String], sites: &[(&Site, &Moments)]) -> Vec<String> {
    let warning = |(index, feature): (usize, &String)| {
        let deviation = |of: &Moments| of.variances[index].sqrt();
        let mut found = Vec::from_iter(sites.iter().map(|(site, moments)| (deviation(moments), &site.name)));
        found.retain(|(deviation, _)| *deviation > 0.0);
        found.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (&(largest, name), (median, _)) = (found.last()?, found[(found.len() - 1) / 2]);
        (largest > OUTLIER_FACTOR * median).then(|| {
            format!(
                "warning: the standard deviation of {feature:?} is {largest:.3e} at {name}, but about \
                 {median:.3e} elsewhere, which distorts its scaling [feature-scale]\n\
                 hint: have {name} check its units and outliers, and start a new study"
            )
        })
    };
    features.iter().enumerate().filter_map(warning).collect()
}

/// Accepts connections from data owners and collects their feature means and variances.
struct MomentsCollector<'a> {
    endpoint: &'a Endpoint,
    /// The serialized plan, which is sent to each data owner.
    plan: String,
    feature_count: usize,
    connections: Arc<ConnectionTable>,
    moments_sender: mpsc::Sender<(WorkerId, Moments)>,
    moments_receiver: mpsc::Receiver<(WorkerId, Moments)>,
    /// The example count and the feature means and variances from each data owner.
    moments_by_worker: BTreeMap<WorkerId, Moments>,
}

impl<'a> MomentsCollector<'a> {
    fn new(endpoint: &'a Endpoint, plan: &Plan) -> Self {
        let (connections, (moments_sender, moments_receiver)) =
            (Arc::new(ConnectionTable::new(plan)), mpsc::channel(QUEUED_MOMENTS_MAX));
        let feature_count = plan.data.schema.scaled_features();
        Self {
            endpoint,
            plan: plan.to_text(),
            feature_count,
            connections,
            moments_sender,
            moments_receiver,
            moments_by_worker: BTreeMap::new(),
        }
    }

    /// Accepts connections until one more owner has sent its moments. Cancel safe.
    async fn receive(&mut self) -> Result<(), Failure> {
        let (worker, moments) = loop {
            let incoming = tokio::select! {
                incoming = self.endpoint.accept() => incoming,
                Some(received) = self.moments_receiver.recv() => break received,
            };
            let incoming =
                incoming.ok_or_else(|| Failure::new(Exit::Network, "the socket of server 0 was closed"))?;
            let (plan, moments_sender, connections) =
                (self.plan.clone(), self.moments_sender.clone(), Arc::clone(&self.connections));
            incoming.spawn(|incoming| request_moments(incoming, plan, moments_sender, connections));
        };
        let is_valid = |list: &[f64]| list.len() == self.feature_count && list.iter().all(|x| x.is_finite());
        let is_usable = is_valid(&moments.means)
            && is_valid(&moments.variances)
            && moments.counts.len() == self.feature_count;
        if !is_usable && moments.examples > 0 {
            tracing::warn!(%worker, "ignoring feature statistics that are incomplete or not finite");
        }
        let moments = if is_usable { moments } else { Moments::default() };
        tracing::info!(%worker, examples = moments.examples, "received the feature statistics of a data owner");
        self.moments_by_worker.insert(worker, moments);
        Ok(())
    }
}

/// Whether a federation can start with the sites that have usable data.
fn has_quorum(plan: &Plan, found: &BTreeMap<WorkerId, Moments>) -> bool {
    let usable = found.values().filter(|moments| moments.examples > 0).count();
    plan.is_federation() && matches!(&plan.mode, Mode::Fedavg(fedavg) if usable >= fedavg.quorum as usize)
}

/// Asks a worker for its moments, and keeps any other process waiting.
async fn request_moments(
    incoming: Incoming,
    plan: String,
    moments_sender: mpsc::Sender<(WorkerId, Moments)>,
    connections: Arc<ConnectionTable>,
) {
    let Ok(connection) = incoming.finish().await else { return };
    connections.add(&connection);
    let Ok((mut sender, mut receiver)) = connection.accept_stream().await else { return };
    let peer = connection.peer();
    let Some(joining) = read_message(&mut receiver).await else { return };
    if let Err(reason) = check_before_plan(peer, &joining) {
        return reject(sender, reason).await;
    }
    if let (Body::JoinWorker { .. }, Role::Worker(_)) = (joining, peer)
        && !send(&mut sender, Body::DescribeData { plan }).await
    {
        return;
    }
    let listening = async {
        while let Some(body) = read_message(&mut receiver).await {
            check_before_plan(peer, &body)?;
            if let (Body::DataMoments(moments), Role::Worker(worker)) = (body, peer) {
                let _ = moments_sender.send((worker, moments)).await;
            }
        }
        Ok(())
    };
    let missing = "computed the feature scale over all data owners";
    let notifying = async {
        while send(&mut sender, Body::NotReady { missing: missing.into() }).await {
            sleep(NOTICE_INTERVAL).await;
        }
    };
    let listened = tokio::select! {
        listened = listening => listened,
        () = notifying => Ok(()),
    };
    if let Err(reason) = listened {
        reject(sender, reason).await;
    }
}

async fn reject(mut sender: FrameSender, reason: Reject) {
    if send(&mut sender, Body::ControlRejected(reason)).await && sender.finish().is_ok() {
        let _ = sender.received(NOTICE_INTERVAL).await;
    }
}

async fn send(sender: &mut FrameSender, body: Body) -> bool {
    let mut buffer = AlignedVec::new();
    Envelope::default().header(body).encode(&mut buffer).is_ok() && sender.send(&buffer, []).await.is_ok()
}

async fn read_message(receiver: &mut FrameReceiver) -> Option<Body> {
    let mut buffer = AlignedVec::new();
    let bytes = receiver.header(HEADER_BYTES_MAX, &mut buffer).await.ok()??;
    Header::decode(bytes).ok().map(|header| header.body)
}
