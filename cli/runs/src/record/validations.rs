//! Reads what each site of a study has reported about each global model.

use std::collections::BTreeMap;

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{Event, EventLine, Summary};
use windlass_common::wire::Validation;
use windlass_study::LATE_VALIDATIONS_FILE;

use super::RunRecord;
use crate::run_dir::SiteResults;
use crate::run_dir::tail::Tail;

/// The validations in a log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Validations {
    pub names: BTreeMap<WorkerId, String>,
    pub by_round: BTreeMap<u64, SiteResults>,
    /// The round of the model that the run last ended with. If the run is extended, the sites validate that round
    /// again, possibly compressed. The results for the model that was delivered remain the valid ones.
    pub ended_at: Option<u64>,
    last_summarized: Option<u64>,
}

impl RunRecord {
    /// The validations that the sites have reported, including those after the end of the run.
    pub fn all_validations(&self) -> Validations {
        let late = Tail::read(self.directory.join(LATE_VALIDATIONS_FILE), |late: &mut Validations, text| {
            EventLine::parse(text).iter().for_each(|line| late.add(&line.event));
        });
        let mut all = self.history().validations.clone();
        all.names.extend(late.names);
        for (site, validation) in late.by_round.into_values().flatten() {
            all.by_round.entry(validation.round).or_default().entry(site).or_insert(validation);
        }
        all
    }
}

impl Validations {
    /// Adds an event of the log.
    pub fn add(&mut self, event: &Event) {
        match event {
            Event::Sites { sites } => {
                self.names.extend(sites.iter().map(|site| (site.worker, site.name.clone())))
            }
            Event::Validation { worker, validation } if self.ended_at != Some(validation.round) => {
                self.by_round.entry(validation.round).or_default().insert(*worker, validation.clone());
            }
            Event::Validated { mean, .. } => {
                // Later models are from before a rollback.
                self.by_round.split_off(&mean.round.saturating_add(1));
                self.ended_at.take_if(|round| *round > mean.round);
                self.last_summarized = Some(mean.round);
            }
            Event::Ended { .. } => self.ended_at = self.last_summarized,
            _ => {}
        }
    }

    /// A site's result for the model after this round.
    pub fn of(&self, site: WorkerId, round: u64) -> Option<&Validation> {
        self.by_round.get(&round)?.get(&site)
    }
}

/// The round by which validations name the final model. In fedbuff, that is a server step.
pub fn final_round(plan: &Plan, summary: &Summary) -> u64 {
    if matches!(plan.mode, Mode::Fedavg(_)) { summary.rounds } else { summary.steps }
}
