//! Values written otherwise than as f32, with real processes: in every mode, the same bits on any number of
//! shards, and as many bytes as the codec says.

use std::path::{Path, PathBuf};
use std::time::Duration;

use windlass_process_tests::schedule::{is_long, sweep};
use windlass_process_tests::{few_digits, model, start, summary, text, train};

const WITHIN: Duration = Duration::from_secs(120);
const PUSHES: [&str; 8] = ["f32", "bf16", "f16", "int8", "int8-stochastic", "topk:1%", "sign", "factors"];
const PULLS: [&str; 5] = ["f32", "bf16", "f16", "int8", "topk:10%"];
const MODES: [&str; 8] = ["sync", "async", "ssp", "softsync", "batchsync", "fedavg", "fedbuff", "fedasync"];
const OPTIMIZERS: [&str; 7] = ["sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "adamw"];
/// Values of the softmax model, in variables of 7840 and 10.
const VALUES: u64 = 7850;

fn run(folder: &Path, name: String, flags: &str) -> PathBuf {
    let run = folder.join(name);
    train(&run, &format!("--model softmax {flags}")).end(WITHIN).well();
    run
}

fn amount(mode: &str) -> &'static str {
    match mode {
        "fedavg" => "--clients 8 --fraction 0.5 --rounds 3",
        "fedbuff" | "fedasync" => "--clients 8 --epochs 0.1",
        _ => "--epochs 0.1",
    }
}

/// Codecs and the optimizer for a mode and a push codec, by number. Over all of both, every two of the four
/// meet; fedasync, which is last, has no choice of optimizer.
fn with(mode: usize, push: usize) -> String {
    let optimizer = if MODES[mode] == "fedasync" { "sgd" } else { OPTIMIZERS[(mode + push) % 7] };
    let pull = PULLS[(4 * mode + push) % 5];
    let (mode, push) = (MODES[mode], PUSHES[push]);
    format!("--mode {mode} --push-codec {push} --pull-codec {pull} --optimizer {optimizer}")
}

#[test]
fn every_codec_trains_in_every_mode_and_with_every_model() {
    let folder = tempfile::tempdir().unwrap();
    let digits = few_digits();
    let trains = |model: &str, mode: usize, push: usize, amount: &str, least: f64| {
        let run = folder.path().join(format!("{model}-{mode}-{push}"));
        let codecs = with(mode, push);
        let flags = format!("train --quiet --servers 1 --workers 2 --model {model} {codecs} {amount}");
        let mut all: Vec<&str> = flags.split(' ').collect();
        all.extend(["--data", text(&digits), "--run-dir", text(&run)]);
        start("windlass", &all, folder.path()).end(WITHIN).well();
        let accuracy = summary(&run)["test_accuracy"].as_f64().unwrap();
        println!("{flags}: {accuracy}");
        assert!(accuracy > least, "{flags}: {accuracy}");
    };
    for (mode, name) in MODES.into_iter().enumerate() {
        let (amount, little) = match name {
            "fedavg" => ("--clients 8 --fraction 0.5 --rounds 6", "--clients 60 --fraction 0.1 --rounds 2"),
            "fedbuff" | "fedasync" => ("--clients 8 --epochs 2", "--clients 60 --epochs 0.5"),
            _ => ("--epochs 2", "--epochs 0.5"),
        };
        // Each codec trains in two modes, or in all of them in a long run.
        for push in (0..PUSHES.len()).filter(|push| is_long() || (mode + push) % 4 == 0) {
            trains("softmax", mode, push, amount, 0.4);
        }
        // All codecs once, and all optimizers.
        let push = 5 * mode % PUSHES.len();
        trains("2nn", mode, push, little, 0.3);
        if is_long() || name == "sync" {
            // Twice as long, since how good it is sooner depends on who pushes when.
            trains("cnn", mode, push, &little.replace("--epochs 0.5", "--epochs 1"), 0.3);
        }
    }
}

#[test]
fn what_is_evaluated_midway_is_read_whatever_workers_are_sent() {
    let folder = tempfile::tempdir().unwrap();
    for pull in sweep(2, PULLS.into_iter().rev()) {
        let flags = format!("--mode async --epochs 0.5 --evaluate-every 10000 --pull-codec {pull}");
        let summary = summary(&run(folder.path(), format!("evaluated-{pull}"), &flags));
        let evaluations = summary["evaluations"].as_array().unwrap();
        assert!(evaluations.len() >= 4, "{pull}: {evaluations:?}");
        for midway in &evaluations[1..] {
            assert!(midway["accuracy"].as_f64().unwrap() > 0.4, "{pull}: {midway}");
        }
    }
}

#[test]
fn the_same_bits_on_one_two_and_five_shards() {
    let folder = tempfile::tempdir().unwrap();
    let cases = [
        ("sync", "int4", "int4"),
        ("fedavg", "sign", "int8"),
        ("sync", "topk:1%", "topk:2%"),
        ("sync", "bf16", "int8"),
        ("sync", "int8", "bf16"),
        ("sync", "int8-stochastic", "f16"),
        ("sync", "topk:1%", "f32"),
        ("fedavg", "f32", "topk:20%"),
    ];
    for (mode, push, pull) in sweep(3, cases) {
        let found = ["--servers 1", "--servers 2", "--servers 1 --shards-per-server 5"].map(|cluster| {
            let flags = format!(
                "--mode {mode} --workers 2 {cluster} --push-codec {push} --pull-codec {pull} {}",
                amount(mode)
            );
            model(&run(folder.path(), format!("{mode}-{push}-{pull}-{}", cluster.replace(' ', "")), &flags))
        });
        assert!(found.iter().all(|bytes| *bytes == found[0]), "{mode}, {push} up, {pull} down");
    }
}

