//! Defines the records that a run writes to its directory, for every program that reads or writes them.
//!
//! | file | record |
//! |---|---|
//! | `summary.json` | [`Summary`] |
//! | `evaluations.jsonl` | [`Evaluation`] |
//! | `events.jsonl` | [`EventLine`] |
//! | `decisions.jsonl` | [`Decision`] |
//!
//! Keys and event names are part of the file formats. A new field needs a default, so that files written by
//! earlier releases stay readable.

mod decision;
mod evaluation;
mod event;
mod milestone;
mod overruns;
mod summary;

pub use decision::{Decision, LineagePlacement, ReleasedSum};
pub use evaluation::{Consistency, Evaluation, Metrics};
pub use event::{
    CurvePoint, EvaluationPoint, Event, EventLine, OUT_OF_EPOCHS, PushRecord, RoundRecord, TrafficTotals,
};
pub use milestone::{InitialModel, Milestone};
pub use overruns::StepTimeOverruns;
pub use summary::{
    AccuracySpread, COMPLETED, ClientTally, LauncherSummary, Machine, PrivacySpent, PushCpuCosts, Simulated,
    Summary, ThroughputLimit, TimeFractions, TimeSplit, UpdateNorms,
};
