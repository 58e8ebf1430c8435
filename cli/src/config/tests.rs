//! Tests the plans that flags produce, and the errors for flags that do not apply.

use std::collections::BTreeSet;

use clap::Args;
use windlass_common::exit::Exit;
use windlass_common::layout::{Initializer, Variable};
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{
    Cadence, ClientWeighting, Fedavg, Hosting, LogRetention, Membership, Mode, Plan, ROUNDS_MAX,
    ShareStrategy, StalenessScaling,
};
use windlass_common::schedule::{Schedule, ScheduleShape};
use windlass_process::Outcome;

use super::rules::{OnResume, RULES};
use super::*;
use crate::args::{self, Command, SourceFlags};
use crate::testing::{script_plan, script_spec};

fn config(flags: &str) -> RunConfig {
    let (command, given) = args::parse(format!("windlass train {flags}").split_whitespace()).unwrap();
    let Command::Train(train) = command else { unreachable!() };
    RunConfig { init_from: train.init_from, ..RunConfig::new(&train.source, given).unwrap() }
}

fn draft(flags: &str) -> Plan {
    config(flags).draft("run").unwrap()
}

fn usage_error<T: std::fmt::Debug>(result: Outcome<T>) -> String {
    let failure = result.unwrap_err();
    assert_eq!(failure.exit, Exit::Usage, "{failure}");
    failure.to_string()
}

#[track_caller]
fn assert_rejected(flags: &str, part: &str) {
    let error = usage_error(config(flags).draft("run"));
    assert!(error.contains(part), "{flags}: {error}");
}

fn fedavg(plan: Plan) -> Fedavg {
    let Mode::Fedavg(fedavg) = plan.mode else { panic!("{}", plan.mode) };
    fedavg
}

fn script(elements: u64) -> ModelSpec {
    ModelSpec { variables: vec![Variable::new("w", &[elements], Initializer::Zeros)], ..ModelSpec::default() }
}

#[test]
fn the_table_covers_exactly_the_flags_that_go_into_a_plan() {
    let command = SourceFlags::augment_args(clap::Command::new("flags"));
    let flags = command.get_arguments().filter_map(|flag| flag.get_long()).chain(["run-dir", "init-from"]);
    let listed = RULES.iter().map(|rule| rule.flag.to_string());
    assert_eq!(BTreeSet::from_iter(flags.map(str::to_owned)), listed.collect());
}

#[test]
fn workers_look_ahead_by_default_if_they_can_run_an_optimizer_with_momentum() {
    for (flags, expected) in [
        ("--mode async --optimizer adam", true),
        ("--mode ssp --optimizer nesterov", true),
        ("--mode async", false),
        ("--mode async --optimizer adam --workers 1", false),
        ("--mode async --optimizer adam --staleness-scaling none", false),
        ("--mode async --optimizer adam --compensate 0.1", false),
        ("--mode softsync --optimizer adam", false),
    ] {
        let plan = config(flags).draft("run").unwrap();
        assert_eq!(
            (plan.looks_ahead(), plan.server_optimizer() != plan.optimizer),
            (expected, expected),
            "{flags}"
        );
    }
    for flags in ["--mode async", "--mode softsync --optimizer adam", "--mode async --model logistic"] {
        let error = usage_error(config(&format!("{flags} --staleness-scaling look-ahead")).draft("run"));
        assert!(error.contains("look-ahead"), "{error}");
    }
}

#[test]
fn a_resumed_run_keeps_its_rule_for_stale_steps() {
    for rule in ["none", "look-ahead"] {
        let before = config(&format!("--mode async --optimizer adam --staleness-scaling {rule}"))
            .draft("run")
            .unwrap();
        assert_eq!(config("--resume run").resumed_draft(&before).unwrap().mode, before.mode);
        assert_eq!(
            config("--resume run --staleness-scaling none").resumed_draft(&before).is_ok(),
            rule == "none"
        );
    }
}

