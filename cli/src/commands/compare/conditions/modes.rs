//! Checks the rows and the swept flag that a comparison names.

use windlass_process::{Failure, Outcome};

use crate::args::{Flag, FlagSet, ModeSetting, ModeSpec};

/// Flags that must have the same value in all modes.
#[rustfmt::skip]
pub(super) const SHARED: &[Flag] = &[
    Flag::Model, Flag::Data, Flag::LabelColumn, Flag::DropColumn, Flag::Scale, Flag::Missing, Flag::Decimal,
    Flag::Classes, Flag::Validation, Flag::Clients, Flag::Partition, Flag::Categories, Flag::ClientHoldout,
    Flag::FeatureNoise, Flag::Epochs, Flag::Rounds, Flag::EvaluateEvery, Flag::Seed, Flag::Mode, Flag::Variable,
    Flag::Examples, Flag::Metric, Flag::Task, Flag::TestData, Flag::Categorical, Flag::UserColumn, Flag::ItemColumn,
    Flag::RatingColumn, Flag::Simulate,
];

pub(super) fn check_modes(modes: &[ModeSpec], own: &[ModeSetting]) -> Outcome<()> {
    for (index, mode) in modes.iter().enumerate() {
        if modes[..index].iter().any(|earlier| earlier.is_called(&mode.to_string())) {
            return Err(Failure::usage(format!("`--modes` lists {mode} twice")).with_hint(format!(
                "repeat runs with `--seeds`, or give each row its own name, as in `other={}`",
                mode.name
            )));
        }
    }
    for (index, ModeSetting { row, flag, .. }) in own.iter().enumerate() {
        let mode = find_row(modes, row, "set")?;
        if SHARED.contains(flag) {
            return Err(Failure::usage(format!("`--set` cannot change `--{flag}`, which all modes share")));
        }
        if own[..index].iter().any(|earlier| mode.is_called(&earlier.row) && earlier.flag == *flag) {
            return Err(Failure::usage(format!("`--set` gives {mode} `--{flag}` twice")));
        }
    }
    Ok(())
}

/// The row that a value of `--flag` refers to.
pub(super) fn find_row(modes: &[ModeSpec], row: &str, flag: &str) -> Outcome<ModeSpec> {
    modes.iter().copied().find(|mode| mode.is_called(row)).ok_or_else(|| {
        let rows = Vec::from_iter(modes.iter().map(ToString::to_string)).join(", ");
        Failure::usage(format!("`--{flag}` names {row}, which is not in `--modes`"))
            .with_hint(format!("the rows are called {rows}"))
    })
}

pub(super) fn check_varied(flag: Flag, given: &FlagSet) -> Outcome<()> {
    match flag {
        Flag::Mode | Flag::Seed => {
            Err(Failure::usage(format!("`--vary` cannot sweep `--{flag}`"))
                .with_hint(format!("use `--{flag}s`")))
        }
        Flag::Simulate => Err(Failure::usage("`--vary` cannot sweep `--simulate`")
            .with_hint("simulated and measured times are never ranked together, so run two comparisons")),
        _ if given.has(flag) => Err(Failure::usage(format!("`--vary` and `--{flag}` set the same flag"))
            .with_hint("use only one of them")),
        _ => Ok(()),
    }
}
