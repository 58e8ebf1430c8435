//! Tests the runs that the flags of `windlass compare` produce, without starting any.

use std::collections::BTreeSet;
use std::fmt::Write;

use tempfile::TempDir;
use windlass_common::exit::Exit;
use windlass_common::plan::{Goal, Mode, Plan};
use windlass_common::records::Summary;
use windlass_common::schedule::ScheduleShape;
use windlass_process::Outcome;
use windlass_runs::reporting::settings;
use windlass_runs::work::planned_examples;

use super::experiment::Experiment;
use super::setup::Setup;
use super::{rows, tuning};
use crate::args::{self, Command};
use crate::config::RunConfig;

const EXAMPLES: u64 = 1200;
const ALL_MODES: &str = "--modes sync,async,ssp,softsync,batchsync,fedavg,fedbuff,fedasync";

/// Two data sets, `first` and `second`. The features are `a` and `b`, and the column `other` has other labels.
struct Data(TempDir);

impl Data {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        for (name, shift) in [("first", 0), ("second", 1)] {
            std::fs::create_dir(directory.path().join(name)).unwrap();
            for (file, rows) in [("train.csv", EXAMPLES), ("test.csv", 40)] {
                let mut text = "a,b,other,label\n".to_owned();
                for row in shift..rows + shift {
                    writeln!(text, "{},{},{},{}", row % 7, row % 11, row / 3 % 4, row % 4).unwrap();
                }
                std::fs::write(directory.path().join(name).join(file), text).unwrap();
            }
        }
        Self(directory)
    }

    /// The words of a command, with a model and data unless it has them or runs a script.
    fn words(&self, command: &str, flags: &str) -> Vec<String> {
        let mut line = format!("windlass {command} {flags}");
        for (flag, value) in [("--data", "first"), ("--model", "mlp:3-4")] {
            if !flags.contains(&format!("{flag} ")) && !flags.contains(" -- ") {
                write!(line, " {flag} {value}").unwrap();
            }
        }
        let place = |word: &str| match word {
            "first" | "second" => self.0.path().join(word).display().to_string(),
            _ => word.to_owned(),
        };
        line.split_whitespace().map(place).collect()
    }

    fn setup(&self, flags: &str) -> Outcome<Setup> {
        let parsed = args::parse(self.words("compare", flags));
        let (Command::Compare(flags), given) =
            parsed.map_err(|e| windlass_process::Failure::usage(e.to_string()))?
        else {
            unreachable!()
        };
        Setup::new(*flags, &given)
    }

    /// The plan of each row with its first seed.
    /// The plans of all rows, except that of a built-in model's single worker.
    fn plans(&self, flags: &str) -> Vec<Plan> {
        let mut setup = self.setup(flags).unwrap_or_else(|failure| panic!("{flags}: {failure}"));
        let is_script = setup.is_script();
        setup.candidates.retain(|candidate| is_script || !candidate.is_baseline);
        runs(&setup).iter().map(plan).collect()
    }

    #[track_caller]
    fn assert_rejected(&self, flags: &str, part: &str) {
        let failure = self.setup(flags).err().unwrap_or_else(|| panic!("{flags} is accepted"));
        assert!(failure.exit == Exit::Usage && failure.to_string().contains(part), "{flags}: {failure}");
    }

    /// Whether `windlass train` takes these flags.
    fn train_accepts(&self, flags: &str) -> bool {
        let (Command::Train(train), given) = args::parse(self.words("train", flags)).unwrap() else {
            unreachable!()
        };
        RunConfig::new(&train.source, given).and_then(|config| config.draft("run")).is_ok()
    }
}

/// The run of each row with the first seed, and that of the baseline.
fn with_baseline(setup: &Setup) -> Vec<Experiment> {
    let rows = rows::plan(setup, Vec::new()).unwrap();
    rows.iter().map(|row| setup.experiment(row.candidate, row.lr, setup.seeds()[0]).unwrap()).collect()
}

fn runs(setup: &Setup) -> Vec<Experiment> {
    with_baseline(setup).into_iter().filter(|run| run.directory.starts_with(setup.out.join("runs"))).collect()
}

