//! Writes commands that can be copied into a shell.

use std::borrow::Cow;
use std::path::Path;

/// A word of a command, quoted if need be. Control characters, which could steer the terminal that the
/// command is shown on, are written as bash, zsh and ksh read them.
pub(crate) fn word(text: &str) -> Cow<'_, str> {
    match shlex::try_quote(text) {
        Ok(quoted) if !text.contains(char::is_control) => quoted,
        _ => {
            let plain = |c: char| match c {
                '\'' | '\\' => format!("\\{c}"),
                c if c.is_ascii_control() => format!("\\{:03o}", u32::from(c)),
                c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
                c => c.into(),
            };
            format!("$'{}'", text.chars().map(plain).collect::<String>()).into()
        }
    }
}

/// A path as a word of a command.
pub(crate) fn path(path: &Path) -> String {
    word(&path.to_string_lossy()).into_owned()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_what_was_written() {
        assert_eq!(word("runs/2nn-sync-1"), "runs/2nn-sync-1");
        for text in ["my run", "a'b\"c", "$HOME `ls` \\ ; | & *?", "été", "-x", "", "\u{1b}[2J'\\\t\u{9b}\n7"]
        {
            let written = word(text);
            assert!(!written.contains(char::is_control), "{written}");
            let read = Command::new("bash").args(["-c", &format!("printf %s {written}")]).output().unwrap();
            assert_eq!(String::from_utf8(read.stdout).unwrap(), text, "{written}");
        }
    }
}
