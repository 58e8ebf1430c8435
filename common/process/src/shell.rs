//! Quotes arguments for commands that users copy into a shell.

use std::borrow::Cow;
use std::ffi::OsString;
use std::path::Path;

/// Quotes an argument if necessary. Control characters could manipulate the terminal, so they are escaped with the
/// `$'...'` syntax of bash, zsh and ksh.
pub fn word(text: &str) -> Cow<'_, str> {
    match shlex::try_quote(text) {
        Ok(quoted) if !text.contains(char::is_control) => quoted,
        _ => {
            let escape = |c: char| match c {
                '\'' | '\\' => format!("\\{c}"),
                c if c.is_ascii_control() => format!("\\{:03o}", u32::from(c)),
                c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
                c => c.into(),
            };
            format!("$'{}'", text.chars().map(escape).collect::<String>()).into()
        }
    }
}

/// Quotes a path if necessary.
pub fn path(path: &Path) -> String {
    word(&path.to_string_lossy()).into_owned()
}

/// The command line of this process, without the directory of the executable.
pub fn own_command_line() -> String {
    command_line(std::env::args_os().skip(1))
}

/// The command line of `windlass` with these arguments.
pub fn command_line(arguments: impl IntoIterator<Item = OsString>) -> String {
    let words = arguments.into_iter();
    words.fold("windlass".to_owned(), |line, argument| format!("{line} {}", path(argument.as_ref())))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_arguments_round_trip_through_bash() {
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
