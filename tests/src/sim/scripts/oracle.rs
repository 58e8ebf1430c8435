//! Generates the operations of an averaging script, and computes their expected results in one process
//! without chunks or shards.

use windlass_common::codec::{Codec, CodecScratch};
use windlass_common::ids::WorkerId;
use windlass_common::plan::Codecs;
use windlass_common::rng::{Rng, RngPurpose};

use super::config::{Config, pick, rng};
use super::rows::RowAction;
use crate::oracle::TableOracle;

/// One collective operation, with every participant's input in order of rank.
#[derive(Clone, Debug)]
pub(super) enum Action {
    /// A reduce that computes a weighted mean. If `work` is set, the inputs are gradients and their mean is
    /// subtracted from the parameters. `work` holds each participant's example count and whether the call
    /// counts as a step.
    Mean {
        inputs: Vec<(Vec<f32>, f64)>,
        work: Option<(Vec<u32>, bool)>,
        mean: Option<Vec<f32>>,
    },
    /// A `torch.distributed` all-reduce among some of the participants.
    Sum {
        members: Vec<WorkerId>,
        inputs: Vec<(Vec<f32>, f64)>,
        sum: Vec<f32>,
    },
    Gather {
        inputs: Vec<Vec<u8>>,
        receivers: Option<Vec<WorkerId>>,
    },
    /// A message from the first participant to the last, in a dedicated group.
    Message(Vec<u8>),
    /// A reduce that must fail, because the last participant passes a different number of elements than the
    /// others.
    Mismatch {
        elements: usize,
    },
}

/// An operation, and the state of the run after it.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    /// The index of the training stage that the operation belongs to.
    pub(super) training: usize,
    pub(super) participants: Vec<WorkerId>,
    /// The embedding table operation that accompanies a gradient reduce, if the run has tables.
    pub(super) rows: Option<RowAction>,
    /// The collective call to make, with its inputs and any expected result.
    pub(super) action: Action,
    /// Whether the script acts on this call's evaluation and checkpoint signals. With `publishes_state`, it
    /// publishes its state even without a signal.
    pub(super) follows_signals: bool,
    /// Whether the script publishes its state after this call even without a signal.
    pub(super) publishes_state: bool,
    /// The expected state of the run once the operation completes.
    pub(super) after: ExpectedState,
}

/// The expected parameters and tables, and the numbers of steps and examples that produced them.
#[derive(Clone, Debug)]
pub(super) struct ExpectedState {
    pub(super) parameters: Vec<f32>,
    pub(super) tables: Vec<TableOracle>,
    pub(super) steps: u64,
    pub(super) examples: u64,
}

/// All operations of a run, in order.
#[derive(Debug)]
pub(super) struct Oracle {
    pub(super) operations: Vec<Operation>,
    /// The expected state before the first operation.
    initial: ExpectedState,
}

impl Oracle {
    pub(super) fn new(config: &Config) -> Self {
        let (rng, elements) = (&mut rng(config.plan.seed, 1), config.tensor_lengths().iter().sum());
        let initial = ExpectedState {
            parameters: vec![0.0; elements],
            tables: TableOracle::all_from_plan(&config.plan),
            steps: 0,
            examples: 0,
        };
        let (mut operations, mut progress) = (Vec::new(), initial.clone());
        for (training, lengths) in
            config.operation_counts.iter().enumerate().filter(|_| config.plan.is_averaging())
        {
            let mut feedback = vec![(0, vec![0.0; elements]); lengths.len()];
            for index in 0..lengths.iter().copied().max().unwrap_or(0) {
                let ranks = (0..).map(WorkerId).zip(lengths).filter(|(_, length)| index < **length);
                let participants = Vec::from_iter(ranks.map(|(rank, _)| rank));
                let action = match rng.below(10) {
                    0 => random_exact_mean(config, rng, &participants),
                    4 if config.plan.summed_nodes().is_some() => {
                        random_all_reduce(config, rng, &participants)
                    }
                    1 => random_gather(rng, &participants),
                    2 if participants.len() > 1 => Action::Message(random_bytes(rng)),
                    3 if participants.len() > 1 => Action::Mismatch { elements: rng.below(600) as usize },
                    _ => random_gradient_step(config, rng, &participants, &mut feedback, &mut progress),
                };
                let (follows_signals, publishes_state) = (rng.below(5) > 0, rng.below(10) == 0);
                let has_rows =
                    config.plan.has_tables() && matches!(action, Action::Mean { work: Some(_), .. });
                let rows = has_rows.then(|| {
                    RowAction::sample_and_apply(
                        &config.plan,
                        operations.len() as u64,
                        &participants,
                        &mut progress.tables,
                    )
                });
                let after = progress.clone();
                operations.push(Operation {
                    training,
                    participants,
                    rows,
                    action,
                    follows_signals,
                    publishes_state,
                    after,
                });
            }
        }
        Self { operations, initial }
    }

