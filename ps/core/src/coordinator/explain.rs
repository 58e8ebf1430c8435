//! Says in sentences what a run waits for, what is wrong, and what to do.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::Membership;
use windlass_common::wire::{CheckpointStatus, Phase, ShardStatus, Status, WorkerState, WorkerStatus};

use super::members::Worker;
use super::rounds::Rounds;
use super::{Coordinator, TimedError};

/// A training that has not begun after this many seconds is mentioned.
const GATHERING_S: u64 = 5;
/// A shard that has not reported for this many microseconds is mentioned.
const SHARD_SILENT_US: u64 = 3_000_000;
/// A worker that has not been heard for this many microseconds has missed a heartbeat, and may be gone.
const UNHEARD_US: u64 = 3_000_000;
/// A worker that others have waited for this many microseconds is mentioned, if that is unusual for the run.
const HOLDING_US: u64 = 3_000_000;
/// A wait is unusual if it takes this many times as long as an average step.
const HOLDING_STEPS: u64 = 3;
/// A standby that could not be filled for this many seconds is mentioned. At first its server may not be ready.
const UNFILLED_S: u64 = 3;
/// A queue of this many requests is mentioned.
const QUEUE_LONG: u32 = 128;

/// What the run waits for; empty while it goes on.
pub(super) fn waiting(of: &Coordinator) -> String {
    match (of.phase, &of.failure) {
        (_, Some(reason)) => reason.clone(),
        (Phase::Gathering, _) if of.plan.study.is_some() => {
            of.describe_wait(of.awaited_sites(of.now).max(of.quorum()))
        }
        (Phase::Gathering, _) if of.startup.is_loading() => {
            let names: Vec<String> = of.loading().map(|id| id.to_string()).collect();
            format!("loading the data on {}", names.join(", "))
        }
        (Phase::Gathering, _) => match missing(of) {
            _ if let Some(why) = of.placement.write_error() => why.to_owned(),
            missing if missing.is_empty() => {
                "all processes have joined; waiting for the servers to be ready".into()
            }
            missing => format!("waiting for {missing} to join"),
        },
        (Phase::Finishing, _) => {
            let names: Vec<String> = of.missing_results().map(|shard| shard.to_string()).collect();
            match names.is_empty() {
                true if of.completion.store_error().is_some() => unwritten(of),
                true => "writing the final model".into(),
                false => format!("waiting for the final parameters of {}", names.join(", ")),
            }
        }
        (Phase::Done | Phase::Failed, _) => String::new(),
        (Phase::Training, _) if of.awaits_upstream() && !of.lacks_quorum() => {
            "waiting for the upstream server".into()
        }
        (Phase::Training, _) if of.lacks_quorum() && of.plan.study.is_some() => of.describe_wait(of.quorum()),
        (Phase::Training, _) if of.lacks_quorum() => "too few sites are present; waiting for a quorum".into(),
        (Phase::Training, _) => match of.plan.cluster.membership {
            Membership::Elastic { .. } if of.workers.values().any(|w| w.member) => String::new(),
            Membership::Elastic { .. } => "no workers are active; waiting for one to join".into(),
            Membership::Fixed => {
                let needed = needed(of);
                let name = |id: &WorkerId| match of.workers.get(id) {
                    Some(worker) => format!("{id} ({})", worker.why_lost),
                    None => id.to_string(),
                };
                let names: Vec<String> = needed.iter().map(name).collect();
                match names.is_empty() {
                    true => String::new(),
                    false => format!("waiting for {} to rejoin", names.join(", ")),
                }
            }
        },
    }
}

/// Which file of the run cannot be written, and what becomes of that; empty if all can.
pub(super) fn unwritten(of: &Coordinator) -> String {
    match (of.completion.store_error(), of.unwritten_log.as_str()) {
        (Some(why), _) => format!(
            "the trained model cannot be saved yet: {why}; free up disk space to let the run finish, or \
             press Ctrl-C to exit without the model"
        ),
        (None, "") => String::new(),
        (None, why) => format!("{why}; training continues without this file until disk space is available"),
    }
}

