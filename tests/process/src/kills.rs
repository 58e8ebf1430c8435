//! Kills whole runs, resumes them, and checks what their logs hold.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::schedule::{Draws, seeds};
use crate::{
    Running, child, count_of, count_of_pushes, in_time, lines, log, model, reach, send, since, start,
    summary, text, train, until,
};

/// How long a run may take to end.
pub const WITHIN: Duration = Duration::from_secs(240);

/// The run that is killed, in sync. Like that in fedavg it waits for its links most of the time, so that it
/// takes as long on a fast machine as on a busy one.
pub const SYNC: &str = "--mode sync --model mlp:784-32-10 --servers 2 --workers 2 --epochs 0.5 \
                        --batch-size 32 --seed 7 --name run --link-rate 200mbit";
/// See [`SYNC`].
pub const FEDAVG: &str = "--mode fedavg --model mlp:784-32-10 --servers 2 --workers 2 --clients 20 \
                          --fraction 0.2 --local-epochs 1 --batch-size 50 --rounds 60 --seed 7 --name run \
                          --link-rate 100mbit";

/// Resumes a run.
pub fn resume(run: &Path, more: &str) -> Running {
    let arguments: Vec<&str> =
        ["train", "--quiet", "--resume", text(run)].into_iter().chain(more.split_whitespace()).collect();
    start("windlass", &arguments, run.parent().expect("a run directory lies in a folder"))
}

/// Kills every process of a run at once. The launcher is stopped first: if it ended, it would ask the other
/// processes to end, and a process that is asked writes a checkpoint and takes its leave.
pub fn kill_all(mut running: Running, roles: &[&str]) {
    running.signal(Signal::STOP);
    let processes: Vec<u32> = roles.iter().map(|role| child(running.id(), role, None)).collect();
    for &process in &processes {
        send(process, Signal::KILL);
    }
    running.kill();
    processes.into_iter().for_each(gone);
}

/// Waits until a process has ended.
///
/// # Panics
/// If it has not within 60 s.
pub fn gone(process: u32) {
    until(&format!("process {process} is gone"), || {
        let status = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        (status.is_empty() || status.contains(") Z ")).then_some(())
    });
}

/// How often a run has been restored, from a checkpoint or from its beginning.
pub fn restored(run: &Path) -> usize {
    count_of("restored", &log(run))
}

/// Pushes in the log of a run since it was last restored.
pub fn since_restored(run: &Path) -> usize {
    count_of_pushes(since(&["restored"], &log(run)))
}

/// Checks that the killed run has the same result, byte for byte, and the same counts as the other.
pub fn same(whole: &Path, killed: &Path, counts: &[&str]) {
    let is_same = model(whole) == model(killed);
    assert!(
        is_same,
        "other bytes: {}\nwithout kills: {}\nwith: {}",
        summary(whole),
        story(whole),
        story(killed)
    );
    for count in counts {
        let [one, other] = [whole, killed].map(|run| summary(run)[count].clone());
        assert!(one == other, "{count}: {one} and {other}; {}; {}", summary(whole), story(killed));
    }
}

/// What happened to a run apart from its steps: from its log, and from the logs of its processes.
fn story(run: &Path) -> String {
    let usual = ["applied", "opened", "closed", "checkpoint"];
    let is_unusual = |l: &Value| !usual.contains(&l["event"].as_str().unwrap_or_default());
    let mut said: Vec<String> = lines(run).iter().filter(|l| is_unusual(l)).map(Value::to_string).collect();
    for log in fs::read_dir(run.join("logs")).into_iter().flatten().flatten() {
        said.push(format!("{}:", log.path().display()));
        said.push(fs::read_to_string(log.path()).unwrap_or_default());
    }
    said.join("\n")
}

/// Kills a run as a whole and resumes it, again and again. `times` is how often, unless the environment asks
/// for more. `pushes` is how many the run makes in all, on both shards together.
pub fn killed_again_and_again(
    folder: &Path,
    flags: &str,
    roles: &[&str],
    (every, times, pushes): (&str, u64, u64),
) -> PathBuf {
    let run = folder.join("killed");
    let times = seeds(times);
    let (count, mut draws) = (times.end - times.start, Draws::new(times.start));
    let mut running = train(&run, &format!("{flags} --checkpoint-every {every} --keep 1000"));
    for time in 0..count {
        in_time(&run, "it goes on", || (restored(&run) as u64 >= time).then_some(()));
        went_on(&run, time);
        let until_killed = draws.number(10..pushes / (count + 1)) as usize;
        reach(&run, until_killed, "pushes", || {
            assert_eq!(running.code(), None, "it runs until it is killed for the {time}. time");
            since_restored(&run)
        });
        kill_all(running, roles);
        running = resume(&run, "");
    }
    running.end(WITHIN).well();
    went_on(&run, count);
    assert_eq!(summary(&run)["lineage"], count);
    run
}

/// Checks that the run was restored as often as it was killed.
///
/// # Panics
/// If it was not, with what happened to it.
pub fn went_on(run: &Path, killed: u64) {
    let restored = restored(run) as u64;
    assert!(restored == killed, "gone on {restored} times, killed {killed}: {}", story(run));
}

/// Copies a folder with all its content.
pub fn copy_folder(from: &Path, to: &Path) {
    let copied = || -> std::io::Result<()> {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let target = to.join(entry.file_name());
            match entry.file_type()?.is_dir() {
                true => copy_folder(&entry.path(), &target),
                false => drop(fs::copy(entry.path(), target)?),
            }
        }
        Ok(())
    };
    copied().expect("a test's folder can be copied");
}
