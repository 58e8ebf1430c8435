//! Describes the workers and shards of a run, from its plan, its status and its profiles.

use std::collections::BTreeMap;

use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::recorder::WORKER_SPANS_MAX;
use windlass_common::wire::{Profile, ProfileSource, Span, Status, WaitReason, WorkerStatus};
use windlass_report::live::{LiveShard, LiveSlice, LiveSpan, LiveWorker, TimeBreakdown};

use super::feed::Sample;
use crate::ui::format::pluralize;
use crate::ui::waits::blockers;

/// About this many slices are listed, starting with the first variables.
const SLICES_MAX: usize = 1000;
/// The description of a wait names at most this many workers.
const NAMED_MAX: usize = 4;

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

/// Finds a profile. The coordinator sorts profiles by source.
fn profile(profiles: &[Profile], source: ProfileSource) -> Option<&Profile> {
    profiles.get(profiles.binary_search_by_key(&source, |profile| profile.source).ok()?)
}

/// The initial placement of the shards, according to the plan.
pub(super) fn planned_shards(plan: &Plan) -> Vec<LiveShard> {
    let Ok(placement) = plan.placement() else { return Vec::new() };
    let mut variables = Vec::from_iter(placement.slices().iter().map(|slice| slice.variable));
    variables.sort_unstable();
    let shard = |shard: ShardId| {
        let slices = placement.of_shard(shard).iter();
        let slices =
            slices.filter(|slice| variables.get(SLICES_MAX).is_none_or(|last| slice.variable <= *last));
        let slices = slices.map(|slice| LiveSlice {
            variable: slice.variable.0,
            name: plan.model.variables[slice.variable.index()].name.clone(),
            start: slice.start,
            values: slice.len,
        });
        let (server, values) = (plan.cluster.server_of(shard).0, placement.values_of(shard));
        LiveShard { shard: shard.0, server, values, slices: slices.collect(), ..LiveShard::default() }
    };
    (0..placement.shards()).map(ShardId).map(shard).collect()
}

/// Updates the planned shards with their reported state.
pub(super) fn update_shards(shards: &mut [LiveShard], status: &Status, profiles: &[Profile]) {
    for replicas in &status.placement {
        let Some(shard) = shards.get_mut(replicas.shard.index()) else { continue };
        (shard.server, shard.standby) = (replicas.primary.0, replicas.standby.map(|server| server.0));
        shard.is_replicated = replicas.is_full;
    }
    for report in &status.shards {
        let Some(shard) = shards.get_mut(report.shard.index()) else { continue };
        [shard.queue, shard.held, shard.parked] = [report.queue, report.held, report.parked].map(Some);
        (shard.version, shard.bytes) = (Some(report.version.0), Some(report.bytes));
        shard.silent_s = Some(seconds(report.silent_us));
        let total = profile(profiles, ProfileSource::Shard(report.shard)).map(|profile| profile.total);
        shard.update_s =
            total.filter(|total| total.pushes > 0).map(|t| seconds(t.update_us) / t.pushes as f64);
    }
}

