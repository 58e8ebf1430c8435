//! Carries a run from the start of its first process to the end of its last.

mod ending;
mod target;

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep_until, timeout};
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{KEEP_ALL, Membership, Plan};
use windlass_common::wire::{Phase, Status, Stop, WorkerState};
use windlass_transport::{Identity, Role};
use windlass_worker::client::ClientError;
use windlass_worker::observer;

use ending::Ending;
use target::Target;

use super::exit_policy::{ExitPolicy, Known, on_exit};
use super::processes::{COORDINATOR, Processes};
use super::record::Record;
use super::restarts::Restarts;
use super::run_monitor::{RunEvent, RunMonitor};
use super::{Beginning, Conditions, json_lines};
use crate::error::{Failure, Outcome, interrupted};
use crate::evaluation::evaluator::{EvalBackend, Evaluation, Last, Scored};
use crate::launcher::children::{Exited, name_of};
use crate::launcher::model_history::ModelWriter;
use crate::launcher::signals::Interrupts;
use crate::ui::format::counted;
use crate::ui::progress::ProgressReporter;

/// How long the coordinator may take to say why other processes have ended.
const WORD: Duration = Duration::from_millis(500);
/// How long server 0 may take to write the result after it has said that the run is complete.
const LAST_WRITE: Duration = Duration::from_secs(15);

/// Workers that may be starting at the same time. Each takes 20 ms of a processor until it has joined. If
/// hundreds share the cores, all of them are slow, and their attempts to connect come to nothing.
const STARTING_MAX: usize = 64;

/// A run under way.
pub(super) struct Run {
    plan: Plan,
    processes: Processes,
    observer: Identity,
    /// Workers that are started when others have joined.
    later: VecDeque<Role>,
    monitor: RunMonitor,
    target: Target,
    /// When the program began, if evaluations are written as JSON.
    json: Option<SystemTime>,
    record: Record,
    show: ProgressReporter,
    /// Whether the training has begun, be it in an earlier run of this program.
    has_begun: bool,
    /// Whether all processes have been there at the same time.
    all_were_there: bool,
    is_over: bool,
    /// Processes that have ended for a reason not known yet, and when to look again.
    unclear: Vec<(Instant, Exited)>,
    /// When server 0 must have ended.
    deadline: Option<Instant>,
    restarts: Restarts,
    ending: Ending,
    /// The first script that has failed after its part of the training.
    failed_script: Option<Exited>,
}

/// What is known of a run after its end.
pub(super) struct Seen {
    /// The restarts of each process.
    pub(super) restarts: Restarts,
    pub(super) evaluations: Vec<Evaluation>,
    pub(super) last: Option<Last>,
    /// The values with the best evaluation, if the run was not resumed after it.
    pub(super) best: Option<Arc<Vec<f32>>>,
    /// Whether the run was ended because it had reached its target. Its newest checkpoint is the result.
    pub(super) is_at_target: bool,
    /// Whether the run can be resumed.
    pub(super) can_go_on: bool,
}

/// An event that the run reacts to.
enum Happening {
    Interrupted,
    Exited(Exited),
    Seen(RunEvent),
    TimeToLookAgain,
    TimeToStart,
    NotKept,
    ServerStays,
}

impl Run {
    pub(super) fn new(
        plan: Plan,
        (processes, observer): (Processes, Identity),
        judge: Option<EvalBackend>,
        conditions: Conditions,
        beginning: Beginning,
    ) -> Self {
        let Conditions { restarts, target, quiet, json, .. } = conditions;
        let mut show = ProgressReporter::new(quiet);
        show.about(&plan);
        if processes.have_script() {
            show.leave_to_script();
        }
        Self {
            record: Record::new(processes.directory(), &plan),
            restarts: Restarts::new(restarts, plan.cluster.servers, plan.cluster.workers),
            monitor: RunMonitor::new(plan.clone(), judge, beginning.evaluations),
            later: processes.roles().into_iter().filter(is_worker).collect(),
            plan,
            processes,
            observer,
            target: target.map_or(Target::None, Target::Accuracy),
            json,
            show,
            has_begun: beginning.is_resumed,
            all_were_there: false,
            is_over: false,
            unclear: Vec::new(),
            deadline: None,
            ending: Ending::Not,
            failed_script: None,
        }
    }

