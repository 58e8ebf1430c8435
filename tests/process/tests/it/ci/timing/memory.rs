//! What `windlass plan` says of memory, beside what processes take.

use std::fs;
use std::time::Duration;

use windlass_process_tests::{child, mnist, pushes, start, text, train};

/// The most memory that a process has had, in MB.
fn most(process: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() * 1.024 / 1000.0
}

#[test]
fn a_run_takes_half_of_what_its_plan_says_or_more_and_never_all() {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run");
    let data = mnist();
    let flags = "--model mlp:784-1600-1600-10 --servers 1 --workers 2 --batch-size 10 --epochs 0.5";
    let arguments: Vec<&str> = ["plan", "--data", text(&data)].into_iter().chain(flags.split(' ')).collect();
    let said = start("windlass", &arguments, folder.path()).end(Duration::from_secs(30)).well().stderr;
    let (_, said) = said.split_once("estimated peak memory: ").unwrap();
    let said: Vec<f64> = said.split(" MB").filter_map(|part| part.rsplit(' ').next()?.parse().ok()).collect();
    let training = train(&run, flags);
    pushes(&run, 60);
    let launcher = training.id();
    let processes = [child(launcher, "server-0", None), child(launcher, "worker-0", None), launcher];
    for (process, said) in processes.into_iter().zip(said) {
        let taken = most(process);
        assert!(taken < said && taken > said / 2.0, "it takes {taken} MB of {said} MB");
    }
}
