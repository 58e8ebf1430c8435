//! Tests the names of flags and the help.

use windlass_common::plan::{LEASE_S, STALL_TIMEOUT_S};

use super::*;

fn parse_line(line: &str) -> Result<(Command, Given), String> {
    parse(line.split_whitespace()).map_err(|error| error.to_string())
}

#[test]
fn the_definition_is_consistent() {
    command().debug_assert();
}

#[test]
fn the_main_help_lists_each_visible_command_once() {
    let help = parse_line("windlass --help").unwrap_err();
    for command in command().get_subcommands() {
        let listed = help.matches(&format!("\n  {} ", command.get_name())).count();
        assert_eq!(listed, usize::from(!command.is_hide_set()), "{}", command.get_name());
    }
}

#[test]
fn short_help_fits_in_50_lines_and_ends_with_examples() {
    for name in ["train", "join", "compare", "flower", "plan", "bench machine"] {
        let line = format!("windlass {name} -h");
        let help = parse_with(command().term_width(80), line.split(' ')).unwrap_err().to_string();
        assert!(help.lines().count() <= 50, "{help}");
        assert!(help.lines().last().unwrap().contains(&format!("windlass {name}")), "{help}");
    }
}

#[test]
fn timeouts_take_units_or_bare_seconds_and_are_longer_across_nodes() {
    let timeouts = |line| {
        let train = match parse_line(line).unwrap().0 {
            Command::Train(train) => *train,
            Command::Join(join) => join.train,
            other => panic!("{other:?}"),
        };
        let cluster = train.source.training.cluster;
        (cluster.join_timeout, cluster.rejoin_timeout, train.connect_timeout)
    };
    assert_eq!(timeouts("windlass train"), (60, 30, 10));
    assert_eq!(
        timeouts("windlass train --join-timeout 1h --rejoin-timeout 15 --connect-timeout 10min"),
        (3600, 15, 600)
    );
    assert_eq!(timeouts("windlass join run"), (600, 300, 600));
}

#[test]
fn the_default_timeouts_equal_those_of_a_plan_file() {
    let Command::Train(train) = parse_line("windlass train").unwrap().0 else { panic!() };
    let cluster = train.source.training.cluster;
    assert_eq!((cluster.lease, cluster.stall_timeout), (LEASE_S, STALL_TIMEOUT_S));
}

#[test]
fn names_from_other_tools_get_a_tip() {
    let error = parse_line("windlass train --momentum 0.9").unwrap_err();
    assert!(error.contains("tip: set the momentum on the optimizer"), "{error}");
    let misspelled = parse_line("windlass train --epochss 1").unwrap_err();
    assert!(misspelled.contains("'--epochs'") && !misspelled.contains("'-- "), "{misspelled}");
}
