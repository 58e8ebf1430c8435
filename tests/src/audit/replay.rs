//! Recomputes each shard's parameters from its records and the pushed gradients.

use std::collections::BTreeMap;

use windlass_common::codec::Codec;
use windlass_common::ids::{Examples, ShardId};
use windlass_common::plan::{ClientWeighting, Mode, StalenessScaling};
use windlass_common::wire::{Outcome, SettledPushRecord};

use super::assert_bitwise_eq;
use super::compensation::{compensation_lambda, find_stale_pushes};
use super::references::{self, ReferenceOracle};
use crate::cluster::{HistoryEntry, RecordedPush, RestoreSource, Run};
use crate::oracle::{self, OracleModel, weighted_mean};
use crate::problem::{Problem, train};

/// Asserts that each shard's parameters match a replay of its recorded pushes, and that each push was
/// computed on the base versions in its records.
///
/// # Panics
/// If either condition is violated.
pub fn assert_matches_replay(run: &Run, problem: &dyn Problem) {
    let initial = OracleModel::from_plan(&run.plan).parameters;
    let shards = (0..run.plan.cluster.shards()).map(ShardId);
    let replayed: Vec<_> = shards.clone().map(|shard| replay_shard(run, shard, &initial)).collect();
    for (shard, (versions, _)) in shards.clone().zip(&replayed) {
        // A run that failed has no result.
        if !run.parameters.is_empty() {
            let last = versions.last().expect("there is a first version");
            assert_bitwise_eq(
                &run.shard_elements(shard, &run.parameters),
                last,
                &format!("{shard} against its records"),
            );
        }
    }
    let mut steps = BTreeMap::new();
    for (shard, history) in run.histories.iter().enumerate() {
        for record in history.records().filter(|r| matches!(r.outcome, Outcome::Applied { .. })) {
            let pushed = find_push(run, record);
            assert_eq!(record.base, pushed.base_versions[shard], "{record:?} has the wrong base version");
            steps.insert((record.worker, record.incarnation, record.sequence), record.step);
        }
    }
    for ((worker, incarnation, sequence), step) in steps {
        let pushed = &run.gradients[&(worker, incarnation, sequence)];
        let mut values = vec![f32::NAN; initial.len()];
        for shard in shards.clone() {
            let (versions, references) = &replayed[shard.index()];
            let base = pushed.base_versions[shard.index()].index();
            scatter(run, shard, &references.at_version(versions, base), &mut values);
        }
        if !references::uses_patches(run.plan.codecs.pull) {
            for slice in run.placement.slices() {
                let start = run.layout.range(slice.variable).start + slice.start as usize;
                round_trip_codec(run.plan.codecs.pull, &mut values[start..start + slice.len as usize]);
            }
        }
        let computed = match run.plan.mode.local() {
            Some(local) => {
                train(problem, pushed.work.client, step, local.rate as f32, &values).pseudo_gradient
            }
            None => {
                let mut gradient = vec![0.0; values.len()];
                problem.gradient(worker, step, &values, &mut gradient);
                gradient
            }
        };
        let context = format!("what {worker} pushed for step {step}");
        assert_bitwise_eq(&pushed.computed, &computed, &context);
        assert_codec_error_bounded(run, pushed, &context);
    }
}

