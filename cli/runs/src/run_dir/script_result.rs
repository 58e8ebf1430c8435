//! Takes over the final model that worker 0 of a script leaves in the run directory.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};

use super::MODEL_FILE;

/// The script's complete model. The servers have only its trained tensors, and those only in f32.
pub const STATE_DICT_FILE: &str = "state_dict.safetensors";
/// Exists if the script's final model is not the one that the servers have.
const OTHER_MODEL_FILE: &str = "other-model";

/// Whether the servers' parameters are not the final model, so that their metrics are not its metrics.
pub fn is_other_model(run: &Path) -> bool {
    run.join(OTHER_MODEL_FILE).exists()
}

/// Replaces the servers' final model with the script's, if both exist.
///
/// # Errors
/// If the file cannot be replaced.
pub fn adopt(run: &Path) -> Outcome<()> {
    let (state_dict, model) = (run.join(STATE_DICT_FILE), run.join(MODEL_FILE));
    // The servers' file marks the run as complete.
    if !model.exists() {
        return Ok(());
    }
    if state_dict.exists() {
        File::open(&state_dict)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(&state_dict, &model))
            .and_then(|()| windlass_checkpoint::sync_parent(&model))
            .or_fail(Exit::System, format!("could not write {}", model.display()))?;
    }
    clear(run)
}

/// Removes what a script has left.
///
/// # Errors
/// If a file cannot be removed.
pub fn clear(run: &Path) -> Outcome<()> {
    for file in [STATE_DICT_FILE, OTHER_MODEL_FILE].map(|name| run.join(name)) {
        match fs::remove_file(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.or_fail(Exit::System, format!("could not remove {}", file.display()))?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_dict_replaces_only_the_model_of_a_complete_run() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path();
        let write = |name: &str| fs::write(run.join(name), name).unwrap();
        let model = || fs::read_to_string(run.join(MODEL_FILE)).ok();
        write(STATE_DICT_FILE);
        adopt(run).unwrap();
        assert_eq!(model(), None);

        clear(run).unwrap();
        write(MODEL_FILE);
        adopt(run).unwrap();
        assert_eq!(model().as_deref(), Some(MODEL_FILE));

        [STATE_DICT_FILE, OTHER_MODEL_FILE, "final.state"].into_iter().for_each(write);
        assert!(is_other_model(run));
        adopt(run).unwrap();
        assert_eq!(model().as_deref(), Some(STATE_DICT_FILE));
        assert!(!is_other_model(run) && run.join("final.state").exists());
    }
}
