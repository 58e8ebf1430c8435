//! Computes gradients on a plan's data as a worker does, but without connecting to a server.
//!
//! `GradientWorkload` cycles through the `SampleBatches` and writes each result to a `ComputedGradient`. With
//! the factors codec, it encodes the gradient during the backward pass.

use std::hint::black_box;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::Path;

use anyhow::Context;
use windlass_common::codec::Codec;
use windlass_common::codec::factors::FactoredGradient;
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::layout::Layout;
use windlass_common::plan::Plan;
use windlass_worker::data::{self, BatchBuffer};
use windlass_worker::models::{self, FlatBuffers, LayerHooks, Model};
use windlass_worker_core::{Encoder, Payload};

/// Returns the number of compute threads per worker.
pub(crate) fn threads(plan: &Plan) -> NonZeroUsize {
    let threads = usize::try_from(plan.training.compute_threads).ok().and_then(NonZeroUsize::new);
    threads.unwrap_or(NonZeroUsize::MIN)
}

/// The number of batches to cycle through, so that the CPU cannot learn to predict where a single batch has
/// its zeros.
const BATCHES: usize = 16;

/// Sample batches drawn from the plan's data.
pub(crate) struct SampleBatches([BatchBuffer; BATCHES]);

impl SampleBatches {
    pub(crate) fn load(plan: &Plan) -> anyhow::Result<Self> {
        let path = Path::new(&plan.data.path);
        let loaded = data::load_for_plan(plan, path)
            .context("could not load the data, which the cost of a gradient depends on")?;
        data::check_input_shape(&plan.model.name, models::by_name(&plan.model.name)?.input(), &loaded)?;
        let owned = data::partition_for_worker(plan, loaded, WorkerId(0))?;
        let mut all = (0..plan.clients.count).flat_map(|client| owned.of(ClientId(client))).copied().cycle();
        let mut batches = Self(Default::default());
        for batch in &mut batches.0 {
            let indices: Vec<u32> = all.by_ref().take(plan.training.batch as usize).collect();
            owned.gather(&indices, batch);
        }
        Ok(batches)
    }
}

/// A computed gradient: its raw elements, or its encoded payloads if the codec sends weight gradients as
/// products of factors.
pub(crate) struct ComputedGradient {
    /// The gradient's elements before encoding.
    values: AlignedFloats,
    /// Encodes the gradient during the backward pass. `None` unless the codec is `Factors`.
    encoder: Option<Encoder>,
    /// The encoded gradient for each shard. Empty if there is no `encoder`.
    payloads: Vec<Payload>,
}

impl ComputedGradient {
    pub(crate) fn new(plan: &Plan, layout: &Layout) -> anyhow::Result<Self> {
        let encoder = || anyhow::Ok(Encoder::from_plan(plan, layout, &plan.placement()?));
        let encoder = (plan.codecs.push == Codec::Factors).then(encoder).transpose()?;
        Ok(Self { values: AlignedFloats::zeros(layout.total() as usize), encoder, payloads: Vec::new() })
    }

    /// Returns the gradient's elements before encoding.
    pub(crate) fn values(&self) -> &[f32] {
        &self.values
    }

    /// The payloads, if the codec encodes the gradient while it is computed.
    pub(crate) fn payloads(&self) -> Option<&[Payload]> {
        self.encoder.as_ref().map(|_| &self.payloads[..])
    }
}

/// Encodes a gradient while it is computed.
struct EncodingSink<'a> {
    encoder: &'a mut Encoder,
    /// The parameter and gradient buffers of the whole model.
    whole: FlatBuffers<'a>,
    /// The offset at which the encoded part of the gradient starts. Encoding proceeds from back to front.
    end: usize,
}

impl LayerHooks for EncodingSink<'_> {
    fn total(&self) -> usize {
        self.whole.total()
    }

    fn values(&mut self, range: Range<usize>, done: f64) -> Option<&[f32]> {
        self.whole.values(range, done)
    }

    fn loss(&mut self, loss: f32, done: f64) -> Option<()> {
        self.whole.loss(loss, done)
    }

    fn room(&mut self, range: Range<usize>, is_cut: bool) -> (&[f32], &mut [f32]) {
        self.whole.room(range, is_cut)
    }

    fn made(&mut self, from: usize, _: f64) {
        let (_, part) = self.whole.room(from..self.end, false);
        self.encoder.encode_part(from, part);
        self.end = from;
    }

    fn takes_product(&self, range: Range<usize>, terms: usize, columns: usize) -> bool {
        self.encoder.supports_product(range, terms, columns)
    }

    fn product(&mut self, range: Range<usize>, product: &FactoredGradient<'_>, _: f64) {
        self.end = range.start;
        self.encoder.encode_product(range, product);
    }
}

/// A benchmark workload that computes gradients, cycling through the sample batches.
pub(crate) struct GradientWorkload<'a> {
    model: Box<dyn Model>,
    batches: std::iter::Cycle<std::slice::Iter<'a, BatchBuffer>>,
}

impl<'a> GradientWorkload<'a> {
    pub(crate) fn new(plan: &Plan, examples: &'a SampleBatches) -> anyhow::Result<Self> {
        let model = models::with_threads(&plan.model.name, threads(plan))?;
        Ok(Self { model, batches: examples.0.iter().cycle() })
    }

    pub(crate) fn compute(&mut self, values: &[f32], gradient: &mut [f32]) {
        let batch = self.batches.next().expect("the batches repeat forever").batch();
        black_box(self.model.gradient(values, batch, gradient));
    }

    /// Computes the next gradient as a worker would, encoding it during the backward pass if the codec is
    /// `Factors`.
    pub(crate) fn compute_and_encode(&mut self, values: &[f32], computed: &mut ComputedGradient) {
        let Some(encoder) = &mut computed.encoder else { return self.compute(values, &mut computed.values) };
        let batch = self.batches.next().expect("the batches repeat forever").batch();
        encoder.begin_parts(ClientId(0), Step(0));
        let whole = FlatBuffers::new(values, &mut computed.values);
        let mut encoding = EncodingSink { encoder, whole, end: values.len() };
        black_box(self.model.gradient_with(&mut encoding, batch));
        // Drop the previous payloads first, so that their memory is reused for the new ones.
        computed.payloads.clear();
        computed.payloads = encoder.end_parts();
    }
}