    /// The state of the run before the operation with this index.
    pub(super) fn before(&self, index: usize) -> &ExpectedState {
        index.checked_sub(1).map_or(&self.initial, |last| &self.operations[last].after)
    }

    /// The state of the run at the end of a training stage.
    pub(super) fn after_training(&self, training: usize) -> &ExpectedState {
        self.before(self.operations.partition_point(|operation| operation.training <= training))
    }
}

fn random_bytes(rng: &mut Rng) -> Vec<u8> {
    let len = pick(rng, &[0, 0, 1, 16, 17, 150]);
    (0..len).map(|_| rng.bits() as u8).collect()
}

/// Generates one participant's elements and weight. Inputs with weight 0 are filled with NaN, which must not
/// affect the result.
fn random_input(rng: &mut Rng, len: usize) -> (Vec<f32>, f64) {
    let weight = pick(rng, &[0.0, 0.3, 1.0, 3.0, 7.0]);
    ((0..len).map(|_| if weight == 0.0 { f32::NAN } else { rng.unit() as f32 - 0.5 }).collect(), weight)
}

fn random_exact_mean(config: &Config, rng: &mut Rng, participants: &[WorkerId]) -> Action {
    let len = pick(rng, &[0, 1, 64, 65, 1500]);
    let inputs = Vec::from_iter(participants.iter().map(|_| random_input(rng, len)));
    Action::Mean { mean: Some(uncompressed_mean(config, participants, &inputs)), inputs, work: None }
}

fn random_gather(rng: &mut Rng, participants: &[WorkerId]) -> Action {
    let receivers = (rng.below(2) == 0).then(|| vec![pick(rng, participants)]);
    Action::Gather { inputs: participants.iter().map(|_| random_bytes(rng)).collect(), receivers }
}

/// Generates a gradient reduce and applies it to `progress`. `feedback` holds each worker's error feedback
/// state, which is its number of encoded gradients and its residual.
fn random_gradient_step(
    config: &Config,
    rng: &mut Rng,
    participants: &[WorkerId],
    feedback: &mut [(u64, Vec<f32>)],
    progress: &mut ExpectedState,
) -> Action {
    let (len, codecs) = (progress.parameters.len(), config.plan.codecs);
    let mut inputs = Vec::from_iter(participants.iter().map(|_| random_input(rng, len)));
    if rng.below(12) == 0 {
        inputs[0].0[rng.below(len as u64) as usize] = f32::INFINITY;
    }
    let overflows =
        inputs.iter().any(|(gradient, weight)| *weight > 0.0 && gradient.iter().any(|x| !x.is_finite()));
    let mean = (!overflows).then(|| {
        let sent = |(&rank, (gradient, weight)): (&WorkerId, &(Vec<f32>, f64))| {
            if *weight == 0.0 || codecs == Codecs::default() {
                return (gradient.clone(), *weight);
            }
            let (calls, residual) = &mut feedback[rank.index()];
            let is_biased = codecs.push.is_biased();
            let sum = Vec::from_iter(
                gradient.iter().zip(&*residual).map(|(g, e)| if is_biased { g + e } else { *g }),
            );
            let decoded = round_trip(config, codecs.push, (rank, *calls), &sum);
            (*calls, *residual) =
                (*calls + 1, sum.iter().zip(&decoded).map(|(sum, sent)| sum - sent).collect());
            (decoded, *weight)
        };
        let sent = Vec::from_iter(participants.iter().zip(&inputs).map(sent));
        if codecs == Codecs::default() {
            return uncompressed_mean(config, participants, &sent);
        }
        round_trip(config, codecs.pull, (WorkerId(0), 0), &weighted_mean(&sent, len))
    });
    progress
        .parameters
        .iter_mut()
        .zip(mean.iter().flatten())
        .for_each(|(parameter, mean)| *parameter -= mean);
    let (examples, is_step) =
        (Vec::from_iter(inputs.iter().map(|(_, weight)| *weight as u32)), rng.below(4) > 0);
    progress.steps += u64::from(is_step);
    progress.examples += u64::from(examples.iter().sum::<u32>());
    Action::Mean { inputs, work: Some((examples, is_step)), mean }
}