fn plan(experiment: &Experiment) -> Plan {
    match experiment.config.workload.script() {
        Some(_) => experiment.config.draft("run").unwrap(),
        None => experiment.config.plan("run", None).unwrap().plan,
    }
}

fn lr(plan: &Plan) -> f64 {
    plan.mode.local().map_or(plan.schedule.rate, |local| local.rate)
}

/// Everything that a comparison would run and report.
fn everything(setup: &Setup) -> String {
    let mut experiments = with_baseline(setup);
    for candidate in setup.candidates.iter().filter(|candidate| candidate.is_tuned) {
        let grid = tuning::grid(setup, candidate).unwrap();
        experiments.extend(grid.into_iter().map(|lr| tuning::trial(setup, candidate, lr).unwrap()));
    }
    let describe =
        |run: &Experiment| format!("{:?} {:?} {}", run.directory, run.time_limit, plan(run).to_text());
    format!(
        "{:?} {:?} {}",
        setup.seeds(),
        setup.flags.target,
        String::from_iter(experiments.iter().map(describe))
    )
}

/// Training flags with a value, and the flags that they need.
const TRAINING_FLAGS: [(&str, &str, &str); 66] = [
    ("model", "mlp:3-8-4", ""),
    ("data", "second", ""),
    ("label-column", "other", ""),
    ("drop-column", "a", "--model mlp:2-4 --drop-column b"),
    ("categories", "a=1,0", "--model mlp:4-4 --categories a=0,1"),
    ("scale", "none", ""),
    ("missing", "error", ""),
    ("decimal", "point", ""),
    ("classes", "3,2,1,0", ""),
    ("validation", "200", ""),
    ("staleness-scaling", "inverse", ""),
    ("compensate", "0.1", ""),
    ("in-flight", "2", ""),
    ("workers", "2", ""),
    ("servers", "2", "--model mlp:3-99-4 --servers 1"),
    ("shards-per-server", "2", "--model mlp:3-99-4 --servers 1"),
    ("replicas", "1", "--model mlp:3-99-4 --modes sync,async,fedavg"),
    ("compute-threads", "2", ""),
    ("membership", "elastic", ""),
    ("workers-max", "5", "--membership elastic"),
    ("join-timeout", "9s", ""),
    ("rejoin-timeout", "9s", ""),
    ("lease", "9s", ""),
    ("stall-timeout", "99s", ""),
    ("epochs", "4", ""),
    ("batch-size", "5", ""),
    ("lr", "0.03", ""),
    ("optimizer", "adam", "--modes sync,async,softsync,fedavg,fedbuff"),
    ("weight-decay", "0.01", "--modes sync,async,softsync,fedavg,fedbuff"),
    ("schedule", "cosine", ""),
    ("warmup", "0.1", ""),
    ("seed", "5", ""),
    ("evaluate-every", "1200", ""),
    ("push-codec", "bf16", ""),
    ("pull-codec", "bf16", ""),
    ("no-overlap", "", ""),
    ("clients", "50", ""),
    ("partition", "shards:2", ""),
    ("client-holdout", "0.25", ""),
    ("feature-noise", "0.1", ""),
    ("rounds", "30", ""),
    ("fraction", "0.5", ""),
    ("cohort", "5", ""),
    ("ask", "12", ""),
    ("quorum", "3", ""),
    ("round-deadline", "9s", ""),
    ("sampler", "round-robin", ""),
    ("client-weighting", "uniform", ""),
    ("aggregate", "median", ""),
    ("weight-max", "5", ""),
    ("hosting", "fixed", ""),
    ("local-epochs", "2", ""),
    ("local-steps", "3", ""),
    ("local-lr", "0.03", ""),
    ("local-lr-decay", "0.9", ""),
    ("local-momentum", "0.9", ""),
    ("local-weight-decay", "0.1", ""),
    ("clip-norm", "1", ""),
    ("proximal", "0.1", ""),
    ("stragglers", "0.5", "--local-epochs 3"),
    ("straggler-work", "dropped", "--local-epochs 3 --stragglers 0.5"),
    ("client-dropout", "0.2", ""),
    ("dp-clip", "2", "--scale none --dp-noise 1 --dp-clip 1"),
    ("dp-epsilon", "8", "--scale none --dp-noise 1 --dp-clip 1"),
    ("dp-noise", "2", "--scale none --dp-clip 1 --dp-noise 1"),
    ("dp-delta", "1e-6", "--scale none --dp-noise 1 --dp-clip 1"),
];
const EMULATION_FLAGS: [(&str, &str, &str); 8] = [
    ("simulate", "", "--step-time const:5ms"),
    ("step-time", "const:5ms", ""),
    ("slow-workers", "1", "--step-time const:5ms"),
    ("slow-factor", "2", "--step-time const:5ms --slow-workers 1"),
    ("slow-pattern", "rotate:5", "--step-time const:5ms --slow-workers 1"),
    ("link-rate", "10mbit", ""),
    ("server-link-rate", "10mbit", ""),
    ("link-latency", "40ms", ""),
];
/// The flags of the comparison itself, in the same form.
const COMPARISON_FLAGS: [(&str, &str, &str); 14] = [
    ("modes", "sync", ""),
    ("target", "0.9", ""),
    ("metric", "logloss", ""),
    ("vary", "workers=1,2", "--no-baselines"),
    ("set", "fedavg:batch-size=3", ""),
    ("server-lr", "0.5", ""),
    ("grid", "0.3,0.6", "--lr auto"),
    ("grid-epochs", "0.5", "--lr auto"),
    ("mode-lrs", "sync=0.3", ""),
    ("seeds", "2", ""),
    ("time-limit", "1min", ""),
    ("no-baselines", "", ""),
    ("out", "elsewhere", ""),
    ("sync-every", "5", "--modes diloco -- script"),
];
/// The flags that `compare` never takes for a dense model, with a part of the error.
const REJECTED_FLAGS: [(&str, &str, &str); 18] = [
    ("balance", "", "requires a script"),
    ("overlap", "", "requires a script"),
    ("metric-pattern", "(1)", "requires a script"),
    ("collect", "file", "requires a script"),
    ("nproc-per-worker", "2", "requires a script"),
    ("mode", "sync", "`--modes`"),
    ("staleness", "2", "ssp:4"),
    ("backup", "1", "sync:1"),
    ("buffer", "2", "fedbuff:4"),
    ("variable", "w:8 --examples 9", "cannot be used with"),
    ("examples", "9", "--worker-program"),
    ("task", "regression --model softmax", "predict only classes"),
    ("categorical", "a", "requires `--model logistic"),
    ("hash-bits", "9", "requires `--model logistic"),
    ("user-column", "a", "requires `--model mf"),
    ("item-column", "a", "requires `--model mf"),
    ("rating-column", "a", "requires `--model mf"),
    ("row-penalty", "1", "requires `--model mf"),
];

