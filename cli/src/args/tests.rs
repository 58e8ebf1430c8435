//! Tests the flags of new, repeated and resumed runs.

use windlass_common::plan::Every;

use super::*;

fn train(flags: &str) -> Result<TrainFlags, String> {
    let arguments = ["windlass", "train"].into_iter().chain(flags.split_whitespace());
    match parse(arguments).map_err(|error| error.to_string())?.command {
        Command::Train(train) => Ok(*train),
        other => panic!("{other:?} is not to train"),
    }
}

#[test]
fn a_checkpoint_is_kept_each_minute_unless_flags_say_otherwise() {
    let of = |flags| train(flags).unwrap().source.checkpoints.plan();
    assert_eq!((of("").every, of("").keep), (Every::Seconds(60), 2));
    let given = of("--checkpoint-every 500steps --keep 7");
    assert_eq!((given.every, given.keep), (Every::Steps(500), 7));
    assert_eq!(of("--checkpoint-every never").every, Every::Never);
    assert_eq!(KeepingFlags::never().plan(), windlass_common::plan::Checkpoints::default());
    for wrong in ["--checkpoint-every 30", "--checkpoint-every 0s", "--keep 0", "--keep 1001"] {
        assert!(train(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_run_that_is_gone_on_with_takes_only_what_may_change() {
    let flags = train("--resume runs/x").unwrap();
    assert_eq!((flags.resume, flags.changes), (Some("runs/x".into()), Changes::default()));
    let all = "--resume runs/x --servers 3 --shards-per-server 2 --replicas 1 --workers 5 --checkpoint-every 30s --keep 4 \
                   --checkpoints s3://b/x --restarts 1 --connect-deadline 20 --quiet --target 0.9 --data d \
                   --worker-program w";
    let flags = train(all).unwrap();
    let expected = Changes {
        servers: Some(3),
        shards_per_server: Some(2),
        replicas: Some(1),
        workers: Some(5),
        every: Some(Every::Seconds(30)),
        keep: Some(4),
        ..Changes::default()
    };
    assert_eq!((flags.changes, flags.checkpoints.as_deref()), (expected, Some("s3://b/x")));
    let changes = train("--resume runs/x --passes 16 --rate 0.01 --schedule constant").unwrap().changes;
    assert_eq!((changes.passes, changes.rate), (Some(16.0), Some(RateFlag::Value(0.01))));
    for (flag, why) in [
        ("--from y", "the run goes on as it was begun"),
        ("--seed 2", "the run goes on as it was begun"),
        ("--mode sync", "the run goes on as it was begun"),
        ("--clients 3", "the run goes on as it was begun"),
        ("--workers-max 3", "the run goes on as it was begun"),
        ("--step-time const:1ms", "the run goes on as it was begun"),
        ("--name y", "the run keeps its name and its directory"),
        ("--run-dir y", "the run keeps its name and its directory"),
        ("--plan y", "the run has its own plan"),
    ] {
        let error = train(&format!("{flag} --resume runs/x")).unwrap_err();
        let name = flag.split(' ').next().unwrap();
        let sentence = format!("'--resume <RUN_DIR>' cannot be used with '{name}': {why}");
        assert!(error.contains(&sentence), "{error}");
    }
}

#[test]
fn a_stored_plan_says_itself_when_checkpoints_are_kept() {
    for flag in ["--checkpoint-every 30s", "--keep 3", "--seed 2"] {
        let error = train(&format!("--plan p.toml {flag}")).unwrap_err();
        let name = flag.split(' ').next().unwrap();
        assert!(error.contains(&format!("'{name}': the plan says that")), "{error}");
    }
    // Where they are kept is no matter of the plan.
    assert!(train("--plan p.toml --checkpoints d").unwrap().checkpoints.is_some());
}

#[test]
fn other_machines_are_waited_for_longer_than_other_processes() {
    let joined = parse("windlass join runs/x --rejoin-deadline 9 --workers 3".split(' ')).unwrap();
    let Command::Join(joined) = joined.command else { panic!("{joined:?} is not to join") };
    let deadlines = |train: &TrainFlags| {
        let recipe = &train.source.recipe;
        (recipe.join_deadline, recipe.rejoin_deadline, train.connect_deadline)
    };
    assert_eq!((joined.run.to_str(), joined.train.changes.workers), (Some("runs/x"), Some(3)));
    assert_eq!(deadlines(&joined.train), (600, 9, 600));
    assert_eq!(deadlines(&train("").unwrap()), (60, 30, 10));
}

#[test]
fn names_that_other_programs_give_a_flag_lead_to_it() {
    for (given, ours) in [
        ("--lr", "'--rate'"),
        ("--epochs", "'--passes'"),
        ("--batch-size", "'--batch'"),
        ("--learning-rate", "'--rate'"),
    ] {
        let error = train(&format!("{given} 1")).unwrap_err();
        assert!(error.contains("tip: ") && error.contains(ours) && !error.contains("decay"), "{error}");
    }
    let misspelt = train("--ratee 1").unwrap_err();
    assert!(
        misspelt.contains("similar argument exists: '--rate'") && !misspelt.contains("'-- "),
        "{misspelt}"
    );
}
