//! The script of an averaging run, which compares every result with the oracle's.

use windlass_common::blob::bytes_of_floats;
use windlass_common::ids::{Stage, WorkerId};
use windlass_common::kernels::elementwise::{ElementType, Reduction};
use windlass_common::plan::Cadence;
use windlass_common::wire::{CallWork, Reject, Signals};
use windlass_worker_core::collective::{Collective, Compressor, Gathered, InPlace, Reduce, Tensors};

use super::client::Client;
use super::oracle::{Action, Operation, Oracle};
use super::rows::check_downloads;
use crate::audit::assert_bitwise_eq;
use crate::pieces::lend;

/// Parses a saved script state into the index of the next operation and each worker's residuals.
pub(super) fn parse_state(state: &[u8]) -> (usize, Vec<&[u8]>) {
    let mut records = Vec::new();
    let mut rest = state;
    while let Some((len, later)) = rest.split_first_chunk() {
        let (record, later) = later.split_at(u32::from_le_bytes(*len) as usize);
        records.push(record);
        rest = later;
    }
    (records.pop().map_or(0, <[u8]>::len), records)
}

/// Encodes the script state as length-prefixed records. There is one record for each worker's residuals,
/// followed by one whose length is the number of completed operations.
fn encode_state(next: usize, workers: u32, residuals: &Gathered) -> Vec<u8> {
    let of = |rank| {
        residuals.contributions.iter().find(|(worker, _)| worker.0 == rank).map(|(_, own)| own.clone())
    };
    let records = (0..workers).map(|rank| of(rank).unwrap_or_default()).chain([vec![next as u8; next]]);
    records.flat_map(|record| [(record.len() as u32).to_le_bytes().to_vec(), record].concat()).collect()
}

pub(super) async fn run(mut client: Client<'_>, oracle: &Oracle) {
    let (config, rank) = (client.config, client.rank);
    let (parameters, state) = client.fetch().await;
    let (start, residuals) = parse_state(&state);
    assert_bitwise_eq(&parameters, &oracle.before(start).parameters, "the parameters of a restart point");
    client.gather(&[], None).await.expect("all workers start");
    for (training, lengths) in config.operation_counts.iter().enumerate() {
        let mut compressor = Compressor::new(config.plan.codecs.push, config.plan.seed, rank);
        let resumed = start.checked_sub(1).map(|last| oracle.operations[last].training);
        if resumed == Some(training) {
            compressor.restore(residuals[rank.index()]).expect("saved residuals are valid");
        }
        client.set_training(true);
        for (index, operation) in oracle.operations.iter().enumerate().skip(start) {
            if operation.training == training && operation.participants.contains(&rank) {
                perform(&mut client, oracle, index, &mut compressor).await;
            }
        }
        let (expected, longest) = (oracle.after_training(training), lengths.iter().max());
        let is_skipped = resumed.is_some_and(|resumed| training < resumed);
        if !is_skipped && lengths.iter().position(|length| Some(length) == longest) == Some(rank.index()) {
            client.observations.borrow_mut().published_examples = expected.examples;
            client.publish(&expected.parameters, None).await;
        }
        client.set_training(false);
        client.pass_barrier(Stage::of_training(training as u32)).await;
        if !is_skipped {
            assert_bitwise_eq(
                &client.fetch().await.0,
                &expected.parameters,
                "the parameters after a training",
            );
            check_downloads(&mut client, &expected.tables).await;
        }
        let idle = client.gather(&[rank.0 as u8], None).await.expect("idle workers make calls");
        assert_eq!(idle.contributions.len(), lengths.len(), "every idle worker takes part");
        if training + 1 < config.operation_counts.len() {
            client.pass_barrier(Stage::of_training(training as u32).next()).await;
        }
    }
    client.end((config.plan.seed / 3 + u64::from(rank.0)) % 3).await;
}

