//! Produces the human-readable diagnostics in a run's status.
//!
//! `wait_reason` describes what the run is waiting for, and `advice` lists current problems with their
//! remedies. Both only read the coordinator's state, and both return nothing while training proceeds
//! normally.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::Membership;
use windlass_common::wire::{CheckpointStatus, Phase, ShardStatus, Status, WorkerState, WorkerStatus};

use super::members::Worker;
use super::rounds::Rounds;
use super::{Coordinator, TimedError};
use crate::comma_list;

/// Warn if training has not started after this many seconds.
const STARTUP_WARNING_S: u64 = 5;
/// Warn if a shard has not reported for this many microseconds.
const SILENT_SHARD_WARNING_US: u64 = 3_000_000;
/// Warn if a worker has sent no heartbeat for this many microseconds, since it may be lost.
const MISSED_HEARTBEAT_WARNING_US: u64 = 3_000_000;
/// Warn if a worker has blocked others for this many microseconds, provided that such a wait is unusual for
/// the run.
const STRAGGLER_WARNING_US: u64 = 3_000_000;
/// A wait is unusual if it takes this many times as long as an average step.
const STRAGGLER_WARNING_STEPS: u64 = 3;
/// Warn if a standby has failed to sync for this many seconds. Earlier failures may only mean that its server
/// is not ready yet.
const STANDBY_SYNC_WARNING_S: u64 = 3;
/// Warn if a shard has at least this many queued requests.
const QUEUE_WARNING_LENGTH: u32 = 128;

/// Describes what the run is waiting for. Returns an empty string if the run is not waiting.
pub(super) fn wait_reason(coordinator: &Coordinator) -> String {
    match (coordinator.phase, &coordinator.failure) {
        (_, Some(reason)) => reason.clone(),
        (Phase::Gathering, _) if coordinator.plan.study.is_some() => {
            coordinator.describe_wait(coordinator.awaited_sites(coordinator.now).max(coordinator.quorum()))
        }
        (Phase::Gathering, _) if coordinator.startup.is_loading() => {
            format!("loading the data on {}", comma_list(coordinator.loading_workers()))
        }
        (Phase::Gathering, _) => match missing_processes(coordinator) {
            _ if let Some(why) = coordinator.placement.write_error() => why.to_owned(),
            missing if missing.is_empty() => {
                "all processes have joined; waiting for the servers to be ready".into()
            }
            missing => format!("waiting for {missing} to join"),
        },
        (Phase::Finishing, _) => match comma_list(coordinator.missing_results()) {
            names if !names.is_empty() => format!("waiting for the final parameters of {names}"),
            _ if coordinator.completion.store_error().is_some() => write_error_message(coordinator),
            _ => "writing the final model".into(),
        },
        (Phase::Done | Phase::Failed, _) => String::new(),
        (Phase::Training, _) if coordinator.is_aggregating() => {
            format!("aggregating round {}", coordinator.step_tracker.open_step().next())
        }
        (Phase::Training, _) if coordinator.awaits_upstream() && !coordinator.lacks_quorum() => {
            "waiting for the upstream server".into()
        }
        (Phase::Training, _) if coordinator.lacks_quorum() && coordinator.plan.study.is_some() => {
            coordinator.describe_wait(coordinator.quorum())
        }
        (Phase::Training, _) if coordinator.lacks_quorum() => {
            "too few sites are present; waiting for a quorum".into()
        }
        (Phase::Training, _) => match coordinator.plan.cluster.membership {
            Membership::Elastic { .. } if coordinator.workers.values().any(|w| w.is_member) => String::new(),
            Membership::Elastic { .. } => "no workers are active; waiting for one to join".into(),
            Membership::Fixed => {
                let needed = required_lost_workers(coordinator);
                let name = |id: &WorkerId| match coordinator.workers.get(id) {
                    Some(worker) => format!("{id} ({})", worker.lost_reason),
                    None => id.to_string(),
                };
                match needed.is_empty() {
                    true => String::new(),
                    false => format!("waiting for {} to rejoin", comma_list(needed.iter().map(name))),
                }
            }
        },
    }
}