/// Replays one shard, computing each version from the previous one according to the mode's definition.
/// Returns the parameters at every version, and an oracle for the parameters that workers received.
fn replay_shard(run: &Run, shard: ShardId, initial: &[f32]) -> (Vec<Vec<f32>>, ReferenceOracle) {
    let model = OracleModel::new(run.shard_elements(shard, initial), run.plan.optimizer);
    let part = |r: &SettledPushRecord| run.shard_elements(shard, &find_push(run, r).decoded);
    let goal = run.plan.goal();
    let history = &run.histories[shard.index()];
    let stale = find_stale_pushes(&run.plan.mode, history);
    let lengths = run.placement.of_shard(shard).iter().map(|slice| slice.len as usize).collect();
    let references = ReferenceOracle::new(run.plan.codecs.pull, lengths);
    let step =
        |model: &mut OracleModel, pushes: &[&SettledPushRecord], applied: Examples, versions: &[Vec<f32>]| {
            let latest = versions.len() as u64 - 1;
            let position = goal.position(pushes[0].step, applied);
            let learning_rate = run.plan.schedule.rate(position, goal.total());
            let parts: Vec<Vec<f32>> = pushes.iter().map(|r| part(r)).collect();
            let weighted = |count: fn(&SettledPushRecord) -> u32| -> Vec<f32> {
                let weighted = pushes.iter().zip(&parts).map(|(r, part)| (count(r), part.as_slice()));
                weighted_mean(&weighted.collect::<Vec<_>>())
            };
            match &run.plan.mode {
                Mode::Sync { .. } => model.step(&weighted(|r| r.examples), learning_rate),
                Mode::Fedavg(fedavg) => {
                    let count = match fedavg.weights {
                        ClientWeighting::Examples => |r: &SettledPushRecord| r.examples,
                        ClientWeighting::Uniform => |_: &SettledPushRecord| 1,
                    };
                    model.step(&weighted(count), learning_rate);
                }
                &Mode::Async { scaling, .. } | &Mode::Ssp { scaling, .. } => {
                    assert_eq!(pushes.len(), 1, "each update must consist of exactly one push");
                    let (push, mut gradient) = (pushes[0], parts[0].clone());
                    if stale.compensated.contains(&(push.worker, push.sequence)) {
                        let lambda = compensation_lambda(&run.plan.mode)
                            .expect("a mode with compensated pushes has a lambda");
                        let now = &versions[latest as usize];
                        let then = references.at_version(versions, push.base.index());
                        for (i, g) in gradient.iter_mut().enumerate() {
                            *g += lambda * *g * *g * (now[i] - then[i]);
                        }
                    }
                    model.step(&gradient, scale_by_staleness(scaling, learning_rate, latest - push.base.0));
                }
                &Mode::Softsync { buffer, scaling, .. } | &Mode::Fedbuff { buffer, scaling, .. } => {
                    assert_eq!(pushes.len(), buffer as usize, "each update must consist of a full buffer");
                    let factors: Vec<f32> =
                        pushes.iter().map(|r| scale_by_staleness(scaling, 1.0, latest - r.base.0)).collect();
                    let mut sum: Vec<f32> = parts[0].iter().map(|x| factors[0] * x).collect();
                    for (part, factor) in parts.iter().zip(&factors).skip(1) {
                        sum.iter_mut().zip(part).for_each(|(sum, x)| *sum += factor * x);
                    }
                    sum.iter_mut().for_each(|sum| *sum /= buffer as f32);
                    model.step(&sum, learning_rate);
                }
                &Mode::Fedasync { scaling, .. } => {
                    assert_eq!(pushes.len(), 1, "fedasync must mix in exactly one push per update");
                    let mixing_weight = scale_by_staleness(scaling, learning_rate, latest - pushes[0].base.0);
                    let base = references.at_version(versions, pushes[0].base.index());
                    for (i, x) in model.parameters.iter_mut().enumerate() {
                        *x += mixing_weight * ((base[i] - parts[0][i]) - *x);
                    }
                }
            }
        };
    assert_images_match_replay(run, shard, &model, &references, &step);
    let (versions, _) = oracle::replay(model, history.records(), step);
    (versions, references)
}

