//! Ends the processes of a run, after its last step or earlier.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use windlass_common::exit::Exit;
use windlass_common::plan::{Membership, Mode};
use windlass_common::records::Evaluation;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::MetricsWriter;
use windlass_runs::evaluation::evaluator::{EvalEvent, EvalTiming, LastEvaluation};
use windlass_runs::run_dir::last_status::{has_taken_steps, was_lost_at_end};
use windlass_runs::run_dir::{MODEL_FILE, model_file, script_result};
use windlass_transport::Role;

use super::Supervisor;
use super::final_checkpoint::FinalCheckpoint;
use super::monitor::RunMonitor;
use super::target::Target;
use crate::launcher::children::{Exited, name_of};
use crate::launcher::processes::COORDINATOR;
use crate::launcher::restarts::Restarts;
use crate::launcher::signals::Interrupts;

/// How long the other processes get to exit on their own after server 0.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long processes get to exit after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The same after the timeout of a final checkpoint, when server 0 may first try to save one.
const GRACE_PERIOD_AFTER_CHECKPOINT: Duration = Duration::from_secs(2);

/// What the supervisor has learned about a run that has ended.
pub(in crate::launcher) struct RunOutcome {
    pub(in crate::launcher) restarts: Restarts,
    pub(crate) metrics: MetricsWriter,
    pub(crate) evaluations: Vec<Evaluation>,
    pub(crate) last: Option<LastEvaluation>,
    /// The parameters with the best evaluation, if that was made in this launch.
    pub(crate) best: Option<Arc<Vec<f32>>>,
    pub(crate) reached_target: bool,
    /// Whether the run was stopped at its target, with its latest checkpoint as the final model.
    pub(crate) stopped_at_checkpoint: bool,
    pub(crate) can_resume: bool,
    /// Whether the script would not end as an undisturbed one if it were resumed.
    pub(crate) has_obstacle: bool,
}

impl Supervisor {
    /// Terminates the processes that are still running.
    pub(in crate::launcher) async fn shut_down(&mut self, interrupts: &mut Interrupts) {
        if let Some(script) = &self.processes.script {
            script.close_evaluator();
        }
        let stops_at_checkpoint = self.stops_at_checkpoint();
        let with_checkpoint =
            Duration::from_secs(self.plan.final_checkpoint_timeout_s()) + GRACE_PERIOD_AFTER_CHECKPOINT;
        let children = &mut self.processes.children;
        if !children.is_empty() {
            self.progress.set_activity(&format!("stopping {}", children.names()));
            match self.final_checkpoint {
                FinalCheckpoint::Abandoned => children.kill().await,
                // A scheduler has signaled the servers too, and they are already ending the run.
                FinalCheckpoint::Pending(..) if self.monitor.has_failed() => {
                    _ = interrupts.race(children.wait_all(EXIT_TIMEOUT)).await;
                }
                FinalCheckpoint::NotRequested if !stops_at_checkpoint => {}
                // Server 0 can end the run cleanly only while the other processes are still there.
                FinalCheckpoint::Pending(..) | FinalCheckpoint::NotRequested => {
                    children.terminate_first(COORDINATOR, with_checkpoint, interrupts.next()).await;
                }
            }
            let grace = if self.monitor.can_recover() { with_checkpoint } else { GRACE_PERIOD };
            if let Some(names) = children.terminate(grace, interrupts.next()).await {
                self.progress.notice(&format!("killed {names}, which did not exit after SIGTERM"));
            }
        }
    }

    /// Evaluates the snapshots whose evaluation was deferred, also after a failure. This is outside the time limit.
    pub(in crate::launcher) async fn evaluate_deferred(
        &mut self,
        interrupts: &mut Interrupts,
    ) -> Outcome<()> {
        while let Some(evaluator) =
            self.monitor.evaluator().filter(|_| self.options.evaluation == EvalTiming::Deferred)
        {
            evaluator.stop_fetching();
            let event = interrupts.race(evaluator.next()).await?;
            if matches!(event, None | Some(EvalEvent::Evaluated(..))) {
                self.on_evaluator(event)?;
            }
        }
        Ok(())
    }

    pub(in crate::launcher) fn into_outcome(mut self) -> RunOutcome {
        let stopped_at_checkpoint = self.stops_at_checkpoint();
        let reached_target = stopped_at_checkpoint || matches!(self.target, Target::Concluded(_));
        self.progress.clear();
        self.metrics.follow();
        let would_fail_again = self.monitor.status.as_ref().is_some_and(|status| status.repeats);
        // A run may be interrupted before any status has shown that it is training.
        let has_trained = self.has_trained || has_taken_steps(self.processes.directory());
        let can_resume = has_trained && !self.is_over && !would_fail_again && self.monitor.can_recover();
        let RunMonitor { evaluations, last, best, .. } = self.monitor;
        RunOutcome {
            has_obstacle: self.processes.script.as_ref().is_some_and(|script| script.has_obstacle()),
            restarts: self.processes.restarts,
            metrics: self.metrics,
            evaluations,
            last,
            best,
            reached_target,
            stopped_at_checkpoint,
            can_resume,
        }
    }

