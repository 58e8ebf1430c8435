//! Builds a small plan that tests can adjust to their needs.

use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{Clients, Cluster, Data, FORMAT, Membership, Mode, Model, Plan, Training};

/// A plan with one variable of 8192 parameters, one shard per server, and fixed membership.
pub(crate) fn plan(mode: Mode, servers: u32, workers: u32) -> Plan {
    Plan {
        format: FORMAT,
        metric: None,
        aggregation: Default::default(),
        aggregator: Default::default(),
        study: None,
        topology: Default::default(),
        name: "sample".into(),
        seed: 1,
        mode,
        cluster: Cluster {
            servers,
            dedicated: false,
            shards_per_server: 1,
            replicas: 0,
            workers,
            membership: Membership::Fixed,
            join_deadline_s: 60,
            rejoin_deadline_s: 30,
            lease_s: 5,
            stall_deadline_s: 600,
        },
        clients: Clients::one_per_worker(workers),
        log: Default::default(),
        heterogeneity: Default::default(),
        training: Training {
            batch: 1,
            passes: 1000.0,
            compute_threads: 1,
            interval: None,
            share: None,
            process_group: None,
            evaluate_every: 1 << 40,
            overlap: true,
            evaluate_early: false,
            balance: false,
        },
        codecs: Default::default(),
        optimizer: Default::default(),
        schedule: Default::default(),
        checkpoints: Default::default(),
        data: Data {
            path: String::new(),
            label_column: String::new(),
            validation: 0,
            train_examples: 1000,
            fingerprint: "0".repeat(16),
            schema: Default::default(),
        },
        model: Model::new("line", vec![Variable::new("weight", &[8192], Initializer::Zeros)]),
    }
}
