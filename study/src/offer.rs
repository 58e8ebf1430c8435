//! Holds the result of a complete run while sites fetch and validate it.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;

use windlass_common::ids::WorkerId;
use windlass_common::records::{Event, EventLine};
use windlass_common::wire::{RunResult, Site, Validation, check_metrics};

use crate::error::StudyError;
use crate::{files, now_s};

/// The validations that arrive after the end of a run, in the format of its event log.
pub const LATE_VALIDATIONS_FILE: &str = "late-validations.jsonl";

/// The result of a run, on its server.
#[derive(Clone, Debug)]
pub struct Offer {
    /// The directory of the run, which has the model files.
    pub directory: PathBuf,
    /// What the sites are told.
    pub result: RunResult,
    /// The sites that have validated each of the models.
    pub validated_by: BTreeSet<WorkerId>,
}

impl Offer {
    /// Durably records a site's validations of the offered models. Returns false if it had already validated them.
    pub(crate) fn record(&mut self, site: &Site, validations: &[Validation]) -> Result<bool, StudyError> {
        if self.validated_by.contains(&site.worker) {
            return Ok(false);
        }
        let mut events = vec![Event::Sites { sites: vec![site.clone()] }];
        for (_, round) in self.result.models() {
            let found = validations.iter().find(|found| found.round == round && found.examples > 0);
            let Some(mut validation) = found.cloned() else { continue };
            check_metrics(&validation.metrics).map_err(StudyError::Rejected)?;
            validation.retain_valid_metrics();
            events.push(Event::Validation { worker: site.worker, validation });
        }
        let path = self.directory.join(LATE_VALIDATIONS_FILE);
        let mut text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.map_err(StudyError::reading(&path))?,
        };
        for event in events {
            let line = EventLine { at_us: now_s() * 1_000_000, event };
            text += &(serde_json::to_string(&line).expect("its keys are strings") + "\n");
        }
        files::write_private(&path, &text)?;
        Ok(self.validated_by.insert(site.worker))
    }
}
