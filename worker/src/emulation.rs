//! Makes steps last as long as the plan says, so that a comparison of modes does not depend on the system's
//! scheduler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use windlass_common::ids::{Step, WorkerId};
use windlass_common::plan::{Heterogeneity, Plan};
use windlass_common::records::Overruns;

use crate::client::Timeline;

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
    overdue: Duration,
    /// Time spent in steps, including the sleep that makes them last.
    computing: Duration,
    overruns: Overruns,
    /// Reports the overruns to the coordinator.
    timeline: Option<Arc<Timeline>>,
}

/// A step that has begun.
#[derive(Debug)]
pub struct Begun {
    at: Instant,
    /// How long the step is to take, and the mean of such times; `None` emulates no time.
    planned: Option<(Duration, Duration)>,
    /// The value of [`Emulation::overdue`] when the step began.
    overdue: Duration,
    /// Time since then that was not spent computing.
    aside: Duration,
    /// Time since then that was spent sleeping, so that the step lasts.
    slept: Duration,
}

impl Begun {
    /// Takes this much out of the step's time, because the worker was waiting or encoding and not computing.
    pub fn set_aside(&mut self, time: Duration) {
        self.aside += time;
    }

    /// To be called when this share of the step's computation is done. Sleeps until the same share of its
    /// time has passed.
    pub fn reach(&mut self, done: f64) {
        let rest = self.rest(done);
        if !rest.is_zero() {
            let before = Instant::now();
            std::thread::sleep(rest);
            self.slept += before.elapsed();
        }
    }

    /// How long [`Self::reach`] sleeps.
    fn rest(&self, done: f64) -> Duration {
        let planned = self.planned.map_or(Duration::ZERO, |(planned, _)| planned);
        let share = planned.saturating_sub(self.overdue).mul_f64(done.clamp(0.0, 1.0));
        share.saturating_sub(self.computed())
    }

