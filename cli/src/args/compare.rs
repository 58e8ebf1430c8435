//! Declares the flags of the commands that launch or report a series of runs.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use windlass_common::duration;
use windlass_common::metric::Metric;
use windlass_hosts::HostFlags;
use windlass_runs::record::MetricPattern;

use super::flag_set::{Flag, FlagSet};
use super::mode::ModeSpec;
use super::training::TrainingFlags;
use super::values;

/// `windlass compare`
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Comparison")]
pub(crate) struct CompareFlags {
    /// Modes to compare, such as sync,async,fedavg
    ///
    /// Some modes take a parameter: sync:BACKUP, ssp:STALENESS, softsync:BUFFER, batchsync:BUFFER,
    /// fedbuff:BUFFER and, for scripts, diloco:STEPS. The default is sync,async,ssp:4,fedavg,fedbuff. For a
    /// script, the default omits fedbuff. A script trains for its own number of epochs in every mode.
    ///
    /// NAME=MODE adds a named row, so that one mode can run with several settings, as in
    /// --modes fedavg,robust=fedavg --set robust:aggregate=median.
    #[arg(
        long,
        value_name = "MODES",
        value_delimiter = ',',
        default_value = "sync,async,ssp:4,fedavg,fedbuff",
        hide_default_value = true
    )]
    pub(crate) modes: Vec<ModeSpec>,
    /// Report the cost of reaching this test accuracy, or this value of --metric
    ///
    /// The default is just short of the best value that all converging runs have reached.
    #[arg(long, value_name = "VALUE", value_parser = values::target, allow_negative_numbers = true)]
    pub(crate) target: Option<f64>,
    /// Regular expression that finds the metric in a script's output
    ///
    /// One group captures the value of --metric, as in `val loss (\S+)`. Named groups capture several metrics, as
    /// in `loss (?<loss>\S+), acc (?<accuracy>\S+)`. Only the output of rank 0 is read. If several lines match with no
    /// training step between them, the last of these lines is used.
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    pub(crate) metric_pattern: Option<MetricPattern>,
    /// Move this file or directory into the run's directory after each run; can be repeated
    ///
    /// Use this flag if a script continues from a checkpoint at a fixed path. The path must not exist yet. If
    /// the script takes its output directory as an argument, pass {run} instead. The script's arguments can
    /// also contain {seed} and {workers}.
    #[arg(long, value_name = "PATH")]
    pub(crate) collect: Vec<PathBuf>,
    /// Sweep one training flag, such as workers=1,2,4,8
    ///
    /// Every mode runs at each value, and the report plots the results against the values. The value
    /// `default` omits the flag, as in link-rate=10mbit,100mbit,default. In a sweep over workers, the only
    /// row for 1 worker is the single-worker baseline.
    #[arg(long, value_name = "FLAG=A,B,...", value_parser = vary)]
    pub(crate) vary: Option<Vary>,
    /// Set a flag for one mode or named row, such as fedavg:batch-size=10; can be repeated
    ///
    /// The model, the data, the budget, the evaluation interval and the seed are the same in all modes.
    #[arg(long, value_name = "MODE:FLAG=VALUE", value_parser = mode_setting)]
    pub(crate) set: Vec<ModeSetting>,
    /// Learning rate of the servers in federated modes [default: by optimizer and mode, as in train]
    #[arg(long, value_name = "LR", value_parser = values::positive_lr)]
    pub(crate) server_lr: Option<f64>,
    /// Learning rates that --lr auto tries [default: 0.464, 1, 2.15 and 4.64 times the default of --lr]
    ///
    /// If the best learning rate is at either end of the grid, the grid is extended, up to three times. For a
    /// script with {lr}, the default grid is 0.001, 0.01 and 0.1, followed by 0.316 and 3.16 times the best
    /// of these learning rates. Without this flag, the searches for that script's other rows start from the
    /// best learning rate of an earlier search. The searches at the later values of --vary start in the same
    /// way. For a script without {lr}, the values in the grid are factors that multiply the script's own
    /// learning rates, and the factor 1 is always tried.
    #[arg(long, value_name = "LR,...", value_delimiter = ',', value_parser = values::positive_lr)]
    pub(crate) grid: Vec<f64>,
    /// Epochs per trial of --lr auto [default: a quarter of the budget, but at least one epoch if the budget
    /// allows]
    #[arg(long, value_name = "N")]
    pub(crate) grid_epochs: Option<f64>,
    /// Learning rates to run in addition to the common learning rate, such as sync=0.464,async=0.1
    #[arg(long, value_name = "MODE=LR,...", value_delimiter = ',', value_parser = mode_lr)]
    pub(crate) mode_lrs: Vec<(String, f64)>,
    /// Runs per mode, with consecutive seeds
    ///
    /// With more than one seed, the report shows confidence intervals.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) seeds: u32,
    /// Stop a run after this time and report it as timed out [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) time_limit: Option<Duration>,
    /// Skip the baselines
    ///
    /// One baseline is a single worker that trains on all the data. For a built-in model in a federated mode,
    /// there is a second baseline, in which each client trains alone.
    #[arg(long)]
    pub(crate) no_baselines: bool,
    /// Output directory [default: runs/compare-...]
    ///
    /// Finished runs in this directory are never deleted. The runs of a built-in model are reused if their
    /// settings and data are unchanged. The runs of a script are reused only to complete an unfinished
    /// comparison, or with --reuse.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// Reuse a script's runs from comparisons that have finished
    ///
    /// Use this flag to add a mode or a seed, or to change --target or --metric-pattern. Windlass checks that
    /// the settings and the code are unchanged, but it cannot check the data that the script reads.
    #[arg(long)]
    pub(crate) reuse: bool,
    #[command(flatten)]
    pub(crate) training: TrainingFlags,
    #[command(flatten)]
    pub(crate) remote: HostFlags,
}

