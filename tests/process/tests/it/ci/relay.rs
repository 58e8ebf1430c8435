//! Training over a bad network: sync ends in the same bytes, async loses no push and counts none twice.
//!
//! The long form goes through as many schedules as `WINDLASS_TORTURE` says; in every fifth of them one cut is
//! longer than the 10 s after which a silent connection is given up.

use std::time::Duration;

use windlass_process_tests::by_hand::{ByHand, Finished};
use windlass_process_tests::ledger::Ledger;
use windlass_process_tests::model;
use windlass_process_tests::relay::{Counts, Faults};
use windlass_process_tests::schedule::{Draws, seeds};

const SECONDS: fn(u64) -> Duration = Duration::from_secs;
const SYNC: &str = "--mode sync --model softmax --epochs 0.4 --seed 11";
const ASYNC: &str = "--mode async --model softmax --epochs 0.4 --seed 11";
/// Longer than the transport's idle timeout.
const BEYOND_IDLE: Duration = Duration::from_secs(12);

/// 2 % loss, 1 % duplicates, three cuts of 2 s, and so much reordering that even where little is under way
/// something is overtaken.
fn bad() -> (Faults, [Duration; 3]) {
    let faults = Faults {
        loss: 0.02,
        duplication: 0.01,
        reordering: 0.08,
        held_back: Duration::from_millis(15),
        delay: (Duration::from_millis(1), Duration::from_millis(4)),
    };
    (faults, [SECONDS(2); 3])
}

/// What a seed of the long form does.
fn drawn(seed: u64) -> (Faults, [Duration; 3]) {
    let mut draws = Draws::new(seed);
    let faults = draws.faults();
    let mut cuts = [(); 3].map(|()| draws.milliseconds(100..2500));
    if seed % 5 == 4 {
        cuts[1] = BEYOND_IDLE;
    }
    (faults, cuts)
}

/// Trains through relays that cut everything three times, each time when some pushes more have got through.
fn disturbed(servers: u32, flags: &str, seed: u64, (faults, cuts): (Faults, [Duration; 3])) -> Finished {
    println!("seed {seed}: {faults:?}, cuts {cuts:?}");
    let mut run = ByHand::start(servers, 2, flags, Some((&faults, seed)));
    for (number, cut) in cuts.into_iter().enumerate() {
        run.pushes((number + 1) * 60);
        run.cut(cut);
    }
    let finished = run.finish();
    println!("seed {seed}: {:?}", finished.counts);
    for worker in finished.workers.iter().filter(|_| cuts.contains(&BEYOND_IDLE)) {
        assert!(worker.stderr.contains("rejoining"), "a silent connection is given up: {}", worker.stderr);
    }
    assert_eq!(finished.counts.len(), servers as usize);
    assert!(
        finished.counts.iter().all(|counts| counts.passed > 0 && counts.cut > 0),
        "{:?}",
        finished.counts
    );
    finished
}

/// Also checks that every kind of fault has happened, which the small probabilities of [`drawn`] do not ensure.
fn over_bad_network(servers: u32, flags: &str, seed: u64) -> Finished {
    let finished = disturbed(servers, flags, seed, bad());
    for counts in &finished.counts {
        let &Counts { dropped, duplicated, reordered, .. } = counts;
        assert!([dropped, duplicated, reordered].iter().all(|&n| n > 0), "{counts:?}");
    }
    finished
}

fn check_async(finished: &Finished) {
    let ledger = Ledger::read(&finished.run);
    for worker in 0..finished.workers.len() {
        let (steps, pushes) = (finished.steps(worker), ledger.pushes(worker as u64));
        println!("worker {worker}: {steps} steps, {pushes} pushes");
        assert_eq!(steps, pushes, "worker {worker} computed as many gradients as the log has pushes of it");
    }
}

#[test]
fn sync_ends_in_the_same_bytes() {
    // With the other flags what a worker has already does not travel, unless a connection has broken
    // meanwhile.
    for flags in [SYNC.to_owned(), format!("{SYNC} --pull-codec bf16 --no-overlap")] {
        let good = ByHand::start(1, 2, &flags, None).finish();
        let bad = over_bad_network(1, &flags, 1);
        assert_eq!(model(&good.run), model(&bad.run), "{flags}");
    }
}

#[test]
fn async_counts_every_push_once() {
    check_async(&over_bad_network(2, ASYNC, 2));
}

mod slow {
    use super::*;

    #[test]
    fn so_they_do_over_other_bad_networks() {
        let good = ByHand::start(1, 2, SYNC, None).finish();
        for seed in seeds(3) {
            let servers = 1 + (seed % 2) as u32;
            assert_eq!(
                model(&good.run),
                model(&disturbed(servers, SYNC, seed, drawn(seed)).run),
                "seed {seed}"
            );
            check_async(&disturbed(servers, ASYNC, seed, drawn(seed)));
        }
    }
}
