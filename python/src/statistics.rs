//! Measures how a script's worker spends its time, and pads its steps if the plan emulates their duration.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use windlass_common::ids::Step;
use windlass_common::wire::{CallWork, WorkerReport};
use windlass_worker::client::{
    BlockingClient, ClientError, InPlaceReduce, OverlappedDevicePush, OverlappedPush, Work,
};
use windlass_worker::emulation::{Emulation, StepTimer};

/// Pads a script's steps to the duration that `--step-time` specifies.
#[derive(Debug)]
pub(crate) struct Pace {
    emulation: Emulation,
    begun: StepTimer,
    /// Whether each push ends a step. With `--sync-every` and in federated modes, the script reports its local steps
    /// instead.
    push_ends_step: bool,
    /// The waits for calls of process groups that no step has counted yet.
    group_waits: Duration,
}

impl Pace {
    pub(crate) fn new(client: &BlockingClient) -> Self {
        let emulation =
            Emulation::new(client.plan(), client.worker(), Step(0)).reporting_to(client.timeline());
        let plan = client.plan();
        let is_federated_script = plan.training.share.is_some() && plan.mode.local().is_some();
        let push_ends_step =
            plan.training.interval.is_none() && plan.mode.in_flight() == 1 && !is_federated_script;
        Self { begun: emulation.begin(), emulation, push_ends_step, group_waits: Duration::ZERO }
    }

    /// Excludes a wait for a process group from the current step.
    pub(crate) fn set_aside(&mut self, waited: Duration) {
        self.begun.set_aside(waited);
        self.group_waits += waited;
    }

    pub(crate) fn take_group_waits(&mut self) -> Duration {
        std::mem::take(&mut self.group_waits)
    }

    pub(crate) fn begin(&mut self) -> StepTimer {
        std::mem::replace(&mut self.begun, self.emulation.begin())
    }

    pub(crate) fn end(&mut self) {
        let begun = self.begin();
        self.emulation.finish(begun);
        self.begin();
    }
}

/// A connected client and its worker's statistics.
#[derive(Debug)]
pub(crate) struct Joined {
    /// A push that started during a backward pass. It must be dropped before the client, which waits for it.
    pub(crate) overlapped: Option<OverlappedPush>,
    /// The same for a push that a device encodes.
    pub(crate) overlapped_on_device: Option<OverlappedDevicePush>,
    /// The same for a reduce, with the work that it reports.
    pub(crate) reduce: Option<(InPlaceReduce, Option<CallWork>)>,
    pub(crate) client: BlockingClient,
    steps: u64,
    work: u64,
    /// The weight of the latest push.
    weight: u32,
    /// When the first pull and the latest push completed.
    pub(crate) began: Option<Instant>,
    ended: Instant,
    /// The time spent waiting for pushes. All other time counts as computation.
    pub(crate) waited: Duration,
    /// The parts of that time that the client does not measure: the transfers of process groups, and the waits for
    /// other workers.
    group_transfers: Duration,
    waited_for_peers: Duration,
}

impl Joined {
    pub(crate) fn new(client: BlockingClient) -> Self {
        let (began, ended, waited) = (None, Instant::now(), Duration::ZERO);
        Self {
            overlapped: None,
            overlapped_on_device: None,
            reduce: None,
            client,
            steps: 0,
            work: 0,
            weight: 1,
            began,
            ended,
            waited,
            group_transfers: waited,
            waited_for_peers: waited,
        }
    }

    /// Runs a request that is no push. Its time counts as waiting, and not as part of an emulated step.
    pub(crate) fn wait<T>(
        &mut self,
        pace: &Mutex<Pace>,
        work: Option<CallWork>,
        call: impl FnOnce(&mut BlockingClient) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let work = work.filter(|_| self.client.plan().is_averaging());
        if work.is_some_and(|work| work.is_step) {
            pace.lock().end();
        }
        let before = Instant::now();
        let result = call(&mut self.client)?;
        pace.lock().begun.set_aside(before.elapsed());
        if self.began.is_none() {
            // The first request waits for the run to start. Pushing runs start their clock with the first pull.
            self.began = self.client.plan().is_averaging().then(Instant::now);
            pace.lock().begin();
        } else if work.is_some() || !self.client.watch().stage().is_idle() {
            self.ended = Instant::now();
            self.waited += self.ended - before;
        }
        if let Some(work) = work {
            self.steps += u64::from(work.is_step);
            self.work += u64::from(work.examples);
        }
        Ok(result)
    }

