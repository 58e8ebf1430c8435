//! Loads the data of the runs in a report, once for consecutive runs that share it.

use std::path::PathBuf;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{Failure, Outcome};

use crate::evaluation::dataset::{self, is_built_in};
use crate::evaluation::family::Family;
use crate::evaluation::scorer::Scorer;

/// The data that was loaded last.
pub(super) struct Datasets {
    /// A local copy of some run's data, and whether it has matched one.
    copy: Option<(PathBuf, bool)>,
    last: Option<(Key, Result<Scorer, String>)>,
}

/// The model, the path, the fingerprint and the partition.
type Key = [String; 4];

impl Datasets {
    pub(super) fn new(copy: Option<PathBuf>) -> Self {
        Self { copy: copy.map(|path| (path, false)), last: None }
    }

    /// The data of a run, or the reason why it is not available.
    pub(super) fn of(&mut self, plan: &Plan) -> Result<&Scorer, &str> {
        let partition = format!("{} for {}", plan.clients.partition, plan.clients.count);
        let key = [&plan.model.name, &plan.data.path, &plan.data.fingerprint, &partition].map(String::clone);
        if self.last.as_ref().is_none_or(|(last, _)| *last != key) {
            self.last = Some((key, self.load(plan)));
        }
        self.last.as_ref().expect("it was set above").1.as_ref().map_err(String::as_str)
    }

    fn load(&mut self, plan: &Plan) -> Result<Scorer, String> {
        if !is_built_in(&plan.model.name) {
            return Err(
                "only its own program can evaluate a custom model (see `evaluate=` and `validate=`)".into()
            );
        }
        if !Family::of_plan(plan).is_in_memory() {
            return Err("a report needs only the data of dense models".into());
        }
        if let Some((path, has_matched)) = &mut self.copy
            && let Ok(scorer) = dataset::of_plan(plan, Some(path))
        {
            *has_matched = true;
            return Ok(scorer);
        }
        dataset::of_plan(plan, None).map_err(|failure| format!("{} (pass `--data`)", failure.message()))
    }

    /// # Errors
    /// If the local copy was the data of no run.
    pub(super) fn finish(self) -> Outcome<()> {
        match self.copy {
            Some((path, false)) => Err(Failure::new(
                Exit::Input,
                format!("{} is not the data of any of these runs", path.display()),
            )),
            _ => Ok(()),
        }
    }
}
