//! Tells all machines of a run why the first one has failed, since they would wait for it for long.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use windlass_common::exit::Exit;

use super::follow::LOOK;
use crate::error::Failure;
use crate::run_dir::write_whole;

/// The file in the run directory. The first machine removes it when it starts again.
const FILE: &str = "first-failure.json";

#[derive(Serialize, Deserialize)]
struct Word {
    launch: Option<String>,
    at: SystemTime,
    exit: u8,
    sentence: String,
}

/// Leaves word of a failure of the first machine. Whoever was told to end says nothing, since a scheduler may
/// start it again alone.
pub(super) fn leave(run: &Path, launch: Option<&str>, failure: &Failure) {
    if failure.exit == Exit::Interrupted {
        return;
    }
    let (launch, at) = (launch.map(str::to_owned), SystemTime::now());
    let word = Word { launch, at, exit: failure.exit.code(), sentence: failure.message() };
    // Without it the others wait until their deadline, and this machine fails for its own reason.
    if let (Ok(text), Ok(())) = (serde_json::to_string(&word), fs::create_dir_all(run)) {
        let _ = write_whole(run, FILE, &text);
    }
}

/// Removes the word of an earlier failure.
pub(super) fn withdraw(run: &Path) {
    let _ = fs::remove_file(run.join(FILE));
}

/// Waits for word that the first machine has failed in this launch. Where the launcher does not tell launches
/// apart, a word that is there from the beginning may be an earlier one's, and does not count.
pub(super) async fn heard(run: &Path, launch: Option<&str>) -> Failure {
    let read = || serde_json::from_str::<Word>(&fs::read_to_string(run.join(FILE)).ok()?).ok();
    let before = read().map(|word| word.at);
    loop {
        let is_new = |word: &Word| match launch {
            Some(launch) => word.launch.as_deref() == Some(launch),
            None => Some(word.at) != before,
        };
        if let Some(word) = read().filter(is_new) {
            let known = [Exit::Usage, Exit::Input, Exit::Network, Exit::System, Exit::Repeats];
            let exit = known.into_iter().find(|exit| exit.code() == word.exit).unwrap_or(Exit::Run);
            return Failure::new(exit, format!("the first machine has failed: {}", word.sentence));
        }
        sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_word_of_this_launch_is_heard_and_no_earlier_one() {
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path().join("run");
        let heard = |launch| timeout(Duration::from_secs(9), heard(&run, launch));
        leave(&run, Some("7.0"), &Failure::new(Exit::Interrupted, "told to end"));
        assert!(!run.exists());
        leave(&run, Some("7.0"), &Failure::new(Exit::Input, "x is no data"));
        let failure = heard(Some("7.0")).await.unwrap();
        assert_eq!(
            (failure.exit, &*failure.message()),
            (Exit::Input, "the first machine has failed: x is no data")
        );
        assert!(heard(Some("7.1")).await.is_err() && heard(None).await.is_err());
        let later = async {
            sleep(LOOK * 3).await;
            leave(&run, None, &Failure::new(Exit::System, "the disk is full"));
        };
        assert_eq!(tokio::join!(heard(None), later).0.unwrap().exit, Exit::System);
        withdraw(&run);
        assert!(heard(Some("7.0")).await.is_err());
    }
}
