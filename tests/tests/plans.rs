//! Reads plans of every format, and checks the strategies that they may name.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

use windlass_common::plan::{FORMAT, Membership, Mode, Plan, Share};

const FORMAT_2: &str = include_str!("../released/efa2f69/runs/sync/plan.toml");
const FORMAT_3: &str = include_str!("../released/09acf24/scripts/sync/plan.toml");

fn with_share(format: u32, share: Share) -> Plan {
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
    let error = Plan::parse(&with_share(3, Share::Updates).to_text()).unwrap_err();
    assert!(error.to_string().contains("requires format 4"), "{error}");
}

#[test]
fn a_strategy_is_stored_by_its_name() {
    for (share, name) in
        [(Share::Average, "average"), (Share::Updates, "updates"), (Share::Gradients, "gradients")]
    {
        let plan = with_share(FORMAT, share);
        assert!(share.to_string() == name && plan.to_text().contains(&format!("share = \"{name}\"")));
        assert_eq!(Plan::parse(&plan.to_text()), Ok(plan));
    }
}

#[test]
fn averaging_names_the_flag_that_rules_it_out() {
    let check = |flag: &str, change: fn(&mut Plan)| {
        let mut plan = with_share(FORMAT, Share::Updates);
        (plan.cluster.workers, plan.clients.count, plan.clients.sizes) = (2, 2, Vec::new());
        assert_eq!(plan.averaging_obstacle(), None);
        change(&mut plan);
        assert_eq!((plan.averaging_obstacle(), plan.check()), (Some(flag), Ok(())));
        plan.training.share = Some(Share::Average);
        assert!(plan.check().unwrap_err().to_string().contains(flag));
    };
    check("--backup", |plan| plan.mode = Mode::Sync { backup: 1 });
    check("--membership elastic", |plan| plan.cluster.membership = Membership::Elastic { workers_max: 2 });
    check("--replicas", |plan| (plan.cluster.servers, plan.cluster.replicas) = (2, 1));
    check("--pull-codec", |plan| plan.codecs.pull = "int4".parse().unwrap());
}

#[test]
fn encoded_columns_require_format_5_and_must_be_consistent() {
    let parse = |format, boolean: &str, categories: &[&str]| {
        let mut plan = Plan { format, ..Plan::parse(FORMAT_3).unwrap() };
        let schema = &mut plan.data.schema;
        schema.features = vec!["color".into(), "member".into()];
        schema.booleans.insert(boolean.into());
        schema.categories.insert("color".into(), categories.iter().map(|&name| name.into()).collect());
        Plan::parse(&plan.to_text()).map(|parsed| assert_eq!(parsed, plan)).map_err(|error| error.to_string())
    };
    parse(5, "member", &["", "red"]).unwrap();
    assert!(parse(4, "member", &["red"]).unwrap_err().contains("requires format 5"));
    assert!(parse(5, "member", &[]).unwrap_err().contains("each category once"));
    assert!(parse(5, "member", &["red", "red"]).unwrap_err().contains("each category once"));
    assert!(parse(5, "color", &["red"]).unwrap_err().contains("only one type"));
    assert!(parse(5, "absent", &["red"]).unwrap_err().contains("one of the features"));
}
