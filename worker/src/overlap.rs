//! Lets a gradient be computed while its values still come, and be sent while it is computed.
//!
//! No result depends on this, so the core knows nothing of it. `Model::gradient_with` asks for the values of
//! each layer before its forward pass. After each layer's gradient it says that everything from there on is
//! final. So the header of such a push names its slices from the last to the first.
//!
//! The gradient is given up if the connection breaks, if shards show values for different steps, or if the
//! exchange ends at another step than it began with. The step is then computed again from whole values. A
//! gradient is pushed only after the exchange before it has ended, so its base is the version of the values
//! that it was computed on. The computing thread copies each gradient and its values once for this.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;
use windlass_common::codec::Codec;
use windlass_common::codec::factors::Product;
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::Floats;
use windlass_common::plan::Plan;
use windlass_transport::Pool;
use windlass_worker_core::Encoder;

use crate::client::streaming::{GradientChunk, StreamedValues};
use crate::client::{BlockingClient, ClientError, Gradient, Next, POOLED_MODELS, SILENCE_MAX};
use crate::emulation::Begun;
use crate::models::Passes;

/// A gradient that takes less time is pushed whole when it is done, without a copy: there is little to hide
/// behind it. On one busy machine, where all processes share the cores, gradients of 6 ms made steps of 12.7
/// ms when pushed in parts, and of 8.9 ms when pushed whole.
const COMPUTED_MIN: Duration = Duration::from_millis(10);
/// A gradient that takes more time is pushed whole too. A peer gives up a push that stands still for three
/// times as long.
const COMPUTED_MAX: Duration = Duration::from_secs(SILENCE_MAX.as_secs() / 3);

/// Whether gradients of a plan that take this long are pushed in parts. The values that are pulled with them
/// then come whole, also those that have not changed.
pub fn is_in_parts(plan: &Plan, took: Duration) -> bool {
    is_allowed(plan) && pays(took)
}

fn pays(took: Duration) -> bool {
    (COMPUTED_MIN..=COMPUTED_MAX).contains(&took)
}

/// Several threads compute a gradient in one piece. Sufficient factors are far fewer bytes than the values
/// that they would overlap with.
fn is_allowed(plan: &Plan) -> bool {
    plan.training.overlap && plan.training.compute_threads == 1 && plan.codecs.push != Codec::Factors
}

/// What one worker needs to overlap computing with exchanging, and how long its thread did anything but
/// compute.
#[derive(Debug)]
pub(crate) struct Overlap {
    is_allowed: bool,
    /// Whether the push codec can encode a part of a gradient before the others are known.
    goes_in_parts: bool,
    /// Where the variables begin in the flat buffer.
    starts: Vec<usize>,
    pool: Pool,
    /// Whether it can encode a part as soon as it is made. Then a gradient never lies in memory as a whole.
    takes_parts: bool,
    /// Memory for a part until it is encoded.
    part: Floats,
    /// How long the last gradient took.
    computed: Option<Duration>,
    times: Times,
    /// When the last gradient that was pushed in parts was complete.
    pushed: Option<Instant>,
    /// Gradients that were pushed in parts.
    in_parts: u64,
    /// Gradients that were begun while their values were still coming, and then given up.
    given_up: u64,
}

/// Time of the computing thread that is no computation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Times {
    /// Waiting for shards.
    pub(crate) exchange: Duration,
    /// The part of it in which shards held a request back.
    pub(crate) held: Duration,
    /// Copying parts of gradients for the thread that encodes and sends them.
    pub(crate) copying: Duration,
}

impl Overlap {
    /// Nothing has been computed yet.
    pub(crate) fn new(plan: &Plan, values: usize) -> Self {
        let layout = plan.layout().expect("a checked plan has a layout");
        Self {
            is_allowed: is_allowed(plan),
            goes_in_parts: plan.codecs.push.is_elementwise(),
            starts: layout.ranges().map(|variable| variable.start).collect(),
            pool: Pool::new(POOLED_MODELS * 4 * values),
            takes_parts: Encoder::takes_parts(plan.codecs.push),
            part: Floats::default(),
            computed: None,
            times: Times::default(),
            pushed: None,
            in_parts: 0,
            given_up: 0,
        }
    }

    /// Notes how long a gradient took.
    pub(crate) fn computed(&mut self, took: Duration) {
        self.computed = Some(took);
    }

    /// Time of the computing thread that exchanges in parts have taken so far.
    pub(crate) fn times(&self) -> Times {
        self.times
    }