    /// Starts all processes and waits until the run is complete.
    ///
    /// # Errors
    /// If it cannot go on, or is interrupted. Some processes may still be alive then.
    pub(super) async fn carry(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        tokio::select! {
            started = self.processes.start_coordinator(&self.observer) => started?,
            () = interrupts.next() => return Err(interrupted()),
        }
        let _trail = (self.plan.checkpoints.keep == KEEP_ALL).then(|| {
            ModelWriter::start(self.processes.directory(), self.processes.coordinator(), &self.observer)
        });
        let cluster = self.plan.cluster;
        self.show.step(&format!(
            "starting {} and {}",
            counted(cluster.servers, "server"),
            counted(cluster.workers, "worker")
        ));
        for role in self.processes.roles().into_iter().filter(|role| !is_worker(role)) {
            self.processes.start(role)?;
        }
        self.start_workers(STARTING_MAX)?;
        self.look_again();
        loop {
            let happening = self.next(interrupts).await;
            self.look_at_target(&happening).await;
            if let Happening::Exited(exited) = &happening {
                self.tell_exit(exited).await;
            }
            if matches!(happening, Happening::Interrupted) && self.asks_for_a_last_checkpoint().await {
                continue;
            }
            match self.handle(happening) {
                Ok(false) if self.is_kept_at_target() => return Ok(()),
                Ok(false) => {}
                Ok(true) => return self.finish(interrupts).await,
                Err(failure) => return Err(told_to_end(failure, interrupts).await),
            }
        }
    }

    async fn next(&mut self, interrupts: &mut Interrupts) -> Happening {
        let again = self.unclear.iter().map(|(when, _)| *when).min();
        tokio::select! {
            () = interrupts.next() => Happening::Interrupted,
            exited = self.processes.children.next_exit() => Happening::Exited(exited),
            sight = self.monitor.next() => Happening::Seen(sight),
            () = until(again) => Happening::TimeToLookAgain,
            () = until(self.restarts.next()) => Happening::TimeToStart,
            () = until(self.ending.deadline()) => Happening::NotKept,
            () = until(self.deadline) => Happening::ServerStays,
        }
    }

    /// Tells the coordinator that a worker has ended, so that it need not wait for the worker's lease.
    async fn tell_exit(&mut self, exited: &Exited) {
        if let (Role::Worker(worker), Some(statuses)) = (exited.role, self.monitor.statuses()) {
            // If the coordinator cannot be told, it is gone, and the run with it.
            let _ = statuses.exited(worker, exited.process, exited.how()).await;
        }
    }

    /// Handles an event. True if the run is complete.
    fn handle(&mut self, happening: Happening) -> Outcome<bool> {
        match happening {
            Happening::Interrupted => return Err(interrupted()),
            Happening::Exited(exited) => return self.exited(exited, false),
            Happening::Seen(RunEvent::Connected(connected)) => match *connected {
                Ok(connected) => self.monitor.connected(connected),
                Err(error) => {
                    self.show.notice(&format!("the progress cannot be shown: {error}"));
                    self.start_workers(usize::MAX)?;
                }
            },
            Happening::Seen(RunEvent::Status(Ok(observer::Seen::Status(status)))) => self.status(*status)?,
            Happening::Seen(RunEvent::Status(Ok(observer::Seen::Stopped(Stop::Completed)))) => {
                self.is_over = true;
                self.monitor.lose_statuses();
                self.deadline = Some(Instant::now() + LAST_WRITE);
            }
            Happening::Seen(RunEvent::Status(Ok(observer::Seen::Stopped(Stop::Failed {
                reason, ..
            })))) => {
                if let Ending::Keeping(..) = self.ending {
                    return Err(interrupted().with_details(vec![reason]));
                }
                let details = self.unclear.first().map(|(_, exited)| exited.last_lines.clone());
                let sentence = format!("the run could not go on: {reason}");
                return Err(Failure::new(Exit::Run, sentence).with_details(details.unwrap_or_default()));
            }
            Happening::Seen(RunEvent::Status(Err(error))) => self.lost(&error),
            Happening::Seen(RunEvent::Scored(scored)) => self.scored(scored)?,
            Happening::Seen(RunEvent::Blind) if self.is_over => {}
            Happening::Seen(RunEvent::Blind) => self.look_again(),
            Happening::TimeToLookAgain => {
                let now = Instant::now();
                let due = self.unclear.extract_if(.., |(when, _)| *when <= now);
                // If a server died in the meantime, the process has been restarted already.
                let is_gone = |(_, exited): &(Instant, Exited)| !self.processes.children.has(exited.role);
                let due: Vec<_> = due.filter(is_gone).collect();
                for (_, exited) in due {
                    if self.exited(exited, true)? {
                        return Ok(true);
                    }
                }
            }
            Happening::TimeToStart => {
                for role in self.restarts.take_due(Instant::now()) {
                    self.processes.start(role)?;
                    if role == COORDINATOR {
                        self.look_again();
                    }
                }
            }
            Happening::NotKept => return Err(interrupted().with_details(vec![ending::not_kept()])),
            Happening::ServerStays => {
                let sentence =
                    format!("server 0 did not end within {} s after the run", LAST_WRITE.as_secs());
                return Err(Failure::new(Exit::Run, sentence));
            }
        }
        Ok(false)
    }

