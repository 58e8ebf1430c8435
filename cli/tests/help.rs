//! The help fits its command.
//!
//! Because this package has an integration test, `cargo test` also builds the programs that the process tests run.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

use std::process::{Command, Output};

fn windlass(arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_windlass")).args(arguments.split(' ')).output().unwrap()
}

fn help(arguments: &str) -> String {
    let output = windlass(arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The flags that have an entry. Lines that continue a description are indented further.
fn listed(help: &str) -> Vec<&str> {
    let entries = help.lines().filter_map(|line| line.get("  -q, ".len()..)?.strip_prefix("--"));
    entries.filter_map(|entry| entry.split([' ', '[']).next()).collect()
}

#[test]
fn a_command_lists_only_the_flags_that_it_can_use() {
    for (command, used, unused) in [
        (
            "flower",
            "clients buffer lr dp-clip",
            "model classes epochs hash-bits staleness overlap partition rounds hosts",
        ),
        ("join", "model epochs target", "resume run-dir name hosts detach"),
        ("compare", "modes model hosts", "mode staleness backup buffer variable examples"),
        ("serve", "rounds quorum model", "workers epochs missing step-time"),
        ("bench machine", "model workers push-codec", "rounds local-lr step-time hash-bits worker-program"),
    ] {
        for text in [help(&format!("{command} --help")), help(&format!("help {command}"))] {
            let flags = listed(&text);
            assert!(used.split(' ').all(|flag| flags.contains(&flag)), "{text}");
            assert!(!unused.split(' ').any(|flag| flags.contains(&flag)), "{text}");
        }
    }
}

#[test]
fn serve_does_not_offer_the_models_that_it_rejects() {
    for text in [help("serve --help"), help("help serve")] {
        assert!(text.contains("mlp:") && !text.contains("fm:") && !text.contains("mf:"), "{text}");
    }
}

#[test]
fn a_flag_of_another_command_is_rejected_with_a_hint() {
    for (command, flag, hint) in [
        ("flower app", "--rounds 3", "--run-config"),
        ("flower app", "--hosts vm0", "only `train` and `compare`"),
        ("join run", "--name other", "RUN names the run"),
        ("compare", "--staleness 2", "--modes ssp:4"),
    ] {
        let output = windlass(&format!("{command} {flag}"));
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains("cannot be used with `windlass ") && error.contains(hint), "{error}");
    }
}

#[test]
fn each_form_of_help_adds_to_the_shorter_one() {
    let [main, all, detailed] = ["train -h", "train --help", "help train"].map(help);
    assert!(listed(&main).len() < 30);
    assert_eq!(listed(&all), listed(&detailed));
    let paragraph = "Without this flag, the interval grows";
    assert!(detailed.contains(paragraph) && !all.contains(paragraph));
}