/// Encodes and decodes each tensor as a whole.
fn round_trip(config: &Config, codec: Codec, (rank, step): (WorkerId, u64), elements: &[f32]) -> Vec<f32> {
    let (mut decoded, mut start) = (vec![0.0; elements.len()], 0);
    for (variable, len) in (0..).zip(config.tensor_lengths()) {
        let (tensor, mut bytes) = (&elements[start..start + len], Vec::new());
        let purpose = RngPurpose::PushRounding { source: rank.0, variable, step };
        codec
            .prepare(tensor, config.plan.seed, purpose, &mut CodecScratch::default())
            .encode(0, tensor, &mut bytes);
        codec.decode(&bytes, &mut decoded[start..start + len]).expect("an encoding can be decoded");
        start += len;
    }
    decoded
}

fn random_all_reduce(config: &Config, rng: &mut Rng, participants: &[WorkerId]) -> Action {
    let (omitted, len) = (WorkerId(rng.below(6) as u32), pick(rng, &[1, 64, 205]));
    let members = Vec::from_iter(participants.iter().copied().filter(|&worker| worker != omitted));
    let inputs = Vec::from_iter(members.iter().map(|_| ((0..len).map(|_| rng.unit() as f32).collect(), 1.0)));
    let sum = (0..len).filter_map(|at| sum_by_node(config, &members, &inputs, at)).collect();
    Action::Sum { members, inputs, sum }
}

/// The weighted sum of one element: first within each node, and then over the nodes.
fn sum_by_node(config: &Config, workers: &[WorkerId], inputs: &[(Vec<f32>, f64)], at: usize) -> Option<f32> {
    let nodes = &config.plan.topology.nodes;
    let of_node = |node| {
        let own = workers
            .iter()
            .zip(inputs)
            .filter(|(worker, (_, weight))| nodes[worker.index()] == node && *weight > 0.0);
        own.map(|(_, (elements, weight))| *weight as f32 * elements[at]).reduce(|sum, term| sum + term)
    };
    (0..nodes.len() as u32).filter_map(of_node).reduce(|sum, term| sum + term)
}

fn uncompressed_mean(config: &Config, workers: &[WorkerId], inputs: &[(Vec<f32>, f64)]) -> Vec<f32> {
    let (len, total) = (inputs[0].0.len(), inputs.iter().map(|(_, weight)| weight).sum::<f64>() as f32);
    if config.plan.topology.nodes.is_empty() {
        return weighted_mean(inputs, len);
    }
    (0..len).map(|at| sum_by_node(config, workers, inputs, at).map_or(0.0, |sum| sum / total)).collect()
}

fn weighted_mean(inputs: &[(Vec<f32>, f64)], len: usize) -> Vec<f32> {
    let counted = Vec::from_iter(inputs.iter().filter(|(_, weight)| *weight > 0.0));
    if let [(only, _)] = counted[..] {
        return only.clone();
    }
    let total = counted.iter().map(|(_, weight)| weight).sum::<f64>() as f32;
    let terms = |at: usize| counted.iter().map(move |(elements, weight)| *weight as f32 * elements[at]);
    (0..len).map(|at| terms(at).reduce(|sum, term| sum + term).map_or(0.0, |sum| sum / total)).collect()
}