    /// As [`wait`](Self::wait), for a request that ends only when other workers have got far enough.
    pub(crate) fn wait_for_peers(
        &mut self,
        pace: &Mutex<Pace>,
        call: impl FnOnce(&mut BlockingClient) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let before = self.waited;
        self.wait(pace, None, call)?;
        self.waited_for_peers += self.waited - before;
        Ok(())
    }

    /// Reports a step whose gradients were averaged in a process group. The clock starts when the first one ends.
    pub(crate) fn report_step(&mut self, pace: &Mutex<Pace>, work: CallWork) -> Result<(), ClientError> {
        let pace = &mut *pace.lock();
        pace.end();
        let waited = pace.take_group_waits();
        self.ended = Instant::now();
        match self.began {
            Some(_) => self.add_group_waits(waited),
            None => {
                self.began = Some(self.ended);
                self.client.watch().take_group_hold();
            }
        }
        self.steps += 1;
        self.work += u64::from(work.examples);
        self.client.report_step(work)
    }

    pub(crate) fn add_group_waits(&mut self, waited: Duration) {
        self.waited += waited;
        let held = self.client.watch().take_group_hold().min(waited);
        self.waited_for_peers += held;
        self.group_transfers += waited - held;
    }

    /// Starts the clock again, unless a step has been taken.
    pub(crate) fn exclude_setup(&mut self) {
        if self.steps == 0 {
            self.began = Some(Instant::now());
            (self.waited, self.group_transfers, self.waited_for_peers) = Default::default();
            self.client.watch().take_group_hold();
        }
    }

    /// Starts a further training. The time since the end of the last one does not count.
    pub(crate) fn resume(&mut self, pace: &Mutex<Pace>) {
        let now = Instant::now();
        self.began = self.began.map(|began| began + now.saturating_duration_since(self.ended.max(began)));
        self.ended = now;
        pace.lock().begin();
    }

    /// Describes a push. One without new examples, such as a second optimizer's, has the weight of the previous push.
    pub(crate) fn batch(&mut self, examples: u32, loss: f32) -> Work {
        // Each example counts once toward the weight, however many local epochs have repeated it.
        let epochs = self.client.plan().mode.local().map_or(1, |local| local.passes);
        self.weight = if examples == 0 { self.weight } else { examples.div_ceil(epochs) };
        Work { examples: self.weight, ..self.client.batch(examples, loss) }
    }

    /// Runs a push and updates the statistics. A background push does not count as waiting.
    pub(crate) fn push<T>(
        &mut self,
        work: u64,
        (pace, in_background): (&Mutex<Pace>, bool),
        call: impl FnOnce(&mut BlockingClient) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        // In the background, this would wait for the lock until the next emulated step has ended.
        if !in_background {
            if let pace @ Pace { push_ends_step: true, .. } = &mut *pace.lock() {
                pace.end();
            }
            self.add_group_waits(pace.lock().take_group_waits());
        }
        let before = Instant::now();
        let pushed = call(&mut self.client)?;
        self.ended = Instant::now();
        if !in_background {
            self.waited += self.ended - before;
            pace.lock().begin();
        }
        self.steps += 1;
        self.work += work;
        Ok(pushed)
    }

    /// The worker's statistics. The client adds its own network measurements.
    pub(crate) fn report(&self) -> WorkerReport {
        let active = self.began.map_or(Duration::ZERO, |began| self.ended.saturating_duration_since(began));
        WorkerReport {
            steps: self.steps,
            work: self.work,
            compute_us: micros(active.saturating_sub(self.waited)),
            active_us: micros(active),
            exchange_us: micros(self.group_transfers),
            peers_us: micros(self.waited_for_peers),
            ..WorkerReport::default()
        }
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros().try_into().unwrap_or(u64::MAX)
}
