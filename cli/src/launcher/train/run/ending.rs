//! Ends the processes of a run, after its last step or before.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use windlass_common::exit::Exit;
use windlass_common::wire::CheckpointStatus;
use windlass_transport::Role;

use super::target::Target;
use super::{Run, Seen};
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::evaluation::evaluator::{EvalBackend, Last};
use crate::launcher::checkpoint_request::{CheckpointRequest, holds};
use crate::launcher::signals::Interrupts;
use crate::launcher::train::processes::COORDINATOR;
use crate::launcher::train::run_monitor::RunMonitor;
use crate::run_dir::MODEL_FILE;
use crate::run_dir::model_file;

/// How long the other processes may take to end after server 0.
const FAREWELL: Duration = Duration::from_secs(5);
/// How long processes may take to end when asked to, before they are killed. Server 0 may need longer, since
/// it may try in vain to write a last checkpoint.
const GRACE: Duration = Duration::from_secs(5);
const GRACE_WITH_CHECKPOINTS: Duration = Duration::from_secs(12);
/// How long an interrupted run may take to write a last checkpoint.
const LAST_CHECKPOINT: Duration = Duration::from_secs(10);

/// Whether the run was interrupted, and what it still waits for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    Not,
    /// A last checkpoint has been asked for, and must be complete at this time.
    Keeping(CheckpointRequest, Instant),
    /// Nothing is waited for.
    AtOnce,
}

impl Ending {
    /// Until when a last checkpoint is waited for.
    pub(super) fn deadline(self) -> Option<Instant> {
        if let Self::Keeping(_, deadline) = self { Some(deadline) } else { None }
    }

    /// The message about the last checkpoint, once its outcome is known.
    pub(super) fn last_words(self, status: &CheckpointStatus) -> Option<String> {
        let Self::Keeping(asked, _) = self else { return None };
        Some(match asked.outcome(status)? {
            Ok(kept) => format!("kept: {}", holds(&kept)),
            Err(why) => format!("no last checkpoint was kept: {why}"),
        })
    }
}

/// The message when the last checkpoint was not complete in time.
pub(super) fn not_kept() -> String {
    format!("no last checkpoint was kept within {} s", LAST_CHECKPOINT.as_secs())
}

impl Run {
    /// Ends all processes that are alive, and returns what was seen of the run.
    pub(in crate::launcher::train) async fn end(mut self, interrupts: &mut Interrupts) -> Seen {
        let children = &mut self.processes.children;
        if !children.all_ended() {
            self.show.step(&format!("ending {}", children.names()));
            match self.ending {
                Ending::AtOnce => children.kill().await,
                // A scheduler has told the servers, too, and they are ending the run.
                Ending::Keeping(..) if self.monitor.has_failed() => {
                    tokio::select! {
                        _ = children.wait_all(FAREWELL) => {}
                        () = interrupts.next() => {}
                    }
                }
                // Server 0 can end the run in good order as long as the other processes are there.
                Ending::Keeping(..) => {
                    children.end_first(COORDINATOR, GRACE_WITH_CHECKPOINTS, interrupts.next()).await;
                }
                Ending::Not if self.target == Target::Kept => {
                    children.end_first(COORDINATOR, GRACE_WITH_CHECKPOINTS, interrupts.next()).await;
                }
                Ending::Not => {}
            }
            let grace = if self.monitor.survives_servers() { GRACE_WITH_CHECKPOINTS } else { GRACE };
            if let Some(names) = children.end(grace, interrupts.next()).await {
                self.show.notice(&format!("{names} did not end when asked to and had to be killed"));
            }
        }
        self.show.clear();
        // A worker that has failed by a fault of its own would do so again.
        let repeats = self.monitor.status.as_ref().is_some_and(|status| status.repeats);
        let can_go_on = self.has_begun && !self.is_over && !repeats && self.monitor.survives_servers();
        let is_at_target = self.target == Target::Kept;
        let RunMonitor { evaluations, last, best, .. } = self.monitor;
        Seen { restarts: self.restarts, evaluations, last, best, is_at_target, can_go_on }
    }

