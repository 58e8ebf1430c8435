//! Reads what a shard says, and puts values where they go.

use std::time::Duration;

use bytemuck::cast_slice_mut;
use rkyv::util::AlignedVec;
use windlass_common::codec::Patch;
use windlass_common::ids::{ClientId, ShardId, Version};
use windlass_common::plan::Codecs;
use windlass_common::slice_map::{SliceRange, SliceValues};
use windlass_common::wire::{self, Body, Codec, Part, Values, Wait};
use windlass_transport::{Connection, FrameReceiver, Pool};
use windlass_worker_core::{Pull, Reply};

use super::control_stream::brief;
use super::destination::ShardDestination;
use super::error::ClientError;
use super::silence::next_message;
use super::streaming::{Arrivals, ValuesChunk};
use super::timing::HeldTime;
use super::values_encoding::{self, ValuesEncoding};

/// What a shard has said.
#[derive(Debug)]
pub(crate) enum ShardReply {
    /// An answer, and if it ends a request for values how that was held.
    Reply(Reply, HeldTime),
    /// What has been left out of the pushes of a client, the shard's slices end to end.
    Recall { client: ClientId, values: Vec<f32> },
    /// A word of explanation.
    Word,
}

/// What comes from the shard.
#[derive(Debug)]
pub(crate) struct ShardReplies {
    shard: ShardId,
    connection: Connection,
    receiver: FrameReceiver,
    incoming: AlignedVec<16>,
    /// How long the shard may say nothing.
    silence: Duration,
    /// The version at hand when the last pull was made.
    have: Option<Version>,
    /// Whether its bytes are where those of the values go that were asked for, so that parts of them may be
    /// left out.
    in_place: bool,
    codecs: Codecs,
    /// The codec of the last pull.
    asked: Codec,
    /// What came last of each slice that is not floats.
    encoded: Vec<Vec<u8>>,
    /// The version whose bytes these are, if they are of one.
    encoded_version: Option<Version>,
}

impl ShardReplies {
    /// Reads the payload of rows.
    pub(super) async fn receive_rows(&mut self, rows: &mut [f32]) -> Result<(), ClientError> {
        self.receiver
            .payload(bytemuck::cast_slice_mut(rows))
            .await
            .map_err(|error| ClientError::lost(self.shard, error))
    }

    pub(crate) fn new(
        shard: ShardId,
        connection: Connection,
        receiver: FrameReceiver,
        codecs: Codecs,
        silence: Duration,
    ) -> Self {
        Self {
            shard,
            connection,
            receiver,
            incoming: AlignedVec::new(),
            silence,
            have: None,
            in_place: false,
            codecs,
            asked: codecs.pull,
            encoded: Vec::new(),
            encoded_version: None,
        }
    }

    /// Takes note of a pull, and returns it as it is sent. `stay` says whether its values go where those at hand
    /// are.
    pub(crate) fn expect(&mut self, Pull { step, have }: Pull, stay: bool) -> wire::Pull {
        let codec = self.codecs.of_pull(step);
        // The values at hand have been through the run's codec, and are no part of an answer in another.
        (self.asked, self.have) = (codec, have.filter(|_| codec == self.codecs.pull));
        self.in_place =
            stay && self.have.is_some() && (codec == Codec::F32 || self.encoded_version == self.have);
        wire::Pull { step, have: self.have, slices: Vec::new(), codec, in_place: self.in_place }
    }

