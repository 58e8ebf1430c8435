//! Tests parsing of every plan format, and validation of a plan's share strategy and embedding tables.

use windlass_common::codec::{Codec, Precision};
use windlass_common::embedding::{DIM_MAX, RowOptimizer, TABLES_MAX};
use windlass_common::optimizer::Sgd;
use windlass_common::plan::{
    Cadence, FORMAT, KEEP_ALL, Membership, Mode, Plan, RatingSchema, ShareStrategy, StaleGradientPolicy,
    StalenessScaling, SyncInterval,
};
use windlass_tests::cluster::{fedavg, local_work};
use windlass_tests::sim::{Config, random_tables};

const FORMAT_2: &str = include_str!("../../released/efa2f69/runs/sync/plan.toml");
const FORMAT_3: &str = include_str!("../../released/09acf24/scripts/sync/plan.toml");
const FORMAT_20: &str = include_str!("../../released/957244ff/runs/async-local-steps/plan.toml");

fn with_share(format: u32, share: ShareStrategy) -> Plan {
    let mut plan = Plan { format, ..Plan::parse(FORMAT_3).unwrap() };
    plan.training.share = Some(share);
    plan
}

#[test]
fn older_plans_keep_their_format_and_have_no_strategy() {
    for (format, text) in [(2, FORMAT_2), (3, FORMAT_3)] {
        let plan = Plan::parse(text).unwrap();
        assert_eq!((plan.format, plan.training.share), (format, None));
    }
}

#[test]
fn only_plans_since_format_19_send_tensors_in_their_own_precision() {
    let old = Plan::parse(&FORMAT_3.replace("format = 3", "format = 18")).unwrap();
    assert_eq!((old.format, old.codecs.push, old.codecs.pull), (18, Codec::F32, Codec::F32));
    assert!(old.model.precisions.is_empty());
    let mut plan = Plan { format: FORMAT, ..old };
    plan.model.precisions = vec![Precision::Bfloat16; plan.model.variables.len()];
    (plan.codecs.push, plan.codecs.pull) = (Codec::Native, Codec::Native);
    assert_eq!(Plan::parse(&plan.to_text()), Ok(plan));
}

#[test]
fn only_plans_since_format_21_correct_for_local_steps() {
    let old = Plan::parse(FORMAT_20).unwrap();
    assert_eq!((old.format, old.looks_ahead(), old.corrected_local_steps()), (20, true, 1));
    assert_eq!(old.to_text(), FORMAT_20);
    let mut plan = Plan { format: FORMAT, ..old };
    assert_eq!(plan.corrected_local_steps(), 4);
    plan.training.interval = Some(SyncInterval { every: Cadence::Seconds(1), in_flight: 1 });
    assert_eq!(plan.corrected_local_steps(), u64::MAX);
}

#[test]
fn a_strategy_is_stored_by_its_name() {
    for (share, name) in [
        (ShareStrategy::Average, "average"),
        (ShareStrategy::Updates, "updates"),
        (ShareStrategy::Gradients, "gradients"),
    ] {
        let plan = with_share(FORMAT, share);
        assert!(share.to_string() == name && plan.to_text().contains(&format!("share = \"{name}\"")));
        assert_eq!(Plan::parse(&plan.to_text()), Ok(plan));
    }
}

#[test]
fn averaging_names_the_flag_that_rules_it_out() {
    let check = |flag: &str, change: fn(&mut Plan)| {
        let mut plan = with_share(FORMAT, ShareStrategy::Updates);
        (plan.cluster.workers, plan.clients.count, plan.clients.sizes) = (2, 2, Vec::new());
        assert_eq!(plan.averaging_obstacle(), None);
        change(&mut plan);
        assert_eq!((plan.averaging_obstacle(), plan.check()), (Some(flag), Ok(())));
        plan.training.share = Some(ShareStrategy::Average);
        assert!(plan.check().unwrap_err().to_string().contains(flag));
    };
    check("--backup", |plan| plan.mode = Mode::Sync { backup: 1 });
    check("--membership elastic", |plan| plan.cluster.membership = Membership::Elastic { workers_max: 2 });
    check("--replicas", |plan| (plan.cluster.servers, plan.cluster.replicas) = (2, 1));
    check("--pull-codec", |plan| plan.codecs.pull = "int4".parse().unwrap());
}

#[test]
fn encoded_columns_must_be_consistent() {
    let parse = |format, boolean: &str, categories: &[&str]| {
        let mut plan = Plan { format, ..Plan::parse(FORMAT_3).unwrap() };
        let schema = &mut plan.data.schema;
        schema.features = vec!["color".into(), "member".into()];
        schema.booleans.insert(boolean.into());
        schema.categories.insert("color".into(), categories.iter().map(|&name| name.into()).collect());
        Plan::parse(&plan.to_text()).map(|parsed| assert_eq!(parsed, plan)).map_err(|error| error.to_string())
    };
    parse(5, "member", &["", "red"]).unwrap();
    assert!(parse(5, "member", &[]).unwrap_err().contains("each category once"));
    assert!(parse(5, "member", &["red", "red"]).unwrap_err().contains("each category once"));
    assert!(parse(5, "color", &["red"]).unwrap_err().contains("only one type"));
    assert!(parse(5, "absent", &["red"]).unwrap_err().contains("one of the features"));
}

