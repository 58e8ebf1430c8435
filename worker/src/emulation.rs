//! Makes steps last as long as the plan says, so that a comparison of modes does not depend on the system's
//! scheduler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use windlass_common::ids::{Step, WorkerId};
use windlass_common::plan::{Heterogeneity, Plan};
use windlass_common::records::StepTimeOverruns;

use crate::client::Timeline;

// Earlier names, which released programs may use.
#[doc(hidden)]
pub use self::StepTimer as Begun;

/// The error type of [`Emulation::end`], which custom workers may name. It is never returned: a step that
/// overruns its time is counted instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "step {step} took {found:?} to compute, longer than its emulated {planned:?} and the mean of {mean:?}"
)]
pub struct StepTimeError {
    /// The step, counted over all of this worker's steps.
    pub step: u64,
    /// Its emulated time.
    pub planned: Duration,
    /// The mean of the times that are drawn for such steps.
    pub mean: Duration,
    /// The time it took.
    pub found: Duration,
}

/// The emulated times of one worker's steps.
#[derive(Debug)]
pub struct Emulation {
    heterogeneity: Heterogeneity,
    seed: u64,
    worker: WorkerId,
    workers: u32,
    step: u64,
    /// Time by which steps were longer than drawn. Later steps sleep less to make up for it.
    time_debt: Duration,
    /// Time spent in steps, including the sleep that makes them last.
    computing: Duration,
    overruns: StepTimeOverruns,
    /// Reports the overruns to the coordinator.
    timeline: Option<Arc<Timeline>>,
}

/// A step that has begun.
#[derive(Debug)]
pub struct StepTimer {
    started_at: Instant,
    /// How long the step is to take, and the mean of such times; `None` emulates no time.
    planned: Option<(Duration, Duration)>,
    /// The value of [`Emulation::time_debt`] when the step began.
    time_debt: Duration,
    /// Time since then that was not spent computing.
    excluded_time: Duration,
    /// Time since then that was spent sleeping, so that the step lasts.
    sleep_time: Duration,
}

impl StepTimer {
    /// Takes this much out of the step's time, because the worker was waiting or encoding and not computing.
    pub fn set_aside(&mut self, time: Duration) {
        self.excluded_time += time;
    }

    /// To be called when this share of the step's computation is done. Sleeps until the same share of its
    /// time has passed.
    pub fn reach(&mut self, progress: f64) {
        let rest = self.remaining_sleep(progress);
        if !rest.is_zero() {
            let before = Instant::now();
            std::thread::sleep(rest);
            self.sleep_time += before.elapsed();
        }
    }

    /// How long [`Self::reach`] sleeps.
    fn remaining_sleep(&self, progress: f64) -> Duration {
        let planned = self.planned.map_or(Duration::ZERO, |(planned, _)| planned);
        let target_time = planned.saturating_sub(self.time_debt).mul_f64(progress.clamp(0.0, 1.0));
        target_time.saturating_sub(self.compute_time())
    }

    fn compute_time(&self) -> Duration {
        self.started_at.elapsed().saturating_sub(self.excluded_time)
    }
}

impl Emulation {
    /// Emulates the steps of this worker as the plan says. The first one has the number `first`.
    pub fn new(plan: &Plan, worker: WorkerId, first: Step) -> Self {
        Self {
            heterogeneity: plan.heterogeneity,
            seed: plan.seed,
            worker,
            workers: plan.cluster.workers,
            step: first.0,
            ..Self::none()
        }
    }

    /// Emulates nothing: steps take as long as they take.
    pub fn none() -> Self {
        Self {
            heterogeneity: Heterogeneity::default(),
            seed: 0,
            worker: WorkerId(0),
            workers: 1,
            step: 0,
            time_debt: Duration::ZERO,
            computing: Duration::ZERO,
            overruns: StepTimeOverruns::default(),
            timeline: None,
        }
    }

    /// Reports overruns through the timeline of a client, so that they appear in the summary of the run.
    #[must_use]
    pub fn reporting_to(self, timeline: &Arc<Timeline>) -> Self {
        Self { timeline: Some(Arc::clone(timeline)), ..self }
    }

    /// Begins a step.
    pub fn begin(&self) -> StepTimer {
        let (started_at, step, worker, workers) =
            (Instant::now(), Step(self.step), self.worker, self.workers);
        let planned = self.heterogeneity.step_time_us(self.seed, worker, workers, step);
        let planned = planned.map(|us| {
            let mean = self.heterogeneity.mean_step_time_us(worker, workers, step).unwrap_or(us);
            (Duration::from_micros(us), Duration::from_micros(mean))
        });
        StepTimer {
            started_at,
            planned,
            time_debt: self.time_debt,
            excluded_time: Duration::ZERO,
            sleep_time: Duration::ZERO,
        }
    }

    /// Ends a step when its computation is done. Sleeps until the step's time is over, and returns how long
    /// the step was. A step that is never ended does not count.
    ///
    /// A distribution such as the exponential one sometimes gives a time that is too short for any
    /// computation. The excess of such a step is taken from the sleep of later ones, so that the sum of the
    /// times is as drawn.
    ///
    /// A step that computes for longer than both its drawn time and the mean is an overrun. Later steps do not
    /// make up for it, because that would turn a slow emulated worker into a fast one for a while.
    pub fn finish(&mut self, timer: StepTimer) -> Duration {
        self.step += 1;
        if let Some((planned, mean)) = timer.planned {
            let counted = self.sleep_until_step_end(&timer, planned, mean);
            self.overruns += counted;
            self.timeline.iter().for_each(|timeline| timeline.add_overruns(counted));
        }
        let computed = timer.compute_time();
        self.computing += computed;
        computed
    }

