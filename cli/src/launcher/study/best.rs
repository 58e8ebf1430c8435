//! Keeps the files of the models that a run's ranking names.
//!
//! A candidate is saved before the ranking names it, and removed afterward, so a crash leaves the two consistent.

use std::fs;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::metric::Metric;
use windlass_common::plan::Plan;
use windlass_common::wire::Validation;
use windlass_process::{OrExit, Outcome, remark, remark_once, shell};
use windlass_runs::evaluation::warnings::unreported_metric;
use windlass_runs::run_dir::ranking::Ranking;
use windlass_runs::run_dir::{self, BEST_FILE, MODEL_FILE, SiteResults};

const CANDIDATES_DIRECTORY: &str = "candidates";

/// The best model of a run so far.
pub(super) struct BestModel {
    directory: PathBuf,
    chosen_metric: Option<Metric>,
    /// `None` until the sites have reported a metric that can rank models.
    pub(super) ranking: Option<Ranking>,
}

impl BestModel {
    pub(super) fn open(directory: &Path, plan: &Plan) -> Self {
        Self {
            directory: directory.to_owned(),
            chosen_metric: plan.metric.clone(),
            ranking: Ranking::load(directory),
        }
    }

    /// Ranks a model. If it becomes a candidate, `save` writes it to the given file.
    pub(super) fn consider(
        &mut self,
        round: u64,
        sites: SiteResults,
        save: impl FnOnce(&Path) -> Outcome<()>,
    ) -> Outcome<()> {
        let mean = Validation::mean(round, sites.values());
        let Some(mut ranking) = self.ranking.clone().or_else(|| self.first_ranking(&mean)) else {
            return Ok(());
        };
        let before = ranking.rounds();
        ranking.add(round, sites);
        if ranking.rounds().contains(&round) {
            run_dir::create(&self.directory.join(CANDIDATES_DIRECTORY))?;
            save(&self.file_of(round))?;
        } else if ranking.rounds() == before {
            return Ok(());
        }
        ranking.save(&self.directory)?;
        for beaten in before.into_iter().filter(|round| !ranking.rounds().contains(round)) {
            let _ = fs::remove_file(self.file_of(beaten));
        }
        let best = self.ranking.insert(ranking).best();
        self.publish(best)
    }

    /// Returns the round of the best model, unless that is the final one. Only then does its file remain.
    pub(super) fn finish(&self, final_round: u64) -> Outcome<Option<u64>> {
        let Some(mut rounds) = self.ranking.as_ref().map(Ranking::rounds) else { return Ok(None) };
        if rounds.contains(&final_round) {
            // The sites have validated the exact final model, whatever the codec is. An extension compares with it.
            let _ = fs::remove_file(self.file_of(final_round));
            run_dir::create(&self.directory.join(CANDIDATES_DIRECTORY))?;
            link(&self.directory.join(MODEL_FILE), &self.file_of(final_round))?;
        }
        let best = rounds.pop().filter(|&round| round != final_round);
        for round in rounds.into_iter().filter(|&round| round != final_round) {
            remark(&format!(
                "warning: the model after round {round} was validated by other sites than the best model, so \
                 the two could not be compared on all of them [partial-validation]\n\
                 hint: it is saved as {}",
                shell::path(&self.file_of(round))
            ));
        }
        self.publish(best).map(|()| best)
    }

    fn first_ranking(&self, mean: &Validation) -> Option<Ranking> {
        let metric = self.chosen_metric.clone().or_else(|| mean.default_metric()).unwrap_or_default();
        let Some(problem) = unreported_metric(&metric, [&mean.to_metrics()].into_iter()) else {
            return Some(Ranking::new(metric));
        };
        remark_once(&format!(
            "warning: no best model is saved so far, because {} [missing-metric]\n\
             hint: start a run with `--metric NAME:max` or `--metric NAME:min`",
            problem.replace(char::is_control, " ")
        ));
        None
    }

    /// Makes a candidate's file the best model, or removes the best model.
    fn publish(&self, round: Option<u64>) -> Outcome<()> {
        let best = self.directory.join(BEST_FILE);
        let candidate = round.map(|round| self.file_of(round));
        if candidate.as_ref().is_some_and(|candidate| !candidate.exists() && best.exists()) {
            // The candidates have been deleted, and this is the only copy.
            return Ok(());
        }
        let _ = fs::remove_file(&best);
        candidate.map_or(Ok(()), |candidate| link(&candidate, &best))
    }

    fn file_of(&self, round: u64) -> PathBuf {
        self.directory.join(CANDIDATES_DIRECTORY).join(format!("round-{round}.safetensors"))
    }
}

/// Gives a file a second name, or copies it if the file system cannot.
pub(super) fn link(from: &Path, to: &Path) -> Outcome<()> {
    fs::hard_link(from, to)
        .or_else(|_| windlass_checkpoint::write_file(to, &[&fs::read(from)?]))
        .or_fail(Exit::System, format!("could not copy {} to {}", from.display(), to.display()))
}