/// The planned servers and workers that are not there, in words. With elastic membership it says how many
/// workers are missing.
pub(super) fn missing(of: &Coordinator) -> String {
    // If the copies at hand are enough, the run goes on without the other servers.
    let is_away = |s: &ServerId| !of.is_placed() && !of.servers.contains_key(s);
    let servers = (0..of.plan.cluster.servers).map(ServerId).filter(is_away);
    let mut names: Vec<String> = servers.map(|s| s.to_string()).collect();
    let is_alone = !of.workers.values().any(Worker::is_active);
    let is_awaited = |w: &Worker| !w.is_active() && (is_alone || !of.is_excused(w));
    let absent = of.workers.iter().filter(|(_, w)| is_awaited(w)).map(|(id, _)| *id);
    match of.plan.cluster.membership {
        Membership::Fixed => names.extend(absent.map(|w| w.to_string())),
        Membership::Elastic { .. } => {
            let present = of.workers.values().filter(|w| w.is_active()).count();
            match of.workers_to_begin().saturating_sub(present) {
                0 => {}
                1 => names.push("1 more worker".into()),
                more => names.push(format!("{more} more workers")),
            }
        }
    }
    names.join(", ")
}

/// The lost workers that have to come back for the run to go on. If rounds go on without lost workers, these
/// are the ones that the open round waits for, once it waits for nothing else and lacks its quorum.
fn needed(of: &Coordinator) -> Vec<WorkerId> {
    let is_lost = |w: &Worker| matches!(w.state, WorkerState::Silent | WorkerState::Dead);
    let rounds = of.rounds.as_ref().filter(|_| of.plan.goes_on_without_workers());
    match rounds.filter(|_| of.workers.values().any(Worker::is_active)) {
        None => of.workers.iter().filter(|(_, w)| is_lost(w)).map(|(&id, _)| id).collect(),
        // With a quorum the round would be over as soon as it waits for lost workers alone.
        Some(rounds) if rounds.awaited().all(|id| of.workers.get(&id).is_some_and(is_lost)) => {
            rounds.awaited().collect()
        }
        Some(_) => Vec::new(),
    }
}

/// What is wrong and what to do, in one or more sentences for each matter.
pub(super) fn advice(of: &Coordinator, status: &Status) -> Vec<String> {
    match status.phase {
        // Sites come and go as a matter of course, and the organizer cannot restart them.
        _ if of.plan.study.is_some() => of_checkpoints(status).into_iter().chain(of_log(status)).collect(),
        Phase::Gathering => of_gathering(of, status).into_iter().collect(),
        Phase::Training => {
            let workers = status.workers.iter().filter_map(|w| of_worker(of, status, w));
            workers
                .chain(of_members(of))
                .chain(of_silent_shards(of, status))
                .chain(of_queues(status))
                .chain(of_checkpoints(status))
                .chain(of_log(status))
                .chain(of_standbys(of, status))
                .chain(of_unfilled_standbys(of))
                .collect()
        }
        Phase::Finishing | Phase::Done | Phase::Failed => Vec::new(),
    }
}

fn of_gathering(of: &Coordinator, status: &Status) -> Option<String> {
    let waited = of.now.seconds_since(of.startup.began());
    if waited < GATHERING_S || of.startup.is_loading() {
        return None;
    }
    let left = of.plan.cluster.join_deadline_s.saturating_sub(waited);
    Some(match missing(of).is_empty() {
        false if of.has_quorum_of(|_, worker| worker.is_ready()) => format!(
            "Training has not started after {waited} s: {}. A quorum is present, so it will start without the \
             missing sites in {left} s.",
            status.waiting
        ),
        true => format!(
            "Training has not started after {waited} s: {}. Check whether a server is stopped or \
             overloaded. The run will fail in {left} s.",
            status.waiting
        ),
        false => format!(
            "Training has not started after {waited} s: {}. Start the missing processes or check their \
             logs. The run will fail in {left} s.",
            status.waiting
        ),
    })
}

fn of_checkpoints(status: &Status) -> Option<String> {
    let CheckpointStatus { newest, failure, .. } = &status.checkpoints;
    let kept = match newest {
        Some(newest) => format!("the latest checkpoint is {}", newest.number),
        None => "there is no checkpoint yet".to_owned(),
    };
    let what = "Check the checkpoint location. Training continues in the meantime.";
    (!failure.is_empty()).then(|| format!("{}; {kept}. {what}", capital(failure)))
}

fn of_log(status: &Status) -> Option<String> {
    (!status.unwritten.is_empty()).then(|| format!("{}.", capital(&status.unwritten)))
}

