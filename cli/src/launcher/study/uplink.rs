//! Takes part in the rounds of the server above, on behalf of a combiner's sites.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use windlass_common::exit::Exit;
use windlass_common::ids::{ClientId, Step};
use windlass_common::plan::BATCH_MAX;
use windlass_common::records::Event;
use windlass_common::wire::{SiteActivity, Validation, WorkerReport};
use windlass_process::{Failure, Outcome, remark};
use windlass_ps::study::{CombinerReadiness, ExportKind, GlobalModel, StudyReport};
use windlass_worker::client::{Client, ClientError, JoinOptions, Next, Work};

const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A combiner's connection to its upstream server. It is a member there only while it has a quorum of its own.
pub(super) struct Uplink {
    options: JoinOptions,
    models: mpsc::Sender<GlobalModel>,
    reports: mpsc::UnboundedReceiver<StudyReport>,
    readiness: CombinerReadiness,
    /// The last round that the combiner has closed. It is sent again if the connection breaks.
    closed: Option<ClosedRound>,
    /// The mean result of the last model that its sites have validated.
    validation: Option<Validation>,
    /// The latest round that the combiner has opened.
    opened: Option<Step>,
    /// Whether the server above has gone back to a round that the combiner can no longer repeat.
    is_ahead: bool,
    has_ended: bool,
}

struct ClosedRound {
    round: Step,
    /// The mean update, its weight, the examples computed and the loss; `None` if the round was abandoned.
    mean: Option<(Vec<f32>, u64, u64, f32)>,
}

impl Uplink {
    pub(super) fn new(
        options: JoinOptions,
        models: mpsc::Sender<GlobalModel>,
        reports: mpsc::UnboundedReceiver<StudyReport>,
    ) -> Self {
        Self {
            options,
            models,
            reports,
            readiness: CombinerReadiness::Waiting,
            closed: None,
            validation: None,
            opened: None,
            is_ahead: false,
            has_ended: false,
        }
    }

    /// Returns when the training above has ended.
    pub(super) async fn run(mut self, activity: &Mutex<SiteActivity>) -> Outcome<()> {
        while !self.has_ended {
            self.wait_until(|uplink| uplink.readiness != CombinerReadiness::Waiting).await;
            activity.lock().is_training = true;
            let taken = self.take_part().await;
            activity.lock().is_training = false;
            match taken {
                Err(error) if error.is_study_complete() => break,
                Err(error) if error.is_ending() => {}
                taken => taken.map_err(|error| Failure::of(error.exit(), error))?,
            }
            if self.is_ahead {
                return Err(Failure::new(Exit::Run, "the upstream server has gone back to an earlier round")
                    .with_hint("repeat this command; the combiner's sites wait for it"));
            }
        }
        Ok(())
    }