/// `context` with a flag, which replaces the context's own value for it.
fn with_flag(context: &str, flag: &str, value: &str) -> String {
    let flag = format!("--{flag} ");
    format!("{flag}{value} {}", context.split(&flag).next().unwrap_or_default())
}

#[test]
fn the_cases_cover_every_flag() {
    let command = args::command();
    let flags = command.find_subcommand("compare").unwrap().get_arguments().filter_map(clap::Arg::get_long);
    let cases = TRAINING_FLAGS.iter().chain(&EMULATION_FLAGS).chain(&COMPARISON_FLAGS).chain(&REJECTED_FLAGS);
    // tests/python/test_hosts.py covers the flags that name hosts, or make a difference only there.
    let of_hosts = windlass_hosts::HostFlags::NAMES.into_iter().chain(["no-shared-memory"]);
    // tests/python/test_file_layouts.py covers `--test-data`, and test_compare_scripts.py `--reuse`.
    assert_eq!(
        BTreeSet::from_iter(flags),
        cases.map(|case| case.0).chain(of_hosts).chain(["test-data", "reuse", "help"]).collect()
    );
}

#[test]
fn every_other_flag_changes_the_comparison_or_is_rejected() {
    let data = Data::new();
    for (flag, value, context) in COMPARISON_FLAGS {
        let [before, after] =
            [context, &with_flag(context, flag, value)].map(|flags| everything(&data.setup(flags).unwrap()));
        assert!(before != after, "--{flag}");
    }
    for (flag, value, part) in REJECTED_FLAGS {
        data.assert_rejected(&with_flag("", flag, value), part);
    }
}