async fn perform(client: &mut Client<'_>, oracle: &Oracle, index: usize, compressor: &mut Compressor) {
    let operation = &oracle.operations[index];
    let Operation { participants, action, after, .. } = operation;
    let (rank, first, last) = (client.rank, participants[0], participants[participants.len() - 1]);
    let position = participants.iter().position(|&worker| worker == rank).expect("the rank participates");
    if let Some(rows) = &operation.rows {
        rows.perform(client, position, oracle.before(index)).await;
    }
    let (gathered, expected): (Gathered, Vec<Vec<u8>>) = match action {
        Action::Mean { inputs, work, mean } => {
            let note = |worker: &WorkerId| vec![index as u8; worker.index() * index % 5];
            let (elements, weight) = &inputs[position];
            // Only gradient tensors must be split identically on all workers.
            let lengths = match work {
                Some(_) => client.config.tensor_lengths(),
                None => {
                    vec![elements.len() / (2 + position), elements.len() - elements.len() / (2 + position)]
                }
            };
            let pieces = Vec::from_iter(lengths.iter().scan(0, |end, len| {
                *end += len;
                Some(&elements[*end - len..*end])
            }));
            let work = work.as_ref().map(|(all, is_step)| CallWork {
                examples: all[position],
                loss: 0.5,
                is_step: *is_step,
            });
            let input = Reduce {
                pieces: &pieces,
                precisions: &[],
                weight: *weight,
                note: &note(&rank),
                is_gradient: work.is_some(),
                work,
            };
            let (context, mut out) = (client.context(None, "averaging"), vec![7.0; elements.len()]);
            // Mix in-place and out-of-place reduces in the same call.
            let gathered = if work.is_some() && !(index + position).is_multiple_of(3) {
                let call = InPlace { lengths, precisions: Vec::new(), weight: *weight, work, residual: None };
                let (call, (lent, returned)) =
                    (Collective::reduce_in_place(context, call, compressor), lend(&pieces));
                let gathered = client.call_while_supplying(call, lent, input.note).await;
                out = returned.concat();
                gathered
            } else {
                client.call(Collective::reduce(context, input, &mut out, compressor)).await
            };
            let is_finite = out.iter().all(|x| x.is_finite());
            assert_eq!(gathered.as_ref().map(|gathered| gathered.is_finite), Ok(is_finite));
            match mean {
                Some(mean) => assert_bitwise_eq(
                    &out,
                    mean,
                    &format!("the mean of operation {index} on {rank} ({gathered:?})"),
                ),
                None => {
                    assert!(!is_finite, "{rank} did not observe the overflow");
                    client.count("script calls that overflow");
                }
            }
            (gathered.expect("the calls match"), participants.iter().map(note).collect())
        }
        Action::Gather { inputs, receivers } => {
            let gathered =
                client.gather(&inputs[position], receivers.clone()).await.expect("the calls match");
            let receives = receivers.as_ref().is_none_or(|receivers| receivers.contains(&rank));
            (gathered, inputs.iter().map(|bytes| if receives { bytes.clone() } else { Vec::new() }).collect())
        }
        Action::Message(bytes) if rank == first || rank == last => {
            let context = client.context(Some(&[first, last]), "sending");
            let call = Collective::gather(context, if rank == first { bytes } else { &[] }, Some(vec![last]));
            let received = client.call(call).await.expect("the calls match").contributions.remove(0).1;
            assert_eq!(received, if rank == last { &bytes[..] } else { &[] });
            return client.count("script messages");
        }
        Action::Message(_) => return,
        Action::Sum { members, inputs, sum } => {
            let Some(position) = members.iter().position(|&member| member == rank) else { return };
            let (context, mut data) =
                (client.context(Some(members), "adding"), bytes_of_floats(&inputs[position].0).to_vec());
            let tensors =
                Tensors::Combine { data: &mut data, element: ElementType::F32, reduction: Reduction::Sum };
            client.call(Collective::tensors(context, tensors, None)).await.expect("the calls match");
            assert!(data == bytes_of_floats(sum), "the sum of operation {index} on {rank}");
            return client.count("script all-reduces in subgroups");
        }
        Action::Mismatch { elements } => {
            let mut out = vec![0.0; if rank == last { 700 } else { *elements }];
            let (zeros, context) = (out.clone(), client.context(None, "averaging"));
            let input = Reduce {
                pieces: &[&zeros],
                precisions: &[],
                weight: 1.0,
                note: &[],
                is_gradient: false,
                work: None,
            };
            let failed = client.call(Collective::reduce(context, input, &mut out, compressor)).await;
            let is_named = matches!(failed, Err(Reject::CallMismatch { first: a, second: b, .. }) if (a, b) == (first, last));
            assert!(is_named, "{rank} expected a call mismatch, but got {failed:?}");
            return client.count("script mismatches");
        }
    };
    assert_eq!(
        gathered.contributions,
        Vec::from_iter(participants.iter().copied().zip(expected)),
        "operation {index}"
    );
    assert_eq!(gathered.steps.map(|steps| steps.0), Some(after.steps), "the steps after operation {index}");
    client.count("script calls");
    if participants.len() < client.config.plan.cluster.workers as usize {
        client.count("script calls without a worker");
    }
    check_signals(client, index, operation, gathered.signals);
    let Signals { evaluate, checkpoint, .. } = gathered.signals;
    let has_state = operation.publishes_state || (checkpoint && operation.follows_signals);
    let mut published = None;
    if has_state {
        let residuals = client.gather(&compressor.save(), Some(vec![first])).await.expect("the calls match");
        published = Some(encode_state(index + 1, client.config.plan.cluster.workers, &residuals));
    }
    if rank == first && (has_state || (evaluate && operation.follows_signals)) {
        client.observations.borrow_mut().published_examples = after.examples;
        if has_state && checkpoint {
            client.observations.borrow_mut().checkpointed_steps = after.steps;
        }
        client.publish(&after.parameters, published.as_deref()).await;
        if has_state && checkpoint {
            client.observations.borrow_mut().checkpointed_operation = index + 1;
        }
    }
}

/// Checks that all workers get the same signals, and that these follow the plan.
fn check_signals(client: &Client<'_>, index: usize, operation: &Operation, signals: Signals) {
    let (config, after, notes) = (client.config, &operation.after, &mut *client.observations.borrow_mut());
    if let Some(of_others) = notes.signals.insert(index, signals) {
        assert_eq!(signals, of_others, "the signals of operation {index}");
        return;
    }
    let every = config.plan.training.evaluate_every;
    assert_eq!(
        signals.evaluate,
        after.examples / every > notes.published_examples / every,
        "operation {index}"
    );
    let is_due = match config.plan.checkpoints.every {
        _ if config.requests_checkpoints => return,
        Cadence::Seconds(_) => return,
        Cadence::Steps(every) => after.steps >= notes.checkpointed_steps + every,
        Cadence::Never => false,
    };
    assert_eq!(signals.checkpoint, is_due, "the checkpoint signal of operation {index}");
}