#[test]
fn a_server_has_a_shard_for_each_mebibyte_by_default_unless_the_script_averages() {
    let shards = |flags: &str, share, elements| {
        let spec = ModelSpec { share: Some(share), ..script(elements) };
        config(&format!("{flags} -- script")).plan("run", Some(&spec)).unwrap().plan.cluster.shards_per_server
    };
    assert_eq!(shards("", ShareStrategy::Gradients, (4 << 18) - 1), 1);
    assert_eq!(shards("", ShareStrategy::Gradients, 4 << 18), 2);
    assert_eq!(shards("--servers 1 --mode diloco", ShareStrategy::Updates, 4 << 18), 4);
    assert_eq!(shards("--mode async", ShareStrategy::Gradients, 1 << 30), 8);
    assert_eq!(shards("--shards-per-server 1", ShareStrategy::Gradients, 1 << 30), 1);
    assert_eq!(shards("", ShareStrategy::Average, 1 << 30), 1);
}

#[test]
fn the_defaults_are_the_documented_ones() {
    let plan = draft("");
    assert_eq!(plan.mode, Mode::Sync { backup: 0 });
    assert_eq!((plan.cluster.servers, plan.cluster.workers, plan.cluster.shards()), (2, 3, 2));
    assert_eq!((plan.training.batch, plan.training.passes, plan.seed), (64, 8.0, 1));
    assert_eq!(
        (plan.schedule, plan.optimizer),
        (Schedule { rate: 0.3, ..Schedule::default() }, Optimizer::default())
    );
    assert_eq!((plan.checkpoints.every, plan.checkpoints.keep), (Cadence::Seconds(60), 2));
    assert_eq!(config("").base_name(), "2nn-sync");
    assert_eq!(config("--model mlp:784-30-10 --mode ssp").base_name(), "mlp-784-30-10-ssp");
}

#[test]
fn the_default_learning_rate_follows_the_optimizer_and_the_mode() {
    for (flags, lr) in [
        ("--workers 1", 0.1),
        ("--workers 9", 0.4),
        ("--workers 3 --backup 1", 0.2),
        ("--mode async", 0.1),
        ("--mode softsync --buffer 2", 0.2),
        ("--optimizer momentum --workers 2", 0.02),
        ("--optimizer nesterov --mode ssp", 0.01),
        ("--optimizer adam", 0.001),
        ("--optimizer adagrad:weight_decay=0.1", 0.01),
        ("--optimizer rmsprop --lr 0.25", 0.25),
        ("--mode fedavg --optimizer momentum", 1.0),
        ("--mode fedbuff --optimizer fedadam", 0.03),
        ("--mode fedasync", 0.6),
        ("-- script", 1.0),
        ("--mode diloco -- script", 0.7),
    ] {
        assert_eq!(draft(flags).schedule.rate, lr, "{flags}");
    }
}

#[test]
fn modes_take_their_own_flags() {
    let ssp = |staleness, compensation, in_flight| Mode::Ssp {
        staleness,
        scaling: StalenessScaling::None,
        compensation,
        in_flight,
    };
    let scaled = |scaling| Mode::Async { scaling, compensation: None, in_flight: 1 };
    for (flags, mode) in [
        ("--backup 2", Mode::Sync { backup: 2 }),
        ("--mode ssp", ssp(Some(4), None, 1)),
        ("--mode ssp --staleness inf --in-flight 2", ssp(None, None, 2)),
        ("--mode ssp --staleness 1 --compensate 0.04", ssp(Some(1), Some(0.04), 1)),
        ("--mode async --staleness-scaling inverse", scaled(StalenessScaling::Inverse)),
        ("--mode async --staleness-scaling hinge:10:4", scaled(StalenessScaling::Hinge { a: 10.0, b: 4.0 })),
    ] {
        let plan = draft(flags);
        assert_eq!(plan.mode, mode, "{flags}");
        assert_eq!(Plan::parse(&plan.to_text()).unwrap(), plan);
    }
    assert_eq!(draft("--mode async --compensate 0").mode.compensation(), None);
    draft("--mode async --workers 256 --compensate 1");
}