    /// Starts as many of the workers that have not been started yet.
    fn start_workers(&mut self, most: usize) -> Outcome<()> {
        let now = self.later.len().min(most);
        self.later.drain(..now).try_for_each(|worker| self.processes.start(worker))
    }

    fn status(&mut self, status: Status) -> Outcome<()> {
        if !self.later.is_empty() {
            let started = self.processes.roles().iter().filter(|r| is_worker(r)).count() - self.later.len();
            let joined = status.workers.iter().filter(|w| w.state != WorkerState::Expected).count();
            self.start_workers((joined + STARTING_MAX).saturating_sub(started))?;
        }
        let last_words = self.ending.last_words(&status.checkpoints);
        let is_training = status.phase == Phase::Training;
        self.is_over |= status.phase == Phase::Done;
        self.has_begun |= is_training;
        self.record.status(&status);
        if let Some(sentence) = self.monitor.status(status.clone())? {
            self.show.taken_back();
            self.show.notice(&sentence);
        }
        // A run that is rolled back reports a failure first. If it cannot go on, that is said when it stops.
        if status.phase != Phase::Failed || !self.monitor.survives_servers() {
            self.show.status(&status);
        }
        // Only the first time: later a restarted process may not have read its identity file yet.
        if is_training && !self.all_were_there {
            self.all_were_there = true;
            if self.restarts.are_none() {
                self.processes.all_have_joined();
            }
            self.say_who_may_join()?;
        }
        match last_words {
            Some(words) => Err(interrupted().with_details(vec![words])),
            None => Ok(()),
        }
    }

    /// The coordinator is no longer heard. With checkpoints the run may have been rolled back, so it is
    /// connected to again.
    fn lost(&mut self, error: &ClientError) {
        if self.is_over {
            self.monitor.lose_statuses();
        } else if self.monitor.survives_servers() {
            self.look_again();
        } else {
            // If the coordinator is gone its process has ended, and that exit says more than this error.
            self.monitor.lose_statuses();
            if self.unclear.is_empty() {
                self.show.notice(&format!("the progress is no longer shown: {error}"));
            }
        }
    }

    fn look_again(&mut self) {
        self.monitor.connect(self.processes.coordinator(), &self.observer);
    }

    /// With elastic membership, prints the commands for workers that may join.
    fn say_who_may_join(&mut self) -> Outcome<()> {
        let cluster = self.plan.cluster;
        let spare: Vec<WorkerId> = cluster.possible_workers().skip(cluster.workers as usize).collect();
        let Some((&first, others)) = spare.split_first() else { return Ok(()) };
        if self.processes.is_joined() {
            // Who may join is a machine, by the command that started this one.
            return Ok(());
        }
        let mut sentence = format!("a worker may join: {}", self.processes.joining(first)?);
        for &other in others {
            self.processes.joining(other)?;
        }
        if let Some(last) = others.last() {
            sentence += &format!(" (and so on up to worker-{}.pem)", last.0);
        }
        self.show.notice(&sentence);
        Ok(())
    }

    fn scored(&mut self, scored: Option<Scored>) -> Outcome<()> {
        match scored {
            None => self.monitor.scored_all(),
            // The evaluator loses the servers when they end with the run.
            Some(Scored::Lost(_) | Scored::Failed(_)) if self.is_over => {}
            // The servers may be about to come back.
            Some(Scored::Lost(_)) if self.monitor.survives_servers() => self.monitor.lose_values(),
            Some(Scored::Lost(_) | Scored::Failed(_)) if !self.unclear.is_empty() => {}
            Some(scored) => {
                self.show.scored(&scored);
                if let Scored::Evaluated(evaluation, values) = scored {
                    if let Some(began) = self.json {
                        json_lines::evaluated(&evaluation, began)?;
                    }
                    self.record.evaluated(&evaluation);
                    self.monitor.evaluated(evaluation, values);
                }
            }
        }
        Ok(())
    }

