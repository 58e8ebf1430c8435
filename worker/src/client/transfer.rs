//! Transfers all parameters and a script's state between a worker and the shards.

use std::ops::Range;
use std::time::Duration;

use bytemuck::cast_slice;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use windlass_common::blob::even_part;
use windlass_common::embedding::Tables;
use windlass_common::ids::ShardId;
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::{
    Body, Codec, Constants, Fetch, PayloadSlice, PublicationId, STATE_BYTES_MAX, WorkCounts,
};

use super::control_stream::summarize;
use super::error::ClientError;
use super::pieces::PieceMap;
use super::route::{CallStream, ShardRouter};

/// The number of bytes copied at a time.
const PIECE_BYTES: usize = 1 << 20;
/// The maximum number of fetch attempts while a publication has reached only some shards. The attempts are
/// `REFETCH_DELAY` apart.
const REFETCHES_MAX: u32 = 50;
/// The delay before fetching again when the shards returned different publications.
const REFETCH_DELAY: Duration = Duration::from_millis(20);

/// Uploads each shard's part of a publication, without the slices in empty pieces. Returns the work counters
/// of shard 0.
pub(super) async fn upload(
    route: &ShardRouter,
    slice_map: &SliceMap,
    number: u64,
    (parameters, parameter_map): (&[&[f32]], &PieceMap),
    state: Option<&[&[u8]]>,
    tables: &Tables,
) -> Result<WorkCounts, ClientError> {
    let (has_state, state) = (state.is_some(), state.unwrap_or_default());
    let state_map = &PieceMap::new(state.iter().map(|piece| piece.len()));
    let state_bytes = has_state.then_some(state_map.total() as u64);
    let to_shard = |shard: ShardId| async move {
        let (mut pieces, mut omitted) = (Vec::new(), Vec::new());
        for slice in slice_map.shard_slices(shard.index()) {
            for (piece, at) in parameter_map.locate(slice.flat.clone()) {
                match parameters[piece].get(at) {
                    Some(elements) => pieces.push((slice.part, elements)),
                    None => omitted.push(slice.index as u32),
                }
            }
        }
        let narrowed = PayloadSlice::encode_exactly(&pieces);
        let mut parts: Vec<&[u8]> = match &narrowed {
            Some(bytes) => vec![bytes],
            None => pieces.iter().map(|(_, elements)| cast_slice(elements)).collect(),
        };
        let own_state = state_map.locate(even_part(state_bytes.unwrap_or(0), route.shards(), shard.0));
        parts.extend(own_state.map(|(piece, at)| &state[piece][at]));
        let payload_bytes = parts.iter().map(|part| part.len() as u64).sum();
        let mut retries = 0;
        loop {
            match upload_once(
                route,
                shard,
                Body::Upload { number, omitted: omitted.clone(), state_bytes, payload_bytes },
                &parts,
                tables,
            )
            .await
            {
                Err(error) => route.back_off(error, &mut retries).await?,
                counts => return counts,
            }
        }
    };
    let counts = route.unless_ended(try_join_all((0..route.shards()).map(ShardId).map(to_shard))).await?;
    Ok(counts[0])
}

async fn upload_once(
    route: &ShardRouter,
    shard: ShardId,
    body: Body,
    parts: &[&[u8]],
    tables: &Tables,
) -> Result<WorkCounts, ClientError> {
    let CallStream { mut requests, mut replies } = route.open(shard, false).await?;
    for (table, whole) in tables.iter() {
        for block in whole.snapshot_buckets(whole.spec().buckets_of(shard, route.shards())).blocks() {
            requests.send(Body::TableBlock { shard, table, block }, None).await?;
            route.record_progress();
        }
    }
    let pieces = parts.iter().flat_map(|part| part.chunks(PIECE_BYTES)).inspect(|_| route.record_progress());
    requests.send_in_pieces(body, pieces).await?;
    match replies.next().await? {
        Body::Uploaded { counts } => Ok(counts),
        other => Err(ClientError::protocol(shard, summarize(&other))),
    }
}

