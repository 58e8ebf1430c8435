//! Tests the plans that flags make: the documented defaults, and refusals that name the flag.

use windlass_common::plan::{StalenessScaling, Weights};

use super::*;
use crate::args::Command;

fn source(flags: &[&str]) -> SourceFlags {
    let cli = crate::args::parse(["windlass", "train"].iter().chain(flags)).unwrap();
    let Command::Train(train) = cli.command else { unreachable!() };
    train.source
}

fn plan(flags: &[&str]) -> Outcome<Plan> {
    plan_of(&source(flags).recipe, "run")
}

fn refusal(flags: &[&str]) -> String {
    let failure = plan(flags).unwrap_err();
    assert_eq!(failure.exit, Exit::Usage);
    failure.message()
}

#[test]
fn the_defaults_are_those_of_the_documentation() {
    let plan = plan(&[]).unwrap();
    assert_eq!(plan.mode, Mode::Sync { backup: 0 });
    assert_eq!((plan.cluster.servers, plan.cluster.workers, plan.cluster.shards()), (2, 3, 2));
    assert_eq!((plan.training.batch, plan.training.passes, plan.seed), (64, 8.0, 1));
    assert_eq!(plan.schedule, Schedule { rate: 0.3, ..Schedule::default() });
    assert_eq!(plan.optimizer, Optimizer::default());
}

#[test]
fn rates_follow_the_optimizer_and_the_mode() {
    let rate = |flags: &[&str]| plan(flags).unwrap().schedule.rate;
    assert_eq!(rate(&["--workers", "1"]), 0.1);
    assert_eq!(rate(&["--workers", "3"]), 0.3);
    assert_eq!(rate(&["--workers", "9"]), 0.4);
    assert_eq!(rate(&["--workers", "3", "--backup", "1"]), 0.2);
    assert_eq!(rate(&["--mode", "async"]), 0.1);
    assert_eq!(rate(&["--mode", "ssp"]), 0.1);
    assert_eq!(rate(&["--optimizer", "momentum", "--workers", "2"]), 0.02);
    assert_eq!(rate(&["--optimizer", "nesterov", "--mode", "async"]), 0.01);
    assert_eq!(rate(&["--optimizer", "adam"]), 0.001);
    assert_eq!(rate(&["--optimizer", "fedadam"]), 0.03);
    assert_eq!(rate(&["--optimizer", "adagrad:weight_decay=0.1"]), 0.01);
    assert_eq!(rate(&["--optimizer", "rmsprop", "--rate", "0.25"]), 0.25);
}

#[test]
fn modes_take_their_own_flags() {
    let mode = |flags: &[&str]| plan(flags).unwrap().mode;
    let none = StalenessScaling::None;
    assert_eq!(
        mode(&["--mode", "ssp"]),
        Mode::Ssp { staleness: Some(4), scaling: none, compensation: None, in_flight: 1 }
    );
    assert_eq!(
        mode(&["--mode", "ssp", "--staleness", "inf"]),
        Mode::Ssp { staleness: None, scaling: none, compensation: None, in_flight: 1 }
    );
    assert_eq!(mode(&["--backup", "2"]), Mode::Sync { backup: 2 });
    let inverse = Mode::Async { scaling: StalenessScaling::Inverse, compensation: None, in_flight: 1 };
    assert_eq!(mode(&["--mode", "async", "--staleness-rate", "inverse"]), inverse);
    let hinge = Mode::Async {
        scaling: StalenessScaling::Hinge { a: 10.0, b: 4.0 },
        compensation: None,
        in_flight: 1,
    };
    assert_eq!(mode(&["--mode", "async", "--staleness-rate", "hinge:10:4"]), hinge);
}

#[test]
fn overlap_is_on_unless_it_is_turned_off_and_is_no_part_of_what_is_trained() {
    let (with, without) = (plan(&[]).unwrap(), plan(&["--no-overlap"]).unwrap());
    assert_eq!((with.training.overlap, without.training.overlap), (true, false));
    assert!(!with.to_text().contains("overlap"), "plans of before are plans with it");
    assert_eq!(Plan::parse(&without.to_text()).unwrap(), without);
    assert_eq!(with.differs_in_training(&without), None);
}