#[test]
fn flags_that_would_have_no_effect_or_an_unfair_one_are_rejected() {
    let data = Data::new();
    for (flags, part) in [
        ("--modes sync,async --proximal 0.1", "applies to none of the modes"),
        ("--modes sync,async --local-lr 0.1", "applies to none of the modes"),
        ("--modes sync,async --server-lr 0.5", "applies to none of the modes"),
        ("--modes sync,async --batch-size inf", "applies to none of the modes"),
        ("--modes sync,fedbuff --rounds 5", "applies to none of the modes"),
        ("--modes sync,fedavg --rounds 5 --epochs 1", "both set the length"),
        (
            "--modes sync,fedavg --epochs 0.15",
            "one update of fedavg has 120; hint: train for a multiple of 0.1 epochs",
        ),
        ("--modes async,fedbuff --epochs 1 --clients 3 --local-epochs 2", "one update of fedbuff has 2,400"),
        ("--modes fedavg --lr 1 --local-lr 0.05", "`--server-lr`"),
        ("--modes sync,fedavg --optimizer adam --lr 0.001", "`--local-lr`"),
        ("--modes sync --batch-size 8 --set sync:batch-size=4", "replaces it in every mode"),
        ("--modes sync --set async:lr=1", "not in `--modes`"),
        ("--modes sync --set sync:epochs=1", "all modes share"),
        ("--modes sync --set sync:proximal=1", "does not apply"),
        ("--modes ssp:2 --set ssp:2:staleness=1", "does not apply"),
        ("--modes sync --set sync:workers=many", "invalid value 'many' for '--workers <N>'"),
        ("--modes sync --set sync:lr=1 --set sync:--lr=2", "twice"),
        ("--modes fedavg --set fedavg:lr=1 --set fedavg:local-lr=2", "both"),
        ("--vary seeds=1,2", "not a training flag"),
        ("--vary seed=1,2", "use `--seeds`"),
        ("--vary metric=accuracy,logloss", "`windlass report --metric`"),
        ("--vary workers=1,1", "listed twice"),
        ("--vary workers=1,0", "--workers"),
        ("--vary workers=1,2 --workers 3", "set the same flag"),
        ("--vary slow-factor=2,4", "requires `--slow-workers`"),
        ("--vary partition=iid,own", "`--partition own`"),
        ("--grid 0.1,0.2", "requires `--lr auto`"),
        ("--lr auto --validation 0", "never chooses"),
        ("--modes sync,sync", "twice"),
        ("--modes sync,diloco", "requires a script"),
        ("--modes sync,async --vary workers=1,2 --set async:workers=4", "async has its own value"),
        ("--modes sync,fedavg --vary lr=0.1,0.2 --local-lr 0.3", "fedavg has its own value"),
        ("--modes sync,async --vary lr=0.1,0.2 --mode-lrs sync=0.3", "sync has its own value"),
        ("--modes sync,async --lr 0.1 -- script", "cannot be used with a script"),
        ("--lr 0.1 -- script", "`--server-lr`"),
        ("--metric-pattern (1) -- script", "requires `--metric`"),
        ("--partition own -- script", "`--partition own`"),
        ("--lr auto --mode-lrs sync=0.1 -- script", "unless its arguments have {lr}"),
        ("--modes sync,diloco:5 --sync-every 9 -- script", "applies to none of the modes"),
        ("--modes fedavg,fedbuff --evaluate-every 9 -- script", "no known size"),
    ] {
        data.assert_rejected(flags, part);
    }
}

#[test]
fn all_modes_and_the_baseline_have_one_budget() {
    let data = Data::new();
    for (flags, examples) in [
        ("--epochs 2", Some(2400)),
        ("--rounds 7", Some(840)),
        ("--epochs 0.54", Some(600)),
        ("--rounds 3 --cohort 20 --local-epochs 2", Some(1440)),
        ("--epochs 4 --clients 40 --partition lognormal:1 --sampler by-size", None),
        ("--epochs 4 --client-dropout 0.5", None),
    ] {
        let setup = data.setup(&format!("--modes sync,async,fedavg,fedbuff --batch-size 8 {flags}")).unwrap();
        let experiments = with_baseline(&setup).into_iter();
        let budgets = BTreeSet::from_iter(experiments.map(|run| planned_examples(&plan(&run))));
        assert!(
            budgets.len() == 1 && examples.is_none_or(|_| budgets.contains(&examples)),
            "{flags}: {budgets:?}"
        );
    }
}

