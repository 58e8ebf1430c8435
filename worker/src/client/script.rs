//! The requests of a worker that runs a user's script: collectives, publications, barriers and posts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;
use windlass_common::embedding::Tables;
use windlass_common::ids::{ClientId, GroupId, ShardId, Stage, WorkerId};
use windlass_common::records::Milestone;
use windlass_common::wire::{
    self, Constants, ControlRequest, ControlResponse, POST_KEY_BYTES_MAX, POST_VALUE_BYTES_MAX,
    STATE_BYTES_MAX, WorkerReport,
};
use windlass_worker_core::ResidualFeedback;
use windlass_worker_core::collective::{Collective, Compressor, Gathered, InPlace, Reduce};
use windlass_worker_core::device::CarriedResidual;

use super::control_stream::COORDINATOR;
use super::error::ClientError;
use super::group::{Group, InputFeed, ReduceInput};
use super::pieces::PieceMap;
use super::run_watch::RunWatch;
use super::timeline::CompletedExchange;
use super::{Client, transfer};

/// The pause between two requests of a worker that is waiting for the others.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Client {
    /// A view of the run's state that other threads can read.
    pub fn watch(&self) -> &Arc<RunWatch> {
        &self.watch
    }

    /// Creates a handle to a group of workers. The group's calls are independent of those of this client and
    /// of other groups. Every member must describe the group identically and create exactly one handle for
    /// it.
    ///
    /// # Errors
    /// If the ID is that of the world group, or the members are not distinct workers that include this one.
    pub fn group(&self, mut group: wire::Group) -> Result<Group, ClientError> {
        group.members.sort_unstable();
        let is_planned = |worker: &WorkerId| worker.0 < self.plan().cluster.workers_max();
        let is_valid = group.members.is_sorted_by(|a, b| a < b) && group.members.iter().all(is_planned);
        if group.id == GroupId::WORLD || !is_valid || !group.members.contains(&self.worker()) {
            let reason = "a group needs an id above 0, and distinct workers of the run that include this one";
            return Err(ClientError::invalid(reason));
        }
        Ok(Group::new(group, self.plan(), Arc::clone(&self.route), Arc::clone(&self.watch)))
    }

    /// Like [`Group::reduce_in_place`], but among all workers, and writes the mean to `out`. Returns the members' notes.
    /// The call does not wait for workers that have finished training.
    ///
    /// # Errors
    /// The errors of [`Group::reduce_in_place`], or [`ClientError::RolledBack`].
    pub async fn reduce(
        &mut self,
        input: Reduce<'_>,
        out: &mut [f32],
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        let context = self.world.begin_reduce(&input, out.len(), tag)?;
        let compressor = Arc::clone(&self.compressor);
        let (mut compressor, started) = (compressor.lock().await, Instant::now());
        let call = Collective::reduce(context, input, out, &mut compressor);
        self.timing.encode_time += started.elapsed();
        self.timeline.record_encode(started.elapsed());
        self.run_world_collective(call, input.work.map(|_| ClientId(self.worker().0)), None).await
    }

    /// Like [`reduce`](Self::reduce), but the gradients arrive through `inputs` and are overwritten with
    /// their mean.
    pub(super) async fn reduce_in_place(
        &mut self,
        input: InPlace,
        tag: &str,
        inputs: UnboundedReceiver<ReduceInput>,
    ) -> Result<Gathered, ClientError> {
        if !self.plan().restarts_together() {
            return Err(ClientError::invalid("only an averaging run can reduce in place"));
        }
        let (context, pushed) = (self.world.begin_weighted(input.weight, tag)?, input.work);
        let compressor = Arc::clone(&self.compressor);
        let mut compressor = compressor.lock().await;
        let call = Collective::reduce_in_place(context, input, &mut compressor);
        let feed = InputFeed { inputs, last_input_at: Instant::now() };
        self.run_world_collective(call, pushed.map(|_| ClientId(self.worker().0)), Some(feed)).await
    }

    /// Runs [`Group::gather`] in the group of all workers.
    ///
    /// # Errors
    /// See [`reduce`](Self::reduce).
    pub async fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        let call = self.world.begin_gather(bytes, receivers, tag)?;
        self.run_world_collective(call, None, None).await
    }

    pub(super) async fn run_world_collective(
        &mut self,
        mut call: Collective<'_>,
        pushed: Option<ClientId>,
        mut feed: Option<InputFeed>,
    ) -> Result<Gathered, ClientError> {
        let (started, mut rejoins) = (Instant::now(), 0);
        self.timeline.begin_exchange(started);
        self.timing.held_time = loop {
            match self.world.run(&mut call, feed.as_mut()).await {
                Ok(held) => break held,
                Err(error) => {
                    self.recover(error, &mut rejoins).await.inspect_err(|_| self.world.end_loan())?
                }
            }
            match self.plan().restarts_together() {
                // This is still the same incarnation, so the shards remember the call.
                true => (0..self.route.shards()).for_each(|shard| call.resend(ShardId(shard))),
                false => call.restart(),
            }
        };
        self.world.end_loan();
        let gathered = call.finish();
        if let Some(steps) = gathered.steps {
            self.world.step = steps;
            self.session.set_step(steps);
        }
        let next_step = gathered.steps.unwrap_or(self.core.step());
        self.timeline.end_exchange(
            Instant::now(),
            CompletedExchange { pushed, held: self.timing.held_time.0, next_step },
        );
        if !self.watch.stage().is_idle() {
            self.timing
                .record_exchange(feed.map_or(started, |feed| feed.last_input_at), self.timing.encode_time);
        }
        Ok(gathered)
    }

    /// Serializes the codec state of [`reduce`](Self::reduce) for a checkpoint.
    pub async fn residuals(&self) -> Vec<u8> {
        self.compressor.lock().await.save()
    }

    /// Returns what a device has to add to the next gradients of [`reduce`](Self::reduce), which have these lengths.
    pub async fn reduce_residual(&self, lengths: &[usize]) -> CarriedResidual {
        self.compressor.lock().await.carried_residual(lengths)
    }

    /// Restores the codec state that [`residuals`](Self::residuals) returned.
    ///
    /// # Errors
    /// If the bytes are not a valid codec state.
    pub async fn restore_residuals(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        Compressor::restore(&mut *self.compressor.lock().await, bytes).map_err(ClientError::invalid)
    }

    /// Replaces the parameters on all shards at once, bypassing the servers' optimizer. If `state` is given,
    /// it replaces the script's saved state, and in an averaging run the publication becomes a restart point
    /// for checkpoints.
    ///
    /// The parameters and the state are each given as consecutive pieces, and neither is copied as a whole.
    /// If there is one piece for each variable, an empty piece keeps the servers' parameters for its variable.
    ///
    /// # Errors
    /// If `parameters` has the wrong total length, or the run has ended or rolled back.
    pub async fn publish(
        &mut self,
        parameters: &[&[f32]],
        state: Option<&[&[u8]]>,
    ) -> Result<(), ClientError> {
        self.publish_with_tables(parameters, state, &Tables::default()).await
    }

    /// Like [`publish`](Self::publish), but also replaces embedding tables in the same publication. Each
    /// table in `tables` must be complete.
    ///
    /// # Errors
    /// The errors of [`publish`](Self::publish), or if a table's settings differ from the plan's.
    pub async fn publish_with_tables(
        &mut self,
        parameters: &[&[f32]],
        state: Option<&[&[u8]]>,
        tables: &Tables,
    ) -> Result<(), ClientError> {
        for (id, table) in tables.iter() {
            let is_whole = table.buckets() == (0..table.spec().bucket_count());
            if !is_whole || self.plan().model.tables.get(id.index()) != Some(table.spec()) {
                return Err(ClientError::invalid(format!("{id} does not match the plan")));
            }
        }
        let is_by_variable = self.is_by_variable(parameters);
        let parameters =
            &Vec::from_iter(parameters.iter().copied().filter(|piece| is_by_variable || !piece.is_empty()));
        let places = &match is_by_variable {
            true => PieceMap::new(self.layout.ranges().map(|variable| variable.len())),
            false => PieceMap::new(parameters.iter().map(|piece| piece.len())),
        };
        self.check_length(places.total())?;
        let state_bytes = state.unwrap_or_default().iter().map(|piece| piece.len()).sum();
        ClientError::check_length("the state", state_bytes, STATE_BYTES_MAX as usize)?;
        let mut rejoins = 0;
        loop {
            self.last_upload_number += 1;
            let published = async {
                let (upload, started) = (self.last_upload_number, Instant::now());
                let counts = transfer::upload(
                    &self.route,
                    &self.slice_map,
                    upload,
                    (parameters, places),
                    state,
                    tables,
                )
                .await?;
                let upload_us = started.elapsed().as_micros().try_into().unwrap_or(u64::MAX);
                self.session
                    .request(ControlRequest::Publish {
                        upload,
                        has_state: state.is_some(),
                        counts,
                        upload_us,
                    })
                    .await
            };
            match published.await {
                Ok(_) => break,
                Err(error) => self.recover(error, &mut rejoins).await?,
            }
        }
        self.core.invalidate();
        Ok(())
    }

    /// Fetches the servers' current parameters in exact `f32`, the script's state, or both from the same
    /// publication. Returns the state, which is empty unless `with_state` is true. This waits only for the
    /// run to start, and has no effect on pulls.
    ///
    /// # Errors
    /// See [`publish`](Self::publish).
    pub async fn fetch(
        &mut self,
        parameters: Option<&mut [f32]>,
        with_state: bool,
    ) -> Result<Vec<u8>, ClientError> {
        let mut none = vec![Constants::default(); self.slice_map.shards()];
        self.fetch_except(&mut none, parameters, with_state, false).await
    }

    /// Fetches all but each shard's unchanged constants, and removes the others from `constants`.
    pub(super) async fn fetch_except(
        &mut self,
        constants: &mut [Constants],
        mut parameters: Option<&mut [f32]>,
        with_state: bool,
        is_rounded: bool,
    ) -> Result<Vec<u8>, ClientError> {
        parameters.iter().try_for_each(|parameters| self.check_length(parameters.len()))?;
        let mut rejoins = 0;
        loop {
            match transfer::fetch(
                &self.route,
                &self.slice_map,
                constants,
                parameters.as_deref_mut(),
                with_state,
                is_rounded,
            )
            .await
            {
                Err(error) => self.recover(error, &mut rejoins).await?,
                state => return state,
            }
        }
    }

    /// Releases the buffer of the last pull for other uses. The next request must be a pull, which then gets all
    /// parameters.
    pub fn forget_pull(&mut self) {
        self.core.clear_cached_versions();
    }

    /// Reports that this worker has finished the training stage with this index, and waits until all workers
    /// have finished it. In the meantime, steps, rounds and collectives continue without this worker. On
    /// return, every push has been applied and the worker is idle: no timeout applies to it, and if it exits,
    /// it counts as having left with `report`.
    ///
    /// Returns immediately if the run is already past that stage. An averaging run ignores the index.
    ///
    /// # Errors
    /// If the run has not reached that stage, or has ended or rolled back.
    pub async fn finish_training(&mut self, index: u32, report: WorkerReport) -> Result<(), ClientError> {
        let index = if self.plan().is_averaging() { self.watch.stage().training() } else { index };
        self.pass_barrier(Stage::of_training(index), report).await
    }

    /// Waits until all workers begin the training stage with this index, which must be at least 1. In a run
    /// whose workers push, the servers' optimizer and the residuals are reset, and the next request must be a
    /// pull.
    ///
    /// Returns immediately if the run has already reached that stage. An averaging run ignores the index.
    ///
    /// # Errors
    /// The errors of [`finish_training`](Self::finish_training), or if a worker has left a run with fixed
    /// membership.
    pub async fn begin_training(&mut self, index: u32, report: WorkerReport) -> Result<(), ClientError> {
        let index = if self.plan().is_averaging() { self.watch.stage().training() + 1 } else { index };
        let before =
            index.checked_sub(1).ok_or_else(|| ClientError::invalid("training 0 begins with the run"))?;
        let finished = Stage::of_training(before);
        if self.watch.stage() == finished {
            self.pass_barrier(finished, report).await?;
        }
        self.pass_barrier(finished.next(), report).await
    }

    /// Passes the barrier at the end of a stage.
    async fn pass_barrier(&mut self, stage: Stage, report: WorkerReport) -> Result<(), ClientError> {
        let (before, mut rejoins) = (self.watch.stage(), 0);
        if stage <= before {
            self.last_barrier = self.last_barrier.max(Some(stage));
        }
        self.timeline.begin_exchange(Instant::now());
        let info = loop {
            match self
                .session
                .request(ControlRequest::Barrier { stage, report: self.timing.add_to_report(report) })
                .await
            {
                Ok(ControlResponse::BarrierPassed(info)) => break info,
                Ok(_) => return Err(ClientError::protocol(COORDINATOR, "it did not answer the barrier")),
                Err(error) => self.recover(error, &mut rejoins).await?,
            }
        };
        if info.stage.training() > before.training() && !self.plan().is_averaging() {
            self.core.begin_training();
            self.encoder.apply_feedback(ResidualFeedback::Reset);
        }
        self.watch.set_stage(info.stage);
        self.world.group.members = info.world;
        let next_step = self.world.step.max(self.core.step());
        self.timeline.end_exchange(Instant::now(), CompletedExchange { pushed: None, held: None, next_step });
        Ok(())
    }

    /// Stores this worker's latest value under a key, and returns the latest values of all workers by rank,
    /// without waiting for them. A worker that has not posted has an empty value, or `None` if it is lost,
    /// has left or is waiting in [`finish_training`](Self::finish_training).
    ///
    /// # Errors
    /// If the key or the value is too long, or the run has ended or rolled back.
    pub async fn post(&mut self, key: &str, value: &[u8]) -> Result<Vec<Option<Vec<u8>>>, ClientError> {
        if self.masking.is_some() {
            return Err(ClientError::not_maskable());
        }
        ClientError::check_length("the key", key.len(), POST_KEY_BYTES_MAX)?;
        ClientError::check_length("the value", value.len(), POST_VALUE_BYTES_MAX)?;
        match self.ask(ControlRequest::Post { key: key.to_owned(), value: value.to_vec() }).await? {
            ControlResponse::Posts(values) => Ok(values),
            _ => Err(ClientError::protocol(COORDINATOR, "it did not answer the post")),
        }
    }

    /// Reports that this worker has pushed the last step of an epoch, and waits until the others have too.
    ///
    /// A worker that then pulls must call this again with `has_pulled`. That call waits for the others' pulls, so that
    /// no step of the next epoch changes the model that they get.
    ///
    /// # Errors
    /// If the run has ended or rolled back.
    pub async fn await_epoch(&mut self, epoch: u64, has_pulled: bool) -> Result<(), ClientError> {
        loop {
            match self.ask(ControlRequest::EndEpoch { epoch, has_pulled }).await? {
                ControlResponse::EpochOver(true) => return Ok(()),
                ControlResponse::EpochOver(false) => self.pause().await,
                _ => return Err(ClientError::protocol(COORDINATOR, "it did not answer the end of an epoch")),
            }
        }
    }

    /// Waits before a request that repeats the last one. In a simulated run, the coordinator delays the answer instead.
    pub async fn pause(&self) {
        match self.session.stamps.is_simulated() {
            true => self.session.stamps.mark_poll(),
            false => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }

    /// In a simulated run, whether the reply to the last background push has arrived by the end of the last step.
    ///
    /// # Errors
    /// If the run is not simulated, or has ended.
    pub async fn has_reply_arrived(&mut self) -> Result<bool, ClientError> {
        Ok(self.ask(ControlRequest::HasReplyArrived).await? == ControlResponse::ReplyArrived(true))
    }

    /// Has the coordinator log how long [`await_epoch`](Self::await_epoch) took, and which model was pulled after it.
    ///
    /// # Errors
    /// If the run has ended or rolled back.
    pub async fn report_wait(&mut self, seconds: f64, could_balance: bool) -> Result<(), ClientError> {
        let (step, version) = (self.completed_steps().0, self.core.version().unwrap_or_default().0);
        self.reach(Milestone::Waited { step, version, seconds, could_balance }).await
    }

    /// Has the coordinator log a milestone. The sites of a study may not do this.
    ///
    /// # Errors
    /// If the run has ended or rolled back.
    pub async fn reach(&mut self, milestone: Milestone) -> Result<(), ClientError> {
        if let ControlResponse::RecordedAt(at_us) = self.ask(ControlRequest::Reached(milestone)).await? {
            self.session.stamps.set_milestone_us(at_us);
        }
        Ok(())
    }

    /// Makes a request that can be repeated after rejoining.
    async fn ask(&mut self, request: ControlRequest) -> Result<ControlResponse, ClientError> {
        let mut rejoins = 0;
        loop {
            match self.session.request(request.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => self.recover(error, &mut rejoins).await?,
            }
        }
    }

    /// Rejoins so that a failed request can be retried, or returns the error if rejoining would not help.
    pub(super) async fn recover(&mut self, error: ClientError, rejoins: &mut u32) -> Result<(), ClientError> {
        let recovered = match self.may_rejoin(&error, *rejoins) {
            true => self.rejoin_between_exchanges(error, rejoins).await,
            false => Err(error),
        };
        recovered.map_err(|error| self.watch.explain(error))
    }

    pub(super) fn check_length(&self, found: usize) -> Result<(), ClientError> {
        ClientError::check_elements(self.layout.total() as usize, found)
    }
}