#[test]
fn compensation_is_a_number_of_async_and_ssp() {
    let none = StalenessScaling::None;
    let with = |mode: &str, lambda: &str| plan(&["--mode", mode, "--compensate", lambda]);
    let compensation = Some(0.04);
    assert_eq!(
        with("async", "0.04").unwrap().mode,
        Mode::Async { scaling: none, compensation, in_flight: 1 }
    );
    let ssp = with("ssp", "0.04").unwrap();
    assert_eq!(ssp.mode, Mode::Ssp { staleness: Some(4), scaling: none, compensation, in_flight: 1 });
    assert_eq!(Plan::parse(&ssp.to_text()).unwrap(), ssp);
    assert_eq!(with("async", "0").unwrap().mode.compensation(), None);
    for lambda in ["-1", "nan", "inf", "1e39"] {
        let sentence = with("async", lambda).unwrap_err().message();
        assert!(sentence.starts_with("--compensate is"), "{sentence}");
        assert!(sentence.contains("a finite number from 0 on"), "{sentence}");
    }
    let many = |workers, more: &[&'static str]| {
        let flags = ["--mode", "async", "--workers", workers];
        plan(&flags.iter().chain(more).copied().collect::<Vec<_>>())
    };
    assert!(many("256", &["--compensate", "1"]).is_ok() && many("257", &[]).is_ok());
    let sentence = many("257", &["--compensate", "1"]).unwrap_err().message();
    assert!(sentence.contains("each shard keeps a version for each of them, 256 at most"), "{sentence}");
}

#[test]
fn two_gradients_are_in_flight_in_async_and_ssp() {
    let with = |flags: &[&'static str]| plan(&[flags, &["--in-flight", "2"]].concat());
    let (scaling, compensation, in_flight) = (StalenessScaling::None, None, 2);
    let asynchronous = with(&["--mode", "async"]).unwrap();
    assert_eq!(asynchronous.mode, Mode::Async { scaling, compensation, in_flight });
    assert_eq!(Plan::parse(&asynchronous.to_text()).unwrap(), asynchronous);
    let ssp = with(&["--mode", "ssp", "--staleness", "1"]).unwrap();
    assert_eq!(ssp.mode, Mode::Ssp { staleness: Some(1), scaling, compensation, in_flight });
    assert_eq!(with(&["--mode", "ssp", "--staleness", "inf"]).unwrap().mode.in_flight(), 2);
    assert_eq!(plan(&["--mode", "async", "--in-flight", "1"]).unwrap(), plan(&["--mode", "async"]).unwrap());
    let sentence = with(&["--mode", "ssp", "--staleness", "0"]).unwrap_err().message();
    assert_eq!(
        sentence,
        "--in-flight is 2; in ssp it takes a bound of 1 at least: --staleness 1, or --in-flight 1"
    );
    assert!(refusal(&["--mode", "async", "--in-flight", "3"]).contains("1 or 2 is possible"));
    assert!(refusal(&["--in-flight", "2"]).starts_with("--in-flight is for modes"));
    assert!(refusal(&["--mode", "batchsync", "--in-flight", "1"]).contains("batchsync does not"));
    assert!(refusal(&["--mode", "fedasync", "--clients", "3", "--in-flight", "2"]).contains("fedasync does"));
}

#[test]
fn flags_that_contradict_each_other_are_refused() {
    assert!(refusal(&["--staleness", "4"]).starts_with("--staleness is the bound of --mode ssp"));
    assert!(refusal(&["--mode", "async", "--staleness", "4"]).starts_with("--staleness"));
    assert!(refusal(&["--mode", "async", "--backup", "1"]).starts_with("--backup"));
    assert!(refusal(&["--mode", "ssp", "--backup", "0"]).starts_with("--backup"));
    assert!(refusal(&["--staleness-rate", "inverse"]).starts_with("--staleness-rate"));
    assert!(refusal(&["--compensate", "0.04"]).starts_with("--compensate is for modes"));
    assert!(refusal(&["--mode", "softsync", "--compensate", "0"]).contains("softsync does not"));
    assert!(
        refusal(&["--mode", "fedasync", "--clients", "3", "--compensate", "1"]).contains("fedasync does")
    );
    assert!(refusal(&["--backup", "3"]).contains("with 3 workers at most 2 may be left out"));
    let both = ["--optimizer", "sgd:weight_decay=0.1", "--weight-decay", "0.2"];
    assert!(refusal(&both).contains("contradict each other"));
    assert!(refusal(&["--weight-decay=-1"]).contains("weight_decay"));
    let none = ["--optimizer", "fedyogi", "--weight-decay", "0.1"];
    assert!(refusal(&none).starts_with("--weight-decay is not for --optimizer fedyogi"));
}

#[test]
fn what_is_out_of_range_is_named_by_its_flag() {
    for (flag, value) in [
        ("--workers", "0"),
        ("--servers", "0"),
        ("--batch", "0"),
        ("--passes", "0"),
        ("--passes", "nan"),
        ("--seed", "18446744073709551615"),
        ("--evaluate-every", "0"),
        ("--shards-per-server", "65"),
    ] {
        let sentence = refusal(&[flag, value]);
        assert!(sentence.starts_with(flag), "{sentence}");
    }
    assert!(refusal(&["--rate", "0"]).contains("its peak must lie between"));
    assert!(refusal(&["--warm-up", "1"]).contains("warm-up"));
    let failure = prepare(&source(&["--name", "a/b"]), "a/b").unwrap_err();
    assert!(failure.message().starts_with("--name is"), "{}", failure.message());
}

#[test]
fn a_stored_plan_excludes_the_flags_that_it_answers() {
    let parse =
        |flags: &[&str]| crate::args::parse(["windlass", "train", "--plan", "p.toml"].iter().chain(flags));
    for flags in [
        ["--model", "2nn"],
        ["--mode", "sync"],
        ["--seed", "1"],
        ["--warm-up", "0.1"],
        ["--rounds", "5"],
        ["--clients", "9"],
        ["--dropout", "0.1"],
    ] {
        let error = parse(&flags).unwrap_err();
        assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict, "{flags:?}");
        assert_eq!(error.exit_code(), 2);
    }
    for flags in [["--name", "x"], ["--run-dir", "x"], ["--restarts", "0"], ["--data", "x"]] {
        parse(&flags).unwrap();
    }
}