#[test]
fn overlap_is_on_by_default_and_does_not_affect_training() {
    let (with, without) = (draft(""), draft("--no-overlap"));
    assert_eq!((with.training.overlap, without.training.overlap), (true, false));
    assert!(!with.to_text().contains("overlap"), "released plans have no such key");
    assert_eq!(Plan::parse(&without.to_text()).unwrap(), without);
    assert_eq!(with.differs_in_training(&without), None);
}

#[test]
fn fedavg_has_the_documented_defaults() {
    let with = |flags: &str| fedavg(draft(&format!("--mode fedavg --clients 100 {flags}")));
    let default = with("");
    assert_eq!((default.cohort, default.asked, default.quorum, default.deadline_ms), (10, 10, 10, None));
    assert_eq!((default.local.batch, default.local.passes, default.local.rate), (Some(10), 1, 0.1));
    assert_eq!(
        ["0", "1", "0.125"].map(|fraction| with(&format!("--fraction {fraction}")).cohort),
        [1, 100, 13]
    );
    let timed = with("--round-deadline 1.5s --ask 13");
    assert_eq!((timed.quorum, timed.deadline_ms, timed.asked), (5, Some(1500), 13));
    assert_eq!(with("--batch-size inf").local.batch, None);
    let weights = ["", "--sampler by-size", "--sampler by-size --client-weighting examples"]
        .map(|flags| with(flags).weights);
    assert_eq!(weights, [ClientWeighting::Examples, ClientWeighting::Uniform, ClientWeighting::Examples]);
    assert_eq!(fedavg(draft("--mode fedavg --clients 100000 --cohort 16384 --servers 1")).asked, 16_384);
    assert_eq!(
        draft("--mode fedavg").schedule,
        Schedule { rate: 1.0, warm_up: 0.0, shape: ScheduleShape::Constant }
    );
}

#[test]
fn a_round_has_a_tenth_of_the_clients_but_at_least_ten_and_one_for_each_worker() {
    for (flags, cohort) in [
        ("3", 3),
        ("3 --fraction 0.1", 1),
        ("3 --ask 2", 2),
        ("3 --clients 4", 4),
        ("3 --clients 50", 10),
        ("3 --clients 50 --ask 5", 5),
        ("16 --clients 50", 16),
        ("16 --clients 500", 50),
    ] {
        assert_eq!(fedavg(draft(&format!("--mode fedavg --workers {flags}"))).cohort, cohort, "{flags}");
    }
}

#[test]
fn runs_with_local_steps_are_not_called_sync() {
    let label = |flags| script_plan(flags, "updates").mode_label();
    assert_eq!(
        ["", "--mode diloco", "--sync-every 5"].map(label),
        ["sync", "diloco", "sync with local steps"]
    );
}

#[test]
fn diloco_is_a_preset_that_flags_override() {
    let plan = draft("--mode diloco --push-codec bf16 --in-flight 2 -- script");
    let interval = plan.training.interval.unwrap();
    assert_eq!(
        (plan.mode, interval.every, interval.in_flight),
        (Mode::Sync { backup: 0 }, Cadence::Steps(100), 2)
    );
    assert_eq!(
        (plan.optimizer.name(), plan.cluster.membership),
        ("nesterov", Membership::Elastic { workers_max: 3 })
    );
    assert_eq!([plan.codecs.push, plan.codecs.pull].map(|codec| codec.to_string()), ["bf16", "int8"]);
}

