//! Chooses the lineage in which a run begins or goes on, and the state that it begins with.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use windlass_checkpoint::Store;
use windlass_common::ids::{Lineage, RunId};
use windlass_common::plan::Plan;
use windlass_ps_core::coordinator::Restore;

use crate::checkpoint::reader;
use crate::clock;
use crate::coordinator::counted::{Counted, recount};
use crate::coordinator::decisions::{Decided, Decisions};

/// The beginning of a lineage.
pub(crate) struct LineageStart {
    pub(crate) run: RunId,
    pub(crate) lineage: Lineage,
    /// `None` if the run begins.
    pub(crate) restore: Option<Restore>,
    /// The counts until then.
    pub(crate) counted: Counted,
    pub(crate) decisions: Decisions,
}

/// The state that a run goes on from.
pub(crate) enum ResumeFrom {
    /// The copies of shards that servers have, if there are any. The counts are known if the coordinator's
    /// process has not ended.
    Copies(Option<Box<Counted>>),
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
        let (decisions, decided) = Decisions::open(directory)?;
        let Decided { run, lineage, lives, placed, is_given } = decided;
        let Some(resume) = resume else {
            let run = RunId(clock::now().0.rotate_left(20) ^ u64::from(std::process::id()));
            return Ok(Self {
                run,
                lineage: Lineage(0),
                restore: None,
                counted: Counted::new(plan),
                decisions,
            });
        };
        let run = run.context("its decision log names no run")?;
        // With another number of shards, the copies are of no use.
        let placed = placed.filter(|p| p.placement.len() == plan.cluster.shards() as usize);
        let (restore, counted) = match (resume, placed) {
            (ResumeFrom::Copies(counted), Some(placed)) => {
                let counted = match counted {
                    Some(counted) => *counted,
                    None => recount(directory, plan, |number| reader::tally(store, plan, number))?,
                };
                // Parts of the checkpoint that was being taken may still reach the store.
                let next = reader::next_number(store)? + 1;
                (Restore::from_copies(placed, lives, next), counted)
            }
            _ => {
                let found = reader::find(store, plan, &lives)?;
                let Restore { checkpoint, damaged, .. } = &found.restore;
                ensure!(
                    checkpoint.is_some() || !is_given,
                    "{} has no valid checkpoint, and the initial parameters from the script or `--init-from` are \
                     stored nowhere else{}{damaged}; hint: restore the checkpoints, or start a new run",
                    store.place(),
                    if damaged.is_empty() { "" } else { ": " },
                );
                (found.restore, Counted::until_checkpoint(plan, found.tally))
            }
        };
        Ok(Self { run, lineage: lineage.next(), restore: Some(restore), counted, decisions })
    }

    /// Writes down how the lineage begins, durably and before any process is told.
    ///
    /// # Errors
    /// If the log of decisions cannot be written.
    pub(crate) fn write_down(&mut self) -> io::Result<()> {
        let checkpoint = self.restore.as_ref().and_then(|restore| restore.checkpoint);
        let is_from_copies = self.restore.as_ref().is_some_and(|restore| restore.placed.is_some());
        self.decisions.lineage(clock::now(), self.run, self.lineage, checkpoint, is_from_copies)
    }
}