/// Describes which of the run's files cannot be written, and the consequence. Returns an empty string if
/// there is no write error.
pub(super) fn write_error_message(coordinator: &Coordinator) -> String {
    match (coordinator.completion.store_error(), coordinator.log_write_error.as_str()) {
        (Some(reason), _) => format!(
            "the trained model cannot be saved yet: {reason}; free up disk space to let the run finish, or \
             press Ctrl-C to exit without the model"
        ),
        (None, "") => String::new(),
        (None, reason) => {
            format!("{reason}; training continues without this file until disk space is available")
        }
    }
}

/// Lists the planned servers and workers that have not joined. With elastic membership, gives the number of
/// missing workers instead of their names.
pub(super) fn missing_processes(coordinator: &Coordinator) -> String {
    // If the available replicas cover all shards, the run continues without the other servers.
    let is_away = |s: &ServerId| !coordinator.is_placed() && !coordinator.servers.contains_key(s);
    let servers = (0..coordinator.plan.cluster.servers).map(ServerId).filter(is_away);
    let mut names: Vec<String> = servers.map(|s| s.to_string()).collect();
    let has_no_active_workers = !coordinator.workers.values().any(Worker::is_active);
    let is_awaited =
        |w: &Worker| !w.is_active() && (has_no_active_workers || !coordinator.can_start_without(w));
    let absent = coordinator.workers.iter().filter(|(_, w)| is_awaited(w)).map(|(id, _)| *id);
    match coordinator.plan.cluster.membership {
        Membership::Fixed => names.extend(absent.map(|w| w.to_string())),
        Membership::Elastic { .. } => {
            let present = coordinator.workers.values().filter(|w| w.is_active()).count();
            match coordinator.workers_needed_to_start().saturating_sub(present) {
                0 => {}
                1 => names.push("1 more worker".into()),
                more => names.push(format!("{more} more workers")),
            }
        }
    }
    names.join(", ")
}

/// The lost workers that must rejoin for the run to continue.
///
/// If rounds can continue without lost workers, a worker is required only when the open round lacks a quorum
/// and is waiting solely for lost workers.
fn required_lost_workers(coordinator: &Coordinator) -> Vec<WorkerId> {
    let is_lost = |id| coordinator.workers.get(&id).is_some_and(Worker::is_lost);
    let rounds = coordinator.rounds.as_ref().filter(|_| coordinator.plan.tolerates_lost_workers());
    match rounds.filter(|_| coordinator.workers.values().any(Worker::is_active)) {
        None => coordinator.workers_where(Worker::is_lost),
        // If the round had a quorum, it would have closed as soon as only lost workers were missing.
        Some(rounds) if rounds.awaited_workers().all(is_lost) => rounds.awaited_workers().collect(),
        Some(_) => Vec::new(),
    }
}

/// Describes each current problem and its remedy, with one string per problem.
pub(super) fn advice(coordinator: &Coordinator, status: &Status) -> Vec<String> {
    match status.phase {
        // Sites routinely connect and disconnect, and the organizer cannot restart them.
        _ if coordinator.plan.study.is_some() => {
            checkpoint_advice(status).into_iter().chain(log_advice(status)).collect()
        }
        Phase::Gathering => startup_advice(coordinator, status).into_iter().collect(),
        Phase::Training => {
            let workers = status.workers.iter().filter_map(|w| worker_advice(coordinator, status, w));
            workers
                .chain(no_workers_advice(coordinator))
                .chain(silent_shard_advice(coordinator, status))
                .chain(queue_advice(status))
                .chain(checkpoint_advice(status))
                .chain(log_advice(status))
                .chain(missing_standby_advice(coordinator, status))
                .chain(unsynced_standby_advice(coordinator))
                .collect()
        }
        Phase::Finishing | Phase::Done | Phase::Failed => Vec::new(),
    }
}