    /// Handles the exit of a process. True if the run is complete.
    fn exited(&mut self, exited: Exited, has_waited: bool) -> Outcome<bool> {
        if exited.role == Role::Observer {
            self.lose_evaluator(&exited);
            return Ok(false);
        }
        if let (Ending::Keeping(..), false) = (self.ending, exited.status.success()) {
            // A scheduler has told it, too. The coordinator says what was kept before it ends.
            return match exited.role {
                COORDINATOR => Err(interrupted().with_details(vec![exited.message()])),
                _ => Ok(false),
            };
        }
        let known = Known {
            is_over: self.is_over,
            has_left: self.monitor.has_left(exited.role),
            has_waited,
            is_script: self.processes.have_script(),
            survives: self.monitor.survives_servers(),
        };
        match on_exit(exited.role, exited.status, known) {
            ExitPolicy::Fine => {}
            ExitPolicy::Remark if known.is_script && is_worker(&exited.role) => {
                self.failed_script.get_or_insert(exited);
            }
            ExitPolicy::Remark => {
                self.show.notice(&format!("{}, when the run needed it no more", exited.message()))
            }
            ExitPolicy::Complete => return Ok(true),
            ExitPolicy::Wait => self.unclear.push((Instant::now() + WORD, exited)),
            ExitPolicy::Restart => self.restart(exited)?,
            ExitPolicy::Fatal(exit) => {
                let sentence = format!("{}, and the run cannot go on without it", exited.message());
                return Err(Failure::new(exit, sentence).with_details(exited.last_lines));
            }
        }
        Ok(false)
    }

    /// Takes note if the process in which a script evaluates has ended. The training does without it.
    pub(super) fn lose_evaluator(&mut self, exited: &Exited) {
        if exited.role != Role::Observer {
            return;
        }
        if let Some(EvalBackend::Script(evaluator)) = &self.monitor.judge {
            evaluator.close();
        }
        if !exited.status.success() {
            exited.last_lines.iter().for_each(|line| self.show.notice(&format!("    {line}")));
            self.show.notice(&exited.message());
        }
    }

    fn restart(&mut self, exited: Exited) -> Outcome<()> {
        let (name, sentence, max) = (name_of(exited.role), exited.message(), self.restarts.max);
        let Some(times) = self.restarts.count(exited.role) else {
            let without = match self.plan.cluster.membership {
                _ if !is_worker(&exited.role) => None,
                Membership::Elastic { .. } => Some("and is not restarted; the training goes on without it"),
                Membership::Fixed if self.plan.goes_on_without_workers() => {
                    Some("and its restarts are used up; the rounds go on without its clients")
                }
                Membership::Fixed => None,
            };
            if let Some(without) = without {
                self.show.notice(&format!("{sentence}, {without}"));
                return Ok(());
            }
            let sentence = format!(
                "{sentence}, and its restarts are used up (--restarts {max}): {name} is missing, and the run cannot go on \
                 without it"
            );
            return Err(Failure::new(Exit::Run, sentence).with_details(exited.last_lines));
        };
        self.show.notice(&format!("{sentence}; it is restarted (time {times} of {max})"));
        for line in exited.last_lines.iter().rev().take(3).rev() {
            self.show.notice(&format!("    {line}"));
        }
        match is_worker(&exited.role) {
            true => self.processes.start(exited.role)?,
            false => {
                let now = Instant::now();
                self.restarts.plan(exited.role, now);
                // All workers begin again from the checkpoint, even those that had finished or were given up.
                let workers = self.processes.roles().into_iter().filter(is_worker);
                for role in workers.filter(|&role| !self.processes.children.has(role)) {
                    self.restarts.plan(role, now);
                }
            }
        }
        Ok(())
    }
}

fn is_worker(role: &Role) -> bool {
    matches!(role, Role::Worker(_))
}

/// The failure of a run that was told to end, if this one turns out to come of that: schedulers tell all
/// processes, and others may have heard it first.
async fn told_to_end(failure: Failure, interrupts: &mut Interrupts) -> Failure {
    if failure.exit == Exit::Interrupted || timeout(WORD, interrupts.next()).await.is_err() {
        return failure;
    }
    interrupted().with_details(vec![failure.message()])
}

pub(super) async fn until(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => pending().await,
    }
}
