//! Writes the last steps of a run in Chrome's Trace Event Format, which Perfetto opens.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use windlass_common::exit::Exit;
use windlass_common::ids::ShardId;
use windlass_common::wire::{Activity, Source, Span};
use windlass_report::live::LiveRun;

use super::registry::directories;
use super::reader::{Look, Watched};
use crate::error::{Failure, OrExit, Outcome};
use crate::ui::shell;

/// How long the first spans of a run that is under way are waited for.
const WITHIN: Duration = Duration::from_secs(5);
/// The process ids of servers begin here, after those of all workers.
const FIRST_SERVER: u32 = 10_000;

/// Writes the trace of the run in this folder, or of the newest one there.
///
/// # Errors
/// If there is no run, it has no spans, or the file cannot be written.
pub(super) fn write(root: &Path, file: &Path) -> Outcome<()> {
    let Some(directory) = directories(root).into_iter().next() else {
        return Err(Failure::new(
            Exit::Input,
            format!("{} holds no run; windlass train makes one", root.display()),
        ));
    };
    let (mut watched, began) = (Watched::new(&directory), Instant::now());
    let look = loop {
        let look = watched.look();
        if look.run.workers.iter().any(|worker| !worker.spans.is_empty()) {
            break look;
        }
        if !look.run.is_live || began.elapsed() > WITHIN {
            let sentence =
                format!("{} has no spans; take a run that is training or complete", directory.display());
            return Err(Failure::new(Exit::Input, sentence));
        }
        std::thread::sleep(WITHIN / 20);
    };
    std::fs::write(file, of(&look).to_string())
        .or_fail(Exit::System, format!("could not write {}", file.display()))?;
    crate::ui::print(&format!(
        "the last steps of {} are in {}; Perfetto opens it\n",
        shell::path(&directory),
        shell::path(file)
    ))
}

/// The trace of a run: a track for each worker, shard and standby, and arrows along which each push goes.
pub(super) fn of(Look { run, profiles }: &Look) -> Value {
    let spans =
        || profiles.iter().flat_map(|profile| profile.spans.iter().map(|span| (profile.source, span)));
    let zero = spans().map(|(_, span)| span.start_us).min().unwrap_or(0);
    let tracks: BTreeMap<Source, Track> =
        profiles.iter().map(|p| (p.source, Track::of(p.source, run))).collect();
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
            (&tracks[&source], start_us - zero, end_us.saturating_sub(*start_us).max(1));
        events.push(
            json!({"ph": "X", "name": activity, "pid": pid, "tid": tid, "ts": ts, "dur": dur, "args": args}),
        );
    }
    for (id, [from, to]) in arrows(&Vec::from_iter(spans())).into_iter().enumerate() {
        for (phase, (source, span)) in [("s", from), ("f", to)] {
            let (Track { pid, tid, .. }, ts) = (&tracks[&source], span.start_us - zero);
            events.push(json!({"ph": phase, "bp": "e", "cat": "push", "name": "push", "id": id, "pid": pid, "tid": tid, "ts": ts}));
        }
    }
    json!({"traceEvents": events, "otherData": {"run": run.name, "mode": run.mode, "error": run.error}})
}

/// From the computation of each push to its update on each shard, and from there to the standby.
fn arrows<'a>(spans: &[(Source, &'a Span)]) -> Vec<[(Source, &'a Span); 2]> {
    let ends = spans.iter().filter(|(_, span)| matches!(span.activity, Activity::Compute | Activity::Update));
    let ends: HashMap<_, _> =
        ends.map(|&(source, span)| ((source, span.step, span.push), (source, span))).collect();
    let mut arrows = Vec::new();
    for &update in spans {
        let (Source::Shard(shard), &Span { step, push, .. }) = update else { continue };
        let computed = push.and_then(|(worker, _)| ends.get(&(Source::Worker(worker), step, push)));
        arrows.extend(computed.map(|&computed| [computed, update]));
        // In sync a standby is sent the mean of a step, and not each push.
        let copied =
            [push, None].into_iter().find_map(|push| ends.get(&(Source::Standby(shard), step, push)));
        arrows.extend(copied.map(|&copied| [update, copied]));
    }
    arrows
}

/// Where the spans of a source are drawn.
struct Track {
    pid: u32,
    tid: u32,
    process: String,
    thread: String,
}

impl Track {
    fn of(source: Source, run: &LiveRun) -> Self {
        let shown = |shard: ShardId| run.shards.get(shard.index());
        let (server, tid, thread) = match source {
            Source::Worker(worker) => {
                // Viewers take 0 for the kernel's idle task.
                return Self {
                    pid: worker.0 + 1,
                    tid: worker.0 + 1,
                    process: worker.to_string(),
                    thread: worker.to_string(),
                };
            }
            Source::Shard(shard) => (shown(shard).map(|s| s.server), 2 * shard.0, shard.to_string()),
            Source::Standby(shard) => {
                (shown(shard).and_then(|s| s.standby), 2 * shard.0 + 1, format!("standby {}", shard.0))
            }
        };
        let server = server.unwrap_or(0);
        Self {
            pid: FIRST_SERVER + server,
            tid: 2 * FIRST_SERVER + tid,
            process: format!("server {server}"),
            thread,
        }
    }
}
