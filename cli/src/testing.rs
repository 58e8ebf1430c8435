//! Builds the plans and statuses that unit tests start from.

use windlass_common::ids::{Examples, MembershipVersion};
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{
    Clients, Cluster, Data, FORMAT, LEASE_S, Membership, Mode, Model, Plan, STALL_TIMEOUT_S, Training,
};
use windlass_common::wire::{CheckpointStatus, CompletedCheckpoint, Phase, ServerMeter, Status, TableStatus};
use windlass_worker::models::by_name;

use crate::args::{self, Command};
use crate::config::{ModelSpec, RunConfig};

/// A valid plan for tests.
pub(crate) fn plan_of_model(model: &str, servers: u32, shards_per_server: u32) -> Plan {
    let plan = Plan {
        format: FORMAT,
        metric: None,
        aggregation: Default::default(),
        aggregator: Default::default(),
        study: None,
        topology: Default::default(),
        name: "run".into(),
        seed: 1,
        mode: Mode::Sync { backup: 0 },
        cluster: Cluster {
            servers,
            dedicated: false,
            shards_per_server,
            replicas: 0,
            workers: 2,
            membership: Membership::Fixed,
            join_deadline_s: 60,
            rejoin_deadline_s: 30,
            lease_s: LEASE_S,
            stall_deadline_s: STALL_TIMEOUT_S,
        },
        clients: Clients::one_per_worker(2),
        log: Default::default(),
        heterogeneity: Default::default(),
        training: Training {
            batch: 64,
            passes: 8.0,
            compute_threads: 1,
            interval: None,
            share: None,
            process_group: None,
            evaluate_every: 600,
            overlap: true,
            evaluate_early: false,
            balance: false,
        },
        codecs: Default::default(),
        optimizer: Optimizer::default(),
        schedule: Default::default(),
        checkpoints: Default::default(),
        data: Data {
            path: "nowhere".into(),
            label_column: "label".into(),
            validation: 0,
            train_examples: 600,
            fingerprint: "0".into(),
            schema: Default::default(),
        },
        model: Model::new(model, by_name(model).unwrap().variables()),
    };
    plan.check().unwrap();
    plan
}

/// What a script with this strategy declares.
pub(crate) fn script_spec(share: &str) -> ModelSpec {
    let line =
        format!(r#"{{"variables": [["w", [999]]], "examples": 600, "evaluates": true, "share": "{share}"}}"#);
    serde_json::from_str(&line).unwrap()
}

/// The plan of `windlass train` with these flags, for a script with this strategy.
pub(crate) fn script_plan(flags: &str, share: &str) -> Plan {
    let (command, given) =
        args::parse(format!("windlass train {flags} -- script").split_whitespace()).unwrap();
    let Command::Train(train) = command else { unreachable!() };
    RunConfig::new(&train.source, given).unwrap().plan("run", Some(&script_spec(share))).unwrap().plan
}

/// A status in training; 100 examples are a step, and each example is 4 bytes on the wire.
pub(crate) fn status(examples: u64, target: u64) -> Status {
    Status {
        sites: Vec::new(),
        study: None,
        rejected_updates: 0,
        phase: Phase::Training,
        membership: MembershipVersion(1),
        examples: Examples(examples),
        examples_target: Examples(target),
        rounds: 0,
        rounds_target: 0,
        steps: examples / 100,
        pushes: examples / 100,
        loss: Some(0.25),
        first_applied_us: None,
        placement: Vec::new(),
        checkpoints: CheckpointStatus::default(),
        meter: ServerMeter { wire_up: examples * 3, wire_down: examples, ..ServerMeter::default() },
        workers: Vec::new(),
        shards: Vec::new(),
        blocked: Vec::new(),
        advice: Vec::new(),
        waiting: String::new(),
        unwritten: String::new(),
        metrics: Vec::new(),
        repeats: false,
        tables: Vec::new(),
    }
}

/// A saved checkpoint.
pub(crate) fn kept(number: u64, examples: u64) -> CompletedCheckpoint {
    CompletedCheckpoint { number, at_us: 5, examples: Examples(examples), rounds: 0 }
}

/// The most embedding tables that a model may have. The largest come last, and have awkward names.
pub(crate) fn many_tables() -> Vec<TableStatus> {
    let awkward = ["é".repeat(100), "a\n\x1b[2J".into(), String::new()];
    let names = (0..253).map(|number| format!("features.{number}")).chain(awkward);
    names.zip(0..).map(|(name, rows)| TableStatus { name, rows, bytes: 1000 * rows }).collect()
}