/// Fetches the parameters into `parameters`, and returns the script's state if `state` is true. Both come
/// from the same publication.
pub(super) async fn fetch(
    route: &ShardRouter,
    slice_map: &SliceMap,
    constants: &mut [Constants],
    parameters: Option<&mut [f32]>,
    state: bool,
    is_rounded: bool,
) -> Result<Vec<u8>, ClientError> {
    let wanted =
        &Fetch { parameters: parameters.is_some(), state, constants: Constants::default(), is_rounded };
    let target =
        &Mutex::new(FetchTarget { parameters: parameters.unwrap_or_default(), state: Vec::new(), constants });
    let from_shard = |shard: ShardId| async move {
        let mut retries = 0;
        loop {
            match fetch_once(route, slice_map, shard, wanted, target).await {
                Err(error) => route.back_off(error, &mut retries).await?,
                publication => return publication,
            }
        }
    };
    for _ in 0..REFETCHES_MAX {
        let found =
            route.unless_ended(try_join_all((0..route.shards()).map(ShardId).map(from_shard))).await?;
        if found.iter().all(|of_shard| *of_shard == found[0]) {
            let mut state = std::mem::take(&mut target.lock().state);
            state.truncate(found[0].1);
            return Ok(state);
        }
        tokio::time::sleep(REFETCH_DELAY).await;
    }
    Err(ClientError::protocol("the servers", "their shards hold different publications"))
}

/// The buffers that a fetch writes to.
struct FetchTarget<'a> {
    /// The caller's flat parameter buffer. Empty if no parameters are fetched.
    parameters: &'a mut [f32],
    /// The training script's serialized state, assembled from the shards' parts.
    state: Vec<u8>,
    /// Each shard's constants that `parameters` still holds.
    constants: &'a mut [Constants],
}

/// Fetches one shard's part. Returns the ID of the shard's publication and the total length of the state.
async fn fetch_once(
    route: &ShardRouter,
    slice_map: &SliceMap,
    shard: ShardId,
    wanted: &Fetch,
    target: &Mutex<FetchTarget<'_>>,
) -> Result<(PublicationId, usize), ClientError> {
    let CallStream { mut requests, mut replies } = route.open(shard, false).await?;
    let constants = target.lock().constants[shard.index()].clone();
    requests.send(Body::Fetch(Fetch { constants, ..*wanted }), None).await?;
    let (publication, omitted, total, found) = match replies.next().await? {
        Body::Fetched { publication, omitted, state_bytes: total @ ..=STATE_BYTES_MAX, payload_bytes } => {
            (publication, omitted, total, payload_bytes)
        }
        other => return Err(ClientError::protocol(shard, summarize(&other))),
    };
    let mut parts: Vec<(Codec, Range<usize>)> = Vec::new();
    for slice in slice_map.shard_slices(shard.index()).iter().filter(|_| wanted.parameters) {
        let constants = &mut target.lock().constants[shard.index()];
        if !(constants.contains(slice.part.slice) && omitted.binary_search(&(slice.index as u32)).is_ok()) {
            constants.remove(slice.part.slice);
            parts.push((wanted.codec_of(slice.part), slice.flat.clone()));
        }
    }
    let own_state = even_part(total, route.shards(), shard.0);
    let bytes = parts.iter().map(|(codec, range)| codec.bytes_max(range.len() as u64));
    if bytes.sum::<u64>() + own_state.len() as u64 != found {
        return Err(ClientError::protocol(shard, "the fetched parameters have the wrong length"));
    }
    if let FetchTarget { state, .. } = &mut *target.lock()
        && state.len() < total as usize
    {
        // Allocate instead of calling `resize`, because newly allocated zeroed memory is mapped only when it
        // is written.
        *state = vec![0; total as usize];
    }
    let mut buffer = vec![0; PIECE_BYTES.min(found as usize)];
    for (codec, range) in parts {
        for start in range.clone().step_by(PIECE_BYTES / 4) {
            let elements = (PIECE_BYTES / 4).min(range.end - start);
            let piece = &mut buffer[..codec.bytes_max(elements as u64) as usize];
            replies.payload(piece).await?;
            codec.decode_part(piece, elements, 0, &mut target.lock().parameters[start..start + elements]);
            route.record_progress();
        }
    }
    for start in own_state.clone().step_by(PIECE_BYTES) {
        let piece = &mut buffer[..PIECE_BYTES.min(own_state.end - start)];
        replies.payload(piece).await?;
        target.lock().state[start..start + piece.len()].copy_from_slice(piece);
        route.record_progress();
    }
    Ok((publication, total as usize))
}
