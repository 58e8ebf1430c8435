//! Plays whole clusters that seeds draw, with everything that goes wrong in them, and verifies each.

use windlass_common::exit::FailureKind;
use windlass_common::ids::Step;
use windlass_common::plan::{Mode, StalenessScaling};
use windlass_common::wire::Stop;
use windlass_ps_core::coordinator::{Restore, RunState};
use windlass_ps_core::shard::ShardState;
use windlass_tests::cluster::{Asked, Entry, constant, fedavg, local};
use windlass_tests::seeds::{all_seeds, seeds};
use windlass_tests::sim::{Config, Counts, Launcher, kind, play, scripts, study, verified};

#[test]
fn whatever_goes_wrong_a_run_is_right_or_fails_by_name() {
    let mut counts = Counts::default();
    for config in seeds(400).map(Config::drawn).chain(seeds(600).filter_map(Config::drawn_with_tables)) {
        println!("{config}");
        counts.merge(&verified(&config, false).counts);
    }
    println!("{counts}");
    for what in [
        "completed",
        "failed by name",
        "crashes",
        "cuts",
        "pauses",
        "partitions",
        "duplicates",
        "probes",
        "retransmissions",
        "late",
        "compensated",
        "computed ahead",
        "thrown away",
        "void",
        "joined again",
        "server crashes",
        "checkpoints complete",
        "restored",
        "begun anew",
        "passed over",
        "workers went back",
        "late copies",
        "promotions",
        "refills",
        "standby lost",
        "kills during refill",
        "digests compared",
        "lookups",
        "lookups retried",
        "lookups of the previous step",
        "lookups at evaluation points",
        "rows with sgd",
        "rows with adagrad",
        "rows with row-adagrad",
        "rows with adam",
        "candidates admitted",
        "candidates expired",
        "candidates evicted",
        "rows expired",
        "rows evicted",
        "tables in checkpoints",
        "tables restored",
        "tables of promoted standbys",
        "final tables",
    ] {
        assert!(counts.of(what) > 5 || !all_seeds(), "{what} has happened {} times", counts.of(what));
    }
    // A primary that is cut off when its standby is promoted is rare.
    assert!(counts.of("late log entries refused") > 0 || !all_seeds());
}

#[test]
fn a_study_follows_its_rules_whatever_its_sites_do() {
    let mut counts = Counts::default();
    for seed in seeds(1000) {
        let config = study::Config::drawn(seed);
        println!("{config}");
        counts.merge(&study::verified(&config, false));
    }
    println!("{counts}");
    for what in [
        "studies completed",
        "studies diverged",
        "studies ended early",
        "studies left waiting",
        "studies resumed with more rounds",
        "study checkpoints failed",
        "study rounds abandoned",
        "study servers killed",
        "sites crashed",
        "sites cut off",
        "sites revoked",
        "updates sent again",
        "NaN updates rejected",
        "outsized updates rejected",
        "means exported",
        "rounds skipped by combiners",
    ] {
        assert!(counts.of(what) > 5 || !all_seeds(), "{what} has happened {} times", counts.of(what));
    }
}

#[test]
fn a_restarted_site_without_epochs_does_not_complete_a_quorum() {
    // Of a combiner's four sites, one is gone for good, and one restarts after its last epoch.
    let counts = study::verified(&study::Config::drawn(12_117_667), false);
    assert_eq!(counts.of("studies left waiting"), 1);
}

#[test]
fn a_training_that_diverges_ends_by_name() {
    let (scaling, rate) = (StalenessScaling::None, 40.0);
    for mode in [
        Mode::Sync { backup: 0 },
        Mode::Ssp { staleness: Some(5), scaling, compensation: Some(0.2), in_flight: 1 },
        Mode::Async { scaling, compensation: None, in_flight: 2 },
        Mode::Fedavg(fedavg(1000, 2, rate)),
        Mode::Fedasync { scaling, local: local(rate) },
    ] {
        // Where clients take the steps, the servers' rate is a share of what those come to.
        let schedule = constant(if mode.local().is_some() { 1.0 } else { rate });
        let config = Config { schedule, ..Config::new(1, mode, 2, 10_000) };
        let Stop::Failed { reason, kind } = verified(&config, false).run.stop else {
            panic!("{config} completes")
        };
        assert_eq!(kind, Some(FailureKind::Diverged), "{config}: {reason}");
    }
}

#[test]
fn a_worker_may_join_again_between_the_cut_of_a_checkpoint_and_its_residuals() {
    let run = verified(&Config::drawn_unfederated(215_202_924), false).run;
    let is_it = |entry: &Entry| matches!(entry, Entry::RejoinedAfterCut(_));
    assert!(
        run.histories[0].entries().iter().any(is_it),
        "the seed draws another run: find one that shows it"
    );
}

#[test]
fn a_run_goes_on_with_the_step_that_its_shards_have_open() {
    // The coordinator has closed step 4 after the end, which the shards have ignored.
    let state = RunState { open: Step(5), ..RunState::default() };
    let shard = ShardState { open: Step(4), ..ShardState::default() };
    assert_eq!(Restore::new(1, state, &[shard], 2).state.open, Step(4));
    // A worker joins after the end, and server 0 dies before it has the result.
    assert_eq!(verified(&Config::drawn_unfederated(216_010_361), false).run.stop, Stop::Completed);
}

