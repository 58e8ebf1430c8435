//! Keeps the other processes waiting while a server reads a checkpoint, which can outlast their timeouts.

use std::convert::Infallible;
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use windlass_common::plan::Plan;
use windlass_transport::{Endpoint, Incoming};

use crate::runtime::run_blocking;

/// The interval between progress reports. Peers do not notice a load that finishes within one interval.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `load` while asking connecting peers to retry and calling `report` periodically. Both stop after the
/// plan's stall timeout, so that a hung disk still ends the run.
pub(crate) fn while_loading<T>(
    endpoint: &Endpoint,
    plan: &Plan,
    mut report: impl AsyncFnMut() + Send,
    load: impl FnOnce() -> T,
) -> T {
    let (runtime, limit) = (Handle::current(), Duration::from_secs(plan.cluster.stall_deadline_s));
    let (loading, mut loaded) = oneshot::channel::<()>();
    let keep_waiting = move || {
        let reporting = async {
            let began = Instant::now();
            // A report is never dropped halfway, because that would break its stream.
            while timeout(REPORT_INTERVAL, &mut loaded).await.is_err() && began.elapsed() < limit {
                report().await;
            }
        };
        runtime.block_on(async {
            tokio::select! {
                () = reporting => {}
                never = defer_connections(endpoint) => match never {}
            }
        });
    };
    run_blocking(|| {
        thread::scope(|scope| {
            let _loading = loading;
            scope.spawn(keep_waiting);
            load()
        })
    })
}

async fn defer_connections(endpoint: &Endpoint) -> Infallible {
    sleep(REPORT_INTERVAL).await;
    while let Some(incoming) = endpoint.accept().await {
        incoming.spawn(Incoming::defer);
    }
    std::future::pending().await
}