fn startup_advice(coordinator: &Coordinator, status: &Status) -> Option<String> {
    let waited = coordinator.now.seconds_since(coordinator.startup.started_at());
    if waited < STARTUP_WARNING_S || coordinator.startup.is_loading() {
        return None;
    }
    let remaining_s = coordinator.plan.cluster.join_deadline_s.saturating_sub(waited);
    let outlook = match missing_processes(coordinator).is_empty() {
        false if coordinator.has_quorum_of(|_, worker| worker.is_ready()) => {
            "A quorum is present, so it will start without the missing sites"
        }
        true => "Check whether a server is stopped or overloaded. The run will fail",
        false => "Start the missing processes or check their logs. The run will fail",
    };
    Some(format!(
        "Training has not started after {waited} s: {}. {outlook} in {remaining_s} s.",
        status.waiting
    ))
}

fn checkpoint_advice(status: &Status) -> Option<String> {
    let CheckpointStatus { newest, failure, .. } = &status.checkpoints;
    let fallback = match newest {
        Some(newest) => format!("the latest checkpoint is {}", newest.number),
        None => "there is no checkpoint yet".to_owned(),
    };
    let remedy = "Check the checkpoint location. Training continues in the meantime.";
    (!failure.is_empty()).then(|| format!("{}; {fallback}. {remedy}", capitalize(failure)))
}

fn log_advice(status: &Status) -> Option<String> {
    (!status.unwritten.is_empty()).then(|| format!("{}.", capitalize(&status.unwritten)))
}

/// Warns about shards that should have a standby but do not.
fn missing_standby_advice(coordinator: &Coordinator, status: &Status) -> Option<String> {
    let unreplicated = status.placement.iter().filter(|replica| replica.standby.is_none());
    let unreplicated = comma_list(unreplicated.map(|replica| replica.shard));
    let servers = (0..coordinator.plan.cluster.servers).map(ServerId);
    let away = comma_list(servers.filter(|server| !coordinator.servers.contains_key(server)));
    let remedy = match away.is_empty() {
        true => "All other servers have been drained.".to_owned(),
        false => format!("Restart {away}."),
    };
    (!unreplicated.is_empty()).then(|| {
        format!(
            "{} has no standby, so a failure of its server would lose all progress since the latest \
             checkpoint. {remedy}",
            capitalize(&unreplicated)
        )
    })
}

/// Warns about standbys that have failed to sync for some time, and gives the reason.
fn unsynced_standby_advice(coordinator: &Coordinator) -> impl Iterator<Item = String> {
    let late = coordinator
        .placement
        .standby_errors()
        .filter(|(_, error)| coordinator.now.seconds_since(error.at) >= STANDBY_SYNC_WARNING_S);
    late.map(|(shard, TimedError { at: since, reason  })| {
        let primary = coordinator.primary(*shard);
        format!(
            "The standby of {shard} has failed to sync for {} s ({reason}). Until a retry succeeds, a failure \
             of {primary} would lose all progress since the latest checkpoint. Check that {primary} can \
             reach that address over UDP, or set another with --advertise.",
            coordinator.now.seconds_since(*since)
        )
    })
}