#[test]
fn flags_that_would_have_no_effect_are_rejected() {
    for (flags, part) in [
        ("--staleness 4", "`--staleness` requires `--mode ssp`"),
        ("--mode ssp --backup 0", "`--backup` requires `--mode sync`"),
        ("--staleness-scaling inverse", "`--staleness-scaling` requires"),
        ("--mode softsync --compensate 0", "no effect in softsync"),
        ("--mode diloco --buffer 2 -- script", "no effect in sync or diloco"),
        ("--mode fedasync --in-flight 2", "`--in-flight` requires `--mode async|ssp`"),
        ("--mode async --overlap --in-flight 2 -- script", "cannot be used with `--in-flight 2`"),
        ("--mode async --overlap --sync-every 5 -- script", "cannot be used with `--sync-every`"),
        ("--rounds 5", "`--rounds` requires `--mode fedavg`"),
        ("--mode fedbuff --fraction 0.5", "`--fraction` requires"),
        ("--mode async --local-epochs 2", "`--local-epochs` requires `--mode fedavg|fedbuff|fedasync`"),
        ("--mode fedavg --buffer 2", "`--buffer` requires"),
        ("--batch-size inf", "`--batch-size inf` requires"),
        ("--workers-max 5", "requires `--membership elastic`"),
        ("--mode diloco", "require a script"),
        ("--sync-every 5", "require a script"),
        ("--epochs 1 -- script", "`--epochs` cannot be used with a script"),
        ("--validation 9 -- script", "`--validation` cannot be used with a script"),
        ("--lr 0.1 -- script", "outer optimizer"),
        ("--partition column:site -- script", "`--partition own`"),
        ("--lr auto", "requires `windlass compare`"),
        ("--optimizer fedyogi --weight-decay 0.1", "does not support `--weight-decay`"),
    ] {
        assert_rejected(flags, part);
    }
    // These ask for nothing, and released versions accept them in any mode.
    assert_eq!(
        draft("--local-epochs 1 --proximal 0.0 --sampler uniform --client-weighting examples"),
        draft("")
    );
}

#[test]
fn invalid_values_are_rejected_by_flag() {
    for flags in [
        "--workers 0",
        "--servers 0",
        "--epochs 0",
        "--epochs nan",
        "--batch-size 0",
        "--seed 18446744073709551615",
        "--evaluate-every 0",
        "--shards-per-server 65",
        "--backup 3",
        "--clients 2",
        "--compensate nan --mode async",
        "--compensate 1 --mode async --workers 257",
        "--in-flight 3 --mode async",
        "--in-flight 2 --mode ssp --staleness 0",
        "--quorum 4 --mode fedavg",
        "--fraction 2 --mode fedavg",
        "--rounds 2 --epochs 3 --mode fedavg",
        "--optimizer adam --mode fedasync",
        "--weight-decay 0.2 --optimizer sgd:weight_decay=0.1",
        "--weight-decay -1",
    ] {
        assert_rejected(flags, flags.split(' ').next().unwrap());
    }
    for flags in ["--lr 0", "--warmup 1"] {
        usage_error(config(flags).draft("run"));
    }
    assert!(usage_error(config("").draft("a/b")).contains("--name"));
}

#[test]
fn a_stored_plan_excludes_the_flags_that_it_answers() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("plan.toml");
    std::fs::write(&file, draft("--seed 7").to_text()).unwrap();
    let with = |flags: &str| format!("--plan {} {flags}", file.display());
    for flags in ["--model 2nn", "--mode sync", "--seed 1", "--keep 3", "--rounds 5", "--client-dropout 0.1"]
    {
        assert_rejected(&with(flags), "cannot be used with `--plan`");
    }
    assert_eq!(draft(&with("--name x --run-dir x --restarts 0 --data x --checkpoints x")).seed, 7);
}

