//! Saves a run's checkpoint manifests, its summary and its final model.

use std::sync::Arc;

use crossbeam::channel::RecvTimeoutError;
use windlass_checkpoint::Manifest;
use windlass_common::wire::{Body, StopReason};
use windlass_ps_core::coordinator::{CheckpointParts, Event};

use super::{CoordinatorThread, KEEPALIVE_INTERVAL, TalliesAtCut};
use crate::checkpoint::writer::{ManifestState, WrittenPart};
use crate::clock;
use crate::coordinator::message::CoordinatorInput;
use crate::run::directory::AGGREGATOR_FILE;

impl CoordinatorThread {
    /// Queues the manifest of a checkpoint once every shard's part is stored.
    pub(super) fn commit_checkpoint(&mut self, CheckpointParts { number, parts, state }: CheckpointParts) {
        let parts: Result<Vec<WrittenPart>, _> =
            parts.iter().map(|part| serde_json::from_str(part)).collect();
        let input_sender = self.input_sender.clone();
        let done = move |result| {
            let _ = input_sender.send(CoordinatorInput::Event(Event::CheckpointSaved { number, result }));
        };
        let parts = match parts {
            Ok(parts) => parts,
            Err(error) => {
                let why = format!("could not parse a shard's description of its checkpoint file: {error}");
                self.handle_event(Event::CheckpointSaved { number, result: Err(why) });
                return;
            }
        };
        let (files, shards): (Vec<_>, Vec<_>) = parts.into_iter().map(|p| (p.file, p.state)).unzip();
        let first = shards.first().cloned().unwrap_or_default();
        let TalliesAtCut { decided, mut settled } = std::mem::take(&mut self.at_cut);
        self.tally.measured.add_meter(&self.meter());
        settled.measured = self.tally.measured.clone();
        let tally = serde_json::to_value(settled.with_decisions_of(&decided)).unwrap_or_default();
        let rounds = state.rounds;
        let manifest_state = ManifestState { run: state, shards, tally };
        let manifest = Manifest {
            number,
            run: self.run.to_string(),
            lineage: u64::from(self.core.lineage().0),
            at_us: clock::now().0,
            plan: self.plan.to_text(),
            examples: first.examples.0,
            steps: first.steps(),
            rounds,
            files,
            aggregator: None,
            state: serde_json::to_value(manifest_state).expect("manifest state is serializable as JSON"),
        };
        self.checkpoint_writer.queue_manifest(
            manifest,
            std::mem::take(&mut self.aggregator.state_at_cut),
            self.plan.checkpoints.keep,
            self.log.flush_and_clone_file(),
            done,
        );
    }

    /// Writes the summary and the final model. The model comes last, because its file marks the run as
    /// complete.
    pub(super) fn save_result(&mut self) -> Result<(), String> {
        self.write_summary(&StopReason::Completed).map_err(|error| error.to_string())?;
        if self.plan.aggregator.rule.is_some() {
            self.directory
                .write(AGGREGATOR_FILE, &self.aggregator.state)
                .map_err(|error| format!("{error:#}"))?;
        }
        let (model, results) = (Arc::clone(&self.final_model), self.final_parameters.clone());
        let (done, written) = crossbeam::channel::bounded(1);
        std::thread::spawn(move || done.send(model.finish(&results)));
        // Keep sending keepalives, because writing a large model can take longer than other processes wait
        // for a silent coordinator.
        loop {
            match written.recv_timeout(KEEPALIVE_INTERVAL) {
                Ok(written) => break written.map_err(|error| format!("{error:#}"))?,
                Err(RecvTimeoutError::Timeout) => self.broadcast(&Body::Alive, |_| true),
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the thread that writes the model has panicked")
                }
            }
        }
        self.final_parameters.clear();
        Ok(())
    }

    pub(super) fn write_summary(&self, stop: &StopReason) -> std::io::Result<()> {
        let (reports, simulated) = self.worker_reports();
        let mut summary = self.tally.summary(&self.plan, self.run, stop, &self.core.status(), &reports);
        (summary.privacy, summary.simulated) = (self.privacy_spent(), simulated);
        super::telemetry::log_summary(&summary);
        self.directory.write_summary(&summary)
    }
}