    /// The numbers of gradients that were pushed in parts, and of those that were given up since their values
    /// changed.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.in_parts, self.given_up)
    }

    /// Whether it pays to push the next gradient in parts.
    fn is_worth_it(&self) -> bool {
        self.is_allowed && self.computed.is_some_and(pays)
    }

    /// Waits until an exchange in parts has ended. Returns how the run goes on, and whether the values are
    /// those that were shown first.
    fn finish(
        &mut self,
        coming: StreamedValues,
        client: &mut BlockingClient,
        values: &mut [f32],
    ) -> (Result<Next, ClientError>, bool) {
        match coming.finish(values) {
            Ok((done, is_sound)) => {
                self.times.exchange = self.times.exchange.saturating_sub(done.encoding);
                self.times.held += self.pushed.map_or(Duration::ZERO, |pushed| done.hold.since(pushed));
                (client.done(done), is_sound)
            }
            Err(error) => (Err(error), false),
        }
    }

    /// Hands over a gradient, parts of which may have been sent, and waits until the next step is known. The
    /// values for that step may still be on their way.
    pub(crate) fn push(
        &mut self,
        pushing: Pushing,
        gradient: Gradient,
        client: &mut BlockingClient,
        values: &mut [f32],
    ) -> Result<(Next, Option<StreamedValues>), ClientError> {
        let waiting = Instant::now();
        self.pushed = Some(waiting);
        client.timeline().catches_up(waiting);
        self.in_parts += 1;
        let Pushing { tell, mut coming, .. } = pushing;
        // If the client has stopped, the end of the exchange says why.
        let _ = tell.send(GradientChunk::Whole(gradient));
        let next = match coming.step(values) {
            Some(step) => Ok((Next::Step(step), Some(coming))),
            None => self.finish(coming, client, values).0.map(|next| (next, None)),
        };
        self.times.exchange += waiting.elapsed();
        next
    }
}

/// The passes of one step. The forward pass waits for values that are on their way, and the backward pass
/// sends what it makes.
#[derive(Debug)]
pub(crate) struct Passing<'a> {
    pub(crate) overlap: &'a mut Overlap,
    pub(crate) client: &'a mut BlockingClient,
    pub(crate) values: &'a mut [f32],
    begun: Begun,
    step: Step,
    assigned: Arc<[ClientId]>,
    examples: u32,
    /// The values, if they are still on their way.
    coming: Option<StreamedValues>,
    /// The values that were asked for last.
    shown: Range<usize>,
    is_in_parts: bool,
    /// The whole gradient, unless it is encoded part by part.
    gradient: Option<Gradient>,
    /// The place in `Overlap::part` of what is made next.
    room: Range<usize>,
    /// The gradient is final from here on.
    from: usize,
    /// Whether each layer takes its share of the time, if a step's time is emulated.
    is_layered: bool,
    pushing: Option<Pushing>,
    /// How the run goes on, if the gradient is of no use.
    ended: Option<Result<Next, ClientError>>,
}

/// A gradient that has been computed.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one at a time")]
pub(crate) enum Computed {
    Whole(Gradient),
    /// It has been encoded part by part.
    Encoded,
    /// Parts of it may be on their way already.
    Pushing(Pushing, Gradient),
}

/// A push that has begun.
#[derive(Debug)]
pub(crate) struct Pushing {
    tell: UnboundedSender<GradientChunk>,
    /// The values that come in return.
    coming: StreamedValues,
    /// The gradient has been handed over from here on.
    from: usize,
}

impl<'a> Passing<'a> {
    /// Begins a step, with values at hand or on their way.
    pub(crate) fn new(
        overlap: &'a mut Overlap,
        client: &'a mut BlockingClient,
        values: &'a mut [f32],
        (step, begun, examples): (Step, Begun, u32),
        coming: Option<StreamedValues>,
    ) -> Self {
        let is_in_parts = overlap.is_worth_it();
        let is_layered = is_in_parts || coming.is_some();
        let assigned = Arc::clone(client.assigned());
        let (pushing, ended, from) = (None, None, values.len());
        let gradient = (is_in_parts || !overlap.takes_parts).then(|| client.gradient());
        Self {
            overlap,
            client,
            values,
            begun,
            step,
            assigned,
            examples,
            coming,
            shown: 0..0,
            is_in_parts,
            gradient,
            room: 0..0,
            from,
            is_layered,
            pushing,
            ended,
        }
    }

    /// Gives the gradient up. Returns how the run goes on: with whole values, unless it has ended.
    pub(crate) fn give_up(mut self) -> Result<Next, ClientError> {
        self.overlap.given_up += 1;
        if let Some(ended) = self.ended {
            return ended;
        }
        let coming = self.coming.take().expect("a gradient is given up for want of values that were to come");
        let waiting = Instant::now();
        let (next, _) = self.overlap.finish(coming, self.client, self.values);
        self.overlap.times.exchange += waiting.elapsed();
        next
    }

