//! Parses a mode of a comparison with its parameter, such as `ssp:4`.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use windlass_common::plan::Every;

use crate::args::{BatchFlag, Bound, ModeName, RateFlag, RecipeFlags};

/// A mode with its parameter, such as `ssp:4`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ModeSpec {
    text: String,
    mode: ModeName,
    parameter: Option<u32>,
}

impl FromStr for ModeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, parameter) = match text.split_once(':') {
            Some((name, parameter)) => (name, Some(parameter)),
            None => (text, None),
        };
        let mode = ModeName::from_str(name, false).map_err(|_| {
            let names: Vec<String> = ModeName::value_variants().iter().map(|mode| mode.name()).collect();
            format!("there is no mode {text:?}; there are {}", names.join(", "))
        })?;
        let takes_one = !matches!(mode, ModeName::Async | ModeName::Fedavg | ModeName::Fedasync);
        let parameter = match parameter {
            None => None,
            Some(_) if !takes_one => return Err(format!("{name} takes no parameter; write {name}")),
            Some(number) => Some(
                number.parse().map_err(|_| format!("{number:?} is not a whole number; write {name}:4"))?,
            ),
        };
        Ok(Self { text: text.to_owned(), mode, parameter })
    }
}

impl fmt::Display for ModeSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl ModeSpec {
    /// Synchronous training without backup workers.
    pub(crate) fn sync() -> Self {
        Self { text: "sync".into(), mode: ModeName::Sync, parameter: None }
    }

    /// Whether clients train locally, so that the learning rate is theirs.
    pub(crate) fn is_federated(&self) -> bool {
        self.mode.is_federated()
    }

    /// Whether workers train by themselves for a time, and servers take Nesterov steps.
    pub(crate) fn is_diloco(&self) -> bool {
        self.mode == ModeName::Diloco
    }

    /// The flags of a script's run in this mode.
    pub(crate) fn script_recipe(&self, given: &RecipeFlags, usual: &RecipeFlags) -> RecipeFlags {
        let mut recipe = self.recipe(given, usual, 1.0);
        (recipe.rate, recipe.schedule, recipe.warm_up) = (None, None, None);
        if self.is_diloco() {
            recipe.every = self.parameter.map(|steps| Every::Steps(steps.into())).or(given.every);
            (recipe.rate, recipe.schedule, recipe.warm_up) =
                (given.rate, given.schedule.clone(), given.warm_up);
            recipe.spell_out_diloco(|id| match id {
                "optimizer" => given.optimizer != usual.optimizer,
                "push_codec" => given.push_codec != usual.push_codec,
                "pull_codec" => given.pull_codec != usual.pull_codec,
                _ => given.membership != usual.membership,
            });
        } else {
            recipe.every = None;
        }
        recipe
    }

    /// Whether the coordinator opens rounds.
    pub(crate) fn has_rounds(&self) -> bool {
        self.mode == ModeName::Fedavg
    }

    /// The flags of a run in this mode at this rate. The mode takes those of the given flags that it knows;
    /// the others are as in `usual`.
    pub(crate) fn recipe(&self, given: &RecipeFlags, usual: &RecipeFlags, rate: f64) -> RecipeFlags {
        let mut recipe = RecipeFlags { mode: self.mode, rate: None, ..given.clone() };
        (recipe.staleness, recipe.backup) = (None, None);
        recipe.federated.buffer = None;
        match (self.mode, self.parameter) {
            (ModeName::Sync, backup) => recipe.backup = backup,
            (ModeName::Ssp, Some(bound)) => recipe.staleness = Some(Bound(Some(u64::from(bound)))),
            (ModeName::Softsync | ModeName::Batchsync | ModeName::Fedbuff, buffer) => {
                recipe.federated.buffer = buffer;
            }
            _ => {}
        }
        if matches!(self.mode, ModeName::Sync | ModeName::Fedavg) {
            recipe.staleness_rate = None;
        }
        if !matches!(self.mode, ModeName::Async | ModeName::Ssp) {
            (recipe.compensate, recipe.in_flight) = (None, None);
        }
        let buffer = recipe.federated.buffer;
        if self.is_federated() {
            recipe.federated.local_rate = rate;
            recipe.rate = None;
            recipe.schedule = None;
            recipe.warm_up = None;
            if self.mode != ModeName::Fedavg {
                let (here, usual) = (&mut recipe.federated, &usual.federated);
                (here.rounds, here.fraction, here.cohort) = (None, None, None);
                (here.ask, here.quorum, here.round_deadline) = (None, None, None);
                (here.sampler, here.weights, here.hosting) = (usual.sampler.clone(), usual.weights, None);
            }
        } else {
            recipe.federated = usual.federated.clone();
            recipe.federated.buffer = buffer;
            recipe.heterogeneity.dropout = 0.0;
            recipe.rate = Some(RateFlag::Value(rate));
            if recipe.batch == Some(BatchFlag(None)) {
                recipe.batch = None;
            }
            // The rate is constant, as that of clients is, unless the flags say otherwise.
            recipe.schedule = given.schedule.clone().or(Some(windlass_common::schedule::Shape::Constant));
            recipe.warm_up = given.warm_up.or(Some(0.0));
        }
        recipe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_read() {
        let read = |text: &str| text.parse::<ModeSpec>();
        assert_eq!(read("ssp:4").unwrap().to_string(), "ssp:4");
        assert!(read("fedbuff:8").unwrap().is_federated() && !read("softsync").unwrap().is_federated());
        assert!(read("asynch").unwrap_err().contains("there are sync, async"));
        assert!(read("ssp:x").unwrap_err().contains("whole number"));
        assert!(read("async:2").unwrap_err().contains("takes no parameter"));
    }
}
