//! Checks the validation results that the coordinator logs.

use windlass_common::ids::{Step, WorkerId};
use windlass_common::wire::Validation;

use super::Oracle;

impl Oracle<'_> {
    pub(super) fn check_validation(&mut self, worker: WorkerId, validation: &Validation) {
        if !self.has_rounds() {
            // After a restart, a site may report on a lost model whose version number has been reused. Only
            // the site's latest result counts.
            self.since_restart.validations.retain(|&(_, site), _| site != worker);
        }
        let earlier = self.since_restart.validations.insert((validation.round, worker), validation.clone());
        assert_eq!(earlier, None, "{worker} validates a model twice");
    }

    pub(super) fn check_mean(&mut self, mean: &Validation, sites: u32, has_quorum: bool) {
        let round = mean.round;
        assert!(self.since_restart.summarized.insert(round), "round {round} is summarized twice");
        let results = self.since_restart.validations.iter().filter(|((of, _), _)| *of == round);
        let results = Vec::from_iter(results.map(|((_, worker), result)| (worker.index(), result)));
        let (mut examples, mut correct) = (0, 0.0);
        for &(site, result) in &results {
            let weight = self.config.sites[site].examples;
            examples += u64::from(weight);
            correct += f64::from(weight) * result.metric("accuracy").expect("every site reports it");
            // In fedbuff, shards may answer a pull with different versions.
            if self.has_rounds() {
                let expected = f64::from(self.model_at(Step(round))[0]);
                assert_eq!(
                    result.metric("loss"),
                    Some(expected),
                    "site {site} evaluated the wrong model for round {round}"
                );
            }
        }
        let accuracy = correct / examples as f64;
        assert_eq!(
            (sites as usize, mean.examples),
            (results.len(), examples),
            "the results of round {round}"
        );
        assert!(mean.metric("accuracy").is_some_and(|found| (found - accuracy).abs() < 1e-9), "{mean:?}");
        let trainers =
            results.iter().filter(|(site, _)| self.trainers().any(|trainer| trainer == *site)).count();
        assert_eq!(has_quorum, trainers >= self.quorum(), "whether a quorum has evaluated round {round}");
        if has_quorum && self.target.is_some_and(|target| accuracy >= target) {
            self.since_restart.last_round.get_or_insert(round);
            self.may_end_early = true;
        }
    }

    /// Checks that every site has evaluated every model. A validator may miss the first models, because the
    /// study starts without waiting for it.
    pub(super) fn check_all_validated(&self) {
        for site in 0..self.config.sites.len() {
            let rounds = self.since_restart.validations.keys().filter(|(_, worker)| worker.index() == site);
            let rounds = Vec::from_iter(rounds.map(|&(round, _)| round));
            let first = if self.is_trainer(site) { 0 } else { rounds.first().copied().unwrap_or(u64::MAX) };
            assert_eq!(
                rounds,
                Vec::from_iter(first..=self.rounds),
                "the models that site {site} has evaluated"
            );
        }
        assert_eq!(self.since_restart.summarized.len() as u64, self.rounds + 1, "the number of mean results");
    }
}