    /// Joins, and returns when training has ended or the combiner must join again.
    async fn take_part(&mut self) -> Result<(), ClientError> {
        let mut client = Client::join(self.options.clone()).await?;
        let (mut parameters, state) = (client.values(), client.fetch(None, true).await?);
        if client.plan().training.share.is_some() {
            // A script's frozen parameters then stay exact, and are received only once.
            client.fetch(Some(&mut parameters), false).await?;
            let variables = Vec::from_iter(client.layout().ranges().map(|range| &parameters[range]));
            client.declare_constants(&variables)?;
        }
        let mut next = client.pull(&mut parameters).await?;
        while let Next::Step(round) = next {
            let is_closed =
                |uplink: &Self| uplink.closed.as_ref().is_some_and(|closed| closed.round == round);
            if !is_closed(self) {
                self.is_ahead = self.opened.replace(round) > Some(round);
                if self.is_ahead {
                    client.close().await;
                    return Ok(());
                }
                self.install(Some(round), &parameters, &state).await;
                let is_over =
                    |uplink: &Self| is_closed(uplink) || uplink.readiness != CombinerReadiness::Ready;
                while timeout(CONNECTION_CHECK_INTERVAL, self.wait_until(is_over)).await.is_err() {
                    // The sites may be waiting for the setup calls of others, which a restarted server keeps waiting
                    // until this combiner has joined again.
                    if round == Step(0) && client.is_disconnected() {
                        client.close().await;
                        return Ok(());
                    }
                }
            }
            if !is_closed(self) && self.readiness == CombinerReadiness::Finished {
                break;
            }
            if !is_closed(self) {
                remark(
                    "too few sites are present, so this combiner leaves its upstream server until they return",
                );
                return client.leave(WorkerReport::default()).await.or(Ok(()));
            }
            self.send_validation(&mut client, Some(round)).await?;
            next = self.send_update(&mut client, &mut parameters).await?;
        }
        let is_out_of_epochs = next != Next::Finished;
        let has_result = tokio::select! {
            next = client.result(&mut parameters) => next? == Next::Finished,
            // Sites have returned with more epochs, so the combiner joins again.
            () = self.wait_until(|uplink| uplink.readiness == CombinerReadiness::Ready), if is_out_of_epochs => false,
        };
        if !has_result {
            client.close().await;
            return Ok(());
        }
        // A pull may be compressed.
        client.fetch_changes(&mut parameters, false, false).await?;
        self.validation = None;
        self.install(None, &parameters, &state).await;
        self.wait_until(|_| false).await;
        self.send_validation(&mut client, None).await?;
        // The server no longer needs this combiner, even if it does not hear this.
        client.leave(WorkerReport { finished: true, ..WorkerReport::default() }).await.or(Ok(()))
    }

    async fn install(&self, round: Option<Step>, parameters: &[f32], state: &[u8]) {
        // If the local server has ended, so have its reports.
        let _ = self
            .models
            .send(GlobalModel { round, parameters: parameters.to_vec(), state: state.to_vec() })
            .await;
    }

    async fn send_validation(&self, client: &mut Client, round: Option<Step>) -> Result<(), ClientError> {
        match self.validation.clone().filter(|mean| round.is_none_or(|round| round.0 == mean.round)) {
            Some(mean) => client.forward_validation(mean, round.is_none()).await,
            None => Ok(()),
        }
    }

    async fn send_update(&self, client: &mut Client, parameters: &mut [f32]) -> Result<Next, ClientError> {
        let own = ClientId(client.worker().0);
        let Some((mean, examples, work, loss)) = self.closed.as_ref().and_then(|closed| closed.mean.as_ref())
        else {
            client.drop_out(own).await?;
            return client.pull(parameters).await;
        };
        if *examples > BATCH_MAX.into() {
            tracing::warn!(
                examples,
                limit = BATCH_MAX,
                "a combiner's weight is limited to that of one update"
            );
        }
        let mut update = client.gradient();
        update.copy_from_slice(mean);
        let examples = u32::try_from(*examples).unwrap_or(BATCH_MAX).min(BATCH_MAX);
        client.push_pull(update, Work { client: own, examples, work: *work, loss: *loss }, parameters).await
    }

    /// Follows the local server's reports until the condition holds, or that server has ended.
    async fn wait_until(&mut self, holds: impl Fn(&Self) -> bool) {
        while let Ok(report) = self.reports.try_recv() {
            self.note(Some(report));
        }
        while !self.has_ended && !holds(self) {
            let report = self.reports.recv().await;
            self.note(report);
        }
    }

    fn note(&mut self, report: Option<StudyReport>) {
        match report {
            Some(StudyReport::Readiness(readiness)) => self.readiness = readiness,
            Some(StudyReport::Exported {
                what: ExportKind::Mean { step, examples, work, loss },
                elements,
            }) => {
                self.closed = Some(ClosedRound { round: step, mean: Some((elements, examples, work, loss)) });
            }
            Some(StudyReport::Exported { .. }) => {}
            Some(StudyReport::Event { line, .. }) => match line.event {
                Event::Abandoned(round) => self.closed = Some(ClosedRound { round: round.step, mean: None }),
                Event::Validated { mean, .. } => self.validation = Some(mean),
                Event::Ended { .. } => self.has_ended = true,
                _ => {}
            },
            None => self.has_ended = true,
        }
    }
}