    /// Returns the step, which the caller has to end, and the gradient.
    pub(crate) fn done(self) -> (Begun, Computed) {
        assert_eq!(self.from, 0, "every part of the gradient was told");
        let computed = match (self.gradient, self.pushing) {
            (Some(gradient), Some(pushing)) => Computed::Pushing(pushing, gradient),
            (Some(gradient), None) => Computed::Whole(gradient),
            (None, _) => Computed::Encoded,
        };
        (self.begun, computed)
    }

    fn reach(&mut self, done: f64) {
        if self.is_layered {
            self.begun.reach(done);
        }
    }

    fn waited_since(&mut self, waiting: Instant) {
        let waited = waiting.elapsed();
        self.begun.set_aside(waited);
        self.overlap.times.exchange += waited;
    }

    /// Hands over what is final and has not been handed over, from the first variable on that begins at
    /// `from` or later.
    fn hand_over(&mut self, from: usize) {
        let Some(pushing) = self.pushing.as_mut().filter(|_| self.overlap.goes_in_parts) else { return };
        let Some(gradient) = &self.gradient else { return };
        let starts = &self.overlap.starts;
        let from = starts.get(starts.partition_point(|&start| start < from)).copied();
        let Some(from) = from.filter(|&from| from < pushing.from) else { return };
        let copying = Instant::now();
        let until = std::mem::replace(&mut pushing.from, from);
        let mut values = self.overlap.pool.take(until - from);
        values.copy_from_slice(&gradient[from..until]);
        let _ = pushing.tell.send(GradientChunk::Part { from, values });
        let copied = copying.elapsed();
        self.begun.set_aside(copied);
        self.overlap.times.copying += copied;
    }
}

impl Passes for Passing<'_> {
    fn total(&self) -> usize {
        self.values.len()
    }

    fn values(&mut self, range: Range<usize>, done: f64) -> Option<&[f32]> {
        self.reach(done);
        if let Some(coming) = &mut self.coming {
            let waiting = Instant::now();
            let is_there = coming.wait_for(range.end, self.values);
            self.waited_since(waiting);
            if !is_there {
                return None;
            }
        }
        self.shown = range.clone();
        Some(&self.values[range])
    }

    fn loss(&mut self, loss: f32, done: f64) -> Option<()> {
        self.reach(done);
        if let Some(coming) = self.coming.take() {
            // All values are there. Only now is it known how the exchange has ended.
            let waiting = Instant::now();
            let (next, is_sound) = self.overlap.finish(coming, self.client, self.values);
            self.waited_since(waiting);
            let is_as_begun = matches!(next, Ok(Next::Step(step)) if step == self.step);
            if !is_sound || !is_as_begun || *self.client.assigned() != self.assigned {
                self.ended = Some(next);
                return None;
            }
        }
        // A run that has diverged ends without this push.
        if self.is_in_parts && loss.is_finite() {
            let work = self.client.batch(self.examples, loss);
            match self.client.push_pull_in_parts(work, true) {
                Ok((tell, coming)) => {
                    self.pushing = Some(Pushing { tell, coming, from: self.values.len() });
                }
                Err(error) => {
                    self.ended = Some(Err(error));
                    return None;
                }
            }
        }
        Some(())
    }

    fn room(&mut self, range: Range<usize>, is_cut: bool) -> (&[f32], &mut [f32]) {
        let room = match &mut self.gradient {
            Some(gradient) => &mut gradient[range],
            None => {
                let (len, room) = match is_cut {
                    true => (self.values.len(), range),
                    false => (range.len(), 0..range.len()),
                };
                self.overlap.part.make(len);
                self.room = room.clone();
                &mut self.overlap.part[room]
            }
        };
        (&self.values[self.shown.clone()], room)
    }

    fn made(&mut self, from: usize, done: f64) {
        self.reach(done);
        let until = std::mem::replace(&mut self.from, from);
        if self.gradient.is_some() {
            return self.hand_over(from);
        }
        let encoding = Instant::now();
        let (is_first, part) = (until == self.values.len(), &mut self.overlap.part[self.room.clone()]);
        assert_eq!(part.len(), until - from, "what there was room for has been made");
        // If the client has stopped, the next push says so.
        let _ = self.client.encode_part(is_first, from, part);
        self.begun.set_aside(encoding.elapsed());
    }

    fn takes_product(&self, range: Range<usize>, terms: usize, columns: usize) -> bool {
        self.gradient.is_none() && self.client.takes_product(range, terms, columns)
    }

    fn product(&mut self, range: Range<usize>, product: &Product<'_>, done: f64) {
        self.reach(done);
        assert_eq!(range.end, self.from, "what is behind it has been made");
        self.from = range.start;
        let encoding = Instant::now();
        let _ = self.client.encode_product(range, product);
        self.begun.set_aside(encoding.elapsed());
    }
}