#[test]
fn named_rows_of_fedavg_share_the_budget_and_count_evaluations_in_rounds() {
    let (data, rows) = (Data::new(), "--modes fedavg,long=fedavg --set long:local-epochs=4");
    let goals = |flags| Vec::from_iter(data.plans(&format!("{rows} {flags}")).iter().map(Plan::goal));
    assert_eq!(goals("--epochs 2"), [20, 5].map(Goal::Rounds));
    assert_eq!(goals("--rounds 2"), [2, 2].map(Goal::Rounds));
    data.assert_rejected(&format!("{rows} --epochs 0.2"), "one update of long has 480");
    let plans = data.plans(&format!("{rows} --rounds 6 --evaluate-every 3"));
    assert!(plans.iter().all(|plan| plan.training.evaluate_every == 3));
}

#[test]
fn the_evaluation_interval_counts_examples_in_every_mode() {
    let data = Data::new();
    let intervals =
        |flags: &str| Vec::from_iter(data.plans(flags).iter().map(|plan| plan.training.evaluate_every));
    // A round has 120 examples.
    assert_eq!(intervals("--modes sync,fedavg --evaluate-every 500"), [480, 4]);
    assert_eq!(intervals("--modes sync,fedavg --evaluate-every 50"), [50, 1]);
    assert_eq!(intervals("--modes fedavg --evaluate-every 5"), [5]);
    assert_eq!(
        ["1", "8", "100"].map(|epochs| intervals(&format!("--modes async --epochs {epochs}"))[0]),
        [60, 120, 600]
    );
}

#[test]
fn the_defaults_are_those_of_the_help() {
    let data = Data::new();
    let [sync, fedavg] = &data.plans("--modes sync,fedavg")[..] else { unreachable!() };
    assert_eq!((sync.training.batch, fedavg.mode.local().unwrap().batch), (64, Some(64)));
    assert_eq!((lr(sync), lr(fedavg), fedavg.schedule.rate, sync.clients.count), (0.1, 0.1, 1.0, 100));
    assert_eq!(
        (&sync.schedule.shape, sync.schedule.warm_up, sync.goal()),
        (&ScheduleShape::Constant, 0.0, Goal::Examples(8 * EXAMPLES))
    );
    assert_eq!(data.plans("--modes fedavg")[0].mode.local().unwrap().batch, Some(10));
    assert_eq!(
        Vec::from_iter(data.plans("--modes sync,async,fedavg --optimizer adam").iter().map(lr)),
        [0.001, 0.001, 0.1]
    );
}

#[test]
fn a_mode_can_have_its_own_settings() {
    let own = "--set fedavg:server-lr=0.5 --set fedavg:batch-size=3 --set ssp:2:lr=0.02 --set fedbuff:lr=0.3";
    let plans =
        Data::new().plans(&format!("--modes sync,ssp:2,fedavg,fedbuff --lr 0.2 --local-lr 0.05 {own}"));
    assert_eq!(Vec::from_iter(plans.iter().map(lr)), [0.2, 0.02, 0.05, 0.3]);
    assert_eq!(
        Vec::from_iter(plans[2..].iter().map(|p| (p.schedule.rate, p.mode.local().unwrap().batch))),
        [(0.5, Some(3)), (1.0, Some(64))]
    );
    assert!(matches!(plans[1].mode, Mode::Ssp { staleness: Some(2), .. }));
}

#[test]
fn only_the_trials_are_evaluated_on_the_validation_set() {
    let data = Data::new();
    for (flags, held_out) in [("", EXAMPLES / 5), ("--validation 100", 100)] {
        let setup = data.setup(&format!("--modes fedavg --lr auto {flags}")).unwrap();
        let trial = plan(&tuning::trial(&setup, &setup.candidates[0], 0.1).unwrap());
        assert_eq!((trial.data.validation, trial.training.passes), (held_out, 2.0));
        assert_eq!(plan(&runs(&setup)[0]).data.validation, 0);
    }
}