#[test]
fn a_script_decides_how_many_clients_there_are_to_select_from() {
    let config = config("--mode fedavg --workers 2 --cohort 10 --quorum 5 -- script");
    config.draft("run").unwrap();
    let plan = |clients| {
        config.plan("run", Some(&ModelSpec { clients: Some(clients), rounds: Some(3), ..script(999) }))
    };
    let rounds = fedavg(plan(100).unwrap().plan);
    assert_eq!((rounds.rounds, rounds.cohort, rounds.quorum), (3, 10, 5));
    assert!(usage_error(plan(4)).contains("--cohort"));
}

#[test]
fn a_tiny_model_gets_one_server_unless_more_are_asked_for() {
    let servers = |config: RunConfig, elements| {
        config.plan("run", Some(&script(elements))).map(|p| p.plan.cluster.servers)
    };
    for ranks in [None, Some(3)] {
        let config = |flags| ranks.map_or(config(flags), |ranks| config(flags).with_ranks(ranks).unwrap());
        assert_eq!([4, 9999].map(|elements| servers(config("-- script"), elements).unwrap()), [1, 2]);
        usage_error(servers(config("--servers 2 -- script"), 4));
    }
}

#[test]
fn a_resumed_run_takes_the_flags_that_may_change() {
    let before = draft("--workers 2");
    assert_eq!(config("").resumed_draft(&before).unwrap(), before);
    let plan = config("--epochs 16 --lr 0.01 --schedule constant").resumed_draft(&before).unwrap();
    assert_eq!((plan.training.passes, plan.schedule.rate), (16.0, 0.01));
    assert_eq!(before.clone().paced_as(&plan), plan);

    let flags = "--servers 3 --shards-per-server 2 --workers 5 --checkpoint-every 9steps --keep 7 --log all --lease 1min";
    let plan = config(&format!("{flags} --replicas 1")).resumed_draft(&before).unwrap();
    let cluster = plan.cluster;
    assert_eq!(
        (cluster.shards(), cluster.workers, plan.clients.count, cluster.replicas, cluster.lease_s),
        (6, 5, 5, 1, 60)
    );
    assert_eq!(
        (plan.checkpoints.every, plan.checkpoints.keep, plan.log),
        (Cadence::Steps(9), 7, LogRetention::All)
    );
    assert_eq!(before.differs_in_training(&plan), None);
    let elastic = draft("--workers 2 --membership elastic");
    let plan = config(flags).resumed_draft(&elastic).unwrap();
    assert_eq!(
        (plan.cluster.workers_max(), plan.clients.count, elastic.differs_in_training(&plan)),
        (5, 5, None)
    );
}

#[test]
fn a_resumed_run_rejects_what_it_cannot_change() {
    for (first, again, part) in [
        ("", "--rounds 3", "`--rounds` requires `--mode fedavg`"),
        ("", "--lr auto", "requires `windlass compare`"),
        ("", "--local-lr 1", "`--local-lr` requires"),
        ("", "--init-from x", "cannot be used with `--resume`"),
        ("", "--run-dir x", "cannot be used with `--resume`"),
        ("", "--workers 0", "--workers"),
        ("", "-- script", "not a script"),
        ("-- script", "", "needs the script or program"),
        ("--backup 2", "--workers 2", "--backup"),
        ("--clients 4", "--workers 5", "only 4 clients"),
        ("--mode fedasync", "--workers 4", "only 3 clients"),
        ("--partition own", "--workers 1", "all 3 workers are needed"),
        ("--clients 9 --membership elastic --workers-max 4", "--workers 5", "--workers-max 4"),
    ] {
        let error = usage_error(config(again).resumed_draft(&draft(first)));
        assert!(error.contains(part), "{again}: {error}");
    }
}