#[test]
fn factors_end_in_the_bits_of_f32_with_a_fifth_of_its_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let run = |push: &str, cluster: &str| {
        let run = folder.path().join(format!("{push}-{}", cluster.replace(' ', "")));
        let flags = format!("--model 2nn --mode sync --workers 2 {cluster} --epochs 0.2 --push-codec {push}");
        train(&run, &flags).end(WITHIN).well();
        (model(&run), summary(&run)["payload_bytes_up"].as_f64().unwrap())
    };
    let (expected, bytes) = run("f32", "--servers 1");
    for (cluster, most) in
        [("--servers 1", 0.2), ("--servers 2", 0.3), ("--servers 1 --shards-per-server 5", 0.6)]
    {
        let (model, found) = run("factors", cluster);
        assert!(model == expected, "{cluster}");
        assert!(found < bytes * most, "{cluster}: {found} bytes of {bytes}");
    }
}

#[test]
fn as_many_bytes_go_as_the_codec_says() {
    let folder = tempfile::tempdir().unwrap();
    // A scale for each block of 64 values, which begin anew with each variable.
    let scales = 7840_u64.div_ceil(64) + 1;
    for (codec, bytes) in [("f32", 4 * VALUES), ("bf16", 2 * VALUES), ("int8", VALUES + 4 * scales)] {
        let flags = format!(
            "--mode sync --workers 2 --servers 1 --epochs 0.1 --push-codec {codec} --pull-codec {codec}"
        );
        let summary = summary(&run(folder.path(), codec.into(), &flags));
        let count = |name: &str| summary[name].as_u64().unwrap();
        let pushes = count("pushes");
        assert_eq!(count("payload_bytes_up"), pushes * bytes, "{codec}");
        assert_eq!(count("payload_bytes_down") % bytes, 0, "{codec}");
    }
}

/// A batch has no ink at a third of the pixels, whose weights then have no gradient and do not change. Of
/// several workers each would pull what others have changed, and how much that is depends on who is how fast.
/// A busy machine would make the worker stream its pushes, whose replies are always whole.
#[test]
fn what_is_0_or_has_not_changed_does_not_travel() {
    let folder = tempfile::tempdir().unwrap();
    for codec in ["f32", "bf16"] {
        let run = folder.path().join(codec);
        let flags = format!(
            "--mode async --workers 1 --epochs 0.1 --no-overlap --push-codec {codec} --pull-codec {codec}"
        );
        train(&run, &flags).end(WITHIN).well();
        let summary = summary(&run);
        let share = |way: &str| {
            let bytes = |of: &str| summary[format!("{of}_bytes_{way}")].as_f64().unwrap();
            bytes("wire") / bytes("payload")
        };
        let (up, down) = (share("up"), share("down"));
        assert!(up < 0.9 && down < 0.95, "{codec}: {up} up, {down} down");
    }
}

#[test]
fn what_is_pulled_in_patches_is_all_of_it_once_and_a_patch_for_each_version() {
    let folder = tempfile::tempdir().unwrap();
    let flags = "--mode sync --workers 2 --servers 2 --epochs 0.2 --pull-codec topk:2%";
    let summary = summary(&run(folder.path(), "patches".into(), flags));
    let count = |name: &str| summary[name].as_u64().unwrap();
    let steps = count("pushes") / 2;
    // An index and a value of each block of 64, which begin anew with each variable.
    let patch = 5 * (7840_u64.div_ceil(64) + 1);
    // Evaluation points and the result are pulled too, as they are. Nobody needs the values after the last
    // step.
    let whole = count("payload_bytes_down") - 2 * (steps - 1) * patch;
    assert_eq!(whole % (4 * VALUES), 0, "{summary}");
    assert!(whole / (4 * VALUES) < 8, "{summary}");
}

#[test]
fn a_codec_that_there_is_not_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let refused = |arguments: &[&str], says: &[&str]| {
        let run = folder.path().join("refused");
        let arguments = [&["train", "--run-dir", text(&run)], arguments].concat();
        start("windlass", &arguments, folder.path()).end(WITHIN).failed(2, says);
        assert!(!run.exists());
    };
    refused(&["--push-codec", "int3"], &["int3", "int8-stochastic", "topk:1%"]);
    refused(&["--push-codec", "topk:0"], &["invalid topk fraction"]);
    let own = ["--push-codec", "factors", "--partition", "own", "--workers", "2", "--clients", "2"];
    refused(&own, &["`--push-codec` cannot be factors", "factors reveal the examples"]);
    let possible =
        "use native, f32, bf16, f16, int8, int4, or topk with at least 1.5625% (1 in 64 parameters)";
    refused(&["--pull-codec", "sign"], &["`--pull-codec` cannot be sign", possible]);
    refused(&["--pull-codec", "topk:1%"], &["`--pull-codec` cannot be topk:1%", possible]);
}
