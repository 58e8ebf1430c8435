//! Records which flags were typed on the command line, as opposed to left at their defaults.

use std::collections::BTreeMap;
use std::fmt::Display;

use clap::ArgMatches;
use clap::parser::ValueSource;
use serde::{Deserialize, Serialize};

/// The flags on the command line with their values as typed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Given(BTreeMap<String, Vec<String>>);

impl Given {
    /// Collects the flags of the innermost subcommand.
    pub(super) fn new(command: &clap::Command, matches: &ArgMatches) -> Self {
        if let Some((name, matches)) = matches.subcommand() {
            return Self::new(command.find_subcommand(name).expect("clap has matched it"), matches);
        }
        let typed = command.get_arguments().filter_map(|flag| {
            let id = flag.get_id().as_str();
            let is_typed = matches.try_contains_id(id).is_ok()
                && matches.value_source(id) == Some(ValueSource::CommandLine);
            let values = is_typed.then(|| matches.get_raw(id))??;
            let values = values.map(|value| value.to_string_lossy().into_owned()).collect();
            Some((flag.get_long()?.to_owned(), values))
        });
        Self(typed.collect())
    }

    /// Whether the flag was typed. `flag` is a `Flag`, or the name of another one without its dashes.
    pub(crate) fn has(&self, flag: impl Display) -> bool {
        self.0.contains_key(&flag.to_string())
    }

    /// The first value that was typed for the flag.
    pub(crate) fn value(&self, flag: impl Display) -> Option<&str> {
        self.values(flag).first().map(String::as_str)
    }

    /// All values that were typed for the flag.
    pub(crate) fn values(&self, flag: impl Display) -> &[String] {
        self.0.get(&flag.to_string()).map_or(&[], Vec::as_slice)
    }

    /// Sets a flag as if it had been typed with this value alone.
    pub(crate) fn set(&mut self, flag: &str, value: impl ToString) {
        self.0.insert(flag.to_owned(), vec![value.to_string()]);
    }

    /// The flags that were typed, without their dashes.
    pub(crate) fn flags(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// The flags as words of a command line. Each must take a value.
    pub(crate) fn arguments(&self) -> impl Iterator<Item = String> {
        self.0.iter().flat_map(|(flag, values)| values.iter().map(move |value| format!("--{flag}={value}")))
    }

    /// A copy with only the flags for which `keep` is true.
    pub(crate) fn filter(&self, keep: impl Fn(&str) -> bool) -> Self {
        Self(self.0.clone().into_iter().filter(|(flag, _)| keep(flag)).collect())
    }
}

impl FromIterator<(String, Vec<String>)> for Given {
    fn from_iter<T: IntoIterator<Item = (String, Vec<String>)>>(flags: T) -> Self {
        Self(flags.into_iter().collect())
    }
}