#[test]
fn who_was_told_of_the_end_trains_again_on_copies_of_a_run_that_went_back() {
    assert_eq!(verified(&Config::drawn_unfederated(216_239_057), false).run.stop, Stop::Completed);
}

#[test]
fn a_standby_that_takes_over_after_a_rollback_has_no_residuals() {
    // The worker gets the checkpoint's residual from four shards, and none from the two that were promoted.
    let played = verified(&Config::drawn_unfederated(742_887_103), false);
    assert!(played.counts.of("left out and lost") > 0, "the seed draws another run: find one that shows it");
}

#[test]
fn a_checkpoint_keeps_the_residuals_of_a_worker_that_is_asked_on_two_streams() {
    // A request on a second stream arrives between the parts of the worker's answer on the first.
    let played = verified(&Config::drawn_unfederated(931_024_265), false);
    let count = played.counts.of("left out before a checkpoint");
    assert!(count > 0, "the seed draws another run: find one that shows it");
}

#[test]
fn a_rejoined_worker_may_repeat_a_push_that_is_set_aside_for_a_checkpoint() {
    // The shard has paused, and has not noticed yet that the worker's first session has ended.
    let played = verified(&Config::drawn_unfederated(952_093_126), false);
    let mut requests = Vec::<Asked>::new();
    let is_repeated =
        played.before.iter().flat_map(|run| run.histories[0].entries()).any(|entry| match entry {
            Entry::Asked(new) if new.push.is_some() => {
                requests.push(*new);
                let key = |asked: &Asked| (asked.lineage, asked.worker, asked.push);
                requests.iter().any(|old| key(old) == key(new) && old.incarnation < new.incarnation)
            }
            Entry::Ended(session) => {
                requests.retain(|asked| asked.session != *session);
                false
            }
            _ => false,
        });
    assert!(is_repeated, "the seed draws another run: find one that shows it");
}

#[test]
fn a_request_from_before_a_rollback_does_not_displace_one_that_is_set_aside() {
    // The late request names a higher incarnation than the worker has in the new lineage.
    let played = verified(&Config::drawn_unfederated(963_251_433), false);
    assert!(played.counts.of("late copies") > 0, "the seed draws another run: find one that shows it");
}

#[test]
fn scripts_match_their_oracle_whatever_goes_wrong() {
    let mut counts = Counts::default();
    let with_tables = seeds(300).filter_map(scripts::Config::drawn_with_tables);
    let with_node_sums = seeds(150).map(scripts::Config::drawn_with_node_sums);
    for config in seeds(400).map(scripts::Config::drawn).chain(with_tables).chain(with_node_sums) {
        println!("{config}");
        counts.merge(&scripts::verified(&config, false));
    }
    println!("{counts}");
    for what in [
        "script calls",
        "script calls without a worker",
        "script calls that overflow",
        "script chunks sent early",
        "script mismatches",
        "script messages",
        "script streams broken",
        "script duplicates",
        "script workers killed",
        "script servers killed",
        "script restarts in the middle",
        "script publications",
        "script checkpoints",
        "script trainings begun",
        "script exits while idle",
        "script row updates",
        "script tables loaded",
        "script node sums",
        "script sums sent again directly",
        "script all-reduces in subgroups",
        "script nodes lost",
    ] {
        assert!(counts.of(what) > 5 || !all_seeds(), "{what} has happened {} times", counts.of(what));
    }
}

#[test]
fn a_seed_replays_itself() {
    for config in seeds(30).map(Config::drawn).chain(seeds(30).filter_map(Config::drawn_with_tables)) {
        let (first, second) = (play(&config, true), play(&config, true));
        assert!(first.log.len() > 20, "{config} is written down");
        assert_eq!(first.log, second.log, "{config}");
        assert_eq!(first.run.histories, second.run.histories, "{config}");
        assert_eq!(first.ends, second.ends, "{config}");
    }
}

#[test]
fn seeds_differ() {
    let (first, second) = (play(&Config::drawn(1), true), play(&Config::drawn(2), true));
    assert_ne!(first.log, second.log);
    let kinds: std::collections::BTreeSet<&str> = (0..200).map(kind).collect();
    assert_eq!(kinds.len(), 10, "{kinds:?}");
}

#[test]
fn a_run_in_which_nothing_goes_wrong_completes() {
    let mut quiet = 0;
    for seed in seeds(100) {
        // Where many datagrams are lost a last word may be too, and its worker has to come back.
        let launcher = Launcher { restarts: 1000, after: (50_000, 500_000), tells: false };
        let config = Config { faults: Vec::new(), launcher, rejoin_deadline_s: 150, ..Config::drawn(seed) };
        let played = verified(&config, false);
        assert_eq!(played.run.stop, Stop::Completed, "{config}");
        assert!(played.ends.values().all(|(at, _)| *at >= 1), "{config}");
        quiet += u64::from(played.counts.of("restarts") == 0);
    }
    assert!(quiet > 80 || !all_seeds(), "processes end by themselves in {} runs", 100 - quiet);
}
