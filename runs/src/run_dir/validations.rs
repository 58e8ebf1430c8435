//! Reads what each site of a study has reported about each global model.

use std::collections::BTreeMap;
use std::path::Path;

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{Event, Summary};
use windlass_common::wire::Validation;
use windlass_study::LATE_VALIDATIONS_FILE;

use super::EVENTS_FILE;
use super::tail::{Tail, parse_unless_push};

/// The sites' results for one model.
pub type SiteResults = BTreeMap<WorkerId, Validation>;

/// The validations in a log.
#[derive(Debug, Default)]
pub struct Validations {
    pub names: BTreeMap<WorkerId, String>,
    pub by_round: BTreeMap<u64, SiteResults>,
    /// The round of the model that the run last ended with. If the run is extended, the sites validate that round
    /// again, possibly compressed. The results for the model that was delivered remain the valid ones.
    pub ended_at: Option<u64>,
    last_summarized: Option<u64>,
}

impl Validations {
    /// The validations that were reported while the run trained.
    pub fn during(run: &Path) -> Self {
        Self::read(&run.join(EVENTS_FILE))
    }

    /// Those together with the ones that were reported after its end.
    pub fn all(run: &Path) -> Self {
        let (mut all, late) = (Self::during(run), Self::read(&run.join(LATE_VALIDATIONS_FILE)));
        all.names.extend(late.names);
        for (site, validation) in late.by_round.into_values().flatten() {
            all.by_round.entry(validation.round).or_default().entry(site).or_insert(validation);
        }
        all
    }

    fn read(log: &Path) -> Self {
        Tail::read(log.to_owned(), |validations: &mut Self, text| {
            if let Some(line) = parse_unless_push(text) {
                validations.add(&line.event);
            }
        })
    }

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