fn worker_advice(coordinator: &Coordinator, status: &Status, worker: &WorkerStatus) -> Option<String> {
    let id = worker.worker;
    let known = coordinator.workers.get(&id)?;
    let (name, reason) = (capitalize(&id.to_string()), &known.lost_reason);
    let is_fixed = coordinator.plan.cluster.membership == Membership::Fixed;
    let waiters = match describe_waiters(status, id) {
        waiters if waiters.is_empty() => String::new(),
        waiters => format!(" {waiters} for it."),
    };
    match worker.state {
        WorkerState::Dead if is_fixed => Some(format!(
            "{name} is dead ({reason}).{waiters} {}",
            rejoin_advice(coordinator, id, "Restart it")
        )),
        WorkerState::Silent if is_fixed => {
            let since =
                worker.silent_us.map_or_else(String::new, |us| format!(" for {}", format_seconds(us)));
            let remedy = "Resume it (kill -CONT), or kill and restart it";
            Some(format!(
                "{name} has not responded{since}: its process is stopped, hung or unreachable.{waiters} {}",
                rejoin_advice(coordinator, id, remedy)
            ))
        }
        WorkerState::Dead if coordinator.workers.values().any(|w| w.is_member) => Some(format!(
            "{name} is dead ({reason}), and training continues without it. Restart it to add it back."
        )),
        WorkerState::Silent if coordinator.workers.values().any(|w| w.is_member) => Some(format!(
            "{name} was removed from the run ({reason}), and training continues without it. It rejoins if it \
             recovers. If it is hung, kill and restart it."
        )),
        WorkerState::Dead => Some(format!("{name} is dead ({reason}).")),
        WorkerState::Silent => Some(format!("{name} was removed from the run ({reason}).")),
        WorkerState::Active => match worker.silent_us {
            Some(us) if us >= MISSED_HEARTBEAT_WARNING_US && status.phase == Phase::Training => {
                Some(format!(
                    "{name} has sent no heartbeat for {}: it is dead, stopped or unreachable, or its node is \
                 overloaded.{waiters} It is considered lost after {} s.",
                    format_seconds(us),
                    coordinator.plan.cluster.lease_s
                ))
            }
            _ if coordinator.is_idle(known) => None,
            _ => straggler_advice(coordinator, status, worker),
        },
        WorkerState::Expected | WorkerState::Left => None,
    }
}

/// Explains how long a lost worker has to rejoin, and what happens if it does not.
fn rejoin_advice(coordinator: &Coordinator, id: WorkerId, remedy: &str) -> String {
    if coordinator.lacks_quorum() {
        return format!(
            "Too few sites are present for a quorum. {remedy} with the same identity within {} s, or the run will fail.",
            coordinator.quorum_deadline().seconds_since(coordinator.now)
        );
    }
    let absent_s = coordinator.workers.get(&id).map_or(0, |w| coordinator.now.seconds_since(w.lost_at));
    let remaining_s = coordinator.plan.cluster.rejoin_deadline_s.saturating_sub(absent_s);
    if !coordinator.plan.tolerates_lost_workers() || !coordinator.workers.values().any(Worker::is_active) {
        return format!(
            "{remedy} with the same identity within {remaining_s} s, or the run will fail. `windlass train` restarts \
             dead processes automatically."
        );
    }
    let deadline = coordinator.rounds.as_ref().and_then(Rounds::deadline);
    let remaining_s =
        deadline.map_or(remaining_s, |deadline| remaining_s.min(deadline.seconds_since(coordinator.now)));
    match required_lost_workers(coordinator).contains(&id) {
        true => format!(
            "The current round has no quorum without its clients and will be abandoned in {remaining_s} s. {remedy} \
             with the same identity."
        ),
        false => {
            format!(
                "Rounds continue without its clients. {remedy} with the same identity to include them again."
            )
        }
    }
}

/// Warns about a live worker that has blocked other workers for unusually long.
fn straggler_advice(coordinator: &Coordinator, status: &Status, worker: &WorkerStatus) -> Option<String> {
    let id = worker.worker;
    let blocked = status.blocked.iter().filter(|b| b.wait.workers().contains(&id));
    let longest = blocked.max_by_key(|b| b.since_us)?;
    let stall_deadline_s = coordinator.plan.cluster.stall_deadline_s;
    let elapsed_us = coordinator.now.0.saturating_sub(coordinator.startup.started_at().0);
    let step_us = elapsed_us.saturating_sub(longest.since_us) / longest.step.0.max(1);
    let usual_us =
        step_us.saturating_mul(STRAGGLER_WARNING_STEPS).min(stall_deadline_s.saturating_mul(500_000));
    if longest.since_us < STRAGGLER_WARNING_US.max(usual_us) {
        return None;
    }
    let limit =
        match coordinator.plan.is_federation() && coordinator.rounds.as_ref().is_some_and(Rounds::is_open) {
            true => "Only `--round-deadline` limits how long a round waits for it.".to_owned(),
            false => format!("It times out after {stall_deadline_s} s without a step."),
        };
    Some(format!(
        "{} for {id}, which has been blocking for {}. It is alive and at step {}, so it is slow or hung: \
         check its log. {limit}",
        describe_waiters(status, id),
        format_seconds(longest.since_us),
        worker.step,
    ))
}

