//! The rules of federations, studies and combiners.

mod combiner;
mod federation;
mod guard;
mod study;
mod study_start;
mod validation;

use std::collections::BTreeMap;

use windlass_common::ids::WorkerId;
use windlass_common::plan::Plan;
use windlass_common::wire::{Site, SiteKind};

pub use combiner::{GlobalModel, Readiness};
pub use study::RESIDUALS_AWAITED_S;
pub use study_start::{StudySize, waiting_for_sites};

use super::RunState;
use crate::Time;

/// The state of these rules.
#[derive(Debug, Default)]
pub(super) struct Federated {
    /// Since when the run has been waiting for sites to return.
    waiting_since: Option<Time>,
    /// The most sites that the start waits for, if the others have already missed the join timeout.
    awaited_max: Option<usize>,
    /// The roster of a study.
    sites: BTreeMap<WorkerId, Site>,
    /// Since when a quorum has been waiting for the other sites of a study.
    quorum_since: Option<Time>,
    is_concluded: bool,
    validations: validation::Validations,
    upstream: combiner::Upstream,
    pub(super) guard: guard::Guard,
}

impl Federated {
    pub(super) fn new(plan: &Plan, state: &RunState) -> Self {
        let is_concluded = plan.study.is_some() && state.concluded;
        Self { is_concluded, guard: guard::Guard::new(&state.recent_norms), ..Self::default() }
    }

    pub(super) fn await_at_most(&mut self, sites: usize) {
        self.awaited_max = Some(sites);
    }

    /// How many of the planned sites the start waits for.
    pub(super) fn awaited_of(&self, planned: usize) -> usize {
        planned.min(self.awaited_max.unwrap_or(planned))
    }

    /// Whether a study closes no further step, although the shards may not know that yet.
    pub(super) fn is_concluded(&self) -> bool {
        self.is_concluded
    }

    pub(super) fn is_validator(&self, id: WorkerId) -> bool {
        self.sites.get(&id).is_some_and(|site| site.kind == SiteKind::Validator)
    }

    pub(super) fn is_revoked(&self, id: WorkerId) -> bool {
        self.sites.get(&id).is_some_and(|site| site.is_revoked)
    }

    /// Whether a site's updates count.
    fn trains(&self, id: WorkerId) -> bool {
        self.sites.get(&id).is_none_or(Site::trains)
    }
}
