//! Separates what went wrong from what to do about it.

use std::fmt;

/// A message and its hints.
///
/// An error type writes `message; hint: remedy`, so that it stays on one line in logs, in JSON files and on the wire.
/// Only this type converts between that text and the two fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// What went wrong.
    pub message: String,
    /// What the user can do about it.
    pub hints: Vec<String>,
}

impl Problem {
    /// Reads the text of an error, in either of the forms that this type writes.
    pub fn new(text: impl ToString) -> Self {
        let text = text.to_string();
        let mut parts = text.split("; hint: ").flat_map(|part| part.split("\nhint: ")).map(str::to_owned);
        Self { message: parts.next().unwrap_or_default(), hints: parts.collect() }
    }

    /// The text for a person, with each hint on a line of its own.
    pub fn lines(&self) -> String {
        self.hints.iter().fold(self.message.clone(), |text, hint| format!("{text}\nhint: {hint}"))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.hints.iter().try_for_each(|hint| write!(f, "; hint: {hint}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_read_back() {
        let problem =
            Problem { message: "it broke; badly".into(), hints: vec!["fix it".into(), "wait".into()] };
        assert_eq!(problem.lines(), "it broke; badly\nhint: fix it\nhint: wait");
        assert_eq!([Problem::new(&problem), Problem::new(problem.lines())], [problem.clone(), problem]);
    }
}
