//! Finds metrics in the lines that a script prints.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::LazyLock;

use regex_lite::{Captures, Regex};

/// The parts of a pattern that can contain a parenthesis: an escape, a class, and the start of a group.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\\.|\[\^?\]?(?:\[:\w+:\]|\\.|[^\]])*\]|(?<named>\(\?P?<\w+>)|\(\?|(?<unnamed>\()")
        .expect("it is valid")
});

/// The value of `--metric-pattern`.
#[derive(Clone, Debug)]
pub struct MetricPattern {
    typed: Regex,
    /// The same, but its groups also match `nan`, `inf` and a minus sign. With a pattern for digits alone, a run that
    /// diverges would end with its last good result.
    widened: Regex,
}

impl FromStr for MetricPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let typed = Regex::new(text).map_err(|error| error.to_string())?;
        let has_names = typed.capture_names().any(|name| name.is_some());
        if !has_names && typed.captures_len() != 2 {
            return Err(r"expected one group around the number, as in 'loss (\S+)', or named groups, as in 'loss (?<loss>\S+)'".into());
        }
        let widen = |token: &Captures| match token.name(if has_names { "named" } else { "unnamed" }) {
            Some(start) => format!(r"{}-?\b(?i:nan|inf)\b|-?", start.as_str()),
            None => token[0].to_owned(),
        };
        let widened = Regex::new(&TOKEN.replace_all(text, widen)).map_err(|error| error.to_string())?;
        Ok(Self { typed, widened })
    }
}

impl MetricPattern {
    /// The pattern as it was typed.
    pub fn as_str(&self) -> &str {
        self.typed.as_str()
    }

    /// Whether the groups name their metrics.
    pub fn has_names(&self) -> bool {
        self.typed.capture_names().any(|name| name.is_some())
    }

    /// The metrics in a line. A pattern without named groups finds the metric `unnamed`.
    pub fn find(&self, line: &str, unnamed: &str) -> BTreeMap<String, f64> {
        let unnamed = (!self.has_names()).then_some(unnamed);
        let found = numbers(&self.typed, line, unnamed);
        if found.is_empty() { numbers(&self.widened, line, unnamed) } else { found }
    }
}

fn numbers(pattern: &Regex, line: &str, unnamed: Option<&str>) -> BTreeMap<String, f64> {
    let mut found = BTreeMap::new();
    for captures in pattern.captures_iter(line) {
        for (name, group) in pattern.capture_names().zip(captures.iter()).skip(1) {
            if let Some((name, group)) = name.or(unnamed).zip(group)
                && let Some(value) = number(group.as_str(), &line[group.end()..])
            {
                found.entry(name.to_owned()).or_insert(value);
            }
        }
    }
    found
}

/// Parses a group, together with an exponent at the start of `rest`. Python prints small numbers that way.
fn number(group: &str, rest: &str) -> Option<f64> {
    let digits = group.trim().trim_end_matches(|c: char| c.is_ascii_punctuation());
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
            (r"\(val\) (?:[(x])?(\d+\.\d{4})", "(val) NaN", r#"{"m": NaN}"#),
            (r"(?<loss>\d\.\d+) (?<f1>[0-9.]+)", "-inf 0.5", r#"{"f1": 0.5, "loss": -inf}"#),
            ("val ([0-9.]+)", "val -0.5", r#"{"m": -0.5}"#),
            (r"val (\S+)", "[val -1e-3]", r#"{"m": -0.001}"#),
            ("val ([0-9.]+)", "val info", "{}"),
            ("val ([0-9.]+)", "train nan, val ...", "{}"),
            (r"(a|b) (?P<loss>\S+) (?<accuracy>\S+)", "a -2, 93%", r#"{"accuracy": 93.0, "loss": -2.0}"#),
        ] {
            assert_eq!(format!("{:?}", pattern.parse::<MetricPattern>().unwrap().find(line, "m")), expected);
        }
        assert!(["loss", "(1)(2)", "("].iter().all(|text| text.parse::<MetricPattern>().is_err()));
    }
}
