//! Disks that are full or cannot be written: nothing is lost, and it is said while there is time to act.

use std::fs;

use windlass_process_tests::kills::{SYNC, WITHIN};
use windlass_process_tests::{in_time, lines, mnist, program, start, text, train, until};

#[test]
fn a_place_that_cannot_be_written_is_refused_at_the_start_and_said_later() {
    let folder = tempfile::tempdir().unwrap();
    let [run, place] = ["run", "place"].map(|name| folder.path().join(name));
    fs::write(&place, "in the way of a folder").unwrap();
    let sync = SYNC.replace("--epochs 0.5", "");
    let flags = format!("{sync} --epochs 1.5 --checkpoint-every 1s --checkpoints {}", text(&place));
    train(&run, &flags).end(WITHIN).failed(2, &["cannot store checkpoints in"]);
    assert!(!run.exists(), "the same command can be given again");
    fs::remove_file(&place).unwrap();
    let running = train(&run, &flags);
    let happens = |what: &str| {
        in_time(&run, what, || lines(&run).into_iter().find(|line| line["event"] == what));
    };
    happens("checkpoint");
    // The server may be writing into it.
    until("the folder is gone", || fs::remove_dir_all(&place).ok().and_then(|()| fs::write(&place, "").ok()));
    happens("no checkpoint");
    let now = || start("windlass", &["checkpoint", "now", text(&run)], folder.path()).end(WITHIN);
    let asked = now();
    assert!(asked.code != Some(0) && asked.stderr.contains("place"), "{}{}", asked.stdout, asked.stderr);
    fs::remove_file(&place).unwrap();
    now().well();
    start("windlass", &["checkpoint", "verify", text(&run)], folder.path()).end(WITHIN).well();
    let ended = running.end(WITHIN).well();
    assert_eq!(ended.stderr.matches("could not save checkpoint").count(), 1, "{}", ended.stderr);
}

/// Trains on a disk of 4 MB that gets full, and makes room when the trained model waits for it.
const FULL: &str = r#"
    mount -t tmpfs -o size=4m none disk || exit
    "$@" --run-dir disk/run >printed 2>said &
    until grep -q applied disk/run/events.jsonl 2>grep; do sleep 0.05; done
    head -c 5M /dev/zero >disk/fill 2>head
    until grep -q "the trained model cannot be saved yet" said; do sleep 0.05; kill -0 $! || break; done
    rm disk/fill
    wait $! && cp disk/run/model.safetensors disk/run/summary.json .
"#;

#[test]
#[ignore = "needs root to mount a tmpfs"]
fn a_trained_model_waits_for_room() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("disk")).unwrap();
    let (windlass, data) = (program("windlass"), mnist());
    let mut command =
        vec!["--mount", "sh", "-c", FULL, "sh", text(&windlass), "train", "--data", text(&data)];
    command.extend(
        "--quiet --model softmax --servers 1 --workers 1 --epochs 3 --checkpoint-every 1s".split(' '),
    );
    let ended = start("/usr/bin/unshare", &command, folder.path()).end(WITHIN);
    let said = fs::read_to_string(folder.path().join("said"))
        .unwrap_or_else(|_| panic!("could not mount a tmpfs, which needs root: {}", ended.stderr));
    assert_eq!(ended.code, Some(0), "{said}{}", ended.stderr);
    for word in ["events.jsonl cannot be written: No space left", "the trained model cannot be saved yet"] {
        assert!(said.contains(word), "{word:?} is not in\n{said}");
    }
    let summary = fs::read_to_string(folder.path().join("summary.json")).unwrap();
    assert!(summary.contains("\"test_accuracy\": 0.9"), "{summary}");
}