/// Names the shards without a standby, though they should have one.
fn of_standbys(of: &Coordinator, status: &Status) -> Option<String> {
    let bare = status.placement.iter().filter(|replica| replica.standby.is_none());
    let bare: Vec<String> = bare.map(|replica| replica.shard.to_string()).collect();
    let away: Vec<String> = (0..of.plan.cluster.servers)
        .map(ServerId)
        .filter(|server| !of.servers.contains_key(server))
        .map(|server| server.to_string())
        .collect();
    let what = match away.is_empty() {
        true => "All other servers have been drained.".to_owned(),
        false => format!("Restart {}.", away.join(", ")),
    };
    (!bare.is_empty()).then(|| {
        format!(
            "{} has no standby, so a failure of its server would lose all progress since the latest \
             checkpoint. {what}",
            capital(&bare.join(", "))
        )
    })
}

/// Names the standbys that have not been filled for some time, and why.
fn of_unfilled_standbys(of: &Coordinator) -> impl Iterator<Item = String> {
    let late =
        of.placement.standby_errors().filter(|(_, error)| of.now.seconds_since(error.at) >= UNFILLED_S);
    late.map(|(shard, TimedError { at: since, reason: why })| {
        let primary = of.primary(*shard);
        format!(
            "The standby of {shard} has failed to sync for {} s ({why}). Until a retry succeeds, a failure \
             of {primary} would lose all progress since the latest checkpoint. Check that {primary} can \
             reach that address over UDP, or set another with --advertise.",
            of.now.seconds_since(*since)
        )
    })
}

fn of_worker(of: &Coordinator, status: &Status, worker: &WorkerStatus) -> Option<String> {
    let id = worker.worker;
    let known = of.workers.get(&id)?;
    let (name, why) = (capital(&id.to_string()), &known.why_lost);
    let is_fixed = of.plan.cluster.membership == Membership::Fixed;
    let waiters = match waiters(status, id) {
        waiters if waiters.is_empty() => String::new(),
        waiters => format!(" {waiters} for it."),
    };
    match worker.state {
        WorkerState::Dead if is_fixed => {
            Some(format!("{name} is dead ({why}).{waiters} {}", back(of, id, "Restart it")))
        }
        WorkerState::Silent if is_fixed => {
            let since = worker.silent_us.map_or_else(String::new, |us| format!(" for {}", seconds(us)));
            let what = "Resume it (kill -CONT), or kill and restart it";
            Some(format!(
                "{name} has not responded{since}: its process is stopped, hung or unreachable.{waiters} {}",
                back(of, id, what)
            ))
        }
        WorkerState::Dead if of.workers.values().any(|w| w.member) => Some(format!(
            "{name} is dead ({why}), and training continues without it. Restart it to add it back."
        )),
        WorkerState::Silent if of.workers.values().any(|w| w.member) => Some(format!(
            "{name} was removed from the run ({why}), and training continues without it. It rejoins if it \
             recovers. If it is hung, kill and restart it."
        )),
        WorkerState::Dead => Some(format!("{name} is dead ({why}).")),
        WorkerState::Silent => Some(format!("{name} was removed from the run ({why}).")),
        WorkerState::Active => match worker.silent_us {
            Some(us) if us >= UNHEARD_US && status.phase == Phase::Training => Some(format!(
                "{name} has sent no heartbeat for {}: it is dead, stopped or unreachable, or its node is \
                 overloaded.{waiters} It is considered lost after {} s.",
                seconds(us),
                of.plan.cluster.lease_s
            )),
            _ if of.is_idle(known) => None,
            _ => of_holding(of, status, worker),
        },
        WorkerState::Expected | WorkerState::Left => None,
    }
}

/// Says until when a lost worker may come back to its place, and what happens if it does not.
fn back(of: &Coordinator, id: WorkerId, how: &str) -> String {
    if of.lacks_quorum() {
        return format!(
            "Too few sites are present for a quorum. {how} with the same identity within {} s, or the run will fail.",
            of.quorum_deadline().seconds_since(of.now)
        );
    }
    let gone = of.workers.get(&id).map_or(0, |w| of.now.seconds_since(w.lost_at));
    let left = of.plan.cluster.rejoin_deadline_s.saturating_sub(gone);
    if !of.plan.goes_on_without_workers() || !of.workers.values().any(Worker::is_active) {
        return format!(
            "{how} with the same identity within {left} s, or the run will fail. `windlass train` restarts \
             dead processes automatically."
        );
    }
    let deadline = of.rounds.as_ref().and_then(Rounds::deadline);
    let left = deadline.map_or(left, |deadline| left.min(deadline.seconds_since(of.now)));
    match needed(of).contains(&id) {
        true => format!(
            "The current round has no quorum without its clients and will be abandoned in {left} s. {how} \
             with the same identity."
        ),
        false => {
            format!(
                "Rounds continue without its clients. {how} with the same identity to include them again."
            )
        }
    }
}

