//! Describes the events that the dashboard marks on its charts.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::ids::WorkerId;
use windlass_common::records::{COMPLETED, Event};
use windlass_report::live::EventMarker;

use super::RunRecord;

/// Only this many recent markers are retained.
const MARKERS_MAX: usize = 100;

/// The time, the kind and the description of each marker.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Markers(VecDeque<(u64, &'static str, String)>);

impl Markers {
    /// Adds the marker of an event, if it has one. `sites` has the names of a study's workers.
    pub(super) fn add(&mut self, at_us: u64, event: &Event, sites: &BTreeMap<WorkerId, String>) {
        let name = |worker: &WorkerId| sites.get(worker).cloned().unwrap_or_else(|| worker.to_string());
        let (kind, what) = match event {
            Event::Membership { worker, what } => ("membership", format!("{} {what}", name(worker))),
            Event::Rejection { worker, why, .. } => {
                ("failure", format!("rejected an update of {}, because {why}", name(worker)))
            }
            // A study saves one after every round.
            Event::Checkpoint { number } if sites.is_empty() => {
                ("checkpoint", format!("saved checkpoint {number}"))
            }
            Event::Replicated { shard, server } => {
                ("checkpoint", format!("the standby of {shard} on {server} is ready"))
            }
            Event::NoCheckpoint { number, reason } => {
                ("failure", format!("checkpoint {number} failed: {reason}"))
            }
            Event::Interrupted { reason } | Event::RolledBack { reason } => ("failure", reason.clone()),
            Event::Restored { checkpoint: None, .. } => ("recovery", "started from the beginning".into()),
            Event::Restored { .. } => ("recovery", "resumed from a checkpoint".into()),
            Event::WentOn { .. } => ("recovery", "failed over to the standbys".into()),
            _ => return,
        };
        self.push(at_us, kind, what);
    }

    pub(super) fn push(&mut self, at_us: u64, kind: &'static str, what: String) {
        if self.0.len() == MARKERS_MAX {
            // Evict a marker of the same kind, so that frequent checkpoints do not displace rare failures.
            self.0.remove(self.0.iter().position(|(_, other, _)| *other == kind).unwrap_or(0));
        }
        self.0.push_back((at_us, kind, what));
    }
}

/// The kind and the description of the marker for a run that has ended for this reason.
pub(super) fn of_end(reason: &str) -> Option<(&'static str, String)> {
    match reason {
        COMPLETED => None,
        _ if is_interruption(reason) => Some(("stop", "the run was interrupted".into())),
        _ => Some(("failure", format!("the run stopped: {reason}"))),
    }
}

/// Whether a run that has ended for this reason was stopped by Ctrl-C or SIGTERM.
pub(super) fn is_interruption(reason: &str) -> bool {
    reason == "interrupted" || reason.starts_with("server") && reason.contains(" was interrupted")
}

impl RunRecord {
    /// The markers of the run. Its summary describes its end, because the servers do not know why a launcher stops them.
    pub fn markers(&self) -> Vec<EventMarker> {
        let (history, end_us) = (self.history(), self.end_us());
        let end = history.end.as_ref().and_then(|(at_us, reason)| {
            let (kind, what) = match &self.summary {
                Some(summary) if summary.completed && summary.reason != COMPLETED => {
                    ("stop", summary.reason.clone())
                }
                summary => of_end(summary.as_ref().map_or(reason, |summary| &summary.reason))?,
            };
            Some((*at_us, kind, what))
        });
        let marker = |(at_us, kind, what): (u64, &'static str, String)| {
            let mut position = history.position(at_us.min(end_us));
            // Interpolation would miss the examples of a checkpoint, and those of the last steps.
            let restored = history.rollbacks.iter().find(|it| it.at_us == at_us && it.examples != u64::MAX);
            let at_end = self.summary.as_ref().filter(|_| at_us >= end_us).map(|summary| summary.examples);
            position.examples = restored.map(|it| it.examples).or(at_end).unwrap_or(position.examples);
            EventMarker { position, kind, what }
        };
        history.markers.0.iter().cloned().chain(end).map(marker).collect()
    }
}