    /// Waits for the other processes and for pending evaluations, after server 0 has completed the run.
    pub(super) async fn finish(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        self.is_over = true;
        // A script may have failed after training, but before any status showed that.
        for (_, exited) in std::mem::take(&mut self.unexplained) {
            if self.processes.script.is_some() && !was_lost_at_end(self.processes.directory(), exited.role) {
                self.on_exit(exited, true)?;
            }
        }
        self.progress.set_activity("evaluating the final model");
        let is_script = self.processes.script.is_some();
        if is_script {
            self.wait_for_scripts(interrupts).await?;
        } else if !self.processes.children.wait_all(EXIT_TIMEOUT).await {
            self.progress.notice(&format!("{} did not exit with the run", self.processes.children.names()));
        }
        while let Some(evaluator) =
            self.monitor.evaluator().filter(|_| self.options.evaluation != EvalTiming::Deferred)
        {
            tokio::select! {
                event = evaluator.next() => self.on_evaluator(event)?,
                exited = self.processes.children.next_exit() => self.on_possible_evaluator_exit(&exited),
                () = interrupts.next() => return Err(Failure::interrupted()),
            }
        }
        if is_script { self.evaluate_in_script(interrupts).await } else { Ok(()) }
    }

    /// There is no timeout, because a script may do anything with the final model.
    async fn wait_for_scripts(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        while !self.processes.children.has_only_evaluator() {
            let exited = interrupts.race(self.processes.children.next_exit()).await?;
            if exited.role == Role::Observer {
                self.on_possible_evaluator_exit(&exited);
            } else if !exited.status.success() && !self.processes.wants_restart(exited.role) {
                self.processes.restarts.has_lost_process |= exited.was_killed();
                self.on_late_failure(exited);
            }
        }
        let (exited, outcome) = match (self.failed_site.take(), self.failed_script.take()) {
            (Some(exited), _) => (exited, ", but the other sites have completed the run"),
            (None, Some(exited)) => (exited, " after training"),
            (None, None) => return Ok(()),
        };
        let message = format!("{}{outcome}; the final model is saved", exited.message());
        Err(Failure::new(Exit::Run, message).with_details(exited.last_lines))
    }

    /// Notes a script that has failed after the end of training. One that was restarted too late to rejoin could
    /// only fail, which is no error if the run may do without it.
    pub(super) fn on_late_failure(&mut self, exited: Exited) {
        let was_lost = was_lost_at_end(self.processes.directory(), exited.role);
        if was_lost && self.processes.restarts.of(exited.role) > 0 && !self.plan.needs_every_worker() {
            // The other workers of a round take over its clients, unless it has data of its own.
            let has_moved = matches!(self.plan.mode, Mode::Fedavg(_)) && !self.plan.has_own_clients();
            let name = name_of(exited.role);
            if !has_moved || self.plan.cluster.membership == Membership::Fixed {
                self.progress.notice(&format!(
                    "warning: the run finished before {name} had restarted, so its remaining data was not \
                     trained on [absent-worker]"
                ));
            }
        } else if self.plan.is_federation() && was_lost {
            self.failed_site.get_or_insert(exited);
        } else {
            self.failed_script.get_or_insert(exited);
        }
    }

    /// Has the script evaluate the final model while its evaluator is still running, unless it already has.
    async fn evaluate_in_script(&mut self, interrupts: &mut Interrupts) -> Outcome<()> {
        let Some(backend) = self.monitor.backend.clone() else { return Ok(()) };
        if script_result::is_other_model(self.processes.directory()) {
            return Ok(());
        }
        let parameters =
            Arc::new(model_file::load(&self.processes.directory().join(MODEL_FILE), &self.plan)?);
        if self.monitor.last.as_ref().is_some_and(|last| last.parameters == parameters) {
            return Ok(());
        }
        let evaluated = Arc::clone(&parameters);
        let mut evaluating = tokio::task::spawn_blocking(move || backend.evaluate(&evaluated));
        let result = loop {
            tokio::select! {
                result = &mut evaluating => break result.or_fail(Exit::System, "the evaluation failed")?,
                exited = self.processes.children.next_exit() => self.on_possible_evaluator_exit(&exited),
                () = interrupts.next() => return Err(Failure::interrupted()),
            }
        };
        match result {
            Ok(metrics) => self.monitor.last = Some(LastEvaluation { parameters, metrics }),
            Err(reason) => {
                // The evaluator is about to exit, and its log says why.
                if self.processes.children.has(Role::Observer)
                    && let Ok(exited) = timeout(EXIT_TIMEOUT, self.processes.children.next_exit()).await
                {
                    self.on_possible_evaluator_exit(&exited);
                }
                self.progress.notice(&format!("the final model was not evaluated: {reason}"));
            }
        }
        Ok(())
    }
}