#[test]
fn a_sweep_repeats_only_the_modes_that_its_flag_affects() {
    let setup = Data::new().setup("--modes sync,fedavg --vary proximal=default,0.1 --out out").unwrap();
    let names = Vec::from_iter(runs(&setup).into_iter().map(|run| run.directory.display().to_string()));
    let at = |value| ["sync-0.1-1".into(), format!("fedavg-0.1-1-proximal-{value}"), "alone-0.1-1".into()];
    assert_eq!(
        names,
        Vec::from_iter([at("default"), at("0.1")].concat().iter().map(|it| format!("out/runs/{it}")))
    );
}

#[test]
fn a_script_is_compared_with_fedavg_and_with_one_worker_on_all_the_data() {
    let plans = Data::new().plans("--partition shards:2 --server-lr 0.5 --evaluate-every 90 -- script");
    let describe = |plan: &Plan| {
        let (mode, partition) = (windlass_runs::ModeName::of(&plan.mode), &plan.clients.partition);
        format!(
            "{mode} {} {partition} {} {}",
            plan.cluster.workers, plan.schedule.rate, plan.training.evaluate_every
        )
    };
    assert_eq!(
        Vec::from_iter(plans.iter().map(describe)),
        [
            "sync 3 shards:2 1 90",
            "async 3 shards:2 1 90",
            "ssp 3 shards:2 1 90",
            "fedavg 3 shards:2 0.5 1",
            "sync 1 iid 1 90"
        ]
    );
}

#[test]
fn rounds_of_a_script_can_be_set_in_steps_and_its_baseline_has_no_network() {
    let data = Data::new();
    let has_interval = |flags: &str| {
        Vec::from_iter(
            data.plans(&format!("{flags} -- script")).iter().map(|plan| plan.training.interval.is_some()),
        )
    };
    assert_eq!(has_interval("--modes async,fedavg --sync-every 4"), [false, true, false]);
    assert_eq!(has_interval("--modes diloco,fedavg --sync-every 4"), [true, false, false]);
    assert_eq!(has_interval("--modes diloco,fedavg --set fedavg:sync-every=4"), [true, true, false]);
    let plans = data.plans("--modes sync --link-rate 1mbit -- script");
    assert_eq!(
        Vec::from_iter(plans.iter().map(|plan| plan.heterogeneity.link_rate.is_some())),
        [true, false]
    );
}

#[test]
fn there_is_no_time_limit_by_default() {
    assert_eq!(runs(&Data::new().setup("--modes sync").unwrap())[0].time_limit, None);
}

mod ci {
    use super::*;

    /// `windlass train` decides which modes a flag applies to. What changes a plan must also show in the report.
    #[test]
    fn a_training_flag_changes_every_mode_that_train_accepts_it_in_and_is_reported() {
        let data = Data::new();
        for (flag, value, context) in TRAINING_FLAGS.into_iter().chain(EMULATION_FLAGS) {
            let modes = if context.contains("--modes") { "" } else { ALL_MODES };
            let (before, after) =
                (format!("{modes} {context}"), format!("{modes} {}", with_flag(context, flag, value)));
            let mut changed = 0;
            for (before, after) in data.plans(&before).iter().zip(data.plans(&after)) {
                let mode = windlass_runs::ModeName::of(&after.mode);
                let alone = with_flag(context.split("--modes").next().unwrap(), flag, value);
                let clients = if flag == "clients" { "" } else { "--clients 100" };
                if data.train_accepts(&format!("--mode {mode} {alone} {clients}")) {
                    changed += 1;
                    assert_ne!(*before, after, "--{flag} in {mode}");
                    let [before, after] = [before, &after]
                        .map(|plan| (plan.seed, settings::of_run(plan, &Summary::default(), None)));
                    assert_ne!(before, after, "--{flag} is not reported in {mode}");
                }
            }
            assert!(changed > 0, "--{flag}");
        }
    }
}