impl CompareFlags {
    /// The values of `--vary` and `--set`.
    pub(crate) fn overrides(&self) -> Vec<&FlagSet> {
        let varied = self.vary.iter().flat_map(|vary| &vary.values).map(|(_, value)| value);
        varied.chain(self.set.iter().map(|setting| &setting.value)).collect()
    }
}

/// The value of `--vary`.
#[derive(Clone, Debug)]
pub(crate) struct Vary {
    pub(crate) flag: Flag,
    /// Each value as it was typed, and what it sets. The value `default` sets nothing.
    pub(crate) values: Vec<(String, FlagSet)>,
}

/// A value of `--set`.
#[derive(Clone, Debug)]
pub(crate) struct ModeSetting {
    /// A mode, or the name of a row.
    pub(crate) row: String,
    pub(crate) flag: Flag,
    pub(crate) value: FlagSet,
}

fn vary(text: &str) -> Result<Vary, String> {
    const VALUES_MAX: usize = 100;
    let (flag, values) = text.split_once('=').ok_or("expected FLAG=A,B,..., such as `workers=1,2,4`")?;
    let (flag, values) = (Flag::named(flag)?, Vec::from_iter(values.split(',').map(str::trim)));
    if values.len() > VALUES_MAX || values.contains(&"") {
        return Err(format!("expected 1 to {VALUES_MAX} values, none of them empty"));
    }
    let parse = |&text: &&str| {
        let value = if text == "default" { Ok(FlagSet::default()) } else { FlagSet::parse(flag, text) };
        value.map(|value| (text.to_owned(), value))
    };
    match values.iter().enumerate().find(|(index, value)| values[..*index].contains(value)) {
        Some((_, value)) => Err(format!("{value} is listed twice; hint: repeat runs with `--seeds`")),
        None => Ok(Vary { flag, values: values.iter().map(parse).collect::<Result<_, _>>()? }),
    }
}

