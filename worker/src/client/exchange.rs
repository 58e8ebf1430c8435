//! Runs a push or pull on all shards, and retries over new connections if a connection fails.
//!
//! The worker core makes the protocol decisions. This module sends the requests in the core's `Effect`s to
//! the shards concurrently, and passes each reply back as an `Event`. After a recoverable failure, the client
//! rejoins, and the core decides which requests to send again.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, try_join, try_join_all};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use windlass_common::plan::Cadence;
use windlass_common::plan::Mode;
use windlass_common::wire::{Body, ControlRequest, Outcome, RowGradients, WorkerReport};
use windlass_transport::ConnectionLost;
use windlass_worker_core::{Effect, Encoder, Event, Pull, Push, Reply, ResidualFeedback, ResidualVersion};

use super::Client;
use super::control_stream::{COORDINATOR, ControlStream, join_request};
use super::destination::{PullDestination, ShardDestination};
use super::error::ClientError;
use super::masking::REFUSAL;
use super::push_order::PushTurn;
use super::request::Next;
use super::route::ShardRouter;
use super::run_watch::Departure;
use super::shard_replies::ShardReply;
use super::shard_stream::{ResidualsToSend, connect};
use super::streamed_push::OutgoingPush;
use super::timeline::CompletedExchange;
use super::timeouts::{DISCONNECT_REASON_TIMEOUT, REJOINS_MAX};
use super::timing::HeldTime;

/// The delay before the first attempt to rejoin. The delay grows linearly with later attempts, up to a limit.
const REJOIN_BACKOFF: Duration = Duration::from_millis(200);

