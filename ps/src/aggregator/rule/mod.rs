//! Aggregates with a user's Python function or Flower strategy.
//!
//! The peer is `python/windlass/_rule.py`. It sends one `Reply` when it has loaded the rule, and one for each
//! request. A request is a line of JSON, followed by the state, and by the model and each update as raw f32.

mod process;
mod source;

use std::io::{self, BufRead, Read, Write};
use std::path::Path;

use anyhow::{anyhow, bail};
use bytemuck::{cast_slice, cast_slice_mut};
use serde::Deserialize;
use serde_json::json;
use windlass_common::exit::Exit;
use windlass_common::plan::{Plan, UpdateRule};
use windlass_process::{Failure, OrExit};
use windlass_ps_core::coordinator::Aggregated;

use self::process::RuleProcess;
pub use self::process::{OUTPUT_PREFIX, python};
pub use self::source::{RuleSource, check};
use super::round::{Round, Update};
use super::thread::{Aggregator, AggregatorThread};

/// The rule that passes each round on to the strategy of a Flower app.
const FLOWER_RELAY: &str = "windlass.flower._relay:relay";

/// Like [`check`], but also updates the plan if the rule's file has changed.
///
/// # Errors
/// As [`check`].
pub fn adopt(source: Option<&RuleSource>, plan: &mut Plan) -> Result<(), Failure> {
    let current = check(source, plan)?;
    if let Some(source) = source.filter(|_| current != plan.aggregator.rule) {
        let note = format!("note: {} has changed, and the run uses its new version", source.file.display());
        process::show(note.as_bytes());
    }
    plan.aggregator.rule = current;
    Ok(())
}

/// [Adopts](adopt) and starts the plan's rule, if it has one. This blocks until the rule has been loaded.
///
/// # Errors
/// As [`check`], or if the rule cannot be loaded.
pub fn start(
    source: Option<&RuleSource>,
    plan: &mut Plan,
    run_directory: &Path,
) -> Result<Option<AggregatorThread>, Failure> {
    adopt(source, plan)?;
    let Some(name) = plan.aggregator.rule.as_ref().map(|rule| rule.name.clone()) else { return Ok(None) };
    let failed = |error: anyhow::Error| {
        Failure::of(Exit::Input, error.context(format!("could not load the rule {name}")))
    };
    let install = format!("a rule needs {} with the package windlass-ps", python().display());
    let argument = source.map_or(FLOWER_RELAY.to_owned(), RuleSource::to_string);
    let process = RuleProcess::spawn(&argument, run_directory)
        .map_err(|error| failed(error.into()).with_hint(&install))?;
    let mut rule = Rule { name: name.clone(), process };
    if let Err(error) = rule.reply() {
        let hint = error.is::<io::Error>().then_some(install);
        return Err(hint.into_iter().fold(failed(rule.process.explain(error)), Failure::with_hint));
    }
    AggregatorThread::spawn(Box::new(rule)).map(Some).or_exit(Exit::System)
}

/// A line from the process. The state follows it, and then the pseudo-gradient.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Reply {
    error: Option<String>,
    state_bytes: usize,
    has_gradient: bool,
}

struct Rule {
    name: String,
    process: RuleProcess,
}

impl Aggregator for Rule {
    fn aggregate(&mut self, round: &mut Round) -> anyhow::Result<Aggregated> {
        self.exchange(round).map_err(|error| {
            let (name, number, error) = (&self.name, round.step.next(), self.process.explain(error));
            anyhow!("the rule {name} failed in round {number}: {error}; hint: you can correct the rule and resume the run")
        })
    }
}

impl Rule {
    fn exchange(&mut self, round: &mut Round) -> anyhow::Result<Aggregated> {
        let (socket, mut buffer) = (self.process.socket.get_mut(), round.model());
        socket.write_all(format!("{}\n", request(round)).as_bytes())?;
        socket.write_all(&round.state)?;
        socket.write_all(cast_slice(&buffer))?;
        for update in round.updates() {
            update.read(&mut buffer);
            socket.write_all(cast_slice(&buffer))?;
        }
        let reply = self.reply()?;
        let mut state = vec![0; reply.state_bytes];
        self.process.socket.read_exact(&mut state)?;
        round.state = state.into();
        if !reply.has_gradient {
            return Ok(Aggregated::Abandon);
        }
        self.process.socket.read_exact(cast_slice_mut(&mut buffer))?;
        Ok(Aggregated::Apply {
            gradient: buffer,
            clients: round.updates().map(|update| update.client).collect(),
        })
    }

    fn reply(&mut self) -> anyhow::Result<Reply> {
        let mut line = String::new();
        self.process.socket.read_line(&mut line)?;
        match serde_json::from_str(&line).map_err(io::Error::from)? {
            Reply { error: Some(error), .. } => bail!(error),
            reply => Ok(reply),
        }
    }
}

/// Numbers that may not be finite are sent as text, because JSON has no others.
fn request(round: &Round) -> serde_json::Value {
    let variables =
        Vec::from_iter(round.plan.model.variables.iter().map(|variable| (&variable.name, &variable.shape)));
    let updates = Vec::from_iter(round.updates().map(|Update { client, push, .. }| {
        let metrics = Vec::from_iter(push.metrics.iter().map(|(name, value)| (name, value.to_string())));
        (client, push.examples, push.work, push.loss.to_string(), metrics)
    }));
    let rules = round.plan.model.variables.iter().zip(&round.plan.model.updates);
    let statistics = rules.filter(|(_, rule)| **rule == UpdateRule::Change && round.plan.bounds_statistics());
    json!({
        "round": round.step,
        "variables": variables,
        "statistics": Vec::from_iter(statistics.map(|(variable, _)| &variable.name)),
        "updates": updates,
        "state_bytes": round.state.len(),
    })
}
