//! Scores snapshots of a run on a thread of its own, as they become available.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::{fmt, thread};

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_ps::{SNAPSHOT_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_MIN};
use windlass_worker::client::ClientError;
use windlass_worker::models::Score;
use windlass_worker::observer::{SnapshotReader, SnapshotSeen};

use crate::error::{OrExit, Outcome};
use crate::evaluation::scorer::Scorer;
use crate::launcher::script::ScriptEvaluator;
use crate::ui::format::percent;

/// What the values of a model are worth.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Metrics {
    /// Share of the test examples that were classified correctly, 0 to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) accuracy: Option<f64>,
    /// Mean loss over the test examples; in built-in models cross-entropy in nats.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) loss: Option<f64>,
    /// What else a script has measured, by its names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) metrics: BTreeMap<String, f64>,
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = Vec::from_iter(self.accuracy.map(|accuracy| format!("accuracy {}", percent(accuracy))));
        all.extend(self.loss.map(|loss| format!("loss {loss:.4}")));
        if let (None, Some(loss)) = (self.accuracy, self.loss) {
            // Without classes it is a language model's, as a rule.
            all.push(format!("perplexity {:.2}", loss.exp()));
        }
        all.extend(self.metrics.iter().map(|(name, value)| format!("{name} {value:.4}")));
        f.write_str(&all.join(", "))
    }
}

impl From<&Score> for Metrics {
    fn from(score: &Score) -> Self {
        Self { accuracy: Some(score.accuracy()), loss: Some(score.loss()), metrics: BTreeMap::new() }
    }
}

/// Whoever scores the values of a model.
#[derive(Clone, Debug)]
pub(crate) enum EvalBackend {
    /// A built-in model, on its test data.
    Model(Arc<Scorer>),
    /// A script, by a function of its own.
    Script(ScriptEvaluator),
}

impl EvalBackend {
    /// Waits for the score of these values. Not to be called on the runtime.
    ///
    /// # Errors
    /// Says why there is none.
    pub(crate) fn score(&self, values: &Arc<Vec<f32>>, threads: usize) -> Result<Metrics, String> {
        match self {
            Self::Model(scorer) => {
                scorer.score(values, threads).map(|score| Metrics::from(&score)).map_err(|e| e.to_string())
            }
            Self::Script(script) => script.score(values),
        }
    }

    /// How many snapshots are fetched ahead of the one that is scored. The first evaluation of a script waits for
    /// its libraries, and servers are to end with the run. So all that they keep are fetched.
    fn ahead(&self, model_bytes: u64) -> usize {
        match self {
            Self::Model(_) => 0,
            Self::Script(_) => {
                (SNAPSHOT_BYTES / model_bytes.max(1)).clamp(SNAPSHOTS_MIN, SNAPSHOTS_MAX) as usize
            }
        }
    }
}

/// The score of the model at one point of the run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Evaluation {
    /// Examples applied; the least of all shards.
    pub(crate) examples: u64,
    /// Pushes settled; the least of all shards.
    pub(crate) pushes: u64,
    /// When the values were made, in microseconds since 1970; the latest of all shards.
    pub(crate) at_us: u64,
    /// Optimizer steps applied, if all shards have the same number.
    pub(crate) step: Option<u64>,
    #[serde(flatten)]
    pub(crate) metrics: Metrics,
    /// What the values have in common: "one step", or "newest of each shard".
    pub(crate) consistent: String,
}

impl Evaluation {
    pub(crate) fn new(plan: &Plan, examples: u64, step: u64, metrics: Metrics) -> Self {
        let common = plan.mode.has_common_steps();
        Self {
            examples,
            pushes: 0,
            at_us: 0,
            step: common.then_some(step),
            metrics,
            consistent: if common { "one step" } else { "newest of each shard" }.into(),
        }
    }
}

impl Evaluation {
    /// Whether its accuracy is higher, or the same at a lower loss.
    pub(crate) fn is_better_than(&self, other: &Self) -> bool {
        let worth = |Metrics { accuracy, loss, .. }: &Metrics| (*accuracy, loss.map(|loss| -loss));
        worth(&self.metrics) > worth(&other.metrics)
    }
}

/// A result of the evaluator.
#[derive(Debug)]
pub(crate) enum Scored {
    /// With the values that were scored.
    Evaluated(Evaluation, Arc<Vec<f32>>),
    /// The values at this many examples had been replaced before the evaluator could fetch them.
    Skipped { examples: u64 },
    /// The values can no longer be fetched, for this reason.
    Lost(String),
    /// There will be no further evaluations, for this reason.
    Failed(String),
}

/// The values that were scored last. If they are the result of the run, they need not be scored again.
#[derive(Debug)]
pub(crate) struct Last {
    pub(crate) values: Arc<Vec<f32>>,
    pub(crate) metrics: Metrics,
}