/// Describes the workers. Throughput is measured over `window` if possible, and otherwise over the whole run.
pub(super) fn workers(
    status: &Status,
    profiles: &[Profile],
    window: Option<(&Sample, &Sample)>,
) -> Vec<LiveWorker> {
    let waits: BTreeMap<WorkerId, &WaitReason> = status.blocked.iter().map(|b| (b.worker, &b.wait)).collect();
    let blockers = blockers(status);
    let start_us = timeline_start(profiles);
    let worker = |worker: &WorkerStatus| {
        let profile = profile(profiles, ProfileSource::Worker(worker.worker));
        let times = profile.map(|profile| TimeBreakdown::from(&profile.total)).unwrap_or_default();
        let all = (times.pushes, worker.bytes_up + worker.bytes_down, times.total_s());
        let (pushes, bytes, elapsed_s) =
            window.and_then(|samples| deltas(worker.worker, samples)).unwrap_or(all);
        let per_second = |count: u64| (elapsed_s > 0.0).then(|| count as f64 / elapsed_s);
        let spans = profile.into_iter().flat_map(spans).filter(|span| span.end_us > start_us).map(|span| {
            let from = span.start_us.max(start_us);
            let (at_s, seconds) = (seconds(from - start_us), seconds(span.end_us.saturating_sub(from)));
            LiveSpan { activity: span.activity.to_string(), step: span.step.0, at_s, seconds }
        });
        LiveWorker {
            worker: worker.worker.0,
            state: worker.state.to_string(),
            clock: Some(worker.clock.0),
            silent_s: worker.silent_us.map(seconds),
            staleness: worker.staleness.map(f64::from),
            steps_per_s: per_second(pushes),
            bytes_up: Some(worker.bytes_up),
            bytes_down: Some(worker.bytes_down),
            round_trip_s: worker.round_trip_us.map(seconds),
            packet_loss: worker.packet_loss.map(f64::from),
            bytes_per_s: per_second(bytes),
            idle_share: (times.pushes > 0).then(|| 1.0 - times.compute_s / times.total_s()),
            clients: Some(worker.clients),
            waits: waits.get(&worker.worker).map_or_else(String::new, |wait| describe(wait)),
            holds_up: blockers.get(&worker.worker).map_or(0, |&(waiters, _)| waiters as u32),
            times,
            spans: spans.collect(),
        }
    };
    status.workers.iter().map(worker).collect()
}

fn spans(profile: &Profile) -> impl Iterator<Item = &Span> {
    profile.spans.iter().chain(&profile.open)
}

/// The earliest time from which every worker still has all its spans, so that the timeline has no gaps.
fn timeline_start(profiles: &[Profile]) -> u64 {
    let workers = || profiles.iter().filter(|profile| matches!(profile.source, ProfileSource::Worker(_)));
    let first = |profile| spans(profile).next().map(|span| span.start_us);
    let of_full_buffers =
        workers().filter(|profile| profile.spans.len() >= WORKER_SPANS_MAX).filter_map(first);
    of_full_buffers.max().or_else(|| workers().filter_map(first).min()).unwrap_or(0)
}

/// A worker's pushes, bytes and elapsed seconds between two samples; `None` if it restarted in between.
fn deltas(worker: WorkerId, (first, last): (&Sample, &Sample)) -> Option<(u64, u64, f64)> {
    let counts = |sample: &Sample| {
        let status = sample.workers[sample.workers.binary_search_by_key(&worker, |w| w.worker).ok()?];
        Some((
            profile(&sample.profiles, ProfileSource::Worker(worker))?.total.pushes,
            status.bytes_up + status.bytes_down,
        ))
    };
    let (before, now, elapsed_s) = (counts(first)?, counts(last)?, last.at_s - first.at_s);
    (elapsed_s > 0.0).then_some((now.0.checked_sub(before.0)?, now.1.checked_sub(before.1)?, elapsed_s))
}

fn describe(wait: &WaitReason) -> String {
    let more = wait.workers().len().saturating_sub(NAMED_MAX);
    let named = wait.workers().iter().take(NAMED_MAX).map(ToString::to_string);
    let named = Vec::from_iter(named.chain((more > 0).then(|| format!("{more} more")))).join(", ");
    match wait {
        WaitReason::Start => "all processes to join".into(),
        WaitReason::Pushes { .. } => named,
        WaitReason::Close { .. } => "the coordinator to close the step".into(),
        WaitReason::Cohort { .. } => "a round that selects one of its clients".into(),
        WaitReason::Slowest { clock, needed, .. } => {
            format!("{named}, {} behind", pluralize(needed.0.saturating_sub(clock.0), "step"))
        }
        WaitReason::Call { tag, .. } => format!("{named}, while {tag}"),
        WaitReason::Result { .. } => format!("{named} to finish"),
    }
}