/// For each flag that is fixed for the life of a run: the flags that it needs, and two values.
#[test]
fn every_fixed_flag_may_be_repeated_but_not_changed() {
    let fedavg = "--mode fedavg --clients 20 --local-epochs 3";
    let cohort = "--mode fedavg --clients 20 --cohort 4";
    let timed = "--step-time const:5ms";
    let cases = [
        ("", "mode", "async", "ssp"),
        ("--mode ssp", "staleness", "2", "inf"),
        ("", "backup", "1", "2"),
        ("--mode fedbuff", "buffer", "2", "4"),
        ("--mode fedbuff", "staleness-scaling", "inverse", "none"),
        ("--mode async", "compensate", "0.1", "0.2"),
        ("--mode async", "in-flight", "2", "1"),
        ("", "model", "cnn", "softmax"),
        ("", "label-column", "a", "b"),
        ("", "drop-column", "a", "b"),
        ("", "categories", "a=x,y", "a=y,x"),
        ("", "missing", "mean", "error"),
        ("", "decimal", "comma", "point"),
        ("", "classes", "a,b", "b,a"),
        ("", "validation", "5", "6"),
        ("--model mf:4", "user-column", "a", "b"),
        ("--model mf:4", "item-column", "a", "b"),
        ("--model mf:4", "rating-column", "a", "b"),
        ("--model mf:4", "row-penalty", "1", "2"),
        ("--model mf:4", "optimizer", "adam", "adagrad"),
        ("--model mf:4", "weight-decay", "0.1", "0.2"),
        ("", "compute-threads", "2", "3"),
        ("", "membership", "elastic", "fixed"),
        ("--membership elastic", "workers-max", "5", "6"),
        ("", "batch-size", "8", "9"),
        (fedavg, "batch-size", "inf", "10"),
        ("", "optimizer", "adam", "adam:beta1=0.5"),
        ("", "weight-decay", "0.1", "0.2"),
        ("", "seed", "2", "3"),
        ("", "metric", "auc", "accuracy"),
        ("", "evaluate-every", "2", "3"),
        ("", "push-codec", "int8", "bf16"),
        ("", "pull-codec", "int8", "bf16"),
        ("", "clients", "5", "6"),
        ("", "partition", "shards:2", "iid"),
        ("", "client-holdout", "0.1", "0.2"),
        ("", "feature-noise", "0.1", "0.2"),
        (fedavg, "fraction", "0.5", "0.25"),
        ("--mode fedavg --membership elastic --workers-max 9", "fraction", "1", "0.3"),
        (fedavg, "cohort", "3", "2"),
        (cohort, "ask", "5", "6"),
        (cohort, "quorum", "2", "3"),
        (fedavg, "round-deadline", "1s", "2s"),
        (fedavg, "sampler", "round-robin", "list:0,1"),
        (fedavg, "client-weighting", "uniform", "examples"),
        (fedavg, "aggregate", "median", "mean"),
        (fedavg, "weight-max", "5", "6"),
        (fedavg, "hosting", "fixed", "balanced"),
        (cohort, "local-epochs", "2", "3"),
        (cohort, "local-steps", "2", "3"),
        (fedavg, "local-lr-decay", "0.9", "0.8"),
        (fedavg, "local-momentum", "0.9", "0.8"),
        (fedavg, "local-weight-decay", "0.1", "0.2"),
        (fedavg, "clip-norm", "1", "2"),
        (fedavg, "proximal", "0.1", "0.2"),
        (fedavg, "stragglers", "0.1", "0.2"),
        (fedavg, "straggler-work", "dropped", "kept"),
        ("--mode fedavg --dp-noise 1", "dp-clip", "1", "2"),
        ("--mode fedavg --dp-clip 1", "dp-epsilon", "8", "9"),
        ("--mode fedavg --dp-clip 1", "dp-noise", "2", "3"),
        ("--mode fedavg --dp-clip 1 --dp-noise 1", "dp-delta", "1e-6", "1e-7"),
        ("", "step-time", "const:5ms", "exp:5ms"),
        (timed, "slow-workers", "1", "2"),
        (timed, "slow-factor", "2", "3"),
        (timed, "slow-pattern", "rotate:5", "permanent"),
        (fedavg, "client-dropout", "0.1", "0.2"),
        ("", "link-rate", "10mbit", "20mbit"),
        ("", "server-link-rate", "10mbit", "20mbit"),
        ("", "link-latency", "10ms", "20ms"),
    ];
    for (context, flag, first, other) in cases {
        let [first, other] = [first, other].map(|value| format!("{context} --{flag} {value}"));
        let before = draft(&first);
        // `train --resume` checks the typed flags, and `join` checks all of them.
        for resume in [config, |flags: &str| config(flags).with_ranks(3).unwrap()] {
            assert_eq!(resume(&first).resumed_draft(&before).unwrap(), before, "{first}");
            let error = usage_error(resume(&other).resumed_draft(&before));
            assert!(
                error.contains(&format!("`--{flag}` differs")) || flag == "weight-decay",
                "{other}: {error}"
            );
        }
    }
    let fixed = RULES
        .iter()
        .filter(|rule| matches!(rule.on_resume, OnResume::Keeps(_)))
        .map(|rule| rule.flag.to_string());
    let untested: Vec<_> = fixed.filter(|flag| cases.iter().all(|case| case.1 != *flag)).collect();
    assert_eq!(
        untested,
        ["sync-every", "balance", "variable", "examples", "task", "scale", "categorical", "hash-bits"],
        "these need a script or data"
    );
}