    fn computed(&self) -> Duration {
        self.at.elapsed().saturating_sub(self.aside)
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
            overdue: Duration::ZERO,
            computing: Duration::ZERO,
            overruns: Overruns::default(),
            timeline: None,
        }
    }

    /// Reports overruns through the timeline of a client, so that they appear in the summary of the run.
    #[must_use]
    pub fn reporting_to(self, timeline: &Arc<Timeline>) -> Self {
        Self { timeline: Some(Arc::clone(timeline)), ..self }
    }

    /// Begins a step.
    pub fn begin(&self) -> Begun {
        let (at, step, worker, workers) = (Instant::now(), Step(self.step), self.worker, self.workers);
        let planned = self.heterogeneity.step_time_us(self.seed, worker, workers, step);
        let planned = planned.map(|us| {
            let mean = self.heterogeneity.mean_step_time_us(worker, workers, step).unwrap_or(us);
            (Duration::from_micros(us), Duration::from_micros(mean))
        });
        Begun { at, planned, overdue: self.overdue, aside: Duration::ZERO, slept: Duration::ZERO }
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
    pub fn finish(&mut self, begun: Begun) -> Duration {
        self.step += 1;
        if let Some((planned, mean)) = begun.planned {
            let counted = self.wait_out(&begun, planned, mean);
            self.overruns += counted;
            self.timeline.iter().for_each(|timeline| timeline.add_overruns(counted));
        }
        let computed = begun.computed();
        self.computing += computed;
        computed
    }

    /// The same as [`finish`](Self::finish).
    ///
    /// # Errors
    /// Never.
    #[deprecated(note = "use `finish`, since an overrun is counted and is not an error")]
    pub fn end(&mut self, begun: Begun) -> Result<Duration, StepTimeError> {
        Ok(self.finish(begun))
    }

    /// Sleeps for the rest of a step, and counts that step.
    fn wait_out(&mut self, begun: &Begun, planned: Duration, mean: Duration) -> Overruns {
        let took = begun.computed();
        let found = took.saturating_sub(begun.slept);
        let is_overrun = found > planned.max(mean);
        let deferred = if is_overrun { Duration::ZERO } else { found.saturating_sub(planned) };
        let rest = planned.saturating_sub(took);
        let caught_up = rest.min(self.overdue);
        self.overdue = self.overdue + deferred - caught_up;
        std::thread::sleep(rest - caught_up);
        let lost = begun.computed().saturating_sub(planned + deferred - caught_up);
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Overruns { steps: 1, overruns: is_overrun.into(), emulated_us: us(planned), lost_us: us(lost) }
    }

    /// How closely the steps so far have kept to their emulated times.
    pub fn overruns(&self) -> Overruns {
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
    fn earlier(emulation: &Emulation, ago: Duration) -> Begun {
        let begun = emulation.begin();
        Begun { at: begun.at - ago, ..begun }
    }

    #[test]
    fn a_step_lasts_as_long_as_it_should() {
        let step_time = Some("const:5ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, slow_workers: 1, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, worker: WorkerId(1), workers: 2, ..Emulation::none() };
        let begun = emulation.begin();
        assert!(emulation.finish(begun) >= Duration::from_millis(20), "the last worker is 4 times slower");
        assert_eq!((emulation.overruns().steps, emulation.overruns().emulated_us), (1, 20_000));
    }

    #[test]
    fn an_overrun_is_counted_and_does_not_shorten_later_steps() {
        let step_time = Some("const:20ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, ..Emulation::none() };
        let took = emulation.finish(earlier(&emulation, Duration::from_secs(1)));
        let Overruns { steps, overruns, emulated_us, lost_us } = emulation.overruns();
        assert_eq!((steps, overruns, emulated_us), (1, 1, 20_000));
        assert!((980_000..=took.as_micros() - 20_000).contains(&lost_us.into()), "{lost_us} us of {took:?}");
        assert!(emulation.finish(emulation.begin()) >= Duration::from_millis(20));
    }

    #[test]
    fn steps_are_not_counted_without_a_step_time() {
        let mut emulation = Emulation::none();
        emulation.finish(earlier(&emulation, Duration::from_secs(1)));
        assert_eq!(emulation.overruns(), Overruns::default());
    }

    #[test]
    fn times_that_are_too_short_are_made_up_for() {
        let step_time = Some("exp:2ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, ..Emulation::none() };
        let drawn: u64 =
            (0..200).filter_map(|step| heterogeneity.step_time_us(0, WorkerId(0), 1, Step(step))).sum();
        for _ in 0..200 {
            // Each step computes for half a millisecond. One draw in five is shorter.
            let begun = earlier(&emulation, Duration::from_micros(500));
            emulation.finish(begun);
        }
        let found = emulation.computing() + emulation.overdue;
        assert!(found >= Duration::from_micros(drawn), "{found:?} of {drawn} us");
        assert!(emulation.overdue < Duration::from_millis(5), "{:?}", emulation.overdue);
        assert_eq!(emulation.overruns().emulated_us, drawn);
    }

    #[test]
    fn a_share_of_a_step_lasts_as_large_a_share_of_its_time_beside_what_is_no_computation() {
        let step_time = Some("const:40ms".parse().unwrap());
        let heterogeneity = Heterogeneity { step_time, ..Heterogeneity::default() };
        let mut emulation = Emulation { heterogeneity, ..Emulation::none() };
        let mut begun = earlier(&emulation, Duration::from_millis(30));
        begun.set_aside(Duration::from_millis(30));
        let at = begun.at;
        begun.reach(0.25);
        assert!(at.elapsed() >= Duration::from_millis(40), "a quarter of 40 ms behind a wait of 30");
        begun.reach(0.75);
        assert!(at.elapsed() >= Duration::from_millis(60));
        // A sleep that lasts too long does not count as computation.
        begun.reach(1.0);
        begun.slept += Duration::from_millis(50);
        begun.at -= Duration::from_millis(50);
        emulation.finish(begun);
        assert_eq!(emulation.overdue, Duration::ZERO);
        assert!(emulation.overruns().lost_us >= 50_000, "but it is lost time");
        let (mut emulation, begun) = (Emulation { heterogeneity, ..Emulation::none() }, emulation.begin());
        let late = Begun { at: Instant::now() - Duration::from_millis(25), aside: Duration::ZERO, ..begun };
        assert_eq!(late.rest(0.5), Duration::ZERO, "what is late already does not sleep");
        let took = emulation.finish(late);
        assert!(took >= Duration::from_millis(40) && took == emulation.computing(), "{took:?}");
        // A step that is not ended does not count.
        emulation.begin().reach(0.1);
        assert_eq!((emulation.step, emulation.computing()), (1, took));
    }
}
