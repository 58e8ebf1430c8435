//! Finds metrics in the lines that a script prints.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::LazyLock;

use regex_lite::Regex;

static NOT_FINITE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(?i)\b(nan|inf)\b").expect("it is valid"));
/// Replaces those words, which a pattern for digits would skip, so that a run that diverges does not end with its last
/// good result.
const STAND_IN: &str = "90909.90909";

/// The value of `--metric-pattern`.
#[derive(Clone, Debug)]
pub struct MetricPattern(Regex);

impl FromStr for MetricPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pattern = Self(Regex::new(text).map_err(|error| error.to_string())?);
        if !pattern.has_names() && pattern.0.captures_len() != 2 {
            return Err(
                "expected one group around the number, as in 'loss ([0-9.]+)', or named groups, as in \
                        'loss (?<loss>[0-9.]+)'"
                    .into(),
            );
        }
        Ok(pattern)
    }
}

impl MetricPattern {
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Whether the groups name their metrics.
    pub fn has_names(&self) -> bool {
        self.0.capture_names().any(|name| name.is_some())
    }

    /// The metrics in a line. A pattern without named groups finds the metric `unnamed`.
    pub fn find(&self, line: &str, unnamed: &str) -> BTreeMap<String, f64> {
        let found = self.numbers(line, unnamed);
        if !found.is_empty() || !NOT_FINITE.is_match(line) {
            return found;
        }
        self.numbers(&NOT_FINITE.replace_all(line, STAND_IN), unnamed)
    }

    fn numbers(&self, line: &str, unnamed: &str) -> BTreeMap<String, f64> {
        let (mut found, unnamed) = (BTreeMap::new(), (!self.has_names()).then_some(unnamed));
        for captures in self.0.captures_iter(line) {
            for (name, group) in self.0.capture_names().zip(captures.iter()).skip(1) {
                if let Some((name, group)) = name.or(unnamed).zip(group)
                    && let Some(value) = number(group.as_str(), &line[group.end()..])
                {
                    found.entry(name.to_owned()).or_insert(value);
                }
            }
        }
        found
    }
}

/// Parses a group, together with an exponent at the start of `rest`. Python prints small numbers that way.
fn number(group: &str, rest: &str) -> Option<f64> {
    let digits = group.trim().trim_end_matches(['.', ',', '%']);
    if digits.ends_with(STAND_IN) {
        return Some(f64::NAN);
    }
    let exponent = rest.split(|c: char| !c.is_ascii_digit() && !"eE+-".contains(c)).next();
    let exponent = exponent.filter(|text| text.starts_with(['e', 'E'])).unwrap_or_default();
    format!("{digits}{exponent}").parse().or(digits.parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_scripts_print_them() {
        for (pattern, line, expected) in [
            ("val ([0-9.]+)", "train 1.5, val 0.25.", r#"{"m": 0.25}"#),
            ("val ([0-9.]+)", "val 2.5e-03, best val 1", r#"{"m": 0.0025}"#),
            ("val ([0-9.]+)", "val nan", r#"{"m": NaN}"#),
            ("val ([0-9.]+)", "train nan, val ...", "{}"),
            (r"(a|b) (?P<loss>\S+) (?<accuracy>\S+)", "a -2, 93%", r#"{"accuracy": 93.0, "loss": -2.0}"#),
        ] {
            assert_eq!(format!("{:?}", pattern.parse::<MetricPattern>().unwrap().find(line, "m")), expected);
        }
        assert!(["loss", "(1)(2)", "("].iter().all(|text| text.parse::<MetricPattern>().is_err()));
    }
}