/// Says what to do about a worker that is alive, if others wait for it unusually long.
fn of_holding(of: &Coordinator, status: &Status, worker: &WorkerStatus) -> Option<String> {
    let id = worker.worker;
    let blocked = status.blocked.iter().filter(|b| b.wait.workers().contains(&id));
    let longest = blocked.max_by_key(|b| b.since_us)?;
    let stall_deadline_s = of.plan.cluster.stall_deadline_s;
    let elapsed_us = of.now.0.saturating_sub(of.startup.began().0);
    let step_us = elapsed_us.saturating_sub(longest.since_us) / longest.step.0.max(1);
    let usual_us = step_us.saturating_mul(HOLDING_STEPS).min(stall_deadline_s.saturating_mul(500_000));
    if longest.since_us < HOLDING_US.max(usual_us) {
        return None;
    }
    let limit = match of.plan.is_federation() && of.rounds.as_ref().is_some_and(Rounds::is_open) {
        true => "Only `--round-deadline` limits how long a round waits for it.".to_owned(),
        false => format!("It times out after {stall_deadline_s} s without a step."),
    };
    Some(format!(
        "{} for {id}, which has been blocking for {}. It is alive and at step {}, so it is slow or hung: \
         check its log. {limit}",
        waiters(status, id),
        seconds(longest.since_us),
        worker.step,
    ))
}

/// The workers that wait for this one, with the verb; empty if there are none.
fn waiters(status: &Status, id: WorkerId) -> String {
    let blocked = status.blocked.iter().filter(|b| b.wait.workers().contains(&id));
    let mut waiters: Vec<WorkerId> = blocked.map(|b| b.worker).collect();
    waiters.sort_unstable();
    waiters.dedup();
    let names: Vec<String> = waiters.iter().map(ToString::to_string).collect();
    match names.len() {
        0 => String::new(),
        1 => format!("{} is waiting", capital(&names[0])),
        _ => format!("{} are waiting", capital(&listed(&names))),
    }
}

/// Says so if no worker takes part.
fn of_members(of: &Coordinator) -> Option<String> {
    let is_elastic = of.plan.cluster.membership != Membership::Fixed;
    let has_finished = of.workers.values().any(|w| w.state == WorkerState::Left && w.report.finished);
    let deserted = is_elastic && !has_finished && of.workers.values().all(|w| !w.member);
    deserted.then(|| {
        let last = of.workers.values().map(|w| w.lost_at).max().unwrap_or(of.now);
        let left = of.plan.cluster.rejoin_deadline_s.saturating_sub(of.now.seconds_since(last));
        format!(
            "No workers are active, so training is paused. Start one within {left} s, or the run will fail."
        )
    })
}

fn of_silent_shards(of: &Coordinator, status: &Status) -> Vec<String> {
    let mut silent: BTreeMap<ServerId, Vec<&ShardStatus>> = BTreeMap::new();
    for shard in status.shards.iter().filter(|s| s.silent_us >= SHARD_SILENT_US) {
        silent.entry(of.plan.cluster.server_of(shard.shard)).or_default().push(shard);
    }
    let sentence = |(server, shards): (ServerId, Vec<&ShardStatus>)| {
        let names: Vec<String> = shards.iter().map(|s| s.shard.to_string()).collect();
        let verb = if names.len() == 1 { "has" } else { "have" };
        let since = shards.iter().map(|s| s.silent_us).min().unwrap_or_default();
        let address = of.servers.get(&server).map(|s| &s.address).filter(|address| !address.is_empty());
        let at = address.map_or_else(String::new, |address| format!(" at {address}"));
        format!(
            "{} {verb} not reported for {}: check whether {server}{at} is stopped, overloaded or \
             unreachable. The run cannot continue without it.",
            capital(&listed(&names)),
            seconds(since)
        )
    };
    silent.into_iter().map(sentence).collect()
}

fn of_queues(status: &Status) -> impl Iterator<Item = String> {
    status.shards.iter().filter(|s| s.queue >= QUEUE_LONG).map(|s| {
        format!(
            "{} requests are queued for {}: its server is slower than the workers. If this persists, use \
             more servers or shards, or fewer workers, in the next run.",
            s.queue, s.shard
        )
    })
}

fn seconds(us: u64) -> String {
    format!("{} s", us / 1_000_000)
}

/// Names as people list them.
fn listed(names: &[String]) -> String {
    match names {
        [before @ .., last] if !before.is_empty() => format!("{} and {last}", before.join(", ")),
        _ => names.concat(),
    }
}

fn capital(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}
