//! Chooses the lineage in which a run begins or goes on, and the state that it begins with.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use windlass_checkpoint::Store;
use windlass_common::ids::{Lineage, RunId};
use windlass_common::plan::Plan;
use windlass_ps_core::coordinator::RestorePoint;

use crate::checkpoint::reader;
use crate::clock;
use crate::coordinator::decisions::{DecisionHistory, DecisionLog};
use crate::coordinator::run_counters::{RunCounters, recount_from_log};

/// The beginning of a lineage.
pub(crate) struct LineageStart {
    pub(crate) run: RunId,
    pub(crate) lineage: Lineage,
    /// `None` if the run begins.
    pub(crate) restore: Option<RestorePoint>,
    /// The counts until then.
    pub(crate) counters: RunCounters,
    pub(crate) decisions: DecisionLog,
}

/// The state that a run goes on from.
pub(crate) enum ResumeFrom {
    /// The copies of shards that servers have, if there are any. The counts are known if the coordinator's
    /// process has not ended.
    Replicas(Option<Box<RunCounters>>),
    Checkpoint,
}

impl LineageStart {
    /// Begins the run or its next lineage.
    ///
    /// # Errors
    /// If the run directory or the checkpoints cannot be read, or are those of another training.
    pub(crate) fn new(
        directory: &Path,
        plan: &Plan,
        store: &Arc<dyn Store>,
        resume: Option<ResumeFrom>,
    ) -> anyhow::Result<Self> {
        let (decisions, history) = DecisionLog::open(directory)?;
        let DecisionHistory { run, lineage, membership_state, placed, has_external_parameters } = history;
        let Some(resume) = resume else {
            let run = RunId(clock::now().0.rotate_left(20) ^ u64::from(std::process::id()));
            return Ok(Self {
                run,
                lineage: Lineage(0),
                restore: None,
                counters: RunCounters::new(plan),
                decisions,
            });
        };
        let run = run.context("its decision log names no run")?;
        // With another number of shards, the copies are of no use.
        let placed = placed.filter(|p| p.placement.len() == plan.cluster.shards() as usize);
        let (restore, counters) = match (resume, placed) {
            (ResumeFrom::Replicas(counters), Some(placed)) => {
                let counters = match counters {
                    Some(counters) => *counters,
                    None => {
                        recount_from_log(directory, plan, |number| reader::read_tally(store, plan, number))?
                    }
                };
                // Parts of the checkpoint that was being taken may still reach the store.
                let next = reader::next_number(store)? + 1;
                (RestorePoint::from_replicas(placed, membership_state, next), counters)
            }
            _ => {
                let found = reader::find_resume_checkpoint(store, plan, &membership_state)?;
                let RestorePoint { checkpoint, damaged_checkpoints, .. } = &found.restore;
                ensure!(
                    checkpoint.is_some() || !has_external_parameters,
                    "{} has no valid checkpoint, and the initial parameters from the script or `--init-from` are \
                     stored nowhere else{}{damaged_checkpoints}; hint: restore the checkpoints, or start a new run",
                    store.place(),
                    if damaged_checkpoints.is_empty() { "" } else { ": " },
                );
                (found.restore, RunCounters::from_checkpoint(plan, found.tally))
            }
        };
        Ok(Self { run, lineage: lineage.next(), restore: Some(restore), counters, decisions })
    }

    /// Writes down how the lineage begins, durably and before any process is told.
    ///
    /// # Errors
    /// If the log of decisions cannot be written.
    pub(crate) fn persist(&mut self) -> io::Result<()> {
        let checkpoint = self.restore.as_ref().and_then(|restore| restore.checkpoint);
        let is_from_replicas =
            self.restore.as_ref().is_some_and(|restore| restore.previous_placement.is_some());
        self.decisions.record_lineage(clock::now(), self.run, self.lineage, checkpoint, is_from_replicas)
    }
}