#[test]
fn join_resumes_a_script_only_with_the_same_command() {
    let join = |flags: &str| config(&format!("{flags} -- script")).with_ranks(3).unwrap();
    let spec = ModelSpec { clients: Some(3), rounds: Some(30), ..script(999) };
    for flags in
        ["--mode fedavg --hosting fixed --quorum 2", "--mode diloco --sync-every 5", "--mode async --seed 5"]
    {
        let before = join(flags).plan("run", Some(&spec)).unwrap().plan;
        assert_eq!(join(flags).resumed_draft(&before).unwrap(), before, "{flags}");
        assert!(usage_error(join("").resumed_draft(&before)).contains("which this command omits"), "{flags}");
        assert_eq!(config("-- script").resumed_draft(&before).unwrap(), before, "{flags}");
    }
    let before = join("--mode diloco --sync-every 5").plan("run", Some(&spec)).unwrap().plan;
    assert!(
        usage_error(join("--mode diloco --sync-every 6").resumed_draft(&before))
            .contains("`--sync-every` differs")
    );
}

fn planned(flags: &str, spec: &ModelSpec) -> Outcome<Plan> {
    Ok(config(&format!("{flags} -- script")).plan("run", Some(spec))?.plan)
}

/// What `train_clients` declares.
fn clients_spec() -> ModelSpec {
    ModelSpec { clients: Some(10), rounds: Some(3), ..script(999) }
}

#[test]
fn in_fedavg_each_worker_of_a_script_is_a_client_until_it_ends() {
    let plan = script_plan("--mode fedavg --workers 4", "updates");
    assert!(plan.is_open());
    assert_eq!(
        (plan.clients.count, plan.training.evaluate_every, plan.training.share),
        (4, 1, Some(ShareStrategy::Updates))
    );
    let rounds = fedavg(plan);
    assert_eq!((rounds.rounds, rounds.cohort, rounds.quorum), (ROUNDS_MAX, 4, 4));
    assert_eq!((rounds.hosting, rounds.weights), (Hosting::Fixed, ClientWeighting::Examples));
    assert_eq!(script_plan("--mode fedbuff", "updates").training.evaluate_every, 600);

    let unknown_size = ModelSpec { examples: 0, ..script_spec("updates") };
    let weights = |flags| {
        fedavg(planned(&format!("--mode fedavg --sync-every 5 {flags}"), &unknown_size).unwrap()).weights
    };
    assert_eq!(
        ["", "--client-weighting examples"].map(weights),
        [ClientWeighting::Uniform, ClientWeighting::Examples]
    );
}