/// Describes the workers that are waiting for `id`, as in "Worker 0 is waiting". Returns an empty string if
/// there are none.
fn describe_waiters(status: &Status, id: WorkerId) -> String {
    let blocked = status.blocked.iter().filter(|b| b.wait.workers().contains(&id));
    let waiters: BTreeSet<WorkerId> = blocked.map(|b| b.worker).collect();
    let names: Vec<String> = waiters.iter().map(ToString::to_string).collect();
    match names.len() {
        0 => String::new(),
        1 => format!("{} is waiting", capitalize(&names[0])),
        _ => format!("{} are waiting", capitalize(&format_list(&names))),
    }
}

/// Warns if an elastic run has no members.
fn no_workers_advice(coordinator: &Coordinator) -> Option<String> {
    let has_no_members = coordinator.is_elastic()
        && coordinator.first_finished().is_none()
        && coordinator.members().is_empty();
    has_no_members.then(|| {
        let last = coordinator.workers.values().map(|w| w.lost_at).max().unwrap_or(coordinator.now);
        let remaining_s = coordinator.plan.cluster.rejoin_deadline_s.saturating_sub(coordinator.now.seconds_since(last));
        format!(
            "No workers are active, so training is paused. Start one within {remaining_s} s, or the run will fail."
        )
    })
}

fn silent_shard_advice(coordinator: &Coordinator, status: &Status) -> Vec<String> {
    let mut silent: BTreeMap<ServerId, Vec<&ShardStatus>> = BTreeMap::new();
    for shard in status.shards.iter().filter(|s| s.silent_us >= SILENT_SHARD_WARNING_US) {
        silent.entry(coordinator.primary(shard.shard)).or_default().push(shard);
    }
    let sentence = |(server, shards): (ServerId, Vec<&ShardStatus>)| {
        let names: Vec<String> = shards.iter().map(|s| s.shard.to_string()).collect();
        let verb = if names.len() == 1 { "has" } else { "have" };
        let since = shards.iter().map(|s| s.silent_us).min().unwrap_or_default();
        let address =
            coordinator.servers.get(&server).map(|s| &s.address).filter(|address| !address.is_empty());
        let at = address.map_or_else(String::new, |address| format!(" at {address}"));
        format!(
            "{} {verb} not reported for {}: check whether {server}{at} is stopped, overloaded or \
             unreachable. The run cannot continue without it.",
            capitalize(&format_list(&names)),
            format_seconds(since)
        )
    };
    silent.into_iter().map(sentence).collect()
}

fn queue_advice(status: &Status) -> impl Iterator<Item = String> {
    status.shards.iter().filter(|s| s.queue >= QUEUE_WARNING_LENGTH).map(|s| {
        format!(
            "{} requests are queued for {}: its server is slower than the workers. If this persists, use \
             more servers or shards, or fewer workers, in the next run.",
            s.queue, s.shard
        )
    })
}

fn format_seconds(us: u64) -> String {
    format!("{} s", us / 1_000_000)
}

/// Joins names into an English list, such as "a, b and c".
fn format_list(names: &[String]) -> String {
    match names {
        [before @ .., last] if !before.is_empty() => format!("{} and {last}", before.join(", ")),
        _ => names.concat(),
    }
}

fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}
