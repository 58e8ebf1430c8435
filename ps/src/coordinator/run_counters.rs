//! Restores a run's statistics from the previous lineage, a checkpoint or the event log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use windlass_common::ids::ShardId;
use windlass_common::plan::Plan;
use windlass_common::records::{Event, EventLine};

use super::event_log::EVENTS_FILE;
use super::summary::RunTally;

/// A run's cumulative statistics, and how far each shard's push records have been logged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunCounters {
    /// The cumulative statistics from which the run's summary is built.
    pub(crate) tally: RunTally,
    /// The number of each shard's last push record in the event log.
    pub(crate) logged: BTreeMap<ShardId, u64>,
}

impl RunCounters {
    /// Creates counters that start at zero.
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { tally: RunTally::new(plan), logged: BTreeMap::new() }
    }

    /// Restores the counters from a checkpoint's tally. If the tally is missing or unreadable, they start at
    /// zero.
    pub(crate) fn from_checkpoint(plan: &Plan, tally: Option<Value>) -> Self {
        let tally = match tally.map(serde_json::from_value::<RunTally>) {
            Some(Ok(tally)) => tally,
            Some(Err(error)) => {
                tracing::warn!(%error, "could not read the statistics in the checkpoint; counting restarts from zero");
                RunTally::new(plan)
            }
            None => RunTally::new(plan),
        };
        Self { tally, logged: BTreeMap::new() }
    }

    /// The event from which [`recount_from_log`] restores these counts.
    pub(crate) fn to_event(&self) -> Event {
        Event::Counted { counts: serde_json::to_value(self).expect("counts can be written as JSON") }
    }

    fn record(&mut self, line: &EventLine) {
        match &line.event {
            Event::WentOn { .. } => self.tally.reset_open_round(),
            Event::Applied(push) | Event::Late(push) | Event::Void(push) => {
                self.logged.insert(push.shard, push.number);
            }
            _ => {}
        }
        self.tally.record(line);
    }
}

/// Rebuilds the counters by replaying the event log from the last restore or the last logged counters.
/// `tally` returns the statistics of the checkpoint that the run was restored from. An incomplete last line
/// is ignored.
///
/// # Errors
/// If the log cannot be read.
pub(crate) fn recount_from_log(
    directory: &Path,
    plan: &Plan,
    tally: impl FnOnce(u64) -> anyhow::Result<Value>,
) -> anyhow::Result<RunCounters> {
    let path = directory.join(EVENTS_FILE);
    let error_context = || format!("could not read {}", path.display());
    let mut lines = Vec::new();
    let (mut restored, mut counts) = (None, None);
    let mut reader = BufReader::new(File::open(&path).with_context(error_context)?);
    let mut text = String::new();
    while reader.read_line(&mut text).with_context(error_context)? > 0 {
        if text.ends_with('\n') {
            let line: EventLine = serde_json::from_str(&text).with_context(error_context)?;
            match line.event {
                Event::Restored { checkpoint, .. } => {
                    (restored, counts) = (checkpoint, None);
                    lines.clear();
                }
                Event::Counted { counts: saved_counts } => {
                    counts = Some(saved_counts);
                    lines.clear();
                }
                _ => lines.push(line),
            }
        }
        text.clear();
    }
    let mut counters = match counts {
        Some(counts) => serde_json::from_value(counts).with_context(error_context)?,
        None => RunCounters::from_checkpoint(
            plan,
            restored.map(tally).transpose().unwrap_or_else(|error| {
                tracing::warn!(%error, "could not read the statistics from before the last resume");
                None
            }),
        ),
    };
    lines.iter().for_each(|line| counters.record(line));
    Ok(counters)
}