#[test]
fn flags_override_the_defaults_that_a_script_declares() {
    let spec = ModelSpec { lr: Some(0.5), cohort: Some(6), quorum: Some(4), ..clients_spec() };
    let settings = |flags| {
        let plan = planned(&format!("--mode fedavg {flags}"), &spec).unwrap();
        let (lr, rounds) = (plan.schedule.rate, fedavg(plan));
        (lr, rounds.cohort, rounds.quorum)
    };
    assert_eq!(
        ["", "--lr 2 --cohort 8 --quorum 7", "--fraction 0.3"].map(settings),
        [(0.5, 6, 4), (2.0, 8, 7), (0.5, 3, 3)]
    );
    let hosting = |has_client_state| {
        fedavg(planned("--mode fedavg", &ModelSpec { has_client_state, ..clients_spec() }).unwrap()).hosting
    };
    assert_eq!([false, true].map(hosting), [Hosting::Balanced, Hosting::Fixed]);
    assert_eq!(script_plan("--mode fedavg --optimizer fedadam", "updates").schedule.rate, 0.03);
    assert_eq!(planned("--mode fedasync", &clients_spec()).unwrap().schedule.rate, 1.0);
}

#[test]
fn flags_that_contradict_a_declaration_are_rejected() {
    let with_optimizer = || ModelSpec { optimizer: Some("fedadam".into()), ..clients_spec() };
    for (flags, spec, part) in [
        ("--partition shards:2", clients_spec(), "train_clients"),
        ("--lr 0.1", with_optimizer(), "own server optimizer"),
        ("--optimizer fedyogi", with_optimizer(), "own server optimizer"),
        ("--hosting balanced", ModelSpec { has_client_state: true, ..clients_spec() }, "`--hosting fixed`"),
        ("--hosting balanced", script_spec("updates"), "`--hosting fixed`"),
        ("--warmup 0.1", script_spec("updates"), "length of the run"),
    ] {
        let error = usage_error(planned(&format!("--mode fedavg {flags}"), &spec));
        assert!(error.contains(part), "{flags}: {error}");
    }
    planned("--mode fedavg --schedule cosine", &clients_spec()).unwrap();
}

#[test]
fn join_resumes_with_the_settings_that_a_script_has_declared() {
    let flower = ModelSpec { optimizer: Some("fedadam".into()), has_client_state: true, ..clients_spec() };
    let unknown_size = ModelSpec { examples: 0, ..script_spec("updates") };
    for (flags, spec) in [
        ("--mode fedavg", flower),
        ("--mode fedavg --sync-every 5 --partition shards:2 --optimizer fedadam", unknown_size),
        ("--partition own", script_spec("average")),
    ] {
        let before = planned(flags, &spec).unwrap();
        let again = config(&format!("{flags} -- script")).with_ranks(3).unwrap();
        assert_eq!(again.resumed_draft(&before).unwrap(), before, "{flags}");
    }
}

#[test]
fn a_script_resumes_with_its_strategy_and_its_partition() {
    let before = script_plan("", "average");
    script_spec("average").check_matches(&before).unwrap();
    let error = script_spec("updates").check_matches(&before).unwrap_err().to_string();
    assert!(
        error.contains("the run uses share=\"average\", but the script uses share=\"updates\""),
        "{error}"
    );
    let mut released = Plan { format: 3, ..before.clone() };
    released.training.share = None;
    script_spec("gradients").check_matches(&released).unwrap();
    assert_eq!(config("-- script").resumed_draft(&released).unwrap(), released);

    let with_two_workers = |plan: &Plan| config("--workers 2 -- script").resumed_draft(plan);
    assert_eq!(with_two_workers(&before).unwrap().clients.count, 2);
    assert!(
        usage_error(with_two_workers(&script_plan("--partition shards:2", "average"))).contains("shards:2")
    );
    assert!(
        usage_error(with_two_workers(&script_plan("--mode fedavg", "updates")))
            .contains("one federated client")
    );
}
