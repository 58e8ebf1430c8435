//! Identifies a warning by its name, with which a user can look it up or silence it.
//!
//! A warning reads `warning: PROBLEM [NAME]`, and may continue with a `hint:` line. The name is part of the text, so
//! that other crates and scripts need nothing from here. It has at least two words, and never changes. The manual's
//! tests find it in the source by its brackets, which must end a string literal or precede its `\n`.

use windlass_common::problem::Problem;

/// The environment variable with the comma-separated names of the warnings that are not shown.
pub const IGNORE_VARIABLE: &str = "WINDLASS_IGNORE_WARNINGS";

/// Puts a name, with its brackets, after the problem in a text that may have a hint.
pub fn with_name(text: &str, name: &str) -> String {
    let Problem { message, hints } = Problem::new(text);
    Problem { message: format!("{message} {name}"), hints }.lines()
}

/// Whether the user has silenced this warning.
pub fn is_ignored(warning: &str) -> bool {
    std::env::var(IGNORE_VARIABLE).is_ok_and(|names| is_among(warning, &names))
}

fn is_among(warning: &str, names: &str) -> bool {
    let message = Problem::new(warning).message;
    let name = message.strip_suffix(']').and_then(|problem| problem.rsplit_once(" ["));
    name.is_some_and(|(_, name)| names.split(',').any(|listed| listed.trim() == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_ends_the_problem() {
        assert_eq!(with_name("full", "[low-memory]"), "full [low-memory]");
        for text in ["full\nhint: wait", "full; hint: wait"] {
            assert_eq!(with_name(text, "[low-memory]"), "full [low-memory]\nhint: wait");
        }
    }

    #[test]
    fn only_the_whole_name_silences_a_warning() {
        let warning = "shape [2] is\ntoo large [low-memory]\nhint: use [1]";
        assert!(["low-memory", "other, low-memory ,"].iter().all(|names| is_among(warning, names)));
        assert!(!["", "low", "low-memory-use", "1", "2"].iter().any(|names| is_among(warning, names)));
        assert!(!is_among("it has no name", ""));
    }
}
