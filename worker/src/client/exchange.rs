//! Has what is asked of all shards answered, over new connections where the old ones break.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, try_join, try_join_all};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use windlass_common::plan::Every;
use windlass_common::plan::Mode;
use windlass_common::wire::{Body, Outcome, Question, RowGradients, WorkerReport};
use windlass_transport::ConnectionLost;
use windlass_worker_core::{Effect, Encoder, Event, Feedback, Pull, Push, Reply, ResidualVersion};

use super::Client;
use super::control_stream::{COORDINATOR, ControlStream, joining};
use super::destination::{Destination, ShardDestination};
use super::error::ClientError;
use super::push_order::PushTurn;
use super::request::Next;
use super::route::Route;
use super::run_watch::Departure;
use super::shard_replies::ShardReply;
use super::shard_stream::{ResidualsToSend, connect};
use super::streamed_push::OutgoingPush;
use super::timeline::Exchanged;
use super::timeouts::{REJOINS_MAX, WORD};
use super::timing::HeldTime;

/// The pause before a request is taken up again for the first time; it grows with each.
const REJOIN_PAUSE: Duration = Duration::from_millis(200);

impl Client {
    pub(super) async fn until_answered(
        &mut self,
        event: Event,
        mut going: OutgoingPush,
        mut sink: Destination<'_>,
    ) -> Result<Next, ClientError> {
        if std::mem::take(&mut self.is_loading) {
            // If this is not delivered, the request fails too, and the worker rejoins as one that is ready.
            let _ = self.session.say(Body::Loaded).await;
        }
        let mut effects = Vec::new();
        self.times.hold = HeldTime::default();
        self.timeline.begin(Instant::now());
        let pushed = if let Event::Push { work, .. } = &event { Some(work.client) } else { None };
        let rows = if pushed.is_some() { std::mem::take(&mut self.attached_rows) } else { Arc::default() };
        self.core.handle(event, &mut effects);
        if !effects.iter().any(|effect| matches!(effect, Effect::Send { push: Some(_), .. })) {
            // No shard asks for what is still being made.
            going.complete(&mut self.gradients, &mut self.encoder, &self.cuts).await?;
        }
        let mut rejoins = 0;
        loop {
            let mut answered = self.requests(&mut effects, &mut going, &rows, &mut sink).await;
            self.session.at(self.core.step().max(self.world.step));
            if answered.as_ref().is_err_and(ClientError::is_unheard) {
                // The coordinator knows why, and is about to say so.
                let why = tokio::time::timeout(WORD, self.session.ended()).await;
                let lost = || ClientError::lost(COORDINATOR, ConnectionLost::Silent);
                answered = Err(why.unwrap_or_else(|_| lost()));
            }
            match answered {
                Ok(None) if self.core.is_busy() => {}
                Ok(next) => {
                    let step = self.core.step();
                    self.timeline
                        .end(Instant::now(), Exchanged { pushed, held: self.times.hold.0, next: step });
                    return Ok(next.unwrap_or(Next::Step(step)));
                }
                Err(error) if self.may_rejoin(&error, rejoins) => {
                    sink.break_off();
                    // What had been said of the push before the break is not said again.
                    let told = std::mem::take(&mut effects);
                    self.join_until_joined(error, &mut rejoins, &mut effects).await?;
                    going.complete(&mut self.gradients, &mut self.encoder, &self.cuts).await?;
                    for effect in &told {
                        self.note(effect);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Notes what an effect says of the last push. Returns how it goes on, if the effect says that.
    fn note(&mut self, effect: &Effect) -> Option<Next> {
        match *effect {
            Effect::Feedback(feedback) => self.encoder.settle(feedback),
            Effect::Taken(taken) => self.taken = taken,
            Effect::Ready { step } => return Some(Next::Step(step)),
            Effect::Finished => return Some(Next::Finished),
            Effect::Send { .. } | Effect::SendResiduals { .. } | Effect::Failed(_) => {}
        }
        None
    }

    /// Sends every request among the effects and reads until each is answered; what the answers lead to is in
    /// `effects` afterwards.
    async fn requests(
        &mut self,
        effects: &mut Vec<Effect>,
        going: &mut OutgoingPush,
        rows: &[Vec<RowGradients>],
        sink: &mut Destination<'_>,
    ) -> Result<Option<Next>, ClientError> {
        let mut sends: Vec<(Option<Push>, Option<Pull>)> = vec![(None, None); self.links.len()];
        for effect in effects.drain(..) {
            let next = self.note(&effect);
            match effect {
                Effect::Send { shard, push, pull } => sends[shard] = (push, pull),
                Effect::Failed(reason) => return Err(ClientError::Rejected(reason)),
                // Who has joined again is asked again for residuals.
                _ if next.is_some() => return Ok(next),
                _ => {}
            }
        }
        if sends.iter().all(|(push, pull)| push.is_none() && pull.is_none()) {
            // Joining again has settled it.
            return Ok(None);
        }
        let wants_values = !matches!(sink, Destination::Nowhere);
        self.links.iter_mut().for_each(|link| (link.rate, link.wants_values) = (self.rate, wants_values));
        for ((link, rows), (push, _)) in self.links.iter_mut().zip(rows).zip(&sends) {
            link.rows = push.map(|_| rows.clone()).unwrap_or_default();
        }
        let landings = sink.landings(&self.cuts, &self.pool, self.links.len());
        let (envelope, watch) = (self.session.envelope, &self.watch);
        let is_site = self.session.plan.study.is_some();
        let has_deadline = is_site
            && matches!(&self.session.plan.mode, Mode::Fedavg(fedavg) if fedavg.deadline_ms.is_some());
        let core = Mutex::new((&mut self.core, &mut *effects, &mut self.times.hold));
        let mut slices: Vec<Option<UnboundedReceiver<_>>> = self.links.iter().map(|_| None).collect();
        let (outgoing, making) = match &mut *going {
            OutgoingPush::Nothing => (None, None),
            OutgoingPush::Whole(outgoing) => (Some(&*outgoing), None),
            OutgoingPush::Making(making, of_shards) => {
                slices = std::mem::take(of_shards).into_iter().map(Some).collect();
                (None, Some(making))
            }
        };
        // What a push leaves out on a shard that does not use it is known when all of the gradient is.
        let is_whole = making.is_none();
        let encoder = Mutex::new(&mut self.encoder);
        let feeding = async {
            match making {
                Some(making) => making.complete(&encoder, &self.cuts).await,
                None => Ok(()),
            }
        };
        let (gifts, given): (Vec<_>, Vec<_>) = self.links.iter().map(|_| unbounded_channel()).unzip();
        // When nobody reads any more, nothing more is given.
        let gifts = Arc::new(gifts);
        let sends = sends.into_iter().zip(PushTurn::of_shards(self.links.len(), self.placement.buckets()));
        let requests = self.links.iter_mut().zip(sends).zip(landings).zip(slices).zip(given).enumerate();
        let requests: Vec<_> = requests
            .map(|(shard, ((((link, ((push, pull), mut turn)), mut landing), slices), mut given))| {
                let parts = self.cuts.of(shard);
                let all = parts.iter().map(|slice| slice.flat.len()).sum();
                let (core, encoder, gifts) = (&core, &encoder, Arc::clone(&gifts));
                let pull = pull.map(|pull| (pull, matches!(landing, ShardDestination::Places(_))));
                async move {
                    if push.is_some()
                        && let Some(priority) = turn.wait().await
                    {
                        link.set_priority(priority);
                    }
                    match (push, slices) {
                        (None, _) if pull.is_none() => {}
                        (Some(push), Some(mut slices)) => {
                            link.request_in_parts(envelope, parts, push, pull, &mut slices).await?;
                        }
                        (push, _) => {
                            let payload = outgoing.map(|outgoing| outgoing.payload(shard));
                            link.request(envelope, parts, push.zip(payload), pull).await?;
                        }
                    }
                    drop(turn);
                    let is_asked = push.is_some() || pull.is_some();
                    let (outbound, inbound) = link.ways();
                    let giving = async {
                        while let Some(gift) = given.recv().await {
                            // This is rare, and without the box it would enlarge the future of every exchange.
                            Box::pin(outbound.give(envelope, gift)).await?;
                        }
                        Ok::<(), ClientError>(())
                    };
                    let reading = async move {
                        // Given back at the end, whatever that is.
                        let gifts = gifts;
                        if !is_asked {
                            return Ok(());
                        }
                        loop {
                            let (reply, held) = match inbound.reply(&mut landing, all).await? {
                                ShardReply::Reply(reply, held) => (reply, held),
                                ShardReply::Word => continue,
                                ShardReply::Recall { client, values } => {
                                    let recalled = encoder.lock().recall(shard, client, &values);
                                    recalled.expect("the link has checked how many values came");
                                    continue;
                                }
                            };
                            if is_site && matches!(reply, Reply::Settled { outcome: Outcome::Rejected, .. }) {
                                // The rounding error of an outsized update would spoil the next ones.
                                encoder.lock().settle(Feedback::Forget);
                                watch.was_rejected.store(true, Ordering::Relaxed);
                            }
                            if has_deadline
                                && matches!(reply, Reply::Settled { outcome: Outcome::Late { .. }, .. })
                            {
                                watch.was_late.store(true, Ordering::Relaxed);
                            }
                            let (core, effects, hold) = &mut *core.lock();
                            // Who answers last is the one that was waited for.
                            **hold = held.or(**hold);
                            core.handle(Event::Reply { shard, reply }, effects);
                            keep_up(effects, &mut encoder.lock(), is_whole, &gifts);
                            // A shard that turns out to be a step behind is asked again when all have
                            // answered; until then it owes nothing.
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
                    try_join(giving, reading).await.map(|_| ())
                }
            })
            .collect();
        let reads = Arc::downgrade(&gifts);
        drop(gifts);
        tokio::select! {
            // What every shard has answered is done, whether or not the coordinator is still there.
            biased;
            answered = until_read(&reads, try_join(feeding, try_join_all(requests))) => answered.map(|_| ())?,
            error = self.session.ended() => return Err(error),
        }
        going.complete(&mut self.gradients, &mut self.encoder, &self.cuts).await?;
        // The last one to answer says how it goes on.
        let mut last = None;
        for effect in effects.iter() {
            last = self.note(effect).or(last);
            if let &Effect::SendResiduals { shard, checkpoint, of, all } = effect {
                let gift = gift(&mut self.encoder, shard, checkpoint, of, all);
                let (outbound, _) = self.links[shard].ways();
                outbound.give(envelope, gift).await?;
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
        self.join_until_joined(error, rejoins, &mut effects).await?;
        for effect in &effects {
            self.note(effect);
        }
        Ok(())
    }

    /// Joins again, and once more where the network breaks meanwhile, as long as the run allows. It
    /// is rare, and behind a pointer it takes no room in every exchange.
    fn join_until_joined<'a>(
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
                let mut pause = pin!(tokio::time::sleep(REJOIN_PAUSE * REJOINS_MAX.min(*rejoins)));
                tokio::select! {
                    biased;
                    // Servers end with the run, and may be gone before the coordinator's word of it is here.
                    why = self.session.ended() => match why {
                        ClientError::Ended(_) => return Err(why),
                        _ => pause.await,
                    },
                    () = &mut pause => {}
                }
                match self.join_again(effects).await {
                    Err(lost) if self.may_rejoin(&lost, *rejoins) => error = lost,
                    done => return done,
                }
            }
        })
    }

    async fn join_again(&mut self, effects: &mut Vec<Effect>) -> Result<(), ClientError> {
        if self.plan().restarts_together() {
            // Only the connections to other servers can be replaced: the loss of the control stream is a rollback.
            return self.reconnect(self.options.connect_deadline, effects).await;
        }
        for connection in &self.connections {
            connection.close(0, "rejoining");
        }
        let patience = self.options.patience;
        let mut within = self.options.connect_deadline;
        let plan = &self.session.plan;
        if plan.checkpoints.every != Every::Never || plan.cluster.replicas > 0 {
            // Whoever is gone may be started again, and the run goes on from a checkpoint or what others
            // have.
            within = within.max(Duration::from_secs(self.session.plan.cluster.rejoin_deadline_s));
        }
        let (run, coordinator) = (self.session.envelope.run, &self.options.coordinator);
        let watch = &self.watch;
        self.session =
            ControlStream::join(&self.endpoint, coordinator, joining(false), within, patience, watch).await?;
        if self.session.envelope.run != run {
            return Err(ClientError::Ended("a different run is now at the coordinator's address".into()));
        }
        // A script cannot return to an earlier stage, and must not push into a later training than its own.
        let (own, of_run) = (self.watch.stage(), self.session.welcome.stage.stage);
        let reached = self.barrier.map_or(own, |barrier| own.max(barrier.next()));
        if of_run < own || of_run.training() > reached.training() {
            self.watch.depart(Departure::RolledBack);
            self.session.close("restarting");
            return Err(ClientError::RolledBack);
        }
        self.reconnect(within, effects).await?;
        self.session.beat(self.heartbeat());
        if let Some(stage) = self.barrier.filter(|&barrier| barrier < own) {
            // The coordinator has to know again that this worker is idle.
            self.session.ask(Question::Barrier { stage, report: WorkerReport::default() }).await?;
        }
        if let Some(validation) = self.validation.clone() {
            self.session.ask(validation).await?;
        }
        if self.core.is_done() {
            self.session.say(Body::Done).await?;
        }
        Ok(())
    }

    /// Connects to every shard, and repeats what the core still waits for.
    async fn reconnect(&mut self, within: Duration, effects: &mut Vec<Effect>) -> Result<(), ClientError> {
        if self.watch.has_rolled_back() {
            return Err(ClientError::RolledBack);
        }
        let silence = self.options.patience.silence;
        (self.connections, self.links) =
            connect(&self.endpoint, &self.session, &self.placement, within, silence).await?;
        let connect_within = self.options.connect_deadline;
        self.route =
            Route::new(&self.endpoint, &self.session, &self.connections, connect_within, &self.local_steps);
        self.world.reroute(Arc::clone(&self.route));
        self.lookup_streams.clear();
        effects.clear();
        self.core.handle(self.session.admitted(), effects);
        Ok(())
    }
}

/// Drives requests to their end. Whoever reads the last answer lets go of `reads`, and so ends what waits for
/// something to give. That would be noticed when all other tasks have had their turn, and is at once.
async fn until_read<T, F: Future>(reads: &Weak<T>, requests: F) -> F::Output {
    let mut requests = pin!(requests);
    poll_fn(|cx| match requests.as_mut().poll(cx) {
        Poll::Pending if reads.strong_count() == 0 => requests.as_mut().poll(cx),
        polled => polled,
    })
    .await
}

/// Does what concerns the encoder, in order, as far as that can be done before all of the gradient is there.
fn keep_up(
    effects: &mut Vec<Effect>,
    encoder: &mut Encoder,
    is_whole: bool,
    gifts: &[UnboundedSender<ResidualsToSend>],
) {
    let mut waits = false;
    effects.retain(|effect| {
        waits |= !is_whole && matches!(effect, Effect::Feedback(Feedback::Unused { .. }));
        match *effect {
            Effect::Feedback(feedback) if !waits => {
                encoder.settle(feedback);
                false
            }
            Effect::SendResiduals { shard, checkpoint, of, all } if !waits => {
                // A stream that has broken takes nothing more, and whoever joins again is asked again.
                let _ = gifts[shard].send(gift(encoder, shard, checkpoint, of, all));
                false
            }
            _ => true,
        }
    });
}

/// What a shard is given.
fn gift(
    encoder: &mut Encoder,
    shard: usize,
    checkpoint: u64,
    of: ResidualVersion,
    all: bool,
) -> ResidualsToSend {
    let has_gone_on = of == ResidualVersion::GoneOn;
    let residuals = if has_gone_on { Vec::new() } else { encoder.give(shard, of, all) };
    ResidualsToSend { checkpoint, residuals, has_gone_on }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join;

    use super::*;

    #[test]
    fn requests_end_with_the_last_answer_and_not_a_turn_later() {
        let (gifts, mut given) = unbounded_channel::<()>();
        let gifts = Arc::new(gifts);
        let reads = Arc::downgrade(&gifts);
        let giving = async { given.recv().await };
        let reading = async move { drop(gifts) };
        assert!(until_read(&reads, join(giving, reading)).now_or_never().is_some());
    }

    #[tokio::test]
    async fn requests_whose_answer_is_to_come_are_waited_for() {
        let (gifts, mut given) = unbounded_channel::<()>();
        let gifts = Arc::new(gifts);
        let reads = Arc::downgrade(&gifts);
        let reading = async move {
            tokio::task::yield_now().await;
            drop(gifts);
        };
        assert_eq!(until_read(&reads, join(async { given.recv().await }, reading)).await, (None, ()));
    }
}
