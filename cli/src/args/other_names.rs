//! Leads from the names that other programs give a flag to the flag here.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};

/// What training programs usually call a flag, and what it is here.
const OTHER_NAMES: [(&[&str], &str); 5] = [
    (
        &["--lr", "--learning-rate"],
        "the learning rate is '--rate'; where clients train by themselves, theirs is '--local-rate'",
    ),
    (
        &["--epochs", "--epoch", "--num-epochs"],
        "passes over the data are '--passes'; those of a client in its round are '--local-passes'",
    ),
    (&["--batch-size", "--bs"], "examples per step are '--batch'"),
    (&["--momentum"], "momentum is a setting of the optimizer: '--optimizer momentum:mu=0.9'"),
    (&["--output", "--output-dir", "--out-dir"], "what the run leaves goes to '--run-dir'"),
];

/// An error about a flag that has another name here says which, in place of the flag that is spelled most
/// alike.
pub(super) fn with_tip(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(given)) = error.get(ContextKind::InvalidArg) else { return error };
    let Some((_, tip)) = OTHER_NAMES.iter().find(|(names, _)| names.contains(&given.as_str())) else {
        // It would say that a misspelt flag may be given to a script.
        error.remove(ContextKind::Suggested);
        return error;
    };
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::Usage);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(*tip)]));
    error
}