#[test]
fn federated_rounds_have_the_defaults_of_the_documentation() {
    let mode = |flags: &[&str]| match plan(flags).unwrap().mode {
        Mode::Fedavg(fedavg) => fedavg,
        other => panic!("{other}"),
    };
    let base = ["--mode", "fedavg", "--clients", "100"];
    let with =
        |more: &[&'static str]| mode(&base.iter().copied().chain(more.iter().copied()).collect::<Vec<_>>());
    let usual = with(&[]);
    assert_eq!((usual.cohort, usual.asked, usual.quorum, usual.deadline_ms), (10, 10, 10, None));
    assert_eq!((usual.local.batch, usual.local.passes, usual.local.rate), (Some(10), 1, 0.1));
    assert_eq!(with(&["--fraction", "0"]).cohort, 1);
    let many = ["--mode", "fedavg", "--clients", "100000", "--cohort", "16384", "--servers", "1"];
    assert_eq!(mode(&many).asked, 16_384);
    assert_eq!(with(&["--fraction", "1"]).cohort, 100);
    assert_eq!(with(&["--fraction", "0.125"]).cohort, 13);
    let late = with(&["--round-deadline", "1.5s", "--ask", "13"]);
    assert_eq!((late.quorum, late.deadline_ms, late.asked), (5, Some(1500), 13));
    assert_eq!(with(&["--batch", "inf"]).local.batch, None);
    let plan = plan(&base).unwrap();
    assert_eq!((plan.schedule.rate, plan.schedule.warm_up, plan.schedule.shape), (1.0, 0.0, Shape::Constant));
}

#[test]
fn what_federated_modes_do_not_know_is_refused() {
    assert!(refusal(&["--rounds", "5"]).starts_with("--rounds is for --mode fedavg; sync"));
    assert!(refusal(&["--mode", "fedbuff", "--fraction", "0.5"]).starts_with("--fraction"));
    assert!(refusal(&["--mode", "async", "--local-passes", "2"]).starts_with("--local-passes"));
    assert!(refusal(&["--straggler-work", "dropped"]).starts_with("--straggler-work is for --mode fedavg"));
    assert!(refusal(&["--mode", "fedavg", "--buffer", "2"]).starts_with("--buffer"));
    assert!(refusal(&["--batch", "inf"]).starts_with("--batch inf"));
    assert!(refusal(&["--mode", "fedavg", "--rounds", "2", "--passes", "3"]).contains("give one of them"));
    assert!(refusal(&["--mode", "fedavg", "--quorum", "4"]).contains("1 to 1 is possible"));
    assert!(refusal(&["--mode", "fedasync", "--optimizer", "adam"]).starts_with("--optimizer is adam"));
    assert!(refusal(&["--clients", "2"]).starts_with("--clients is 2"));
    assert!(refusal(&["--rate", "auto"]).contains("windlass compare"));
}

#[test]
fn names_say_model_and_mode() {
    assert_eq!(base_name(&source(&[]).recipe), "2nn-sync");
    let flags = ["--model", "mlp:784-30-10", "--mode", "ssp"];
    assert_eq!(base_name(&source(&flags).recipe), "mlp-784-30-10-ssp");
}

#[test]
fn clients_that_are_asked_by_size_count_alike() {
    let weights = |flags: &[&str]| match plan(&[&["--mode", "fedavg"], flags].concat()).unwrap().mode {
        Mode::Fedavg(fedavg) => fedavg.weights,
        other => panic!("{other}"),
    };
    assert_eq!(weights(&[]), Weights::Examples);
    assert_eq!(weights(&["--sampler", "by-size"]), Weights::Uniform);
    assert_eq!(weights(&["--sampler", "by-size", "--weights", "examples"]), Weights::Examples);
}