fn mode_setting(text: &str) -> Result<ModeSetting, String> {
    const EXPECTED: &str = "expected MODE:FLAG=VALUE, such as `fedavg:batch-size=10`";
    let (target, value) = text.split_once('=').ok_or(EXPECTED)?;
    let (row, flag) = target.rsplit_once(':').ok_or(EXPECTED)?;
    let flag = Flag::named(flag)?;
    Ok(ModeSetting { row: row.to_owned(), flag, value: FlagSet::parse(flag, value)? })
}

fn mode_lr(text: &str) -> Result<(String, f64), String> {
    let (row, lr) = text.split_once('=').ok_or("expected MODE=LR, such as `sync=0.1`")?;
    Ok((row.to_owned(), values::positive_lr(lr)?))
}

/// `windlass report`
#[derive(Clone, Debug, Args)]
pub(crate) struct ReportFlags {
    /// Run directories, or directories that contain them
    ///
    /// Runs that differ only in their seed are averaged in one row.
    #[arg(value_name = "RUN", required = true)]
    pub(crate) runs: Vec<PathBuf>,
    /// Output directory
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// Report the cost of reaching this test accuracy, or this value of --metric
    ///
    /// The default is just short of the best value that all converging runs have reached.
    #[arg(long, value_name = "VALUE", value_parser = values::target, allow_negative_numbers = true)]
    pub(crate) target: Option<f64>,
    /// Metric that ranks the runs: accuracy, logloss, auc, rmse, or a script's own [default: the runs'
    /// metric]
    ///
    /// If the name of a script's metric does not indicate whether higher is better, append :max or :min.
    #[arg(long, value_name = "NAME")]
    pub(crate) metric: Option<Metric>,
    /// Plot the results over a setting in which the runs differ, such as workers
    #[arg(long, value_name = "SETTING")]
    pub(crate) vary: Option<String>,
    /// Local copy of the data, to evaluate final models [default: the path in each run's plan]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
}

/// `windlass reproduce`
#[derive(Clone, Debug, Args)]
pub(crate) struct ReproduceFlags {
    /// The paper to reproduce
    #[arg(value_enum, value_name = "PAPER")]
    pub(crate) paper: Paper,
    /// The paper's table: 1 (client fraction), 2 (local work, CNN) or 4 (local work, 2NN)
    #[arg(long, value_name = "TABLE", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=4))]
    pub(crate) table: u32,
    /// Run the rows of table 1 for this model
    #[arg(long, value_enum, value_name = "MODEL", default_value_t = Rows::TwoNn)]
    pub(crate) rows: Rows,
    /// Run only the matching cells, such as C=0.1,B=10,partition=iid
    ///
    /// The keys are C, E, B and partition (iid or shards:2).
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    pub(crate) cell: Vec<String>,
    /// Client learning rates to try
    #[arg(long, value_name = "LR,...", value_delimiter = ',', default_value = "0.0464,0.1,0.215,0.464",
          value_parser = values::positive_lr)]
    pub(crate) grid: Vec<f64>,
    /// Runs per cell and learning rate, with seeds from 1
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) seeds: u32,
    /// Give up after this many rounds [default: 1.5 times the paper's rounds, at least 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rounds_max: Option<u64>,
    /// Number of worker processes
    #[arg(long, value_name = "N", default_value_t = 2)]
    pub(crate) workers: u32,
    /// Output directory; finished runs in it are reused
    #[arg(long, value_name = "DIR", default_value = "runs/mcmahan")]
    pub(crate) out: PathBuf,
    /// Directory with MNIST [default: WINDLASS_DATA, or the built-in copy]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Paper {
    /// McMahan et al. 2017: the rounds that FedAvg needs on MNIST
    Mcmahan,
}

/// The model of a table's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Rows {
    #[value(name = "2nn")]
    TwoNn,
    Cnn,
}
