//! Chooses the lineage in which a run starts or resumes, and its initial state.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use windlass_checkpoint::{Checkpoint, Store};
use windlass_common::ids::{Lineage, RunId};
use windlass_common::plan::Plan;
use windlass_ps_core::coordinator::RestorePoint;

use crate::checkpoint::reader;
use crate::clock;
use crate::coordinator::decisions::{DECISIONS_FILE, DecisionHistory, DecisionLock, DecisionLog};
use crate::coordinator::run_counters::{RunCounters, recount_from_log};

/// The state with which the coordinator starts a lineage.
pub(crate) struct LineageStart {
    pub(crate) run: RunId,
    pub(crate) lineage: Lineage,
    /// The point to resume from, or `None` for a new run.
    pub(crate) restore: Option<RestorePoint>,
    /// The run's statistics at the start of the lineage.
    pub(crate) counters: RunCounters,
    /// The write-ahead log of lineages, membership changes and placements.
    pub(crate) decisions: DecisionLog,
    /// The aggregator's state at the point to resume from.
    pub(crate) aggregator_state: Bytes,
}

/// The source of the state that a run resumes from.
pub(crate) enum ResumeFrom {
    /// The shard replicas that the servers still hold, if any. The counters are available if the
    /// coordinator's process has survived.
    Replicas(Option<Box<RunCounters>>),
    Checkpoint,
}

impl LineageStart {
    /// Prepares the first lineage of a new run, or the next lineage of a resumed run.
    ///
    /// # Errors
    /// If the run directory or the checkpoints cannot be read, or do not match the plan.
    pub(crate) fn new(
        (directory, lock): (&Path, &DecisionLock),
        plan: &Plan,
        store: &Arc<dyn Store>,
        resume: Option<ResumeFrom>,
    ) -> anyhow::Result<Self> {
        let (decisions, history) = DecisionLog::open(lock)?;
        let DecisionHistory { run, lineage, membership_state, placed, has_external_parameters } = history;
        let Some(resume) = resume else {
            let run = RunId(clock::now().0.rotate_left(20) ^ u64::from(std::process::id()));
            return Ok(Self {
                run,
                lineage: Lineage(0),
                restore: None,
                counters: RunCounters::new(plan),
                decisions,
                aggregator_state: Bytes::new(),
            });
        };
        let run = run.context("its decision log names no run")?;
        // The replicas are unusable if the number of shards has changed.
        let placed = placed.filter(|p| p.placement.len() == plan.cluster.shards() as usize);
        let (restore, counters) = match (resume, placed) {
            (ResumeFrom::Replicas(counters), Some(placed)) => {
                let counters = match counters {
                    Some(counters) => *counters,
                    None => {
                        recount_from_log(directory, plan, |number| reader::read_tally(store, plan, number))?
                    }
                };
                // Skip a number, because parts of the interrupted checkpoint may still reach the store.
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
        ensure!(
            !plan.aggregator.records_releases() || decisions.released().len() as u64 >= restore.state.steps,
            "{DECISIONS_FILE} lacks rounds that this run has released; hint: restore its latest version"
        );
        let aggregator_state = match restore.checkpoint.filter(|_| !plan.aggregator.is_none()) {
            Some(number) => Checkpoint::open(store, number)?.read_aggregator_state()?.into(),
            None => Bytes::new(),
        };
        Ok(Self {
            run,
            lineage: lineage.next(),
            restore: Some(restore),
            counters,
            decisions,
            aggregator_state,
        })
    }

    /// Durably records the start of the lineage. This must happen before any other process learns of it.
    ///
    /// # Errors
    /// If the decision log cannot be written.
    pub(crate) fn persist(&mut self) -> io::Result<()> {
        let checkpoint = self.restore.as_ref().and_then(|restore| restore.checkpoint);
        let is_from_replicas =
            self.restore.as_ref().is_some_and(|restore| restore.previous_placement.is_some());
        self.decisions.record_lineage(clock::now(), self.run, self.lineage, checkpoint, is_from_replicas)
    }
}
