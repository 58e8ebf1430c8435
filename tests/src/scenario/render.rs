//! Formats the output of the cores as text for scenario files.

use windlass_common::ids::{ClientId, Sequence, WorkerId};
use windlass_common::wire::{
    ClientTask, CohortEntry, Member, Outcome, Replicas, ResumePoint, ShardCommand, StopReason, WaitReason,
};
use windlass_ps_core::coordinator::LineagePlacement;

pub(super) fn worker_name(worker: WorkerId) -> String {
    format!("w{}", worker.0)
}

pub(super) fn worker_names(workers: &[WorkerId]) -> String {
    workers.iter().map(|w| worker_name(*w)).collect::<Vec<_>>().join(",")
}

/// Formats a client and its worker as `c3@w0`, or as `w0` if both have the same ID.
pub(super) fn client(client: ClientId, worker: WorkerId) -> String {
    if client.0 == worker.0 { worker_name(worker) } else { format!("c{}@{}", client.0, worker_name(worker)) }
}

pub(super) fn clients(clients: &[ClientId]) -> String {
    clients.iter().map(|c| format!("c{}", c.0)).collect::<Vec<_>>().join(",")
}

pub(super) fn cohort(entries: &[CohortEntry]) -> String {
    if entries.is_empty() {
        return "nobody".into();
    }
    entries.iter().map(|e| client(e.client, e.worker)).collect::<Vec<_>>().join(",")
}

pub(super) fn tasks(tasks: &[ClientTask]) -> String {
    tasks.iter().map(|t| format!("c{}@{}", t.client.0, worker_name(t.worker))).collect::<Vec<_>>().join(",")
}

pub(super) fn resume_point(resume: ResumePoint) -> String {
    format!("next push={} step={}", resume.sequence, resume.step)
}

/// Formats a checkpoint cut. `w0:3` means that the checkpoint ends before push 3 of worker 0.
pub(super) fn cut_sequences(pushes: &[(WorkerId, Sequence)]) -> String {
    if pushes.is_empty() {
        return "nothing".into();
    }
    pushes.iter().map(|(w, s)| format!("{}:{s}", worker_name(*w))).collect::<Vec<_>>().join(" ")
}

pub(super) fn outcome(who: &str, sequence: Sequence, outcome: Outcome) -> String {
    match outcome {
        Outcome::Applied { version, staleness } => {
            format!("applied {who} push={sequence} version={version} staleness={staleness}")
        }
        Outcome::Late { step } => format!("late {who} push={sequence} (step {step} is open)"),
        Outcome::Void => format!("void {who} push={sequence}"),
        Outcome::Rejected => format!("discarded {who} push={sequence}"),
    }
}

pub(super) fn wait(wait: &WaitReason) -> String {
    match wait {
        WaitReason::Start => "not everyone has joined".into(),
        WaitReason::Pushes { step, missing } => {
            format!("step {step} lacks the push of {}", worker_names(missing))
        }
        WaitReason::Close { step } => format!("step {step} is complete here and not closed yet"),
        WaitReason::Cohort { step } => format!("none of its clients is asked in round {step}"),
        WaitReason::Slowest { worker, clock, needed } => {
            format!("slowest is {} at clock {clock}, needed {needed}", worker_name(*worker))
        }
        WaitReason::Call { tag, missing } => format!("{tag} lacks {}", worker_names(missing)),
        WaitReason::Result { training } => format!("{} still to do", worker_names(training)),
    }
}

pub(super) fn command(command: &ShardCommand) -> String {
    match command {
        ShardCommand::Membership { membership, members, departed } => {
            let member = |m: &Member| format!(" {}@{}", worker_name(m.worker), m.incarnation);
            let gone = |m: &Member| format!(" -{}@{}", worker_name(m.worker), m.incarnation);
            let (members, gone) = (
                members.iter().map(member).collect::<String>(),
                departed.iter().map(gone).collect::<String>(),
            );
            format!("members term={membership}{members}{gone}")
        }
        ShardCommand::Settle { worker, incarnation, next: at, void_missing } => {
            let missing = if *void_missing { ", what is missing is void" } else { "" };
            format!("settle {}@{incarnation} {}{missing}", worker_name(*worker), resume_point(*at))
        }
        ShardCommand::Start => "start".into(),
        ShardCommand::Await { workers } if workers.is_empty() => "stop waiting".into(),
        ShardCommand::Await { workers } => format!("wait for {}", worker_names(workers)),
        ShardCommand::Open { step, tasks: asked } => format!("open step={step} for {}", tasks(asked)),
        ShardCommand::Close { step, cohort: entries }
        | ShardCommand::CloseWith { step, cohort: entries, .. } => {
            format!("close step={step} with {}", cohort(entries))
        }
        ShardCommand::Fold { step, pushes, next_worker } => {
            let next = next_worker.map(|worker| format!(", then wait for {}", worker_name(worker)));
            format!("fold step={step} {}{}", cohort(pushes), next.unwrap_or_default())
        }
        ShardCommand::Reject { entry } => {
            format!("reject {} push={}", client(entry.client, entry.worker), entry.sequence)
        }
        ShardCommand::ExportRound { .. } => "export round".into(),
        ShardCommand::Export => "export".into(),
        ShardCommand::Install { step, .. } => format!("install step={step}"),
        ShardCommand::Conclude => "conclude".into(),
        ShardCommand::Done { worker } => format!("done {}", worker_name(*worker)),
        ShardCommand::Finalize => "finalize".into(),
        ShardCommand::Logged { records } => format!("logged records={records}"),
        ShardCommand::Pause { checkpoint } => format!("pause checkpoint={checkpoint}"),
        ShardCommand::Cut { checkpoint, before: pushes } => {
            format!("cut checkpoint={checkpoint} before {}", cut_sequences(pushes))
        }
        ShardCommand::CancelCheckpoint { checkpoint } => format!("go on checkpoint={checkpoint}"),
        other => format!("{other:?}"),
    }
}

/// Formats each shard's primary and standby, and the lineage of the replica from which the primary resumes.
pub(super) fn placement(placed: &LineagePlacement) -> String {
    let shard = |(number, replicas): (usize, &Replicas)| {
        let standby = replicas.standby.map_or("none".into(), |server| format!("s{}", server.0));
        let from = placed.from[number].map_or(String::new(), |lineage| format!(" from lineage {lineage}"));
        format!(" shard {number} on s{} standby {standby}{from}", replicas.primary.0)
    };
    let shards: Vec<String> = placed.placement.iter().enumerate().map(shard).collect();
    format!("place lineage={}{}", placed.lineage, shards.join(","))
}

pub(super) fn stop(stop: &StopReason) -> String {
    match stop {
        StopReason::Completed => "completed".into(),
        StopReason::Failed { reason, .. } => format!("failed: {reason}"),
    }
}

pub(super) fn floats(values: &[f32]) -> String {
    values.iter().map(f32::to_string).collect::<Vec<_>>().join(" ")
}