/// A running evaluator. Its thread ends soon after this value is dropped.
pub(crate) struct Evaluator {
    scored: mpsc::UnboundedReceiver<Scored>,
    thread: Option<JoinHandle<Option<Last>>>,
    _wanted: oneshot::Sender<()>,
}

impl Evaluator {
    /// Starts to score the snapshots of a run, from this evaluation point on: 0 is the model before the first
    /// step. In a run that has gone on from a checkpoint the first point may be missing, which is not
    /// reported. Must be called on the runtime.
    ///
    /// The evaluator fetches snapshots over its own connection and scores them on a thread, so that training never
    /// waits for it.
    ///
    /// # Errors
    /// If the system gives no thread.
    pub(crate) fn start(
        judge: EvalBackend,
        plan: Plan,
        mut reader: SnapshotReader,
        first: u64,
    ) -> Outcome<Self> {
        let handle = Handle::current();
        // Each message is an evaluation point, which takes a while to reach and to compute, so the channel
        // needs no bound.
        let (sender, scored) = mpsc::unbounded_channel();
        let (wanted, mut unwanted) = oneshot::channel();
        let model_bytes = 4 * plan.layout().or_exit(Exit::Usage)?.total();
        let (fetched, snapshots) = sync_channel(judge.ahead(model_bytes));
        let fetch = move || {
            let mut values = Vec::new();
            let mut point = first;
            loop {
                let pulled = handle.block_on(async {
                    tokio::select! {
                        biased;
                        _ = &mut unwanted => None,
                        pulled = reader.pull(point, &mut values) => Some(pulled),
                    }
                });
                let Some(pulled) = pulled else { return };
                let (seen, next) = match pulled {
                    Ok(SnapshotSeen::Values { step, examples_min, pushes_min, at_us, .. }) => {
                        // As the result has them, so that both have the same score.
                        plan.result_schema().finish(&plan.model.variables, &mut values);
                        let none = Metrics::default();
                        let evaluation = Evaluation {
                            pushes: pushes_min,
                            at_us,
                            ..Evaluation::new(&plan, examples_min.0, step.0, none)
                        };
                        (
                            Scored::Evaluated(evaluation, Arc::new(std::mem::take(&mut values))),
                            Some(point + 1),
                        )
                    }
                    Ok(SnapshotSeen::Skipped { next: Some(next) }) if point == first && first > 0 => {
                        point = next.max(point + 1);
                        continue;
                    }
                    Ok(SnapshotSeen::Skipped { next: Some(next) }) => {
                        let examples = point.saturating_mul(plan.training.evaluate_every);
                        (Scored::Skipped { examples }, Some(next.max(point + 1)))
                    }
                    Ok(SnapshotSeen::Skipped { next: None }) => return,
                    // A protocol error would repeat itself on a new connection.
                    Err(error @ ClientError::Protocol { .. }) => (Scored::Failed(error.to_string()), None),
                    Err(error) => (Scored::Lost(error.to_string()), None),
                };
                let (Ok(()), Some(next)) = (fetched.send(seen), next) else { return };
                point = next;
            }
        };
        let score = move || {
            let mut last = None;
            for mut seen in snapshots {
                if let Scored::Evaluated(evaluation, values) = &mut seen {
                    match judge.score(values, 1) {
                        Ok(metrics) => {
                            evaluation.metrics = metrics.clone();
                            last = Some(Last { values: Arc::clone(values), metrics });
                        }
                        Err(reason) => seen = Scored::Failed(reason),
                    }
                }
                let has_failed = matches!(seen, Scored::Failed(_));
                if sender.send(seen).is_err() || has_failed {
                    break;
                }
            }
            last
        };
        let no_thread = "could not start the evaluator's thread";
        thread::Builder::new().name("snapshots".into()).spawn(fetch).or_fail(Exit::System, no_thread)?;
        let thread = thread::Builder::new().name("evaluator".into()).spawn(score);
        Ok(Self { scored, _wanted: wanted, thread: Some(thread.or_fail(Exit::System, no_thread)?) })
    }

    /// The next result; `None` when there will be no more. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Scored> {
        self.scored.recv().await
    }

    /// The values that were scored last. To be called after the last result.
    pub(crate) fn into_last(mut self) -> Option<Last> {
        self.thread.take()?.join().ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn an_evaluation_comes_back_from_a_summary() {
        let plan = plan_of_model("softmax", 1, 1);
        let metrics = Metrics::from(&Score { examples: 8, correct: 6, loss_sum: 4.0 });
        let evaluation = Evaluation { pushes: 3, at_us: 9, ..Evaluation::new(&plan, 640, 10, metrics) };
        let stored = serde_json::to_value(&evaluation).unwrap();
        assert_eq!((stored["accuracy"].as_f64(), stored["loss"].as_f64()), (Some(0.75), Some(0.5)));
        assert_eq!(Evaluation::deserialize(&stored).unwrap(), evaluation);
        assert!(Evaluation::deserialize(serde_json::json!({"examples": 1})).is_err());
    }
}
