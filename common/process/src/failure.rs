//! Describes why a program failed, with a message, a hint and an exit code.
//!
//! `OrExit` converts any error into a `Failure`. `Failure::render` formats it for a terminal, with each hint
//! on its own line, while `Display` keeps hints inline for logs.

use std::fmt::{self, Display, Write};

use windlass_common::exit::{Exit, FailureKind};

use crate::files::open_files_hint;
use crate::message::sanitize_for_terminal;

/// Why a program failed.
#[derive(Debug)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// The problem, with its causes.
    pub error: anyhow::Error,
    /// The category of the failure, if it is one that callers handle specially.
    pub kind: Option<FailureKind>,
    /// Lines of context, such as the end of a log.
    pub details: Vec<String>,
    /// A suggestion for how the user can fix the problem.
    pub hint: Option<String>,
}

impl Failure {
    /// A failure with this message.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self::of(exit, anyhow::Error::msg(message.into()))
    }

    /// A failure caused by this error.
    pub fn of(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        Self { exit, error: error.into(), kind: None, details: Vec::new(), hint: None }
    }

    /// Creates a failure for invalid command-line usage.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Sets a suggestion for how the user can fix the problem.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Sets the kind.
    #[must_use]
    pub fn with_kind(self, kind: impl Into<Option<FailureKind>>) -> Self {
        Self { kind: kind.into(), ..self }
    }

    /// Sets the lines of context.
    #[must_use]
    pub fn with_details(self, details: Vec<String>) -> Self {
        Self { details, ..self }
    }

    /// The error and its causes on one line. A cause that the text already quotes is not repeated.
    pub fn message(&self) -> String {
        let mut text = String::new();
        for cause in self.error.chain().map(ToString::to_string) {
            if text.is_empty() {
                text = cause;
            } else if !text.contains(&cause) {
                let _ = write!(text, ": {cause}");
            }
        }
        text
    }

    /// The text for standard error: the problem, the details, then the hint.
    pub fn render(&self) -> String {
        let mut text = format!("error: {}\n", with_hint_lines(&sanitize_for_terminal(&self.message())));
        for line in &self.details {
            let _ = writeln!(text, "    {line}");
        }
        for hint in open_files_hint(&self.error).iter().chain(&self.hint) {
            let _ = writeln!(text, "hint: {}", with_hint_lines(&hint.replace(char::is_control, "\u{fffd}")));
        }
        text
    }
}

/// Moves each hint to a line of its own. Library errors write `problem; hint: remedy`, so that they stay on one
/// line in logs and JSON files.
pub fn with_hint_lines(message: &str) -> String {
    message.replace("; hint: ", "\nhint: ")
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message())?;
        self.hint.iter().try_for_each(|hint| write!(f, "; hint: {hint}"))
    }
}

impl std::error::Error for Failure {}

/// Turns an error into a [`Failure`].
pub trait OrExit<T> {
    /// Gives the error an exit code.
    ///
    /// # Errors
    /// If `self` is an error.
    fn or_exit(self, exit: Exit) -> Result<T, Failure>;

    /// Gives the error an exit code, and puts `context` before its message.
    ///
    /// # Errors
    /// If `self` is an error.
    fn or_fail(self, exit: Exit, context: impl Display) -> Result<T, Failure>;
}

impl<T, E: Into<anyhow::Error>> OrExit<T> for Result<T, E> {
    fn or_exit(self, exit: Exit) -> Result<T, Failure> {
        self.map_err(|error| Failure::of(exit, error))
    }

    fn or_fail(self, exit: Exit, context: impl Display) -> Result<T, Failure> {
        self.map_err(|error| Failure::of(exit, error.into().context(context.to_string())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_appears_once() {
        let failed =
            |context| Err::<(), _>(std::io::Error::other("no such file")).or_fail(Exit::Input, context);
        assert_eq!(failed("could not read x").unwrap_err().message(), "could not read x: no such file");
        assert_eq!(failed("x: no such file").unwrap_err().message(), "x: no such file");
    }

    #[test]
    fn hints_get_their_own_line() {
        let failure = Failure::usage("it broke").with_details(vec!["log".into()]).with_hint("fix it");
        assert_eq!(failure.render(), "error: it broke\n    log\nhint: fix it\n");
        assert_eq!(Failure::usage("it broke; hint: fix it").render(), "error: it broke\nhint: fix it\n");
    }
}
