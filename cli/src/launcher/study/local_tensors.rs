//! Completes a site's models with the tensors that its script keeps local.
//!
//! The script saves them for each global model that it holds (python/windlass/_state/_local_tensors.py).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use safetensors::SafeTensors;
use windlass_common::exit::Exit;
use windlass_common::wire::{ModelChoice, RunResult, RunState};
use windlass_process::{OrExit, Outcome, remark_once, shell};

const DIRECTORY: &str = "local";
const LATEST_FILE: &str = "latest.safetensors";
const SUFFIX: &str = ".safetensors";
/// How long after a round has closed a site may learn that its model is the best, possibly through combiners.
const RANKING_DELAY: Duration = Duration::from_secs(60);

/// Adds the local tensors of a run's directory, if it has any, to the file of this model.
pub(super) fn add_to(file: &Path, run: &Path, model: ModelChoice, round: u64) -> Outcome<()> {
    let latest = run.join(DIRECTORY).join(LATEST_FILE);
    if !latest.exists() {
        return Ok(());
    }
    let source = match model {
        ModelChoice::Final => {
            // If the run is extended, this model can become its best one.
            let copy = latest.with_file_name(format!("{round}{SUFFIX}"));
            fs::read(&latest)
                .and_then(|bytes| windlass_checkpoint::write_file(&copy, &[&bytes]))
                .or_fail(Exit::System, format!("could not write {}", copy.display()))?;
            latest
        }
        ModelChoice::Best => rounds(run).remove(&round).unwrap_or_else(|| {
            remark_once(&format!(
                "warning: this site has no local tensors from round {round}, so {} has its latest ones \
                 [missing-local-tensors]\n\
                 hint: evaluate that model before you use it",
                shell::path(&run.join(model.file_name()))
            ));
            latest
        }),
    };
    overlay(file, &source).or_fail(Exit::System, format!("could not add {} to the model", source.display()))
}

/// Updates the models after the script has exited, since it may have saved its tensors after they arrived. Retains only
/// the rounds that an extension of the run could need.
pub(super) fn settle(run: &Path, result: &RunResult, state: &RunState) -> Outcome<()> {
    result.models().try_for_each(|(model, round)| add_to(&run.join(model.file_name()), run, model, round))?;
    for (round, file) in rounds(run) {
        if result.models().all(|(_, delivered)| delivered != round) && !state.best_rounds.contains(&round) {
            let _ = fs::remove_file(file);
        }
    }
    Ok(())
}

/// During training, removes the rounds whose models can no longer become the best one.
pub(super) fn prune(run: &Path, best_rounds: &[u64]) {
    let age = |file: &Path| file.metadata().ok()?.modified().ok()?.elapsed().ok();
    let rounds = rounds(run);
    // The round after the next shows that the server has continued, whatever outage there was in between.
    for ((round, file), later) in rounds.iter().zip(rounds.values().skip(2)) {
        if !best_rounds.contains(round) && age(later) > Some(RANKING_DELAY) {
            let _ = fs::remove_file(file);
        }
    }
}

fn rounds(run: &Path) -> BTreeMap<u64, PathBuf> {
    let entries = fs::read_dir(run.join(DIRECTORY)).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            Some((entry.file_name().to_str()?.strip_suffix(SUFFIX)?.parse().ok()?, entry.path()))
        })
        .collect()
}

fn overlay(file: &Path, source: &Path) -> anyhow::Result<()> {
    let (model, local) = (fs::read(file)?, fs::read(source)?);
    let mut tensors = BTreeMap::from_iter(SafeTensors::deserialize(&model)?.tensors());
    let local = SafeTensors::deserialize(&local)?.tensors();
    if local.iter().all(|(name, tensor)| tensors.get(name) == Some(tensor)) {
        return Ok(());
    }
    tensors.extend(local);
    let metadata = SafeTensors::read_metadata(&model)?.1.metadata().clone();
    Ok(windlass_checkpoint::write_file(file, &[&safetensors::serialize(tensors, metadata)?])?)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn pruning_spares_the_best_rounds_and_those_that_may_not_be_ranked_yet() {
        let run = tempfile::tempdir().unwrap();
        fs::create_dir(run.path().join(DIRECTORY)).unwrap();
        for round in 7..14 {
            let file = fs::File::create(run.path().join(DIRECTORY).join(format!("{round}{SUFFIX}"))).unwrap();
            if round < 12 {
                file.set_modified(SystemTime::now() - 2 * RANKING_DELAY).unwrap();
            }
        }
        prune(run.path(), &[8]);
        assert_eq!(Vec::from_iter(rounds(run.path()).into_keys()), [8, 10, 11, 12, 13]);
    }
}
