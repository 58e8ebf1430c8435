//! Pads training steps to the durations that the plan specifies, so that comparisons between modes do not
//! depend on the operating system's scheduler.
//!
//! `Emulation` samples each step's duration from the seed, the worker and the step number, and sleeps for the
//! part that the computation does not use. A `StepTimer` tracks one step, and can exclude time spent waiting
//! or encoding. A step that computes for longer than both its sampled duration and the mean is counted as an
//! overrun, and is never an error.
//!
//! A simulated run only counts the steps, because its clock draws the same durations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use windlass_common::ids::{Step, WorkerId};
use windlass_common::plan::{Heterogeneity, Plan};
use windlass_common::records::StepTimeOverruns;

use crate::client::{BlockingClient, Next, Timeline};
use crate::training::microseconds;

/// A measurement of the step time omits this many steps, in which libraries compile and allocate.
const WARM_UP_STEPS: u64 = 3;

/// Emulates a worker's speed by padding each step to a sampled duration.
#[derive(Debug)]
pub struct Emulation {
    /// The plan's settings for worker speeds, from which step durations are sampled.
    heterogeneity: Heterogeneity,
    seed: u64,
    worker: WorkerId,
    /// The number of workers in the plan.
    workers: u32,
    /// The index of the next step to finish, which determines its sampled duration.
    step: u64,
    /// The time by which earlier steps exceeded their sampled durations. Later steps sleep less to
    /// compensate.
    time_debt: Duration,
    /// The total time spent in steps, including the sleep that pads them.
    computing: Duration,
    /// Cumulative statistics on how often and how far steps have exceeded their emulated durations.
    overruns: StepTimeOverruns,
    /// See [`Plan::measured_steps_max`].
    measured_steps_max: Option<u64>,
    /// Reports the overruns to the coordinator.
    timeline: Option<Arc<Timeline>>,
}

/// Tracks the compute time of a step in progress.
#[derive(Debug)]
pub struct StepTimer {
    started_at: Instant,
    /// The step's sampled duration and the mean of its distribution, or `None` if step times are not
    /// emulated.
    planned: Option<(Duration, Duration)>,
    /// The value of [`Emulation::time_debt`] when the step began.
    time_debt: Duration,
    /// The time within this step that was not spent computing, and does not count toward its duration.
    excluded_time: Duration,
    /// The time slept so far to pad this step.
    sleep_time: Duration,
}

impl StepTimer {
    /// Excludes `time` from the step's duration, because the worker spent it waiting or encoding instead of
    /// computing.
    pub fn set_aside(&mut self, time: Duration) {
        self.excluded_time += time;
    }

    /// Sleeps until the fraction `progress` of the step's emulated duration has passed. Call this when the
    /// same fraction of the computation is done.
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
    /// Creates the emulation that the plan specifies for `worker`, starting at step `first`.
    pub fn new(plan: &Plan, worker: WorkerId, first: Step) -> Self {
        Self {
            heterogeneity: plan.heterogeneity,
            seed: plan.seed,
            worker,
            workers: plan.cluster.workers,
            step: first.0,
            measured_steps_max: plan.measured_steps_max(),
            ..Self::none()
        }
    }

    /// Creates the emulation for a built-in training loop whose first pull has returned `first`.
    pub(crate) fn of_worker(client: &BlockingClient, first: Next) -> Self {
        let step = if let Next::Step(step) = first { step } else { Step(0) };
        Self::new(client.plan(), client.worker(), step).reporting_to(client.timeline())
    }

    /// Creates an emulation that measures steps but never pads them.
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
            measured_steps_max: None,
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
        let planned = planned.filter(|_| self.heterogeneity.simulation.is_none()).map(|us| {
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

    /// Ends a step whose computation is done, by sleeping for the rest of its emulated duration. Returns the
    /// step's actual duration. A step that is never finished is not counted.
    ///
    /// A distribution such as the exponential sometimes yields a duration that is too short for any
    /// computation. The excess of such a step is deducted from the sleep of later steps, so that the total
    /// time matches the sum of the sampled durations.
    ///
    /// A step that computes for longer than both its sampled duration and the mean is an overrun. Later steps
    /// do not compensate for it, because that would temporarily turn a slow emulated worker into a fast one.
    pub fn finish(&mut self, timer: StepTimer) -> Duration {
        self.step += 1;
        if let Some((planned, mean)) = timer.planned {
            let counted = self.sleep_until_step_end(&timer, planned, mean);
            self.overruns += counted;
            self.timeline.iter().for_each(|timeline| timeline.add_overruns(counted));
        }
        let computed = timer.compute_time();
        self.computing += computed;
        if let Some(timeline) = self.timeline.as_ref().filter(|_| self.heterogeneity.simulation.is_some()) {
            timeline.stamps().count_step();
            if self.heterogeneity.step_time.is_none() && self.step > WARM_UP_STEPS {
                let lost_us = microseconds(computed);
                timeline.add_overruns(StepTimeOverruns { steps: 1, lost_us, ..StepTimeOverruns::default() });
                // The script must not go on while the next heartbeat ends the run.
                while self.measured_steps_max == Some(self.step - WARM_UP_STEPS) {
                    std::thread::park();
                }
            }
        }
        computed
    }

    /// Sleeps for the rest of a step, and returns that step's overrun statistics.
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
        StepTimeOverruns {
            steps: 1,
            overruns: is_overrun.into(),
            emulated_us: microseconds(planned),
            lost_us: microseconds(lost),
        }
    }

    /// Returns statistics on how closely the steps so far have matched their emulated durations.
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

    /// Returns a timer whose start is backdated by `ago`.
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
            // Each step computes for half a millisecond. One in five sampled durations is shorter than that.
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
        assert!(
            at.elapsed() >= Duration::from_millis(40),
            "expected a quarter of the 40 ms step after a 30 ms wait"
        );
        timer.reach(0.75);
        assert!(at.elapsed() >= Duration::from_millis(60));
        // Oversleeping does not count as computation.
        timer.reach(1.0);
        timer.sleep_time += Duration::from_millis(50);
        timer.started_at -= Duration::from_millis(50);
        emulation.finish(timer);
        assert_eq!(emulation.time_debt, Duration::ZERO);
        assert!(emulation.overruns().lost_us >= 50_000, "oversleeping counts as lost time");
        let (mut emulation, timer) = (Emulation { heterogeneity, ..Emulation::none() }, emulation.begin());
        let late = StepTimer {
            started_at: Instant::now() - Duration::from_millis(25),
            excluded_time: Duration::ZERO,
            ..timer
        };
        assert_eq!(
            late.remaining_sleep(0.5),
            Duration::ZERO,
            "a step that is behind schedule does not sleep"
        );
        let elapsed = emulation.finish(late);
        assert!(elapsed >= Duration::from_millis(40) && elapsed == emulation.computing(), "{elapsed:?}");
        // A step that is never finished is not counted.
        emulation.begin().reach(0.1);
        assert_eq!((emulation.step, emulation.computing()), (1, elapsed));
    }
}
