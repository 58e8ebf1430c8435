//! Reports how far a study has come.
//!
//! A round can take hours, so an observer could not estimate the time left from the statuses that it has seen.

use std::collections::VecDeque;

use windlass_common::wire::{Phase, StudyProgress, Validation};

use crate::Time;
use crate::coordinator::{Coordinator, Effect};

/// The time left is estimated from this many rounds.
const RECENT_ROUNDS_MAX: usize = 8;

/// The durations and the validation result of a study's latest rounds.
#[derive(Debug, Default)]
pub(super) struct RecentRounds {
    /// When the open round began, or last lacked the sites to continue.
    began_at: Option<Time>,
    durations_s: VecDeque<f64>,
    validation: Option<Validation>,
}

impl RecentRounds {
    fn elapsed_s(&self, now: Time) -> Option<f64> {
        self.began_at.map(|began| now.0.saturating_sub(began.0) as f64 / 1e6)
    }

    fn close_round(&mut self, now: Time) {
        if self.durations_s.len() == RECENT_ROUNDS_MAX {
            self.durations_s.pop_front();
        }
        self.durations_s.extend(self.elapsed_s(now));
        self.began_at = Some(now);
    }

    /// Estimates the seconds that this many rounds still need, of which the first is open.
    fn left_s(&self, now: Time, rounds: u64) -> Option<f64> {
        if rounds == 0 || self.durations_s.is_empty() {
            return None;
        }
        let mean = self.durations_s.iter().sum::<f64>() / self.durations_s.len() as f64;
        Some(rounds as f64 * mean - self.elapsed_s(now)?.min(mean))
    }
}

impl Coordinator {
    /// Updates the progress with the effects of one event.
    pub(crate) fn track_study_progress(&mut self, effects: &[Effect]) {
        if self.plan.study.is_none() {
            return;
        }
        let recent = &mut self.federated.recent_rounds;
        for effect in effects {
            match effect {
                Effect::Started => recent.began_at = Some(self.now),
                Effect::StepClosed { .. } => recent.close_round(self.now),
                Effect::ValidationSummary { mean, has_quorum: true, .. } => {
                    recent.validation = Some(mean.clone());
                }
                _ => {}
            }
        }
        if self.federated.waiting_since.is_some() {
            recent.began_at = Some(self.now);
        }
    }

    pub(crate) fn study_progress(&self) -> Option<StudyProgress> {
        let (planned, closed) = (self.plan.study_rounds()?, self.step_tracker.open_step().0);
        let is_training = self.phase == Phase::Training && self.has_rounds_left() && !self.awaits_upstream();
        // A combiner does not know how many rounds its upstream server has planned.
        let is_predictable =
            is_training && self.federated.waiting_since.is_none() && !self.plan.is_combiner();
        let recent = &self.federated.recent_rounds;
        Some(StudyProgress {
            round: closed + u64::from(is_training),
            left_s: recent.left_s(self.now, planned.saturating_sub(closed)).filter(|_| is_predictable),
            validation: recent.validation.clone(),
            out_of_epochs: self.federated.out_of_epochs.iter().copied().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_counts_down_until_the_open_round_is_overdue() {
        let second = |seconds| Time(0).plus_seconds(seconds);
        let mut recent = RecentRounds { began_at: Some(second(100)), ..RecentRounds::default() };
        assert_eq!(recent.left_s(second(500), 5), None);
        recent.close_round(second(600));
        recent.close_round(second(1300));
        let left = [1300, 1400, 9000].map(|now| recent.left_s(second(now), 3));
        assert_eq!(left, [1800.0, 1700.0, 1200.0].map(Some));
    }
}
