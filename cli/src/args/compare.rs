//! Declares the flags of the commands that launch a series of runs.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use windlass_common::duration;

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
    /// fedbuff:BUFFER and diloco:STEPS. The default is sync,async,ssp:4,fedavg,fedbuff, without the federated
    /// modes for a script.
    #[arg(
        long,
        value_name = "MODES",
        value_delimiter = ',',
        default_value = "sync,async,ssp:4,fedavg,fedbuff",
        hide_default_value = true
    )]
    pub(crate) modes: Vec<ModeSpec>,
    /// Report the cost of reaching this test accuracy
    #[arg(long, value_name = "ACCURACY", value_parser = values::accuracy)]
    pub(crate) target: Option<f64>,
    /// Learning rates that --lr auto tries for each mode
    ///
    /// If the best one is at either end, the grid is extended.
    #[arg(long, value_name = "LR,...", value_delimiter = ',', default_value = "0.0464,0.1,0.215,0.464",
          value_parser = values::positive_lr)]
    pub(crate) grid: Vec<f64>,
    /// Epochs per trial of --lr auto
    #[arg(long, alias = "grid-passes", value_name = "N", default_value_t = 1.0)]
    pub(crate) grid_epochs: f64,
    /// Learning rates to run in addition to the common one, such as sync=0.464,async=0.1
    #[arg(long, alias = "mode-rates", value_name = "MODE=LR,...", value_delimiter = ',', value_parser = mode_lr)]
    pub(crate) mode_lrs: Vec<(ModeSpec, f64)>,
    /// Runs per mode, with consecutive seeds
    ///
    /// With more than one, the report shows confidence intervals.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) seeds: u32,
    /// Stop a run after this time and report it as timed out
    #[arg(long, value_name = "TIME", default_value = "30min", value_parser = duration::parse)]
    pub(crate) time_limit: Duration,
    /// Skip the baselines
    ///
    /// The baselines are SGD on the pooled data and clients training alone. For a script, the baseline is a
    /// single worker.
    #[arg(long)]
    pub(crate) no_baselines: bool,
    /// Output directory [default: runs/compare-...]
    ///
    /// Finished runs in it are reused if their settings, data and script are unchanged, and are never deleted.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) training: TrainingFlags,
}

fn mode_lr(text: &str) -> Result<(ModeSpec, f64), String> {
    let (mode, lr) = text.split_once('=').ok_or("expected MODE=LR, such as `sync=0.1`")?;
    Ok((mode.parse()?, values::positive_lr(lr)?))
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
    /// The model whose rows of table 1 to run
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
    /// Give up after this many rounds [default: 1.5 times the paper's, at least 100]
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
