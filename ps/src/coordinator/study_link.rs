//! Passes events between the coordinator of a study and the program that hosts it.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::{mpsc, watch};
use windlass_common::ids::ShardId;
use windlass_common::plan::Plan;
use windlass_common::records::EventLine;
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::Site;
use windlass_ps_core::coordinator::{CombinerReadiness, Event, GlobalModel};
use windlass_ps_core::shard::ExportKind;
use windlass_ps_core::store::SharedSlice;

/// The channels between the server of a study and the program that hosts it.
#[derive(Debug)]
pub struct StudyLink {
    /// The sites that have been invited.
    pub sites: watch::Receiver<Vec<Site>>,
    /// The number of sites that took part in [`pool_site_statistics`](crate::study::pool_site_statistics), if that has just happened.
    pub pooled_site_count: Option<usize>,
    /// For a combiner, the models from the server above.
    pub models: mpsc::Receiver<GlobalModel>,
    /// The channel on which the server sends reports to the host.
    pub reports: mpsc::UnboundedSender<StudyReport>,
}

/// A report from the server of a study to its host program.
#[derive(Debug)]
pub enum StudyReport {
    /// A line of the event log, other than those about single pushes.
    Event {
        /// The logged event and its timestamp.
        line: EventLine,
        /// The number of examples that the model has been trained on so far.
        examples: u64,
    },
    /// A candidate for the best model, or a combiner's mean update.
    Exported {
        /// The kind of export.
        what: ExportKind,
        /// The elements of all variables, concatenated.
        elements: Vec<f32>,
    },
    /// A combiner's readiness has changed.
    Readiness(CombinerReadiness),
}

impl StudyLink {
    /// Returns the events that the coordinator must handle before any site joins.
    pub(crate) fn initial_events(&mut self) -> impl Iterator<Item = Event> + use<> {
        let pooled = self.pooled_site_count.take().map(|sites| Event::StatisticsPooled { sites });
        [Event::Roster(self.sites.borrow_and_update().clone())].into_iter().chain(pooled)
    }

    /// Waits for the next event from the host. Never completes if there is no link. Cancel safe.
    pub(crate) async fn next_event(link: &mut Option<Self>) -> Event {
        let Some(Self { sites, models, .. }) = link else { return std::future::pending().await };
        tokio::select! {
            Ok(()) = sites.changed() => Event::Roster(sites.borrow_and_update().clone()),
            Some(model) = models.recv() => Event::InstallModel(Box::new(model)),
            else => std::future::pending().await,
        }
    }
}

/// The coordinator thread's end of a [`StudyLink`].
pub(crate) struct StudyReporter {
    /// The channel to the program that hosts the study.
    reports: mpsc::UnboundedSender<StudyReport>,
    /// Each shard's parts of exports that are still waiting for other shards. All shards export in the same
    /// order.
    parts: BTreeMap<ShardId, VecDeque<Vec<SharedSlice>>>,
}

impl StudyReporter {
    pub(crate) fn new(link: &StudyLink) -> Self {
        Self { reports: link.reports.clone(), parts: BTreeMap::new() }
    }

    pub(crate) fn send(&self, report: StudyReport) {
        // A host that no longer listens is about to exit.
        let _ = self.reports.send(report);
    }

    /// Adds one shard's part of an export, and reports the export once all parts have arrived.
    pub(crate) fn add_part(
        &mut self,
        plan: &Plan,
        shard: ShardId,
        what: ExportKind,
        pieces: Vec<SharedSlice>,
    ) {
        self.parts.entry(shard).or_default().push_back(pieces);
        if self.parts.values().filter(|queue| !queue.is_empty()).count() < plan.cluster.shards() as usize {
            return;
        }
        let (Ok(layout), Ok(placement)) = (plan.layout(), plan.placement()) else { return };
        let (slices, mut elements) = (SliceMap::new(&layout, &placement), vec![0.0; layout.total() as usize]);
        for (shard, queue) in &mut self.parts {
            let pieces = queue.pop_front().unwrap_or_default();
            let indices = slices.shard_slices(shard.index()).iter().flat_map(|slice| slice.flat.clone());
            for (index, &element) in indices.zip(pieces.iter().flat_map(|piece| piece.iter())) {
                elements[index] = element;
            }
        }
        self.send(StudyReport::Exported { what, elements });
    }
}