    /// Asks for a last checkpoint when the run is interrupted, if it is training and keeps checkpoints. The
    /// second interrupt ends the run at once. True if the run is to wait for the checkpoint.
    pub(super) async fn asks_for_a_last_checkpoint(&mut self) -> bool {
        if let Ending::Keeping(..) = self.ending {
            self.ending = Ending::AtOnce;
            return false;
        }
        if !self.monitor.survives_servers() || !self.monitor.is_training() {
            return false;
        }
        let Some(status) = &self.monitor.status else { return false };
        let asked = CheckpointRequest::now(&status.checkpoints);
        let Some(statuses) = self.monitor.statuses() else { return false };
        if statuses.checkpoint().await.is_err() {
            return false;
        }
        self.ending = Ending::Keeping(asked, Instant::now() + LAST_CHECKPOINT);
        self.show.notice("a last checkpoint is being kept; once more ends the run at once");
        true
    }

    /// Waits until the scripts have ended: with the result they may do whatever their users want.
    async fn let_scripts_end(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        let mut failed = self.failed_script.take();
        while !self.processes.children.all_have_trained() {
            let exited = tokio::select! {
                exited = self.processes.children.next_exit() => exited,
                () = interrupts.next() => return Err(interrupted()),
            };
            if exited.role == Role::Observer {
                self.lose_evaluator(&exited);
            } else if !exited.status.success() {
                failed.get_or_insert(exited);
            }
        }
        match failed {
            None => Ok(()),
            Some(exited) => {
                let sentence = format!("{} after the training, whose result is kept", exited.message());
                Err(Failure::new(Exit::Run, sentence).with_details(exited.last_lines))
            }
        }
    }

    /// Server 0 has ended well. Waits for the other processes, and for the evaluation that is under way.
    pub(super) async fn finish(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        self.is_over = true;
        self.show.step("the result is being scored");
        if self.processes.have_script() {
            self.let_scripts_end(interrupts).await?;
        } else if !self.processes.children.wait_all(FAREWELL).await {
            self.show.notice(&format!("{} did not end with the run", self.processes.children.names()));
        }
        while let Some(evaluator) = self.monitor.evaluator() {
            tokio::select! {
                scored = evaluator.next() => self.scored(scored)?,
                exited = self.processes.children.next_exit() => self.lose_evaluator(&exited),
                () = interrupts.next() => return Err(interrupted()),
            }
        }
        self.evaluate_result(interrupts).await
    }

    /// Has the script evaluate the result, unless its values were evaluated last.
    async fn evaluate_result(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        let Some(judge @ EvalBackend::Script(_)) = self.monitor.judge.clone() else { return Ok(()) };
        let values = Arc::new(model_file::load(&self.processes.directory().join(MODEL_FILE), &self.plan)?);
        if self.monitor.last.as_ref().is_some_and(|last| last.values == values) {
            return Ok(());
        }
        let result = Arc::clone(&values);
        let mut scoring = tokio::task::spawn_blocking(move || judge.score(&result, 1));
        let scored = loop {
            tokio::select! {
                scored = &mut scoring => break scored.or_fail(Exit::System, "the evaluation failed")?,
                exited = self.processes.children.next_exit() => self.lose_evaluator(&exited),
                () = interrupts.next() => return Err(interrupted()),
            }
        };
        match scored {
            Ok(metrics) => self.monitor.last = Some(Last { values, metrics }),
            Err(reason) => {
                // Its process is about to end, and has said why.
                if self.processes.children.has(Role::Observer)
                    && let Ok(exited) = timeout(FAREWELL, self.processes.children.next_exit()).await
                {
                    self.lose_evaluator(&exited);
                }
                self.show.notice(&format!("the result is not evaluated: {reason}"));
            }
        }
        Ok(())
    }
}