    /// The same as [`finish`](Self::finish).
    ///
    /// # Errors
    /// Never.
    #[deprecated(note = "use `finish`, since an overrun is counted and is not an error")]
    pub fn end(&mut self, timer: StepTimer) -> Result<Duration, StepTimeError> {
        Ok(self.finish(timer))
    }

    /// Sleeps for the rest of a step, and counts that step.
    fn sleep_until_step_end(
        &mut self,
        timer: &StepTimer,
        planned: Duration,
        mean: Duration,
    ) -> StepTimeOverruns {
        let elapsed = timer.compute_time();
        let busy_time = elapsed.saturating_sub(timer.sleep_time);
        let is_overrun = busy_time > planned.max(mean);
        let deferred = if is_overrun { Duration::ZERO } else { busy_time.saturating_sub(planned) };
        let rest = planned.saturating_sub(elapsed);
        let caught_up = rest.min(self.time_debt);
        self.time_debt = self.time_debt + deferred - caught_up;
        std::thread::sleep(rest - caught_up);
        let lost = timer.compute_time().saturating_sub(planned + deferred - caught_up);
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        StepTimeOverruns {
            steps: 1,
            overruns: is_overrun.into(),
            emulated_us: us(planned),
            lost_us: us(lost),
        }
    }

    /// How closely the steps so far have kept to their emulated times.
    pub fn overruns(&self) -> StepTimeOverruns {
        self.overruns
    }

    /// Time spent in steps so far.
    pub fn computing(&self) -> Duration {
        self.computing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step that began this long ago.
    fn timer_started_ago(emulation: &Emulation, ago: Duration) -> StepTimer {
        let timer = emulation.begin();
        StepTimer { started_at: timer.started_at - ago, ..timer }
    }

    #[test]
    fn step_lasts_its_emulated_time() {
        let step_time = Some("const:5ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, slow_workers: 1, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, worker: WorkerId(1), workers: 2, ..Emulation::none() };
        let timer = emulation.begin();
        assert!(emulation.finish(timer) >= Duration::from_millis(20), "the last worker is 4 times slower");
        assert_eq!((emulation.overruns().steps, emulation.overruns().emulated_us), (1, 20_000));
    }

    #[test]
    fn an_overrun_is_counted_and_does_not_shorten_later_steps() {
        let step_time = Some("const:20ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, ..Emulation::none() };
        let elapsed = emulation.finish(timer_started_ago(&emulation, Duration::from_secs(1)));
        let StepTimeOverruns { steps, overruns, emulated_us, lost_us } = emulation.overruns();
        assert_eq!((steps, overruns, emulated_us), (1, 1, 20_000));
        assert!(
            (980_000..=elapsed.as_micros() - 20_000).contains(&lost_us.into()),
            "{lost_us} us of {elapsed:?}"
        );
        assert!(emulation.finish(emulation.begin()) >= Duration::from_millis(20));
    }

    #[test]
    fn steps_are_not_counted_without_a_step_time() {
        let mut emulation = Emulation::none();
        emulation.finish(timer_started_ago(&emulation, Duration::from_secs(1)));
        assert_eq!(emulation.overruns(), StepTimeOverruns::default());
    }

    #[test]
    fn later_steps_compensate_for_too_short_times() {
        let step_time = Some("exp:2ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, ..Emulation::none() };
        let sampled_us: u64 =
            (0..200).filter_map(|step| heterogeneity.step_time_us(0, WorkerId(0), 1, Step(step))).sum();
        for _ in 0..200 {
            // Each step computes for half a millisecond. One draw in five is shorter.
            let timer = timer_started_ago(&emulation, Duration::from_micros(500));
            emulation.finish(timer);
        }
        let found = emulation.computing() + emulation.time_debt;
        assert!(found >= Duration::from_micros(sampled_us), "{found:?} of {sampled_us} us");
        assert!(emulation.time_debt < Duration::from_millis(5), "{:?}", emulation.time_debt);
        assert_eq!(emulation.overruns().emulated_us, sampled_us);
    }

    #[test]
    fn partial_progress_sleeps_proportionally_excluding_waits() {
        let step_time = Some("const:40ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, ..Emulation::none() };
        let mut timer = timer_started_ago(&emulation, Duration::from_millis(30));
        timer.set_aside(Duration::from_millis(30));
        let at = timer.started_at;
        timer.reach(0.25);
        assert!(at.elapsed() >= Duration::from_millis(40), "a quarter of 40 ms behind a wait of 30");
        timer.reach(0.75);
        assert!(at.elapsed() >= Duration::from_millis(60));
        // A sleep that lasts too long does not count as computation.
        timer.reach(1.0);
        timer.sleep_time += Duration::from_millis(50);
        timer.started_at -= Duration::from_millis(50);
        emulation.finish(timer);
        assert_eq!(emulation.time_debt, Duration::ZERO);
        assert!(emulation.overruns().lost_us >= 50_000, "but it is lost time");
        let (mut emulation, timer) = (Emulation { heterogeneity, ..Emulation::none() }, emulation.begin());
        let late = StepTimer {
            started_at: Instant::now() - Duration::from_millis(25),
            excluded_time: Duration::ZERO,
            ..timer
        };
        assert_eq!(late.remaining_sleep(0.5), Duration::ZERO, "what is late already does not sleep");
        let elapsed = emulation.finish(late);
        assert!(elapsed >= Duration::from_millis(40) && elapsed == emulation.computing(), "{elapsed:?}");
        // A step that is not ended does not count.
        emulation.begin().reach(0.1);
        assert_eq!((emulation.step, emulation.computing()), (1, elapsed));
    }
}
