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

pub use combiner::{CombinerReadiness, GlobalModel};
pub use study::STUDY_RESIDUAL_TIMEOUT_S;
pub use study_start::{StudySize, waiting_for_sites};

use super::RunState;
use crate::Time;

/// The state of these rules.
#[derive(Debug, Default)]
pub(super) struct FederationState {
    /// Since when the run has been waiting for sites to return.
    waiting_since: Option<Time>,
    /// The most sites that the start waits for, if the others have already missed the join timeout.
    awaited_sites_max: Option<usize>,
    /// The roster of a study.
    sites: BTreeMap<WorkerId, Site>,
    /// Since when a quorum has been waiting for the other sites of a study.
    quorum_since: Option<Time>,
    is_concluded: bool,
    validations: validation::Validations,
    upstream: combiner::UpstreamState,
    pub(super) guard: guard::UpdateGuard,
}

impl FederationState {
    pub(super) fn new(plan: &Plan, state: &RunState) -> Self {
        let is_concluded = plan.study.is_some() && state.concluded;
        Self { is_concluded, guard: guard::UpdateGuard::new(&state.recent_norms), ..Self::default() }
    }

    pub(super) fn limit_awaited_sites(&mut self, sites: usize) {
        self.awaited_sites_max = Some(sites);
    }

    /// How many of the planned sites the start waits for.
    pub(super) fn awaited_site_count(&self, planned: usize) -> usize {
        planned.min(self.awaited_sites_max.unwrap_or(planned))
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