    /// Reads one answer; values go where they belong. The shard has so many of them in all.
    pub(crate) async fn reply(
        &mut self,
        landing: &mut ShardDestination<'_>,
        all: usize,
    ) -> Result<ShardReply, ClientError> {
        let mut hold = HeldTime::default();
        let reply = match self.next().await? {
            Body::Held { sequence, .. } => Reply::Held { sequence },
            Body::Settled { sequence, outcome } => Reply::Settled { sequence, outcome },
            Body::Finished { held_us, .. } => {
                hold = HeldTime::of(held_us);
                Reply::Finished
            }
            Body::Rejected { reason, .. } | Body::Refused(reason) => Reply::Rejected(reason),
            Body::Values(values) => {
                hold = HeldTime::of(values.held_us);
                match landing {
                    ShardDestination::Places(places) => {
                        self.receive(&values, places, self.have.is_none()).await?
                    }
                    ShardDestination::Arrivals { parts, pool, to } => {
                        self.hand_on(&values, parts, pool, to).await?
                    }
                }
                let wire::Values { step, version, clients, .. } = values;
                Reply::Values { step, version, clients }
            }
            Body::CollectResiduals { checkpoint, next, all } => {
                Reply::CollectResiduals { checkpoint, next, all }
            }
            Body::RestoreResidual { client, payload_bytes } => {
                let expected = 4 * all as u64;
                if payload_bytes != expected || !self.codecs.push.is_biased() {
                    let what =
                        format!("the residual of {client} has {payload_bytes} bytes, expected {expected}");
                    return Err(ClientError::protocol(self.shard, what));
                }
                let mut values = vec![0.0; all];
                let read = self.receiver.payload(cast_slice_mut(&mut values)).await;
                read.map_err(|e| ClientError::lost(self.shard, e))?;
                return Ok(ShardReply::Recall { client, values });
            }
            Body::Waiting { step, wait } => {
                tracing::info!(shard = self.shard.0, step = step.0, "{}", in_words(&wait));
                return Ok(ShardReply::Word);
            }
            other => return Err(ClientError::protocol(self.shard, brief(&other))),
        };
        Ok(ShardReply::Reply(reply, hold))
    }

