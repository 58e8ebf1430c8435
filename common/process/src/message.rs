//! Makes messages safe to print to a terminal, even if they quote arbitrary input.

use std::borrow::Cow;

/// The maximum length of a word in a message. Longer words have their middle elided, so that the rest of the
/// sentence stays visible.
const WORD_CHARS_MAX: usize = 300;
/// The numbers of characters retained at the start and at the end of a shortened word.
const HEAD_AND_TAIL_CHARS: (usize, usize) = (80, 40);

/// Shortens very long words, and replaces control characters other than newlines, which a terminal could
/// interpret as commands.
pub fn sanitize_for_terminal(message: &str) -> String {
    let plain = |c: char| if c.is_control() && c != '\n' { char::REPLACEMENT_CHARACTER } else { c };
    let text: String = message.chars().map(plain).collect();
    text.split_inclusive([' ', '\n']).map(shorten_word).collect()
}

fn shorten_word(word: &str) -> Cow<'_, str> {
    let length = word.chars().count();
    if length <= WORD_CHARS_MAX {
        return word.into();
    }
    let (beginning, end): (String, String) = (
        word.chars().take(HEAD_AND_TAIL_CHARS.0).collect(),
        word.chars().skip(length - HEAD_AND_TAIL_CHARS.1).collect(),
    );
    format!("{beginning}...{end}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_words_and_control_characters_are_sanitized() {
        let plain = "could not read runs/été: no such file\n  tip: look there";
        assert_eq!(sanitize_for_terminal(plain), plain);
        let long = format!("unknown model {}; try mlp", "é".repeat(5000));
        let cut = sanitize_for_terminal(&long);
        assert!(cut.starts_with("unknown model éé") && cut.ends_with("é; try mlp"), "{cut}");
        assert!(cut.chars().count() < 200, "{cut}");
        assert_eq!(sanitize_for_terminal("a\u{1b}[2Jb"), "a\u{fffd}[2Jb");
    }
}
