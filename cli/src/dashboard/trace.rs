//! Exports the latest steps of a run in Chrome's Trace Event Format, which Perfetto opens.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use windlass_common::exit::Exit;
use windlass_common::ids::ShardId;
use windlass_common::wire::{Activity, ProfileSource, Span};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_report::live::LiveRun;

use super::reader::{RunReader, RunSnapshot};
use super::registry::named_runs;

/// How long to wait for the first spans of an active run.
const SPANS_TIMEOUT: Duration = Duration::from_secs(5);
/// The process IDs of servers start here, above those of all workers.
const FIRST_SERVER_PID: u32 = 10_000;

/// Writes the trace of the run in `root`, or of the most recent run below it, and returns the run's directory.
///
/// # Errors
/// If there is no run, it has no spans, or the file cannot be written.
pub(crate) fn export_trace(root: &Path, file: &Path) -> Outcome<PathBuf> {
    let Some((name, directory)) = named_runs(root).into_iter().next() else {
        return Err(Failure::new(Exit::Input, format!("no runs in {}", root.display()))
            .with_hint("start one with `windlass train`"));
    };
    let (mut reader, started_at) = (RunReader::new(name, &directory), Instant::now());
    let snapshot = loop {
        let snapshot = reader.snapshot();
        if snapshot.run.workers.iter().any(|worker| !worker.spans.is_empty()) {
            break snapshot;
        }
        if !snapshot.run.is_live || started_at.elapsed() > SPANS_TIMEOUT {
            return Err(Failure::new(Exit::Input, format!("{} has no timeline data", directory.display()))
                .with_hint("choose a run that is training or has completed"));
        }
        std::thread::sleep(SPANS_TIMEOUT / 20);
    };
    std::fs::write(file, to_json(&snapshot).to_string())
        .or_fail(Exit::System, format!("could not write {}", file.display()))?;
    Ok(directory)
}

/// Builds a trace with one track per worker, shard and standby, and flow arrows that follow each push.
pub(super) fn to_json(RunSnapshot { run, profiles }: &RunSnapshot) -> Value {
    let spans =
        || profiles.iter().flat_map(|profile| profile.spans.iter().map(|span| (profile.source, span)));
    let origin_us = spans().map(|(_, span)| span.start_us).min().unwrap_or(0);
    let tracks: BTreeMap<ProfileSource, Track> =
        profiles.iter().map(|p| (p.source, Track::new(p.source, run))).collect();
    let mut events = Vec::new();
    for Track { pid, tid, process, thread } in tracks.values() {
        events.push(json!({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": process}}));
        events.push(
            json!({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": thread}}),
        );
    }
    for (source, Span { activity, start_us, end_us, step, push }) in spans() {
        let mut args = json!({"step": step});
        if let Some((worker, client)) = push {
            args["worker"] = worker.0.into();
            args["client"] = run
                .clients
                .get(client.index())
                .map_or_else(|| client.0.to_string(), |c| c.name.clone())
                .into();
        }
        let (Track { pid, tid, .. }, ts, dur) =
            (&tracks[&source], start_us - origin_us, end_us.saturating_sub(*start_us).max(1));
        events.push(
            json!({"ph": "X", "name": activity, "pid": pid, "tid": tid, "ts": ts, "dur": dur, "args": args}),
        );
    }
    for (id, [from, to]) in arrows(&Vec::from_iter(spans())).into_iter().enumerate() {
        for (phase, (source, span)) in [("s", from), ("f", to)] {
            let (Track { pid, tid, .. }, ts) = (&tracks[&source], span.start_us - origin_us);
            events.push(json!({"ph": phase, "bp": "e", "cat": "push", "name": "push", "id": id, "pid": pid, "tid": tid, "ts": ts}));
        }
    }
    json!({"traceEvents": events, "otherData": {"run": run.name, "mode": run.mode, "error": run.error}})
}

/// Connects the computation of each push to its update on each shard, and that update to the standby.
fn arrows<'a>(spans: &[(ProfileSource, &'a Span)]) -> Vec<[(ProfileSource, &'a Span); 2]> {
    let ends = spans.iter().filter(|(_, span)| matches!(span.activity, Activity::Compute | Activity::Update));
    let ends: HashMap<_, _> =
        ends.map(|&(source, span)| ((source, span.step, span.push), (source, span))).collect();
    let mut arrows = Vec::new();
    for &update in spans {
        let (ProfileSource::Shard(shard), &Span { step, push, .. }) = update else { continue };
        let computed = push.and_then(|(worker, _)| ends.get(&(ProfileSource::Worker(worker), step, push)));
        arrows.extend(computed.map(|&computed| [computed, update]));
        // In sync mode a standby receives the mean of a step instead of the individual pushes.
        let copied =
            [push, None].into_iter().find_map(|push| ends.get(&(ProfileSource::Standby(shard), step, push)));
        arrows.extend(copied.map(|&copied| [update, copied]));
    }
    arrows
}

/// The track on which the spans of a source are drawn.
struct Track {
    pid: u32,
    tid: u32,
    process: String,
    thread: String,
}

impl Track {
    fn new(source: ProfileSource, run: &LiveRun) -> Self {
        let shard_info = |shard: ShardId| run.shards.get(shard.index());
        let (server, tid, thread) = match source {
            ProfileSource::Worker(worker) => {
                // Trace viewers reserve ID 0 for the kernel's idle task.
                return Self {
                    pid: worker.0 + 1,
                    tid: worker.0 + 1,
                    process: worker.to_string(),
                    thread: worker.to_string(),
                };
            }
            ProfileSource::Shard(shard) => {
                (shard_info(shard).map(|s| s.server), 2 * shard.0, shard.to_string())
            }
            ProfileSource::Standby(shard) => {
                (shard_info(shard).and_then(|s| s.standby), 2 * shard.0 + 1, format!("standby {}", shard.0))
            }
        };
        let server = server.unwrap_or(0);
        Self {
            pid: FIRST_SERVER_PID + server,
            tid: 2 * FIRST_SERVER_PID + tid,
            process: format!("server {server}"),
            thread,
        }
    }
}