impl Client {
    pub(super) async fn exchange_with_retries(
        &mut self,
        event: Event,
        mut outgoing_push: OutgoingPush,
        mut destination: PullDestination<'_>,
    ) -> Result<Next, ClientError> {
        if std::mem::take(&mut self.is_loading) {
            // If this message is lost, the request fails too, and the worker then rejoins with its data
            // already loaded.
            let _ = self.session.notify(Body::Loaded).await;
        }
        if let Some(masking) = &mut self.masking {
            outgoing_push.complete(&mut self.gradient_pool, &mut self.encoder, &self.slice_map).await?;
            if let OutgoingPush::Complete(payload) = &mut outgoing_push {
                *payload = masking.withhold(payload, &self.session.plan, &self.layout, &self.slice_map);
            }
        }
        self.follow_destination(&mut destination);
        let mut effects = Vec::new();
        self.timing.held_time = HeldTime::default();
        self.timeline.begin_exchange(Instant::now());
        let pushed = if let Event::Push { work, .. } = &event { Some(work.client) } else { None };
        let rows = if pushed.is_some() { std::mem::take(&mut self.attached_rows) } else { Arc::default() };
        let metrics = if pushed.is_some() { std::mem::take(&mut self.attached_metrics) } else { Vec::new() };
        self.core.handle(event, &mut effects);
        if !effects.iter().any(|effect| matches!(effect, Effect::Send { push: Some(_), .. })) {
            // No shard will be sent the push, so finish collecting any streamed gradient here.
            outgoing_push.complete(&mut self.gradient_pool, &mut self.encoder, &self.slice_map).await?;
        }
        let mut rejoins = 0;
        loop {
            let mut answered =
                self.run_requests(&mut effects, &mut outgoing_push, &rows, &metrics, &mut destination).await;
            self.session.set_step(self.core.step().max(self.world.step));
            if answered.as_ref().is_err_and(ClientError::is_stale_session) {
                // The coordinator knows why the session ended, and is about to report the reason.
                let reason = tokio::time::timeout(DISCONNECT_REASON_TIMEOUT, self.session.ended()).await;
                let lost = || ClientError::lost(COORDINATOR, ConnectionLost::TimedOut);
                answered = Err(reason.unwrap_or_else(|_| lost()));
            }
            match answered {
                Ok(None) if self.core.is_busy() => {}
                Ok(next) => {
                    let step = self.core.step();
                    self.has_destination_moved &= matches!(destination, PullDestination::Discard);
                    self.timeline.end_exchange(
                        Instant::now(),
                        CompletedExchange { pushed, held: self.timing.held_time.0, next_step: step },
                    );
                    return Ok(next.unwrap_or(Next::Step(step)));
                }
                Err(error) if self.may_rejoin(&error, rejoins) => {
                    destination.invalidate();
                    // Save the effects from before the failure, because the core does not emit them again.
                    let earlier_effects = std::mem::take(&mut effects);
                    self.rejoin_with_retries(error, &mut rejoins, &mut effects).await?;
                    outgoing_push
                        .complete(&mut self.gradient_pool, &mut self.encoder, &self.slice_map)
                        .await?;
                    for effect in &earlier_effects {
                        self.apply_effect(effect);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Planes and the buffer on the host do not follow each other, so a pull into the other cannot build on the last.
    fn follow_destination(&mut self, destination: &mut PullDestination<'_>) {
        let PullDestination::Buffer(parameters, device) = destination else { return };
        let device = device.as_mut().filter(|device| device.has_planes());
        let id = device.as_ref().map(|device| device.id);
        if std::mem::replace(&mut self.pulled_planes, id) != id {
            self.has_destination_moved = true;
            self.shard_streams.iter_mut().for_each(|stream| stream.split().1.forget_encoded());
            device.into_iter().for_each(|device| device.fill_planes(parameters));
        }
    }

    /// Applies an effect's residual feedback or push result. Returns what the worker should do next, if the
    /// effect specifies that.
    fn apply_effect(&mut self, effect: &Effect) -> Option<Next> {
        match *effect {
            Effect::Feedback(feedback) => self.encoder.apply_feedback(feedback),
            Effect::PushCompleted(taken) => self.last_push_result = taken,
            Effect::Ready { step } => return Some(Next::Step(step)),
            Effect::Finished => return Some(Next::Finished),
            Effect::Send { .. } | Effect::SendResiduals { .. } | Effect::Failed(_) => {}
        }
        None
    }

    /// Sends every request in `effects`, and reads replies until all requests are answered. On return,
    /// `effects` holds the effects that the replies produced.
    async fn run_requests(
        &mut self,
        effects: &mut Vec<Effect>,
        outgoing_push: &mut OutgoingPush,
        rows: &[Vec<RowGradients>],
        metrics: &[(String, f64)],
        destination: &mut PullDestination<'_>,
    ) -> Result<Option<Next>, ClientError> {
        let mut sends: Vec<(Option<Push>, Option<Pull>)> = vec![(None, None); self.shard_streams.len()];
        for effect in effects.drain(..) {
            let next = self.apply_effect(&effect);
            match effect {
                Effect::Send { shard, push, pull } => sends[shard] = (push, pull),
                Effect::Failed(reason) => return Err(ClientError::Rejected(reason)),
                // Requests for residuals can be ignored here, because shards repeat them after a worker
                // rejoins.
                _ if next.is_some() => return Ok(next),
                _ => {}
            }
        }
        if sends.iter().all(|(push, pull)| push.is_none() && pull.is_none()) {
            // Rejoining has already completed the request.
            return Ok(None);
        }
        if let Some(masking) = &mut self.masking
            && let Some(push) = sends.iter().find_map(|(push, _)| *push)
        {
            masking.offer(&self.session, push);
        }
        let wants_values = !matches!(destination, PullDestination::Discard);
        self.shard_streams.iter_mut().for_each(|stream| {
            (stream.learning_rate, stream.wants_parameters) = (self.learning_rate, wants_values)
        });
        // The aggregator reads the header of a push from the first shard.
        self.shard_streams[0].metrics = metrics.to_vec();
        for ((stream, rows), (push, _)) in self.shard_streams.iter_mut().zip(rows).zip(&sends) {
            stream.rows = push.map(|_| rows.clone()).unwrap_or_default();
        }
        let shard_destinations =
            destination.split_by_shard(&self.slice_map, &self.pool, self.shard_streams.len());
        let (envelope, watch) = (self.session.envelope, &self.watch);
        let has_moved = self.has_destination_moved;
        let is_site = self.session.plan.study.is_some();
        let has_deadline = is_site
            && matches!(&self.session.plan.mode, Mode::Fedavg(fedavg) if fedavg.deadline_ms.is_some());
        let core = Mutex::new((&mut self.core, &mut *effects, &mut self.timing.held_time));
        let mut slices: Vec<Option<UnboundedReceiver<_>>> = self.shard_streams.iter().map(|_| None).collect();
        let (outgoing, streamed) = match &mut *outgoing_push {
            OutgoingPush::Nothing => (None, None),
            OutgoingPush::Complete(outgoing) => (Some(&*outgoing), None),
            OutgoingPush::Streaming(streamed, shard_queues) => {
                slices = std::mem::take(shard_queues).into_iter().map(Some).collect();
                (None, Some(streamed))
            }
        };
        // If a shard does not use the push, the resulting residual is known only once the whole gradient is
        // available.
        let is_whole = streamed.is_none();
        let encoder = Mutex::new(&mut self.encoder);
        let feeding = async {
            match streamed {
                Some(streamed) => streamed.complete(&encoder, &self.slice_map).await,
                None => Ok(()),
            }
        };
        let (residual_senders, residual_rx): (Vec<_>, Vec<_>) =
            self.shard_streams.iter().map(|_| unbounded_channel()).unzip();
        // The readers share the senders, so the residual channels close when the last reader finishes.
        let residual_senders = Arc::new(residual_senders);
        let sends =
            sends.into_iter().zip(PushTurn::for_shards(self.shard_streams.len(), self.placement.buckets()));
        let requests = self
            .shard_streams
            .iter_mut()
            .zip(sends)
            .zip(shard_destinations)
            .zip(slices)
            .zip(residual_rx)
            .enumerate();
        let requests: Vec<_> = requests
            .map(
                |(
                    shard,
                    ((((stream, ((push, pull), mut turn)), mut shard_destination), slices), mut residual_rx),
                )| {
                    let parts = self.slice_map.shard_slices(shard);
                    let all = parts.iter().map(|slice| slice.flat.len()).sum();
                    let (core, encoder, residual_senders) = (&core, &encoder, Arc::clone(&residual_senders));
                    let pull = pull.map(|pull| {
                        let cached_version = pull.cached_version.filter(|_| !has_moved);
                        (
                            Pull { cached_version, ..pull },
                            matches!(shard_destination, ShardDestination::Buffers(..)),
                        )
                    });
                    async move {
                        stream.announce_constants(envelope).await?;
                        if push.is_some()
                            && let Some(priority) = turn.wait().await
                        {
                            stream.set_priority(priority);
                        }
                        match (push, slices) {
                            (None, _) if pull.is_none() => {}
                            (Some(push), Some(mut slices)) => {
                                stream.request_streamed(envelope, parts, push, pull, &mut slices).await?;
                            }
                            (push, _) => {
                                if pull.is_some() {
                                    stream.lend_destination(parts, &shard_destination);
                                }
                                stream.request(envelope, parts, push.zip(outgoing), pull).await?;
                            }
                        }
                        drop(turn);
                        let has_request = push.is_some() || pull.is_some();
                        let (outbound, inbound) = stream.split();
                        let sending_residuals = async {
                            while let Some(residuals) = residual_rx.recv().await {
                                // This is rare, and without the box it would enlarge the future of every exchange.
                                Box::pin(outbound.send_residuals(envelope, residuals)).await?;
                            }
                            Ok::<(), ClientError>(())
                        };
                        let reading = async move {
                            // Move the senders into this future, so that they are dropped however it ends.
                            let residual_senders = residual_senders;
                            if !has_request {
                                return Ok(());
                            }
                            loop {
                                let (reply, held) =
                                    match inbound.receive_reply(&mut shard_destination, all).await? {
                                        ShardReply::Reply(reply, held) => (reply, held),
                                        ShardReply::WaitNotice => continue,
                                        ShardReply::RestoreResidual { client, values } => {
                                            let restored =
                                                encoder.lock().restore_residual(shard, client, &values);
                                            restored
                                                .expect("the shard stream has checked the residual's length");
                                            continue;
                                        }
                                    };
                                if is_site
                                    && matches!(reply, Reply::Settled { outcome: Outcome::Rejected, .. })
                                {
                                    // Reset the residual, because the quantization error of an oversized
                                    // update would corrupt later updates.
                                    encoder.lock().apply_feedback(ResidualFeedback::Reset);
                                    watch.was_rejected.store(true, Ordering::Relaxed);
                                }
                                if has_deadline
                                    && matches!(reply, Reply::Settled { outcome: Outcome::Late { .. }, .. })
                                {
                                    watch.was_late.store(true, Ordering::Relaxed);
                                }
                                let (core, effects, hold) = &mut *core.lock();
                                // Keep the held time of the last shard to reply, since the worker was waiting
                                // for that shard.
                                **hold = held.or(**hold);
                                core.handle(Event::Reply { shard, reply }, effects);
                                apply_encoder_effects(
                                    effects,
                                    &mut encoder.lock(),
                                    is_whole,
                                    &residual_senders,
                                );
                                // A shard that turns out to be one step behind gets a new request after all
                                // shards have replied. No reply from it is pending until then.
                                let again =
                                    |e: &Effect| matches!(e, Effect::Send { shard: to, .. } if *to == shard);
                                if let Some(Effect::Failed(reason)) = effects.last() {
                                    return Err(ClientError::Rejected(reason.clone()));
                                }
                                if !core.awaits(shard) || effects.iter().any(again) {
                                    return Ok(());
                                }
                            }
                        };
                        try_join(sending_residuals, reading).await.map(|_| ())
                    }
                },
            )
            .collect();
        let readers = Arc::downgrade(&residual_senders);
        drop(residual_senders);
        tokio::select! {
            // If all shards have replied, the exchange succeeds even if the coordinator is gone.
            biased;
            answered = drive_requests(&readers, try_join(feeding, try_join_all(requests))) => answered.map(|_| ())?,
            error = self.session.ended() => return Err(error),
        }
        outgoing_push.complete(&mut self.gradient_pool, &mut self.encoder, &self.slice_map).await?;
        // The effects of the last reply determine what the worker does next.
        let mut last = None;
        for effect in effects.iter() {
            last = self.apply_effect(effect).or(last);
            if let &Effect::SendResiduals { shard, checkpoint, as_of, all } = effect {
                let residuals = collect_residuals(&mut self.encoder, shard, checkpoint, as_of, all);
                let (outbound, _) = self.shard_streams[shard].split();
                outbound.send_residuals(envelope, residuals).await?;
            }
        }
        effects.retain(|effect| !matches!(effect, Effect::Feedback(_) | Effect::SendResiduals { .. }));
        Ok(last)
    }

    /// Rejoins while no push or pull is in flight.
    pub(super) async fn rejoin_between_exchanges(
        &mut self,
        error: ClientError,
        rejoins: &mut u32,
    ) -> Result<(), ClientError> {
        let mut effects = Vec::new();
        self.rejoin_with_retries(error, rejoins, &mut effects).await?;
        for effect in &effects {
            self.apply_effect(effect);
        }
        Ok(())
    }

    /// Rejoins the run, and retries after further network failures for as long as the run allows. Rejoining
    /// is rare, so the future is boxed to avoid enlarging the future of every exchange.
    fn rejoin_with_retries<'a>(
        &'a mut self,
        mut error: ClientError,
        rejoins: &'a mut u32,
        effects: &'a mut Vec<Effect>,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            loop {
                if self.watch.has_rolled_back() {
                    return Err(ClientError::RolledBack);
                }
                if !self.plan().restarts_together() {
                    tracing::warn!(%error, "rejoining");
                }
                *rejoins += 1;
                let mut pause = pin!(tokio::time::sleep(REJOIN_BACKOFF * REJOINS_MAX.min(*rejoins)));
                tokio::select! {
                    biased;
                    // Servers exit when the run ends, and may disconnect before the coordinator's stop
                    // message arrives.
                    reason = self.session.ended() => match reason {
                        ClientError::Ended(_) => return Err(reason),
                        _ => pause.await,
                    },
                    () = &mut pause => {}
                }
                match self.rejoin(effects).await {
                    Err(lost) if self.may_rejoin(&lost, *rejoins) => error = lost,
                    done => return done,
                }
            }
        })
    }

    async fn rejoin(&mut self, effects: &mut Vec<Effect>) -> Result<(), ClientError> {
        if self.plan().restarts_together() {
            // Only the connections to other servers can be replaced: the loss of the control stream is a rollback.
            return self.reconnect(self.options.connect_deadline, effects).await;
        }
        for connection in &self.connections {
            connection.close(0, "rejoining");
        }
        let timeouts = self.options.patience;
        let mut connect_timeout = self.options.connect_deadline;
        let plan = &self.session.plan;
        if plan.checkpoints.every != Cadence::Never || plan.cluster.replicas > 0 {
            // A failed server may be restarted, and the run can then resume from a checkpoint or from
            // replicas.
            connect_timeout =
                connect_timeout.max(Duration::from_secs(self.session.plan.cluster.rejoin_deadline_s));
        }
        let (coordinator, watch) = (&self.options.coordinator, &self.watch);
        let session = ControlStream::join(
            &self.endpoint,
            coordinator,
            join_request(false),
            connect_timeout,
            timeouts,
            watch,
        )
        .await?;
        if self.masking.is_some() && !session.plan.aggregator.secure {
            session.withdraw(REFUSAL);
            return Err(ClientError::Unmasked);
        }
        self.session = session;
        // A script cannot return to an earlier stage, and must not push into a training stage that it has not
        // reached.
        let (own_stage, run_stage) = (self.watch.stage(), self.session.welcome.stage.stage);
        let reached = self.last_barrier.map_or(own_stage, |barrier| own_stage.max(barrier.next()));
        if run_stage < own_stage || run_stage.training() > reached.training() {
            self.watch.depart(Departure::RolledBack);
            self.session.close("restarting");
            return Err(ClientError::RolledBack);
        }
        self.reconnect(connect_timeout, effects).await?;
        self.session.start_heartbeats(self.heartbeat());
        if let Some(stage) = self.last_barrier.filter(|&barrier| barrier < own_stage) {
            // Repeat the barrier, so that the coordinator knows that the new incarnation is idle.
            self.session.request(ControlRequest::Barrier { stage, report: WorkerReport::default() }).await?;
        }
        if let Some(validation) = self.last_validation.clone() {
            self.session.request(validation).await?;
        }
        if self.core.is_done() {
            self.session.notify(Body::Done).await?;
        }
        Ok(())
    }

    /// Reconnects to every shard, and fills `effects` with the outstanding requests that the core needs to
    /// repeat.
    async fn reconnect(
        &mut self,
        connect_timeout: Duration,
        effects: &mut Vec<Effect>,
    ) -> Result<(), ClientError> {
        if self.watch.has_rolled_back() {
            return Err(ClientError::RolledBack);
        }
        let (connections, mut streams) =
            connect(&self.endpoint, &self.session, &self.placement, connect_timeout).await?;
        for (stream, previous) in streams.iter_mut().zip(&self.shard_streams) {
            if let Some(constants) = previous.constants() {
                stream.declare(constants.clone());
            }
        }
        (self.connections, self.shard_streams) = (connections, streams);
        let connect_within = self.options.connect_deadline;
        self.route = ShardRouter::new(
            &self.endpoint,
            &self.session,
            &self.connections,
            connect_within,
            &self.local_steps,
        );
        self.world.reroute(Arc::clone(&self.route));
        self.lookup_streams.clear();
        effects.clear();
        self.core.handle(self.session.admitted_event(), effects);
        Ok(())
    }
}

/// Polls `requests` to completion. The last reader to finish drops the senders behind `readers`, which ends
/// the futures that wait for residuals to send. Polling a second time detects this immediately, instead of
/// after all other tasks have run.
async fn drive_requests<T, F: Future>(readers: &Weak<T>, requests: F) -> F::Output {
    let mut requests = pin!(requests);
    poll_fn(|cx| match requests.as_mut().poll(cx) {
        Poll::Pending if readers.strong_count() == 0 => requests.as_mut().poll(cx),
        polled => polled,
    })
    .await
}

/// Applies the effects that concern the encoder in order, and removes them from `effects`. If one needs the
/// whole gradient before it is available, that effect and all later ones are deferred.
fn apply_encoder_effects(
    effects: &mut Vec<Effect>,
    encoder: &mut Encoder,
    is_whole: bool,
    residual_senders: &[UnboundedSender<ResidualsToSend>],
) {
    let mut is_deferred = false;
    effects.retain(|effect| {
        is_deferred |= !is_whole && matches!(effect, Effect::Feedback(ResidualFeedback::Unused { .. }));
        match *effect {
            Effect::Feedback(feedback) if !is_deferred => {
                encoder.apply_feedback(feedback);
                false
            }
            Effect::SendResiduals { shard, checkpoint, as_of, all } if !is_deferred => {
                // Sending fails if the stream has failed. The shard then requests the residuals again after
                // the worker rejoins.
                let _ =
                    residual_senders[shard].send(collect_residuals(encoder, shard, checkpoint, as_of, all));
                false
            }
            _ => true,
        }
    });
}

/// Collects the residuals to send to a shard for a checkpoint.
fn collect_residuals(
    encoder: &mut Encoder,
    shard: usize,
    checkpoint: u64,
    of: ResidualVersion,
    all: bool,
) -> ResidualsToSend {
    let has_advanced = of == ResidualVersion::Unavailable;
    let residuals = if has_advanced { Vec::new() } else { encoder.export_residuals(shard, of, all) };
    ResidualsToSend { checkpoint, residuals, has_advanced }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join;

    use super::*;

    #[test]
    fn requests_finish_in_the_same_poll_as_the_last_reply() {
        let (residual_senders, mut residual_rx) = unbounded_channel::<()>();
        let residual_senders = Arc::new(residual_senders);
        let readers = Arc::downgrade(&residual_senders);
        let sending_residuals = async { residual_rx.recv().await };
        let reading = async move { drop(residual_senders) };
        assert!(drive_requests(&readers, join(sending_residuals, reading)).now_or_never().is_some());
    }

    #[tokio::test]
    async fn pending_requests_are_awaited() {
        let (residual_senders, mut residual_rx) = unbounded_channel::<()>();
        let residual_senders = Arc::new(residual_senders);
        let readers = Arc::downgrade(&residual_senders);
        let reading = async move {
            tokio::task::yield_now().await;
            drop(residual_senders);
        };
        assert_eq!(
            drive_requests(&readers, join(async { residual_rx.recv().await }, reading)).await,
            (None, ())
        );
    }
}
