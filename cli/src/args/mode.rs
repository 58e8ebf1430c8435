//! Names the rows of a comparison, as in `--modes ssp:4,nova=fedavg`.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use windlass_runs::ModeName;

/// A row of a comparison: a mode with an optional parameter and an optional name, such as `ssp:4` or `nova=fedavg`.
/// It is displayed as its name, if it has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ModeSpec {
    pub(crate) name: ModeName,
    /// Backup workers, staleness bound, buffer size or local steps, depending on the mode.
    pub(crate) parameter: Option<u32>,
    pub(crate) row_name: Option<&'static str>,
}

impl ModeSpec {
    pub(crate) const SYNC: Self = Self { name: ModeName::Sync, parameter: None, row_name: None };

    /// Whether `--set` and `--mode-lrs` mean this row by `text`. A named row is not meant by its mode.
    pub(crate) fn is_called(self, text: &str) -> bool {
        self.row_name.map_or_else(|| text.parse() == Ok(self), |name| name == text)
    }
}

impl FromStr for ModeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (row_name, text) = match text.split_once('=') {
            Some((name, mode)) => (Some(row_name(name)?), mode),
            None => (None, text),
        };
        let (name, parameter) = text.split_once(':').map_or((text, None), |(name, rest)| (name, Some(rest)));
        let name = ModeName::from_str(name, false).map_err(|_| {
            let names: Vec<String> = ModeName::value_variants().iter().map(ToString::to_string).collect();
            format!("unknown mode `{name}`; hint: choose from {}", names.join(", "))
        })?;
        if parameter.is_some() && matches!(name, ModeName::Async | ModeName::Fedavg | ModeName::Fedasync) {
            return Err(format!("{name} takes no parameter; hint: use `{name}`"));
        }
        let parse = |number: &str| {
            number
                .parse()
                .map_err(|_| format!("`{number}` is not an integer; hint: for example, use `{name}:4`"))
        };
        Ok(Self { name, parameter: parameter.map(parse).transpose()?, row_name })
    }
}

impl fmt::Display for ModeSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = self.row_name {
            return f.write_str(name);
        }
        self.name.fmt(f)?;
        self.parameter.iter().try_for_each(|parameter| write!(f, ":{parameter}"))
    }
}

/// Checks the name of a row. It becomes part of directory names, which may be case-insensitive.
fn row_name(text: &str) -> Result<&'static str, String> {
    const LENGTH_MAX: usize = 32;
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.');
    if !text.starts_with(char::is_alphabetic) || !text.chars().all(is_allowed) || text.len() > LENGTH_MAX {
        return Err(format!(
            "invalid row name `{text}`; hint: use up to {LENGTH_MAX} lowercase letters, digits, `-` and `.`, \
             starting with a letter"
        ));
    }
    if ModeName::from_str(text, false).is_ok() {
        return Err(format!(
            "`{text}` is a mode, so it cannot name a row; hint: use NAME=MODE, as in `tuned={text}`"
        ));
    }
    // Flags are needed until the process ends, and this keeps `ModeSpec` copyable.
    Ok(text.to_owned().leak())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_parsed_with_their_parameter() {
        let parse = |text: &str| text.parse::<ModeSpec>();
        assert_eq!(parse("ssp:4"), Ok(ModeSpec { name: ModeName::Ssp, parameter: Some(4), row_name: None }));
        assert_eq!(parse("fedbuff:8").unwrap().to_string(), "fedbuff:8");
        assert!(parse("asynch").unwrap_err().contains("choose from sync, async"));
        assert!(parse("ssp:x").unwrap_err().contains("not an integer"));
        assert!(parse("async:2").unwrap_err().contains("takes no parameter"));
    }
}
