//! Replaces the words in a script's arguments that stand for a setting of its run.

use std::ffi::OsString;
use std::fmt::Display;

pub(crate) const LR: &str = "{lr}";
pub(crate) const RUN: &str = "{run}";
pub(crate) const SEED: &str = "{seed}";
pub(crate) const WORKERS: &str = "{workers}";
pub(crate) const PLACEHOLDER_HINT: &str =
    "put {lr} in the script's arguments, as in `-- python train.py --lr {lr}`";
/// The middle of the search for a script's learning rate, between the usual ones of Adam and of SGD.
pub(crate) const SCRIPT_LR: f64 = 0.01;

/// Where a placeholder occurs in a word, last first. `${seed}` is a variable of a shell or of Hydra instead.
fn positions(word: &str, placeholder: &str) -> Vec<usize> {
    word.rmatch_indices(placeholder).map(|(at, _)| at).filter(|&at| !word[..at].ends_with('$')).collect()
}

pub(crate) fn has(command: &[OsString], placeholder: &str) -> bool {
    command.iter().any(|word| !positions(&word.to_string_lossy(), placeholder).is_empty())
}

/// Whether a placeholder is the whole value of an argument, and so cannot be a part of the script's own template.
pub(crate) fn is_value(command: &[OsString], placeholder: &str) -> bool {
    command.iter().any(|word| word.to_string_lossy().split(['=', ' ']).any(|part| part == placeholder))
}

pub(crate) fn fill(command: &mut [OsString], placeholder: &str, value: impl Display) {
    for word in command {
        let mut text = word.to_string_lossy().into_owned();
        for at in positions(&text, placeholder) {
            text.replace_range(at..at + placeholder.len(), &value.to_string());
            *word = text.as_str().into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_occurrence_is_replaced_except_variables() {
        let mut command = ["{seed}", "é{seed}-{seed}", "name=${seed}", "{other}"].map(OsString::from);
        fill(&mut command, SEED, 12);
        assert_eq!(command, ["12", "é12-12", "name=${seed}", "{other}"]);
        assert!(!has(&command, SEED));
    }
}
