//! Describes why a program failed, with a message, a hint and an exit code.

use std::fmt::{self, Display, Write};
use std::io::{self, ErrorKind};

use windlass_common::exit::{Exit, FailureKind};
use windlass_common::problem::Problem;

use crate::files::open_files_hint;
use crate::message::sanitize_for_terminal;

/// The result of a command, or of one of its steps.
pub type Outcome<T> = Result<T, Failure>;

/// Why a program failed.
#[derive(Debug)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// What the user is told.
    pub problem: Problem,
    /// The error that caused the failure, for callers that handle some of its types.
    pub error: anyhow::Error,
    /// The category of the failure, if it is one that callers handle specially.
    pub kind: Option<FailureKind>,
    /// Lines of context, such as the end of a log.
    pub details: Vec<String>,
}

impl Failure {
    /// A failure with this message.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self::of(exit, anyhow::Error::msg(message.into()))
    }

    /// A failure caused by this error. Its message includes each cause that the error does not already quote.
    /// A lack of memory or disk space is a system error, also while an input is read.
    pub fn of(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        let error = error.into();
        let causes = error.chain().map(ToString::to_string);
        let text = causes
            .reduce(|text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") });
        let mut problem = Problem::new(text.unwrap_or_default());
        problem.hints.extend(open_files_hint(&error));
        let is_lack =
            |cause: &io::Error| matches!(cause.kind(), ErrorKind::OutOfMemory | ErrorKind::StorageFull);
        let is_system =
            exit == Exit::Input && error.chain().filter_map(|cause| cause.downcast_ref()).any(is_lack);
        Self {
            exit: if is_system { Exit::System } else { exit },
            problem,
            error,
            kind: None,
            details: Vec::new(),
        }
    }

    /// Creates a failure for invalid command-line usage.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// The failure of a command that was stopped by Ctrl-C or SIGTERM.
    pub fn interrupted() -> Self {
        Self::new(Exit::Interrupted, "interrupted")
    }

    /// Adds a suggestion for how the user can fix the problem.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.problem.hints.push(hint.into());
        self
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

    /// What went wrong, without the hints.
    pub fn message(&self) -> String {
        self.problem.message.clone()
    }

    /// The text for standard error: the problem, the details, then the hint.
    pub fn render(&self) -> String {
        let mut text = format!("error: {}\n", sanitize_for_terminal(&self.problem.message));
        for line in &self.details {
            let _ = writeln!(text, "    {line}");
        }
        for hint in &self.problem.hints {
            let _ = writeln!(text, "hint: {}", hint.replace(char::is_control, "\u{fffd}"));
        }
        text
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.problem.fmt(f)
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