#[test]
fn ratings_before_format_6_have_no_row_penalty() {
    let text = |format, row_penalty| {
        let mut plan = Plan { format, ..Plan::parse(FORMAT_3).unwrap() };
        plan.data.schema.ratings = Some(RatingSchema { row_penalty, ..RatingSchema::default() });
        plan.to_text()
    };
    let penalty = |text: &str| Plan::parse(text).map(|plan| plan.ratings().unwrap().row_penalty);
    assert!(!text(5, 0.0).contains("row_penalty"));
    assert_eq!((penalty(&text(5, 0.0)).unwrap(), penalty(&text(6, 5.0)).unwrap()), (0.0, 5.0));
    assert!(penalty(&text(6, -1.0)).unwrap_err().to_string().contains("--row-penalty"));
}

#[test]
fn a_topology_requires_one_node_for_each_worker() {
    let parse = |format, nodes: &[u32]| {
        let mut plan = Plan { format, ..Config::new(1, Mode::Sync { backup: 0 }, 3, 100).plan() };
        plan.topology.nodes = nodes.to_vec();
        Plan::parse(&plan.to_text()).map(|parsed| assert_eq!(parsed, plan)).map_err(|error| error.to_string())
    };
    parse(7, &[]).unwrap();
    parse(8, &[0, 1, 0]).unwrap();
    for nodes in [&[0, 1][..], &[1, 0, 0], &[0, 2, 1], &[0, 0, u32::MAX]] {
        assert!(parse(8, nodes).unwrap_err().contains("topology.nodes"), "{nodes:?}");
    }
}

fn with_tables(seed: u64) -> Plan {
    Config { tables: random_tables(seed), ..Config::new(seed, Mode::Sync { backup: 0 }, 2, 100) }.plan()
}

#[track_caller]
fn assert_tables_rejected(problem: &str, change: impl FnOnce(&mut Plan)) {
    let mut plan = with_tables(0);
    change(&mut plan);
    let error = plan.check().unwrap_err().to_string();
    assert!(error.contains("embedding table") && error.contains(problem), "{error}");
}

#[test]
fn embedding_tables_are_stored_with_all_their_settings() {
    for plan in (0..30).map(with_tables) {
        assert_eq!(Plan::parse(&plan.to_text()), Ok(plan));
    }
}

#[test]
fn embedding_tables_name_the_setting_that_rules_them_out() {
    let (scaling, local) = (StalenessScaling::None, local_work(0.1));
    for (setting, mode) in [
        ("federated", Mode::Fedavg(fedavg(3, 2, 0.1))),
        ("federated", Mode::Fedbuff { buffer: 2, scaling, local }),
        ("federated", Mode::Fedasync { scaling, local }),
        ("softsync", Mode::Softsync { buffer: 2, scaling, stale: StaleGradientPolicy::Kept }),
        ("batchsync", Mode::Softsync { buffer: 2, scaling, stale: StaleGradientPolicy::Late }),
        ("--compensate", Mode::Async { scaling, compensation: Some(0.1), in_flight: 1 }),
        ("--in-flight", Mode::Async { scaling, compensation: None, in_flight: 2 }),
    ] {
        assert_tables_rejected(setting, |plan| plan.mode = mode);
    }
    let interval = SyncInterval { every: Cadence::Steps(5), in_flight: 1 };
    assert_tables_rejected("--sync-every", |plan| plan.training.interval = Some(interval));
    assert_tables_rejected("--push-codec", |plan| plan.codecs.push = "int8".parse().unwrap());
    assert_tables_rejected("--pull-codec", |plan| plan.codecs.pull = "bf16".parse().unwrap());
    assert_tables_rejected("--keep all", |plan| plan.checkpoints.keep = KEEP_ALL);
}

#[test]
fn an_invalid_embedding_table_is_rejected() {
    assert_tables_rejected("dim is 0", |plan| plan.model.tables[0].dim = 0);
    assert_tables_rejected("dim is 65537", |plan| plan.model.tables[0].dim = DIM_MAX + 1);
    assert_tables_rejected("admit_after is 0", |plan| plan.model.tables[0].admit_after = 0);
    assert_tables_rejected("expire_after is 0", |plan| plan.model.tables[0].expire_after = Some(0));
    assert_tables_rejected("max_rows is 0", |plan| plan.model.tables[0].max_rows = Some(0));
    assert_tables_rejected("buckets is 0", |plan| plan.model.tables[0].buckets = Some(0));
    assert_tables_rejected("buckets is 4", |plan| {
        (plan.model.tables[0].buckets, plan.model.tables[0].max_rows) = (Some(4), Some(3))
    });
    assert_tables_rejected("init_range is NaN", |plan| plan.model.tables[0].init_range = f64::NAN);
    assert_tables_rejected("decay", |plan| {
        plan.model.tables[0].optimizer = RowOptimizer::Sgd(Sgd { weight_decay: -1.0 })
    });
    assert_tables_rejected("defined twice", |plan| plan.model.tables.extend_from_within(..1));
    assert_tables_rejected("at most 256", |plan| {
        plan.model.tables = vec![plan.model.tables[0].clone(); TABLES_MAX + 1]
    });
}