    /// Reads the payload of values into their places. `whole` says that each place must be filled.
    pub(crate) async fn receive(
        &mut self,
        values: &Values,
        places: &mut [SliceValues<'_>],
        whole: bool,
    ) -> Result<(), ClientError> {
        let (form, version) = self.begin(values, places.len(), whole)?;
        // Parts come in the order of the slices, so each is looked for behind the one before.
        let mut rest = places.iter_mut().enumerate();
        for part in &values.parts {
            let place = rest.find(|(_, (slice, _))| *slice == part.slice);
            let place = place.filter(|(_, (_, place))| place.len() as u64 == part.values);
            let (number, (_, place)) = place.ok_or_else(|| self.not_asked_for(part))?;
            match form {
                ValuesEncoding::Values(codec) => self.read(codec, part, number, place).await?,
                ValuesEncoding::Patches(patch, _) => {
                    values_encoding::apply(patch, self.patches(patch, form, part, number).await?, place);
                }
            }
        }
        self.encoded_version = version;
        Ok(())
    }

    /// Reads the payload of values and hands each slice on when it has come.
    async fn hand_on(
        &mut self,
        values: &Values,
        parts: &[SliceRange],
        pool: &Pool,
        to: &Arrivals,
    ) -> Result<(), ClientError> {
        let (form, version) = self.begin(values, parts.len(), self.have.is_none())?;
        let mut rest = parts.iter();
        let own = |part: &Part| rest.find(|own| own.part == *part).ok_or_else(|| self.not_asked_for(part));
        let slices = values.parts.iter().map(own).collect::<Result<Vec<_>, _>>()?;
        let shard = self.shard.index();
        let there = |next: usize| slices.get(next).map_or(usize::MAX, |slice| slice.flat.start);
        // Whoever does not listen any more hears from the exchange how it ended.
        let _ = to.send(ValuesChunk::Shown { shard, step: values.step, there: there(0) });
        for (i, SliceRange { part, index, flat, .. }) in slices.iter().enumerate() {
            let there = there(i + 1);
            let _ = to.send(match form {
                ValuesEncoding::Values(codec) => {
                    let mut values = pool.take(flat.len());
                    self.read(codec, part, *index, &mut values).await?;
                    ValuesChunk::Slice { shard, slice: flat.clone(), values, there }
                }
                ValuesEncoding::Patches(patch, _) => {
                    let bytes = self.patches(patch, form, part, *index).await?.to_vec();
                    ValuesChunk::Patches { shard, slice: flat.clone(), patch, bytes, there }
                }
            });
        }
        self.encoded_version = version;
        Ok(())
    }

    /// How values are written, if it is as they are in this run and they are of as many of the `asked` slices
    /// as they must be; and the version whose bytes are here when they have been read.
    fn begin(
        &mut self,
        values: &Values,
        asked: usize,
        whole: bool,
    ) -> Result<(ValuesEncoding, Option<Version>), ClientError> {
        let found = values.parts.len();
        if whole && found != asked {
            let what = format!("{found} slices, but {asked} were requested");
            return Err(ClientError::protocol(self.shard, what));
        }
        if values.codec != self.asked {
            let what = format!("parameters in codec {}, but this run uses {}", values.codec, self.asked);
            return Err(ClientError::protocol(self.shard, what));
        }
        let form = ValuesEncoding::of(values, asked, self.have);
        let form = form.map_err(|what| ClientError::protocol(self.shard, what))?;
        self.encoded.resize_with(asked, Vec::new);
        self.encoded_version = None;
        let are_all_here = self.in_place || found == asked;
        let version =
            (form == ValuesEncoding::Values(self.codecs.pull) && are_all_here).then_some(values.version);
        Ok((form, version))
    }

    fn not_asked_for(&self, part: &Part) -> ClientError {
        let what = format!("slice {} with {} elements, which was not requested", part.slice, part.values);
        ClientError::protocol(self.shard, what)
    }

    /// Reads the slice of this number, straight into its place if it needs no decoding.
    async fn read(
        &mut self,
        codec: Codec,
        part: &Part,
        number: usize,
        place: &mut [f32],
    ) -> Result<(), ClientError> {
        let encoded = &mut self.encoded[number];
        let bytes: &mut [u8] = match codec {
            Codec::F32 => cast_slice_mut(place),
            _ => {
                encoded.resize(ValuesEncoding::Values(codec).bytes_of(part), 0);
                encoded
            }
        };
        let read = match self.in_place {
            true => self.receiver.changes(bytes).await,
            false => self.receiver.payload(bytes).await,
        };
        read.map_err(|e| ClientError::lost(self.shard, e))?;
        if codec == Codec::F32 {
            return Ok(());
        }
        let decoded = codec.decode(encoded, place);
        decoded.map_err(|e| ClientError::protocol(self.shard, format!("slice {}: {e}", part.slice)))
    }

    /// Reads the patches to one slice.
    async fn patches(
        &mut self,
        patch: Patch,
        form: ValuesEncoding,
        part: &Part,
        number: usize,
    ) -> Result<&[u8], ClientError> {
        let encoded = &mut self.encoded[number];
        encoded.resize(form.bytes_of(part), 0);
        self.receiver.payload(encoded).await.map_err(|e| ClientError::lost(self.shard, e))?;
        match values_encoding::check(patch, encoded, part.values as usize) {
            Ok(()) => Ok(encoded),
            Err(e) => Err(ClientError::protocol(self.shard, format!("slice {}: {e}", part.slice))),
        }
    }

    /// What the shard says next.
    pub(crate) async fn next(&mut self) -> Result<Body, ClientError> {
        next_message((&self.connection, self.shard), &mut self.receiver, &mut self.incoming, self.silence)
            .await
    }
}

/// Whom a parked pull waits for.
fn in_words(wait: &Wait) -> String {
    match wait {
        Wait::Start => "waiting for the planned servers and workers to join".into(),
        Wait::Pushes { step, missing } => {
            let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
            format!("waiting for the pushes of {} for step {step}", names.join(", "))
        }
        Wait::Cohort { step } => format!("none of this worker's clients is in round {step}"),
        Wait::Close { step } => format!("waiting for the coordinator to close step {step}"),
        Wait::Slowest { worker, clock, needed } => {
            format!("waiting for {worker}, which is at step {clock} and must reach step {needed}")
        }
        Wait::Call { tag, missing } => {
            let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
            format!("waiting for {} while {tag}", names.join(", "))
        }
        Wait::Result { training } => {
            let names: Vec<String> = training.iter().map(ToString::to_string).collect();
            format!("waiting for the final parameters; still training: {}", names.join(", "))
        }
    }
}