/// Asserts that the parameters and optimizer state in each checkpoint or replica match a replay of the
/// records before it.
fn assert_images_match_replay(
    run: &Run,
    shard: ShardId,
    first: &OracleModel,
    references: &ReferenceOracle,
    step: &impl Fn(&mut OracleModel, &[&SettledPushRecord], Examples, &[Vec<f32>]),
) {
    let entries = run.histories[shard.index()].entries();
    for (at, entry) in entries.iter().enumerate() {
        let image = match entry {
            HistoryEntry::Image(image) => image,
            HistoryEntry::Restored {
                image: Some(image),
                from: RestoreSource::Primary | RestoreSource::Standby,
                ..
            } => image,
            _ => continue,
        };
        let records = entries[..at].iter().filter_map(|entry| match entry {
            HistoryEntry::Record(record) => Some(record),
            _ => None,
        });
        let (versions, model) = oracle::replay(first.clone(), records, step);
        let context = format!("{shard} in checkpoint {:?}", image.checkpoint);
        let floats = |bits: &[u32]| bits.iter().map(|b| f32::from_bits(*b)).collect::<Vec<f32>>();
        assert_bitwise_eq(&floats(&image.parameter_bits), &model.parameters, &context);
        if references::uses_patches(run.plan.codecs.pull) {
            let expected = references.at_version(&versions, versions.len() - 1);
            assert_bitwise_eq(
                &floats(&image.reference_bits),
                &expected,
                &format!("{context}, what workers were sent"),
            );
        }
        for (number, vector) in image.optimizer_state_bits.iter().enumerate() {
            let found = floats(vector);
            assert_bitwise_eq(
                &found,
                model.optimizer_state(number),
                &format!("{context}, vector {number} of the optimizer"),
            );
        }
        if !image.optimizer_state_bits.is_empty() {
            let updates = u64::from(model.updates());
            assert!(
                image.update_counts.iter().all(|u| *u == updates),
                "{context}: the update counts are {:?}, expected {updates}",
                image.update_counts
            );
        }
    }
}

pub(super) fn scale_by_staleness(scaling: StalenessScaling, learning_rate: f32, staleness: u64) -> f32 {
    match scaling {
        StalenessScaling::Inverse if staleness > 1 => learning_rate / staleness as f32,
        StalenessScaling::None | StalenessScaling::LookAhead | StalenessScaling::Inverse => learning_rate,
        other => learning_rate * other.factor(staleness),
    }
}

pub(super) fn find_push<'r>(run: &'r Run, r: &SettledPushRecord) -> &'r RecordedPush {
    let pushed = run.gradients.get(&(r.worker, r.incarnation, r.sequence));
    let pushed = pushed.unwrap_or_else(|| panic!("no worker computed {r:?}"));
    let work = pushed.work;
    assert_eq!((r.client, r.examples, r.work), (work.client, work.examples, work.work), "{r:?}");
    pushed
}

/// Encodes and decodes a slice's parameters in place, as a pull would.
fn round_trip_codec(codec: Codec, values: &mut [f32]) {
    let mut bytes = Vec::new();
    codec.encode_alone(values, &mut bytes);
    codec.decode_payload([values.len()], &bytes, values).expect("a freshly encoded payload is valid");
}

/// Asserts that the decoded gradient is within the codec's error bound of the computed one. Biased codecs are
/// skipped, because the residual that error feedback adds is unbounded.
fn assert_codec_error_bounded(run: &Run, pushed: &RecordedPush, context: &str) {
    let codec = run.plan.codecs.push;
    if codec.is_biased() {
        return;
    }
    for (start, (computed, sent)) in
        (0_usize..).step_by(64).zip(pushed.computed.chunks(64).zip(pushed.decoded.chunks(64)))
    {
        // Codec blocks are aligned to the start of each variable, so an element's block lies within this
        // chunk and its two neighbors.
        let around = &pushed.computed[start.saturating_sub(64)..(start + 128).min(pushed.computed.len())];
        let largest = around.iter().fold(0.0_f32, |largest, x| largest.max(x.abs()));
        for (computed, sent) in computed.iter().zip(sent) {
            let tolerance = match codec {
                Codec::F32 | Codec::Factors => 0.0,
                Codec::Bf16 => computed.abs() / 256.0,
                // Below the smallest normal f16 number, the absolute error no longer shrinks.
                Codec::F16 => computed.abs() / 2048.0 + 3e-8,
                // Allow one quantization step, plus the rounding error of 127 steps.
                _ => largest / 127.0 * 1.000_02,
            };
            assert!(
                (computed - sent).abs() <= tolerance,
                "{context}: {sent} was sent for {computed} as {codec}"
            );
        }
    }
}

/// Copies one shard's parameters to their positions in the full model.
fn scatter(run: &Run, shard: ShardId, part: &[f32], whole: &mut [f32]) {
    let mut at = 0;
    for slice in run.placement.of_shard(shard) {
        let (start, len) =
            (run.layout.range(slice.variable).start + slice.start as usize, slice.len as usize);
        whole[start..start + len].copy_from_slice(&part[at..at + len]);
        at += len;
    }
}
